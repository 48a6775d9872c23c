//! Tells the operator what `init` has changed in a cluster's folder, and what to do next.

use std::path::Path;

use settings::values::absolute_path;

use super::authority::CERTIFICATE_DAYS;
use super::credentials::CA_CERTIFICATE;
use super::folder::{CLIENT_ENV, INSTALLED_FOLDER, SETTINGS};
use super::relays::RELAYS;
use crate::formats::shell::shell_quote;

/// Each list has the names of members or relays.
#[derive(Default)]
pub(super) struct Report {
    pub is_new_cluster: bool,
    pub has_new_ca: bool,
    added: Vec<String>,
    /// The added members for which `init` could issue no certificate.
    without_certificate: Vec<String>,
    pub renewed: Vec<String>,
    /// The listed members that keep an external certificate.
    pub external: Vec<String>,
    with_new_zone: Vec<String>,
    pub unlisted: Vec<String>,
    /// The relays that have got a new certificate.
    pub relays: Vec<String>,
    /// The members whose CA file was left alone, and lacks one of the cluster's CAs.
    pub with_own_ca_file: Vec<String>,
}

impl Report {
    /// Records what has happened to a listed host.
    pub fn add_host(&mut self, name: &str, was_member: bool, is_issued: bool, has_new_zone: bool) {
        for (list, is_included) in [
            (&mut self.added, !was_member),
            (&mut self.without_certificate, !was_member && !is_issued),
            (&mut self.renewed, was_member && is_issued),
            (&mut self.external, was_member && !is_issued),
            (&mut self.with_new_zone, was_member && has_new_zone),
        ] {
            list.extend(is_included.then(|| name.to_owned()));
        }
    }

    pub fn lines(&self, path: &Path) -> Vec<String> {
        let mut lines = Vec::new();
        if self.is_new_cluster {
            let path = absolute_path(path);
            lines.push(format!(
                "{} had no cluster, so this is a new one, whose files do not fit the members of any other",
                path.display()
            ));
        }
        if self.has_new_ca {
            lines.push(format!(
                "made a new CA; {} lists it first, and then the previous ones",
                path.join(CA_CERTIFICATE).display()
            ));
            lines.push(format!(
                "give that file to all members and clients, and replace the access files; only then run: mangrove init --renew {}",
                shell_quote(path)
            ));
        }
        if let Some(names) = join(&self.renewed) {
            lines.push(format!("renewed the certificates of {names} for {CERTIFICATE_DAYS} days"));
            lines.push(
                "copy http.crt and http.key to each host; under systemd, then run: systemctl reload mangrove"
                    .into(),
            );
        }
        if let Some(names) = join(&self.relays) {
            lines.push(format!("issued certificates for the relays {names} for {CERTIFICATE_DAYS} days"));
            lines.push(format!(
                "copy each folder in {} to its relay, which needs --http-cert http.crt --http-key http.key",
                path.join(RELAYS).display()
            ));
        }
        if let Some(names) = join(&self.external) {
            lines.push(format!(
                "left the certificates of {names} alone, because they are from a CA of your own"
            ));
        }
        if let Some(names) = join(&self.with_own_ca_file) {
            lines.push(format!(
                "left the {CA_CERTIFICATE} of {names} alone, although it lacks a CA of {}: add that one if any member uses it",
                path.join(CA_CERTIFICATE).display()
            ));
        }
        if let Some(names) = join(&self.with_new_zone) {
            lines.push(format!(
                "changed the zone of {names}: copy {SETTINGS} too, and restart one member at a time"
            ));
        }
        if let Some(names) = join(&self.unlisted) {
            lines.push(format!(
                "kept {names} among the seeds and in {CLIENT_ENV}; after removing a member, delete its folder and run init again"
            ));
        }
        lines.extend(self.describe_added(path));
        lines
    }

    fn describe_added(&self, path: &Path) -> Vec<String> {
        let Some(first) = self.added.first() else { return Vec::new() };
        let mut lines = vec![format!(
            "wrote folders for {} in {}; keep it private, and back it up",
            self.added.join(", "),
            path.display()
        )];
        if let Some(names) = join(&self.without_certificate) {
            lines.push(format!("the folders of {names} need http.crt and http.key from your own CA"));
        }
        if !self.is_new_cluster {
            lines.push(format!(
                "first copy the updated {SETTINGS} to the earlier members, or they will found a second cluster if they all lose their disks"
            ));
        }
        lines.extend([
            "copy each folder to its host, and start the member there in one of these ways:".into(),
            format!("  mangrove serve --config {}", shell_quote(path.join(first).join(SETTINGS))),
            format!("  systemctl enable --now mangrove, with the files in {INSTALLED_FOLDER}"),
            format!(
                "once all of them run: . {} && mangrove status --wait 1m",
                shell_quote(path.join(CLIENT_ENV))
            ),
        ]);
        lines
    }
}

fn join(names: &[String]) -> Option<String> {
    (!names.is_empty()).then(|| names.join(", "))
}
