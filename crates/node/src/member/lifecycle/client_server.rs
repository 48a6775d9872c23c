//! Starts the server for HTTP and Redis clients, and the background tasks that run alongside it.

use std::sync::Arc;

use listener::TlsConfig;
use service::{AccessPolicy, Service, ServiceHandle};
use tokio_util::sync::CancellationToken;

use super::Node;
use crate::host::ports::{ClientListeners, spawn_server};
use crate::host::{systemd, tasks};
use crate::member::runtime::disk_monitor;
use crate::member::service::MemberService;
use crate::member::telemetry::history;
use crate::member::telemetry::readiness::member_status;

impl Node {
    /// Spawns the server, the task that samples the node's status for the dashboard, the disk space
    /// monitor and the systemd notifier.
    ///
    /// All of them run until `draining` is cancelled at the start of shutdown. The returned token is cancelled
    /// when the last connection has closed.
    pub(crate) fn spawn_client_server<S: Service>(
        &self,
        into_service: fn(MemberService) -> S,
        listeners: ClientListeners,
        tls: Option<Arc<TlsConfig>>,
        draining: &CancellationToken,
    ) -> CancellationToken {
        let settings = &self.settings;
        history::spawn_sampler(&self.node_state, draining.clone());
        disk_monitor::spawn_monitor(&self.node_state, settings, draining.clone());
        let node_state = Arc::clone(&self.node_state);
        systemd::spawn_notifier(move || member_status(&node_state), draining.clone());
        let service =
            MemberService::new(Arc::clone(&self.node_state), self.client_drain.clone(), draining.clone());
        let policy =
            if settings.require_token { AccessPolicy::RequireAccessToken } else { AccessPolicy::Open };
        let server = spawn_server(
            ServiceHandle::new(Arc::new(into_service(service)), policy),
            settings,
            listeners,
            &self.node_state.metrics.redis,
            tls,
            &self.client_drain,
            draining,
        );
        let drained = CancellationToken::new();
        let guard = drained.clone().drop_guard();
        tasks::spawn(async move {
            let _ = server.await;
            drop(guard);
        });
        drained
    }
}
