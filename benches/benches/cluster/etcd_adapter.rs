//! The adapter for etcd.
//!
//! Reads and writes use gRPC, as etcd's own clients do. Only status and membership requests use the JSON
//! gateway, because it translates each request to gRPC and would add overhead to every write.

use std::io;
use std::process::{Command, Stdio};

use axum::http::Request;
use bytes::Bytes;
use command::cluster::NodeSlot;
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use serde_json::{Value, json};
use tokio::net::TcpStream;

use crate::protobuf::{bytes_field, number_field, put_bytes_field, put_number_field};
use crate::system::{
    Acks, CasClient, CasOutcome, Client, Durability, Freshness, System, Target, request_json,
};

/// The length of the compression flag and the size that precede a gRPC message.
pub const GRPC_PREFIX_BYTES: usize = 5;
/// The flow-control window. gRPC libraries enlarge theirs to this size, so that a large response does not stall.
const WINDOW_BYTES: u32 = 16 << 20;

pub struct Etcd {
    version: String,
}

impl Etcd {
    /// Returns `None` if etcd is not installed.
    pub fn installed() -> Option<Etcd> {
        let output = Command::new("etcd").arg("--version").stderr(Stdio::null()).output().ok()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = text.lines().next()?.strip_prefix("etcd Version: ")?.to_owned();
        Some(Etcd { version })
    }
}

impl System for Etcd {
    type Client = GrpcClient;
    type CasClient = GrpcClient;

    fn name(&self) -> String {
        format!("etcd {}", self.version)
    }

    fn durabilities(&self) -> &[Durability] {
        &[Durability::Fsync]
    }

    fn ack_levels(&self, _: Durability) -> &[Acks] {
        &[Acks::Majority]
    }

    fn node_command(&self, slots: &[NodeSlot], node: usize, _: Durability) -> io::Result<Command> {
        let urls = |slot: &NodeSlot| {
            [slot.client_address, slot.peer_address].map(|address| format!("http://{address}"))
        };
        let [clients, peers] = urls(&slots[node]);
        let cluster: Vec<String> =
            slots.iter().map(|slot| format!("{}={}", slot.name, urls(slot)[1])).collect();
        // etcd ignores the initial cluster state if the node has data. A marker file next to the data
        // directory survives a wipe, and records that the node must join the existing cluster.
        let marker = slots[node].data_dir.with_extension("known");
        let state = if marker.exists() { "existing" } else { "new" };
        std::fs::write(marker, "")?;
        let mut command = Command::new("etcd");
        command.args(["--name", &slots[node].name, "--logger", "zap", "--log-level", "error"]);
        command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
        command.args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers]);
        command.args(["--initial-cluster", &cluster.join(","), "--initial-cluster-state", state]);
        command.arg("--data-dir").arg(&slots[node].data_dir);
        Ok(command)
    }

    async fn check_ready(&self, slot: &NodeSlot) -> io::Result<()> {
        request_json(slot.client_address, "/health", None).await.map(drop)
    }

    async fn find_leader(&self, slots: &[NodeSlot]) -> io::Result<usize> {
        for (node, slot) in slots.iter().enumerate() {
            let status = request_json(slot.client_address, "/v3/maintenance/status", Some(json!({}))).await?;
            if status["leader"] == status["header"]["member_id"] {
                return Ok(node);
            }
        }
        Err(io::Error::other("etcd has no leader"))
    }

    /// Returns the node's latest revision.
    async fn state_fingerprint(&self, slot: &NodeSlot) -> io::Result<Value> {
        let mut status = request_json(slot.client_address, "/v3/maintenance/status", Some(json!({}))).await?;
        Ok(status["header"]["revision"].take())
    }

    /// Replaces the member, because etcd does not allow a member to rejoin without its data.
    async fn prepare_wiped_node(&self, slots: &[NodeSlot], node: usize) -> io::Result<()> {
        let other_node = slots[(node + 1) % slots.len()].client_address;
        let peer = json!([format!("http://{}", slots[node].peer_address)]);
        let members = request_json(other_node, "/v3/cluster/member/list", Some(json!({}))).await?;
        let mut members = members["members"].as_array().into_iter().flatten();
        if let Some(old_member) = members.find(|member| member["peerURLs"] == peer) {
            request_json(other_node, "/v3/cluster/member/remove", Some(json!({ "ID": old_member["ID"] })))
                .await?;
        }
        request_json(other_node, "/v3/cluster/member/add", Some(json!({ "peerURLs": peer }))).await?;
        Ok(())
    }

    /// Returns the revision, because a node applies the writes in order.
    async fn progress(&self, slot: &NodeSlot) -> io::Result<u64> {
        self.state_fingerprint(slot).await?.as_str().unwrap_or_default().parse().map_err(io::Error::other)
    }

    async fn has_reached(&self, slot: &NodeSlot, target: &Target) -> io::Result<bool> {
        Ok(self.progress(slot).await? >= target.progress)
    }

    async fn connect(&self, slot: &NodeSlot, _: Acks) -> io::Result<GrpcClient> {
        GrpcClient::connect(slot).await
    }

    async fn connect_for_cas(&self, slot: &NodeSlot) -> io::Result<GrpcClient> {
        self.connect(slot, Acks::Majority).await
    }
}

pub struct GrpcClient {
    sender: SendRequest<Bytes>,
    url: String,
}

