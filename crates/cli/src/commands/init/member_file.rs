//! Writes and updates a member's settings file. An update keeps the operator's comments and other settings.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use serde_json::{Value, json};
use settings::{DEFAULT_GOSSIP_PORT, DEFAULT_HTTP_PORT, FoundingPolicy, NodeName, Settings};
use toml::de::DeTable;
use transport::certificate::host_from_address;

use super::host::{Host, normalize};

pub(super) struct MemberFile {
    pub text: String,
    /// The settings before any update.
    pub settings: Settings,
}

impl MemberFile {
    /// The new member gets the shared settings and the Redis port that are most common among the `earlier` members.
    pub fn new(host: &Host, uses_ipv6: bool, earlier: &[Settings], path: &Path) -> Result<Self, String> {
        // Behind NAT, a machine cannot bind the address at which others reach it.
        let any: IpAddr = if uses_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        let ip = host.ip().filter(IpAddr::is_loopback).unwrap_or(any);
        let (http, gossip) =
            (SocketAddr::new(ip, DEFAULT_HTTP_PORT), SocketAddr::new(ip, DEFAULT_GOSSIP_PORT));
        let Host { address, node_name, .. } = host;
        let text = format!(
            r#"# `mangrove init -` explains all settings. `mangrove init --hosts` updates `join`, and keeps your other changes.
name = "{node_name}"
http = "{http}"
gossip = "{gossip}"
advertise = "{address}"
join = []
found = "only-seed"
followers_max = 256
catalogue_prefix = "services/"
require_token = true
secret_file = "$CONFIG_DIR/secret"
http_cert = "$CONFIG_DIR/http.crt"
http_key = "$CONFIG_DIR/http.key"
# The systemd unit overrides this with /var/lib/mangrove.
data_dir = "$CONFIG_DIR/data"
"#
        );
        let mut member = Self::parse(text, path)?;
        let earlier_values = Vec::from_iter(earlier.iter().map(Settings::shared_values));
        // A member that listens on all addresses does not start without tokens.
        for (key, own) in member.settings.shared_values().iter().filter(|(key, _)| *key != "require_token") {
            if let Some(value) = most_common(earlier_values.iter().filter_map(|values| values.get(key)))
                && value != own
            {
                member.set(key, &json!(value));
            }
        }
        // A Redis port that serves only local programs stays local.
        let redis_addresses = earlier.iter().map(|settings| {
            let is_local = |redis: &SocketAddr| redis.ip().is_loopback() && !settings.http.ip().is_loopback();
            settings
                .redis
                .map(|redis| if is_local(&redis) { redis } else { SocketAddr::new(ip, redis.port()) })
        });
        if let Some(redis) = most_common(redis_addresses).flatten() {
            member.set("redis", &json!(redis.to_string()));
        }
        Self::parse(member.text, path)
    }

    pub fn parse(text: String, path: &Path) -> Result<Self, String> {
        Ok(Self { settings: settings::parse_file_text(&text, path).map_err(|error| error.0)?, text })
    }

    pub fn gossip_address(&self) -> String {
        self.settings.advertised_gossip_address(self.settings.gossip)
    }

    pub fn endpoint(&self) -> String {
        self.settings.advertised_http_address(self.settings.http, self.settings.gossip)
    }

    /// Returns the setting `catalogue_prefix` as a flag would have it.
    pub fn catalogue(&self) -> String {
        let prefixes = self.settings.catalogue_prefix.iter();
        let prefixes = prefixes
            .map(|prefix| if prefix.is_empty() { "*".to_owned() } else { model::prefix_to_percent(prefix) });
        prefixes.collect::<Vec<_>>().join(",")
    }

    /// Returns the names and addresses under which clients may reach the member.
    pub fn certificate_hosts(&self, address: &str) -> Vec<String> {
        let endpoint = self.endpoint();
        let mut hosts = BTreeSet::from([address, "localhost", "127.0.0.1", "::1"]);
        hosts.extend(host_from_address(endpoint.trim_start_matches("https://")));
        hosts.extend(self.settings.http_names.iter().map(String::as_str).filter(|name| *name != "*"));
        let normalized = hosts.into_iter().map(|name| normalize(name).unwrap_or_else(|| name.to_owned()));
        Vec::from_iter(normalized.collect::<BTreeSet<_>>())
    }

    /// Returns whether the member had another zone, or none.
    pub fn set_zone(&mut self, zone: &NodeName) -> bool {
        self.set("zone", &zone.as_str().into());
        self.settings.zone.as_ref() != Some(zone)
    }

    /// Lists all members as seeds. A node then founds a cluster only if all of them report that they have none.
    pub fn set_seeds(&mut self, seeds: &[String]) {
        self.set("join", &json!(seeds));
        if matches!(self.settings.found, FoundingPolicy::Together | FoundingPolicy::OnlySeed) {
            self.set("found", &json!(if seeds.len() == 1 { "only-seed" } else { "together" }));
        }
    }

    /// Sets a key to a string or a list of strings, for which JSON is valid TOML.
    fn set(&mut self, key: &str, value: &Value) {
        let span = DeTable::parse(&self.text).ok().and_then(|table| Some(table.get_ref().get(key)?.span()));
        let value = value.to_string().replace("\",\"", "\", \"");
        match span {
            Some(span) => self.text.replace_range(span, &value),
            None => self.text = format!("{}\n{key} = {value}\n", self.text.trim_end()),
        }
    }
}

fn most_common<T: PartialEq>(values: impl Iterator<Item = T> + Clone) -> Option<T> {
    values.clone().max_by_key(|value| values.clone().filter(|other| other == value).count())
}
