//! The adapter for Mangrove, which uses the HTTP API. Each storage engine is benchmarked separately.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine};
use bench::bench::connection::Connection;
use command::cluster::NodeSlot;
use serde_json::{Value, json};

use crate::mangrove_cas::HttpCasClient;
use crate::replica_fault::with_slow_disk;
use crate::system::{Acks, Client, Durability, System, Target, request_json};

#[derive(Clone, Copy, Default)]
pub struct Settings {
    pub round_trip_ms: u64,
    pub has_slow_disk: bool,
    /// The query of a write that waits for a majority.
    pub majority_query: &'static str,
}

pub struct Mangrove {
    binary: PathBuf,
    version: String,
    /// The storage engine, or `None` if the binary offers no choice.
    engine: Option<String>,
    round_trip_ms: u64,
    has_slow_disk: bool,
    /// The query of a write that waits for a majority.
    majority_query: &'static str,
}

impl Mangrove {
    /// Returns one adapter for each engine listed in `mangrove serve --help`.
    pub fn for_each_engine(binary: &Path, settings: Settings) -> io::Result<Vec<Mangrove>> {
        let version = Command::new(binary).arg("--version").output()?;
        let version = String::from_utf8_lossy(&version.stdout);
        let version = version.split_whitespace().nth(1).unwrap_or_default();
        let help = Command::new(binary).args(["serve", "--help"]).output()?;
        let engines = parse_engines(&String::from_utf8_lossy(&help.stdout));
        let engines = if engines.is_empty() { vec![None] } else { engines.into_iter().map(Some).collect() };
        Ok(engines
            .into_iter()
            .map(|engine| Mangrove {
                binary: binary.to_owned(),
                version: version.to_owned(),
                engine,
                round_trip_ms: settings.round_trip_ms,
                has_slow_disk: settings.has_slow_disk,
                majority_query: settings.majority_query,
            })
            .collect())
    }
}

/// Extracts the engine names from `--engine <a|b>` in the help text.
fn parse_engines(help: &str) -> Vec<String> {
    let listed = help.split_once("--engine <").and_then(|(_, rest)| rest.split_once('>'));
    listed.map_or(Vec::new(), |(engines, _)| engines.split('|').map(str::to_owned).collect())
}

impl System for Mangrove {
    type Client = HttpClient;
    type CasClient = HttpCasClient;

    fn name(&self) -> String {
        let engine = self.engine.as_ref().map_or(String::new(), |engine| format!(", {engine}"));
        format!("Mangrove {}{engine}", self.version)
    }

    fn durabilities(&self) -> &[Durability] {
        &[Durability::Fsync, Durability::Deferred]
    }

    /// A quorum comes first, because etcd and NATS always wait for one. Quorum writes are always flushed to disk, so
    /// deferred durability applies only to `Acks::One`.
    fn ack_levels(&self, durability: Durability) -> &[Acks] {
        if durability == Durability::Fsync { &[Acks::Majority, Acks::One] } else { &[Acks::One] }
    }

    fn node_command(&self, slots: &[NodeSlot], node: usize, durability: Durability) -> io::Result<Command> {
        let durability = if durability == Durability::Fsync { "fsync" } else { "interval" };
        let mut command = if self.has_slow_disk {
            with_slow_disk(&self.binary, &slots[node])?
        } else {
            Command::new(&self.binary)
        };
        command.args(slots[node].serve_arguments(slots));
        command.args(["--log-level", "warn", "--durability", durability]);
        command.args(["--transport-delay", &format!("{}us", self.round_trip_ms * 500)]);
        if let Some(engine) = &self.engine {
            command.args(["--engine", engine]);
        }
        Ok(command)
    }

    async fn check_ready(&self, slot: &NodeSlot) -> io::Result<()> {
        request_json(slot.client_address, "/readyz", None).await.map(drop)
    }

    /// Mangrove has no leader, so any node will do.
    async fn find_leader(&self, _: &[NodeSlot]) -> io::Result<usize> {
        Ok(0)
    }

    /// Returns the node's Merkle root.
    async fn state_fingerprint(&self, slot: &NodeSlot) -> io::Result<Value> {
        Ok(request_json(slot.client_address, "/v1/cluster", None).await?["root"].take())
    }

    /// Returns the number of keys.
    async fn progress(&self, slot: &NodeSlot) -> io::Result<u64> {
        Ok(request_json(slot.client_address, "/v1/cluster", None).await?["keys"].as_u64().unwrap_or(0))
    }

    /// The key count proves the new rows or the deletes, because a node never misses both. The overwrites are
    /// interleaved with the deletes, both in time and by key, so the sample is read only once the count is right.
    async fn has_reached(&self, slot: &NodeSlot, target: &Target) -> io::Result<bool> {
        if self.progress(slot).await? != target.progress {
            return Ok(false);
        }
        let mut connection = Connection::to_address(slot.client_address);
        for (key, value) in &target.overwritten_rows {
            if connection.request("GET", &format!("/v1/kv/{key}"), b"").await?.body != value {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn connect(&self, slot: &NodeSlot, acks: Acks) -> io::Result<HttpClient> {
        let connection = Connection::to_address(slot.client_address);
        let query = if acks == Acks::Majority { self.majority_query } else { "?w=1" };
        Ok(HttpClient { connection, query })
    }

    async fn connect_for_cas(&self, slot: &NodeSlot) -> io::Result<HttpCasClient> {
        HttpCasClient::connect(slot.client_address).await
    }

    fn has_leader(&self) -> bool {
        false
    }
}

pub struct HttpClient {
    connection: Connection,
    query: &'static str,
}

impl Client for HttpClient {
    async fn put(&mut self, key: &str, value: &[u8]) -> io::Result<u64> {
        match self.connection.request("PUT", &format!("/v1/kv/{key}{}", self.query), value).await?.status {
            201 | 204 => Ok(0),
            status => Err(io::Error::other(format!("PUT returned status {status}"))),
        }
    }

    /// Ignores the results of the individual operations, because the caller checks the node's progress.
    async fn put_batch(&mut self, rows: &[(String, Vec<u8>)]) -> io::Result<()> {
        if let [(key, value)] = rows {
            return self.put(key, value).await.map(drop);
        }
        let to_operation = |(key, value): &(_, _)| json!({ "op": "put", "key": key, "value": BASE64_STANDARD.encode(value) });
        let body = json!({ "operations": Value::from_iter(rows.iter().map(to_operation)) }).to_string();
        let target = format!("/v1/batch{}", self.query);
        match self.connection.request("POST", &target, body.as_bytes()).await?.status {
            200 => Ok(()),
            status => Err(io::Error::other(format!("a batch returned status {status}"))),
        }
    }

    async fn delete(&mut self, key: &str) -> io::Result<()> {
        match self.connection.request("DELETE", &format!("/v1/kv/{key}{}", self.query), b"").await?.status {
            200 | 204 => Ok(()),
            status => Err(io::Error::other(format!("DELETE returned status {status}"))),
        }
    }

    async fn get(&mut self, key: &str) -> io::Result<bool> {
        Ok(self.connection.request("GET", &format!("/v1/kv/{key}"), b"").await?.status == 200)
    }
}
