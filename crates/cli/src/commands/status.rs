//! `mangrove status`: shows every member and whether all members hold the same data.
//!
//! The command fetches the membership from one node, the *queried node*, and then requests each member's own
//! status directly. For a member that does not respond, it shows what the queried node last learned about
//! that member. If the queried node is a follower, the command shows that follower instead.

mod credentials;
mod fetch;
mod follower;
mod gc_warning;
mod report;
mod shared_settings;
#[cfg(test)]
mod tests;
mod wait;
mod watch;
mod zones;

use std::time::Duration;

use clap::Args;
use command::error::CliError;
use command::output::{self, Screen};
use jiff::Timestamp;

use self::fetch::Nodes;
use self::wait::wait_until_ready;
use self::watch::watch;
use crate::endpoint::EndpointArgs;

/// Show every member, and whether all members hold the same data
///
/// For each member, shows its liveness, key count and Merkle root, and when it was last verified in sync with
/// the queried node. One more line summarizes the followers, if there are any. If the queried node is a
/// follower, shows its upstream, staleness and children instead. A node that has not joined or was removed is queried only
/// if no endpoint is a member.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Print the result as JSON. With --watch, print one line of JSON per change. If no node responds, the line
    /// has no members, and an "error"
    #[arg(long)]
    json: bool,

    /// Refresh every second on a terminal, or print one line per change when piped
    #[arg(long)]
    watch: bool,

    /// First wait up to this long until every endpoint is ready, and exit with 1 if one is not
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    wait: Option<Duration>,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: StatusArgs) -> Result<(), CliError> {
    let remote = arguments.endpoints.connect()?;
    if let Some(timeout) = arguments.wait {
        wait_until_ready(&arguments.endpoints, timeout).await?;
    }
    let nodes = Nodes { endpoints: &arguments.endpoints, remote: &remote };
    if arguments.watch {
        return watch(nodes, Screen::stdout(), arguments.json).await;
    }
    let (report, _) = nodes.fetch_report().await?;
    if arguments.json {
        return output::print_json(&report);
    }
    output::print(report.render(Screen::stdout(), Timestamp::now()))
}
