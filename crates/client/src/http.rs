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
const POOL_IDLE: Duration = Duration::from_secs(15);

/// A connection on which nothing comes is asked so often whether the other side is still there.
const PROBED_AFTER: Duration = Duration::from_secs(15);

/// Nothing takes longer.
const TIME_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// A body that moves at least this fast never times out. It is half of 64 kbit/s, the slowest link that is supported.
const BYTES_PER_SECOND_MIN: u32 = 4_000;

/// The kernel closes a connection once the server has accepted nothing of a request for this long.
#[cfg(target_os = "linux")]
const UNACKNOWLEDGED_TIME_MAX: Duration = Duration::from_secs(60);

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
    limit: Limit,
}

/// How long the rest of a body may take.
#[derive(Debug)]
enum Limit {
    Deadline(Instant),
    /// Waiting uses up `time_left`, and received bytes restore it up to `idle_max`.
    Progress {
        idle_max: Duration,
        time_left: Duration,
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
    pub(crate) fn new(tls: ClientConfig, connect_time_max: Duration) -> Self {
        Self::over(tcp(connect_time_max), tls, connect_time_max)
    }

    /// For a server that is no node of the cluster. With HTTPS it is known by the authorities of this machine, and reached through
    /// the proxy that the environment names (`HTTPS_PROXY`, `NO_PROXY`).
    ///
    /// # Errors
    /// [`Error::BadRequest`]: this machine has no authorities, or the proxy is not an `http://` one.
    pub fn outside(server: &Uri, connect_time_max: Duration) -> Result<Self, Error> {
        let is_secure = server.scheme_str() == Some("https");
        let tls = endpoint::config(None, is_secure)?;
        let Some(proxy) = Matcher::from_env().intercept(server).filter(|_| is_secure) else {
            return Ok(Self::new(tls, connect_time_max));
        };
        check_proxy(proxy.uri())?;
        let tunnel = Tunnel::new(proxy.uri().clone(), tcp(connect_time_max));
        let tunnel = match proxy.basic_auth() {
            Some(proof) => tunnel.with_auth(proof.clone()),
            None => tunnel,
        };
        Ok(Self::over(tunnel, tls, connect_time_max))
    }

    fn over<C>(transport: C, tls: ClientConfig, connect_time_max: Duration) -> Self
    where
        C: Service<Uri, Response = TokioIo<TcpStream>, Error: Into<BoxError>, Future: Send + 'static>,
        C: Clone + Send + Sync + 'static,
    {
        let builder = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1();
        let connector = Timeout::new(builder.wrap_connector(transport), connect_time_max);
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(POOL_IDLE)
            .build(BoxCloneSyncService::new(connector));
        Self(client)
    }

    /// Sends a request to the server that its URI names. `time` bounds the whole exchange, including the response's body.
    ///
    /// # Errors
    /// There is no answer.
    pub async fn send(&self, request: Request<Bytes>, time: Duration) -> Result<Response, HttpError> {
        let time = time.min(TIME_MAX);
        self.request(request, time, Limit::Deadline(Instant::now() + time)).await
    }

    /// Like [`Http::send`], but `time` bounds the wait for the response, and then each pause within its body.
    ///
    /// Buffers in the kernel and in proxies hide how far an upload has come. So the wait for the response is extended by the time
    /// that the request's body takes on the slowest supported link.
    ///
    /// # Errors
    /// There is no answer.
    pub(crate) async fn send_while_progressing(
        &self,
        request: Request<Bytes>,
        time: Duration,
    ) -> Result<Response, HttpError> {
        let time = time.min(TIME_MAX);
        let wait = time + transfer_time(request.body().len());
        self.request(request, wait, Limit::Progress { idle_max: time, time_left: time }).await
    }

    async fn request(
        &self,
        request: Request<Bytes>,
        wait: Duration,
        limit: Limit,
    ) -> Result<Response, HttpError> {
        let answered = timeout(wait, self.0.request(request.map(Full::new)));
        let (head, body) = answered.await.map_err(|_| HttpError::Late)??.into_parts();
        Ok(Response { status: head.status, headers: head.headers, body, limit })
    }
}

impl Response {
    /// The next piece of the body; `None` at its end.
    ///
    /// # Errors
    /// The rest will not come.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, HttpError> {
        loop {
            let deadline = match self.limit {
                Limit::Deadline(deadline) => deadline,
                // Time that the caller spends between two calls does not count.
                Limit::Progress { time_left, .. } => Instant::now() + time_left,
            };
            let frame = timeout_at(deadline, self.body.frame()).await.map_err(|_| HttpError::Late)?;
            // What is no data are trailers.
            match frame.transpose()?.map(Frame::into_data) {
                Some(Ok(piece)) => {
                    if let Limit::Progress { idle_max, time_left } = &mut self.limit {
                        let unused = deadline.saturating_duration_since(Instant::now());
                        *time_left = (unused + transfer_time(piece.len())).min(*idle_max);
                    }
                    return Ok(Some(piece));
                }
                Some(Err(_)) => {}
                None => return Ok(None),
            }
        }
    }
}

fn transfer_time(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64) / BYTES_PER_SECOND_MIN
}

/// The tunnel speaks plain HTTP. To an `https://` proxy it would send the password unencrypted.
fn check_proxy(proxy: &Uri) -> Result<(), Error> {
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
    let names_port = authority.as_str().len() > authority.host().len();
    let wrong = if !matches!(scheme, "http" | "https") {
        "only http and https are spoken here"
    } else if authority.as_str().contains('@') {
        "it holds a user or a password"
    } else if authority.host().is_empty() || (names_port && authority.port_u16().is_none()) {
        "it has no host, or its port is none"
    } else if text.contains(['?', '#']) {
        "it holds a query or a fragment"
    } else {
        return Ok(format!("{scheme}://{authority}{}", uri.path().trim_end_matches('/')));
    };
    Err(wrong.to_owned())
}

fn tcp(connect_time_max: Duration) -> HttpConnector {
    let mut tcp = HttpConnector::new();
    // HTTPS begins on it, too.
    tcp.enforce_http(false);
    // Divided among the addresses of a name, so that one where nobody answers leaves time for the next.
    tcp.set_connect_timeout(Some(connect_time_max));
    tcp.set_nodelay(true);
    tcp.set_keepalive(Some(PROBED_AFTER));
    tcp.set_keepalive_interval(Some(PROBED_AFTER));
    tcp.set_keepalive_retries(Some(3));
    #[cfg(target_os = "linux")]
    tcp.set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIME_MAX));
    tcp
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_base_url_has_a_host_and_nothing_behind_its_path() {
        assert_eq!(base_url("http://127.0.0.1:4318/").as_deref(), Ok("http://127.0.0.1:4318"));
        assert_eq!(base_url("https://a.example/otlp").as_deref(), Ok("https://a.example/otlp"));
        for bad in
            ["", "127.0.0.1:4318", "localhost:4318", "ftp://a", "http://", "http://a?b", "http://u:p@a"]
        {
            assert!(base_url(bad).is_err(), "{bad}");
        }
    }
}
