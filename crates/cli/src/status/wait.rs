//! `mangrove status --wait`, which waits for nodes that have just been started.

use std::time::{Duration, Instant};

use futures_util::future::join_all;

use crate::endpoint::{EndpointArgs, RemoteClient};
use crate::error::CliError;
use crate::output::sanitize;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The last check may overrun the timeout by this much, so that a distant node can still respond.
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// Waits until every endpoint is ready. After `timeout`, the error names each one that is not.
pub(super) async fn wait_until_ready(endpoints: &EndpointArgs, timeout: Duration) -> Result<(), CliError> {
    let (remotes, started_at) = (endpoints.connect_each()?, Instant::now());
    loop {
        let time_left = timeout.saturating_sub(started_at.elapsed()).max(RESPONSE_TIMEOUT_MIN);
        let check = async |remote: &RemoteClient| {
            let result = tokio::time::timeout(time_left, remote.ensure_ready()).await;
            result.unwrap_or_else(|_| Err(CliError::Failed("the node does not respond".to_owned())))
        };
        let results = join_all(remotes.iter().map(check)).await;
        if results.iter().all(Result::is_ok) {
            return Ok(());
        }
        if started_at.elapsed() >= timeout {
            let mut message =
                format!("not every node is ready after {}", humantime::format_duration(timeout));
            for (name, result) in endpoints.names().zip(results) {
                if let Some(reason) = result.err().and_then(|error| error.message()) {
                    message += &format!("; {}: {reason}", sanitize(name));
                }
            }
            return Err(CliError::Failed(message));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
