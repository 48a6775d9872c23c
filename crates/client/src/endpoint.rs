//! Parses endpoints, builds request URLs, and configures TLS.

use std::ffi::OsString;
use std::fmt::Display;
use std::sync::Arc;

use hyper::Uri;
use hyper::http::uri::InvalidUri;
use model::Key;
use model::text::decode;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_platform_verifier::Verifier;

use crate::error::Error;

/// The bytes that are percent-encoded in paths and query values.
const PERCENT_ENCODE_SET: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// The environment variable that lists the endpoints.
pub(crate) const ENDPOINTS_ENV_VAR: &str = "MANGROVE_ENDPOINTS";

/// The environment variable that contains the access token.
pub(crate) const ACCESS_TOKEN_ENV_VAR: &str = "MANGROVE_TOKEN";
/// The environment variable that contains the path of a PEM file with the trusted CA certificates.
pub(crate) const CA_ENV_VAR: &str = "MANGROVE_CA";
/// The environment variables that contain the paths of the client certificate and of its private key.
pub(crate) const CLIENT_CERT_ENV_VAR: &str = "MANGROVE_CLIENT_CERT";
pub(crate) const CLIENT_KEY_ENV_VAR: &str = "MANGROVE_CLIENT_KEY";

/// The default HTTP address of a node.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:7710";

/// Splits the value of `MANGROVE_ENDPOINTS` into endpoints. The default endpoint applies only if the variable
/// is unset. An empty value yields no endpoints, because it is unclear whether the user wants the default.
pub(crate) fn parse_env_endpoints(env_value: Option<OsString>) -> Vec<String> {
    let Some(value) = env_value else { return vec![DEFAULT_ENDPOINT.to_owned()] };
    let value = value.to_string_lossy();
    value.split(',').map(str::trim).filter(|endpoint| !endpoint.is_empty()).map(str::to_owned).collect()
}

/// Fails if an endpoint is invalid, or if there is none.
pub(crate) fn parse_all(
    endpoints: impl IntoIterator<Item = impl AsRef<str>>,
) -> Result<Arc<[Endpoint]>, Error> {
    let parsed = endpoints.into_iter().map(|endpoint| Endpoint::parse(endpoint.as_ref()));
    let endpoints: Arc<[Endpoint]> = parsed.collect::<Result<_, _>>()?;
    if endpoints.is_empty() { Err(Error::NoEndpoint) } else { Ok(endpoints) }
}

/// The base URL of a node's API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    /// The URL, without a trailing slash.
    base: String,
}

impl Endpoint {
    /// Parses `host:port`, `http://host:port` or `https://host:port`.
    pub fn parse(input: &str) -> Result<Self, Error> {
        // The text before an `@` may contain a password, which must not appear in errors.
        let redacted_input =
            input.rsplit_once('@').map_or_else(|| input.to_owned(), |(_, host)| format!("...@{host}"));
        let bad_endpoint =
            |reason: &str| Error::BadEndpoint { endpoint: redacted_input.clone(), reason: reason.to_owned() };
        // Reject two likely mistakes that the URL parser would accept. It would interpret a bare number as an
        // IP address, and a missing port as port 80.
        if !input.is_empty() && input.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(bad_endpoint(&format!("it is only a port; use http://127.0.0.1:{input}")));
        }
        if !input.contains("://") && !input.is_empty() && !has_port(input) {
            return Err(bad_endpoint("it has no port; the default HTTP port of a node is 7710"));
        }
        let url = if input.contains("://") { input.to_owned() } else { format!("http://{input}") };
        base_url(&url).map(|base| Endpoint { base }).map_err(|reason| bad_endpoint(&reason))
    }

    pub fn is_https(&self) -> bool {
        self.base.starts_with("https:")
    }

    pub fn as_str(&self) -> &str {
        &self.base
    }

    /// Returns the URL for `target`, which is a path with an optional query.
    pub fn join(&self, target: &str) -> Result<Uri, Error> {
        let url = format!("{}{target}", self.base);
        url.parse().map_err(|error: InvalidUri| Error::BadRequest { reason: format!("{url}: {error}") })
    }
}

/// Validates a server's base URL, and returns it without a trailing slash.
///
/// # Errors
/// Returns a description of the problem if `text` is not a valid base URL.
pub fn base_url(text: &str) -> Result<String, String> {
    let uri: Uri = text.parse().map_err(|error: InvalidUri| error.to_string())?;
    let (Some(scheme), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
        return Err("it has no host".to_owned());
    };
    let has_port = authority.as_str().len() > authority.host().len();
    let reason = if !matches!(scheme, "http" | "https") {
        "only http and https are supported"
    } else if authority.as_str().contains('@') {
        "it contains a user name or password"
    } else if authority.host().is_empty() || (has_port && authority.port_u16().is_none()) {
        "it has no host, or its port is invalid"
    } else if text.contains(['?', '#']) {
        "it contains a query or a fragment"
    } else {
        return Ok(format!("{scheme}://{authority}{}", uri.path().trim_end_matches('/')));
    };
    Err(reason.to_owned())
}

