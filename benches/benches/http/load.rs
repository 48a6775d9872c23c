//! A single-threaded load generator. Each connection has one request in flight at a time.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bench::bench::clients::run_clients;
use bench::bench::connection::Connection;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

/// The kind of requests to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestKind {
    /// Writes each key once.
    Fill,
    /// Reads random keys.
    Get,
    /// Writes random keys.
    Put,
    /// Writes random keys through etcd's JSON gateway.
    EtcdPut,
}

/// The parameters of one load run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LoadSpec {
    pub kind: RequestKind,
    pub address: SocketAddr,
    /// The number of connections.
    pub clients: u64,
    /// The number of keys, which are numbered from 0.
    pub keys: u64,
    pub value_bytes: usize,
    /// The duration of the run. It does not apply to `Fill`.
    pub duration_ms: u64,
}

/// The result of one load run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LoadResult {
    /// The number of successful requests.
    pub requests: u64,
    /// The time from the first request to the last response.
    pub seconds: f64,
    /// The median latency in microseconds.
    pub p50_us: u64,
    /// The 99th percentile latency in microseconds.
    pub p99_us: u64,
}

impl LoadResult {
    /// Returns the number of successful requests per second.
    pub fn rate(&self) -> f64 {
        self.requests as f64 / self.seconds
    }
}

/// Runs the load, and fails at the first response with a status other than 2xx.
pub fn run(spec: LoadSpec) -> io::Result<LoadResult> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let value: Vec<u8> = (b'a'..=b'z').cycle().take(spec.value_bytes).collect();
    let (latencies, started_at) = (RefCell::new(Vec::new()), Instant::now());
    let should_send = |number| match spec.kind {
        RequestKind::Fill => number < spec.keys,
        _ => started_at.elapsed() < Duration::from_millis(spec.duration_ms),
    };
    let send = async |(connection, rng): &mut (Connection, StdRng), number| {
        let key = if spec.kind == RequestKind::Fill { number } else { rng.random_range(0..spec.keys) };
        let sent_at = Instant::now();
        send_request(connection, spec.kind, key, &value).await?;
        latencies.borrow_mut().push(sent_at.elapsed().as_micros() as u64);
        io::Result::Ok(())
    };
    let clients =
        (0..spec.clients).map(|id| (Connection::to_address(spec.address), StdRng::seed_from_u64(id)));
    let requests = runtime.block_on(run_clients(clients, should_send, send))?;
    let (seconds, mut latencies) = (started_at.elapsed().as_secs_f64(), latencies.into_inner());
    latencies.sort_unstable();
    let percentile = |percent: usize| latencies.get(latencies.len() * percent / 100).copied().unwrap_or(0);
    Ok(LoadResult { requests, seconds, p50_us: percentile(50), p99_us: percentile(99) })
}

async fn send_request(
    connection: &mut Connection,
    kind: RequestKind,
    key: u64,
    value: &[u8],
) -> io::Result<()> {
    let target = || format!("/v1/kv/bench/{key:08}");
    let response = match kind {
        RequestKind::Get => connection.request("GET", &target(), b"").await?,
        RequestKind::Put | RequestKind::Fill => connection.request("PUT", &target(), value).await?,
        RequestKind::EtcdPut => {
            let (key, value) = (STANDARD.encode(format!("bench/{key:08}")), STANDARD.encode(value));
            let body = format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}");
            connection.request("POST", "/v3/kv/put", body.as_bytes()).await?
        }
    };
    match response.status {
        200..300 => Ok(()),
        status => Err(io::Error::other(format!("a request returned status {status}"))),
    }
}
