//! Parses and checks the value of `init --hosts`.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use rustls::pki_types::DnsName;
use settings::NodeName;

const HOSTS_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct Host {
    /// The DNS name in lower case, or the IP address in canonical form. It also names the host's folder.
    pub address: String,
    pub node_name: NodeName,
    pub zone: Option<NodeName>,
}

impl Host {
    /// Parses `HOST` or `HOST=ZONE`.
    fn parse(text: &str) -> Result<Self, String> {
        let (host, zone) = text.split_once('=').map_or((text, None), |(host, zone)| (host, Some(zone)));
        let invalid_host = || {
            format!(
                "{host:?} is not a host: give a DNS name or an IP address without a port, like a.example or 10.0.0.1"
            )
        };
        let parse_zone = |zone: &str| {
            NodeName::new(zone).ok_or_else(|| {
                format!("{zone:?} is not a zone: use 1 to 63 letters, digits, '.', '_' and '-', like {host}=eu-west")
            })
        };
        let address = normalize(host).ok_or_else(invalid_host)?;
        // A DNS name may be too long for a node, or look like a node ID. A leading '-' would look like a flag.
        let node_name = NodeName::new(address.replace(':', "-").trim_start_matches('-'))
            .or_else(|| NodeName::new(address.split('.').next()?))
            .or_else(|| NodeName::new(&format!("host-{address:.16}")))
            .ok_or_else(invalid_host)?;
        Ok(Self { address, node_name, zone: zone.map(parse_zone).transpose()? })
    }

    pub fn ip(&self) -> Option<IpAddr> {
        if self.address == "localhost" { Some(Ipv4Addr::LOCALHOST.into()) } else { self.address.parse().ok() }
    }
}

pub(super) fn normalize(host: &str) -> Option<String> {
    let unbracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    if let Ok(ip) = unbracketed.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        return (!ip.is_unspecified() && !ip.is_multicast() && ip != Ipv4Addr::BROADCAST)
            .then(|| ip.to_string());
    }
    DnsName::try_from(host).ok()?;
    Some(host.trim_end_matches('.').to_ascii_lowercase())
}

pub(super) fn parse_hosts(arguments: &[String]) -> Result<Vec<Host>, String> {
    if arguments.len() > HOSTS_MAX {
        return Err(format!(
            "init takes at most {HOSTS_MAX} hosts: make the others followers, or list further relays in another run"
        ));
    }
    let mut hosts: Vec<Host> = Vec::new();
    for argument in arguments {
        let host = Host::parse(argument.trim())?;
        if hosts.iter().any(|earlier| earlier.address == host.address) {
            return Err(format!("{} is listed twice", host.address));
        }
        hosts.push(host);
    }
    Ok(hosts)
}

/// Refuses a new folder whose name looks like another of the `hosts`, as after a space in place of a comma.
pub(super) fn check_folder_name(path: &Path, hosts: &[Host]) -> Result<(), String> {
    let Some(name) = path.to_str().and_then(|text| Host::parse(text).ok()).filter(|_| !path.exists()) else {
        return Ok(());
    };
    let is_similar = hosts.iter().any(|host| {
        name.ip().is_some()
            || top_level_domain(&name).is_some_and(|domain| top_level_domain(host) == Some(domain))
    });
    if !is_similar {
        return Ok(());
    }
    Err(format!(
        "{0} looks like a host: separate hosts with commas, or write ./{0} for a folder",
        path.display()
    ))
}

fn top_level_domain(host: &Host) -> Option<&str> {
    Some(host.address.rsplit_once('.')?.1)
}
