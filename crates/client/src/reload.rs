//! Follows changes to the files that name a client's endpoints and certificates.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::authorization::READ_TIMEOUT;
use crate::environment::{ConnectionSettings, Environment};
use crate::health::Health;
use crate::{Client, Error};

/// An outage fails many requests, which cause only one read in this time.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// The state that the clones of a client share.
pub(crate) struct Reloader {
    source: Arc<tokio::sync::Mutex<Source>>,
    /// A client with the newest settings, once they have changed.
    newest: Mutex<Option<Client>>,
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

    /// Keeps the settings if a file is unusable, as it may be while it is being replaced.
    async fn reload(self: Arc<Self>) {
        let mut source = Arc::clone(&self.source).lock_owned().await;
        if source.read_at.is_some_and(|at| at.elapsed() < READ_INTERVAL) {
            return;
        }
        source.read_at = Some(Instant::now());
        // The thread keeps the lock even if this request ends, so a hung disk blocks only one thread.
        let read = tokio::task::spawn_blocking(move || {
            let result = source.read_changes();
            if let Ok(Some(client)) = &result {
                *self.newest.lock() = Some(client.clone());
                tracing::info!("the client has read new endpoints or certificates");
            }
            source.health.record(result.as_ref().err());
        });
        let _ = read.await;
    }
}

impl Source {
    /// Returns a client with the new settings, if there are any.
    fn read_changes(&mut self) -> Result<Option<Client>, Error> {
        let (settings, _) = self.environment.read()?;
        if settings == self.settings {
            return Ok(None);
        }
        let client = settings.to_client()?;
        self.settings = settings;
        Ok(Some(client))
    }
}

impl Client {
    /// Returns this client with the newest endpoints and certificates. An endpoint's index is valid only for the client
    /// that has returned it.
    pub(crate) fn current(&self) -> Cow<'_, Self> {
        let Some(reloader) = &self.reloader else { return Cow::Borrowed(self) };
        match &*reloader.newest.lock() {
            Some(newest) if !Arc::ptr_eq(&newest.endpoints, &self.endpoints) => {
                Cow::Owned(self.with_connections_of(newest))
            }
            _ => Cow::Borrowed(self),
        }
    }

    /// Reads the files again, and returns a client with their settings if those differ from this one's.
    pub(crate) async fn reload(&self) -> Option<Self> {
        let _ = timeout(READ_TIMEOUT, Arc::clone(self.reloader.as_ref()?).reload()).await;
        match self.current() {
            Cow::Owned(client) => Some(client),
            Cow::Borrowed(_) => None,
        }
    }
}
