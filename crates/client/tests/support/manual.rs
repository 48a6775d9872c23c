//! A server whose responses the test writes, one step at a time.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

const TIMEOUT: Duration = Duration::from_secs(60);

pub struct ManualServer(TcpListener);

/// One request. Dropping it ends the response.
pub struct Exchange {
    pub request: String,
    stream: TcpStream,
}

impl ManualServer {
    pub async fn start() -> Self {
        Self(TcpListener::bind("127.0.0.1:0").await.unwrap())
    }

    pub fn address(&self) -> String {
        self.0.local_addr().unwrap().to_string()
    }

    pub async fn accept(&self) -> Exchange {
        let (mut stream, _) = timeout(TIMEOUT, self.0.accept()).await.unwrap().unwrap();
        let mut request = Vec::new();
        while !request.windows(4).any(|bytes| bytes == b"\r\n\r\n") {
            assert_ne!(stream.read_buf(&mut request).await.unwrap(), 0);
        }
        Exchange { request: String::from_utf8(request).unwrap(), stream }
    }

    pub async fn respond(&self, status: u16, body: &str) -> Exchange {
        self.accept().await.respond(status, body).await
    }
}

impl Exchange {
    pub async fn respond(mut self, status: u16, body: &str) -> Self {
        let headers = "connection: close\r\netag: \"e\"\r\nmangrove-siblings: 1";
        self.send(&format!("HTTP/1.1 {status} Status\r\n{headers}\r\n\r\n{body}")).await;
        self
    }

    pub async fn send(&mut self, text: &str) {
        self.try_send(text).await.unwrap();
    }

    pub async fn try_send(&mut self, text: &str) -> std::io::Result<()> {
        self.stream.write_all(text.as_bytes()).await
    }
}

pub fn problem(slug: &str) -> String {
    format!(r#"{{"type":"urn:mangrove:problem:{slug}","title":"t","status":400,"detail":"d"}}"#)
}

pub async fn wait_until(condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, poll).await.unwrap();
}
