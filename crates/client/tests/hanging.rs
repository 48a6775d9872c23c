//! Tests failover when the first endpoint hangs: it accepts connections but never responds, like a suspended
//! process.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::support::{key, start_node};
use client::{Client, ClientOptions, KeyRange, Listing, WatchOptions};
use futures_util::TryStreamExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

/// A hedge delay within which a healthy endpoint starts to respond, even if the machine stalls for seconds.
const LONG_HEDGE_DELAY: Duration = Duration::from_secs(5);

/// Starts a server that never responds. Returns its address and a buffer of all bytes that it receives.
async fn start_hanging_server() -> (SocketAddr, Arc<Mutex<Vec<u8>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, received) = (listener.local_addr().unwrap(), Arc::new(Mutex::new(Vec::new())));
    let sink = Arc::clone(&received);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let sink = Arc::clone(&sink);
            tokio::spawn(async move {
                let mut bytes = [0; 4096];
                while let Ok(length @ 1..) = stream.read(&mut bytes).await {
                    sink.lock().unwrap().extend_from_slice(&bytes[..length]);
                }
                std::future::pending::<()>().await;
            });
        }
    });
    (address, received)
}

/// Returns a client with a one-hour request timeout and a 20 ms hedge delay, so that only hedging can bypass
/// a hung endpoint.
fn hedging_client(first: SocketAddr, second: SocketAddr) -> Client {
    let options = ClientOptions { request_time_max: Duration::from_secs(3_600), ..ClientOptions::default() };
    let client = Client::with([first.to_string(), second.to_string()], options).unwrap();
    client.next_after(Duration::from_millis(20))
}

/// Starts a server that immediately responds to one request with the first byte of a two-byte value. If
/// `completes` is set, it sends the second byte after the hedge delay has passed. Otherwise it closes the
/// connection.
async fn start_slow_server(completes: bool) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        assert_ne!(stream.read(&mut [0; 4096]).await.unwrap(), 0);
        let head = "HTTP/1.1 200 OK\r\netag: \"e\"\r\nmangrove-siblings: 1\r\ncontent-length: 2\r\n\r\n";
        stream.write_all(format!("{head}o").as_bytes()).await.unwrap();
        if completes {
            tokio::time::sleep(LONG_HEDGE_DELAY + Duration::from_secs(1)).await;
            stream.write_all(b"k").await.unwrap();
        }
    });
    address
}

#[tokio::test]
async fn read_waits_for_started_response_and_fails_over_if_interrupted() {
    let (hanging_address, received) = start_hanging_server().await;
    let slow_hedging_client =
        hedging_client(start_slow_server(true).await, hanging_address).next_after(LONG_HEDGE_DELAY);
    let read = slow_hedging_client.get(&key("k")).await.unwrap();
    assert_eq!(read.value.unwrap().bytes, "ok");
    assert!(received.lock().unwrap().is_empty(), "the read must not be hedged");
    let second = start_node().await;
    second.fake.add_sibling(b"k", b"v", None);
    let read = hedging_client(start_slow_server(false).await, second.address).get(&key("k")).await.unwrap();
    assert_eq!(read.value.unwrap().bytes, "v");
}

#[tokio::test]
async fn reads_are_hedged_to_next_endpoint() {
    let (first, second) = (start_hanging_server().await.0, start_node().await);
    second.fake.add_sibling(b"k", b"v", None);
    assert_eq!(hedging_client(first, second.address).get(&key("k")).await.unwrap().value.unwrap().bytes, "v");
    assert_eq!(hedging_client(first, second.address).count(&KeyRange::default()).await.unwrap(), 1);
    let rows: Vec<_> =
        hedging_client(first, second.address).list_stream(&Listing::default()).try_collect().await.unwrap();
    assert_eq!(rows.len(), 1);
    assert!(hedging_client(first, second.address).ready().await.unwrap().ready);
    drop(hedging_client(first, second.address).watch(b"", WatchOptions::default()).await.unwrap());
}

#[tokio::test]
async fn writes_go_only_to_responsive_endpoint() {
    let ((first, received), second) = (start_hanging_server().await, start_node().await);
    let client = hedging_client(first, second.address).next_after(LONG_HEDGE_DELAY);
    client.put(&key("k"), "v").await.unwrap();
    client.delete(&key("k"), None).await.unwrap();
    client.put(&key("k"), "w").await.unwrap();
    assert_eq!(second.fake.values(b"k"), [b"w".to_vec()]);
    let received = String::from_utf8(received.lock().unwrap().clone()).unwrap();
    assert!(received.starts_with("GET /healthz ") && !received.contains("/v1/kv"), "{received}");
}
