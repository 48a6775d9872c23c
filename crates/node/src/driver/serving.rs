//! The API before the node, and what looks after the node as long as it serves.

use std::sync::Arc;

use http_api::{RouterOptions, ServeOptions};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_rustls::rustls::ServerConfig;
use tokio_util::sync::CancellationToken;

use super::limits::Places;
use super::service::NodeService;
use super::{Node, history, limits, space, systemd};
use crate::settings::Settings;

impl Node {
    /// Serves clients until `draining`, and keeps watch over what that takes. Ends once the last of them is served.
    pub(super) fn serve(
        &self,
        listener: TcpListener,
        tls: Option<Arc<ServerConfig>>,
        draining: &CancellationToken,
    ) -> JoinHandle<()> {
        let (settings, limits) = (&self.settings, limits::of(&self.settings));
        history::History::begin(&self.node_state, draining.clone());
        space::follow(&self.node_state, settings, self.files.engine(), draining.clone());
        systemd::follow(&self.node_state, draining.clone());
        let service = NodeService::new(Arc::clone(&self.node_state), draining.clone());
        let options = RouterOptions {
            allowed_hosts: settings.hosts(),
            require_access_token: settings.require_token,
            ready_when_isolated: settings.ready_isolated,
            https: tls.is_some(),
            requests_max: settings.requests_max,
            body_bytes_max: usize::try_from(settings.body_memory_max).unwrap_or(usize::MAX),
            ..RouterOptions::default()
        };
        let router = http_api::router(Arc::new(service), options);
        let options = connections(settings, &limits);
        let served = http_api::serve(
            listener,
            router,
            ServeOptions { tls, ..options },
            draining.clone().cancelled_owned(),
        );
        tokio::spawn(async {
            let cut = served.await;
            if cut > 0 {
                tracing::warn!(connections = cut, "cut off connections that did not end in time");
            }
        })
    }
}

/// How connections are kept.
fn connections(settings: &Settings, places: &Places) -> ServeOptions {
    ServeOptions {
        connections_max: places.connections,
        connections_per_address_max: places.connections_each,
        header_timeout: settings.connections_idle_max,
        ..ServeOptions::default()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// What nginx and the load balancers of clouds keep theirs for.
    const KEPT_BY_PROXIES: Duration = Duration::from_secs(60);

    #[test]
    fn a_connection_outlives_that_of_a_proxy_unless_somebody_says_otherwise() {
        let kept = |settings: &Settings| connections(settings, &limits::of(settings)).header_timeout;
        assert!(kept(&Settings::default()) >= 2 * KEPT_BY_PROXIES);
        let idle = Duration::from_secs(25);
        assert_eq!(kept(&Settings { connections_idle_max: idle, ..Settings::default() }), idle);
    }
}
