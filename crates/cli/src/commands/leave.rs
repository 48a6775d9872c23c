//! `mangrove leave`: makes a node hand over its data and leave the cluster.
//!
//! A forced leave skips the handover. The node then moves the values that no other member has to a
//! *quarantine file*, from which an operator can recover them.

use std::time::Duration;

use clap::Args;
use client::{Leave, LeaveState};
use command::error::CliError;
use command::explain::explain_write_error;
use command::output::{self, sanitize};

use crate::endpoint::{EndpointArgs, OnFollower, RemoteClient, is_follower};

/// How often the command polls a leaving node.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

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
    if arguments.json {
        return output::print_json(&status);
    }
    output::print(format!("{}\n", status_message(&status)))
}

/// Makes the node `name` leave, and prints its progress until it has left.
pub(super) async fn leave_and_wait(
    remote: &RemoteClient,
    name: &str,
    force: bool,
) -> Result<Leave, CliError> {
    let mut last_line = String::new();
    let mut status = remote.client.leave(force).await.map_err(explain_write_error)?;
    while status.state != LeaveState::Left {
        let line = status_message(&status);
        if line != last_line {
            output::print_stderr(&line);
            last_line = line;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        // Repeating the request returns the progress of the leave.
        status = match remote.client.leave(/* force */ false).await.map_err(explain_write_error) {
            Ok(status) => status,
            // The node may have exited before its final response arrived, or it may have been stopped.
            Err(error) => return Err(explain_poll_failure(remote, name, error).await),
        };
    }
    Ok(status)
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

/// Returns `error` if the node is still reachable. Otherwise, returns an error that says that the node has
/// left or stopped.
async fn explain_poll_failure(remote: &RemoteClient, name: &str, error: CliError) -> CliError {
    if remote.client.cluster().await.is_ok() {
        return error;
    }
    CliError::Failed(format!(
        "{name} is no longer reachable: it has left or was stopped; run `mangrove members` against another node"
    ))
}

pub(super) fn status_message(status: &Leave) -> String {
    let unreplicated = status.keys_alone.filter(|keys| *keys > 0);
    let note = unreplicated.map_or_else(String::new, |keys| {
        format!(" Up to {keys} of its keys have values that may exist on no other member.")
    });
    sanitize(&format!("{}{note}", status.detail))
}
