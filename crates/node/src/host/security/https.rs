//! Loads the certificate of the HTTPS server, and reloads it when its files change, because certificates are
//! typically renewed every few weeks.
//!
//! A reload refuses two mistakes that would lock out the clients: a certificate for another host, and one that
//! `mangrove init` has issued in another folder. A start has no certificate to keep, and takes any.

use std::path::PathBuf;
use std::sync::Arc;

use command::exit::FatalError;
use listener::TlsConfig;
use parking_lot::RwLock;
use settings::Settings;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_util::sync::CancellationToken;
use transport::certificate::CertificateExpiry;
use transport::{certificate, crypto_provider};

use super::credentials::{read_setting_file, warn_if_world_accessible};
use super::{client_ca, expiry, reload};
use crate::host::tasks;

/// A file of this name beside the certificate has the CAs that clients trust. `mangrove init` puts one there.
const CA_FILE_NAME: &str = "ca.crt";

struct CertificatePaths {
    cert: PathBuf,
    key: PathBuf,
}

/// The unparsed contents of the certificate and key files.
#[derive(PartialEq, Eq)]
pub(crate) struct CertificatePem {
    cert: Vec<u8>,
    key: Vec<u8>,
}

/// Supplies the current certificate to each TLS handshake.
#[derive(Debug)]
pub struct CertificateResolver {
    current: RwLock<Arc<CertifiedKey>>,
    /// The host in a member's advertised HTTP address. A follower has none: its children recognize it by the hash
    /// of its certificate, whatever names that has.
    host: Option<String>,
    ca_path: PathBuf,
    /// The last contents of `ca_path` that trusted the current certificate. Clients still have these CAs if a mistake
    /// replaces or removes the file.
    client_cas: RwLock<Vec<u8>>,
    /// The reason why the certificate in the files is not the one in use.
    refusal: RwLock<Option<String>>,
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current.read()))
    }
}

impl CertificateResolver {
    fn replace(&self, pem: &CertificatePem) -> Result<(), String> {
        let certified_key = pem.to_certified_key()?;
        if let Some(reason) = certified_key.cert.first().and_then(certificate::validity_error) {
            return Err(format!("the certificate of http_cert {reason}"));
        }
        self.check_clients_stay(&certified_key.cert)?;
        self.warn_on_host_mismatch(&certified_key);
        *self.current.write() = certified_key;
        tracing::info!("http_cert was reloaded: new connections use the new certificate");
        Ok(())
    }

    /// Adopts the CA file if it trusts the current certificate.
    fn refresh_client_cas(&self) {
        let Ok(ca_pem) = read_setting_file(CA_FILE_NAME, &self.ca_path) else { return };
        let current = Arc::clone(&self.current.read());
        if ca_pem != *self.client_cas.read() && certificate::is_trusted_by(&current.cert, &ca_pem) {
            *self.client_cas.write() = ca_pem;
        }
    }

