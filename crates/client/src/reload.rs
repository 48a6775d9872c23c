//! Follows changes to the files that name a client's endpoints and certificates.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::connections::Connections;
use crate::environment::{ConnectionSettings, Environment};
use crate::error::Error;
use crate::health::Health;

/// An outage fails many requests, which cause only one read in this time.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// The state that the clones of a client share.
pub(crate) struct Reloader {
    source: Arc<tokio::sync::Mutex<Source>>,
    /// The connections for the newest settings, once those have changed.
    newest: Mutex<Option<Connections>>,
}

struct Source {
    environment: Environment,
    settings: ConnectionSettings,
    read_at: Option<Instant>,
    health: Health,
}

/// The settings contain a private key.
impl fmt::Debug for Reloader {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Reloader").finish_non_exhaustive()
    }
}

impl Reloader {
    pub fn new(environment: Environment, settings: ConnectionSettings) -> Self {
        let health = Health::new("reading the endpoints and certificates".to_owned());
        let source = Source { environment, settings, read_at: None, health };
        Self { source: Arc::new(tokio::sync::Mutex::new(source)), newest: Mutex::default() }
    }

    /// Returns the connections for the newest settings, unless they are those in use.
    pub fn replacement_for(&self, in_use: &Connections) -> Option<Connections> {
        let newest = self.newest.lock();
        newest.as_ref().filter(|newest| !Arc::ptr_eq(&newest.endpoints, &in_use.endpoints)).cloned()
    }

    /// Keeps the settings if a file is unusable, as it may be while it is being replaced.
    pub async fn reload(self: Arc<Self>) {
        let mut source = Arc::clone(&self.source).lock_owned().await;
        if source.read_at.is_some_and(|at| at.elapsed() < READ_INTERVAL) {
            return;
        }
        source.read_at = Some(Instant::now());
        // The thread keeps the lock even if this request ends, so a hung disk blocks only one thread.
        let read = tokio::task::spawn_blocking(move || {
            let result = source.read_changes();
            if let Ok(Some(connections)) = &result {
                *self.newest.lock() = Some(connections.clone());
                tracing::info!("the client has read new endpoints or certificates");
            }
            source.health.record(result.as_ref().err());
        });
        let _ = read.await;
    }
}

impl Source {
    /// Returns the connections for the new settings, if there are any.
    fn read_changes(&mut self) -> Result<Option<Connections>, Error> {
        let (settings, _) = self.environment.read()?;
        if settings == self.settings {
            return Ok(None);
        }
        let connections = settings.to_connections()?;
        self.settings = settings;
        Ok(Some(connections))
    }
}
