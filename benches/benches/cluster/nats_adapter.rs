//! The adapter for NATS JetStream, using a key-value bucket with three replicas.
//!
//! Writes use the NATS text protocol, as all NATS clients do. A node's local state is read from its
//! monitoring endpoint, because any replica may answer an ordinary read.

use std::io;
use std::process::{Command, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine};
use command::cluster::NodeSlot;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::system::{
    Acks, CasClient, CasOutcome, Client, Durability, Freshness, System, Target, request_json,
};

/// The monitoring path that reports the state of each stream.
const STREAMS_PATH: &str = "/jsz?accounts=true&streams=true";

/// The headers of the empty message with which a key-value client deletes a key.
const DELETE_HEADERS: &str = "NATS/1.0\r\nKV-Operation: DEL\r\n\r\n";

/// The error code of an update whose key has another sequence number.
const CONFLICT_CODE: u64 = 10_071;
/// The error code while another update of the key is in progress, which can last until after its acknowledgement.
const IN_PROGRESS_CODE: u64 = 10_164;

pub struct Nats {
    version: String,
    durability: Durability,
}

fn run_nats_server(arguments: &[&str]) -> Option<std::process::Output> {
    Command::new("nats-server").args(arguments).stderr(Stdio::null()).output().ok()
}

impl Nats {
    /// Returns an adapter for the default settings, and one that flushes every write if the server can, which
    /// requires version 2.10. Returns `None` if NATS is not installed.
    pub fn installed() -> Option<Vec<Nats>> {
        let version = String::from_utf8(run_nats_server(&["--version"])?.stdout).ok()?;
        let version = version.trim().strip_prefix("nats-server: v")?.to_owned();
        let dir = tempfile::tempdir().ok()?;
        let file = dir.path().join("nats.conf");
        std::fs::write(&file, "jetstream { sync_interval: always }").ok()?;
        let supports_fsync = run_nats_server(&["-t", "-c", file.to_str()?])?.status.success();
        let durabilities =
            [Durability::Deferred].into_iter().chain(supports_fsync.then_some(Durability::Fsync));
        Some(durabilities.map(|durability| Nats { version: version.clone(), durability }).collect())
    }
}

impl System for Nats {
    type Client = NatsClient;
    type CasClient = NatsClient;

    fn name(&self) -> String {
        let settings = if self.durability == Durability::Fsync { "fsync" } else { "default" };
        format!("NATS {}, {settings}", self.version)
    }

    fn durabilities(&self) -> &[Durability] {
        std::slice::from_ref(&self.durability)
    }

    fn ack_levels(&self, _: Durability) -> &[Acks] {
        &[Acks::Majority]
    }

    fn node_command(&self, slots: &[NodeSlot], node: usize, durability: Durability) -> io::Result<Command> {
        let NodeSlot { name, data_dir: dir, client_address: clients, peer_address: peers, .. } = &slots[node];
        let monitoring_address = slots[node].monitoring_address();
        let routes: Vec<String> = slots.iter().map(|slot| format!("nats://{}", slot.peer_address)).collect();
        let routes = routes.join(", ");
        let sync_setting = if durability == Durability::Fsync { "sync_interval: always" } else { "" };
        // JetStream does not start in a cluster of one node.
        let cluster = match slots.len() {
            1 => String::new(),
            _ => format!("cluster {{\n  name: bench\n  listen: {peers}\n  routes: [{routes}]\n}}\n"),
        };
        let config = format!(
            "server_name: {name}\nlisten: {clients}\nhttp: {monitoring_address}\n\
             jetstream {{\n  store_dir: \"{}\"\n  {sync_setting}\n}}\n{cluster}",
            dir.display()
        );
        let file = dir.with_extension("conf");
        std::fs::write(&file, config)?;
        let mut command = Command::new("nats-server");
        command.arg("-c").arg(file);
        Ok(command)
    }

    /// Creates the bucket with the same settings as `nats kv add --replicas 3`.
    async fn bootstrap(&self, slots: &[NodeSlot]) -> io::Result<()> {
        let bucket = json!({
            "name": "KV_bench", "subjects": ["$KV.bench.>"], "num_replicas": slots.len(), "max_msgs_per_subject": 1,
            "storage": "file", "retention": "limits", "discard": "new", "deny_delete": true, "allow_rollup_hdrs": true,
            "allow_direct": true, "max_msgs": -1, "max_bytes": -1, "max_msg_size": -1, "max_age": 0,
        });
        let mut client = self.connect(&slots[0], Acks::Majority).await?;
        client.request("$JS.API.STREAM.CREATE.KV_bench", "", bucket.to_string().as_bytes()).await?;
        self.find_leader(slots).await.map(|_| ())
    }

