//! `mangrove leave`: makes a node hand over its data and leave the cluster.
//!
//! A forced leave skips the handover. The node then moves the values that no other member has to a
//! *quarantine file*, from which an operator can recover them.

use clap::Args;
use command::error::CliError;
use command::output::{self, sanitize};

use crate::endpoint::{EndpointArgs, OnFollower, RemoteClient, is_follower};
use crate::operations::leave::{leave_and_wait, status_message};

/// Make a node hand over its data and leave the cluster
///
/// The node stops accepting writes, and its process exits once it has left.
#[derive(Debug, Args)]
pub(crate) struct LeaveArgs {
    /// Name or ID of the node that leaves. Optional if --endpoint lists only that node
    #[arg(long, value_name = "NAME")]
    node: Option<String>,

    /// Leave immediately, without handing over data. Values that only this node has are moved to a quarantine
    /// file
    #[arg(long)]
    force: bool,

    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,

    /// Print the result as JSON once the node has left
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: LeaveArgs) -> Result<(), CliError> {
    let remote = select_node(&arguments).await?;
    let view = remote.client.cluster().await?;
    if is_follower(&view) {
        remote.refuse_follower().await?;
    }
    let name = sanitize(&view.node.name);
    let data_loss_warning = if arguments.force { describe_data_loss(&remote).await } else { String::new() };
    let prompt = format!("{name} will leave the cluster permanently{data_loss_warning}");
    // `--yes` skips the prompt, but a forced leave should still show which data may be lost.
    if arguments.force && arguments.yes {
        output::print_stderr(&prompt);
    }
    // A forced leave requires `--yes` if there is no terminal for the prompt.
    output::confirm(arguments.yes, arguments.force, &prompt)?;
    let status = leave_and_wait(&remote, &name, arguments.force).await?;
    output::warn_at_terminal(&format!(
        "the machine of {name} keeps its data, its credentials and any export timer (docs/operate/members.md#remove-a-node)"
    ));
    if arguments.json {
        return output::print_json(&status);
    }
    output::print(format!("{}\n", status_message(&status)))
}

/// Describes the data that the cluster may lose, as the end of the `--force` prompt. If the node cannot count
/// the affected keys, the text says so instead of failing the command.
async fn describe_data_loss(remote: &RemoteClient) -> String {
    // `keys_alone` is an upper bound on the number of keys that exist only on this node.
    let unreplicated_keys = remote.client.leaving().await.ok().and_then(|status| status.keys_alone);
    let detail = match unreplicated_keys {
        Some(0) => "as far as it knows, other members have all of its data".to_owned(),
        Some(keys) => format!(
            "up to {keys} of its keys have values that may exist on no other member, and these will be moved to a quarantine \
             file in its data directory"
        ),
        None => "it is unknown how many keys exist only on this node".to_owned(),
    };
    format!(" without handing over its data; {detail}")
}

/// Returns a client for exactly one node. With failover, the request could make the wrong node leave.
async fn select_node(arguments: &LeaveArgs) -> Result<RemoteClient, CliError> {
    if let Some(name) = &arguments.node {
        return arguments.endpoints.connect_by_name(name, OnFollower::Refuse).await;
    }
    let mut remotes = arguments.endpoints.connect_each()?;
    match (remotes.pop(), remotes.is_empty()) {
        (Some(remote), true) => Ok(remote),
        _ => Err(CliError::Refused(
            "several endpoints were given: select the node that should leave with --node".into(),
        )),
    }
}
