//! Reads, creates and distributes the secret, the CA and the members' certificates.
//!
//! A certificate is *external* if it does not come from a CA of `init`. No file with such a certificate is changed.

use rustls::pki_types::CertificateDer;
use transport::certificate::{init_ca_name, is_well_formed};
use transport::secret::{Secret, Secrets};

use super::authority::{Authority, outlasts_new_certificate};
use super::folder::{Folder, PRIVATE, PUBLIC};
use crate::formats::pem;

pub(super) const SECRET: &str = "secret";
pub(super) const CA_KEY: &str = "ca.key";
pub(super) const CA_CERTIFICATE: &str = "ca.crt";

const NEW_CA_ADVICE: &str =
    "give the cluster a new CA with --new-ca (docs/operate/credentials.md#replace-the-ca)";

/// What all members of the cluster have in common.
pub(super) struct Credentials {
    secret: String,
    /// `None` if all CAs are external.
    authority: Option<Authority>,
    /// The CAs that clients trust.
    ca_certificates: Vec<CertificateDer<'static>>,
}

fn is_external(certificate: &CertificateDer<'_>) -> bool {
    is_well_formed(certificate) && init_ca_name(certificate).is_none()
}

fn read_certificates(
    folder: &Folder<'_>,
    name: &str,
) -> Result<Option<Vec<CertificateDer<'static>>>, String> {
    Ok(folder.read(name)?.map(|text| pem::certificates(text.as_bytes())))
}

fn describe_missing(folder: &Folder<'_>, name: &str) -> String {
    folder.describe(
        name,
        "is missing: restore it from a backup or a member, or choose a new folder for a new cluster",
    )
}

fn describe_generation_error(error: rcgen::Error) -> String {
    format!("a CA cannot be generated: {error}")
}

impl Credentials {
    pub fn read_or_create(folder: &mut Folder<'_>, has_members: bool) -> Result<Self, String> {
        let certificates = read_certificates(folder, CA_CERTIFICATE)?;
        let are_all_external =
            certificates.as_ref().is_some_and(|all| !all.is_empty() && all.iter().all(is_external));
        let is_new = !has_members && (certificates.is_none() || are_all_external);
        let secret = read_or_create_secret(folder, is_new)?;
        match certificates {
            Some(ca_certificates) if are_all_external => {
                Ok(Self { secret, authority: None, ca_certificates })
            }
            Some(ca_certificates) => {
                let authority = read_authority(folder, &ca_certificates)?;
                Ok(Self { secret, authority: Some(authority), ca_certificates })
            }
            None if is_new => {
                // An interrupted run may have left the key.
                let authority = match read_key(folder)? {
                    Some(authority) => authority,
                    None => {
                        let authority = Authority::generate().map_err(describe_generation_error)?;
                        folder.create(CA_KEY, authority.key_pem(), PRIVATE);
                        authority
                    }
                };
                let ca_pem = authority.certificate_pem().map_err(describe_generation_error)?;
                let ca_certificates = pem::certificates(ca_pem.as_bytes());
                folder.create(CA_CERTIFICATE, ca_pem, PUBLIC);
                Ok(Self { secret, authority: Some(authority), ca_certificates })
            }
            None => Err(describe_missing(folder, CA_CERTIFICATE)),
        }
    }

    /// Replaces the CA's key, and puts its certificate before those that clients trust so far.
    pub fn with_new_authority(folder: &mut Folder<'_>) -> Result<Self, String> {
        let secret = read_or_create_secret(folder, /* may_create */ false)?;
        let previous = read_certificates(folder, CA_CERTIFICATE)?
            .ok_or_else(|| describe_missing(folder, CA_CERTIFICATE))?;
        if previous.iter().all(|certificate| init_ca_name(certificate).is_none()) {
            return Err(
                folder.describe(CA_CERTIFICATE, "has no CA that init has made, so there is none to replace")
            );
        }
        let authority = Authority::generate().map_err(describe_generation_error)?;
        let ca_pem = authority.certificate_pem().map_err(describe_generation_error)?
            + &pem::encode_certificates(&previous);
        let ca_certificates = pem::certificates(ca_pem.as_bytes());
        // With the certificate first, an interruption leaves the previous key usable.
        folder.update(CA_CERTIFICATE, ca_pem, PUBLIC)?;
        folder.update(CA_KEY, authority.key_pem(), PRIVATE)?;
        Ok(Self { secret, authority: Some(authority), ca_certificates })
    }

