//! Accepting connections, and ending them: every one has its limits, none outlives the drain.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::http::Request;
use axum::http::request::Parts;
use bytes::Bytes;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::{GracefulConnection, GracefulShutdown, Watcher};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::server::TlsStream;
use tower::Service;

use crate::connections::{ActiveRequest, Activity, Connections};
use crate::problem::{Problem, ProblemKind};
use crate::socket::ClientSocket;

/// Most bytes that a connection buffers of what it reads. Headers beyond it are answered 431.
const READ_BUFFER_BYTES_MAX: usize = 256 * 1024;

/// How long accepting rests after an error that is not one connection's, such as no free
/// descriptor.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Longest time for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Longest time for an answer to somebody who is not served.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// So many are told so at once; to more the connection is closed without a word.
const CONCURRENT_REJECTIONS_MAX: usize = 64;

/// So often, at most, it is told that connections are refused.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The first byte of whoever speaks TLS; no method of HTTP begins so.
const TLS_FIRST_BYTE: u8 = 0x16;

/// What is told to whoever speaks plain HTTP where HTTPS is served: the status line, and the problem.
const HTTPS_REQUIRED_RESPONSE: (&str, &str) = (
    "400 Bad Request",
    r#"{"type":"about:blank","title":"This node serves HTTPS","status":400,"detail":"This node serves HTTPS. Write https:// in place of http://."}"#,
);

/// What is told to an address that has as many connections as one may.
const TOO_MANY_CONNECTIONS_DETAIL: &str =
    "Your address has as many connections here as one may have. Use those again, or another node.";

/// How connections are kept.
#[derive(Debug, Clone)]
pub struct ServeOptions {
    /// Connections at once, 1 or more. A further one replaces the longest idle one, or waits if none is idle.
    pub connections_max: usize,
    /// Connections from one address, 1 or more. A further one replaces that address's longest idle one, or is refused.
    pub connections_per_address_max: usize,
    /// How long a connection must have been idle before another may replace it. A client that is between two requests, or has
    /// just connected, would otherwise lose its next request.
    pub eviction_idle_time: Duration,
    /// Longest wait for a whole request head, idle time between two requests included. The connection is then closed. Proxies keep
    /// theirs for a minute and more: whoever closes first must not be the one that is asked.
    pub header_timeout: Duration,
    /// Longest time in which a client takes nothing of its answer. The connection is then closed.
    pub write_timeout: Duration,
    /// The same for an export, which is often piped into a program that pauses and cannot be resumed.
    pub slow_reader_timeout: Duration,
    /// How long requests may take to end after shutdown has begun. Then they are cut off.
    pub drain_timeout: Duration,
    /// Serves HTTPS by these, and nothing else.
    pub tls: Option<Arc<ServerConfig>>,
}

impl Default for ServeOptions {
    /// 4,096 connections, three quarters of them from one address, replaceable after 1 s, 3 min for a head, 30 s for a reader that has
    /// stopped (1 h for an export), 10 s to drain, plain HTTP.
    fn default() -> Self {
        ServeOptions {
            connections_max: 4_096,
            connections_per_address_max: 3_072,
            eviction_idle_time: Duration::from_secs(1),
            header_timeout: Duration::from_secs(180),
            write_timeout: Duration::from_secs(30),
            slow_reader_timeout: Duration::from_secs(60 * 60),
            drain_timeout: Duration::from_secs(10),
            tls: None,
        }
    }
}

/// A response extension that selects [`ServeOptions::slow_reader_timeout`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct TolerateSlowReader;

/// From where a request came.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientInfo {
    address: SocketAddr,
    /// Whether it came on a connection more than its address may have: then it is refused, whatever it asks for.
    over_connection_limit: bool,
}

impl ClientInfo {
    /// The address from which a request came; none where there is no socket.
    pub fn address(parts: &Parts) -> Option<SocketAddr> {
        parts.extensions.get::<ClientInfo>().map(|client| client.address)
    }

    /// Refuses a request on a connection too many.
    pub fn check_connection_limit(parts: &Parts) -> Result<(), Problem> {
        match parts.extensions.get::<ClientInfo>() {
            Some(ClientInfo { over_connection_limit: true, .. }) => {
                Err(Problem::retryable(ProblemKind::Overloaded, TOO_MANY_CONNECTIONS_DETAIL))
            }
            _ => Ok(()),
        }
    }
}

