//! `mangrove init --hosts`: writes the credentials and settings of a cluster.
//!
//! The cluster's folder has the CA and the secret. Each subfolder with a settings file belongs to one member. That file
//! is written after the member's credentials, so repeating an interrupted run completes it.

use std::collections::BTreeMap;
use std::path::Path;

use command::error::CliError;
use command::output::{print_stderr, sanitize};
use settings::values::absolute_path;

use super::credentials::{CA_CERTIFICATE, CA_KEY, Credentials, SECRET};
use super::folder::{CLIENT_ENV, Folder, INSTALLED_FOLDER, PUBLIC, SETTINGS};
use super::host::{Host, check_folder_name, parse_hosts};
use super::member_file::MemberFile;
use super::relays;
use super::report::Report;
use crate::formats::shell::shell_quote;

/// The members' settings files, by the names of their folders.
type Members = BTreeMap<String, MemberFile>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Task {
    /// Adds the listed hosts that are new, and renews the certificates of the other listed ones.
    SetUp,
    Renew,
    ReplaceAuthority,
    /// Issues certificates for the listed hosts, which are relays.
    IssueForRelays,
}

pub(super) fn run(task: Task, hosts: &[String], path: &Path) -> Result<(), CliError> {
    let mut folder = Folder::new(path);
    let report = plan(task, hosts, &mut folder)
        .map_err(|reason| CliError::Refused(sanitize(&format!("{reason}; nothing was written"))))?;
    folder.commit().map_err(|reason| {
        CliError::Failed(sanitize(&format!("{reason}; correct that, and repeat the command")))
    })?;
    report.lines(path).iter().for_each(|line| print_stderr(&sanitize(line)));
    Ok(())
}

/// Plans all files.
fn plan(task: Task, hosts: &[String], folder: &mut Folder<'_>) -> Result<Report, String> {
    let mut hosts = parse_hosts(hosts)?;
    check_folder_name(folder.path, &hosts)?;
    if task == Task::IssueForRelays {
        return plan_relays(&hosts, folder);
    }
    let mut members = read_members(&hosts, folder)?;
    if task != Task::SetUp {
        require_members(&hosts, &members, folder)?;
    }
    let is_renewal_of_all = task == Task::Renew && hosts.is_empty();
    if is_renewal_of_all {
        hosts = parse_hosts(&Vec::from_iter(members.keys().cloned()))?;
    }
    let earlier: Vec<String> = members.keys().cloned().collect();
    let mut report = Report::default();
    report.is_new_cluster = earlier.is_empty();
    report.has_new_ca = task == Task::ReplaceAuthority;
    let credentials = if task == Task::ReplaceAuthority {
        Credentials::with_new_authority(folder)?
    } else {
        Credentials::read_or_create(folder, !earlier.is_empty())?
    };
    add_members(&hosts, &mut members, folder)?;
    let member_hosts = certificate_hosts(&members);
    if let Some(relay) = relays::read_addresses(folder)?.iter().find(|relay| member_hosts.contains(relay)) {
        return Err(format!(
            "the relay with a certificate for {relay} could pose as a member: give the member another name of that host"
        ));
    }
    let catalogue = members.values().next().map(MemberFile::catalogue).unwrap_or_default();
    let seeds: Vec<String> = members.values().map(MemberFile::gossip_address).collect();
    let endpoints = members.values().map(MemberFile::endpoint).collect::<Vec<_>>().join(",");
    for (name, member) in &mut members {
        credentials.copy_secret_to(name, folder)?;
        if !credentials.copy_ca_to(name, folder)? {
            report.with_own_ca_file.push(name.clone());
        }
        match hosts.iter().find(|host| host.address == *name) {
            Some(host) => {
                let is_issued = credentials.issue_certificate(
                    name,
                    member.settings.name.as_str(),
                    member.certificate_hosts(name),
                    folder,
                )?;
                let has_new_zone = host.zone.as_ref().is_some_and(|zone| member.set_zone(zone));
                report.add_host(name, earlier.contains(name), is_issued, has_new_zone);
            }
            None if task == Task::SetUp => report.unlisted.push(name.clone()),
            None => {}
        }
        member.set_seeds(&seeds);
        let script = client_env(&endpoints, &catalogue, Path::new(INSTALLED_FOLDER));
        folder.update(&format!("{name}/{CLIENT_ENV}"), script, PUBLIC)?;
        folder.update(&format!("{name}/{SETTINGS}"), member.text.clone(), PUBLIC)?;
    }
    if task == Task::Renew && !report.external.is_empty() && (report.renewed.is_empty() || !is_renewal_of_all)
    {
        return Err(format!(
            "the certificates of {} are from a CA of your own: renew them there",
            report.external.join(", ")
        ));
    }
    for address in relays::read_addresses(folder)? {
        relays::copy_ca(&address, &credentials, folder, &mut report)?;
        if is_renewal_of_all && !relays::issue_certificate(&address, &credentials, folder, &mut report)? {
            report.external.push(address);
        }
    }
    folder.update(CLIENT_ENV, client_env(&endpoints, &catalogue, &absolute_path(folder.path)), PUBLIC)?;
    Ok(report)
}

