//! Sends compare-and-sets to Mangrove. They need headers in both directions, which the client of the other
//! measurements lacks.

use std::io;
use std::net::SocketAddr;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::system::{CasClient, CasOutcome, Freshness};

pub struct HttpCasClient {
    stream: BufReader<TcpStream>,
    address: SocketAddr,
    line: String,
}

struct Response {
    status: u16,
    etag: String,
    body: Vec<u8>,
}

impl Response {
    fn is_undecided(&self) -> bool {
        String::from_utf8_lossy(&self.body).contains("urn:mangrove:problem:undecided")
    }

    fn to_error(&self) -> io::Error {
        io::Error::other(format!("Mangrove returned {} {}", self.status, String::from_utf8_lossy(&self.body)))
    }
}

impl HttpCasClient {
    pub async fn connect(address: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Self { stream: BufReader::new(stream), address, line: String::new() })
    }

    async fn round_trip(&mut self, request: &[u8]) -> io::Result<Response> {
        self.stream.write_all(request).await?;
        let status = self.read_line().await?.split(' ').nth(1).and_then(|code| code.parse().ok());
        let status = status.ok_or(io::ErrorKind::InvalidData)?;
        let mut response = Response { status, etag: String::new(), body: Vec::new() };
        while let Some((name, value)) = self.read_line().await?.split_once(": ") {
            if name.eq_ignore_ascii_case("etag") {
                value.clone_into(&mut response.etag);
            } else if name.eq_ignore_ascii_case("content-length") {
                response.body.resize(value.parse().map_err(io::Error::other)?, 0);
            }
        }
        self.stream.read_exact(&mut response.body).await?;
        Ok(response)
    }

    async fn read_line(&mut self) -> io::Result<&str> {
        self.line.clear();
        self.stream.read_line(&mut self.line).await?;
        Ok(self.line.strip_suffix("\r\n").ok_or(io::ErrorKind::UnexpectedEof)?)
    }
}

/// A version is an ETag, with its quotes.
impl CasClient for HttpCasClient {
    type Version = String;

    async fn read(&mut self, key: &str, freshness: Freshness) -> io::Result<Option<(Vec<u8>, String)>> {
        let query = if freshness == Freshness::Linearizable { "?r=linearizable" } else { "" };
        let request = format!("GET /v1/kv/{key}{query} HTTP/1.1\r\nhost: {}\r\n\r\n", self.address);
        let response = self.round_trip(request.as_bytes()).await?;
        match response.status {
            200 => Ok(Some((response.body, response.etag))),
            404 => Ok(None),
            _ => Err(response.to_error()),
        }
    }

    async fn compare_and_set(
        &mut self,
        key: &str,
        expected: Option<&String>,
        value: &[u8],
    ) -> io::Result<CasOutcome<String>> {
        let (condition, tag) = expected.map_or(("if-none-match", "*"), |etag| ("if-match", etag));
        let head = format!(
            "PUT /v1/kv/{key} HTTP/1.1\r\nhost: {}\r\n{condition}: {tag}\r\ncontent-length: {}\r\n\r\n",
            self.address,
            value.len()
        );
        let response = self.round_trip(&[head.as_bytes(), value].concat()).await?;
        match response.status {
            201 | 204 => Ok(CasOutcome::Stored(response.etag)),
            412 => Ok(CasOutcome::Conflict),
            503 if response.is_undecided() => Ok(CasOutcome::Refused),
            _ => Err(response.to_error()),
        }
    }
}
