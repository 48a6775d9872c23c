//! Reads and writes PEM.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// This many bytes fill a line of 64 characters.
const LINE_BYTES: usize = 48;

pub(crate) fn encode(label: &str, der: &[u8]) -> String {
    let body: String = der.chunks(LINE_BYTES).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{body}-----END {label}-----\n")
}

/// Returns the certificates up to the first damaged section.
pub(crate) fn certificates(pem: &[u8]) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem).map_while(Result::ok).collect()
}

/// Returns only the certificates of a file, so that a private key beside them is not passed on.
pub(crate) fn public_part(pem: &[u8]) -> String {
    encode_certificates(&certificates(pem))
}

pub(crate) fn encode_certificates(certificates: &[CertificateDer<'_>]) -> String {
    certificates.iter().map(|certificate| encode("CERTIFICATE", certificate)).collect()
}
