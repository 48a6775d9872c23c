//! Starts the server for HTTP and Redis clients, and the background tasks that run alongside it.

use std::sync::Arc;

use http_api::{ClientDrain, RequestLimits, RouterOptions, ServeOptions};
use listener::TlsConfig;
use service::{AccessPolicy, Service, ServiceHandle};
use settings::Settings;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::driver::Node;
use crate::driver::runtime::disk_monitor;
use crate::driver::service::NodeService;
use crate::driver::telemetry::history;
use crate::driver::telemetry::readiness::member_status;
use crate::host::connection_limits::{self, ConnectionLimits};
use crate::host::ports::ClientListeners;
use crate::host::process::resident_bytes;
use crate::host::systemd;

impl Node {
    /// Spawns the server, the task that samples the node's status for the dashboard, the disk space
    /// monitor and the systemd notifier.
    ///
    /// All of them run until `draining` is cancelled at the start of shutdown. The returned task finishes
    /// when the last connection has closed.
    pub(crate) fn spawn_client_server(
        &self,
        listeners: ClientListeners,
        tls: Option<Arc<TlsConfig>>,
        draining: &CancellationToken,
    ) -> JoinHandle<()> {
        let settings = &self.settings;
        history::History::spawn_sampler(&self.node_state, draining.clone());
        disk_monitor::spawn_monitor(&self.node_state, settings, draining.clone());
        let node_state = Arc::clone(&self.node_state);
        systemd::spawn_notifier(move || member_status(&node_state), draining.clone());
        let service = NodeService::new_handle(
            Arc::clone(&self.node_state),
            access_policy(settings),
            self.client_drain.clone(),
            draining.clone(),
        );
        spawn_server(
            service,
            settings,
            listeners,
            &self.node_state.metrics.redis,
            tls,
            &self.client_drain,
            draining,
        )
    }
}

pub(crate) fn access_policy(settings: &Settings) -> AccessPolicy {
    if settings.require_token { AccessPolicy::RequireAccessToken } else { AccessPolicy::Open }
}

/// Serves clients until `draining` is cancelled. The returned task finishes when the last connection has closed.
pub(crate) fn spawn_server<S: Service>(
    service: ServiceHandle<S>,
    settings: &Settings,
    ClientListeners { http, redis }: ClientListeners,
    redis_metrics: &Arc<redis_api::Metrics>,
    tls: Option<Arc<TlsConfig>>,
    client_drain: &ClientDrain,
    draining: &CancellationToken,
) -> JoinHandle<()> {
    let mut router_options = RouterOptions {
        allowed_hosts: settings.allowed_hosts(),
        // Whether `/readyz` succeeds while the node cannot reach any other member.
        ready_when_isolated: settings.ready_isolated,
        client_drain: client_drain.clone(),
        https: tls.is_some(),
        limits: RequestLimits::new(
            settings.requests_max,
            usize::try_from(settings.body_memory_max).unwrap_or(usize::MAX),
        )
        .with_response_memory(usize::try_from(settings.response_memory_max).unwrap_or(usize::MAX)),
        ..RouterOptions::default()
    };
    let redis_options = redis_api::Options {
        allows_flush_all: settings.redis_flush_all,
        db0_prefix: settings.redis_db0_prefix.clone().unwrap_or_default(),
        limits: router_options.limits.clone(),
        metrics: Arc::clone(redis_metrics),
        client_drain: client_drain.clone(),
        is_ready_when_isolated: settings.ready_isolated,
        resident_bytes,
    };
    // A member takes the Redis writes of its followers even if it has no Redis port itself.
    router_options.redis_executor = Some(redis_api::executor(service.clone(), redis_options.clone()));
    let redis_port = redis.map(|listener| redis_api::port(listener, service.clone(), redis_options));
    let http_port = http_api::port(http, http_api::router(service, router_options));
    let options = serve_options(settings, &connection_limits::from_settings(settings));
    let server = listener::serve(
        [http_port].into_iter().chain(redis_port).collect(),
        ServeOptions { tls, client_drain: client_drain.clone(), ..options },
        draining.clone().cancelled_owned(),
    );
    tokio::spawn(async {
        let aborted_count = server.await;
        if aborted_count > 0 {
            tracing::warn!(connections = aborted_count, "aborted connections that did not close in time");
        }
    })
}

fn serve_options(settings: &Settings, limits: &ConnectionLimits) -> ServeOptions {
    ServeOptions {
        connections_max: limits.connections,
        connections_per_address_max: limits.connections_per_address,
        // Despite its name, the setting `connections_idle_max` is a duration: the idle timeout of a
        // connection. It maps to `header_timeout`, which includes the idle time between requests.
        header_timeout: settings.connections_idle_max,
        ..ServeOptions::default()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The usual idle timeout of nginx and of cloud load balancers.
    const PROXY_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn default_idle_timeout_exceeds_that_of_proxies() {
        let idle_timeout = |settings: &Settings| {
            serve_options(settings, &connection_limits::from_settings(settings)).header_timeout
        };
        assert!(idle_timeout(&Settings::default()) >= 2 * PROXY_IDLE_TIMEOUT);
        let idle = Duration::from_secs(25);
        assert_eq!(idle_timeout(&Settings { connections_idle_max: idle, ..Settings::default() }), idle);
    }
}
