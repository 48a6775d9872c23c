//! Inspects the validity period, issuer and host names of X.509 certificates.

use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, BERReader, Tag};

use crate::crypto_provider;

/// The alert `MangroveCertificateExpires` has the same threshold.
const NOTICE_SECONDS_MAX: u64 = 7 * 24 * 60 * 60;

/// The name of a CA that `mangrove init` creates consists of this prefix, and of so many hexadecimal digits.
pub const INIT_CA_NAME_PREFIX: &str = "Mangrove CA ";
pub const INIT_CA_NAME_DIGITS: usize = 16;

/// The end of a certificate's validity, in Unix seconds.
#[derive(Clone, Copy, Debug)]
pub struct CertificateExpiry {
    pub expires_at: u64,
    /// The time from which the renewal is overdue. It is a week earlier, or a quarter of the lifetime if that is less,
    /// because short-lived certificates are renewed later.
    pub overdue_at: u64,
}

impl CertificateExpiry {
    /// Returns `None` if the certificate is malformed.
    pub fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (not_before, not_after) = parse_validity_period(certificate)?;
        let expires_at = u64::try_from(not_after).ok()?;
        let notice = (not_after.abs_diff(not_before) / 4).min(NOTICE_SECONDS_MAX);
        Some(Self { expires_at, overdue_at: expires_at.saturating_sub(notice) })
    }
}

/// Returns a certificate's `notBefore` and `notAfter` times in Unix seconds, or `None` if the certificate is
/// malformed.
fn parse_validity_period(certificate: &CertificateDer<'_>) -> Option<(i64, i64)> {
    // The outer sequence is `Certificate` and the inner one is `TBSCertificate` (RFC 5280, section 4.1).
    let parsed = yasna::parse_der(certificate, |reader| {
        reader.read_sequence(|reader| {
            let validity = reader.next().read_sequence(|reader| {
                let _version = reader.read_optional(|reader| {
                    reader.read_tagged(Tag::context(0), |reader| reader.read_der())
                })?;
                // Skip the serial number, the signature algorithm and the issuer.
                for _skipped_field in 0..3 {
                    reader.next().read_der()?;
                }
                let validity = reader
                    .next()
                    .read_sequence(|reader| Ok((read_time(reader.next())?, read_time(reader.next())?)))?;
                // Skip the remaining fields.
                while reader.read_optional(|reader| reader.read_der())?.is_some() {}
                Ok(validity)
            })?;
            let _algorithm = reader.next().read_der()?;
            let _signature = reader.next().read_der()?;
            Ok(validity)
        })
    });
    parsed.ok()
}

fn read_time(reader: BERReader<'_, '_>) -> ASN1Result<i64> {
    Ok(match reader.lookahead_tag()? {
        TAG_UTCTIME => reader.read_utctime()?.datetime().unix_timestamp(),
        _ => reader.read_generalized_time()?.datetime().unix_timestamp(),
    })
}

/// Returns a certificate's expiry time in Unix seconds, or `None` if the certificate is malformed.
pub fn expires_at(certificate: &CertificateDer<'_>) -> Option<u64> {
    CertificateExpiry::of(certificate).map(|expiry| expiry.expires_at)
}

/// Returns whether the whole certificate can be parsed.
pub fn is_well_formed(certificate: &CertificateDer<'_>) -> bool {
    parse_validity_period(certificate).is_some()
}

/// Returns the name of a certificate's issuer if `mangrove init` has created that CA. This detects mixed-up files, but
/// not forgeries.
pub fn init_ca_name<'a>(certificate: &'a CertificateDer<'_>) -> Option<&'a [u8]> {
    let mut names = certificate.windows(INIT_CA_NAME_PREFIX.len() + INIT_CA_NAME_DIGITS);
    names.find(|name| name.starts_with(INIT_CA_NAME_PREFIX.as_bytes()))
}

/// Returns the host part of `host:port` without IPv6 brackets, or `None` if the address has no port.
pub fn host_from_address(address: &str) -> Option<&str> {
    let (host, _) = address.rsplit_once(':')?;
    Some(host.trim_matches(['[', ']']))
}

