//! Binds the ports for clients, and drains them at shutdown.

use command::exit::FatalError;
use http_api::ClientDrain;
use settings::Settings;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// The ports on which a node accepts clients.
pub struct ClientListeners {
    pub http: TcpListener,
    pub redis: Option<TcpListener>,
}

impl ClientListeners {
    pub async fn bind(settings: &Settings) -> Result<Self, FatalError> {
        let bind = async |name, address, flag| {
            TcpListener::bind(address)
                .await
                .map_err(|error| FatalError::from_bind_error(name, address, flag, &error))
        };
        let http = bind("HTTP", settings.http, "--http").await?;
        let redis = match settings.redis {
            Some(address) => Some(bind("Redis", address, "--redis").await?),
            None => None,
        };
        Ok(Self { http, redis })
    }
}

/// Cancels `stop` once `shutdown` is cancelled and the clients have been drained. A node that
/// is not ready at that time has no clients to drain.
pub(crate) fn stop_after_drain(
    shutdown: CancellationToken,
    stop: CancellationToken,
    client_drain: ClientDrain,
    is_ready: impl FnOnce() -> bool + Send + 'static,
) {
    tokio::spawn(async move {
        shutdown.cancelled().await;
        let _guard = if is_ready() { client_drain.run().await } else { None };
        stop.cancel();
        // The node keeps draining until the process exits.
        std::future::pending::<()>().await;
    });
}
