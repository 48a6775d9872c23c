//! An HTTP/1.1 transport with connection pooling. The client uses it to reach nodes, and a node uses it to
//! reach external servers.
//!
//! A request has either a fixed deadline or an idle timeout that is extended as data arrives. Redirects are
//! returned to the caller, not followed.

mod proxy;
mod proxy_variables;
mod stream;
mod tcp;

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use http_body_util::{BodyExt, Full};
use hyper::body::{Frame, Incoming};
use hyper::{HeaderMap, Request, StatusCode, Uri};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::{self, Client, ResponseFuture};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout, timeout_at};
use tower::timeout::Timeout;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, Service, ServiceExt};

use self::proxy::{ProxyConnector, connect_either, tunnel};
use self::proxy_variables::matcher_from_env;
pub(crate) use self::stream::ConnectionHistory;
use self::stream::{Connector, RecordingStream};
use self::tcp::{connected, tcp_connector};
use crate::certificate::{ClientCertificate, describe_certificate_refusal, present};
use crate::endpoint;
pub use crate::endpoint::base_url;
use crate::error::{Error, with_causes};

/// How long an idle connection stays in the pool. A node waits longer before it closes an idle connection, so
/// the client never reuses one that is about to be closed.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The upper bound on every request timeout.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The minimum transfer rate. A body that moves at least this fast never hits the idle timeout. The rate is
/// 32 kbit/s, which is half the speed of the slowest supported link.
const BYTES_PER_SECOND_MIN: u32 = 4_000;

/// An HTTP client. It is cheap to clone, and clones share a connection pool.
#[derive(Debug, Clone)]
pub struct Http {
    pool: Client<Connector, Full<Bytes>>,
    connector: Connector,
}

/// A byte stream, with or without TLS.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> ByteStream for T {}

impl std::fmt::Debug for dyn ByteStream {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("ByteStream")
    }
}

/// A connection on which the caller writes its own requests.
pub type RawConnection = Box<dyn ByteStream>;

/// A response whose body has not been read yet.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: StatusCode,
    /// The response headers.
    pub headers: HeaderMap,
    /// The time just before the request was sent.
    pub(crate) requested_at: Instant,
    body: Incoming,
    body_timeout: BodyTimeout,
    /// The share of the client's connection limit, which the response holds until it is dropped.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

/// The timeout for reading the rest of a response body.
#[derive(Debug)]
enum BodyTimeout {
    Deadline(Instant),
    /// An idle timeout that also enforces `BYTES_PER_SECOND_MIN`. Waiting for data uses up `remaining`. Each
    /// received chunk adds time back in proportion to its size, up to `idle_timeout`.
    Idle {
        idle_timeout: Duration,
        remaining: Duration,
    },
}