    async fn check_ready(&self, slot: &NodeSlot) -> io::Result<()> {
        request_json(slot.monitoring_address(), "/healthz", None).await.map(drop)
    }

    async fn find_leader(&self, slots: &[NodeSlot]) -> io::Result<usize> {
        let report = request_json(slots[0].monitoring_address(), STREAMS_PATH, None).await?;
        let leader = &report["account_details"][0]["stream_detail"][0]["cluster"]["leader"];
        let node = slots.iter().position(|slot| *leader == *slot.name);
        node.ok_or_else(|| io::Error::other("the bucket has no leader"))
    }

    /// Returns the stream's message count and last sequence number.
    async fn state_fingerprint(&self, slot: &NodeSlot) -> io::Result<Value> {
        let report = request_json(slot.monitoring_address(), STREAMS_PATH, None).await?;
        let state = &report["account_details"][0]["stream_detail"][0]["state"];
        Ok(json!([state["messages"], state["last_seq"]]))
    }

    /// Returns the number of messages, because the bucket keeps one for each key.
    async fn progress(&self, slot: &NodeSlot) -> io::Result<u64> {
        Ok(self.state_fingerprint(slot).await?[0].as_u64().unwrap_or(0))
    }

    /// An overwrite or a delete replaces a message, so only the last sequence number shows it. A node stores the
    /// messages in order.
    async fn has_reached(&self, slot: &NodeSlot, target: &Target) -> io::Result<bool> {
        let state = self.state_fingerprint(slot).await?;
        Ok(state[0].as_u64() >= Some(target.progress) && state[1].as_u64() >= target.fingerprint[1].as_u64())
    }

    async fn connect(&self, slot: &NodeSlot, _: Acks) -> io::Result<NatsClient> {
        NatsClient::connect(slot).await
    }

    async fn connect_for_cas(&self, slot: &NodeSlot) -> io::Result<NatsClient> {
        self.connect(slot, Acks::Majority).await
    }
}

pub struct NatsClient {
    pub stream: BufReader<TcpStream>,
    pub inbox: String,
    monitoring_address: std::net::SocketAddr,
    line: String,
}

impl NatsClient {
    pub async fn connect(slot: &NodeSlot) -> io::Result<Self> {
        let stream = TcpStream::connect(slot.client_address).await?;
        stream.set_nodelay(true)?;
        let inbox = format!("_INBOX.{}", stream.local_addr()?.port());
        let mut client = NatsClient {
            stream: BufReader::new(stream),
            inbox,
            monitoring_address: slot.monitoring_address(),
            line: String::new(),
        };
        let hello = format!(
            "CONNECT {{\"verbose\":false,\"headers\":true,\"no_responders\":true}}\r\nSUB {} 1\r\n",
            client.inbox
        );
        client.stream.write_all(hello.as_bytes()).await?;
        Ok(client)
    }

    /// Publishes a message and returns the reply, including its headers. `headers` may be empty.
    async fn round_trip(&mut self, subject: &str, headers: &str, message: &[u8]) -> io::Result<Vec<u8>> {
        let total_bytes = headers.len() + message.len();
        let head = match headers.len() {
            0 => format!("PUB {subject} {} {total_bytes}\r\n", self.inbox),
            header_bytes => {
                format!("HPUB {subject} {} {header_bytes} {total_bytes}\r\n{headers}", self.inbox)
            }
        };
        let mut frame = head.into_bytes();
        frame.extend_from_slice(message);
        frame.extend_from_slice(b"\r\n");
        self.stream.write_all(&frame).await?;
        loop {
            self.line.clear();
            self.stream.read_line(&mut self.line).await?;
            let mut fields = self.line.split_whitespace();
            match fields.next() {
                Some("MSG" | "HMSG") => break,
                Some("PING") => self.stream.write_all(b"PONG\r\n").await?,
                Some("INFO") => {}
                _ => return Err(io::Error::other(format!("unexpected NATS reply {:?}", self.line))),
            }
        }
        let length = self.line.split_whitespace().last().and_then(|field| field.parse::<usize>().ok());
        let mut payload = vec![0; length.unwrap_or(0) + 2];
        self.stream.read_exact(&mut payload).await?;
        Ok(payload)
    }

    /// Publishes a message and parses the reply as JSON.
    pub async fn request(&mut self, subject: &str, headers: &str, message: &[u8]) -> io::Result<Value> {
        let payload = self.round_trip(subject, headers, message).await?;
        let response: Value = serde_json::from_slice(&payload).map_err(|_| {
            io::Error::other(format!("unexpected NATS reply {:?}", String::from_utf8_lossy(&payload)))
        })?;
        match response.get("error") {
            Some(error) => Err(io::Error::other(format!("NATS returned {error}"))),
            None => Ok(response),
        }
    }
}

