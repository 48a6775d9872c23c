//! Sends requests to a server. An operation that several systems have takes the usual form of each.

use std::io;
use std::net::SocketAddr;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use command::cluster::NodeSlot;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::etcd_adapter::{GRPC_PREFIX_BYTES, GrpcClient};
use crate::inputs::Row;
use crate::nats_adapter::NatsClient;
use crate::protobuf::{number_field, put_bytes_field, put_number_field};
use crate::resp::{Reply, RespClient, encode};
use crate::run::{ensure, ensure_count};
use crate::servers::SystemId::{self, Etcd, Nats, Redis};
use crate::system::Client;

/// The most operations that etcd accepts in a transaction.
const ETCD_OPERATIONS_MAX: usize = 128;

pub trait Socket: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Socket for T {}

/// The address and the credentials of one server. The Redis protocol uses the slot's monitoring address.
#[derive(Clone)]
pub struct Endpoint {
    pub system: SystemId,
    pub slot: NodeSlot,
    pub tls: Option<TlsConnector>,
    pub token: Option<String>,
}

impl Endpoint {
    pub fn session(&self) -> Session {
        Session { endpoint: self.clone(), http: None, resp: None, grpc: None, nats: None }
    }

    async fn dial(&self, address: SocketAddr) -> io::Result<Box<dyn Socket>> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        match &self.tls {
            Some(tls) => Ok(Box::new(tls.connect(address.ip().into(), stream).await?)),
            None => Ok(Box::new(stream)),
        }
    }
}

/// One client of a server. It connects once for each protocol, when it first needs to.
pub struct Session {
    pub endpoint: Endpoint,
    http: Option<SendRequest<Full<Bytes>>>,
    resp: Option<RespClient>,
    grpc: Option<GrpcClient>,
    nats: Option<NatsClient>,
}

/// Encodes a protobuf message from numbered fields. The numbers in this benchmark are those of etcd's `rpc.proto`.
pub fn message(strings: &[(u8, &[u8])], numbers: &[(u8, u64)]) -> Vec<u8> {
    let mut message = Vec::new();
    strings.iter().for_each(|(field, bytes)| put_bytes_field(&mut message, *field, bytes));
    numbers.iter().for_each(|(field, number)| put_number_field(&mut message, *field, *number));
    message
}

/// Encodes an etcd request for the keys under `prefix`, which must end with a slash.
pub fn range(prefix: &str, numbers: &[(u8, u64)]) -> Vec<u8> {
    let end = format!("{}0", prefix.strip_suffix('/').unwrap());
    message(&[(1, prefix.as_bytes()), (2, end.as_bytes())], numbers)
}

/// Returns how many of these rows fit into a request of a megabyte, which every system accepts.
pub fn rows_per_request(rows: &[Row]) -> usize {
    let row_bytes = rows.iter().map(|(key, value)| key.len() + value.len()).max();
    (1_000_000 / row_bytes.unwrap_or(1)).clamp(1, 1_000)
}

// The protocols.
impl Session {
    /// Sends an HTTP request, such as `GET /metrics`, and returns the response's body as a stream.
    pub async fn stream(&mut self, line: &str, accept: &str, body: Vec<u8>) -> io::Result<Incoming> {
        let address = self.endpoint.slot.client_address;
        if self.http.is_none() {
            let socket = TokioIo::new(self.endpoint.dial(address).await?);
            let (sender, connection) = http1::handshake(socket).await.map_err(io::Error::other)?;
            tokio::task::spawn_local(connection);
            self.http = Some(sender);
        }
        let (method, target) = line.split_once(' ').unwrap();
        let mut request = Request::builder().method(method).uri(target);
        request = request.header("host", address.to_string()).header("accept", accept);
        if !body.is_empty() && !target.starts_with("/v1/kv/") {
            request = request.header("content-type", "application/json");
        }
        if let Some(token) = &self.endpoint.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let sender = self.http.as_mut().unwrap();
        sender.ready().await.map_err(io::Error::other)?;
        let response =
            sender.send_request(request.body(body.into()).unwrap()).await.map_err(io::Error::other)?;
        let (head, body) = response.into_parts();
        if !head.status.is_success() {
            let problem = collect(body).await?;
            return Err(io::Error::other(format!("{line} returned {} {problem:?}", head.status)));
        }
        Ok(body)
    }

