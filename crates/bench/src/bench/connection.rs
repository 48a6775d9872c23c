//! A minimal HTTP/1.1 client with one keep-alive connection. It does as little work as possible, so that
//! benchmarks measure the node instead of the client.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use client::http::RawConnection;
use client::{Client, ClientOptions, Credentials};
use command::explain::explain_client_setup;
use hyper::Uri;
use hyper::header::HeaderValue;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::super::error::CliError;

/// The time limit for one request, including connecting.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum response size. It must exceed the largest possible value, which is 16 MiB.
const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// The maximum number of headers in a response.
const HEADERS_MAX: usize = 48;
/// The minimum free space in the read buffer before each read.
const READ_SPACE_BYTES_MIN: usize = 16 * 1024;

/// A node's HTTP endpoint.
pub(crate) struct Host {
    /// The URL as the user entered it.
    pub(crate) url: String,
    /// The headers of every request except the access token, without the last line end.
    headers: String,
    /// The prefix of every request path, without a trailing slash.
    base_path: String,
    route: Route,
}

enum Route {
    /// A node that the benchmark has started, which has neither tokens nor HTTPS.
    Local(SocketAddr),
    /// A node of an existing cluster. Its client opens the connections.
    Existing(Box<Client>),
}

impl fmt::Debug for Host {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Host").field("url", &self.url).finish_non_exhaustive()
    }
}

impl Host {
    pub(crate) fn from_address(address: SocketAddr) -> Self {
        Self {
            url: format!("http://{address}"),
            headers: format!("host: {address}"),
            base_path: String::new(),
            route: Route::Local(address),
        }
    }

    /// Accepts the same URLs as the other commands.
    pub(crate) fn from_url(url: &str, credentials: &Credentials) -> Result<Self, CliError> {
        let client = Client::with_credentials(Some(&[url.to_owned()]), credentials, control_options())
            .map_err(explain_client_setup)?;
        let scheme = if url.contains("://") { "" } else { "http://" };
        let uri =
            Uri::try_from(format!("{scheme}{url}")).map_err(|error| CliError::Refused(error.to_string()))?;
        let authority = uri.authority().map(ToString::to_string).unwrap_or_default();
        Ok(Self {
            url: url.to_owned(),
            headers: format!("host: {authority}"),
            base_path: uri.path().trim_end_matches('/').to_owned(),
            route: Route::Existing(Box::new(client)),
        })
    }

    /// Returns the address of a node that the benchmark has started.
    pub(crate) fn address(&self) -> Result<SocketAddr, CliError> {
        match self.route {
            Route::Local(address) => Ok(address),
            Route::Existing(_) => Err(CliError::Failed(format!("{} is not a local node", self.url))),
        }
    }

    /// Returns a regular `Client` for requests that the benchmark does not measure, such as status polls.
    pub(crate) fn control_client(&self) -> Result<Client, CliError> {
        match &self.route {
            Route::Local(_) => Client::with([&self.url], control_options()).map_err(explain_client_setup),
            Route::Existing(client) => Ok(Client::clone(client)),
        }
    }

    fn authorization(&self) -> Option<HeaderValue> {
        match &self.route {
            Route::Local(_) => None,
            Route::Existing(client) => client.authorization_header(),
        }
    }

    /// Appends the request line and the headers of every request, without the last line end.
    fn encode_head(
        &self,
        buffer: &mut Vec<u8>,
        method: &str,
        target: &str,
        authorization: Option<&HeaderValue>,
    ) {
        for part in [method, " ", &self.base_path, target, " HTTP/1.1\r\n", &self.headers] {
            buffer.extend_from_slice(part.as_bytes());
        }
        if let Some(authorization) = authorization {
            buffer.extend_from_slice(b"\r\nauthorization: ");
            buffer.extend_from_slice(authorization.as_bytes());
        }
    }

    async fn connect(&self) -> Result<RawConnection, RequestError> {
        match &self.route {
            Route::Local(address) => {
                let stream = TcpStream::connect(address).await.map_err(|_| RequestError::ConnectFailed)?;
                let _ = stream.set_nodelay(true);
                Ok(Box::new(stream))
            }
            Route::Existing(client) => {
                client.open_raw_connection().await.map_err(|_| RequestError::ConnectFailed)
            }
        }
    }
}

fn control_options() -> ClientOptions {
    ClientOptions {
        connect_time_max: REQUEST_TIMEOUT,
        request_time_max: REQUEST_TIMEOUT,
        retry_time_max: Duration::ZERO,
        ..ClientOptions::default()
    }
}