/// Returns whether the host is followed by a numeric port.
fn has_port(input: &str) -> bool {
    let authority = input.split(['/', '?', '#']).next().unwrap_or(input);
    let port = authority.rsplit_once(':').map(|(_, port)| port);
    port.is_some_and(|port| !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Returns the request target (path and query) for a key.
///
/// URL libraries normalize `.` and `..` segments, and some proxies merge repeated slashes. A key with such
/// segments is therefore sent in the query instead of the path.
pub(crate) fn key_target(key: &Key) -> String {
    let would_be_normalized = |segment: &[u8]| matches!(segment, b"" | b"." | b"..");
    if key.as_bytes().split(|byte| *byte == b'/').any(would_be_normalized) {
        return format!("/v1/kv?key={}", url_encode(key.as_bytes()));
    }
    format!("/v1/kv/{}", url_encode(key.as_bytes()))
}

/// Percent-encodes bytes for use in a path or a query value.
pub(crate) fn url_encode(bytes: &[u8]) -> String {
    percent_encode(bytes, PERCENT_ENCODE_SET).to_string()
}

/// Appends a query parameter to a request target.
pub(crate) fn with_parameter(target: &str, parameter: &str) -> String {
    let separator = if target.contains('?') { '&' } else { '?' };
    format!("{target}{separator}{parameter}")
}

// TLS configuration.

/// Returns a TLS configuration that trusts the CA certificates in `ca_pem`, or the system's CA certificates
/// if `ca_pem` is `None`. The system's certificates take a few milliseconds to load, so they are loaded only
/// if `uses_https` is set.
pub(crate) fn tls_config(ca_pem: Option<&[u8]>, uses_https: bool) -> Result<ClientConfig, Error> {
    let to_error = |error: &dyn Display| Error::BadRequest { reason: format!("cannot use HTTPS: {error}") };
    let provider = Arc::new(crypto_provider());
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| to_error(&error))?;
    let config = match ca_pem {
        None if uses_https => {
            let verifier = Verifier::new(provider).map_err(|error| {
                to_error(&format!(
                    "{error}; install the system's CA certificates (usually the package ca-certificates), \
                     or, for connections to nodes, set MANGROVE_CA to their CA file"
                ))
            })?;
            config.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
        }
        // Either the caller supplied certificates, or no endpoint uses HTTPS and an empty store suffices.
        ca_pem => config
            .with_root_certificates(load_root_certificates(ca_pem.unwrap_or_default(), ca_pem.is_some())?),
    };
    Ok(config.with_no_client_auth())
}

/// Returns a TLS configuration that trusts only the first certificate in `pem` (certificate pinning).
pub(crate) fn pinned_tls_config(pem: &[u8]) -> Result<ClientConfig, Error> {
    let to_error = |cause: &dyn Display| Error::BadRequest {
        reason: format!("cannot use the node's HTTPS certificate: {cause}"),
    };
    let pem = decode(pem).map_err(|error| to_error(&error))?;
    let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| to_error(&error))?;
    tls_config_trusting(Box::new(move |presented| presented == certificate.as_ref()))
        .map_err(|error| to_error(&error))
}

/// Decides from a certificate's DER encoding whether it is the expected one.
pub(crate) type CertificateCheck = Box<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// Returns a TLS configuration that trusts only the certificates that pass `is_pinned`.
pub(crate) fn tls_config_trusting(is_pinned: CertificateCheck) -> Result<ClientConfig, rustls::Error> {
    let provider = Arc::new(crypto_provider());
    let verifier = PinnedCertVerifier { is_pinned, provider: Arc::clone(&provider) };
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config?.dangerous();
    Ok(config.with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth())
}

/// Accepts only a server that presents the pinned certificate and has the matching private key. The
/// certificate's names, issuer and validity period are not checked, because pinning already identifies the
/// server.
struct PinnedCertVerifier {
    is_pinned: CertificateCheck,
    provider: Arc<CryptoProvider>,
}

impl std::fmt::Debug for PinnedCertVerifier {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("PinnedCertVerifier").finish_non_exhaustive()
    }
}