/// Returns a gRPC message, which starts with a compression flag and a 4-byte length.
pub fn grpc_frame(message: &[u8]) -> Bytes {
    [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat().into()
}

/// Returns the next part of a response, or `None` at its end.
pub async fn receive_data(body: &mut RecvStream) -> Result<Option<Bytes>, h2::Error> {
    let Some(data) = body.data().await.transpose()? else { return Ok(None) };
    body.flow_control().release_capacity(data.len())?;
    Ok(Some(data))
}

impl GrpcClient {
    pub async fn connect(slot: &NodeSlot) -> io::Result<Self> {
        let stream = TcpStream::connect(slot.client_address).await?;
        stream.set_nodelay(true)?;
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        let (sender, connection) = builder.handshake(stream).await.map_err(io::Error::other)?;
        tokio::task::spawn_local(connection);
        Ok(Self { sender, url: slot.url() })
    }

    /// Calls a method of the key-value service and returns the response body.
    async fn call(&mut self, method: &str, message: &[u8]) -> io::Result<Vec<u8>> {
        self.call_path(&format!("etcdserverpb.KV/{method}"), message).await
    }

    /// Makes a unary gRPC call and returns the response body.
    pub async fn call_path(&mut self, path: &str, message: &[u8]) -> io::Result<Vec<u8>> {
        self.round_trip(path, message)
            .await
            .map_err(io::Error::other)?
            .ok_or_else(|| io::Error::other(format!("etcd refused {path}")))
    }

    /// Starts a call with its first message, and waits for the start of the response.
    pub async fn open(
        &self,
        path: &str,
        message: &[u8],
        is_unary: bool,
    ) -> Result<(SendStream<Bytes>, RecvStream), h2::Error> {
        let request = Request::post(format!("{}/{path}", self.url))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        let mut sender = self.sender.clone().ready().await?;
        let (response, mut body) = sender.send_request(request.body(()).unwrap(), false)?;
        body.send_data(grpc_frame(message), is_unary)?;
        Ok((body, response.await?.into_body()))
    }

    async fn round_trip(&mut self, path: &str, message: &[u8]) -> Result<Option<Vec<u8>>, h2::Error> {
        let (_, mut response_body) = self.open(path, message, true).await?;
        let mut buffer = Vec::new();
        while let Some(data) = receive_data(&mut response_body).await? {
            buffer.extend_from_slice(&data);
        }
        let trailers = response_body.trailers().await?;
        let is_ok =
            trailers.is_some_and(|trailers| trailers.get("grpc-status").is_some_and(|status| status == "0"));
        Ok(is_ok.then_some(buffer))
    }
}

impl Client for GrpcClient {
    async fn put(&mut self, key: &str, value: &[u8]) -> io::Result<u64> {
        let mut message = Vec::with_capacity(128);
        put_bytes_field(&mut message, 1, key.as_bytes());
        put_bytes_field(&mut message, 2, value);
        self.call("Put", &message).await.map(|_| 0)
    }

    async fn delete(&mut self, key: &str) -> io::Result<()> {
        let mut message = Vec::with_capacity(128);
        put_bytes_field(&mut message, 1, key.as_bytes());
        self.call("DeleteRange", &message).await.map(drop)
    }

    async fn get(&mut self, key: &str) -> io::Result<bool> {
        let mut message = Vec::with_capacity(128);
        put_bytes_field(&mut message, 1, key.as_bytes());
        // Set `serializable` (field 7), so that the node reads locally without contacting the leader.
        message.extend([7 << 3, 1]);
        let response = self.call("Range", &message).await?;
        Ok(response.windows(key.len()).any(|window| window == key.as_bytes()))
    }
}

/// A version is the revision of the key's last change, which is 0 for a missing key.
impl CasClient for GrpcClient {
    type Version = u64;

    async fn read(&mut self, key: &str, freshness: Freshness) -> io::Result<Option<(Vec<u8>, u64)>> {
        let mut message = Vec::with_capacity(128);
        put_bytes_field(&mut message, 1, key.as_bytes());
        put_number_field(&mut message, 7, u64::from(freshness == Freshness::Local));
        let response = self.call("Range", &message).await?;
        // Field 2 is the row, which has `mod_revision` in field 3 and `value` in field 5.
        let Some(row) = bytes_field(&response[GRPC_PREFIX_BYTES..], 2) else { return Ok(None) };
        Ok(Some((bytes_field(row, 5).unwrap_or_default().to_vec(), number_field(row, 3))))
    }

    async fn compare_and_set(
        &mut self,
        key: &str,
        expected: Option<&u64>,
        value: &[u8],
    ) -> io::Result<CasOutcome<u64>> {
        const TARGET_MOD_REVISION: u64 = 2;
        let mut comparison = Vec::with_capacity(64);
        put_number_field(&mut comparison, 2, TARGET_MOD_REVISION);
        put_bytes_field(&mut comparison, 3, key.as_bytes());
        put_number_field(&mut comparison, 6, expected.copied().unwrap_or(0));
        let mut put = Vec::with_capacity(128);
        put_bytes_field(&mut put, 1, key.as_bytes());
        put_bytes_field(&mut put, 2, value);
        let mut on_success = Vec::with_capacity(128);
        put_bytes_field(&mut on_success, 2, &put);
        let mut transaction = Vec::with_capacity(256);
        put_bytes_field(&mut transaction, 1, &comparison);
        put_bytes_field(&mut transaction, 2, &on_success);
        let response = self.call("Txn", &transaction).await?;
        // Field 2 is `succeeded`. Field 1 is the header, which has `revision` in field 3.
        let response = &response[GRPC_PREFIX_BYTES..];
        if number_field(response, 2) == 0 {
            return Ok(CasOutcome::Conflict);
        }
        Ok(CasOutcome::Stored(number_field(bytes_field(response, 1).unwrap_or_default(), 3)))
    }
}
