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

use super::keys::{read, warn_if_open};
use super::reread;
use crate::certificate;
use crate::exit::Fatal;
use crate::settings::Settings;

struct Files {
    cert: PathBuf,
    key: PathBuf,
}

/// The files as they were read.
#[derive(PartialEq, Eq)]
pub(crate) struct Found {
    cert: Vec<u8>,
    key: Vec<u8>,
}

/// What is shown to whoever connects.
#[derive(Debug)]
pub struct Shown {
    now: RwLock<Arc<CertifiedKey>>,
    /// By which others are told this node.
    host: String,
}

impl ResolvesServerCert for Shown {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.now.read().unwrap_or_else(PoisonError::into_inner)))
    }
}

impl Shown {
    fn replace(&self, found: &Found) -> Result<(), String> {
        let certified = found.certified()?;
        if let Some(why) = certified.cert.first().and_then(certificate::validity_error) {
            return Err(format!("the certificate of http_cert {why}"));
        }
        self.warn_of_other_host(&certified);
        *self.now.write().unwrap_or_else(PoisonError::into_inner) = certified;
        tracing::info!("http_cert was read anew: clients are shown it from now on");
        Ok(())
    }

    /// Clients may well reach the node by the name that is there; other members and `mangrove status` do not.
    fn warn_of_other_host(&self, certified: &CertifiedKey) {
        if !certified.cert.first().is_some_and(|own| certificate::is_valid_for_host(own, &self.host)) {
            let host = &self.host;
            tracing::warn!(
                "the certificate of http_cert does not name {host}, by which others are told this node: see http_names"
            );
        }
    }

    /// When the certificate ends that is shown now, in seconds since 1970.
    pub fn ends(&self) -> Option<u64> {
        let shown = self.now.read().unwrap_or_else(PoisonError::into_inner);
        certificate::expires_at(shown.cert.first()?)
    }
}

/// How HTTPS is served, and what is shown there.
pub struct Https {
    pub config: Arc<ServerConfig>,
    pub shown: Arc<Shown>,
}

/// Begins to look after the certificate, until `stop`; `None` where the settings name none.
///
/// # Errors
/// What they name cannot be read or used.
pub async fn begin(settings: &Settings, stop: &CancellationToken) -> Result<Option<Https>, Fatal> {
    let (Some(cert), Some(key)) = (&settings.http_cert, &settings.http_key) else { return Ok(None) };
    let files = Files { cert: cert.clone(), key: key.clone() };
    let first = reread::first(|| files.read(), Found::certified).await;
    let (found, certified) = first.map_err(Fatal::Settings)?;
    warn_if_open("http_key", &files.key);
    // Better than none: who knows that may go on.
    if let Some(why) = certified.cert.first().and_then(certificate::validity_error) {
        tracing::error!("the certificate of http_cert {why}: clients refuse it");
    }
    let advertised = settings.http_advertised(settings.http, settings.gossip);
    let address = advertised.trim_start_matches("https://");
    let host = certificate::host_from_address(address).unwrap_or(address).to_owned();
    let shown = Arc::new(Shown { now: RwLock::new(Arc::clone(&certified)), host });
    shown.warn_of_other_host(&certified);
    let config = ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| Fatal::Settings(format!("TLS cannot be used: {error}")))?
        .with_no_client_auth()
        .with_cert_resolver(Arc::clone(&shown) as Arc<dyn ResolvesServerCert>);
    let show = Arc::clone(&shown);
    tokio::spawn(stop.clone().run_until_cancelled_owned(async move {
        let instead = "clients are shown the certificate from before";
        reread::follow(found, || files.read(), |found| show.replace(found), instead).await;
    }));
    Ok(Some(Https { config: Arc::new(config), shown }))
}

impl Files {
    fn read(&self) -> Result<Found, String> {
        Ok(Found { cert: read("http_cert", &self.cert)?, key: read("http_key", &self.key)? })
    }
}

impl Found {
    fn certified(&self) -> Result<Arc<CertifiedKey>, String> {
        let chain: Result<Vec<CertificateDer<'static>>, _> =
            CertificateDer::pem_slice_iter(&self.cert).collect();
        let chain = chain.map_err(|error| format!("http_cert is no PEM: {error}"))?;
        if chain.is_empty() {
            return Err("http_cert has no certificate in PEM: give it the node's own, and then those between it and its authority".into());
        }
        // Only the first is looked into by what serves it; clients look into all.
        if let Some(at) = chain.iter().position(|one| !certificate::is_well_formed(one)) {
            return Err(format!("certificate {} in http_cert is damaged", at + 1));
        }
        let key = PrivateKeyDer::from_pem_slice(&self.key)
            .map_err(|error| format!("http_key has no private key: {error}"))?;
        CertifiedKey::from_der(chain, key, &crypto_provider())
            .map(Arc::new)
            .map_err(|error| format!("http_cert and http_key cannot be used together: {error}"))
    }
}
