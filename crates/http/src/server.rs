//! The HTTP server loop. It accepts connections, applies connection limits and timeouts, and drains the
//! connections on shutdown.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Request, StatusCode, header};
use bytes::Bytes;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::server::TlsStream;
use tower::Service;

use crate::connections::{ActiveRequest, ConnectionActivity, Connections};
use crate::drain::ClientDrain;
use crate::problem::{Problem, ProblemKind};
use crate::socket::ClientSocket;

/// The size limit of a connection's read buffer. If the request line and headers do not fit, the response is
/// 431.
const READ_BUFFER_BYTES_MAX: usize = 256 * 1024;

/// The delay after an accept error that is not specific to one connection, such as running out of file
/// descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum time to spend sending an error response on a rejected connection.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum number of concurrent error responses on rejected connections. Beyond this limit, the server
/// closes a rejected connection without a response.
const CONCURRENT_REJECTIONS_MAX: usize = 64;

/// The minimum time between two log lines about rejected connections.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The first byte of a TLS handshake. No HTTP method starts with this byte.
const TLS_FIRST_BYTE: u8 = 0x16;

/// The problem document for a client that sends plain HTTP to an HTTPS port.
const HTTPS_REQUIRED_PROBLEM: &str = r#"{"type":"about:blank","title":"This node serves HTTPS","status":400,"detail":"This node serves HTTPS. Use https:// instead of http://."}"#;

const TOO_MANY_CONNECTIONS_DETAIL: &str = "Your address has reached its connection limit on this node. Reuse \
    those connections, or use another node.";

/// Connection limits, timeouts and TLS settings.
#[derive(Debug, Clone)]
pub struct ServeOptions {
    /// The maximum number of connections, at least 1. At the limit, the server evicts (closes) the connection
    /// that has been idle the longest. If none is idle, the new connection waits.
    pub connections_max: usize,
    /// The maximum number of connections from one address, at least 1. At the limit, the server evicts the
    /// connection from that address that has been idle the longest. If none is idle, it rejects the new
    /// connection.
    pub connections_per_address_max: usize,
    /// How long a connection must be idle before the server may evict it. Without this delay, a client could
    /// lose a request just after connecting, or in the short pause between two requests.
    pub idle_time_before_eviction: Duration,
    /// How long the server waits for a complete request head before it closes the connection. The idle time
    /// between requests counts too. The timeout must be longer than the time for which proxies keep idle
    /// connections, which is a minute or more. Otherwise the server could close a connection that a proxy is
    /// about to reuse.
    pub header_timeout: Duration,
    /// How long a client may stop reading its response before the connection is closed.
    pub write_timeout: Duration,
    /// The timeout that exports use instead of `write_timeout`. An export cannot be resumed, and is often
    /// piped into a program that pauses.
    pub slow_reader_timeout: Duration,
    /// How long in-flight requests may continue after shutdown starts, before they are aborted.
    pub drain_timeout: Duration,
    /// Makes the server close connections during a drain, which precedes the shutdown.
    pub client_drain: ClientDrain,
    /// The TLS configuration. If it is set, the server accepts only HTTPS.
    pub tls: Option<Arc<ServerConfig>>,
}

impl Default for ServeOptions {
    fn default() -> Self {
        ServeOptions {
            connections_max: 4_096,
            connections_per_address_max: 3_072,
            idle_time_before_eviction: Duration::from_secs(1),
            header_timeout: Duration::from_secs(180),
            write_timeout: Duration::from_secs(30),
            slow_reader_timeout: Duration::from_secs(60 * 60),
            drain_timeout: Duration::from_secs(10),
            client_drain: ClientDrain::default(),
            tls: None,
        }
    }
}

/// A response extension that selects [`ServeOptions::slow_reader_timeout`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct TolerateSlowReader;

/// A request extension that describes the client's connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientInfo {
    address: SocketAddr,
    /// Whether the connection exceeds the per-address limit, in which case every request on it is rejected.
    over_connection_limit: bool,
}

