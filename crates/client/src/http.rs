//! HTTP as this client speaks it, and as a node speaks it to servers of other kinds: version 1.1, over connections that are
//! kept for the next request, with a deadline or a timeout that progress extends. Redirects are answers like any other.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::{Frame, Incoming};
use hyper::http::uri::InvalidUri;
use hyper::{HeaderMap, Request, StatusCode, Uri};
use hyper_rustls::{HttpsConnectorBuilder, MaybeHttpsStream};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::{self, Client};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use tower::timeout::Timeout;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, Service};

use super::endpoint;
use crate::Error;

/// How long a connection is kept for the next request: less than any node keeps one, so that no request is sent into one that is
/// just being closed.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// A connection on which nothing comes is asked so often whether the other side is still there.
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Nothing takes longer.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// A body that moves at least this fast never times out. It is half of 64 kbit/s, the slowest link that is supported.
const BYTES_PER_SECOND_MIN: u32 = 4_000;

/// The kernel closes a connection once the server has accepted nothing of a request for this long.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes connections, whatever lies between.
type Connector = BoxCloneSyncService<Uri, MaybeHttpsStream<TokioIo<TcpStream>>, BoxError>;

/// A client of HTTP servers. Cheap to clone; clones share connections.
#[derive(Debug, Clone)]
pub struct Http(Client<Connector, Full<Bytes>>);

/// An answer whose body is still to come.
#[derive(Debug)]
pub struct Response {
    /// Its status.
    pub status: StatusCode,
    /// Its headers.
    pub headers: HeaderMap,
    body: Incoming,
    body_timeout: BodyTimeout,
}

/// How long the rest of a body may take.
#[derive(Debug)]
enum BodyTimeout {
    Deadline(Instant),
    /// Waiting uses up `remaining`, and received bytes restore it up to `idle_max`.
    Progress {
        idle_timeout: Duration,
        remaining: Duration,
    },
}

/// Why there is no answer, or not all of it.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// No connection, or it ended before there was an answer.
    #[error(transparent)]
    Sending(#[from] legacy::Error),
    /// The connection ended within the answer.
    #[error(transparent)]
    Reading(#[from] hyper::Error),
    /// It took too long.
    #[error("operation timed out")]
    Late,
}

impl HttpError {
    /// Whether the request certainly never left.
    pub fn is_unsent(&self) -> bool {
        matches!(self, Self::Sending(error) if error.is_connect())
    }
}

impl Http {
    /// Knows servers with HTTPS by this configuration, and connects to each within this time.
    pub(crate) fn new(tls: ClientConfig, connect_timeout: Duration) -> Self {
        Self::with_transport(tcp_connector(connect_timeout), tls, connect_timeout)
    }

    /// For a server that is no node of the cluster. With HTTPS it is known by the authorities of this machine, and reached through
    /// the proxy that the environment names (`HTTPS_PROXY`, `NO_PROXY`).
    ///
    /// # Errors
    /// [`Error::BadRequest`]: this machine has no authorities, or the proxy is not an `http://` one.
    pub fn outside(server: &Uri, connect_timeout: Duration) -> Result<Self, Error> {
        let is_https = server.scheme_str() == Some("https");
        let tls = endpoint::tls_config(None, is_https)?;
        let Some(proxy) = Matcher::from_env().intercept(server).filter(|_| is_https) else {
            return Ok(Self::new(tls, connect_timeout));
        };
        check_proxy_scheme(proxy.uri())?;
        let tunnel = Tunnel::new(proxy.uri().clone(), tcp_connector(connect_timeout));
        let tunnel = match proxy.basic_auth() {
            Some(credentials) => tunnel.with_auth(credentials.clone()),
            None => tunnel,
        };
        Ok(Self::with_transport(tunnel, tls, connect_timeout))
    }

    fn with_transport<C>(transport: C, tls: ClientConfig, connect_timeout: Duration) -> Self
    where
        C: Service<Uri, Response = TokioIo<TcpStream>, Error: Into<BoxError>, Future: Send + 'static>,
        C: Clone + Send + Sync + 'static,
    {
        let builder = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1();
        let connector = Timeout::new(builder.wrap_connector(transport), connect_timeout);
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .build(BoxCloneSyncService::new(connector));
        Self(client)
    }

    /// Sends a request to the server that its URI names. `time` bounds the whole exchange, including the response's body.
    ///
    /// # Errors
    /// There is no answer.
    pub async fn send(
        &self,
        request: Request<Bytes>,
        request_timeout: Duration,
    ) -> Result<Response, HttpError> {
        let request_timeout = request_timeout.min(TIMEOUT_MAX);
        self.execute(request, request_timeout, BodyTimeout::Deadline(Instant::now() + request_timeout)).await
    }

    /// Like [`Http::send`], but `time` bounds the wait for the response, and then each pause within its body.
    ///
    /// Buffers in the kernel and in proxies hide how far an upload has come. So the wait for the response is extended by the time
    /// that the request's body takes on the slowest supported link.
    ///
    /// # Errors
    /// There is no answer.
    pub(crate) async fn send_with_idle_timeout(
        &self,
        request: Request<Bytes>,
        request_timeout: Duration,
    ) -> Result<Response, HttpError> {
        let request_timeout = request_timeout.min(TIMEOUT_MAX);
        let response_timeout = request_timeout + max_transfer_time(request.body().len());
        self.execute(
            request,
            response_timeout,
            BodyTimeout::Progress { idle_timeout: request_timeout, remaining: request_timeout },
        )
        .await
    }

    async fn execute(
        &self,
        request: Request<Bytes>,
        response_timeout: Duration,
        body_timeout: BodyTimeout,
    ) -> Result<Response, HttpError> {
        let response = timeout(response_timeout, self.0.request(request.map(Full::new)));
        let (head, body) = response.await.map_err(|_| HttpError::Late)??.into_parts();
        Ok(Response { status: head.status, headers: head.headers, body, body_timeout })
    }
}

impl Response {
    /// The next piece of the body; `None` at its end.
    ///
    /// # Errors
    /// The rest will not come.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, HttpError> {
        loop {
            let deadline = match self.body_timeout {
                BodyTimeout::Deadline(deadline) => deadline,
                // Time that the caller spends between two calls does not count.
                BodyTimeout::Progress { remaining, .. } => Instant::now() + remaining,
            };
            let frame = timeout_at(deadline, self.body.frame()).await.map_err(|_| HttpError::Late)?;
            // What is no data are trailers.
            match frame.transpose()?.map(Frame::into_data) {
                Some(Ok(data)) => {
                    if let BodyTimeout::Progress { idle_timeout, remaining } = &mut self.body_timeout {
                        let unused = deadline.saturating_duration_since(Instant::now());
                        *remaining = (unused + max_transfer_time(data.len())).min(*idle_timeout);
                    }
                    return Ok(Some(data));
                }
                Some(Err(_)) => {}
                None => return Ok(None),
            }
        }
    }
}

