//! Chooses the key exchange of a client's TLS handshake.
//!
//! rustls selects P-384 whenever both sides support it, whatever their order of preference. P-384 takes many times
//! the CPU of X25519, and costs most clients a second round trip. It is therefore offered only to clients that lack
//! X25519, or that list P-384 first, because a client sends a key share for its first group. Clients that list X25519
//! second still get that: the agents of earlier versions do so, and a fleet of them opens many connections.

use std::io;
use std::sync::Arc;

use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::server::{Acceptor, ResolvesServerCert};
use tokio_rustls::rustls::{Error, NamedGroup, ServerConfig};
use tokio_rustls::server::TlsStream;

use crate::ClientSocket;

/// The TLS configuration of the client ports.
#[derive(Debug)]
pub struct TlsConfig {
    all_groups: Arc<ServerConfig>,
    without_p384: Arc<ServerConfig>,
}

impl TlsConfig {
    /// # Errors
    /// Returns an error if `provider` supports neither TLS 1.2 nor TLS 1.3.
    pub fn new(
        mut provider: CryptoProvider,
        resolver: &Arc<impl ResolvesServerCert + 'static>,
    ) -> Result<Self, Error> {
        let build = |provider| {
            let builder =
                ServerConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions();
            builder.map(|builder| {
                Arc::new(builder.with_no_client_auth().with_cert_resolver(Arc::clone(resolver) as _))
            })
        };
        let all_groups = build(provider.clone())?;
        provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        Ok(Self { all_groups, without_p384: build(provider)? })
    }

    pub(crate) async fn accept(&self, socket: ClientSocket) -> io::Result<TlsStream<ClientSocket>> {
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
        let config = match handshake.client_hello().named_groups().unwrap_or_default() {
            [NamedGroup::secp384r1, second, ..] if *second != NamedGroup::X25519 => &self.all_groups,
            groups if groups.contains(&NamedGroup::X25519) => &self.without_p384,
            _ => &self.all_groups,
        };
        handshake.into_stream(Arc::clone(config)).await
    }
}
