//! Accepting connections, and ending them: every one has its limits, none outlives the drain.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use axum::http::request::Parts;
use axum::response::Response;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::{GracefulConnection, GracefulShutdown, Watcher};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_io_timeout::TimeoutStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::server::TlsStream;
use tower::Service;

use crate::budget::AddressLimits;
use crate::problem::{Problem, ProblemKind};

/// Most bytes that a connection buffers of what it reads. Headers beyond it are answered 431.
const READ_BUFFER_BYTES_MAX: usize = 256 * 1024;

/// How long accepting rests after an error that is not one connection's, such as no free
/// descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Longest time for a TLS handshake.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);

/// Longest time for an answer to somebody who is not served.
const TELL_TIME_MAX: Duration = Duration::from_secs(3);

/// So many are told so at once; to more the connection is closed without a word.
const TELLING_MAX: usize = 64;

/// So often, at most, it is told that connections are refused.
const TOLD_EVERY: Duration = Duration::from_secs(60);

/// The first byte of whoever speaks TLS; no method of HTTP begins so.
const TLS_FIRST_BYTE: u8 = 0x16;

/// What is told to whoever speaks plain HTTP where HTTPS is served: the status line, and the problem.
const SPEAK_TLS: (&str, &str) = (
    "400 Bad Request",
    r#"{"type":"about:blank","title":"This node serves HTTPS","status":400,"detail":"This node serves HTTPS. Write https:// in place of http://."}"#,
);

/// What is told to an address that has as many connections as one may.
const TOO_MANY: &str =
    "Your address has as many connections here as one may have. Use those again, or another node.";

/// How connections are kept.
#[derive(Debug, Clone)]
pub struct ServeOptions {
    /// Connections at once; more wait in the kernel's queue. 1 or more.
    pub connections_max: usize,
    /// Connections from one address; more are ended at once. 1 or more.
    pub connections_each_max: usize,
    /// Longest wait for a whole request head, idle time between two requests included. The connection is then closed. Proxies keep
    /// theirs for a minute and more: whoever closes first must not be the one that is asked.
    pub header_time_max: Duration,
    /// Longest time in which a client takes nothing of its answer. The connection is then closed.
    pub write_idle_max: Duration,
    /// How long requests may take to end after shutdown has begun. Then they are cut off.
    pub drain_time_max: Duration,
    /// Serves HTTPS by these, and nothing else.
    pub tls: Option<Arc<ServerConfig>>,
}

impl Default for ServeOptions {
    /// 4,096 connections, three quarters of them from one address, 3 min for a head, 30 s for a reader that has stopped, 10 s to drain,
    /// plain HTTP.
    fn default() -> Self {
        ServeOptions {
            connections_max: 4_096,
            connections_each_max: 3_072,
            header_time_max: Duration::from_secs(180),
            write_idle_max: Duration::from_secs(30),
            drain_time_max: Duration::from_secs(10),
            tls: None,
        }
    }
}

/// From where a request came.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Caller {
    address: SocketAddr,
    /// Whether it came on a connection more than its address may have: then it is refused, whatever it asks for.
    is_too_many: bool,
}

impl Caller {
    /// The address from which a request came; none where there is no socket.
    pub fn address(parts: &Parts) -> Option<SocketAddr> {
        parts.extensions.get::<Caller>().map(|caller| caller.address)
    }

