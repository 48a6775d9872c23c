//! Connects through the forward proxy that the environment names.

use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use hyper::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tower::{BoxError, Service, ServiceExt};

use crate::Error;

/// Decides for each connection whether it goes through the proxy.
#[derive(Clone)]
pub(super) struct ProxyConnector {
    matcher: Arc<Matcher>,
    direct: HttpConnector,
}

impl ProxyConnector {
    pub fn new(matcher: Matcher, direct: HttpConnector) -> Self {
        Self { matcher: Arc::new(matcher), direct }
    }

    fn proxy_for(&self, server: &Uri) -> Option<Intercept> {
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
        async move {
            // Callers report only the root cause, which would otherwise seem to concern the server.
            tunnel(&proxy, direct)?.oneshot(server).await.map_err(|error| {
                let causes =
                    std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
                let cause = causes.last().map(ToString::to_string).unwrap_or_default();
                format!("the proxy {} in HTTPS_PROXY failed: {cause}", proxy.uri()).into()
            })
        }
        .boxed()
    }
}

pub(super) fn tunnel(proxy: &Intercept, connector: HttpConnector) -> Result<Tunnel<HttpConnector>, Error> {
    check_proxy_scheme(proxy.uri())?;
    let tunnel = Tunnel::new(proxy.uri().clone(), connector);
    Ok(match proxy.basic_auth() {
        Some(credentials) => tunnel.with_auth(credentials.clone()),
        None => tunnel,
    })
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

    #[test]
    fn proxy_applies_only_to_remote_https_servers_that_are_not_excluded() {
        let matcher = Matcher::builder().all("http://proxy.test:3128").no(".site.test").build();
        let connector = ProxyConnector::new(matcher, HttpConnector::new());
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
