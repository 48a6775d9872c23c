//! A single-threaded load generator. Each connection has one request in flight at a time.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mangrove_benches::Connection;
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
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct LoadResult {
    /// The number of successful requests.
    pub requests: u64,
    /// The number of requests with a status other than 2xx.
    pub rejected: u64,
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

pub fn run(spec: LoadSpec) -> LoadResult {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let local = tokio::task::LocalSet::new();
    runtime.block_on(local.run_until(async {
        let started_at = Instant::now();
        let clients: Vec<_> = (0..spec.clients)
            .map(|client_id| tokio::task::spawn_local(run_client(spec, client_id, started_at)))
            .collect();
        let (mut total, mut latencies) = (LoadResult::default(), Vec::new());
        for client in clients {
            let (requests, rejected, client_latencies) = client.await.unwrap().unwrap();
            total.requests += requests;
            total.rejected += rejected;
            latencies.extend(client_latencies);
        }
        total.seconds = started_at.elapsed().as_secs_f64();
        latencies.sort_unstable();
        let percentile =
            |percent: usize| latencies.get(latencies.len() * percent / 100).copied().unwrap_or(0).into();
        (total.p50_us, total.p99_us) = (percentile(50), percentile(99));
        total
    }))
}

async fn run_client(spec: LoadSpec, client_id: u64, started_at: Instant) -> io::Result<(u64, u64, Vec<u32>)> {
    let mut connection = Connection::connect(spec.address).await?;
    let mut rng = StdRng::seed_from_u64(client_id);
    let value: Vec<u8> = (0..spec.value_bytes).map(|index| b'a' + (index % 26) as u8).collect();
    let (mut requests, mut rejected, mut latencies, mut request) = (0, 0, Vec::new(), Vec::new());
    let mut next_key = client_id;
    loop {
        let is_finished = match spec.kind {
            RequestKind::Fill => next_key >= spec.keys,
            _ => started_at.elapsed() >= Duration::from_millis(spec.duration_ms),
        };
        if is_finished {
            return Ok((requests, rejected, latencies));
        }
        let key = if spec.kind == RequestKind::Fill { next_key } else { rng.random_range(0..spec.keys) };
        next_key += spec.clients;
        request.clear();
        write_request(&mut request, &spec, key, &value);
        let sent_at = Instant::now();
        let status = connection.request(&request).await?;
        latencies.push(sent_at.elapsed().as_micros() as u32);
        if (200..300).contains(&status) { requests += 1 } else { rejected += 1 }
    }
}

fn write_request(request: &mut Vec<u8>, spec: &LoadSpec, key: u64, value: &[u8]) {
    use std::io::Write;
    let host = spec.address;
    let result = match spec.kind {
        RequestKind::Get => write!(request, "GET /v1/kv/bench/{key:08} HTTP/1.1\r\nHost: {host}\r\n\r\n"),
        RequestKind::Put | RequestKind::Fill => {
            let length = value.len();
            write!(
                request,
                "PUT /v1/kv/bench/{key:08} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {length}\r\n\r\n"
            )
            .map(|()| request.extend_from_slice(value))
        }
        RequestKind::EtcdPut => {
            let (key, value) = (STANDARD.encode(format!("bench/{key:08}")), STANDARD.encode(value));
            let body = format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}");
            let length = body.len();
            write!(
                request,
                "POST /v3/kv/put HTTP/1.1\r\nHost: {host}\r\nContent-Type: application/json\r\n\
                 Content-Length: {length}\r\n\r\n{body}"
            )
        }
    };
    result.unwrap();
}
