//! `mangrove status --wait`, which waits for nodes that have just been started.

use std::time::{Duration, Instant};

use command::error::CliError;
use command::output::sanitize;
use futures_util::future::join_all;

use crate::endpoint::{EndpointArgs, RemoteClient};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The last check may overrun the timeout by this much, so that a distant node can still respond.
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// Waits until every endpoint has been ready. After `timeout`, the error names each one that is not.
pub(super) async fn wait_until_ready(endpoints: &EndpointArgs, timeout: Duration) -> Result<(), CliError> {
    let (remotes, started_at) = (endpoints.connect_each()?, Instant::now());
    let wait_for = async |remote: &RemoteClient| loop {
        let time_left = timeout.saturating_sub(started_at.elapsed()).max(RESPONSE_TIMEOUT_MIN);
        let result = tokio::time::timeout(time_left, remote.ensure_ready()).await;
        let result = result.unwrap_or_else(|_| Err(CliError::Failed("the node does not respond".to_owned())));
        if result.is_ok() || started_at.elapsed() >= timeout {
            return result;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let results = join_all(remotes.iter().map(wait_for)).await;
    if results.iter().all(Result::is_ok) {
        return Ok(());
    }
    let mut message = format!("not every node is ready after {}", humantime::format_duration(timeout));
    for (name, result) in endpoints.names().zip(results) {
        if let Some(reason) = result.err().and_then(|error| error.message()) {
            message += &format!("; {}: {reason}", sanitize(name));
        }
    }
    Err(CliError::Failed(message))
}
