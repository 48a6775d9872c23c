//! Connects through the forward proxy that the environment names.

use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, ready, select};
use futures_util::{FutureExt, TryFutureExt};
use hyper::Uri;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tower::timeout::Timeout;
use tower::{BoxError, Service, ServiceExt};

use super::stream::{Connector, RecordingStream};
use super::tcp::{TcpConnector, connected};
use crate::error::{Error, with_causes};

/// How long a direct connection may take before the proxy is tried as well.
const DIRECT_HEAD_START: Duration = Duration::from_millis(500);
const HTTPS_PORT: u16 = 443;

/// Decides for each connection whether it goes through the proxy.
#[derive(Clone)]
pub(super) struct ProxyConnector {
    matcher: Arc<Matcher>,
    direct: TcpConnector,
}

impl ProxyConnector {
    pub fn new(matcher: Matcher, direct: TcpConnector) -> Self {
        Self { matcher: Arc::new(matcher), direct }
    }

    pub fn proxy_for(&self, server: &Uri) -> Option<Intercept> {
        let host = server.host()?.trim_matches(['[', ']']);
        let is_local =
            host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        self.matcher.intercept(server).filter(|_| server.scheme_str() == Some("https") && !is_local)
    }
}

impl Service<Uri> for ProxyConnector {
    type Response = TokioIo<TcpStream>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let direct = self.direct.clone();
        let Some(proxy) = self.proxy_for(&server) else { return direct.oneshot(server).err_into().boxed() };
        let port = server.port_u16().unwrap_or(HTTPS_PORT);
        async move {
            // Callers report only the root cause, which would otherwise seem to concern the server.
            let tunnelling = tunnel(&proxy, direct)?.call(server);
            tunnelling.await.map_err(|error| {
                let causes =
                    std::iter::successors(Some(&*error as &dyn std::error::Error), |error| error.source());
                let cause = causes.last().map(ToString::to_string).unwrap_or_default();
                format!("the proxy {} in HTTPS_PROXY failed: {}", proxy.uri(), explain_refusal(cause, port))
                    .into()
            })
        }
        .boxed()
    }
}

/// hyper-util drops the status of a refused tunnel, and does not export its error type.
fn explain_refusal(cause: String, port: u16) -> String {
    if cause != "tunnel error: unsuccessful" {
        return cause;
    }
    let hint = if port == HTTPS_PORT { "" } else { "; many proxies allow only port 443" };
    format!("it refused CONNECT to port {port}, or cannot reach the node{hint}")
}

type Connecting = BoxFuture<'static, Result<RecordingStream, BoxError>>;

/// Returns the first connection that completes its TLS handshake, so a route that leads to another server cannot win.
pub(super) fn connect_either(direct: Connector, proxied: Connector, server: Uri) -> Connecting {
    let (mut direct, proxied): (Connecting, Connecting) =
        (direct.oneshot(server.clone()).boxed(), proxied.oneshot(server).boxed());
    let describe = |direct: BoxError, proxied: BoxError| -> BoxError {
        let proxied = with_causes(&*proxied);
        let cause = proxied.rsplit(": ").next().unwrap_or_default();
        format!("{}, and the proxy in HTTPS_PROXY failed too ({cause})", with_causes(&*direct)).into()
    };
    Box::pin(async move {
        if let Ok(result) = tokio::time::timeout(DIRECT_HEAD_START, &mut direct).await {
            direct = ready(result).boxed();
        }
        match select(direct, proxied).await {
            Either::Left((Ok(stream), _)) | Either::Right((Ok(stream), _)) => Ok(stream),
            Either::Left((Err(direct), proxied)) => {
                proxied.await.map_err(|proxied| describe(direct, proxied))
            }
            Either::Right((Err(proxied), direct)) => direct.await.map_err(|direct| describe(direct, proxied)),
        }
    })
}

type Tunnelling = BoxFuture<'static, Result<TokioIo<TcpStream>, BoxError>>;

