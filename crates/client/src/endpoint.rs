//! Where requests go: endpoints, and the target of a key.

use std::ffi::OsString;
use std::fmt::Display;
use std::sync::Arc;

use hyper::Uri;
use hyper::http::uri::InvalidUri;
use model::Key;
use model::text::normalize_to_utf8;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_platform_verifier::Verifier;

use crate::Error;
use crate::http::base_url;

/// What stands for itself in a query's value.
const KEPT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// The environment variable that names endpoints.
pub(crate) const VARIABLE: &str = "MANGROVE_ENDPOINTS";

/// Those that hold an access token, and name a file with the authorities for HTTPS.
pub(crate) const TOKEN: &str = "MANGROVE_TOKEN";
pub(crate) const AUTHORITIES: &str = "MANGROVE_CA";

/// Where a node is reached that nobody has told otherwise.
const DEFAULT: &str = "127.0.0.1:7710";

/// The endpoints that the variable names. One that is there and names none gives none: what was meant is not known.
pub(crate) fn of_environment(variable: Option<OsString>) -> Vec<String> {
    let Some(value) = variable else { return vec![DEFAULT.to_owned()] };
    let value = value.to_string_lossy();
    value.split(',').map(str::trim).filter(|one| !one.is_empty()).map(str::to_owned).collect()
}

/// The base of a node's API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    /// Without a slash at its end.
    base: String,
}

impl Endpoint {
    /// From `host:port`, `http://host:port` or `https://host:port`.
    pub fn parse(given: &str) -> Result<Self, Error> {
        // What stands before an '@' may be a password.
        let shown =
            given.rsplit_once('@').map_or_else(|| given.to_owned(), |(_, host)| format!("...@{host}"));
        let bad = |reason: &str| Error::BadEndpoint { endpoint: shown.clone(), reason: reason.to_owned() };
        // URL libraries take a number for an address, and no port for port 80.
        if !given.is_empty() && given.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(bad(&format!("it is a port alone; write http://127.0.0.1:{given}")));
        }
        if !given.contains("://") && !given.is_empty() && !has_port(given) {
            return Err(bad("it has no port; a node's is 7710 unless it was changed"));
        }
        let text = if given.contains("://") { given.to_owned() } else { format!("http://{given}") };
        base_url(&text).map(|base| Endpoint { base }).map_err(|reason| bad(&reason))
    }

    /// Whether it is reached by HTTPS.
    pub fn is_secure(&self) -> bool {
        self.base.starts_with("https:")
    }

    /// For people.
    pub fn as_str(&self) -> &str {
        &self.base
    }

    /// The URL of a path and query of the API.
    pub fn join(&self, target: &str) -> Result<Uri, Error> {
        let text = format!("{}{target}", self.base);
        text.parse().map_err(|error: InvalidUri| Error::BadRequest { reason: format!("{text}: {error}") })
    }
}

/// Whether there is a port behind the host.
fn has_port(given: &str) -> bool {
    let authority = given.split(['/', '?', '#']).next().unwrap_or(given);
    let port = authority.rsplit_once(':').map(|(_, port)| port);
    port.is_some_and(|port| !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit()))
}

/// The target of a key. URL libraries fold `.` and `..` away and some servers between here and
/// the node join empty segments: such a key travels in the query.
pub(crate) fn target(key: &Key) -> String {
    let folded = |segment: &[u8]| matches!(segment, b"" | b"." | b"..");
    if key.as_bytes().split(|byte| *byte == b'/').any(folded) {
        return format!("/v1/kv?key={}", encoded(key.as_bytes()));
    }
    format!("/v1/kv/{}", encoded(key.as_bytes()))
}

/// Bytes as a query carries them.
pub(crate) fn encoded(bytes: &[u8]) -> String {
    percent_encode(bytes, KEPT).to_string()
}

/// A target with one more parameter.
pub(crate) fn with_parameter(target: &str, parameter: &str) -> String {
    let joint = if target.contains('?') { '&' } else { '?' };
    format!("{target}{joint}{parameter}")
}

// HTTPS: by which authorities a node is known.

/// By the authorities in a PEM file, or by those of this machine. These are read only where they are needed: that takes some
/// milliseconds.
pub(crate) fn config(authorities: Option<&[u8]>, is_needed: bool) -> Result<ClientConfig, Error> {
    let unusable =
        |error: &dyn Display| Error::BadRequest { reason: format!("HTTPS cannot be used: {error}") };
    let provider = Arc::new(provider());
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| unusable(&error))?;
    let config = match authorities {
        None if is_needed => {
            let verifier = Verifier::new(provider).map_err(|error| {
                unusable(&format!(
                    "{error}; install them (most systems call them ca-certificates); for nodes alone, MANGROVE_CA can name their authority"
                ))
            })?;
            config.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
        }
        authorities => {
            config.with_root_certificates(roots(authorities.unwrap_or_default(), authorities.is_some())?)
        }
    };
    Ok(config.with_no_client_auth())
}

