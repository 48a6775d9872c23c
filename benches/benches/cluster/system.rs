//! What a system must be able to do to be compared.

use std::io;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::nodes::NodeSlot;

/// How long a node may take to answer a question.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a write is on the disk before it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Flushed to the disk of whoever acknowledges.
    Fsync,
    /// Flushed a while later.
    Deferred,
}

/// Who must have a write before its client is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acks {
    /// The node that was asked.
    One,
    /// Two of three.
    Majority,
}

/// A store of keys and values that runs as three nodes.
pub trait System {
    type Client: Client + 'static;

    /// As in the head of the table.
    fn name(&self) -> String;

    /// What it can do, what it does by default first.
    fn durabilities(&self) -> &[Durability];

    /// The same, of writes that are this durable.
    fn ack_levels(&self, durability: Durability) -> &[Acks];

    /// What starts a node, on an empty disk or on what it left there.
    fn node_command(&self, slots: &[NodeSlot], node: usize, durability: Durability) -> io::Result<Command>;

    /// Makes a new cluster ready for writes. Asked again until there is no error.
    async fn bootstrap(&self, slots: &[NodeSlot]) -> io::Result<()>;

    /// The node that writes are best sent to.
    async fn find_leader(&self, slots: &[NodeSlot]) -> io::Result<usize>;

    /// What a node holds by itself. Two nodes say the same if and only if they hold the same.
    async fn state_fingerprint(&self, slot: &NodeSlot) -> io::Result<Value>;

    /// Tells the others that a node comes back with an empty disk, where they must know. Asked again until there is no error.
    async fn prepare_wiped_node(&self, _slots: &[NodeSlot], _node: usize) -> io::Result<()> {
        Ok(())
    }

    /// Connects to a node.
    async fn connect(&self, slot: &NodeSlot, acks: Acks) -> io::Result<Self::Client>;
}

/// A connection with one request under way at a time.
pub trait Client {
    /// Writes a row, and gives back its place in the order of all writes, where there is one.
    async fn put(&mut self, key: &str, value: &[u8]) -> io::Result<u64>;

    /// Whether this very node has the row.
    async fn has_row(&mut self, key: &str, seq: u64) -> io::Result<bool>;
}

/// Asks a question in JSON, or without a body, by a connection of its own. For what is not measured.
pub async fn request_json(address: SocketAddr, path: &str, body: Option<Value>) -> io::Result<Value> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        let (method, body) = body.map_or(("GET", String::new()), |body| ("POST", body.to_string()));
        // 1.0, so that the answer ends with the connection.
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
        return Err(io::Error::other(format!("{path} answered {body}")));
    }
    Ok(serde_json::from_str(body).unwrap_or_default())
}
