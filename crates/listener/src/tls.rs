//! Performs a client's TLS handshake.
//!
//! rustls selects P-384 whenever both sides support it, whatever their order of preference. P-384 takes many times
//! the CPU of X25519, and costs most clients a second round trip. It is therefore offered only to clients that lack
//! X25519, or that list P-384 first, because a client sends a key share for its first group. Clients that list X25519
//! second still get that: the agents of earlier versions do so, and a fleet of them opens many connections.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{Acceptor, NoClientAuth, NoServerSessionStorage, ResolvesServerCert};
use tokio_rustls::rustls::{Error, NamedGroup, ServerConfig};
use tokio_rustls::server::TlsStream;

use crate::{ClientSocket, LogThrottle};

const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The limits on discarding the request of a client whose certificate was refused.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
const LINGER_BYTES_MAX: u64 = 16 << 20;

/// The TLS configuration of the client ports.
#[derive(Debug)]
pub struct TlsConfig {
    configs: RwLock<ServerConfigs>,
    refusal_log: LogThrottle,
}

#[derive(Debug, Clone)]
struct ServerConfigs {
    all_groups: Arc<ServerConfig>,
    without_p384: Arc<ServerConfig>,
}

impl ServerConfigs {
    fn new(
        mut provider: CryptoProvider,
        resolver: &Arc<dyn ResolvesServerCert>,
        verifier: &Arc<dyn ClientCertVerifier>,
    ) -> Result<Self, Error> {
        let build = |provider| {
            let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
                .with_safe_default_protocol_versions()?
                .with_client_cert_verifier(Arc::clone(verifier))
                .with_cert_resolver(Arc::clone(resolver));
            // A client could otherwise keep resuming its session after its certificate has expired.
            if verifier.offer_client_auth() {
                config.session_storage = Arc::new(NoServerSessionStorage {});
                config.send_tls13_tickets = 0;
            }
            Ok::<_, Error>(Arc::new(config))
        };
        let all_groups = build(provider.clone())?;
        provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        Ok(Self { all_groups, without_p384: build(provider)? })
    }
}

impl TlsConfig {
    /// # Errors
    /// Returns an error if `provider` supports neither TLS 1.2 nor TLS 1.3.
    pub fn new(
        provider: CryptoProvider,
        resolver: &Arc<impl ResolvesServerCert + 'static>,
    ) -> Result<Self, Error> {
        let configs =
            ServerConfigs::new(provider, &(Arc::clone(resolver) as _), &(Arc::new(NoClientAuth) as _))?;
        Ok(Self { configs: RwLock::new(configs), refusal_log: LogThrottle::new(REFUSAL_LOG_INTERVAL) })
    }

    /// Makes `verifier` check the client certificates of new connections.
    ///
    /// # Errors
    /// Same as [`TlsConfig::new`].
    pub fn set_client_verifier(&self, verifier: &Arc<dyn ClientCertVerifier>) -> Result<(), Error> {
        let current = Arc::clone(&self.configs.read().all_groups);
        let provider = CryptoProvider::clone(current.crypto_provider());
        *self.configs.write() = ServerConfigs::new(provider, &current.cert_resolver, verifier)?;
        Ok(())
    }

    pub(crate) async fn accept(&self, socket: ClientSocket) -> io::Result<TlsStream<ClientSocket>> {
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
        let ServerConfigs { all_groups, without_p384 } = self.configs.read().clone();
        let config = match handshake.client_hello().named_groups().unwrap_or_default() {
            [NamedGroup::secp384r1, second, ..] if *second != NamedGroup::X25519 => all_groups,
            groups if groups.contains(&NamedGroup::X25519) => without_p384,
            _ => all_groups,
        };
        let (error, socket) = match handshake.into_stream(config).into_fallible().await {
            Ok(stream) => return Ok(stream),
            Err(failure) => failure,
        };
        if matches!(
            error.get_ref().and_then(|cause| cause.downcast_ref()),
            Some(Error::NoCertificatesPresented | Error::InvalidCertificate(_))
        ) {
            if let Ok(address) = socket.tcp().peer_addr()
                && self.refusal_log.allows()
            {
                let error = describe_refusal(&error);
                tracing::warn!(from = %address.ip(), %error, "a client without a valid certificate was refused");
            }
            let _ = tokio::time::timeout(LINGER_TIMEOUT, discard_request(socket)).await;
        }
        Err(error)
    }
}

fn describe_refusal(error: &io::Error) -> String {
    let text = error.to_string();
    if text.contains("UnsupportedCertVersion") {
        "its certificate has X.509 version 1, but needs version 3".to_owned()
    } else if text.contains("sent no certificates") {
        format!("{text}, as it also does if its key has an unsupported type, such as P-521")
    } else {
        text
    }
}

/// In TLS 1.3, a client sends its request before it learns that its certificate is refused. Closing with unread bytes
/// would reset the connection, and the client would lose the alert that gives the reason.
async fn discard_request(mut socket: ClientSocket) -> io::Result<u64> {
    socket.shutdown().await?;
    tokio::io::copy(&mut socket.take(LINGER_BYTES_MAX), &mut tokio::io::sink()).await
}