/// By the very certificate of a node, the first in a PEM file, and by nothing else.
pub(crate) fn of_one_node(pem: &[u8]) -> Result<ClientConfig, Error> {
    let bad = |why: &dyn Display| Error::BadRequest {
        reason: format!("the node's certificate for HTTPS cannot be used: {why}"),
    };
    let certificate =
        CertificateDer::from_pem_slice(&normalize_to_utf8(pem.to_vec())).map_err(|error| bad(&error))?;
    let provider = Arc::new(provider());
    let verifier = OneNode { certificate, provider: Arc::clone(&provider) };
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.map_err(|error| bad(&error))?.dangerous();
    Ok(config.with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth())
}

/// Trusts who has this certificate and its key. What else the certificate says does not matter: that it is the one that is
/// meant is known.
#[derive(Debug)]
struct OneNode {
    certificate: CertificateDer<'static>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for OneNode {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if *shown == self.certificate {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

fn roots(pem: &[u8], wanted: bool) -> Result<RootCertStore, Error> {
    let bad = |why: &dyn Display| Error::BadRequest {
        reason: format!("the authorities for HTTPS cannot be used: {why}"),
    };
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(&normalize_to_utf8(pem.to_vec())) {
        roots.add(certificate.map_err(|error| bad(&error))?).map_err(|error| bad(&error))?;
    }
    if wanted && roots.is_empty() { Err(bad(&"there is no certificate in PEM")) } else { Ok(roots) }
}

/// The other one, aws-lc, needs cmake to build.
#[expect(deprecated, reason = "it is because ring has no key exchange that withstands quantum computers")]
fn provider() -> CryptoProvider {
    ring::default_provider()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_hosts_and_ports() {
        for (given, base) in [
            ("127.0.0.1:7710", "http://127.0.0.1:7710"),
            ("http://a:1/", "http://a:1"),
            ("[::1]:7710", "http://[::1]:7710"),
            ("http://proxy/mangrove/", "http://proxy/mangrove"),
            ("https://a", "https://a"),
        ] {
            assert_eq!(Endpoint::parse(given).unwrap().as_str(), base);
        }
        for given in [
            "7710",
            "127.0.0.1",
            "[::1]",
            "a",
            "",
            "ftp://a",
            "http://u:p@a",
            "a:1?x",
            "a:99999",
            "http://:1",
            "http://a:",
            "http://",
            "a b",
        ] {
            assert!(matches!(Endpoint::parse(given), Err(Error::BadEndpoint { .. })), "{given}");
        }
    }

    #[test]
    fn a_password_is_not_shown() {
        let error = Endpoint::parse("http://user:secret@a:1").unwrap_err().to_string();
        assert!(error.contains("...@a:1") && !error.contains("secret"), "{error}");
    }

    #[test]
    fn endpoints_come_from_the_environment() {
        assert_eq!(of_environment(None), [DEFAULT]);
        assert_eq!(of_environment(Some(" a:1,http://b:2,".into())), ["a:1", "http://b:2"]);
        assert!(of_environment(Some("".into())).is_empty());
    }

    #[test]
    fn a_target_survives_a_url_library() {
        let endpoint = Endpoint::parse("a:1").unwrap();
        for key in
            ["a/b", "..", "../a", "a/./b", "/a", "a/", "a//b", "a b+c%?#&=\\|\"<>", "\u{e9}", "...", ".a"]
        {
            let key = Key::new(key.as_bytes().to_vec()).unwrap();
            let url = endpoint.join(&target(&key)).unwrap();
            let mut segments = url.path().split('/').skip(1);
            assert!(segments.all(|segment| !matches!(segment, "" | "." | "..")), "{url} would be folded");
            let raw = match url.query() {
                Some(query) => query.strip_prefix("key=").unwrap().to_owned(),
                None => url.path().strip_prefix("/v1/kv/").unwrap().to_owned(),
            };
            assert_eq!(Key::from_percent(&raw).unwrap(), key, "{url}");
        }
    }

    #[test]
    fn authorities_are_certificates_in_pem() {
        assert!(config(None, false).is_ok() && config(None, true).is_ok());
        for bad in ["", "no certificate", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"] {
            assert!(matches!(config(Some(bad.as_bytes()), true), Err(Error::BadRequest { .. })), "{bad}");
        }
        for bad in ["", "no certificate"] {
            assert!(matches!(of_one_node(bad.as_bytes()), Err(Error::BadRequest { .. })), "{bad}");
        }
        let marked = "\u{feff}-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        assert!(of_one_node(marked.as_bytes()).is_ok(), "as an editor saves it");
    }
}
