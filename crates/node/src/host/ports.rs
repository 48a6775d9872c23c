//! Binds the ports for HTTP and Redis clients, serves them, and drains them at shutdown.

use std::net::SocketAddr;
use std::sync::Arc;

use command::exit::FatalError;
use command::test_timeouts::response_timeout;
use http_api::{ClientDrain, RequestLimits, RouterOptions, ServeOptions};
use listener::TlsConfig;
use service::{Service, ServiceHandle, ShareLimits};
use settings::Settings;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::connection_limits::{self, CONCURRENT_EXPORTS_MAX, ConnectionLimits};
use super::process::resident_bytes;
use super::tasks;

/// The ports on which a node accepts clients.
pub struct ClientListeners {
    pub http: TcpListener,
    pub redis: Option<TcpListener>,
    /// The prefix of the Redis port's database 0, or `None` while it is unknown.
    pub db0_prefix: watch::Receiver<Option<String>>,
}

impl ClientListeners {
    pub fn bind(settings: &Settings) -> Result<Self, FatalError> {
        let http = bind_port("HTTP", settings.http, "--http")?;
        let redis = match settings.redis {
            Some(address) => Some(bind_port("Redis", address, "--redis")?),
            None => None,
        };
        let (_, db0_prefix) = watch::channel(Some(settings.redis_db0_prefix.clone().unwrap_or_default()));
        Ok(Self { http, redis, db0_prefix })
    }
}

fn bind_port(name: &'static str, address: SocketAddr, flag: &'static str) -> Result<TcpListener, FatalError> {
    listener::bind(address).map_err(|error| FatalError::from_bind_error(name, address, flag, &error))
}

/// Cancels `stop` once `shutdown` is cancelled and the clients have been drained. A node that
/// is not ready at that time has no clients to drain.
pub(crate) fn stop_after_drain(
    shutdown: CancellationToken,
    stop: CancellationToken,
    client_drain: ClientDrain,
    is_ready: impl FnOnce() -> bool + Send + 'static,
) {
    tasks::spawn(async move {
        shutdown.cancelled().await;
        let _guard = if is_ready() { client_drain.run().await } else { None };
        stop.cancel();
        // The node keeps draining until the process exits.
        std::future::pending::<()>().await;
    });
}

/// Returns how many requests a follower forwards at the same time.
pub fn forwards_max(requests_max: usize) -> usize {
    (requests_max / 2).max(1)
}

/// Serves clients until `draining` is cancelled. The returned task finishes when the last connection has closed.
pub fn spawn_server<S: Service>(
    service: ServiceHandle<S>,
    settings: &Settings,
    ClientListeners { http, redis, db0_prefix }: ClientListeners,
    redis_metrics: &Arc<redis_api::Metrics>,
    tls: Option<Arc<TlsConfig>>,
    client_drain: &ClientDrain,
    draining: &CancellationToken,
) -> JoinHandle<()> {
    let limits = connection_limits::from_settings(settings);
    let to_kib = |bytes| usize::try_from(bytes / 1_024).unwrap_or(usize::MAX);
    let share_limits = ShareLimits {
        requests: settings.requests_max,
        forwards: forwards_max(settings.requests_max),
        request_kib: to_kib(settings.body_memory_max),
        response_kib: to_kib(settings.response_memory_max),
        watches: limits.watches,
        streams: http_api::STREAMS_MAX,
        exports: CONCURRENT_EXPORTS_MAX - 1,
        connections: limits.connections,
        connections_per_address: limits.connections_per_address,
    };
    // The front ends receive only this handle, so they cannot bypass its permission checks.
    let service = service.with_share_limits(share_limits);
    let mut router_options = RouterOptions {
        allowed_hosts: settings.allowed_hosts(),
        // Whether `/readyz` succeeds while the node cannot reach any other member.
        ready_when_isolated: settings.ready_isolated,
        client_drain: client_drain.clone(),
        zone: settings.zone.as_ref().map(ToString::to_string),
        limits: RequestLimits::new(
            settings.requests_max,
            usize::try_from(settings.body_memory_max).unwrap_or(usize::MAX),
        )
        .with_response_memory(usize::try_from(settings.response_memory_max).unwrap_or(usize::MAX)),
        ..RouterOptions::default()
    };
    let redis_options = redis_api::Options {
        allows_flush_all: settings.redis_flush_all,
        db0_prefix,
        decision_timeout: Arc::new(redis_api::DecisionTimeout::new(response_timeout)),
        has_local_consistency: settings.consistency == settings::Consistency::Local,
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
    let options = serve_options(settings, &limits);
    let server = listener::serve(
        [http_port].into_iter().chain(redis_port).collect(),
        ServeOptions { tls, client_drain: client_drain.clone(), ..options },
        draining.clone().cancelled_owned(),
    );
    tasks::spawn(async {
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