/// Plans the files of the relays at `hosts`, and changes no others.
fn plan_relays(hosts: &[Host], folder: &mut Folder<'_>) -> Result<Report, String> {
    let members = read_members(&[], folder)?;
    require_members(&[], &members, folder)?;
    relays::check_hosts(hosts, &certificate_hosts(&members))?;
    let credentials = Credentials::read_or_create(folder, /* has_members */ true)?;
    let mut report = Report::default();
    for Host { address, .. } in hosts {
        relays::copy_ca(address, &credentials, folder, &mut report)?;
        if !relays::issue_certificate(address, &credentials, folder, &mut report)? {
            return Err(format!("{address} gets its certificate from a CA of your own: issue it there"));
        }
    }
    Ok(report)
}

/// Returns the names in the certificates of all members, which no relay may have.
fn certificate_hosts(members: &Members) -> Vec<String> {
    members.iter().flat_map(|(name, member)| member.certificate_hosts(name)).collect()
}

/// Checks that the folder has a cluster, and that all `hosts` are its members.
fn require_members(hosts: &[Host], members: &Members, folder: &Folder<'_>) -> Result<(), String> {
    let path = absolute_path(folder.path);
    if members.is_empty() {
        return Err(format!(
            "{} has no cluster: specify the folder in which init has created it",
            path.display()
        ));
    }
    match hosts.iter().find(|host| !members.contains_key(&host.address)) {
        Some(host) => Err(format!("{} is not a member in {}: check its name", host.address, path.display())),
        None => Ok(()),
    }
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
    let earlier = Vec::from_iter(members.values().map(|member| member.settings.clone()));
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
                MemberFile::new(host, uses_ipv6, &earlier, &folder.path.join(name).join(SETTINGS))?,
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
            } else if member.endpoint().eq_ignore_ascii_case(&other.endpoint()) {
                "would advertise the same URL: begin http_names with each member's own name"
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

/// Returns a shell script that gives commands an admin's access.
fn client_env(endpoints: &str, catalogue: &str, folder: &Path) -> String {
    let endpoints = shell_quote(endpoints);
    let catalogue = shell_quote(catalogue);
    let fallback = shell_quote(folder.join(CLIENT_ENV));
    format!(
        r#"# Source this file to give the mangrove commands the access of an admin.
# `mangrove init --hosts` rewrites it. Keep quotes out of the first line, which a shell runs after a byte-order mark.
# Each line ends in a comment, so that Windows line ends do no harm.
# bash and zsh find this file wherever it is. Other shells need its path on the next line.
mangrove_path={fallback} #
if [ -n "${{ZSH_VERSION-}}" ]; then mangrove_path=$0; fi #
mangrove_path=$(CDPATH= cd -- "$(dirname -- "${{BASH_SOURCE:-$mangrove_path}}")" >/dev/null && pwd) || return #
export MANGROVE_ENDPOINTS={endpoints} #
export MANGROVE_CA="$mangrove_path/{CA_CERTIFICATE}" #
export MANGROVE_TOKEN_FILE="$mangrove_path/{SECRET}" #
export MANGROVE_ACCESS_CATALOGUE={catalogue} #
unset mangrove_path #
"#
    )
}
