//! `mangrove init --hosts`: writes the credentials and settings of a cluster.
//!
//! The cluster's folder has the CA and the secret. Each subfolder with a settings file belongs to one member. That file
//! is written after the member's credentials, so repeating an interrupted run completes it.

use std::collections::BTreeMap;
use std::path::Path;

use command::error::CliError;
use command::output::{print_stderr, sanitize};
use settings::values::absolute_path;
use transport::secret::{Secret, Secrets};

use super::authority::{Authority, CERTIFICATE_DAYS};
use super::folder::{Folder, PRIVATE, PUBLIC};
use super::host::{Host, parse_hosts};
use super::member_file::MemberFile;
use crate::formats::pem;
use crate::formats::shell::shell_quote;

const SECRET: &str = "secret";
const CA_KEY: &str = "ca.key";
const CA_CERTIFICATE: &str = "ca.crt";
const CLIENT_ENV: &str = "client.env";
const SETTINGS: &str = "mangrove.toml";

/// The systemd unit expects a member's folder here.
const INSTALLED_FOLDER: &str = "/etc/mangrove/node";

/// The members' settings files, by the names of their folders.
type Members = BTreeMap<String, MemberFile>;

pub(super) fn run(hosts: &[String], path: &Path) -> Result<(), CliError> {
    let mut folder = Folder::new(path);
    let report = parse_hosts(hosts)
        .and_then(|hosts| plan(&hosts, &mut folder))
        .map_err(|reason| CliError::Refused(sanitize(&format!("{reason}; nothing was written"))))?;
    folder.commit().map_err(|reason| {
        CliError::Failed(sanitize(&format!("{reason}; correct that, and repeat the command")))
    })?;
    report.iter().for_each(|line| print_stderr(&sanitize(line)));
    Ok(())
}

/// Plans all files, and returns the lines that tell the user what to do next.
fn plan(hosts: &[Host], folder: &mut Folder<'_>) -> Result<Vec<String>, String> {
    let mut members = read_members(hosts, folder)?;
    let report = describe_changes(hosts, &members, folder.path);
    let credentials = Credentials::read_or_create(folder, !members.is_empty())?;
    add_members(hosts, &mut members, folder)?;
    let seeds: Vec<String> = members.values().map(MemberFile::gossip_address).collect();
    let endpoints = members.values().map(MemberFile::endpoint).collect::<Vec<_>>().join(",");
    for (name, member) in &mut members {
        credentials.copy_to(name, folder)?;
        if let Some(host) = hosts.iter().find(|host| host.address == *name) {
            credentials.issue_certificate(host, member, folder)?;
            if let Some(zone) = &host.zone {
                member.set("zone", &zone.as_str().into());
            }
        }
        member.set_seeds(&seeds);
        folder.update(
            &format!("{name}/{CLIENT_ENV}"),
            client_env(&endpoints, Path::new(INSTALLED_FOLDER)),
            PUBLIC,
        )?;
        folder.update(&format!("{name}/{SETTINGS}"), member.text.clone(), PUBLIC)?;
    }
    folder.update(CLIENT_ENV, client_env(&endpoints, &absolute_path(folder.path)), PUBLIC)?;
    Ok(report)
}

fn read_members(hosts: &[Host], folder: &Folder<'_>) -> Result<Members, String> {
    let mut members = Members::new();
    for name in folder.subfolders()? {
        let file = format!("{name}/{SETTINGS}");
        if let Some(text) = folder.read(&file)? {
            let member = MemberFile::parse(text, &folder.path.join(&file))?;
            if member.settings.join.is_empty() {
                return Err(
                    folder.describe(&file, "lacks the setting join, and may be truncated: restore it")
                );
            }
            // Commands would otherwise send the admin's token in plain text.
            if !member.endpoint().starts_with("https://") {
                return Err(
                    folder.describe(&file, "does not turn HTTPS on, and may be truncated: restore it")
                );
            }
            members.insert(name, member);
        } else if folder.path.join(&name).join("http.crt").exists()
            && !hosts.iter().any(|host| host.address == name)
        {
            // Without this member among their seeds, the others could found a second cluster.
            return Err(
                folder.describe(&file, "is missing: restore it, list that host, or delete its folder")
            );
        }
    }
    Ok(members)
}

/// Adds the hosts that are new, and checks that all members can form one cluster.
fn add_members(hosts: &[Host], members: &mut Members, folder: &Folder<'_>) -> Result<(), String> {
    let uses_ipv6 = hosts.iter().filter_map(Host::ip).any(|ip| ip.is_ipv6())
        || members.values().any(|member| member.settings.gossip.is_ipv6());
    for host in hosts {
        let name = &host.address;
        if [SECRET, CA_KEY, CA_CERTIFICATE, CLIENT_ENV].contains(&name.as_str()) {
            return Err(format!(
                "{name} is the name of one of the cluster's files: use another name of that host"
            ));
        }
        if !members.contains_key(name) {
            members.insert(
                name.clone(),
                MemberFile::new(host, uses_ipv6, &folder.path.join(name).join(SETTINGS))?,
            );
        }
    }
    for (index, (name, member)) in members.iter().enumerate() {
        for (other_name, other) in members.iter().take(index) {
            let (gossip, other_gossip) = (member.settings.gossip, other.settings.gossip);
            let problem = if gossip.ip().is_loopback() != other_gossip.ip().is_loopback() {
                "cannot reach each other, because only one of them has a loopback address"
            } else if gossip.is_ipv6() != other_gossip.is_ipv6() {
                "cannot reach each other, because only one of them listens on IPv6: see the setting gossip"
            } else if member.gossip_address() == other.gossip_address()
                || (gossip.ip().is_loopback() && gossip == other_gossip)
            {
                "have the same address"
            } else if member.settings.name == other.settings.name {
                "would have the same node name"
            } else {
                continue;
            };
            return Err(format!("{other_name} and {name} {problem}"));
        }
    }
    Ok(())
}

