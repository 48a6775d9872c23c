//! Timeouts measure lack of progress: a transfer that takes longer than `request_time_max` succeeds while its bytes move.

use std::time::Duration;

use client::{Client, ClientOptions, Error};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use crate::support::key;

const REQUEST_TIME_MAX: Duration = Duration::from_secs(5);

/// One piece every `PAUSE` is 80 kbit/s, and a value takes 6 s.
const PIECE: [u8; 1_000] = [7; 1_000];
const PAUSE: Duration = Duration::from_millis(100);
const PIECES: usize = 60;

/// A client of a server that reads one request head and then does what `serve` does.
async fn strict_client_of<F: Future<Output = ()> + Send>(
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
        request_time_max: REQUEST_TIME_MAX,
        retry_time_max: Duration::ZERO,
        ..ClientOptions::default()
    };
    Client::with([address.to_string()], options).unwrap()
}

async fn client_of<F: Future<Output = ()> + Send>(
    serve: impl FnOnce(TcpStream) -> F + Send + 'static,
) -> Client {
    strict_client_of(serve).await.allow_slow_transfers()
}

async fn send_head(stream: &mut TcpStream, status: u16, length: usize) {
    let head = format!(
        "HTTP/1.1 {status} OK\r\netag: \"e\"\r\nmangrove-siblings: 1\r\ncontent-length: {length}\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
}

#[tokio::test]
async fn a_value_is_read_over_a_slow_link() {
    let client = client_of(|mut stream| async move {
        send_head(&mut stream, 200, PIECES * PIECE.len()).await;
        for _ in 0..PIECES {
            sleep(PAUSE).await;
            stream.write_all(&PIECE).await.unwrap();
        }
    });
    let read = client.await.get(&key("k")).await.unwrap();
    assert_eq!(read.value.unwrap().bytes, PIECE.repeat(PIECES));
}

#[tokio::test]
async fn a_value_is_written_over_a_slow_link() {
    let client = client_of(|mut stream| async move {
        for _ in 0..PIECES {
            sleep(PAUSE).await;
            stream.read_exact(&mut [0; PIECE.len()]).await.unwrap();
        }
        send_head(&mut stream, 201, 0).await;
    });
    assert!(client.await.put(&key("k"), PIECE.repeat(PIECES)).await.unwrap().created);
}

#[tokio::test]
async fn a_response_that_only_trickles_times_out() {
    let client = client_of(|mut stream| async move {
        send_head(&mut stream, 200, 300).await;
        while stream.write_all(b"x").await.is_ok() {
            sleep(PAUSE).await;
        }
    });
    let error = client.await.get(&key("k")).await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { sent: true, .. }) && error.is_interruption(), "{error}");
    assert!(error.to_string().ends_with("timed out"), "{error}");
}

#[tokio::test]
async fn a_limit_that_the_program_has_set_bounds_the_whole_request() {
    let client = strict_client_of(|mut stream| async move {
        send_head(&mut stream, 200, PIECES * PIECE.len()).await;
        for _ in 0..PIECES {
            sleep(PAUSE).await;
            let _ = stream.write_all(&PIECE).await;
        }
    });
    let error = client.await.get(&key("k")).await.unwrap_err();
    assert!(error.to_string().ends_with("timed out"), "{error}");
}