fn max_transfer_time(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64) / BYTES_PER_SECOND_MIN
}

/// The tunnel speaks plain HTTP. To an `https://` proxy it would send the password unencrypted.
fn check_proxy_scheme(proxy: &Uri) -> Result<(), Error> {
    match proxy.scheme_str() {
        None | Some("http") => Ok(()),
        Some(scheme) => Err(Error::BadRequest {
            reason: format!(
                "HTTPS_PROXY or ALL_PROXY names a {scheme}:// proxy, and only http:// proxies are supported; name one of those, \
                 or add the server to NO_PROXY"
            ),
        }),
    }
}

/// The URL below which a server has its paths, without a slash at its end.
///
/// # Errors
/// Why the text is none.
pub fn base_url(text: &str) -> Result<String, String> {
    let uri: Uri = text.parse().map_err(|error: InvalidUri| error.to_string())?;
    let (Some(scheme), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
        return Err("it has no host".to_owned());
    };
    let has_port = authority.as_str().len() > authority.host().len();
    let reason = if !matches!(scheme, "http" | "https") {
        "only http and https are spoken here"
    } else if authority.as_str().contains('@') {
        "it holds a user or a password"
    } else if authority.host().is_empty() || (has_port && authority.port_u16().is_none()) {
        "it has no host, or its port is none"
    } else if text.contains(['?', '#']) {
        "it holds a query or a fragment"
    } else {
        return Ok(format!("{scheme}://{authority}{}", uri.path().trim_end_matches('/')));
    };
    Err(reason.to_owned())
}

fn tcp_connector(connect_timeout: Duration) -> HttpConnector {
    let mut connector = HttpConnector::new();
    // HTTPS begins on it, too.
    connector.enforce_http(false);
    // Divided among the addresses of a name, so that one where nobody answers leaves time for the next.
    connector.set_connect_timeout(Some(connect_timeout));
    connector.set_nodelay(true);
    connector.set_keepalive(Some(TCP_KEEPALIVE_INTERVAL));
    connector.set_keepalive_interval(Some(TCP_KEEPALIVE_INTERVAL));
    connector.set_keepalive_retries(Some(3));
    #[cfg(target_os = "linux")]
    connector.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));
    connector
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_url_requires_host_and_rejects_query_and_credentials() {
        assert_eq!(base_url("http://127.0.0.1:4318/").as_deref(), Ok("http://127.0.0.1:4318"));
        assert_eq!(base_url("https://a.example/otlp").as_deref(), Ok("https://a.example/otlp"));
        for invalid in
            ["", "127.0.0.1:4318", "localhost:4318", "ftp://a", "http://", "http://a?b", "http://u:p@a"]
        {
            assert!(base_url(invalid).is_err(), "{invalid}");
        }
    }
}
