//! Issues the certificates of relays that are the seeds of other followers.
//!
//! A relay's folder has its certificate, its key and the CAs. It never has the cluster secret.

use super::credentials::Credentials;
use super::folder::Folder;
use super::host::{Host, normalize};
use super::report::Report;

/// The subfolder of the cluster's folder that has a folder for each relay.
pub(super) const RELAYS: &str = "relays";

/// Returns the addresses of the relays that have a certificate in the cluster's folder.
pub(super) fn read_addresses(folder: &Folder<'_>) -> Result<Vec<String>, String> {
    let path = folder.path.join(RELAYS);
    let mut names = Folder::new(&path).subfolders()?;
    names.retain(|name| normalize(name).as_ref() == Some(name) && path.join(name).join("http.crt").exists());
    names.sort_unstable();
    Ok(names)
}

/// Checks that `hosts` can be relays. `member_hosts` are the names in the members' certificates.
pub(super) fn check_hosts(hosts: &[Host], member_hosts: &[String]) -> Result<(), String> {
    for Host { address, zone, .. } in hosts {
        if zone.is_some() {
            return Err(format!("--relays takes no zone: start the relay {address} with --zone"));
        }
        if member_hosts.contains(address) {
            return Err(format!(
                "a relay with a certificate for {address} could pose as a member: use another name of that host"
            ));
        }
    }
    Ok(())
}

/// Gives a relay the cluster's CAs.
pub(super) fn copy_ca(
    address: &str,
    credentials: &Credentials,
    folder: &mut Folder<'_>,
    report: &mut Report,
) -> Result<(), String> {
    if !credentials.copy_ca_to(&format!("{RELAYS}/{address}"), folder)? {
        report.with_own_ca_file.push(address.to_owned());
    }
    Ok(())
}

/// Gives a relay a new certificate. Returns `false` if its certificate is external, or has to be.
pub(super) fn issue_certificate(
    address: &str,
    credentials: &Credentials,
    folder: &mut Folder<'_>,
    report: &mut Report,
) -> Result<bool, String> {
    let hosts = vec![address.to_owned()];
    let is_issued = credentials.issue_certificate(&format!("{RELAYS}/{address}"), "relay", hosts, folder)?;
    if is_issued {
        report.relays.push(address.to_owned());
    }
    Ok(is_issued)
}
