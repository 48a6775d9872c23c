//! Follows changes to the files that name a client's endpoints and certificates.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::authorization::Authorization;
use crate::connections::{Connections, DEFAULT_CONNECT_TIMEOUT};
use crate::credential_files::{ConnectionSettings, CredentialSources, LoadedToken};
use crate::endpoint::{self, Endpoint};
use crate::error::Error;
use crate::health::Health;

/// An outage fails many requests, which cause only one read in this time.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// An access token and certificates that follow changes to their files, for [`crate::Client::with_credentials`].
///
/// The token is read again when a node refuses it, and the other files when a connection fails. The previous contents
/// stay in use while a file is unusable, and a pipe is read only once. Clones and their clients share what they read.
#[derive(Debug, Clone)]
pub struct Credentials {
    pub(crate) authorization: Option<Authorization>,
    reloader: Arc<Reloader>,
}

/// The default has no token and no client certificate, and trusts the CA certificates of the system.
impl Default for Credentials {
    fn default() -> Self {
        Self { authorization: None, reloader: Reloader::new(ConnectionSettings::default()) }
    }
}

impl Credentials {
    /// Reads the files for the first time.
    ///
    /// # Errors
    /// Returns [`Error::BadRequest`] if a file cannot be read, or if the token is invalid.
    pub fn read(sources: &CredentialSources) -> Result<Self, Error> {
        let token = LoadedToken::from_sources(sources)?;
        let reloader = Reloader::new(ConnectionSettings::read(sources, token.as_ref())?);
        Ok(Self { authorization: token.map(Authorization::from_loaded).transpose()?, reloader })
    }

    /// Returns the endpoints of the access file, if the token came from one.
    pub fn endpoints(&self) -> Option<Vec<String>> {
        self.reloader.newest().endpoints().map(<[String]>::to_vec)
    }

    /// Returns the trusted CA certificates, or `None` if those of the system apply.
    pub fn ca_pem(&self) -> Option<String> {
        self.reloader.newest().ca_pem().map(str::to_owned)
    }

    /// Returns the same certificates without the token, for a node that must not receive it.
    #[must_use]
    pub fn without_token(&self) -> Self {
        Self { authorization: None, ..self.clone() }
    }

    /// Returns credentials that trust only a server with the first certificate in this PEM file, regardless of that
    /// certificate's names and issuer.
    ///
    /// # Errors
    /// Returns [`Error::BadRequest`] if the file cannot be read.
    pub fn pinned_to(&self, certificate: &Path) -> Result<Self, Error> {
        Ok(Self { reloader: Reloader::new(self.reloader.newest().pinned_to(certificate)?), ..self.clone() })
    }

    /// Returns a client's first connections, and the source of later ones if any file can change. Without `endpoints`,
    /// those of the access file apply.
    pub(crate) fn connect(
        &self,
        endpoints: Option<&[String]>,
        connect_timeout: Duration,
    ) -> Result<(Connections, Option<ConnectionSource>), Error> {
        let settings = self.reloader.newest();
        let parsed = endpoint::parse_all(endpoints.or(settings.endpoints()).unwrap_or_default())?;
        let connections = settings.connect(parsed, connect_timeout)?;
        if !settings.can_change() {
            return Ok((connections, None));
        }
        let source = ConnectionSource {
            reloader: Arc::clone(&self.reloader),
            follows_endpoints: endpoints.is_none(),
            built: Mutex::new(Built { settings, connections: connections.clone() }),
        };
        Ok((connections, Some(source)))
    }
}

/// Holds the newest usable contents of the files.
pub(crate) struct Reloader {
    reader: Arc<tokio::sync::Mutex<Reader>>,
    newest: Mutex<Arc<ConnectionSettings>>,
}

