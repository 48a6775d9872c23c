//! Tests timeouts on slow links. With an idle timeout, a transfer that takes longer than `request_time_max`
//! succeeds as long as it makes progress.

use std::time::Duration;

use client::{Client, ClientOptions, Error};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use crate::support::key;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// One chunk per `CHUNK_INTERVAL` is 80 kbit/s, so a value of `CHUNK_COUNT` chunks takes 6 s.
const CHUNK: [u8; 1_000] = [7; 1_000];
const CHUNK_INTERVAL: Duration = Duration::from_millis(100);
const CHUNK_COUNT: usize = 60;

/// Starts a server that reads one request head and passes the connection to `serve`. Returns a client whose
/// timeout bounds the whole request.
async fn client_with_total_timeout<F: Future<Output = ()> + Send>(
    serve: impl FnOnce(TcpStream) -> F + Send + 'static,
) -> Client {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        serve(stream).await;
    });
    let options = ClientOptions {
        request_time_max: REQUEST_TIMEOUT,
        retry_time_max: Duration::ZERO,
        ..ClientOptions::default()
    };
    Client::with([address.to_string()], options).unwrap()
}

async fn client_with_idle_timeout<F: Future<Output = ()> + Send>(
    serve: impl FnOnce(TcpStream) -> F + Send + 'static,
) -> Client {
    client_with_total_timeout(serve).await.allow_slow_transfers()
}

async fn send_head(stream: &mut TcpStream, status: u16, length: usize) {
    let head = format!(
        "HTTP/1.1 {status} OK\r\netag: \"e\"\r\nmangrove-siblings: 1\r\ncontent-length: {length}\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
}

#[tokio::test]
async fn reads_value_over_slow_link() {
    let client = client_with_idle_timeout(|mut stream| async move {
        send_head(&mut stream, 200, CHUNK_COUNT * CHUNK.len()).await;
        for _ in 0..CHUNK_COUNT {
            sleep(CHUNK_INTERVAL).await;
            stream.write_all(&CHUNK).await.unwrap();
        }
    });
    let read = client.await.get(&key("k")).await.unwrap();
    assert_eq!(read.value.unwrap().bytes, CHUNK.repeat(CHUNK_COUNT));
}

#[tokio::test]
async fn writes_value_over_slow_link() {
    let client = client_with_idle_timeout(|mut stream| async move {
        for _ in 0..CHUNK_COUNT {
            sleep(CHUNK_INTERVAL).await;
            stream.read_exact(&mut [0; CHUNK.len()]).await.unwrap();
        }
        send_head(&mut stream, 201, 0).await;
    });
    assert!(client.await.put(&key("k"), CHUNK.repeat(CHUNK_COUNT)).await.unwrap().created);
}

#[tokio::test]
async fn response_below_minimum_rate_times_out() {
    let client = client_with_idle_timeout(|mut stream| async move {
        send_head(&mut stream, 200, 300).await;
        while stream.write_all(b"x").await.is_ok() {
            sleep(CHUNK_INTERVAL).await;
        }
    });
    let error = client.await.get(&key("k")).await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { sent: true, .. }) && error.is_interruption(), "{error}");
    assert!(error.to_string().ends_with("timed out"), "{error}");
}

#[tokio::test]
async fn custom_timeout_bounds_whole_request() {
    let client = client_with_total_timeout(|mut stream| async move {
        send_head(&mut stream, 200, CHUNK_COUNT * CHUNK.len()).await;
        for _ in 0..CHUNK_COUNT {
            sleep(CHUNK_INTERVAL).await;
            let _ = stream.write_all(&CHUNK).await;
        }
    });
    let error = client.await.get(&key("k")).await.unwrap_err();
    assert!(error.to_string().ends_with("timed out"), "{error}");
}