    pub fn copy_secret_to(&self, member: &str, folder: &mut Folder<'_>) -> Result<(), String> {
        let file = format!("{member}/{SECRET}");
        match folder.read(&file)? {
            None => folder.create(&file, self.secret.clone(), PRIVATE),
            Some(secret) if Secrets::parse(&secret) == Secrets::parse(&self.secret) => {}
            // Either of them may be the result of a rotation.
            Some(_) => {
                let other = folder.path.join(SECRET);
                let problem = format!(
                    "differs from {}: copy the one that the members use over the other",
                    other.display()
                );
                return Err(folder.describe(&file, &problem));
            }
        }
        Ok(())
    }

    /// Updates a member's CA file, unless it would lose an external CA. Returns whether it has all of the cluster's CAs.
    pub fn copy_ca_to(&self, member: &str, folder: &mut Folder<'_>) -> Result<bool, String> {
        let file = format!("{member}/{CA_CERTIFICATE}");
        let own = read_certificates(folder, &file)?.unwrap_or_default();
        if own
            .iter()
            .any(|certificate| is_external(certificate) && !self.ca_certificates.contains(certificate))
        {
            return Ok(self.ca_certificates.iter().all(|certificate| own.contains(certificate)));
        }
        if own != self.ca_certificates {
            folder.update(&file, pem::encode_certificates(&self.ca_certificates), PUBLIC)?;
        }
        Ok(true)
    }

    /// Writes a new certificate for `hosts` into a node's subfolder. Returns `false` if its certificate is external, or has to be.
    pub fn issue_certificate(
        &self,
        subfolder: &str,
        common_name: &str,
        hosts: Vec<String>,
        folder: &mut Folder<'_>,
    ) -> Result<bool, String> {
        let Some(authority) = &self.authority else { return Ok(false) };
        let file = format!("{subfolder}/http.crt");
        match read_certificates(folder, &file)?.as_deref() {
            None => {}
            Some([old, ..]) if is_external(old) => return Ok(false),
            Some([old, ..]) if self.lists_issuer_of(old) => {}
            Some(_) => {
                return Err(
                    folder.describe(&file, "is not from this cluster's CA: remove it, or leave the host out")
                );
            }
        }
        let issued = authority.issue(common_name, hosts);
        let issued = issued.map_err(|error| folder.describe(&file, &format!("cannot be issued: {error}")))?;
        folder.update(&format!("{subfolder}/http.key"), issued.key, PRIVATE)?;
        folder.update(&file, issued.certificate, PUBLIC)?;
        Ok(true)
    }

    fn lists_issuer_of(&self, certificate: &CertificateDer<'_>) -> bool {
        init_ca_name(certificate)
            .is_some_and(|name| self.ca_certificates.iter().any(|ca| init_ca_name(ca) == Some(name)))
    }
}

fn read_or_create_secret(folder: &mut Folder<'_>, may_create: bool) -> Result<String, String> {
    match folder.read(SECRET)? {
        Some(secret) => match Secrets::parse(&secret) {
            Ok(_) => Ok(secret),
            Err(error) => Err(folder.describe(SECRET, &format!("cannot be used: {error}"))),
        },
        None if may_create => {
            let secret = Secret::random().encode() + "\n";
            folder.create(SECRET, secret.clone(), PRIVATE);
            Ok(secret)
        }
        None => Err(describe_missing(folder, SECRET)),
    }
}

fn read_key(folder: &Folder<'_>) -> Result<Option<Authority>, String> {
    let Some(key) = folder.read(CA_KEY)? else { return Ok(None) };
    match Authority::from_key_pem(&key) {
        None => {
            Err(folder.describe(CA_KEY, &format!("has no valid private key: restore it, or {NEW_CA_ADVICE}")))
        }
        authority => Ok(authority),
    }
}

/// Reads the CA's key, and checks that clients with `ca_certificates` will accept the certificates that it signs.
fn read_authority(folder: &Folder<'_>, ca_certificates: &[CertificateDer<'_>]) -> Result<Authority, String> {
    let Some(authority) = read_key(folder)? else {
        return Err(folder.describe(CA_KEY, &format!("is missing: restore it, or {NEW_CA_ADVICE}")));
    };
    let own: Vec<_> =
        ca_certificates.iter().filter(|certificate| authority.has_issued(certificate)).collect();
    if own.is_empty() {
        return Err(
            folder.describe(CA_CERTIFICATE, "is not the certificate that init made for ca.key: restore both")
        );
    }
    if !own.into_iter().any(outlasts_new_certificate) {
        let problem = format!(
            "has expired, or expires before a new certificate would: check this machine's clock, or {NEW_CA_ADVICE}"
        );
        return Err(folder.describe(CA_CERTIFICATE, &problem));
    }
    Ok(authority)
}