/// The reason why a request got no valid response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestError {
    /// The connection could not be opened.
    ConnectFailed,
    /// The connection closed before the response was complete.
    Closed,
    /// The response did not arrive in time.
    Timeout,
    /// The response is malformed, too large or unsupported by this client.
    InvalidResponse,
}

impl RequestError {
    /// Returns the label used in tables and JSON output.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::ConnectFailed => "connect",
            Self::Closed => "closed",
            Self::Timeout => "timeout",
            // The `--json` output calls an invalid response "strange". Scripts may depend on that label.
            Self::InvalidResponse => "strange",
        }
    }
}

impl From<RequestError> for std::io::Error {
    fn from(error: RequestError) -> Self {
        Self::other(format!("no valid response: {}", error.as_str()))
    }
}

/// A response whose body borrows the connection's read buffer.
#[derive(Debug, Clone, Copy)]
pub struct Response<'a> {
    /// The HTTP status code.
    pub status: u16,
    /// The whole response body.
    pub body: &'a [u8],
}

/// A connection to one node. It connects lazily and is reused across requests.
#[derive(Debug)]
pub struct Connection {
    host: Arc<Host>,
    /// The host's token when it was last needed. A copy keeps the clients of a benchmark from sharing a lock.
    authorization: Option<HeaderValue>,
    stream: Option<RawConnection>,
    write_buffer: Vec<u8>,
    read_buffer: Vec<u8>,
}

/// The parsed status line and headers of a response, with the body's position in the read buffer.
struct ResponseHead {
    status: u16,
    body_offset: usize,
    body_bytes: usize,
    /// Whether the response has the header `Connection: close`.
    closes_connection: bool,
}

impl Connection {
    pub(crate) fn new(host: Arc<Host>) -> Self {
        Self {
            authorization: host.authorization(),
            host,
            stream: None,
            write_buffer: Vec::new(),
            read_buffer: Vec::new(),
        }
    }

    /// Creates a connection to the server at `address`.
    pub fn to_address(address: SocketAddr) -> Self {
        Self::new(Arc::new(Host::from_address(address)))
    }

    /// Sends a request and returns the response. `target` is the percent-encoded path and query.
    pub async fn request(
        &mut self,
        method: &str,
        target: &str,
        body: &[u8],
    ) -> Result<Response<'_>, RequestError> {
        let mut head = self.exchange(method, target, body).await?;
        // A node that refuses the token has not executed the request.
        if head.status == 401 && self.replace_token().await {
            head = self.exchange(method, target, body).await?;
        }
        let body =
            self.read_buffer.get(head.body_offset..head.body_offset + head.body_bytes).unwrap_or_default();
        Ok(Response { status: head.status, body })
    }

    /// Returns whether the token file has another token than the one that the node has refused.
    async fn replace_token(&mut self) -> bool {
        let (Route::Existing(client), Some(refused)) = (&self.host.route, &self.authorization) else {
            return false;
        };
        let is_replaced = client.replace_token(refused).await;
        self.authorization = client.authorization_header();
        is_replaced
    }

    async fn exchange(
        &mut self,
        method: &str,
        target: &str,
        body: &[u8],
    ) -> Result<ResponseHead, RequestError> {
        self.encode_request(method, target, body);
        let head = match timeout(REQUEST_TIMEOUT, self.round_trip()).await {
            Ok(Ok(head)) => head,
            Ok(Err(error)) => {
                self.stream = None;
                return Err(error);
            }
            Err(_) => {
                self.stream = None;
                return Err(RequestError::Timeout);
            }
        };
        if head.closes_connection {
            self.stream = None;
        }
        Ok(head)
    }

    fn encode_request(&mut self, method: &str, target: &str, body: &[u8]) {
        self.write_buffer.clear();
        self.host.encode_head(&mut self.write_buffer, method, target, self.authorization.as_ref());
        if method != "GET" {
            if method == "POST" {
                self.write_buffer.extend_from_slice(b"\r\ncontent-type: application/json");
            }
            self.write_buffer.extend_from_slice(format!("\r\ncontent-length: {}", body.len()).as_bytes());
        }
        self.write_buffer.extend_from_slice(b"\r\n\r\n");
        self.write_buffer.extend_from_slice(body);
    }

    async fn round_trip(&mut self) -> Result<ResponseHead, RequestError> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => self.host.connect().await?,
        };
        self.read_buffer.clear();
        send(&mut stream, &self.write_buffer).await?;
        let head = loop {
            read_more(&mut stream, &mut self.read_buffer).await?;
            if let Some(head) = parse_head(&self.read_buffer)? {
                break head;
            }
        };
        while self.read_buffer.len() < head.body_offset + head.body_bytes {
            read_more(&mut stream, &mut self.read_buffer).await?;
        }
        self.stream = Some(stream);
        Ok(head)
    }
}

