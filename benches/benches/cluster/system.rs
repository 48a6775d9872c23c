//! The traits that each benchmarked system implements.

use std::io;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use command::cluster::NodeSlot;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The time limit for status and control requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a write is flushed to disk before it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Each acknowledging node flushes the write first.
    Fsync,
    /// The write is flushed in the background.
    Deferred,
}

/// The number of nodes that must have a write before it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acks {
    /// Only the node that received the request.
    One,
    /// Two of the three nodes.
    Majority,
}

/// The state of a cluster at one moment, which a starting node must reach.
pub struct Target {
    pub progress: u64,
    pub fingerprint: Value,
    /// A sample of the overwrites that the node has missed, as keys with their new values.
    pub overwritten_rows: Vec<(String, Vec<u8>)>,
}

/// An adapter for a key-value store that runs as a three-node cluster.
pub trait System {
    type Client: Client + 'static;
    type CasClient: CasClient;

    /// Returns the heading of the system's column in the results table.
    fn name(&self) -> String;

    /// Returns the supported durability modes, with the default first.
    fn durabilities(&self) -> &[Durability];

    /// Returns the acknowledgement levels supported with `durability`. All steps use the first.
    fn ack_levels(&self, durability: Durability) -> &[Acks];

    /// Returns the command that starts a node, with either an empty or an existing data directory.
    fn node_command(&self, slots: &[NodeSlot], node: usize, durability: Durability) -> io::Result<Command>;

    /// Prepares a new cluster for writes. The caller retries until this succeeds.
    async fn bootstrap(&self, slots: &[NodeSlot]) -> io::Result<()> {
        for slot in slots {
            self.check_ready(slot).await?;
        }
        Ok(())
    }

    /// Runs the system's own readiness check on one node.
    async fn check_ready(&self, slot: &NodeSlot) -> io::Result<()>;

    /// Returns the index of the node that should receive writes.
    async fn find_leader(&self, slots: &[NodeSlot]) -> io::Result<usize>;

    /// Returns a fingerprint of the node's local data. Two nodes have equal fingerprints if and only if their
    /// data is equal.
    async fn state_fingerprint(&self, slot: &NodeSlot) -> io::Result<Value>;

    /// Returns the node's *progress*, a number that grows by one with each new row.
    async fn progress(&self, slot: &NodeSlot) -> io::Result<u64>;

    /// Returns whether the node has applied the writes up to `target`. Clients may have overwritten other rows since.
    async fn has_reached(&self, slot: &NodeSlot, target: &Target) -> io::Result<bool>;

    /// Prepares the cluster for a node that will restart with an empty disk, if the system requires it. The
    /// caller retries until this succeeds.
    async fn prepare_wiped_node(&self, _slots: &[NodeSlot], _node: usize) -> io::Result<()> {
        Ok(())
    }

    async fn connect(&self, slot: &NodeSlot, acks: Acks) -> io::Result<Self::Client>;

    async fn connect_for_cas(&self, slot: &NodeSlot) -> io::Result<Self::CasClient>;

    /// Returns whether one node orders all writes, so that its failure is the worst case.
    fn has_leader(&self) -> bool {
        true
    }
}

/// A connection with at most one request in flight.
pub trait Client {
    /// Writes a row and returns its sequence number, or 0 if the adapter does not use sequence numbers.
    async fn put(&mut self, key: &str, value: &[u8]) -> io::Result<u64>;

    /// Writes several rows, in one request if the adapter supports that.
    async fn put_batch(&mut self, rows: &[(String, Vec<u8>)]) -> io::Result<()> {
        for (key, value) in rows {
            self.put(key, value).await?;
        }
        Ok(())
    }

    /// Deletes a row that exists.
    async fn delete(&mut self, key: &str) -> io::Result<()>;

    /// Reads a row without a quorum, and returns whether it exists.
    async fn get(&mut self, key: &str) -> io::Result<bool>;

    /// Returns whether the connected node has the row locally.
    async fn has_row(&mut self, key: &str, _seq: u64) -> io::Result<bool> {
        self.get(key).await
    }
}

/// How current the result of a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// One node answers from its own data.
    Local,
    /// The read sees every acknowledged write.
    Linearizable,
}

/// The known outcome of a compare-and-set.
pub enum CasOutcome<Version> {
    /// The value is durable on two nodes, and has this version.
    Stored(Version),
    /// The key has another version.
    Conflict,
    /// The node was unable to decide, and has stored nothing.
    Refused,
}

/// A connection for compare-and-set (CAS), with at most one request in flight.
pub trait CasClient {
    type Version;

    /// Returns the value and the version of a key, if it exists.
    async fn read(&mut self, key: &str, freshness: Freshness)
    -> io::Result<Option<(Vec<u8>, Self::Version)>>;

    /// Writes `value` if the key has the version `expected`, or does not exist if that is `None`. After an error, the
    /// outcome is unknown.
    async fn compare_and_set(
        &mut self,
        key: &str,
        expected: Option<&Self::Version>,
        value: &[u8],
    ) -> io::Result<CasOutcome<Self::Version>>;
}

/// Runs a future on this thread, in a runtime that allows the local tasks of the adapters.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(tokio::task::LocalSet::new().run_until(future))
}

/// Sends a POST with a JSON `body`, or a GET if `body` is `None`, and returns the JSON response. Each call
/// opens a new connection, so this is not suitable for measuring throughput.
pub async fn request_json(address: SocketAddr, path: &str, body: Option<Value>) -> io::Result<Value> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        let (method, body) = body.map_or(("GET", String::new()), |body| ("POST", body.to_string()));
        // With HTTP/1.0, the server closes the connection at the end of the response.
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: {address}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok(response)
    };
    let response: io::Result<String> = timeout(REQUEST_TIMEOUT, exchange).await?;
    let response = response?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    if head.split(' ').nth(1) != Some("200") {
        return Err(io::Error::other(format!("{path} returned {body}")));
    }
    Ok(serde_json::from_str(body).unwrap_or_default())
}
