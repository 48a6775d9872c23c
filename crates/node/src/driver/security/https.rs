//! The certificate by which clients know this node: read at the start, and looked at again while the node runs, since they are
//! renewed every few weeks.

use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock};

use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_util::sync::CancellationToken;
use transport::crypto_provider;

use super::credentials::{read_setting_file, warn_if_world_accessible};
use super::reload;
use crate::certificate;
use crate::exit::FatalError;
use crate::settings::Settings;

struct CertificatePaths {
    cert: PathBuf,
    key: PathBuf,
}

/// The files as they were read.
#[derive(PartialEq, Eq)]
pub(crate) struct CertificatePem {
    cert: Vec<u8>,
    key: Vec<u8>,
}

/// What is shown to whoever connects.
#[derive(Debug)]
pub struct CertificateResolver {
    current: RwLock<Arc<CertifiedKey>>,
    /// By which others are told this node.
    host: String,
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner)))
    }
}

impl CertificateResolver {
    fn replace(&self, pem: &CertificatePem) -> Result<(), String> {
        let certified_key = pem.to_certified_key()?;
        if let Some(reason) = certified_key.cert.first().and_then(certificate::validity_error) {
            return Err(format!("the certificate of http_cert {reason}"));
        }
        self.warn_on_host_mismatch(&certified_key);
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = certified_key;
        tracing::info!("http_cert was read anew: clients are shown it from now on");
        Ok(())
    }

    /// Clients may well reach the node by the name that is there; other members and `mangrove status` do not.
    fn warn_on_host_mismatch(&self, certified_key: &CertifiedKey) {
        if !certified_key.cert.first().is_some_and(|leaf| certificate::is_valid_for_host(leaf, &self.host)) {
            let host = &self.host;
            tracing::warn!(
                "the certificate of http_cert does not name {host}, by which others are told this node: see http_names"
            );
        }
    }

    /// When the certificate ends that is shown now, in seconds since 1970.
    pub fn expires_at(&self) -> Option<u64> {
        let current = self.current.read().unwrap_or_else(PoisonError::into_inner);
        certificate::expires_at(current.cert.first()?)
    }
}

/// How HTTPS is served, and what is shown there.
pub struct HttpsConfig {
    pub config: Arc<ServerConfig>,
    pub resolver: Arc<CertificateResolver>,
}

/// Begins to look after the certificate, until `stop`; `None` where the settings name none.
///
/// # Errors
/// What they name cannot be read or used.
pub async fn start(settings: &Settings, stop: &CancellationToken) -> Result<Option<HttpsConfig>, FatalError> {
    let (Some(cert), Some(key)) = (&settings.http_cert, &settings.http_key) else { return Ok(None) };
    let paths = CertificatePaths { cert: cert.clone(), key: key.clone() };
    let loaded = reload::load(|| paths.read(), CertificatePem::to_certified_key).await;
    let (pem, certified_key) = loaded.map_err(FatalError::InvalidSettings)?;
    warn_if_world_accessible("http_key", &paths.key);
    // Better than none: who knows that may go on.
    if let Some(reason) = certified_key.cert.first().and_then(certificate::validity_error) {
        tracing::error!("the certificate of http_cert {reason}: clients refuse it");
    }
    let advertised = settings.advertised_http_address(settings.http, settings.gossip);
    let address = advertised.trim_start_matches("https://");
    let host = certificate::host_from_address(address).unwrap_or(address).to_owned();
    let resolver = Arc::new(CertificateResolver { current: RwLock::new(Arc::clone(&certified_key)), host });
    resolver.warn_on_host_mismatch(&certified_key);
    let config = ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| FatalError::InvalidSettings(format!("TLS cannot be used: {error}")))?
        .with_no_client_auth()
        .with_cert_resolver(Arc::clone(&resolver) as Arc<dyn ResolvesServerCert>);
    let reloading_resolver = Arc::clone(&resolver);
    tokio::spawn(stop.clone().run_until_cancelled_owned(async move {
        let fallback_note = "clients are shown the certificate from before";
        reload::poll_for_changes(pem, || paths.read(), |pem| reloading_resolver.replace(pem), fallback_note)
            .await;
    }));
    Ok(Some(HttpsConfig { config: Arc::new(config), resolver }))
}

impl CertificatePaths {
    fn read(&self) -> Result<CertificatePem, String> {
        Ok(CertificatePem {
            cert: read_setting_file("http_cert", &self.cert)?,
            key: read_setting_file("http_key", &self.key)?,
        })
    }
}

impl CertificatePem {
    fn to_certified_key(&self) -> Result<Arc<CertifiedKey>, String> {
        let chain: Result<Vec<CertificateDer<'static>>, _> =
            CertificateDer::pem_slice_iter(&self.cert).collect();
        let chain = chain.map_err(|error| format!("http_cert is no PEM: {error}"))?;
        if chain.is_empty() {
            return Err("http_cert has no certificate in PEM: give it the node's own, and then those between it and its authority".into());
        }
        // Only the first is looked into by what serves it; clients look into all.
        if let Some(index) = chain.iter().position(|cert| !certificate::is_well_formed(cert)) {
            return Err(format!("certificate {} in http_cert is damaged", index + 1));
        }
        let key = PrivateKeyDer::from_pem_slice(&self.key)
            .map_err(|error| format!("http_key has no private key: {error}"))?;
        CertifiedKey::from_der(chain, key, &crypto_provider())
            .map(Arc::new)
            .map_err(|error| format!("http_cert and http_key cannot be used together: {error}"))
    }
}
