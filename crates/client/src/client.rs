//! Defines `Client`, and the ways to create and configure one.

use std::borrow::Cow;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::header::HeaderValue;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::authorization::{Authorization, READ_TIMEOUT};
use crate::certificate::ClientCertificate;
use crate::connection_limit::{ConnectionLimit, DEFAULT_CONNECTIONS_MAX};
use crate::connections::{Connections, DEFAULT_CONNECT_TIMEOUT};
use crate::credential_files::LoadedToken;
use crate::endpoint::{self, Endpoint};
use crate::environment;
use crate::error::{Error, with_causes};
use crate::http::RawConnection;
use crate::reload::{ConnectionSource, Credentials};

/// The default time to wait for a response before a read is also sent to the next endpoint.
const DEFAULT_HEDGE_DELAY: Duration = Duration::from_secs(2);

/// The number of registrations of a client and its clones that may hold a connection to watch their key.
const KEY_WATCHES_MAX: usize = 16;

/// The timeouts, limits and credentials of a client.
#[derive(Clone)]
pub struct ClientOptions {
    /// The timeout for the TCP connection to one endpoint, and then for its TLS handshake. The lookup of a host name
    /// has up to 15 s before that, within `request_time_max`.
    pub connect_time_max: Duration,
    /// The timeout for a request to one endpoint.
    ///
    /// If left at its default, this is an idle timeout, so a slow transfer continues while it makes progress.
    /// Any other value is a deadline for the whole request and response, unless
    /// [`Client::allow_slow_transfers`] is called.
    pub request_time_max: Duration,
    /// How long a read is retried if all endpoints fail, measured from the start of the read. Zero disables
    /// retries. Writes are never retried, because a write without a response may have been stored.
    pub retry_time_max: Duration,
    /// The maximum size of a response body, in bytes. Note that all siblings of a key are returned in one
    /// response, base64-encoded.
    pub answer_bytes_max: usize,
    /// The access token, for nodes that require one.
    pub token: Option<String>,
    /// The PEM-encoded CA certificates to trust for HTTPS, or `None` to trust those of the system.
    pub authorities: Option<Vec<u8>>,
}

impl fmt::Debug for ClientOptions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("ClientOptions")
            .field("connect_time_max", &self.connect_time_max)
            .field("request_time_max", &self.request_time_max)
            .field("retry_time_max", &self.retry_time_max)
            .field("answer_bytes_max", &self.answer_bytes_max)
            .finish_non_exhaustive()
    }
}

impl Default for ClientOptions {
    /// Returns a 2 s connect timeout, a 30 s request timeout, 5 s for retries, a 128 MiB response limit, and
    /// no access token.
    fn default() -> Self {
        ClientOptions {
            connect_time_max: DEFAULT_CONNECT_TIMEOUT,
            request_time_max: Duration::from_secs(30),
            retry_time_max: Duration::from_secs(5),
            answer_bytes_max: 128 * 1024 * 1024,
            token: None,
            authorities: None,
        }
    }
}

/// A client for one cluster. It is cheap to clone, and clones share a connection pool.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) connections: Connections,
    pub(crate) authorization: Option<Authorization>,
    source: Option<Arc<ConnectionSource>>,
    /// The longest wait that a proxy is presumed to allow, and the time at which it has cut a longer one.
    pub(crate) wait_limit: Arc<Mutex<Option<(Duration, Instant)>>>,
    pub(crate) hedge_delay: Duration,
    /// If set, a repeatable request is sent again at this interval while it has no response. A load balancer then passes
    /// it to another node.
    pub(crate) resend_interval: Option<Duration>,
    pub(crate) request_timeout: Duration,
    pub(crate) allows_slow_transfers: bool,
    pub(crate) is_import: bool,
    pub(crate) overwrites_possible_locks: bool,
    pub(crate) on_degraded_write: fn(),
    pub(crate) retry_timeout: Duration,
    pub(crate) response_bytes_max: usize,
    pub(crate) connection_limit: ConnectionLimit,
    /// The permits for the watches of registrations.
    pub(crate) key_watches: Arc<Semaphore>,
}