async fn send(stream: &mut RawConnection, request: &[u8]) -> Result<(), RequestError> {
    stream.write_all(request).await.map_err(|_| RequestError::Closed)?;
    stream.flush().await.map_err(|_| RequestError::Closed)
}

async fn read_more(stream: &mut RawConnection, buffer: &mut Vec<u8>) -> Result<(), RequestError> {
    if buffer.len() > RESPONSE_BYTES_MAX {
        return Err(RequestError::InvalidResponse);
    }
    buffer.reserve(READ_SPACE_BYTES_MIN);
    match stream.read_buf(buffer).await {
        Ok(0) | Err(_) => Err(RequestError::Closed),
        Ok(_) => Ok(()),
    }
}

/// Parses the status line and headers. Returns `None` if they are still incomplete.
fn parse_head(buffer: &[u8]) -> Result<Option<ResponseHead>, RequestError> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut parsed = httparse::Response::new(&mut headers);
    let body_offset = match parsed.parse(buffer) {
        Ok(httparse::Status::Complete(length)) => length,
        Ok(httparse::Status::Partial) => return Ok(None),
        Err(_) => return Err(RequestError::InvalidResponse),
    };
    let status = parsed.code.unwrap_or_default();
    let (mut body_bytes, mut closes_connection) = (None, false);
    for header in parsed.headers.iter() {
        if header.name.eq_ignore_ascii_case("content-length") {
            let text = std::str::from_utf8(header.value).map_err(|_| RequestError::InvalidResponse)?;
            body_bytes = Some(text.trim().parse::<usize>().map_err(|_| RequestError::InvalidResponse)?);
        } else if header.name.eq_ignore_ascii_case("connection") {
            closes_connection = header.value.eq_ignore_ascii_case(b"close");
        }
    }
    let has_no_body = matches!(status, 204 | 304);
    let body_bytes = if has_no_body { 0 } else { body_bytes.ok_or(RequestError::InvalidResponse)? };
    if body_bytes > RESPONSE_BYTES_MAX {
        return Err(RequestError::InvalidResponse);
    }
    Ok(Some(ResponseHead { status, body_offset, body_bytes, closes_connection }))
}

// Streamed key listings. Only the last line is parsed, so that the client is not the bottleneck.

const LISTING_BUFFER_BYTES: usize = 256 * 1024;
/// The number of trailing response bytes to keep, so that the listing's last line can be parsed.
const TAIL_BYTES: usize = 512;
/// The final newline of a listing, followed by the terminator of a chunked body.
const CHUNKED_BODY_END: &[u8] = b"\n\r\n0\r\n\r\n";

/// The size of a listing and the time taken to read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ListingStats {
    /// The number of listed keys, as reported by the listing's last line.
    pub(crate) key_count: u64,
    pub(crate) bytes: u64,
    pub(crate) elapsed: Duration,
}

impl Host {
    /// Requests `target` as NDJSON and reads the response to its end.
    pub(crate) async fn read_listing(&self, target: &str) -> Result<ListingStats, RequestError> {
        let mut stream = self.connect().await?;
        let mut request = Vec::new();
        self.encode_head(&mut request, "GET", target, self.authorization().as_ref());
        request.extend_from_slice(b"\r\naccept: application/x-ndjson\r\n\r\n");
        let started_at = Instant::now();
        send(&mut stream, &request).await?;
        let (mut buffer, mut tail, mut total_bytes) = (vec![0; LISTING_BUFFER_BYTES], Vec::new(), 0);
        loop {
            let result = timeout(REQUEST_TIMEOUT, stream.read(&mut buffer))
                .await
                .map_err(|_| RequestError::Timeout)?;
            let bytes_read = result.map_err(|_| RequestError::Closed)?;
            let chunk =
                buffer.get(..bytes_read).filter(|chunk| !chunk.is_empty()).ok_or(RequestError::Closed)?;
            total_bytes += chunk.len() as u64;
            tail.extend_from_slice(chunk.get(chunk.len().saturating_sub(TAIL_BYTES)..).unwrap_or(chunk));
            tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
            if tail.ends_with(CHUNKED_BODY_END) {
                let key_count = parse_key_count(&tail).ok_or(RequestError::InvalidResponse)?;
                return Ok(ListingStats { key_count, bytes: total_bytes, elapsed: started_at.elapsed() });
            }
        }
    }
}

