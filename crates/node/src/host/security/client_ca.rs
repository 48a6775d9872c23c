//! Loads and reloads the certificate authorities whose certificates the HTTP and Redis ports require of clients.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;

use listener::TlsConfig;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_util::sync::CancellationToken;
use transport::crypto_provider;

use super::credentials::read_setting_file;
use super::reload;
use crate::host::tasks;

/// Makes `config` require client certificates, and follows changes to the file until `stop` is cancelled.
pub(super) async fn start(
    path: PathBuf,
    config: Arc<TlsConfig>,
    stop: &CancellationToken,
) -> Result<(), String> {
    let read = move || read_setting_file("http_client_ca", &path);
    let apply = move |pem: &Vec<u8>| {
        trust(pem, &config).map_err(|error| format!("http_client_ca cannot be used: {error}"))
    };
    let (pem, ()) = reload::load(&read, &apply).await?;
    let poll = reload::poll_for_changes(pem, read, apply, "the node keeps trusting the previous authorities");
    tasks::spawn(stop.clone().run_until_cancelled_owned(poll));
    Ok(())
}

fn trust(pem: &[u8], config: &TlsConfig) -> Result<(), Box<dyn Error>> {
    let roots = parse_roots(pem)?;
    let authorities = roots.len();
    if authorities == 0 {
        return Err("it contains no PEM certificate".into());
    }
    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots.into(), crypto_provider().into()).build()?;
    config.set_client_verifier(&verifier)?;
    tracing::info!(authorities, "http_client_ca was loaded: new connections need a client certificate");
    Ok(())
}

fn parse_roots(pem: &[u8]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for (index, certificate) in CertificateDer::pem_slice_iter(pem).enumerate() {
        let damaged = || format!("certificate {} in the file is truncated or damaged", index + 1);
        roots.add(certificate.map_err(|_| damaged())?).map_err(|_| damaged())?;
    }
    Ok(roots)
}

#[cfg(test)]
mod tests {
    use super::parse_roots;

    #[test]
    fn error_names_the_damaged_certificate() {
        for end in ["", "-----END CERTIFICATE-----\n"] {
            let pem = format!("-----BEGIN CERTIFICATE-----\nAAAA\n{end}");
            let error = parse_roots(pem.as_bytes()).unwrap_err();
            assert_eq!(error, "certificate 1 in the file is truncated or damaged");
        }
    }
}