/// An error that prevented a complete response.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The connection could not be established, or closed before the response started.
    #[error(transparent)]
    Sending(#[from] legacy::Error),
    /// The connection failed while the response body was being read.
    #[error(transparent)]
    Reading(#[from] hyper::Error),
    /// The request timed out.
    #[error("operation timed out")]
    Late,
}

impl HttpError {
    /// Returns `true` if the request was definitely not sent.
    pub fn is_unsent(&self) -> bool {
        let Self::Sending(error) = self else { return false };
        // An error names a connection once the request has been assigned to one. If that connection closes
        // before it starts to write the request, hyper cancels the request.
        let cause = error.source().and_then(|cause| cause.downcast_ref::<hyper::Error>());
        error.connect_info().is_none()
            || cause.is_some_and(hyper::Error::is_canceled)
            || describe_certificate_refusal(&with_causes(error)).is_some()
    }
}

impl Http {
    fn new(tls: ClientConfig, connect_timeout: Duration) -> Self {
        Self::with_connector(Self::connector(tcp_connector(connect_timeout), tls, connect_timeout))
    }

    /// Creates a client that uses the proxy in `HTTPS_PROXY` only for nodes that it cannot reach directly. Many machines have
    /// that variable for the internet, and do not list their nodes in `NO_PROXY`.
    pub(crate) fn direct_or_proxied(tls: ClientConfig, connect_timeout: Duration) -> Self {
        let proxy = ProxyConnector::new(matcher_from_env(), tcp_connector(connect_timeout));
        let direct = Self::connector(tcp_connector(connect_timeout), tls.clone(), connect_timeout);
        let proxied = Self::connector(proxy.clone(), tls, connect_timeout);
        Self::with_connector(BoxCloneSyncService::new(tower::service_fn(move |server: Uri| {
            match proxy.proxy_for(&server) {
                Some(_) => connect_either(direct.clone(), proxied.clone(), server),
                None => Box::pin(direct.clone().oneshot(server)),
            }
        })))
    }

    /// Creates a client for nodes. It trusts the CA certificates in `ca_pem`. Without them, it trusts those of
    /// the system if `uses_https` is set, and otherwise none. For HTTPS, it honours `HTTPS_PROXY` and `NO_PROXY`, but
    /// always connects directly to the local machine. It presents `certificate` to servers that ask for one.
    ///
    /// # Errors
    /// Returns [`Error::BadRequest`] if there are no usable CA certificates.
    pub fn for_nodes(
        ca_pem: Option<&[u8]>,
        uses_https: bool,
        certificate: Option<&ClientCertificate>,
        connect_timeout: Duration,
    ) -> Result<Self, Error> {
        Ok(Self::with_proxy(present(endpoint::tls_config(ca_pem, uses_https)?, certificate), connect_timeout))
    }

    fn with_proxy(tls: ClientConfig, connect_timeout: Duration) -> Self {
        let connector = ProxyConnector::new(matcher_from_env(), tcp_connector(connect_timeout));
        Self::with_connector(Self::connector(connector, tls, connect_timeout))
    }

    /// Creates a client that trusts a server only if `is_pinned` accepts the DER encoding of its certificate. It uses
    /// a proxy and `certificate` as [`Http::for_nodes`] does.
    ///
    /// # Errors
    /// Returns [`Error::BadRequest`] if TLS cannot be configured.
    pub fn pinned(
        is_pinned: impl Fn(&[u8]) -> bool + Send + Sync + 'static,
        certificate: Option<&ClientCertificate>,
        connect_timeout: Duration,
    ) -> Result<Self, Error> {
        let tls = endpoint::tls_config_trusting(Box::new(is_pinned))
            .map_err(|error| Error::BadRequest { reason: format!("cannot use HTTPS: {error}") })?;
        Ok(Self::with_proxy(present(tls, certificate), connect_timeout))
    }

    /// Sends a request that asks to switch protocols. Returns the connection if the server agrees, and
    /// otherwise its response. `request_timeout` is as in [`Http::send`].
    pub async fn upgrade(
        &self,
        request: Request<Bytes>,
        request_timeout: Duration,
    ) -> Result<Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>, Response>, HttpError> {
        let requested_at = Instant::now();
        let deadline = requested_at + request_timeout.min(TIMEOUT_MAX);
        let response = timeout_at(deadline, self.start_unpooled(request));
        let response = response.await.map_err(|_| HttpError::Late)??;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(Ok(TokioIo::new(hyper::upgrade::on(response).await?)));
        }
        let (head, body) = response.into_parts();
        Ok(Err(Response {
            status: head.status,
            headers: head.headers,
            requested_at,
            body,
            body_timeout: BodyTimeout::Deadline(deadline),
            permit: None,
        }))
    }

    /// Creates a client for a server outside the cluster, such as a trace collector. For HTTPS, the client
    /// trusts the system's CA certificates and honours `HTTPS_PROXY` and `NO_PROXY`.
    ///
    /// # Errors
    /// Returns [`Error::BadRequest`] if the system has no CA certificates, or if the proxy's scheme is not
    /// `http://`.
    pub fn outside(server: &Uri, connect_timeout: Duration) -> Result<Self, Error> {
        let is_https = server.scheme_str() == Some("https");
        let tls = endpoint::tls_config(None, is_https)?;
        let Some(proxy) = matcher_from_env().intercept(server).filter(|_| is_https) else {
            return Ok(Self::new(tls, connect_timeout));
        };
        Ok(Self::with_connector(Self::connector(
            tunnel(&proxy, tcp_connector(connect_timeout))?,
            tls,
            connect_timeout,
        )))
    }

    /// The TCP connection and the TLS handshake each get `connect_timeout`, so that a slow lookup uses up neither.
    fn connector<C>(transport: C, tls: ClientConfig, connect_timeout: Duration) -> Connector
    where
        C: Service<Uri, Response = TokioIo<TcpStream>, Error: Into<BoxError>, Future: Send + 'static>,
        C: Clone + Send + Sync + 'static,
    {
        let tls = Arc::new(tls);
        BoxCloneSyncService::new(tower::service_fn(move |server: Uri| {
            let tls = Arc::clone(&tls);
            let tcp = transport.clone().oneshot(server.clone()).map_err(Into::into);
            tcp.and_then(move |stream| handshake(stream, server, tls, connect_timeout))
        }))
    }

    fn with_connector(connector: Connector) -> Self {
        let pool = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .build(connector.clone());
        Self { pool, connector }
    }

    /// Sends a request to the server in its URI. `request_timeout` bounds the whole exchange, including
    /// reading the response body.
    pub async fn send(
        &self,
        request: Request<Bytes>,
        request_timeout: Duration,
    ) -> Result<Response, HttpError> {
        let request_timeout = request_timeout.min(TIMEOUT_MAX);
        self.execute(request, request_timeout, BodyTimeout::Deadline(Instant::now() + request_timeout)).await
    }

    /// Like [`Http::send`], but without a fixed deadline. `idle_timeout` bounds the wait for the response,
    /// and then each pause in the response body.
    ///
    /// Buffers in the kernel and in proxies hide the progress of an upload. The wait for the response is
    /// therefore extended by the time that the request body would take at the minimum transfer rate.
    pub async fn send_with_idle_timeout(
        &self,
        request: Request<Bytes>,
        idle_timeout: Duration,
    ) -> Result<Response, HttpError> {
        let idle_timeout = idle_timeout.min(TIMEOUT_MAX);
        let response_timeout = idle_timeout + max_transfer_time(request.body().len());
        self.execute(request, response_timeout, BodyTimeout::Idle { idle_timeout, remaining: idle_timeout })
            .await
    }

    /// Opens a connection outside the pool.
    pub(crate) fn connect(&self, server: Uri) -> BoxFuture<'static, Result<RawConnection, BoxError>> {
        self.connector.clone().oneshot(server).map_ok(|stream| Box::new(TokioIo::new(stream)) as _).boxed()
    }

    /// Starts a request. Inlining would compile hyper's client again in each crate that sends requests.
    #[inline(never)]
    fn start(&self, request: Request<Bytes>) -> ResponseFuture {
        self.pool.request(request.map(Full::new))
    }

    #[inline(never)]
    fn start_unpooled(&self, request: Request<Bytes>) -> ResponseFuture {
        // A socket belongs to the runtime that opened it, so this one neither comes from the pool nor ends up there.
        let client =
            Client::builder(TokioExecutor::new()).pool_max_idle_per_host(0).build(self.connector.clone());
        client.request(request.map(Full::new))
    }

    async fn execute(
        &self,
        request: Request<Bytes>,
        response_timeout: Duration,
        body_timeout: BodyTimeout,
    ) -> Result<Response, HttpError> {
        let requested_at = Instant::now();
        let response = timeout(response_timeout, self.start(request));
        // `Late` is the public name of the timeout error.
        let (head, body) = response.await.map_err(|_| HttpError::Late)??.into_parts();
        Ok(Response {
            status: head.status,
            headers: head.headers,
            requested_at,
            body,
            body_timeout,
            permit: None,
        })
    }
}