/// What all members of the cluster have in common.
struct Credentials {
    secret: String,
    authority: Authority,
    ca_pem: String,
}

impl Credentials {
    fn read_or_create(folder: &mut Folder<'_>, has_members: bool) -> Result<Self, String> {
        let has_ca = folder.read(CA_CERTIFICATE)?.is_some();
        let mut obtain = |name: &str, mode: u32, generate: &dyn Fn() -> Result<String, rcgen::Error>| {
            if let Some(text) = folder.read(name)? {
                return Ok(text);
            }
            if has_members || has_ca {
                return Err(
                    folder.describe(name, "is missing: restore it, or choose a new folder for a new cluster")
                );
            }
            let text = generate().map_err(|error| format!("{name} cannot be generated: {error}"))?;
            folder.create(name, text.clone(), mode);
            Ok(text)
        };
        let secret = obtain(SECRET, PRIVATE, &|| Ok(Secret::random().encode() + "\n"))?;
        let key = obtain(CA_KEY, PRIVATE, &|| Ok(Authority::generate()?.key_pem()))?;
        let Some(authority) = Authority::from_key_pem(&key) else {
            return Err(folder.describe(CA_KEY, "has no valid private key: restore it"));
        };
        let ca_pem = obtain(CA_CERTIFICATE, PUBLIC, &|| authority.certificate_pem())?;
        if !authority.is_named_in(&ca_pem) {
            return Err(folder
                .describe(CA_CERTIFICATE, "is not the certificate that init made for ca.key: restore both"));
        }
        Secrets::parse(&secret)
            .map_err(|error| folder.describe(SECRET, &format!("cannot be used: {error}")))?;
        Ok(Self { secret, authority, ca_pem: pem::public_part(ca_pem.as_bytes()) })
    }

    fn copy_to(&self, member: &str, folder: &mut Folder<'_>) -> Result<(), String> {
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
        folder.update(&format!("{member}/{CA_CERTIFICATE}"), self.ca_pem.clone(), PUBLIC)
    }

    fn issue_certificate(
        &self,
        host: &Host,
        member: &MemberFile,
        folder: &mut Folder<'_>,
    ) -> Result<(), String> {
        let file = format!("{}/http.crt", host.address);
        if folder.read(&file)?.is_some_and(|old| !self.authority.is_named_in(&old)) {
            return Err(
                folder.describe(&file, "is not from this cluster's CA: remove it, or leave the host out")
            );
        }
        let issued = self.authority.issue(member.settings.name.as_str(), member.certificate_hosts(host));
        let issued = issued.map_err(|error| folder.describe(&file, &format!("cannot be issued: {error}")))?;
        folder.update(&format!("{}/http.key", host.address), issued.key, PRIVATE)?;
        folder.update(&file, issued.certificate, PUBLIC)
    }
}

/// Returns a shell script that gives commands an admin's access.
fn client_env(endpoints: &str, folder: &Path) -> String {
    let (endpoints, fallback) = (shell_quote(endpoints), shell_quote(folder.join(CLIENT_ENV)));
    format!(
        r#"# Source this file to give the mangrove commands an admin's access. `mangrove init --hosts` rewrites it.
# bash and zsh find it wherever it is. Other shells need its path on the next line.
mangrove_path={fallback}
if [ -n "${{ZSH_VERSION-}}" ]; then mangrove_path=$0; fi
mangrove_path=$(CDPATH= cd -- "$(dirname -- "${{BASH_SOURCE:-$mangrove_path}}")" >/dev/null && pwd) || return
export MANGROVE_ENDPOINTS={endpoints}
export MANGROVE_CA="$mangrove_path/{CA_CERTIFICATE}"
export MANGROVE_TOKEN_FILE="$mangrove_path/{SECRET}"
unset mangrove_path
"#
    )
}

fn describe_changes(hosts: &[Host], existing: &Members, path: &Path) -> Vec<String> {
    let quote = |name: &str| shell_quote(path.join(name));
    let (renewed, added): (Vec<&str>, Vec<&str>) =
        hosts.iter().map(|host| host.address.as_str()).partition(|name| existing.contains_key(*name));
    let mut lines = Vec::new();
    if !renewed.is_empty() {
        lines.push(format!("renewed the certificates of {} for {CERTIFICATE_DAYS} days", renewed.join(", ")));
        lines.push(
            "copy http.crt and http.key to each host; under systemd, then run: systemctl reload mangrove"
                .into(),
        );
    }
    if let Some(first) = added.first() {
        lines.push(format!(
            "wrote folders for {} in {}; keep it private, and back it up",
            added.join(", "),
            path.display()
        ));
        if !existing.is_empty() {
            lines.push(format!(
                "first copy the updated {SETTINGS} to the earlier members, or they will found a second cluster if they all lose their disks"
            ));
        }
        lines.extend([
            "copy each folder to its host, and start the member there in one of these ways:".into(),
            format!("  mangrove serve --config {}", quote(&format!("{first}/{SETTINGS}"))),
            format!("  systemctl enable --now mangrove, with the files in {INSTALLED_FOLDER}"),
            format!("once all of them run: . {} && mangrove status --wait 1m", quote(CLIENT_ENV)),
        ]);
    }
    lines
}
