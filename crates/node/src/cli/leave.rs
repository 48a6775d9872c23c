//! `mangrove leave`: a node hands over what it holds, and is no member any more.

use std::time::Duration;

use clap::Args;
use client::{Leave as Leaving, LeaveState};
use command::explain::explain_write;

use super::endpoint::{EndpointArgs, RemoteClient};
use super::error::CliError;
use super::output::{self, sanitize};

/// Between two looks at a node that is leaving.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Make a node hand over its data and leave the cluster
///
/// It accepts no more writes, and its process ends.
#[derive(Debug, Args)]
pub(crate) struct LeaveArgs {
    /// The node that leaves: its name or id. Not needed if --endpoint names only that node
    #[arg(long, value_name = "NAME")]
    node: Option<String>,

    /// Leave at once without handing over data. Values that only this node has go into a quarantine file
    #[arg(long)]
    force: bool,

    /// Do not ask
    #[arg(long)]
    yes: bool,

    /// Print one JSON document, once it has left
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: LeaveArgs) -> Result<(), CliError> {
    let remote = select_node(&arguments).await?;
    let view = remote.client.cluster().await?;
    let name = sanitize(&view.node.name);
    let data_loss = if arguments.force { describe_data_loss(&remote).await } else { String::new() };
    let prompt = format!("{name} leaves the cluster for ever{data_loss}");
    if arguments.force && arguments.yes {
        output::print_stderr(&prompt);
    }
    output::confirm(arguments.yes, arguments.force, &prompt)?;
    let mut last_line = String::new();
    let mut status = remote.client.leave(arguments.force).await.map_err(explain_write)?;
    while status.state != LeaveState::Left {
        let line = status_message(&status);
        if line != last_line {
            output::print_stderr(&line);
            last_line = line;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        status = match remote.client.leave(false).await.map_err(explain_write) {
            Ok(status) => status,
            // Its last answer was lost with it, or somebody has stopped it.
            Err(error) => return explain_poll_failure(&remote, &name, error).await,
        };
    }
    if arguments.json {
        return output::print_json(&status);
    }
    output::print(format!("{}\n", status_message(&status)))
}

/// What is lost to the others, as a sentence's end. A node that cannot count it may be left all the same.
async fn describe_data_loss(remote: &RemoteClient) -> String {
    let keys = remote.client.leaving().await.ok().and_then(|status| status.keys_alone);
    let detail = match keys {
        Some(0) => "as far as it knows, all that it holds is held by others, too".to_owned(),
        Some(keys) => format!(
            "up to {keys} of its keys have values that nobody else is known to hold, and these go into a quarantine file \
             in its data directory"
        ),
        None => "it does not say how many keys nobody else holds".to_owned(),
    };
    format!(", handing nothing over; {detail}")
}

/// Exactly one node: a request that any node may answer would have any node leave.
async fn select_node(arguments: &LeaveArgs) -> Result<RemoteClient, CliError> {
    if let Some(name) = &arguments.node {
        return arguments.endpoints.find_by_name(name).await;
    }
    let mut remotes = arguments.endpoints.connect_each()?;
    match (remotes.pop(), remotes.is_empty()) {
        (Some(only), true) => Ok(only),
        _ => Err(CliError::Refused(
            "several endpoints are given: say which node is to leave, with --node".into(),
        )),
    }
}

async fn explain_poll_failure(remote: &RemoteClient, name: &str, error: CliError) -> Result<(), CliError> {
    if remote.client.cluster().await.is_ok() {
        return Err(error);
    }
    Err(CliError::Failed(format!(
        "{name} does not answer any more: it has left, or was stopped; see `mangrove members` at another node"
    )))
}

fn status_message(status: &Leaving) -> String {
    let unreplicated = status.keys_alone.filter(|keys| *keys > 0);
    let note = unreplicated.map_or_else(String::new, |keys| {
        format!(" Up to {keys} of its keys have values that nobody else is known to hold.")
    });
    sanitize(&format!("{}{note}", status.detail))
}