impl Client for NatsClient {
    async fn put(&mut self, key: &str, value: &[u8]) -> io::Result<u64> {
        let response = self.request(&format!("$KV.bench.{key}"), "", value).await?;
        response["seq"].as_u64().ok_or_else(|| io::Error::other("the reply has no sequence number"))
    }

    async fn delete(&mut self, key: &str) -> io::Result<()> {
        self.request(&format!("$KV.bench.{key}"), DELETE_HEADERS, b"").await.map(drop)
    }

    /// Uses a direct get, as NATS clients do. The first header line has a status code only if the read failed.
    async fn get(&mut self, key: &str) -> io::Result<bool> {
        let reply = self.round_trip(&format!("$JS.API.DIRECT.GET.KV_bench.$KV.bench.{key}"), "", b"").await?;
        let is_deleted = String::from_utf8_lossy(&reply).contains("\r\nKV-Operation: DEL\r\n");
        Ok(reply.starts_with(b"NATS/1.0\r\n") && !is_deleted)
    }

    async fn has_row(&mut self, _: &str, seq: u64) -> io::Result<bool> {
        let report = request_json(self.monitoring_address, STREAMS_PATH, None).await?;
        let last_seq = &report["account_details"][0]["stream_detail"][0]["state"]["last_seq"];
        Ok(last_seq.as_u64().is_some_and(|last_seq| last_seq >= seq))
    }
}

impl NatsClient {
    async fn read_from_any_replica(&mut self, key: &str) -> io::Result<Option<(Vec<u8>, u64)>> {
        let reply = self.round_trip(&format!("$JS.API.DIRECT.GET.KV_bench.$KV.bench.{key}"), "", b"").await?;
        if reply.starts_with(b"NATS/1.0 404") {
            return Ok(None);
        }
        let head_bytes = reply.windows(4).position(|window| window == b"\r\n\r\n").unwrap_or(0);
        let head = String::from_utf8_lossy(&reply[..head_bytes]);
        let seq = head.lines().find_map(|line| line.strip_prefix("Nats-Sequence: ")?.parse().ok());
        let seq = seq.ok_or_else(|| io::Error::other(format!("unexpected NATS reply {head:?}")))?;
        Ok(Some((reply[head_bytes + 4..reply.len() - 2].to_vec(), seq)))
    }

    async fn read_from_leader(&mut self, key: &str) -> io::Result<Option<(Vec<u8>, u64)>> {
        let request = json!({ "last_by_subj": format!("$KV.bench.{key}") }).to_string();
        let reply = self.round_trip("$JS.API.STREAM.MSG.GET.KV_bench", "", request.as_bytes()).await?;
        let reply: Value = serde_json::from_slice(&reply)?;
        if reply["error"]["code"] == 404 {
            return Ok(None);
        }
        let seq = reply["message"]["seq"].as_u64();
        let seq = seq.ok_or_else(|| io::Error::other(format!("NATS returned {reply}")))?;
        let value = BASE64_STANDARD.decode(reply["message"]["data"].as_str().unwrap_or_default());
        Ok(Some((value.map_err(io::Error::other)?, seq)))
    }
}

/// A version is the sequence number of the key's last message, which is 0 for a missing key.
impl CasClient for NatsClient {
    type Version = u64;

    /// NATS has no linearizable read. A read from the leader is the closest to one.
    async fn read(&mut self, key: &str, freshness: Freshness) -> io::Result<Option<(Vec<u8>, u64)>> {
        match freshness {
            Freshness::Local => self.read_from_any_replica(key).await,
            Freshness::Linearizable => self.read_from_leader(key).await,
        }
    }

    async fn compare_and_set(
        &mut self,
        key: &str,
        expected: Option<&u64>,
        value: &[u8],
    ) -> io::Result<CasOutcome<u64>> {
        let expected = expected.copied().unwrap_or(0);
        let headers = format!("NATS/1.0\r\nNats-Expected-Last-Subject-Sequence: {expected}\r\n\r\n");
        loop {
            let reply = self.round_trip(&format!("$KV.bench.{key}"), &headers, value).await?;
            // This status means that the bucket has no leader to receive the message.
            if reply.starts_with(b"NATS/1.0 503") {
                return Ok(CasOutcome::Refused);
            }
            let reply: Value = serde_json::from_slice(&reply)?;
            match (reply["error"]["err_code"].as_u64(), reply["seq"].as_u64()) {
                (None, Some(seq @ 1..)) => return Ok(CasOutcome::Stored(seq)),
                (Some(CONFLICT_CODE), _) => return Ok(CasOutcome::Conflict),
                (Some(IN_PROGRESS_CODE), _) => {}
                _ => return Err(io::Error::other(format!("NATS returned {reply}"))),
            }
        }
    }
}
