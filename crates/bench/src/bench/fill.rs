//! Writes or deletes a sequence of keys with concurrent clients, as fast as the nodes accept them. The writes are local,
//! because benchmarks use them to make nodes differ.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use client::{BatchOptions, Client, HowMany, Operation, PutOptions};
use command::progress::Progress;
use model::Key;
use tokio::time::sleep;

use super::super::error::CliError;
use super::super::output::sanitize;
use super::clients::run_clients;
use super::connection::{Connection, Host, RequestError};
use super::dataset::Dataset;

/// The maximum number of attempts per write when a node is busy or briefly unreachable. Retrying is safe,
/// because a repeated write only replaces the value with an identical one.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The limits on the keys and values of one batch request.
const BATCH_BYTES: usize = 256 << 10;
const BATCH_WRITES_MAX: usize = 512;
const CONCURRENT_BATCHES_MAX: usize = 4;

/// A single write: the target node, the key and the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WriteSpec {
    /// An index into the list of hosts.
    pub(crate) node_index: usize,
    /// The key's number in the `Dataset`.
    pub(crate) key_number: u64,
    /// Selects one of the values that the `Dataset` can generate for the key.
    pub(crate) value_version: u64,
}

/// The operation to apply to each key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyAction {
    Put,
    /// A put that is part of a batch request if the values are small, which is faster.
    BatchedPut,
    /// A put with a time to live, in seconds.
    PutWithTtl(u64),
    Delete,
}

/// Writes keys of a dataset with concurrent clients. Each method returns when all of its writes are acknowledged.
#[derive(Clone)]
pub(crate) struct KeyWriter {
    hosts: Vec<Arc<Host>>,
    dataset: Dataset,
    clients: usize,
    action: KeyAction,
}

impl KeyWriter {
    /// Creates a writer that sends one PUT for each key.
    pub(crate) fn new(hosts: &[Arc<Host>], dataset: Dataset, clients: usize) -> Self {
        Self { hosts: hosts.to_vec(), dataset, clients, action: KeyAction::Put }
    }

    pub(crate) fn with_action(self, action: KeyAction) -> Self {
        Self { action, ..self }
    }

    /// Writes the first value of the first `key_count` keys.
    pub(crate) async fn preload(&self, key_count: u64) -> Result<(), CliError> {
        self.write_range("writing keys", 0..key_count, 0).await
    }

    /// Writes the keys with the given numbers, to the hosts in turn.
    pub(crate) async fn write_range(
        &self,
        label: &str,
        keys: Range<u64>,
        value_version: u64,
    ) -> Result<(), CliError> {
        let nth_write = |number| {
            let node_index = (number % self.hosts.len() as u64) as usize;
            WriteSpec { node_index, key_number: keys.start + number, value_version }
        };
        let count = keys.end - keys.start;
        self.write(count, &nth_write, &Progress::new(label, count)).await
    }

    pub(crate) async fn write_list(&self, label: &str, writes: &[WriteSpec]) -> Result<(), CliError> {
        // `write` never asks for an index beyond `writes`, so this fallback is never used.
        let placeholder = WriteSpec { node_index: 0, key_number: 0, value_version: 0 };
        let nth_write = |number: u64| writes.get(number as usize).copied().unwrap_or(placeholder);
        self.write(writes.len() as u64, &nth_write, &Progress::new(label, writes.len() as u64)).await
    }

    /// Performs `write_count` writes. `nth_write(n)` describes write number `n`.
    pub(crate) async fn write(
        &self,
        write_count: u64,
        nth_write: &dyn Fn(u64) -> WriteSpec,
        progress: &Progress,
    ) -> Result<(), CliError> {
        let Self { ref hosts, dataset, clients, action } = *self;
        let entry_bytes = dataset.key_bytes + dataset.value_bytes;
        let batch_len = (BATCH_BYTES / entry_bytes.max(BATCH_BYTES / BATCH_WRITES_MAX)) as u64;
        if action == KeyAction::BatchedPut && batch_len >= 2 {
            return self.write_batches(batch_len, write_count, nth_write, progress).await;
        }
        let send = async |(connections, value): &mut (Vec<Connection>, Vec<u8>), write_number| {
            let spec = nth_write(write_number);
            dataset.generate_value(spec.key_number, spec.value_version, value);
            let Some(connection) = connections.get_mut(spec.node_index) else {
                return Err(CliError::Failed(format!("there is no node number {}", spec.node_index)));
            };
            send_with_retry(connection, action, &dataset.key(spec.key_number), value).await?;
            progress.add(1);
            Ok(())
        };
        let new_client = |_| (hosts.iter().cloned().map(Connection::new).collect(), Vec::new());
        run_clients((0..clients.max(1)).map(new_client), |number| number < write_count, send).await.map(drop)
    }

