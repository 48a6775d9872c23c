//! A test certificate authority that stands in for an operator's CA.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    date_time_ymd,
};

pub struct TestAuthority(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its private key, in PEM format.
pub struct IssuedCertificate {
    pub cert: Vec<u8>,
    pub key: Vec<u8>,
}

impl TestAuthority {
    pub fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, "the operator");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    /// Returns the CA certificate in PEM format.
    pub fn ca_pem(&self) -> Vec<u8> {
        pem("CERTIFICATE", self.0.der())
    }

    /// Issues a certificate for `host` that expires on January 1 of `expiry_year`.
    pub fn issue(&self, host: &str, expiry_year: i32) -> IssuedCertificate {
        self.issue_with(host, |params| params.not_after = date_time_ymd(expiry_year, 1, 1))
    }

    /// Issues a certificate for `host` after applying `customize` to its parameters.
    pub fn issue_with(
        &self,
        host: &str,
        customize: impl FnOnce(&mut CertificateParams),
    ) -> IssuedCertificate {
        let mut params = CertificateParams::new(vec![host.to_owned()]).unwrap();
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        customize(&mut params);
        let key = KeyPair::generate().unwrap();
        let cert = params.signed_by(&key, &self.0).unwrap();
        IssuedCertificate {
            cert: pem("CERTIFICATE", cert.der()),
            key: pem("PRIVATE KEY", &key.serialize_der()),
        }
    }
}

pub fn pem(label: &str, der: &[u8]) -> Vec<u8> {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der)).into_bytes()
}