/// Returns whether the certificate is valid for `host`, which is a DNS name or an IP address.
pub fn is_valid_for_host(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let (Ok(parsed), Ok(name)) = (ParsedCertificate::try_from(certificate), ServerName::try_from(host))
    else {
        return false;
    };
    verify_server_name(&parsed, &name).is_ok()
}

/// Returns whether a client with the CA certificates in `ca_pem` now accepts a server's chain, apart from its names.
pub fn is_trusted_by(chain: &[CertificateDer<'_>], ca_pem: &[u8]) -> bool {
    let Some((leaf, intermediates)) = chain.split_first() else { return false };
    let Ok(leaf) = ParsedCertificate::try_from(leaf) else { return false };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(ca_pem).map_while(Result::ok));
    let algorithms = crypto_provider().signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&leaf, &roots, intermediates, UnixTime::now(), algorithms)
        .is_ok()
}

/// Returns "has expired" or "is not valid yet" if the certificate is outside its validity period. Returns
/// `None` if the certificate is currently valid or is malformed.
pub fn validity_error(certificate: &CertificateDer<'_>) -> Option<&'static str> {
    let (not_before, not_after) = parse_validity_period(certificate)?;
    let now = i64::try_from(UnixTime::now().as_secs()).ok()?;
    if now > not_after {
        Some("has expired")
    } else if now < not_before {
        Some("is not valid yet")
    } else {
        None
    }
}

/// Returns the time closest to `now` at which all certificates in `chain` are valid, provided that their
/// validity periods overlap. Times are in Unix seconds.
pub fn nearest_valid_time(chain: &[CertificateDer<'_>], now: u64) -> u64 {
    let validity_period = |certificate: &CertificateDer<'_>| {
        let (not_before, not_after) = parse_validity_period(certificate)?;
        let seconds = |time| u64::try_from(time).unwrap_or_default();
        Some((seconds(not_before), seconds(not_after)))
    };
    let (start, end) = chain
        .iter()
        .filter_map(validity_period)
        .fold((0, u64::MAX), |(start, end), (not_before, not_after)| {
            (start.max(not_before), end.min(not_after))
        });
    now.min(end).max(start)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, PKCS_ED25519, date_time_ymd};

    use super::*;

    #[test]
    fn reads_validity_period_and_host_names() {
        let new_certificate = |from_year, until_year| {
            let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
            let mut params = CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
            (params.not_before, params.not_after) =
                (date_time_ymd(from_year, 1, 1), date_time_ymd(until_year, 1, 1));
            params.self_signed(&key).unwrap().der().clone()
        };
        let (expired, not_yet_valid) = (new_certificate(1999, 2000), new_certificate(2998, 2999));
        // 946_684_800 is 2000-01-01 in Unix seconds.
        assert_eq!(
            (expires_at(&expired), validity_error(&expired)),
            (Some(946_684_800), Some("has expired"))
        );
        assert_eq!(validity_error(&not_yet_valid), Some("is not valid yet"));
        assert_eq!(validity_error(&new_certificate(1999, 2999)), None);
        let nearest = |chain: &[CertificateDer<'static>]| nearest_valid_time(chain, 1_800_000_000);
        assert_eq!(nearest(&[new_certificate(1999, 2999)]), 1_800_000_000);
        assert_eq!(nearest(&[expired.clone(), new_certificate(1970, 2999)]), 946_684_800);
        assert_eq!(
            nearest(&[new_certificate(2100, 2999), new_certificate(2200, 2999)]),
            7_258_118_400,
            "the chain becomes valid at the later start time, 2200-01-01"
        );
        assert!(
            is_valid_for_host(&expired, "a.example")
                && !is_valid_for_host(&expired, "b.example")
                && !is_valid_for_host(&expired, "127.0.0.1")
        );
        assert!(is_well_formed(&expired));
        let truncated = CertificateDer::from(expired[..expired.len() - 9].to_vec());
        assert!(!is_well_formed(&truncated) && !is_valid_for_host(&truncated, "a.example"));
        assert_eq!(expires_at(&CertificateDer::from(vec![1, 2, 3])), None);
    }
}