struct Reader {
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
    fn new(settings: ConnectionSettings) -> Arc<Self> {
        let health = Health::new("reading the endpoints and certificates".to_owned());
        let reader = Arc::new(tokio::sync::Mutex::new(Reader { read_at: None, health }));
        Arc::new(Self { reader, newest: Mutex::new(Arc::new(settings)) })
    }

    fn newest(&self) -> Arc<ConnectionSettings> {
        Arc::clone(&self.newest.lock())
    }

    /// Waits until the files have been read recently.
    pub async fn reload(self: &Arc<Self>) {
        if let Some(read) = self.start_read(Arc::clone(&self.reader).lock_owned().await) {
            let _ = read.await;
        }
    }

    pub fn reload_in_background(self: &Arc<Self>) {
        if let Ok(reader) = Arc::clone(&self.reader).try_lock_owned() {
            self.start_read(reader);
        }
    }

    fn start_read(self: &Arc<Self>, mut reader: OwnedMutexGuard<Reader>) -> Option<JoinHandle<()>> {
        if reader.read_at.is_some_and(|at| at.elapsed() < READ_INTERVAL) {
            return None;
        }
        reader.read_at = Some(Instant::now());
        let this = Arc::clone(self);
        // The thread keeps the lock even if the request ends, so a hung disk blocks only one thread.
        Some(tokio::task::spawn_blocking(move || reader.health.record(this.read_changes().err().as_ref())))
    }

    /// Keeps the settings if a file is unusable, as it may be while it is being replaced.
    fn read_changes(&self) -> Result<(), Error> {
        let previous = self.newest();
        let settings = previous.reread()?;
        if settings == *previous {
            return Ok(());
        }
        let endpoints = settings.endpoints().map(endpoint::parse_all).transpose()?;
        settings.connect(endpoints.unwrap_or_default(), DEFAULT_CONNECT_TIMEOUT)?;
        *self.newest.lock() = Arc::new(settings);
        tracing::info!("the client has read new endpoints or certificates");
        Ok(())
    }
}

/// Supplies a client and its clones with connections for the newest settings.
pub(crate) struct ConnectionSource {
    pub reloader: Arc<Reloader>,
    /// Whether the endpoints are those of the access file.
    follows_endpoints: bool,
    built: Mutex<Built>,
}

#[derive(Clone)]
struct Built {
    settings: Arc<ConnectionSettings>,
    connections: Connections,
}

impl fmt::Debug for ConnectionSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ConnectionSource").finish_non_exhaustive()
    }
}

impl ConnectionSource {
    /// Returns the connections for the newest settings, unless they are those in use.
    pub fn replacement_for(&self, in_use: &Connections) -> Option<Connections> {
        let mut built = self.built.lock();
        let newest = self.reloader.newest();
        if !Arc::ptr_eq(&built.settings, &newest) {
            match self.reconnect(&newest, &built.connections) {
                Ok(connections) => built.connections = connections,
                Err(error) => {
                    tracing::warn!(%error, "the client cannot use its new endpoints or certificates")
                }
            }
            built.settings = newest;
        }
        (!built.connections.has_same_tls(in_use)).then(|| built.connections.clone())
    }

    fn reconnect(&self, settings: &ConnectionSettings, previous: &Connections) -> Result<Connections, Error> {
        let endpoints = match settings.endpoints() {
            Some(listed) if self.follows_endpoints => endpoint::parse_all(listed)?,
            _ => Arc::clone(&previous.endpoints),
        };
        settings.connect(endpoints, previous.connect_timeout)
    }

    /// Returns the connections for other endpoints, and a source that replaces only their certificates.
    pub fn with_endpoints(&self, endpoints: Arc<[Endpoint]>) -> (Connections, Self) {
        let Built { settings, connections } = self.built.lock().clone();
        let connections = connections.with_endpoints(endpoints);
        let built = Mutex::new(Built { settings, connections: connections.clone() });
        (connections, Self { reloader: Arc::clone(&self.reloader), follows_endpoints: false, built })
    }
}