    pub async fn http_with(&mut self, line: &str, body: impl Into<Vec<u8>>) -> io::Result<Bytes> {
        collect(self.stream(line, "*/*", body.into()).await?).await
    }

    pub async fn http(&mut self, line: &str) -> io::Result<Bytes> {
        self.http_with(line, []).await
    }

    /// Repeats a request with its `next` in the parameter `cursor`, and returns all responses.
    pub async fn pages(&mut self, line: &str, cursor: &str) -> io::Result<Vec<Value>> {
        let mut pages: Vec<Value> = vec![serde_json::from_slice(&self.http(line).await?)?];
        while let Some(next) = pages.last().and_then(|page| page["next"].as_str()) {
            pages.push(serde_json::from_slice(&self.http(&format!("{line}&{cursor}={next}")).await?)?);
        }
        Ok(pages)
    }

    /// Sends Redis commands together, and returns the last reply.
    pub async fn pipeline(&mut self, commands: &[Vec<u8>]) -> io::Result<Reply> {
        if self.resp.is_none() {
            let mut client =
                RespClient::new(self.endpoint.dial(self.endpoint.slot.monitoring_address()).await?);
            if let Some(token) = &self.endpoint.token {
                client.call(&[encode("AUTH", &[token.as_bytes()])]).await?;
            }
            self.resp = Some(client);
        }
        self.resp.as_mut().unwrap().call(commands).await
    }

    /// Sends a Redis command, and returns the [amount](Reply::amount) of the reply.
    pub async fn redis(&mut self, words: &str, arguments: &[&[u8]]) -> io::Result<usize> {
        Ok(self.pipeline(&[encode(words, arguments)]).await?.amount())
    }

    /// Sends a Redis command, and fails unless the reply has this [amount](Reply::amount).
    pub async fn expect(&mut self, words: &str, amount: usize) -> io::Result<()> {
        ensure_count(self.redis(words, &[]).await?, amount)
    }

    pub async fn grpc(&mut self) -> io::Result<&mut GrpcClient> {
        if self.grpc.is_none() {
            self.grpc = Some(GrpcClient::connect(&self.endpoint.slot).await?);
        }
        Ok(self.grpc.as_mut().unwrap())
    }

    /// Calls a method of etcd, such as `etcdserverpb.KV/Put`, and returns its response.
    pub async fn etcd(&mut self, method: &str, request: &[u8]) -> io::Result<Bytes> {
        Ok(Bytes::from(self.grpc().await?.call_path(method, request).await?).slice(GRPC_PREFIX_BYTES..))
    }

    async fn nats(&mut self) -> io::Result<&mut NatsClient> {
        if self.nats.is_none() {
            self.nats = Some(NatsClient::connect(&self.endpoint.slot).await?);
        }
        Ok(self.nats.as_mut().unwrap())
    }
}

async fn collect(body: Incoming) -> io::Result<Bytes> {
    Ok(body.collect().await.map_err(io::Error::other)?.to_bytes())
}

// The operations.
impl Session {
    pub async fn put(&mut self, key: &str, value: &[u8]) -> io::Result<()> {
        match self.endpoint.system {
            Etcd => self.grpc().await?.put(key, value).await.map(drop),
            Nats => self.nats().await?.put(key, value).await.map(drop),
            Redis => self.redis("SET", &[key.as_bytes(), value]).await.map(drop),
            _ => self.http_with(&format!("PUT /v1/kv/{key}"), value).await.map(drop),
        }
    }

    /// Reads a key from one node, and fails if it is missing.
    pub async fn get(&mut self, key: &str) -> io::Result<()> {
        let exists = match self.endpoint.system {
            Etcd => self.grpc().await?.get(key).await?,
            Nats => self.nats().await?.get(key).await?,
            Redis => self.redis("GET", &[key.as_bytes()]).await? > 0,
            _ => !self.http(&format!("GET /v1/kv/{key}")).await?.is_empty(),
        };
        ensure(exists, format_args!("{key} is missing"))
    }