impl ServerCertVerifier for PinnedCertVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if (self.is_pinned)(end_entity) {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(
            message,
            certificate,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(
            message,
            certificate,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Parses the CA certificates in `pem`. If `requires_certificate` is set, finding none is an error.
fn load_root_certificates(pem: &[u8], requires_certificate: bool) -> Result<RootCertStore, Error> {
    let to_error = |cause: &dyn Display| Error::BadRequest {
        reason: format!("cannot use the CA certificates for HTTPS: {cause}"),
    };
    let mut roots = RootCertStore::empty();
    let pem = decode(pem).map_err(|error| to_error(&error))?;
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(certificate.map_err(|error| to_error(&error))?).map_err(|error| to_error(&error))?;
    }
    if requires_certificate && roots.is_empty() {
        Err(to_error(&"no PEM certificate was found"))
    } else {
        Ok(roots)
    }
}

/// Returns the `ring` provider. The alternative, aws-lc, needs CMake to build.
#[expect(deprecated, reason = "ring is deprecated because it has no post-quantum key exchange")]
pub(crate) fn crypto_provider() -> CryptoProvider {
    let mut provider = ring::default_provider();
    // The default order starts with P-384, which costs the node milliseconds for each connection.
    provider.kx_groups.sort_by_key(|group| group.name() != rustls::NamedGroup::X25519);
    provider
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_url_requires_host_and_rejects_query_and_credentials() {
        assert_eq!(base_url("http://127.0.0.1:4318/").as_deref(), Ok("http://127.0.0.1:4318"));
        assert_eq!(base_url("https://a.example/otlp").as_deref(), Ok("https://a.example/otlp"));
        for invalid in
            ["", "127.0.0.1:4318", "localhost:4318", "ftp://a", "http://", "http://a?b", "http://u:p@a"]
        {
            assert!(base_url(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn prefers_x25519_and_still_offers_the_nist_curves() {
        use rustls::NamedGroup::{X25519, secp256r1, secp384r1};
        let config = tls_config(None, false).unwrap();
        let groups: Vec<_> = config.crypto_provider().kx_groups.iter().map(|group| group.name()).collect();
        assert!(
            groups[0] == X25519 && groups.contains(&secp256r1) && groups.contains(&secp384r1),
            "{groups:?}"
        );
    }

    #[test]
    fn parses_valid_endpoints_and_rejects_invalid_ones() {
        for (input, base) in [
            ("127.0.0.1:7710", "http://127.0.0.1:7710"),
            ("http://a:1/", "http://a:1"),
            ("[::1]:7710", "http://[::1]:7710"),
            ("http://proxy/mangrove/", "http://proxy/mangrove"),
            ("https://a", "https://a"),
        ] {
            assert_eq!(Endpoint::parse(input).unwrap().as_str(), base);
        }
        for input in [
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
            assert!(matches!(Endpoint::parse(input), Err(Error::BadEndpoint { .. })), "{input}");
        }
    }

    #[test]
    fn error_message_redacts_password() {
        let error = Endpoint::parse("http://user:secret@a:1").unwrap_err().to_string();
        assert!(error.contains("...@a:1") && !error.contains("secret"), "{error}");
    }

    #[test]
    fn parses_endpoints_from_env_value() {
        assert_eq!(parse_env_endpoints(None), [DEFAULT_ENDPOINT]);
        assert_eq!(parse_env_endpoints(Some(" a:1,http://b:2,".into())), ["a:1", "http://b:2"]);
        assert!(parse_env_endpoints(Some("".into())).is_empty());
    }

    #[test]
    fn key_target_survives_url_normalization() {
        let endpoint = Endpoint::parse("a:1").unwrap();
        for key in
            ["a/b", "..", "../a", "a/./b", "/a", "a/", "a//b", "a b+c%?#&=\\|\"<>", "\u{e9}", "...", ".a"]
        {
            let key = Key::new(key.as_bytes().to_vec()).unwrap();
            let url = endpoint.join(&key_target(&key)).unwrap();
            let mut segments = url.path().split('/').skip(1);
            assert!(segments.all(|segment| !matches!(segment, "" | "." | "..")), "{url} would be normalized");
            let encoded_key = match url.query() {
                Some(query) => query.strip_prefix("key=").unwrap().to_owned(),
                None => url.path().strip_prefix("/v1/kv/").unwrap().to_owned(),
            };
            assert_eq!(Key::from_percent(&encoded_key).unwrap(), key, "{url}");
        }
    }

    #[test]
    fn tls_config_requires_valid_pem_certificates() {
        assert!(tls_config(None, false).is_ok() && tls_config(None, true).is_ok());
        for invalid_pem in
            ["", "no certificate", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"]
        {
            assert!(
                matches!(tls_config(Some(invalid_pem.as_bytes()), true), Err(Error::BadRequest { .. })),
                "{invalid_pem}"
            );
        }
        for invalid_pem in ["", "no certificate"] {
            assert!(
                matches!(pinned_tls_config(invalid_pem.as_bytes()), Err(Error::BadRequest { .. })),
                "{invalid_pem}"
            );
        }
        let with_bom = "\u{feff}-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        assert!(pinned_tls_config(with_bom.as_bytes()).is_ok(), "a byte order mark must be accepted");
    }
}