/// Serves a router until `shutdown` ends, then stops accepting, lets the requests under way end,
/// and returns how many connections were cut off because they had not ended in time.
pub async fn serve(
    listener: TcpListener,
    router: Router,
    options: ServeOptions,
    shutdown: impl Future<Output = ()>,
) -> usize {
    let graceful = GracefulShutdown::new();
    let mut connections = Connections::new(
        options.connections_max,
        options.connections_per_address_max,
        options.eviction_idle_time,
    );
    let rejection_permits = Arc::new(Semaphore::new(CONCURRENT_REJECTIONS_MAX));
    let options = Arc::new(options);
    // Who has not even greeted when this ends is not waited for.
    let (closing_tx, closing_rx) = watch::channel(());
    let mut last_logged: Option<Instant> = None;
    let mut shutdown = pin!(shutdown);
    loop {
        let accepted = tokio::select! {
            () = &mut shutdown => break,
            accepted = listener.accept() => accepted,
            () = connections.reap_next() => continue,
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
        let activity = Activity::new();
        let socket = ClientSocket::new(stream, Arc::clone(&activity), &options);
        let client = ClientInfo { address, over_connection_limit: address_permit.is_none() };
        let context = ConnectionContext { client, router: router.clone(), activity: Arc::clone(&activity) };
        let Some(address_permit) = address_permit else {
            if last_logged.is_none_or(|logged_at| logged_at.elapsed() >= REJECTION_LOG_INTERVAL) {
                last_logged = Some(Instant::now());
                tracing::warn!(from = %address.ip(), "an address has as many connections as one may have: more are refused");
            }
            // Under TLS nobody could read it.
            if let Some(permit) =
                Arc::clone(&rejection_permits).try_acquire_owned().ok().filter(|_| options.tls.is_none())
            {
                let rejection = timeout(REJECTION_TIMEOUT, serve_http(socket, context, &options));
                connections.spawn_refused(async move { drop((rejection.await, permit)) });
            }
            continue;
        };
        let connection =
            serve_connection(socket, context, Arc::clone(&options), (graceful.watcher(), closing_rx.clone()));
        connections.spawn((address.ip(), address_permit), activity, async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, caller = %address, "connection ended");
            }
        });
    }
    drop((listener, closing_tx));
    if tokio::time::timeout(options.drain_timeout, graceful.shutdown()).await.is_ok() {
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

/// Serves one connection to its end.
async fn serve_connection(
    stream: ClientSocket,
    context: ConnectionContext,
    options: Arc<ServeOptions>,
    (watcher, mut closing_rx): (Watcher, watch::Receiver<()>),
) -> io::Result<()> {
    let Some(tls) = options.tls.clone() else {
        return watcher.watch(serve_http(stream, context, &options)).await.map_err(io::Error::other);
    };
    let tls_stream = tokio::select! {
        tls_stream = timeout(HANDSHAKE_TIMEOUT, accept_tls(stream, tls)) => tls_stream??,
        _ = closing_rx.changed() => None,
    };
    let Some(stream) = tls_stream else { return Ok(()) };
    watcher.watch(serve_http(stream, context, &options)).await.map_err(io::Error::other)
}

/// The stream under HTTP; none where the caller speaks no TLS and was told to.
async fn accept_tls(
    stream: ClientSocket,
    tls: Arc<ServerConfig>,
) -> io::Result<Option<TlsStream<ClientSocket>>> {
    let mut first_byte = [0];
    stream.tcp().peek(&mut first_byte).await?;
    if first_byte == [TLS_FIRST_BYTE] {
        return TlsAcceptor::from(tls).accept(stream).await.map(Some);
    }
    send_raw_problem(stream, HTTPS_REQUIRED_RESPONSE).await.map(|()| None)
}

/// Answers whatever was asked with the same words, and ends the connection.
async fn send_raw_problem(mut stream: ClientSocket, (status, problem): (&str, &str)) -> io::Result<()> {
    // Closed with bytes unread the connection would be reset, and the answer lost.
    let mut request = [0; 4_096];
    let _bytes_read = stream.read(&mut request).await?;
    let length = problem.len();
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/problem+json\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n\
         {problem}"
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}

/// What the requests of one connection share.
struct ConnectionContext {
    client: ClientInfo,
    router: Router,
    activity: Arc<Activity>,
}

fn serve_http<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    stream: S,
    ConnectionContext { client, router, activity }: ConnectionContext,
    options: &ServeOptions,
) -> impl GracefulConnection<Error = hyper::Error> + Send + use<S> {
    let service = service_fn(move |request: Request<Incoming>| {
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(client);
        let started = activity.start_request().map(|active| (active, router.clone().call(request)));
        async move {
            let (active, response) =
                started.ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionAborted))?;
            let Ok(response) = response.await;
            if response.extensions().get::<TolerateSlowReader>().is_some() {
                active.tolerate_slow_reader();
            }
            Ok::<_, io::Error>(response.map(|body| ResponseBody { body, _active: active }))
        }
    });
    http1::Builder::new()
        .keep_alive(!client.over_connection_limit)
        .timer(TokioTimer::new())
        .header_read_timeout(options.header_timeout)
        .max_buf_size(READ_BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service)
}

/// A body that keeps its request active until it ends, so that a quiet watch does not count as idle.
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