    /// Writes a key that expires. Returns its lease in etcd, and otherwise 0.
    pub async fn put_expiring(&mut self, key: &str, value: &[u8], seconds: usize) -> io::Result<u64> {
        match self.endpoint.system {
            Etcd => {
                let lease = self.grant_lease(seconds).await?;
                let put = message(&[(1, key.as_bytes()), (2, value)], &[(3, lease)]);
                self.etcd("etcdserverpb.KV/Put", &put).await.map(|_| lease)
            }
            Redis => self.redis(&format!("SETEX {key} {seconds}"), &[value]).await.map(|_| 0),
            _ => self.http_with(&format!("PUT /v1/kv/{key}?ttl={seconds}s"), value).await.map(|_| 0),
        }
    }

    pub async fn grant_lease(&mut self, seconds: usize) -> io::Result<u64> {
        let response =
            self.etcd("etcdserverpb.Lease/LeaseGrant", &message(&[], &[(1, seconds as u64)])).await?;
        Ok(number_field(&response, 2))
    }

    pub async fn put_batch(&mut self, rows: &[Row]) -> io::Result<()> {
        match self.endpoint.system {
            Etcd => {
                let operation = |(key, value): &Row| {
                    let put = message(&[(1, key.as_bytes()), (2, value)], &[]);
                    message(&[(2, &message(&[(2, &put)], &[]))], &[])
                };
                for rows in rows.chunks(rows_per_request(rows).min(ETCD_OPERATIONS_MAX)) {
                    let transaction: Vec<u8> = rows.iter().flat_map(operation).collect();
                    self.etcd("etcdserverpb.KV/Txn", &transaction).await?;
                }
                Ok(())
            }
            Nats => self.nats().await?.put_batch(rows).await,
            Redis => self.set_all(rows, &[]).await,
            _ => {
                let operation = |(key, value): &Row| json!({ "op": "put", "key": key, "value": BASE64_STANDARD.encode(value) });
                let batch = json!({ "operations": Value::from_iter(rows.iter().map(operation)) });
                let response = self.http_with("POST /v1/batch", batch.to_string()).await?;
                let response = String::from_utf8_lossy(&response);
                ensure(!response.contains("\"problem\""), format_args!("a batch returned {response:.300}"))
            }
        }
    }

    /// Sends a pipeline with one `SET` for each row.
    pub async fn set_all(&mut self, rows: &[Row], options: &[&[u8]]) -> io::Result<()> {
        let set = |(key, value): &Row| encode("SET", &[&[key.as_bytes(), value], options].concat());
        self.pipeline(&Vec::from_iter(rows.iter().map(set))).await.map(drop)
    }

    /// Lists a prefix from one node, and fails unless it has `count` keys.
    pub async fn list(&mut self, prefix: &str, listing: Listing, count: usize) -> io::Result<()> {
        if self.endpoint.system == Etcd {
            let flags = [(7, true), (8, listing == Listing::Keys), (9, listing == Listing::Count)];
            let request = range(prefix, &flags.map(|(field, flag)| (field, u64::from(flag))));
            let response = self.etcd("etcdserverpb.KV/Range", &request).await?;
            return ensure_count(number_field(&response, 4) as usize, count);
        }
        let (parameter, accept) = match listing {
            Listing::Count => ("count", "application/json"),
            Listing::Keys => ("keys", "application/x-ndjson"),
            Listing::Values => ("values", "application/x-ndjson"),
        };
        let line = format!("GET /v1/kv?prefix={prefix}&{parameter}=true");
        let body = collect(self.stream(&line, accept, Vec::new()).await?).await?;
        let last_line = body.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
        let summary: Value = serde_json::from_slice(last_line)?;
        ensure(summary["count"] == count, format_args!("expected {count} keys, and got {summary}"))
    }

    pub async fn delete_prefix(&mut self, prefix: &str) -> io::Result<()> {
        match self.endpoint.system {
            Etcd => self.etcd("etcdserverpb.KV/DeleteRange", &range(prefix, &[])).await.map(drop),
            _ => self.pages(&format!("DELETE /v1/kv?prefix={prefix}"), "start").await.map(drop),
        }
    }
}

/// What a listing returns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Listing {
    Count,
    Keys,
    Values,
}
