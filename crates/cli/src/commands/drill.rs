//! `mangrove drill`: starts a *drill*, a deliberately injected fault whose effects operators can observe.

use std::time::Duration;

use clap::{Args, Subcommand};
use client::Drills;
use command::error::CliError;
use command::explain::explain_write_error;
use command::output::{self, sanitize};
use jiff::Timestamp;
use service::{DRILL_DURATION_MAX, DRILL_DURATION_MIN};

use crate::endpoint::{EndpointArgs, OnFollower};

/// Inject a fault into a node that was started with --allow-drills
#[derive(Debug, Args)]
pub(crate) struct DrillArgs {
    #[command(subcommand)]
    command: DrillCommand,
}

#[derive(Debug, Subcommand)]
enum DrillCommand {
    Isolate(IsolateArgs),
}

/// Isolate a node from the other members for a while. It keeps serving clients, and the drill ends
/// automatically
#[derive(Debug, Args)]
struct IsolateArgs {
    /// Name or ID of the node to isolate
    #[arg(long, value_name = "NAME")]
    node: String,

    /// Duration of the isolation, from 1s to 10m. Replaces any running drill
    #[arg(long = "for", value_name = "DURATION", value_parser = humantime::parse_duration)]
    duration: Duration,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: DrillArgs) -> Result<(), CliError> {
    let DrillCommand::Isolate(arguments) = arguments.command;
    if !(DRILL_DURATION_MIN..=DRILL_DURATION_MAX).contains(&arguments.duration) {
        let duration = humantime::format_duration(arguments.duration);
        return Err(CliError::Refused(format!("--for must be between 1s and 10m, not {duration}")));
    }
    let node = arguments.endpoints.connect_by_name(&arguments.node, OnFollower::Refuse).await?;
    let drill_status = node.client.drill_isolate(arguments.duration).await.map_err(explain_write_error)?;
    if arguments.json {
        return output::print_json(&drill_status);
    }
    output::print(isolation_message(&drill_status, arguments.duration) + "\n")
}

/// Describes the isolation that has just started. `Drills` is the node's report of its drill status.
fn isolation_message(drill_status: &Drills, duration: Duration) -> String {
    let until = drill_status.isolated_until_ms.and_then(|millis| i64::try_from(millis).ok());
    let until = until.and_then(|millis| Timestamp::from_millisecond(millis).ok());
    let until = until.map_or_else(String::new, |until| format!(", until {until:.0}"));
    let duration = humantime::format_duration(duration);
    format!(
        "{} is isolated from the other members for {duration}{until}; it keeps serving clients, and the drill ends automatically",
        sanitize(&drill_status.node)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolation_message_includes_node_name_and_end_time() {
        let drill_status = Drills {
            node: "n3".into(),
            allowed: true,
            isolated_until_ms: Some(1_700_000_030_000),
            remaining_ms: Some(30_000),
        };
        assert_eq!(
            isolation_message(&drill_status, Duration::from_secs(30)),
            "n3 is isolated from the other members for 30s, until 2023-11-14T22:13:50Z; it keeps serving clients, and \
             the drill ends automatically"
        );
    }
}
