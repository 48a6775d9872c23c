//! A real server on the loopback interface, and a client that sends raw bytes to it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http_api::{RouterOptions, ServeOptions};
use test_support::fake::FakeService;
use test_support::router::assert_problem_document;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

pub struct TestServer {
    pub fake: Arc<FakeService>,
    pub address: SocketAddr,
    pub shutdown: oneshot::Sender<()>,
    pub task: JoinHandle<usize>,
}

impl TestServer {
    pub async fn start(router_options: RouterOptions, options: ServeOptions) -> Self {
        let fake = Arc::new(FakeService::default());
        let router = http_api::router(fake.unauthenticated_handle(), router_options);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (shutdown, shutdown_rx) = oneshot::channel::<()>();
        let shutdown_signal = async move { drop(shutdown_rx.await) };
        let task = tokio::spawn(http_api::serve(listener, router, options, shutdown_signal));
        TestServer { fake, address, shutdown, task }
    }

    pub async fn start_default() -> Self {
        Self::start(RouterOptions::default(), ServeOptions::default()).await
    }

    pub async fn connect(&self) -> RawConnection {
        TcpStream::connect(self.address).await.unwrap().into()
    }

    /// Sends `bytes` on a new connection and reads one response.
    pub async fn send_request(&self, bytes: impl AsRef<[u8]>) -> Option<RawResponse> {
        let mut connection = self.connect().await;
        connection.send(bytes).await;
        connection.read_response().await
    }
}

pub struct RawConnection {
    pub stream: TcpStream,
    buffer: Vec<u8>,
}

impl From<TcpStream> for RawConnection {
    fn from(stream: TcpStream) -> RawConnection {
        RawConnection { stream, buffer: Vec::new() }
    }
}

/// A response whose status line and headers are kept as unparsed text.
#[derive(Debug)]
pub struct RawResponse {
    pub status: u16,
    pub head: String,
    pub body: Vec<u8>,
}

impl RawResponse {
    pub fn assert_problem(&self, status: u16, slug: &str) {
        assert_eq!(self.status, status, "{slug}: {}{}", self.head, String::from_utf8_lossy(&self.body));
        assert_problem_document(&serde_json::from_slice(&self.body).unwrap(), status, slug);
    }
}

impl RawConnection {
    /// Sends `bytes` and returns whether the write succeeded. The server may already have closed the
    /// connection, which does not fail the test.
    pub async fn send(&mut self, bytes: impl AsRef<[u8]>) -> bool {
        self.stream.write_all(bytes.as_ref()).await.is_ok()
    }

    /// Reads the status line and headers of the next response. Returns `None` if the connection closes first.
    pub async fn read_head(&mut self) -> Option<String> {
        let head_len = loop {
            if let Some(offset) = self.buffer.windows(4).position(|window| window == b"\r\n\r\n") {
                break offset + 4;
            }
            self.fill_buffer().await?;
        };
        Some(String::from_utf8(self.buffer.drain(..head_len).collect()).unwrap())
    }

    /// Reads the next response, including a body of `Content-Length` bytes. Returns `None` if the connection
    /// closes first.
    pub async fn read_response(&mut self) -> Option<RawResponse> {
        let head = self.read_head().await?;
        let status: u16 = head.split(' ').nth(1).unwrap().parse().unwrap();
        let lowercase_head = head.to_ascii_lowercase();
        let length = lowercase_head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let length: usize = length.map_or(0, |length| length.parse().unwrap());
        while self.buffer.len() < length {
            self.fill_buffer().await?;
        }
        Some(RawResponse { status, head, body: self.buffer.drain(..length).collect() })
    }

    /// Reads until `marker` arrives and returns all buffered bytes, including any that follow the marker.
    pub async fn read_until(&mut self, marker: &[u8]) -> Vec<u8> {
        let mut scanned_len: usize = 0;
        loop {
            let unscanned = &self.buffer[scanned_len.saturating_sub(marker.len())..];
            if unscanned.windows(marker.len()).any(|window| window == marker) {
                return std::mem::take(&mut self.buffer);
            }
            scanned_len = self.buffer.len();
            self.fill_buffer().await.expect("the connection was closed");
        }
    }

    /// Returns whether the server closes the connection within `timeout`.
    pub async fn closes_within(&mut self, timeout: Duration) -> bool {
        tokio::time::timeout(timeout, async { while self.fill_buffer().await.is_some() {} }).await.is_ok()
    }

    async fn fill_buffer(&mut self) -> Option<()> {
        let mut chunk = [0; 16 * 1024];
        match self.stream.read(&mut chunk).await {
            Ok(0) | Err(_) => None,
            Ok(length) => {
                self.buffer.extend_from_slice(&chunk[..length]);
                Some(())
            }
        }
    }
}