    /// Fails if `new_chain` lacks the advertised name, or is from a CA of `mangrove init` that clients do not trust. Other
    /// issuers, such as cert-manager, may replace the CA at the node and at its clients in one step.
    fn check_clients_stay(&self, new_chain: &[CertificateDer<'_>]) -> Result<(), String> {
        let current = Arc::clone(&self.current.read());
        let ca_pem = self.client_cas.read().clone();
        if new_chain.first().and_then(certificate::init_ca_name).is_some()
            && certificate::is_trusted_by(&current.cert, &ca_pem)
            && !certificate::is_trusted_by(new_chain, &ca_pem)
        {
            return Err(format!(
                "clients would refuse the new certificate of http_cert, because it is not a server certificate from a CA \
                 in the last version of {} that trusted the current one: renew it in the cluster's original folder, or \
                 change the CA first (docs/operate/credentials.md#replace-the-ca)",
                self.ca_path.display()
            ));
        }
        match &self.host {
            Some(host) if names_host(&current.cert, host) && !names_host(new_chain, host) => Err(format!(
                "clients would refuse the new certificate of http_cert, because it is not valid for {host}: check that it \
                 is meant for this node"
            )),
            _ => Ok(()),
        }
    }

    /// Warns if the certificate is not valid for the advertised host. Other members and `mangrove status`
    /// connect to that host, even if clients use another name from the certificate.
    fn warn_on_host_mismatch(&self, certified_key: &CertifiedKey) {
        let Some(host) = &self.host else { return };
        if !names_host(&certified_key.cert, host) {
            // The advertised host is the first name in the setting `http_names`.
            tracing::warn!(
                "the certificate of http_cert is not valid for {host}, the host that this node advertises; check the setting http_names"
            );
        }
    }

    /// Returns the BLAKE3 hash of the current certificate, by which followers recognize a relay.
    pub fn certificate_hash(&self) -> Option<[u8; 32]> {
        let current = self.current.read();
        Some(*blake3::hash(current.cert.first()?).as_bytes())
    }

    /// Returns the CAs by which clients verify this node, if its certificate has a file of them beside it.
    pub fn client_cas(&self) -> Option<Vec<u8>> {
        Some(self.client_cas.read().clone()).filter(|pem| !pem.is_empty())
    }

    /// Returns the expiry of the current certificate.
    pub fn expiry(&self) -> Option<CertificateExpiry> {
        let current = self.current.read();
        CertificateExpiry::of(current.cert.first()?)
    }

    /// Returns the reason why the certificate in the files is not the one in use, if there is one.
    pub fn refusal(&self) -> Option<String> {
        self.refusal.read().clone()
    }
}

fn names_host(chain: &[CertificateDer<'_>], host: &str) -> bool {
    chain.first().is_some_and(|leaf| certificate::is_valid_for_host(leaf, host))
}

/// The TLS configuration of the HTTPS server, and its certificate resolver.
pub struct HttpsConfig {
    pub config: Arc<TlsConfig>,
    pub resolver: Arc<CertificateResolver>,
}

/// Loads the certificate and spawns a task that reloads it until `stop` is cancelled. Returns `None` if no
/// certificate is configured.
///
/// # Errors
/// Returns an error if the certificate or key is unreadable or invalid.
pub async fn start(settings: &Settings, stop: &CancellationToken) -> Result<Option<HttpsConfig>, FatalError> {
    let (Some(cert), Some(key)) = (&settings.http_cert, &settings.http_key) else { return Ok(None) };
    let paths = CertificatePaths { cert: cert.clone(), key: key.clone() };
    let loaded = reload::load(|| paths.read(), CertificatePem::to_certified_key).await;
    let (pem, certified_key) = loaded.map_err(FatalError::InvalidSettings)?;
    warn_if_world_accessible("http_key", &paths.key);
    // A certificate outside its validity period does not prevent startup, because a client can choose to
    // accept it.
    if let Some(reason) = certified_key.cert.first().and_then(certificate::validity_error) {
        tracing::error!("the certificate of http_cert {reason}: clients will reject it");
    }
    let advertised = settings.advertised_http_address(settings.http, settings.gossip);
    let address = advertised.trim_start_matches("https://");
    let host = (!settings.is_follower())
        .then(|| certificate::host_from_address(address).unwrap_or(address).to_owned());
    let resolver = Arc::new(CertificateResolver {
        current: RwLock::new(Arc::clone(&certified_key)),
        host,
        ca_path: cert.with_file_name(CA_FILE_NAME),
        client_cas: RwLock::default(),
        refusal: RwLock::default(),
    });
    resolver.refresh_client_cas();
    resolver.warn_on_host_mismatch(&certified_key);
    let config = TlsConfig::new(crypto_provider(), &resolver)
        .map_err(|error| FatalError::InvalidSettings(format!("TLS cannot be used: {error}")))?;
    let config = Arc::new(config);
    if let Some(path) = &settings.http_client_ca {
        client_ca::start(path.clone(), Arc::clone(&config), stop)
            .await
            .map_err(FatalError::InvalidSettings)?;
    }
    tasks::spawn(stop.clone().run_until_cancelled_owned(keep_current(Arc::clone(&resolver), paths, pem)));
    Ok(Some(HttpsConfig { config, resolver }))
}

/// Loads each renewal, and logs if one is overdue. `pem` is in use at first.
async fn keep_current(resolver: Arc<CertificateResolver>, paths: CertificatePaths, pem: CertificatePem) {
    let poll = reload::poll_and_report(
        pem,
        || {
            resolver.refresh_client_cas();
            paths.read()
        },
        |pem| resolver.replace(pem),
        "the node keeps serving the previous certificate",
        |refusal| *resolver.refusal.write() = refusal,
    );
    tokio::join!(poll, expiry::log_reminders("http_cert", || resolver.expiry()));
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
        let chain = chain.map_err(|error| format!("http_cert is not valid PEM: {error}"))?;
        if chain.is_empty() {
            return Err("http_cert contains no PEM certificate: it must contain the node's certificate, followed by any intermediate certificates".into());
        }
        // rustls parses only the first certificate, but clients parse the whole chain.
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
