//! Makes a node leave, for `leave` and `scale-down`.

use std::time::Duration;

use client::{Leave, LeaveState};
use command::error::CliError;
use command::explain::explain_write_error;
use command::output::{self, sanitize};

use crate::endpoint::RemoteClient;

/// How often the command polls a leaving node.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Makes the node `name` leave, and prints its progress until it has left.
pub(crate) async fn leave_and_wait(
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

pub(crate) fn status_message(status: &Leave) -> String {
    let unreplicated = status.keys_alone.filter(|keys| *keys > 0);
    let note = unreplicated.map_or_else(String::new, |keys| {
        format!(" Up to {keys} of its keys have values that may exist on no other member.")
    });
    sanitize(&format!("{}{note}", status.detail))
}