impl ClientInfo {
    /// Returns the client's address, or `None` if the request did not arrive over a socket.
    pub fn address(parts: &Parts) -> Option<SocketAddr> {
        parts.extensions.get::<ClientInfo>().map(|client| client.address)
    }

    /// Rejects the request if its connection exceeds the per-address limit.
    pub fn check_connection_limit(parts: &Parts) -> Result<(), Problem> {
        match parts.extensions.get::<ClientInfo>() {
            Some(ClientInfo { over_connection_limit: true, .. }) => {
                Err(Problem::retryable(ProblemKind::Overloaded, TOO_MANY_CONNECTIONS_DETAIL))
            }
            _ => Ok(()),
        }
    }
}

/// Serves `router` until `shutdown` completes, then stops accepting and drains the in-flight requests.
/// Returns the number of connections that were aborted because they did not finish in time.
pub async fn serve(
    listener: TcpListener,
    router: Router,
    options: ServeOptions,
    shutdown: impl Future<Output = ()>,
) -> usize {
    let mut connections = Connections::new(
        options.connections_max,
        options.connections_per_address_max,
        options.idle_time_before_eviction,
    );
    let rejection_permits = Arc::new(Semaphore::new(CONCURRENT_REJECTIONS_MAX));
    let options = Arc::new(options);
    // A message on this channel closes the open connections after their current requests. Each admitted
    // connection holds a receiver until it has closed or was upgraded. hyper-util's `GracefulShutdown` does not
    // support upgradable HTTP/1 connections.
    let shutdown_tx = watch::Sender::new(());
    let mut rejection_logged_at: Option<Instant> = None;
    let mut shutdown = pin!(shutdown);
    loop {
        let accepted = tokio::select! {
            () = &mut shutdown => break,
            accepted = listener.accept() => accepted,
            () = connections.reap_next() => continue,
            () = options.client_drain.elapsed() => {
                shutdown_tx.send_replace(());
                continue;
            }
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                back_off_after_accept_error(&error).await;
                continue;
            }
        };
        let address_permit = tokio::select! {
            () = &mut shutdown => break,
            address_permit = connections.admit(address.ip()) => address_permit,
        };
        let activity = ConnectionActivity::new();
        let socket = ClientSocket::new(stream, Arc::clone(&activity), &options);
        let client = ClientInfo { address, over_connection_limit: address_permit.is_none() };
        let context = ConnectionContext { client, router: router.clone(), activity: Arc::clone(&activity) };
        let Some(address_permit) = address_permit else {
            if rejection_logged_at.is_none_or(|logged_at| logged_at.elapsed() >= REJECTION_LOG_INTERVAL) {
                rejection_logged_at = Some(Instant::now());
                tracing::warn!(from = %address.ip(), "an address has reached its connection limit; rejecting further connections");
            }
            // Send an error response if possible. Close the connection without one if too many responses are
            // in progress, or if the server uses TLS, because the response is unencrypted.
            if let Some(rejection_permit) =
                Arc::clone(&rejection_permits).try_acquire_owned().ok().filter(|_| options.tls.is_none())
            {
                // The connection is served as usual, and `check_connection_limit` rejects its request.
                let connection = serve_http(socket, context, &options, std::future::pending());
                let send_rejection = timeout(REJECTION_TIMEOUT, connection);
                // The task holds the permit until the response has been sent or has timed out.
                connections.spawn_rejected(async move { drop((send_rejection.await, rejection_permit)) });
            }
            continue;
        };
        let connection = serve_connection(socket, context, Arc::clone(&options), shutdown_tx.subscribe());
        connections.spawn(address.ip(), address_permit, activity, async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, caller = %address, "connection ended");
            }
        });
    }
    drop(listener);
    shutdown_tx.send_replace(());
    if tokio::time::timeout(options.drain_timeout, shutdown_tx.closed()).await.is_ok() {
        return 0;
    }
    connections.close_all()
}

async fn back_off_after_accept_error(error: &io::Error) {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    if !matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset) {
        tracing::warn!(%error, "accepting connections failed; trying again");
        tokio::time::sleep(ACCEPT_BACKOFF).await;
    }
}