impl Response {
    /// Returns the next chunk of the body, or `None` at the end of the body.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, HttpError> {
        loop {
            let deadline = match self.body_timeout {
                BodyTimeout::Deadline(deadline) => deadline,
                // The time that the caller spends between calls does not count towards the timeout.
                BodyTimeout::Idle { remaining, .. } => Instant::now() + remaining,
            };
            let frame = timeout_at(deadline, self.body.frame()).await.map_err(|_| HttpError::Late)?;
            // Frames without data are trailers, which are skipped.
            match frame.transpose()?.map(Frame::into_data) {
                Some(Ok(data)) => {
                    if let BodyTimeout::Idle { idle_timeout, remaining } = &mut self.body_timeout {
                        let time_left = deadline.saturating_duration_since(Instant::now());
                        *remaining = (time_left + max_transfer_time(data.len())).min(*idle_timeout);
                    }
                    return Ok(Some(data));
                }
                Some(Err(_)) => {}
                None => return Ok(None),
            }
        }
    }
}

/// Starts TLS on `stream` if `server` is an `https://` URL.
fn handshake(
    stream: TokioIo<TcpStream>,
    server: Uri,
    tls: Arc<ClientConfig>,
    limit: Duration,
) -> BoxFuture<'static, Result<RecordingStream, BoxError>> {
    let connector = Timeout::new(HttpsConnector::from((connected(stream), tls)), limit);
    connector.oneshot(server).map_ok(RecordingStream::new).boxed()
}

/// Returns how long it takes to transfer `bytes` at the minimum transfer rate.
pub(crate) fn max_transfer_time(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64) / BYTES_PER_SECOND_MIN
}
