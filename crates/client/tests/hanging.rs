//! An endpoint that takes connections and never answers, as that of a stopped process does, in front of one that serves.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::support::{key, node};
use client::{Client, ClientOptions, KeyRange, Listing, WatchOptions};
use futures_util::TryStreamExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

/// Enough for an endpoint to begin its answer, even if the machine stalls for seconds.
const A_WHILE: Duration = Duration::from_secs(5);

/// Its address, and all that it was sent.
async fn hanging() -> (SocketAddr, Arc<Mutex<Vec<u8>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, sent) = (listener.local_addr().unwrap(), Arc::new(Mutex::new(Vec::new())));
    let heard = Arc::clone(&sent);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let heard = Arc::clone(&heard);
            tokio::spawn(async move {
                let mut bytes = [0; 4096];
                while let Ok(length @ 1..) = stream.read(&mut bytes).await {
                    heard.lock().unwrap().extend_from_slice(&bytes[..length]);
                }
                std::future::pending::<()>().await;
            });
        }
    });
    (address, sent)
}

/// A client that would wait for an hour, and asks the next one after a moment.
fn client(near: SocketAddr, far: SocketAddr) -> Client {
    let options = ClientOptions { request_time_max: Duration::from_secs(3_600), ..ClientOptions::default() };
    let client = Client::with([near.to_string(), far.to_string()], options).unwrap();
    client.next_after(Duration::from_millis(20))
}

/// An endpoint that begins to answer one request at once, with a value of two bytes, and sends the second one after a while or
/// never.
async fn slow(ends: bool) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        assert_ne!(stream.read(&mut [0; 4096]).await.unwrap(), 0);
        let head = "HTTP/1.1 200 OK\r\netag: \"e\"\r\nmangrove-siblings: 1\r\ncontent-length: 2\r\n\r\n";
        stream.write_all(format!("{head}o").as_bytes()).await.unwrap();
        if ends {
            tokio::time::sleep(A_WHILE + Duration::from_secs(1)).await;
            stream.write_all(b"k").await.unwrap();
        }
    });
    address
}

#[tokio::test]
async fn an_answer_that_has_begun_is_waited_for_and_one_that_breaks_off_is_asked_of_the_next() {
    let (other, sent) = hanging().await;
    let patient = client(slow(true).await, other).next_after(A_WHILE);
    let read = patient.get(&key("k")).await.unwrap();
    assert_eq!(read.value.unwrap().bytes, "ok");
    assert!(sent.lock().unwrap().is_empty(), "another endpoint was asked, too");
    let far = node().await;
    far.fake.add_sibling(b"k", b"v", None);
    let read = client(slow(false).await, far.address).get(&key("k")).await.unwrap();
    assert_eq!(read.value.unwrap().bytes, "v");
}

#[tokio::test]
async fn what_reads_is_asked_of_the_next_endpoint() {
    let (near, far) = (hanging().await.0, node().await);
    far.fake.add_sibling(b"k", b"v", None);
    assert_eq!(client(near, far.address).get(&key("k")).await.unwrap().value.unwrap().bytes, "v");
    assert_eq!(client(near, far.address).count(&KeyRange::default()).await.unwrap(), 1);
    let listed: Vec<_> =
        client(near, far.address).list_stream(&Listing::default()).try_collect().await.unwrap();
    assert_eq!(listed.len(), 1);
    assert!(client(near, far.address).ready().await.unwrap().ready);
    drop(client(near, far.address).watch(b"", WatchOptions::default()).await.unwrap());
}

#[tokio::test]
async fn a_write_is_given_to_an_endpoint_that_answers_and_to_no_other() {
    let ((near, sent), far) = (hanging().await, node().await);
    let client = client(near, far.address).next_after(A_WHILE);
    client.put(&key("k"), "v").await.unwrap();
    client.delete(&key("k"), None).await.unwrap();
    client.put(&key("k"), "w").await.unwrap();
    assert_eq!(far.fake.values(b"k"), [b"w".to_vec()]);
    let sent = String::from_utf8(sent.lock().unwrap().clone()).unwrap();
    assert!(sent.starts_with("GET /healthz ") && !sent.contains("/v1/kv"), "{sent}");
}
