//! The certificate authority that signs the HTTPS certificates of a cluster.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, Error, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use transport::certificate::{INIT_CA_NAME_DIGITS, INIT_CA_NAME_PREFIX, init_ca_name};

use crate::formats::pem;

const DAY: Duration = Duration::from_secs(24 * 3600);
const AUTHORITY_DAYS: u32 = 30 * 365;
/// Apple's systems refuse server certificates that are valid for more than 825 days.
pub(super) const CERTIFICATE_DAYS: u32 = 730;
/// A certificate starts in the past, because the clocks of other machines may be behind.
const BACKDATED_DAYS: u32 = 30;

pub(super) struct Authority(KeyPair);

/// A certificate and its private key, in PEM format.
pub(super) struct Issued {
    pub certificate: String,
    pub key: String,
}

impl Authority {
    pub fn generate() -> Result<Self, Error> {
        generate_key().map(Self)
    }

    pub fn from_key_pem(key: &str) -> Option<Self> {
        KeyPair::try_from(&PrivateKeyDer::from_pem_slice(key.as_bytes()).ok()?).ok().map(Self)
    }

    pub fn key_pem(&self) -> String {
        pem::encode("PRIVATE KEY", self.0.serialized_der())
    }

    pub fn certificate_pem(&self) -> Result<String, Error> {
        Ok(pem::encode("CERTIFICATE", self.parameters().self_signed(&self.0)?.der()))
    }

    pub fn has_issued(&self, certificate: &CertificateDer<'_>) -> bool {
        init_ca_name(certificate) == Some(self.name().as_bytes())
    }

    /// Issues a server certificate with a new key. `hosts` are DNS names and IP addresses.
    pub fn issue(&self, common_name: &str, hosts: Vec<String>) -> Result<Issued, Error> {
        let mut parameters = base_parameters(common_name, CERTIFICATE_DAYS);
        parameters.subject_alt_names = CertificateParams::new(hosts)?.subject_alt_names;
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        // Strict verifiers, such as that of Python, require this extension.
        parameters.use_authority_key_identifier_extension = true;
        let key = generate_key()?;
        let certificate = parameters.signed_by(&key, &Issuer::new(self.parameters(), &self.0))?;
        Ok(Issued {
            certificate: pem::encode("CERTIFICATE", certificate.der()),
            key: pem::encode("PRIVATE KEY", key.serialized_der()),
        })
    }

    /// The name follows from the key. It must never change, because renewed certificates must name the same issuer.
    fn name(&self) -> String {
        let hash = blake3::hash(self.0.public_key_raw()).to_hex();
        format!("{INIT_CA_NAME_PREFIX}{:.INIT_CA_NAME_DIGITS$}", hash.as_str())
    }

    fn parameters(&self) -> CertificateParams {
        let mut parameters = base_parameters(&self.name(), AUTHORITY_DAYS);
        parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        parameters
    }
}

/// Returns whether a CA's certificate stays valid for as long as a certificate that is issued now.
pub(super) fn outlasts_new_certificate(ca_certificate: &CertificateDer<'_>) -> bool {
    let needed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default() + DAY * CERTIFICATE_DAYS;
    transport::certificate::expires_at(ca_certificate)
        .is_some_and(|expires_at| expires_at >= needed.as_secs())
}

/// In TLS 1.2, a client must offer the curve of the key, and Envoy offers no P-384.
fn generate_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

fn base_parameters(common_name: &str, valid_days: u32) -> CertificateParams {
    let now = date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name.push(DnType::CommonName, common_name);
    parameters.not_before = now - DAY * BACKDATED_DAYS;
    parameters.not_after = now + DAY * valid_days;
    parameters
}
