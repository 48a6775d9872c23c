//! Opens watches, and counts what they receive.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{Stream, StreamExt};
use http_body_util::BodyExt;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::spawn_local;
use tokio::time::timeout;
use tokio_util::io::ReaderStream;

use crate::etcd_adapter::{GrpcClient, receive_data};
use crate::nats_adapter::NatsClient;
use crate::servers::SystemId;
use crate::session::{Endpoint, message, range};

/// The prefix of the watched keys. In every protocol, an event contains it once.
pub const PREFIX: &str = "watched/";
const EVENT_TIMEOUT: Duration = Duration::from_mins(2);

#[derive(Clone, Copy, Default)]
pub struct Received {
    pub events: usize,
    pub bytes: usize,
}

/// Watches of [`PREFIX`], each with its own connection. They last until the end of the run.
#[derive(Clone, Default)]
pub struct Watchers(watch::Sender<Received>);

impl Watchers {
    /// Opens `count` watches. `query` has further parameters for Mangrove.
    pub async fn open(endpoint: &Endpoint, count: usize, query: &str) -> io::Result<Self> {
        let watchers = Self::default();
        for _ in 0..count {
            spawn_local(watchers.clone().count(open_watch(endpoint, query).await?));
        }
        Ok(watchers)
    }

    /// Opens `count` mirrors of Mangrove's Rust library, through a proxy that counts what they receive.
    pub async fn open_mirrors(endpoint: &Endpoint, count: usize) -> io::Result<(Self, Vec<client::Mirror>)> {
        let (watchers, mut mirrors) = (Self::default(), Vec::new());
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let url = format!("http://{}", listener.local_addr()?);
        spawn_local(watchers.clone().proxy(listener, endpoint.clone()));
        for _ in 0..count {
            let client = client::Client::new([&url]).map_err(io::Error::other)?;
            mirrors.push(client.mirror(PREFIX).await.map_err(io::Error::other)?);
        }
        Ok((watchers, mirrors))
    }

    async fn proxy(self, listener: TcpListener, endpoint: Endpoint) -> io::Result<()> {
        loop {
            let (mut from_client, to_client) = listener.accept().await?.0.into_split();
            let (from_node, mut to_node) =
                TcpStream::connect(endpoint.slot.client_address).await?.into_split();
            spawn_local(async move { tokio::io::copy(&mut from_client, &mut to_node).await });
            let forward =
                stream::unfold((ReaderStream::new(from_node), to_client), async |(mut from, mut to)| {
                    let chunk = from.next().await?.ok()?;
                    to.write_all(&chunk).await.ok()?;
                    Some((Ok(chunk), (from, to)))
                });
            spawn_local(self.clone().count(forward));
        }
    }

    async fn count(self, chunks: impl Stream<Item = io::Result<Bytes>>) {
        let mut chunks = std::pin::pin!(chunks);
        let mut unread = Vec::new();
        while let Some(Ok(chunk)) = chunks.next().await {
            unread.extend_from_slice(&chunk);
            let events = unread.windows(PREFIX.len()).filter(|window| *window == PREFIX.as_bytes()).count();
            // The rest may be the start of a prefix that the next chunk completes.
            unread.drain(..unread.len().saturating_sub(PREFIX.len() - 1));
            self.0.send_modify(|total| {
                total.events += events;
                total.bytes += chunk.len();
            });
        }
    }

    /// Returns what all watches have received since the previous call.
    pub fn take(&self) -> Received {
        self.0.send_replace(Received::default())
    }

    /// Waits until all watches together have received this many events since [`Self::take`].
    pub async fn wait_for(&self, events: usize) -> io::Result<()> {
        let mut total = self.0.subscribe();
        timeout(EVENT_TIMEOUT, total.wait_for(|total| total.events >= events))
            .await?
            .map_err(io::Error::other)?;
        Ok(())
    }
}

async fn open_watch(
    endpoint: &Endpoint,
    query: &str,
) -> io::Result<LocalBoxStream<'static, io::Result<Bytes>>> {
    match endpoint.system {
        SystemId::Etcd => {
            let request = message(&[(1, &range(PREFIX, &[]))], &[]);
            let client = GrpcClient::connect(&endpoint.slot).await?;
            let (_, body) =
                client.open("etcdserverpb.Watch/Watch", &request, false).await.map_err(io::Error::other)?;
            let next = async |mut body| Some((Ok(receive_data(&mut body).await.ok()??), body));
            Ok(stream::unfold(body, next).boxed_local())
        }
        SystemId::Nats => {
            let mut client = NatsClient::connect(&endpoint.slot).await?;
            let consumer = json!({ "stream_name": "KV_bench", "config": {
                "deliver_subject": client.inbox, "deliver_policy": "new", "ack_policy": "none",
                "mem_storage": true, "num_replicas": 1, "idle_heartbeat": 5_000_000_000_u64,
            }});
            client.request("$JS.API.CONSUMER.CREATE.KV_bench", "", consumer.to_string().as_bytes()).await?;
            Ok(ReaderStream::new(client.stream).boxed_local())
        }
        _ => {
            let line = format!("GET /v1/watch?prefix={PREFIX}&values=true{query}");
            let body = endpoint.session().stream(&line, "*/*", Vec::new()).await?;
            Ok(body.into_data_stream().map(|chunk| chunk.map_err(io::Error::other)).boxed_local())
        }
    }
}