/// Returns the `count` field of the listing's last line, or `None` unless that line has `"complete":true`.
fn parse_key_count(tail: &[u8]) -> Option<u64> {
    let text = String::from_utf8_lossy(tail);
    let (_, after_count_label) = text.rsplit_once("{\"complete\":true,\"count\":")?;
    after_count_label.split(',').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn parses_urls_with_and_without_scheme() {
        let credentials = Credentials::default();
        let parse = |url| Host::from_url(url, &credentials).ok().map(|host| (host.headers, host.base_path));
        let expected = |headers: &str, base_path: &str| Some((headers.to_owned(), base_path.to_owned()));
        assert_eq!(parse("http://n1:7710/"), expected("host: n1:7710", ""));
        assert_eq!(parse("127.0.0.1:1"), expected("host: 127.0.0.1:1", ""));
        assert_eq!(parse("HTTP://n1"), expected("host: n1", ""));
        assert_eq!(parse("http://n1:7710/below/it"), expected("host: n1:7710", "/below/it"));
        for invalid_url in
            ["", "ftp://n1", "http://", "http://:80", "http://a b", "http://u@n1", "http://n1?x"]
        {
            assert_eq!(parse(invalid_url), None, "{invalid_url}");
        }
    }

    /// Starts a mock server that accepts one connection, sends `responses` in order, one per request, and
    /// then closes the connection.
    async fn connect_to_mock(responses: Vec<&'static [u8]>) -> Connection {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = Host::from_address(listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            drop(listener);
            for response in responses {
                let mut request = [0; 4096];
                assert!(stream.read(&mut request).await.unwrap() > 0);
                // Send small fragments, so that the client has to reassemble the response.
                for part in response.chunks(7) {
                    stream.write_all(part).await.unwrap();
                    stream.flush().await.unwrap();
                    tokio::task::yield_now().await;
                }
            }
        });
        Connection::new(Arc::new(host))
    }

    #[tokio::test]
    async fn reassembles_fragmented_responses_on_one_connection() {
        let mut connection = connect_to_mock(vec![
            b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nETag: \"x\"\r\n\r\nhello",
            b"HTTP/1.1 204 No Content\r\n\r\n",
            b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\nconnection: close\r\n\r\n",
        ])
        .await;
        let response = connection.request("GET", "/v1/kv/a", b"").await.unwrap();
        assert_eq!((response.status, response.body), (200, b"hello".as_slice()));
        assert_eq!(connection.request("PUT", "/v1/kv/a", b"x").await.unwrap().status, 204);
        assert_eq!(connection.request("GET", "/v1/kv/b", b"").await.unwrap().status, 404);
        // After `connection: close` the client must reconnect, which fails because the mock has exited.
        assert_eq!(
            connection.request("GET", "/v1/kv/b", b"").await.unwrap_err(),
            RequestError::ConnectFailed
        );
    }

    #[tokio::test]
    async fn classifies_request_errors() {
        let unused_address = test_support::ports::unused_address();
        let mut connection = Connection::new(Arc::new(Host::from_address(unused_address)));
        assert_eq!(connection.request("GET", "/", b"").await.unwrap_err(), RequestError::ConnectFailed);
        for (response, expected_error) in [
            (b"SSH-2.0-OpenSSH\r\n\r\n".as_slice(), RequestError::InvalidResponse),
            (b"HTTP/1.1 200 OK\r\n\r\n", RequestError::InvalidResponse),
            (b"HTTP/1.1 200 OK\r\ncontent-length: 99999999999\r\n\r\n", RequestError::InvalidResponse),
            (b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nabc", RequestError::Closed),
        ] {
            let mut connection = connect_to_mock(vec![response]).await;
            assert_eq!(connection.request("GET", "/", b"").await.unwrap_err(), expected_error);
        }
    }

    #[test]
    fn parses_key_count_from_last_line() {
        let parse = |text: &str| parse_key_count(text.as_bytes());
        assert_eq!(parse("x\"}\n{\"complete\":true,\"count\":12,\"next\":null}\n\r\n0\r\n\r\n"), Some(12));
        assert_eq!(parse("{\"complete\":false,\"count\":12,\"next\":\"a\"}\n\r\n0\r\n\r\n"), None);
    }
}