    /// Refuses a request on a connection too many.
    pub fn admit(parts: &Parts) -> Result<(), Problem> {
        match parts.extensions.get::<Caller>() {
            Some(Caller { is_too_many: true, .. }) => {
                Err(Problem::passing(ProblemKind::Overloaded, TOO_MANY))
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
    let places = Arc::new(Semaphore::new(options.connections_max.clamp(1, Semaphore::MAX_PERMITS)));
    let addresses = AddressLimits::new(options.connections_each_max);
    let telling = Arc::new(Semaphore::new(TELLING_MAX));
    let options = Arc::new(options);
    // Who has not even greeted when this ends is not waited for.
    let (open, closing) = watch::channel(());
    let mut connections = JoinSet::new();
    let mut told: Option<Instant> = None;
    let mut shutdown = pin!(shutdown);
    loop {
        let accepted = tokio::select! {
            () = &mut shutdown => break,
            accepted = accept(&listener, &places) => accepted,
            Some(_) = connections.join_next() => continue,
        };
        match accepted {
            Ok((stream, address, place)) => {
                let Some(counted) = addresses.enter(address.ip()) else {
                    if told.is_none_or(|at| at.elapsed() >= TOLD_EVERY) {
                        told = Some(Instant::now());
                        tracing::warn!(from = %address.ip(), "an address has as many connections as one may have: more are refused");
                    }
                    // It is for others again at once, however long this one takes to hear it.
                    drop(place);
                    // Under TLS nobody could read it.
                    let room =
                        Arc::clone(&telling).try_acquire_owned().ok().filter(|_| options.tls.is_none());
                    if let Some(room) = room {
                        let caller = Caller { address, is_too_many: true };
                        let told = timeout(TELL_TIME_MAX, http(stream, caller, router.clone(), &options));
                        connections.spawn(async move { drop((told.await, room)) });
                    }
                    continue;
                };
                let connection = connection(
                    stream,
                    Caller { address, is_too_many: false },
                    router.clone(),
                    Arc::clone(&options),
                    (graceful.watcher(), closing.clone()),
                );
                connections.spawn(async move {
                    let _held = (place, counted);
                    if let Err(error) = connection.await {
                        tracing::debug!(%error, caller = %address, "connection ended");
                    }
                });
            }
            Err(error) => rest(&error).await,
        }
    }
    drop((listener, open));
    if tokio::time::timeout(options.drain_time_max, graceful.shutdown()).await.is_ok() {
        return 0;
    }
    while connections.try_join_next().is_some() {}
    connections.len()
}

/// A connection, once there is a place for it.
async fn accept(
    listener: &TcpListener,
    places: &Arc<Semaphore>,
) -> io::Result<(TcpStream, SocketAddr, OwnedSemaphorePermit)> {
    let place = Arc::clone(places).acquire_owned().await.map_err(io::Error::other)?;
    let (stream, caller) = listener.accept().await?;
    Ok((stream, caller, place))
}

async fn rest(error: &io::Error) {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    if !matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset) {
        tracing::warn!(%error, "accepting connections failed; trying again");
        tokio::time::sleep(ACCEPT_PAUSE).await;
    }
}

/// A client that is gone without a word takes nothing, and a watch writes too little for its writes to be held up by that:
/// the system ends the connection once nothing was acknowledged for this long.
#[cfg(target_os = "linux")]
fn give_up_unanswered(stream: &TcpStream, after: Duration) {
    let millis = u32::try_from(after.as_millis()).unwrap_or(u32::MAX);
    if let Err(error) = rustix::net::sockopt::set_tcp_user_timeout(stream, millis) {
        tracing::debug!(%error, "TCP_USER_TIMEOUT");
    }
}

/// Serves one connection to its end.
async fn connection(
    stream: TcpStream,
    caller: Caller,
    router: Router,
    options: Arc<ServeOptions>,
    (watcher, mut closing): (Watcher, watch::Receiver<()>),
) -> io::Result<()> {
    // An answer is small and whole: waiting to fill a segment would only delay it.
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "TCP_NODELAY");
    }
    #[cfg(target_os = "linux")]
    give_up_unanswered(&stream, options.write_idle_max);
    let Some(tls) = options.tls.clone() else {
        return watcher.watch(http(stream, caller, router, &options)).await.map_err(io::Error::other);
    };
    let greeted = tokio::select! {
        greeted = timeout(HANDSHAKE_TIME_MAX, handshake(stream, tls)) => greeted??,
        _ = closing.changed() => None,
    };
    let Some(stream) = greeted else { return Ok(()) };
    watcher.watch(http(stream, caller, router, &options)).await.map_err(io::Error::other)
}

/// The stream under HTTP; none where the caller speaks no TLS and was told to.
async fn handshake(stream: TcpStream, tls: Arc<ServerConfig>) -> io::Result<Option<TlsStream<TcpStream>>> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    if first == [TLS_FIRST_BYTE] {
        return TlsAcceptor::from(tls).accept(stream).await.map(Some);
    }
    tell(stream, SPEAK_TLS).await.map(|()| None)
}

/// Answers whatever was asked with the same words, and ends the connection.
async fn tell(mut stream: TcpStream, (status, problem): (&str, &str)) -> io::Result<()> {
    // Closed with bytes unread the connection would be reset, and the answer lost.
    let mut request = [0; 4_096];
    let _some = stream.read(&mut request).await?;
    let length = problem.len();
    let answer = format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/problem+json\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n\
         {problem}"
    );
    stream.write_all(answer.as_bytes()).await?;
    stream.shutdown().await
}

fn http<S: AsyncRead + AsyncWrite + Send + 'static>(
    stream: S,
    caller: Caller,
    router: Router,
    options: &ServeOptions,
) -> impl GracefulConnection<Error = hyper::Error> + Send + use<S> {
    let mut stream = TimeoutStream::new(stream);
    stream.set_write_timeout(Some(options.write_idle_max));
    let service = service_fn(move |request: Request<Incoming>| {
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(caller);
        let answer = router.clone().call(request);
        async move { Ok::<Response, Infallible>(answer.await.unwrap_or_else(|never| match never {})) }
    });
    http1::Builder::new()
        .keep_alive(!caller.is_too_many)
        .timer(TokioTimer::new())
        .header_read_timeout(options.header_time_max)
        .max_buf_size(READ_BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(Box::pin(stream)), service)
}
