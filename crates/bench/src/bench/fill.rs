//! Many clients that write a list of keys, as fast as the nodes take them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::super::error::CliError;
use super::super::output::sanitize;
use super::connection::{Connection, Host, RequestError};
use super::dataset::Dataset;
use super::progress::Progress;

/// How often a write is tried, with a pause in between, where the node is busy or gone for a moment. A write that
/// is stored twice is only replaced by itself.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// One client's write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WriteSpec {
    /// To which of the hosts.
    pub(crate) node: usize,
    /// Which key.
    pub(crate) key_number: u64,
    /// Which of its values.
    pub(crate) version: u64,
}

/// What is done with each key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyAction {
    /// Its value is written.
    Put,
    /// The same, to live so many seconds.
    PutWithTtl(u64),
    /// It is deleted.
    Delete,
}

/// Writes `count` keys, each said by `write`, with `clients` connections; returns once all are acknowledged.
pub(crate) async fn fill(
    hosts: &[Arc<Host>],
    dataset: Dataset,
    count: u64,
    write_at: &(dyn Fn(u64) -> WriteSpec + Sync),
    clients: usize,
    progress: &Progress,
) -> Result<(), CliError> {
    apply_to_keys(hosts, dataset, count, (KeyAction::Put, write_at), clients, progress).await
}

/// Does the same with `count` keys, as [`fill`] does.
pub(crate) async fn apply_to_keys(
    hosts: &[Arc<Host>],
    dataset: Dataset,
    count: u64,
    (action, write_at): (KeyAction, &(dyn Fn(u64) -> WriteSpec + Sync)),
    clients: usize,
    progress: &Progress,
) -> Result<(), CliError> {
    let next = AtomicU64::new(0);
    let run_client = |_| async {
        let mut connections: Vec<Connection> = hosts.iter().cloned().map(Connection::new).collect();
        let mut value = Vec::new();
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= count {
                return Ok(());
            }
            let spec = write_at(number);
            dataset.write_value(spec.key_number, spec.version, &mut value);
            let Some(connection) = connections.get_mut(spec.node) else {
                return Err(CliError::Failed(format!("there is no node number {}", spec.node)));
            };
            send_with_retry(connection, action, &dataset.key(spec.key_number), &value).await?;
            progress.add(1);
        }
    };
    try_join_all((0..clients.max(1)).map(run_client)).await?;
    Ok(())
}

/// Writes or deletes one key, patiently.
async fn send_with_retry(
    connection: &mut Connection,
    action: KeyAction,
    key: &str,
    value: &[u8],
) -> Result<(), CliError> {
    let (method, target, value) = match action {
        KeyAction::Put => ("PUT", format!("/v1/kv/{key}"), value),
        KeyAction::PutWithTtl(seconds) => ("PUT", format!("/v1/kv/{key}?ttl={seconds}s"), value),
        KeyAction::Delete => ("DELETE", format!("/v1/kv/{key}"), &b""[..]),
    };
    let mut reason = String::new();
    for attempt in 0..ATTEMPTS_MAX {
        if attempt > 0 {
            sleep(RETRY_DELAY).await;
        }
        match connection.request(method, &target, value).await {
            Ok(response) if response.status < 300 => return Ok(()),
            Ok(response) => {
                reason = describe_rejection(response.status, response.body);
                if response.status != 503 {
                    break;
                }
            }
            Err(error) => {
                reason = error.as_str().to_owned();
                if error == RequestError::InvalidResponse {
                    break;
                }
            }
        }
    }
    Err(CliError::Failed(format!("a key could not be written: {reason}")))
}

/// What a node says of a request that it refused.
pub(crate) fn describe_rejection(status: u16, body: &[u8]) -> String {
    let json = serde_json::from_slice::<serde_json::Value>(body).ok();
    let detail = json.as_ref().and_then(|problem| problem.get("detail")).and_then(|detail| detail.as_str());
    match detail {
        Some(detail) => sanitize(detail),
        None => format!("answered {status}"),
    }
}