/// Returns a connector that goes through `proxy`. After the TCP connection to the proxy, its response gets the same time limit.
pub(super) fn tunnel(
    proxy: &Intercept,
    connector: TcpConnector,
) -> Result<
    impl Service<Uri, Response = TokioIo<TcpStream>, Error = BoxError, Future = Tunnelling> + Clone + use<>,
    Error,
> {
    check_proxy_scheme(proxy.uri())?;
    let address = proxy.uri().clone();
    let credentials = proxy.basic_auth().cloned();
    let limit = connector.connect_timeout;
    Ok(tower::service_fn(move |server: Uri| {
        let address = address.clone();
        let credentials = credentials.clone();
        let connecting = connector.clone().oneshot(address.clone()).err_into::<BoxError>();
        let request_tunnel = move |stream| {
            let mut tunnel = Tunnel::new(address, connected(stream));
            if let Some(credentials) = credentials {
                tunnel = tunnel.with_auth(credentials);
            }
            Timeout::new(tunnel, limit).oneshot(server)
        };
        connecting.and_then(request_tunnel).boxed()
    }))
}

/// Rejects any proxy that is not `http://`. The tunnel always uses plain HTTP, so the password of an
/// `https://` proxy would be sent unencrypted.
fn check_proxy_scheme(proxy: &Uri) -> Result<(), Error> {
    match proxy.scheme_str() {
        None | Some("http") => Ok(()),
        Some(scheme) => Err(Error::BadRequest {
            reason: format!(
                "HTTPS_PROXY or ALL_PROXY specifies a {scheme}:// proxy, but only http:// proxies are supported; \
                 use an http:// proxy, or add the server to NO_PROXY"
            ),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn either_route_suffices_and_a_working_direct_one_avoids_the_proxy() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server: Uri = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let route = |behaviour: &'static str| {
            Connector::new(tower::service_fn(move |server: Uri| async move {
                match behaviour {
                    "works" => {}
                    "slow" => tokio::time::sleep(2 * DIRECT_HEAD_START).await,
                    "hangs" => std::future::pending().await,
                    "unused" => panic!("the proxy was used"),
                    error => return Err(BoxError::from(error)),
                }
                let stream = std::net::TcpStream::connect(server.authority().unwrap().as_str())?;
                stream.set_nonblocking(true)?;
                Ok(RecordingStream::new(TokioIo::new(TcpStream::from_std(stream)?).into()))
            }))
        };
        let connect = |direct, proxied| connect_either(route(direct), route(proxied), server.clone());
        for (direct, proxied) in [
            ("works", "unused"),
            ("slow", "denied"),
            ("slow", "hangs"),
            ("hangs", "works"),
            ("refused", "works"),
        ] {
            assert!(connect(direct, proxied).await.is_ok(), "{direct}, {proxied}");
        }
        let error = connect("refused", "denied").await.err().unwrap();
        assert_eq!(error.to_string(), "refused, and the proxy in HTTPS_PROXY failed too (denied)");
    }

    #[tokio::test]
    async fn tunnel_gives_up_on_a_silent_proxy() {
        let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let matcher = Matcher::builder().all(format!("http://{}", proxy.local_addr().unwrap())).build_lossy();
        let connector = ProxyConnector::new(matcher, crate::http::tcp_connector(DIRECT_HEAD_START));
        let error = connector.oneshot("https://store.test:7710".parse().unwrap()).await.unwrap_err();
        assert!(error.to_string().contains("HTTPS_PROXY failed"), "{error}");
    }

    #[test]
    fn proxy_applies_only_to_remote_https_servers_that_are_not_excluded() {
        let matcher = Matcher::builder().all("http://proxy.test:3128").no(".site.test").build_lossy();
        let connector = ProxyConnector::new(matcher, crate::http::tcp_connector(DIRECT_HEAD_START));
        let uses_proxy = |url: &str| connector.proxy_for(&url.parse().unwrap()).is_some();
        assert!(uses_proxy("https://store.test:7710"));
        let direct = [
            "http://store.test",
            "https://r1.site.test",
            "https://localhost",
            "https://127.0.0.2",
            "https://[::1]:1",
        ];
        assert_eq!(direct.map(uses_proxy), [false; 5]);
    }
}
