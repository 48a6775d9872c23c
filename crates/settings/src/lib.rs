//! The settings of a node. Flags override `MANGROVE_*` variables, which override the TOML file, which
//! overrides the defaults.
//!
//! The `table` module defines every setting once. The fields, defaults, flags, variables, TOML keys, help and
//! documentation are generated from that table. The `layers` module collects the values and records their
//! sources. The `syntax` and `values` modules parse the values, and `validation` checks that they are
//! consistent. Each error is one sentence that explains how to fix the setting.

#[macro_use]
mod define;
mod layers;
mod memory;
pub mod setting;
mod shared;
mod syntax;
pub mod table;
#[cfg(test)]
mod tests;
mod validation;
pub mod values;

use std::net::SocketAddr;

use http_api::AllowedHosts;
use thiserror::Error;
use transport::certificate::host_from_address;

pub use credentials::{AccessFile, FollowerDefaults, read_small_file};

pub use self::layers::{LoadedSettings, SettingFlags, load};
pub use self::layers::{load_http_settings, parse_file_text};
pub use self::table::Settings;
pub use self::values::NodeName;

/// The default HTTP port.
pub const DEFAULT_HTTP_PORT: u16 = 7710;

/// The default gossip port, used for both UDP heartbeats and TCP frames.
pub const DEFAULT_GOSSIP_PORT: u16 = 7711;

/// The upper bound of the `value_bytes_max` setting.
pub const VALUE_BYTES_LIMIT: u64 = 16 * 1024 * 1024;

/// Controls when a node that has seeds may create a new cluster instead of joining one. This is the value of
/// the `found` setting (as in "to found a cluster").
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FoundingPolicy {
    /// The node never creates a cluster, and waits until a member admits it. This is the default.
    Off,
    /// The node joins if a seed appears to belong to a cluster. Otherwise it creates one, even if no seed is
    /// reachable.
    On,
    /// The node creates a cluster once all seeds have responded that they have no cluster either.
    Together,
    /// Like `On` if the node is its own only seed, and like `Off` otherwise.
    OnlySeed,
}

/// The point at which a write becomes durable, relative to its acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The write is durable before it is acknowledged. This is the default.
    Fsync,
    /// The write is durable within about a second of being acknowledged. A crash of the process or the
    /// machine can lose recently acknowledged writes that only this node had.
    Interval,
}

/// The members that a write involves if it names no `w`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// A majority, while there is one. This is the default.
    Majority,
    /// Only the member that receives the write.
    Local,
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Pretty,
    /// One JSON object per line.
    Json,
}

/// The number of followers that a relay feeds by default.
const RELAY_SLOTS_DEFAULT: usize = 16;

impl Settings {
    /// Returns true if the node is a follower rather than a member.
    #[must_use]
    pub fn is_follower(&self) -> bool {
        !self.follow.is_empty()
    }

    /// Returns the number of followers that the node feeds directly.
    #[must_use]
    pub fn follower_slots(&self) -> usize {
        self.followers_max.unwrap_or(if self.relay.is_some() { RELAY_SLOTS_DEFAULT } else { 0 })
    }

    /// Returns true if `join` lists no address other than the one that this node advertises.
    #[must_use]
    pub fn has_no_other_seed(&self) -> bool {
        let own_address = self.advertised_gossip_address(self.gossip);
        self.join.iter().all(|seed| *seed == own_address)
    }

    /// Returns true if the node may create a cluster although it has seeds.
    #[must_use]
    pub fn can_found(&self) -> bool {
        match self.found {
            FoundingPolicy::Off => false,
            FoundingPolicy::On | FoundingPolicy::Together => true,
            FoundingPolicy::OnlySeed => self.has_no_other_seed(),
        }
    }

    /// Returns true if a cluster secret is configured, in which case traffic between nodes is authenticated
    /// and encrypted.
    #[must_use]
    pub fn has_secret(&self) -> bool {
        self.secret.is_some() || self.secret_file.is_some()
    }

    /// Returns true if these settings alone keep a client without a token from all keys.
    fn protects_all_keys(&self) -> bool {
        self.require_token && self.open_prefix.is_empty()
    }

    /// Returns the `host:port` at which other nodes reach this node. `bound` is the address that was actually
    /// bound. It differs from the `gossip` setting if that setting has port 0.
    #[must_use]
    pub fn advertised_gossip_address(&self, bound: SocketAddr) -> String {
        self.advertise.clone().unwrap_or_else(|| bound.to_string())
    }

    /// Returns the host names that clients may use: those in `http_names`, and those under which other settings
    /// name the node or its cluster. DNS rebinding gives a web page no token, so a node that requires one and serves
    /// other machines accepts any name, unless `http_names` is set.
    #[must_use]
    pub fn allowed_hosts(&self) -> AllowedHosts {
        let allows_any = if self.http_names.is_empty() {
            self.protects_all_keys() && !self.http.ip().is_loopback()
        } else {
            self.http_names.iter().any(|name| name == "*")
        };
        if allows_any {
            return AllowedHosts::Any;
        }
        let gossip_hosts =
            self.advertise.iter().chain(&self.join).filter_map(|address| host_from_address(address));
        let relay_url = self.relay.as_ref().and_then(|url| url.parse::<hyper::Uri>().ok());
        let names = self.http_names.iter().map(String::as_str).chain([self.name.as_str()]);
        let names = names.chain(gossip_hosts).chain(relay_url.as_ref().and_then(hyper::Uri::host));
        AllowedHosts::Named(names.map(|name| name.trim_end_matches('.').to_owned()).collect())
    }

    /// Returns the HTTP address that this node advertises, as `host:port`. If the node has a certificate, the
    /// address is prefixed with `https://`.
    ///
    /// With a certificate, the host is the first of `http_names`, which the certificate must cover. Otherwise
    /// it is the bound address, or the advertised gossip host if HTTP listens on all interfaces.
    #[must_use]
    pub fn advertised_http_address(&self, bound_http: SocketAddr, bound_gossip: SocketAddr) -> String {
        let address = self.reachable_http_address(bound_http, bound_gossip);
        if self.http_cert.is_none() {
            return address;
        }
        match self.http_names.first().filter(|name| *name != "*") {
            Some(name) => format!("https://{name}:{}", bound_http.port()),
            None => format!("https://{address}"),
        }
    }

    fn reachable_http_address(&self, bound_http: SocketAddr, bound_gossip: SocketAddr) -> String {
        if !bound_http.ip().is_unspecified() {
            return bound_http.to_string();
        }
        match self.advertise.as_deref().and_then(|address| address.rsplit_once(':')) {
            Some((host, _)) => format!("{host}:{}", bound_http.port()),
            None => SocketAddr::new(bound_gossip.ip(), bound_http.port()).to_string(),
        }
    }
}

/// An invalid setting. The message is one sentence that gives the value, its source and the fix.
#[derive(Debug, Error, PartialEq, Eq)]
#[error("{0}")]
pub struct SettingsError(pub String);