    async fn write_batches(
        &self,
        batch_len: u64,
        write_count: u64,
        nth_write: &dyn Fn(u64) -> WriteSpec,
        progress: &Progress,
    ) -> Result<(), CliError> {
        let Self { ref hosts, dataset, clients, .. } = *self;
        let host_clients = hosts.iter().map(|host| host.control_client()).collect::<Result<Vec<_>, _>>()?;
        let send = async |_: &mut usize, batch_number: u64| {
            let first = batch_number * batch_len;
            let writes: Vec<WriteSpec> = (first..write_count.min(first + batch_len)).map(nth_write).collect();
            for (node_index, client) in host_clients.iter().enumerate() {
                let node_writes = writes.iter().filter(|spec| spec.node_index == node_index);
                send_batch_with_retry(client, dataset, node_writes).await?;
            }
            progress.add(writes.len() as u64);
            Ok(())
        };
        let clients = 0..clients.clamp(1, CONCURRENT_BATCHES_MAX);
        run_clients(clients, |batch_number| batch_number * batch_len < write_count, send).await.map(drop)
    }
}

async fn send_batch_with_retry(
    client: &Client,
    dataset: Dataset,
    writes: impl Iterator<Item = &WriteSpec>,
) -> Result<(), CliError> {
    let to_operation = |spec: &WriteSpec| {
        let mut value = Vec::new();
        dataset.generate_value(spec.key_number, spec.value_version, &mut value);
        let key =
            Key::new(dataset.key(spec.key_number)).map_err(|error| CliError::Failed(error.to_string()))?;
        Ok(Operation::Put { key, value: value.into(), options: PutOptions::default() })
    };
    let operations: Vec<Operation> = writes.map(to_operation).collect::<Result<_, CliError>>()?;
    let mut last_error = None;
    for _ in (0..ATTEMPTS_MAX).take_while(|_| !operations.is_empty()) {
        last_error =
            match client.batch_with(&operations, BatchOptions { w: HowMany::ONE, timeout: None }).await {
                Ok(results) => results.into_iter().find_map(Result::err).map(|problem| problem.to_string()),
                Err(error) => Some(error.to_string()),
            };
        if last_error.is_none() {
            break;
        }
        sleep(RETRY_DELAY).await;
    }
    last_error
        .map_or(Ok(()), |error| Err(CliError::Failed(format!("failed to write a key: {}", sanitize(&error)))))
}

/// Writes or deletes one key, retrying after connection errors, timeouts and 503 responses.
async fn send_with_retry(
    connection: &mut Connection,
    action: KeyAction,
    key: &str,
    value: &[u8],
) -> Result<(), CliError> {
    let (method, target, value) = match action {
        KeyAction::Put | KeyAction::BatchedPut => ("PUT", format!("/v1/kv/{key}?w=1"), value),
        KeyAction::PutWithTtl(seconds) => ("PUT", format!("/v1/kv/{key}?w=1&ttl={seconds}s"), value),
        KeyAction::Delete => ("DELETE", format!("/v1/kv/{key}?w=1"), &b""[..]),
    };
    let mut last_error = String::new();
    for attempt in 0..ATTEMPTS_MAX {
        if attempt > 0 {
            sleep(RETRY_DELAY).await;
        }
        match connection.request(method, &target, value).await {
            Ok(response) if response.status < 300 => return Ok(()),
            Ok(response) => {
                last_error = describe_rejection(response.status, response.body);
                if response.status != 503 {
                    break;
                }
            }
            Err(error) => {
                last_error = error.as_str().to_owned();
                if error == RequestError::InvalidResponse {
                    break;
                }
            }
        }
    }
    Err(CliError::Failed(format!("failed to write a key: {last_error}")))
}

/// Returns the `detail` of an error response, or its status code if the body has no `detail`.
pub(crate) fn describe_rejection(status: u16, body: &[u8]) -> String {
    let json = serde_json::from_slice::<serde_json::Value>(body).ok();
    let detail = json.as_ref().and_then(|problem| problem.get("detail")).and_then(|detail| detail.as_str());
    match detail {
        Some(detail) => sanitize(detail),
        None => format!("HTTP status {status}"),
    }
}
