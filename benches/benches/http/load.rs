//! The load: one thread, so many connections, each with one request under way at a time.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use crate::connection::Connection;

/// What is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestKind {
    /// Each key once, written.
    Fill,
    /// Keys at random, read.
    Get,
    /// Keys at random, written.
    Put,
    /// The same, by etcd's JSON gateway.
    EtcdPut,
}

/// One run of the load.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LoadSpec {
    /// What is asked for.
    pub kind: RequestKind,
    /// Where.
    pub address: SocketAddr,
    /// Connections.
    pub clients: u64,
    /// Keys, numbered from 0 on.
    pub keys: u64,
    /// Bytes of a value.
    pub value_bytes: usize,
    /// For how long, a fill aside.
    pub duration_ms: u64,
}

/// What came of it.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct LoadResult {
    /// Requests answered as they should be.
    pub requests: u64,
    /// Requests answered in any other way.
    pub rejected: u64,
    /// From the first request to the last answer.
    pub seconds: f64,
    /// Of the time to an answer, in microseconds.
    pub p50_us: u64,
    /// The same.
    pub p99_us: u64,
}

impl LoadResult {
    /// Requests a second.
    pub fn rate(&self) -> f64 {
        self.requests as f64 / self.seconds
    }
}

/// Runs a load.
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
