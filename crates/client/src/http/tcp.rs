//! Looks up host names, and opens TCP connections.

use std::io;
use std::net::IpAddr;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Ready, ready};
use hyper::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::{GaiAddrs, GaiResolver, Name};
use tokio::time::timeout;
use tower::Service;

/// The time limit for a lookup. By default, the system's resolver waits 5 s for each of up to three name servers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);

/// The head start of each address of a host over the next one (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(200);

/// The interval between TCP keepalive probes on an idle connection.
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The kernel closes a connection if the server accepts no request data for this long.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(60);

/// Tries the addresses of a host name in overlapping attempts.
#[derive(Debug, Clone)]
pub(super) struct TcpConnector {
    inner: HttpConnector<Resolver>,
    pub connect_timeout: Duration,
}

impl Service<Uri> for TcpConnector {
    type Response = <HttpConnector<Resolver> as Service<Uri>>::Response;
    type Error = <HttpConnector<Resolver> as Service<Uri>>::Error;
    type Future = <HttpConnector<Resolver> as Service<Uri>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        // Overlapping attempts start at the next tick of the timer, which an IP address need not wait for.
        let host = server.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_name = host.parse::<IpAddr>().is_err();
        self.inner.set_connection_attempt_delay(is_name.then_some(ATTEMPT_DELAY));
        self.inner.call(server)
    }
}

/// The system's resolver, with a time limit.
#[derive(Debug, Clone)]
pub(super) struct Resolver;

impl Service<Name> for Resolver {
    type Response = GaiAddrs;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<GaiAddrs>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let timed_out = |_| Err(io::Error::new(io::ErrorKind::TimedOut, "the lookup of its name timed out"));
        timeout(LOOKUP_TIMEOUT, GaiResolver::new().call(name))
            .map(move |result| result.unwrap_or_else(timed_out))
            .boxed()
    }
}

/// `connect_timeout` starts after the lookup, and covers all addresses together.
pub(super) fn tcp_connector(connect_timeout: Duration) -> TcpConnector {
    let mut connector = HttpConnector::new_with_resolver(Resolver);
    // This connector also opens the TCP connections for `https://` URLs.
    connector.enforce_http(false);
    connector.set_connect_timeout(Some(connect_timeout.min(super::TIMEOUT_MAX)));
    connector.set_nodelay(true);
    connector.set_keepalive(Some(TCP_KEEPALIVE_INTERVAL));
    connector.set_keepalive_interval(Some(TCP_KEEPALIVE_INTERVAL));
    connector.set_keepalive_retries(Some(3));
    #[cfg(target_os = "linux")]
    connector.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));
    TcpConnector { inner: connector, connect_timeout }
}

/// Returns a connector whose only connection is `stream`.
pub(super) fn connected<S>(
    stream: S,
) -> impl Service<Uri, Response = S, Error = &'static str, Future = Ready<Result<S, &'static str>>> {
    let mut stream = Some(stream);
    tower::service_fn(move |_: Uri| ready(stream.take().ok_or("the connection was already used")))
}
