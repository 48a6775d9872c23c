//! The baseline servers for the HTTP benchmark. The *plain* axum server performs the same engine operations
//! and sends the same headers as Mangrove. The *bare* server does no work at all.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path as UrlPath, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::serve::ListenerExt;
use model::Key;
use storage::{Batch, Engine, EngineOptions, SledEngine, Space};

/// A placeholder with the length of a context token for one writer.
const CONTEXT_TOKEN: HeaderValue =
    HeaderValue::from_static("AQAAAAAAAAAAAAAAAQ8TbDq8iyGxAAAAAZ3q2Tkq1nWd5hW9xgYrxlqhYB0B");
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

struct PlainState {
    engine: SledEngine,
    writes: AtomicU64,
}

/// Runs the plain server, which stores values in sled and flushes every second.
pub fn serve_plain(address: SocketAddr, dir: &Path) {
    let opened = SledEngine::open(dir, &EngineOptions::default()).unwrap();
    let state = Arc::new(PlainState { engine: opened.engine, writes: AtomicU64::new(0) });
    let flusher_state = Arc::clone(&state);
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(FLUSH_INTERVAL);
            flusher_state.engine.flush().unwrap();
        }
    });
    let router = Router::new().route("/v1/kv/{*key}", get(handle_get).put(handle_put)).with_state(state);
    serve(address, router);
}

/// Runs the bare server, which returns a constant value and discards writes.
pub fn serve_bare(address: SocketAddr, value_bytes: usize) {
    let value = Bytes::from(vec![b'x'; value_bytes]);
    let handle_get = move || std::future::ready(value.clone());
    let handle_put = |_: Bytes| async { StatusCode::NO_CONTENT };
    serve(address, Router::new().route("/v1/kv/{*key}", get(handle_get).put(handle_put)));
}

/// Serves `router` on a runtime like that of a node.
fn serve(address: SocketAddr, router: Router) {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let listener = tokio::net::TcpListener::bind(address).await.unwrap();
        let listener = listener.tap_io(|stream| _ = stream.set_nodelay(true));
        axum::serve(listener, router).await.unwrap();
    });
}

/// Returns the key and its engine key, which starts with the key's token as in a node's store.
fn parse_key(key: &str) -> (Key, Box<[u8]>) {
    let key = Key::new(key.as_bytes().to_vec()).unwrap();
    let storage_key = mangrove_benches::engine_key(&key);
    (key, storage_key.into())
}

fn etag(version: &[u8]) -> HeaderValue {
    let version = u128::from_be_bytes(version.try_into().unwrap());
    HeaderValue::from_maybe_shared(Bytes::from(format!("\"{version:032x}\""))).unwrap()
}

async fn handle_get(State(state): State<Arc<PlainState>>, UrlPath(key): UrlPath<String>) -> Response {
    let (_, storage_key) = parse_key(&key);
    let Some(record) = state.engine.get(Space::Entries, &storage_key).unwrap() else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let mut headers = HeaderMap::with_capacity(8);
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    headers.insert(header::ETAG, etag(&record[..16]));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    headers.insert("mangrove-siblings", HeaderValue::from(1));
    headers.insert("mangrove-context", CONTEXT_TOKEN);
    (headers, record.slice(16..)).into_response()
}

async fn handle_put(
    State(state): State<Arc<PlainState>>,
    UrlPath(key): UrlPath<String>,
    value: Bytes,
) -> Response {
    let (key, storage_key) = parse_key(&key);
    let existing = state.engine.get(Space::Entries, &storage_key).unwrap();
    let version = u128::from(state.writes.fetch_add(1, Ordering::Relaxed)).to_be_bytes();
    let mut batch = Batch::new();
    if existing.is_none() {
        batch.put(Space::KeyIndex, key.as_bytes(), Bytes::new());
    }
    batch.put(Space::Entries, storage_key, [&version[..], &value].concat());
    state.engine.apply(&batch).unwrap();
    let status = if existing.is_none() { StatusCode::CREATED } else { StatusCode::NO_CONTENT };
    let mut headers = HeaderMap::with_capacity(4);
    headers.insert(header::ETAG, etag(&version));
    headers.insert("mangrove-siblings", HeaderValue::from(1));
    headers.insert("mangrove-context", CONTEXT_TOKEN);
    (status, headers).into_response()
}