/// Serves one connection until it closes or is upgraded. An upgraded connection belongs to the service, so it
/// no longer counts towards the connection limits and does not delay the shutdown.
async fn serve_connection(
    stream: ClientSocket,
    context: ConnectionContext,
    options: Arc<ServeOptions>,
    mut shutdown_rx: watch::Receiver<()>,
) -> io::Result<()> {
    let mut shutdown = pin!(async { drop(shutdown_rx.changed().await) });
    let Some(tls) = options.tls.clone() else {
        return serve_http(stream, context, &options, shutdown).await.map_err(io::Error::other);
    };
    let tls_stream = tokio::select! {
        tls_stream = timeout(TLS_HANDSHAKE_TIMEOUT, accept_tls(stream, tls)) => tls_stream??,
        // The shutdown does not wait for unfinished handshakes.
        () = &mut shutdown => None,
    };
    let Some(stream) = tls_stream else { return Ok(()) };
    serve_http(stream, context, &options, shutdown).await.map_err(io::Error::other)
}

/// Performs the TLS handshake. If the client does not speak TLS, sends it an error response and returns
/// `None`.
async fn accept_tls(
    stream: ClientSocket,
    tls: Arc<ServerConfig>,
) -> io::Result<Option<TlsStream<ClientSocket>>> {
    let mut first_byte = [0];
    stream.tcp().peek(&mut first_byte).await?;
    if first_byte == [TLS_FIRST_BYTE] {
        return TlsAcceptor::from(tls).accept(stream).await.map(Some);
    }
    send_bad_request(stream, HTTPS_REQUIRED_PROBLEM).await.map(|()| None)
}

/// Sends a fixed error response without parsing the request, and closes the connection.
async fn send_bad_request(mut stream: ClientSocket, problem: &str) -> io::Result<()> {
    // Closing with unread bytes would reset the connection, and the client would lose the response.
    let mut request = [0; 4_096];
    let _bytes_read = stream.read(&mut request).await?;
    let length = problem.len();
    let response = format!(
        "HTTP/1.1 400 Bad Request\r\nContent-Type: application/problem+json\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n\
         {problem}"
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}

/// The state shared by all requests on one connection.
struct ConnectionContext {
    client: ClientInfo,
    router: Router,
    activity: Arc<ConnectionActivity>,
}

/// Serves the requests on one connection. After `shutdown` completes, the connection closes as soon as the
/// current request has finished.
fn serve_http<S: AsyncRead + AsyncWrite + Send + Unpin + 'static, F: Future<Output = ()> + Send>(
    stream: S,
    ConnectionContext { client, router, activity }: ConnectionContext,
    options: &ServeOptions,
    shutdown: F,
) -> impl Future<Output = hyper::Result<()>> + Send + use<S, F> {
    let client_drain = options.client_drain.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let is_draining = client_drain.is_active();
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(client);
        // This is `None` if the connection has been evicted. The request must then not run, because its
        // response would be lost.
        let started_request =
            activity.start_request().map(|active_request| (active_request, router.clone().call(request)));
        async move {
            let (active_request, response) =
                started_request.ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionAborted))?;
            let Ok(mut response) = response.await;
            if is_draining && response.status() != StatusCode::SWITCHING_PROTOCOLS {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            if response.extensions().get::<TolerateSlowReader>().is_some() {
                active_request.tolerate_slow_reader();
            }
            Ok::<_, io::Error>(response.map(|body| ResponseBody { body, _active: active_request }))
        }
    });
    let connection = http1::Builder::new()
        .keep_alive(!client.over_connection_limit)
        .timer(TokioTimer::new())
        .header_read_timeout(options.header_timeout)
        .max_buf_size(READ_BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    async move {
        let mut connection = pin!(connection);
        tokio::select! {
            biased;
            result = &mut connection => return result,
            () = shutdown => connection.as_mut().graceful_shutdown(),
        }
        connection.await
    }
}

/// A response body that keeps the request active until the body ends. Otherwise a connection that streams a
/// watch would count as idle between events, and could be evicted.
struct ResponseBody {
    body: Body,
    _active: ActiveRequest,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
