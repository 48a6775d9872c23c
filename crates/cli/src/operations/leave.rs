//! Makes a node leave, for `leave` and `scale-down`.

use std::time::Duration;

use client::{ClusterView, Error, Leave, LeaveState, MemberView};
use command::error::CliError;
use command::explain::explain_write_error;
use command::output::{self, sanitize};
use command::test_timeouts::response_timeout;
use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::endpoint::RemoteClient;

/// The minimum time between the starts of two requests to a node.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the other members have to confirm the leave of a node that no longer responds.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_MEMBERS_MAX: usize = 32;

/// Makes the node `name` leave, and prints its progress until it has left.
pub(crate) async fn leave_and_wait(
    remote: &RemoteClient,
    name: &str,
    mut force: bool,
) -> Result<Leave, CliError> {
    let view = remote.client.cluster().await?;
    let mut last_line = String::new();
    loop {
        // The node holds the request until it has left, or for some seconds. A pause after that could miss its exit.
        let next_poll = Instant::now() + POLL_INTERVAL;
        let status = match remote.client.leave(force).await {
            Ok(status) if status.state == LeaveState::Left => return Ok(status),
            Ok(status) => status,
            Err(error) => return outcome_after_error(remote, &view, name, error).await,
        };
        let line = status_message(&status);
        if line != last_line {
            output::print_stderr(&line);
            last_line = line;
        }
        // Repeating the request without `force` returns the progress of the leave.
        force = false;
        sleep_until(next_poll).await;
    }
}

/// Finds out whether the node has left although a request has failed, because it may have exited before it responded.
/// `view` is the node's view from before the leave.
async fn outcome_after_error(
    remote: &RemoteClient,
    view: &ClusterView,
    name: &str,
    error: Error,
) -> Result<Leave, CliError> {
    let is_reachable = remote.client.cluster().await.is_ok();
    let has_refused = is_reachable && matches!(error, Error::Problem(_));
    if !has_refused
        && timeout(response_timeout(CONFIRMATION_TIMEOUT), wait_for_removal(remote, view)).await == Ok(true)
    {
        return Ok(Leave {
            node: view.node.name.clone(),
            node_id: view.node.id,
            state: LeaveState::Left,
            detail: format!("Node {name} has left the cluster."),
            waits_for: Vec::new(),
            keys_alone: None,
        });
    }
    if is_reachable {
        return Err(explain_write_error(error));
    }
    Err(CliError::Failed(format!(
        "{name} is no longer reachable, and no other member has confirmed that it has left; run `mangrove members` \
         against another node"
    )))
}

/// Polls the other members until one has removed the node of `view`. Returns `true` if that node has left, and
/// `false` if it was evicted.
async fn wait_for_removal(remote: &RemoteClient, view: &ClusterView) -> bool {
    let ask = async |member: &MemberView| {
        let peer = remote.connect_to_peer(member.http.as_deref()?, response_timeout(MEMBER_TIMEOUT)).ok()?;
        let removals = peer.client.cluster().await.ok()?.removed;
        removals.iter().find(|removed| removed.id == view.node.id).map(|removed| removed.by == removed.name)
    };
    loop {
        let others = view.members.iter().filter(|member| member.id != view.node.id);
        let mut answers = stream::iter(others.map(&ask)).buffer_unordered(CONCURRENT_MEMBERS_MAX);
        while let Some(answer) = answers.next().await {
            if let Some(has_left) = answer {
                return has_left;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub(crate) fn status_message(status: &Leave) -> String {
    let unreplicated = status.keys_alone.filter(|keys| *keys > 0);
    let note = unreplicated.map_or_else(String::new, |keys| {
        format!(" Up to {keys} of its keys have values that may exist on no other member.")
    });
    sanitize(&format!("{}{note}", status.detail))
}
