//! The certificate that a client presents to nodes that require one.

use std::fmt;
use std::sync::Arc;

use model::text::decode;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::endpoint::crypto_provider;
use crate::error::Error;

/// A client certificate and its private key, for [`crate::Client::with_certificate`]. It is cheap to clone.
#[derive(Clone)]
pub struct ClientCertificate(Arc<SingleCertAndKey>);

impl ClientCertificate {
    /// Parses a certificate, followed by any intermediate certificates, and its unencrypted private key. If `key` is
    /// `None`, `chain` must also contain the key.
    ///
    /// # Errors
    /// Returns [`Error::BadRequest`] if the certificate or the key is missing or invalid, or if they do not match.
    pub fn from_pem(chain: &[u8], key: Option<&[u8]>) -> Result<Self, Error> {
        let to_error =
            |cause: &str| Error::BadRequest { reason: format!("cannot use the client certificate: {cause}") };
        let key = decode(key.unwrap_or(chain)).map_err(|error| to_error(&error.to_string()))?;
        let chain = decode(chain).map_err(|error| to_error(&error.to_string()))?;
        // The parser's errors are omitted, because they can quote a line of the key.
        let chain: Vec<_> =
            CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<_, _>>().unwrap_or_default();
        if chain.is_empty() {
            return Err(to_error("no valid PEM certificate was found"));
        }
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .map_err(|_| to_error("no unencrypted PEM private key was found"))?;
        match CertifiedKey::from_der(chain, key, &crypto_provider()) {
            Ok(certified_key) => Ok(Self(Arc::new(certified_key.into()))),
            Err(rustls::Error::InconsistentKeys(_)) => {
                Err(to_error("the key belongs to another certificate"))
            }
            Err(rustls::Error::InvalidCertificate(cause))
                if cause.to_string().contains("UnsupportedCertVersion") =>
            {
                Err(to_error(
                    "it has X.509 version 1, but needs version 3: issue it with extendedKeyUsage=clientAuth",
                ))
            }
            Err(rustls::Error::General(_)) => Err(to_error(
                "the key is damaged, or is not of the type ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits",
            )),
            Err(error) => Err(to_error(&error.to_string())),
        }
    }
}

impl fmt::Debug for ClientCertificate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ClientCertificate").finish_non_exhaustive()
    }
}

pub(crate) fn present(mut tls: ClientConfig, certificate: Option<&ClientCertificate>) -> ClientConfig {
    if let Some(ClientCertificate(resolver)) = certificate {
        tls.client_auth_cert_resolver = Arc::clone(resolver) as _;
        // The sessions of a cloned configuration belong to another identity.
        tls.resumption = Resumption::default();
    }
    tls
}

/// Explains the text of a connection error if the server has refused the client's certificate, or has demanded one.
/// The result is a predicate whose subject is the server.
///
/// In TLS 1.3, the refusal can arrive after the request was written, but the server has not read that request.
pub fn describe_certificate_refusal(reason: &str) -> Option<&'static str> {
    let (_, rest) = reason.split_once("received fatal alert: ")?;
    match rest.split(|character: char| !character.is_ascii_alphabetic()).next()? {
        "CertificateRequired" => Some("requires a client certificate"),
        "CertificateExpired" => Some("refused the client certificate, which has expired or is not valid yet"),
        "UnknownCA" | "DecryptError" => {
            Some("refused the client certificate, which is from a CA that it does not trust")
        }
        "UnsupportedCertificate" => {
            Some("refused the client certificate, which lacks extendedKeyUsage=clientAuth")
        }
        "BadCertificate" | "CertificateUnknown" | "CertificateRevoked" => {
            Some("refused the client certificate, which may be revoked, malformed or a CA certificate")
        }
        _ => None,
    }
}