impl Client {
    /// Creates a client for the given endpoints, each of the form `host:port`, `http://host:port` or
    /// `https://host:port`. Connections are opened on first use.
    ///
    /// # Errors
    /// Returns [`Error::BadEndpoint`] if an endpoint is invalid, or [`Error::NoEndpoint`] if the list is
    /// empty.
    pub fn new(endpoints: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, Error> {
        Self::with(endpoints, ClientOptions::default())
    }

    /// Creates a client from the same environment variables that the command line uses:
    ///
    /// - `MANGROVE_ENDPOINTS`: the comma-separated endpoints. The default is `127.0.0.1:7710`.
    /// - `MANGROVE_TOKEN`: the access token, if the nodes require one.
    /// - `MANGROVE_TOKEN_FILE`: the path of a file for [`Client::with_token_file`]. An access file also supplies the
    ///   defaults of the endpoints and the CA certificates. Unlike the command line, the client ignores this variable if
    ///   `MANGROVE_TOKEN` is set, so that `client.env` cannot make an admin of a program that has its own token.
    /// - `MANGROVE_CA`: the path of a PEM file with the CA certificates to trust for HTTPS.
    /// - `MANGROVE_CLIENT_CERT`: the path of a PEM file with a client certificate, if the nodes require one.
    /// - `MANGROVE_CLIENT_KEY`: the path of its private key, unless that is in the same file.
    ///
    /// The client follows changes to these files, as [`Credentials`] describes.
    ///
    /// # Errors
    /// See [`Client::new`]. Also returns [`Error::BadRequest`] if one of the files cannot be used.
    pub fn from_env() -> Result<Self, Error> {
        let credentials = Credentials::read(&environment::credential_sources())?;
        let endpoints = environment::endpoints(credentials.endpoints().is_some());
        Self::with_credentials(endpoints.as_deref(), &credentials, ClientOptions::default())
    }

    /// Like [`Client::with`], but takes the token and the certificates from `credentials` instead of `options`, and
    /// follows changes to their files. Without `endpoints`, the client uses and follows those of the access file.
    ///
    /// # Errors
    /// See [`Client::new`]. Also returns [`Error::BadRequest`] if a certificate cannot be used.
    pub fn with_credentials(
        endpoints: Option<&[String]>,
        credentials: &Credentials,
        options: ClientOptions,
    ) -> Result<Self, Error> {
        let (connections, source) = credentials.connect(endpoints, options.connect_time_max)?;
        let client = Self::build(connections, options)?;
        Ok(Self { authorization: credentials.authorization.clone(), source: source.map(Arc::new), ..client })
    }

    /// Takes the access token from a file, and reads that file again whenever a node refuses the token. The client thus
    /// follows a rotation without a restart.
    ///
    /// The file may also be an access file, of which this method uses only the token, or hold the cluster secret, from
    /// which it derives the operator token.
    ///
    /// # Errors
    /// Returns [`Error::BadRequest`] if the file cannot be used.
    pub fn with_token_file(mut self, path: impl AsRef<Path>) -> Result<Self, Error> {
        self.authorization = Some(Authorization::from_loaded(LoadedToken::read(path.as_ref())?)?);
        Ok(self)
    }

    /// Presents `certificate` to nodes that ask for a client certificate. The access token still decides the
    /// permissions. The returned client shares no connections with earlier clones, and follows no file but that of its
    /// token.
    #[must_use]
    pub fn with_certificate(self, certificate: &ClientCertificate) -> Self {
        let client = self.current().into_owned();
        Self { connections: client.connections.with_certificate(certificate), source: None, ..client }
    }

    /// Opens a connection to the first endpoint, for a caller that writes its own requests, such as a benchmark. The
    /// caller must send [`Client::authorization_header`] itself.
    ///
    /// # Errors
    /// Returns [`Error::Unreachable`] if the connection cannot be established.
    pub async fn open_raw_connection(&self) -> Result<RawConnection, Error> {
        let client = self.current();
        let result = client.connect_to_first_endpoint().await;
        if result.is_err()
            && let Some(successor) = client.reload().await
        {
            return successor.connect_to_first_endpoint().await;
        }
        result
    }

    async fn connect_to_first_endpoint(&self) -> Result<RawConnection, Error> {
        let endpoint = self.connections.endpoints.first().ok_or(Error::NoEndpoint)?;
        let connecting = self.connections.http.connect(endpoint.join("/")?);
        connecting.await.map_err(|error| Error::Unreachable {
            endpoint: endpoint.as_str().to_owned(),
            reason: with_causes(&*error),
            sent: false,
        })
    }

    /// Returns the value of the header `Authorization`, if the client has a token.
    pub fn authorization_header(&self) -> Option<HeaderValue> {
        self.authorization.as_ref().map(Authorization::header)
    }

    /// Reads the token file again after a node has refused this value of [`Client::authorization_header`], and returns
    /// whether there is another one now. Only a caller that writes its own requests needs this.
    pub async fn replace_token(&self, refused: &HeaderValue) -> bool {
        let Some(authorization) = &self.authorization else { return false };
        authorization.replace(refused).await
    }

    /// Returns whether every endpoint uses HTTPS.
    pub fn is_secure(&self) -> bool {
        self.current().connections.endpoints.iter().all(Endpoint::is_https)
    }

    /// Like [`Client::new`], but with custom options.
    ///
    /// # Errors
    /// See [`Client::new`].
    pub fn with(
        endpoints: impl IntoIterator<Item = impl AsRef<str>>,
        options: ClientOptions,
    ) -> Result<Self, Error> {
        let endpoints = endpoint::parse_all(endpoints)?;
        let connections =
            Connections::trusting(endpoints, options.authorities.as_deref(), options.connect_time_max)?;
        Self::build(connections, options)
    }

    /// Creates a client for a single node with a pinned, PEM-encoded certificate. Over HTTPS, the client
    /// trusts only a server that has this certificate, regardless of the certificate's names and issuer.
    ///
    /// # Errors
    /// See [`Client::new`]. Also returns [`Error::BadRequest`] if `pinned_certificate` contains no
    /// certificate.
    pub fn of_node(endpoint: &str, pinned_certificate: &[u8], options: ClientOptions) -> Result<Self, Error> {
        let endpoints = endpoint::parse_all([endpoint])?;
        let tls = endpoint::pinned_tls_config(pinned_certificate)?;
        Self::build(Connections::new(endpoints, tls, options.connect_time_max), options)
    }

    /// Sets the hedge delay, which is 2 s by default. It has no effect with a single endpoint.
    ///
    /// If an endpoint has not started to respond to a read within this delay, the read is also sent to the
    /// next endpoint, and the first response wins. Writes are never hedged. Instead, the client probes for a
    /// responsive endpoint before a write, unless one has responded within this delay.
    #[must_use]
    pub fn next_after(self, delay: Duration) -> Self {
        Self { hedge_delay: delay, ..self }
    }

    /// Returns a client for other endpoints, which shares this one's options, credentials and connections. It keeps
    /// these endpoints even if the access file lists others later.
    ///
    /// # Errors
    /// See [`Client::new`].
    pub fn with_endpoints(
        &self,
        endpoints: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<Self, Error> {
        let endpoints = endpoint::parse_all(endpoints)?;
        let client = self.current().into_owned();
        let Some(source) = &self.source else {
            return Ok(Self { connections: client.connections.with_endpoints(endpoints), ..client });
        };
        let (connections, source) = source.with_endpoints(endpoints);
        Ok(Self { connections, source: Some(Arc::new(source)), ..client })
    }

    /// Sets the number of concurrent requests to one endpoint, which is 256 by default and at least 1. Further requests
    /// wait for up to `request_time_max`, and their own timeout starts afterwards. Watches, long polls, exports and probes
    /// do not count.
    ///
    /// Later clones of the returned client share the limit.
    #[must_use]
    pub fn with_connections_max(mut self, count: usize) -> Self {
        self.connection_limit = ConnectionLimit::new(count);
        self
    }

    /// Turns `request_time_max` into an idle timeout. It then bounds the wait for the response to start and
    /// each pause within the response, instead of the whole request. A large body also gets the time that it
    /// takes to transfer at 32 kbit/s.
    #[must_use]
    pub fn allow_slow_transfers(self) -> Self {
        Self { allows_slow_transfers: true, ..self }
    }

    /// Marks this client's writes as the parts of an import, which gives them a line in the node's audit log.
    #[must_use]
    pub fn for_import(self) -> Self {
        Self { is_import: true, ..self }
    }

    /// Sets whether this client's imports and recoveries treat possible locks as data. They then spare only the locks of
    /// Mangrove's command and libraries.
    #[must_use]
    pub fn overwrite_possible_locks(self, overwrites_possible_locks: bool) -> Self {
        Self { overwrites_possible_locks, ..self }
    }

    /// Calls `notify` for each write that has succeeded although no majority of the members took part.
    #[must_use]
    pub fn on_degraded_write(self, notify: fn()) -> Self {
        Self { on_degraded_write: notify, ..self }
    }

    fn build(connections: Connections, options: ClientOptions) -> Result<Self, Error> {
        Ok(Client {
            connections,
            authorization: options.token.as_deref().map(Authorization::from_token).transpose()?,
            source: None,
            wait_limit: Arc::default(),
            hedge_delay: DEFAULT_HEDGE_DELAY,
            resend_interval: None,
            request_timeout: options.request_time_max,
            // The default timeout is an idle timeout, whereas one that the user chose is a deadline.
            allows_slow_transfers: options.request_time_max == ClientOptions::default().request_time_max,
            is_import: false,
            overwrites_possible_locks: false,
            on_degraded_write: || {},
            retry_timeout: options.retry_time_max,
            response_bytes_max: options.answer_bytes_max,
            connection_limit: ConnectionLimit::new(DEFAULT_CONNECTIONS_MAX),
            key_watches: Arc::new(Semaphore::new(KEY_WATCHES_MAX)),
        })
    }

    /// Returns this client with the newest endpoints and certificates. An endpoint's index is valid only for the client
    /// that has returned it.
    pub(crate) fn current(&self) -> Cow<'_, Self> {
        let Some(source) = &self.source else { return Cow::Borrowed(self) };
        match source.replacement_for(&self.connections) {
            Some(connections) => Cow::Owned(Self { connections, ..self.clone() }),
            None => Cow::Borrowed(self),
        }
    }

    /// Reads the files again for later requests. The one that has failed may never end, because it can be cancelled
    /// while it waits for a silent endpoint.
    pub(crate) fn reload_in_background(&self) {
        if let Some(source) = &self.source {
            source.reloader.reload_in_background();
        }
    }

    /// Reads the files again, and returns a client with their settings if those differ from this one's.
    pub(crate) async fn reload(&self) -> Option<Self> {
        let _ = timeout(READ_TIMEOUT, self.source.as_ref()?.reloader.reload()).await;
        match self.current() {
            Cow::Owned(client) => Some(client),
            Cow::Borrowed(_) => None,
        }
    }
}
