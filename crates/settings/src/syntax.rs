//! The kinds of values that settings take, each with its parser and formatter.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use client::http::base_url;
use gossip::repair::session::MethodPreference;
use storage::EngineKind;
use transport::access_token::AccessToken;
use transport::secret::Secrets;

use super::setting::{SECRET_VALUE_NAME, SWITCH_VALUE_NAME};
use super::values::{
    NodeName, expand_path, format_choice, format_millionths, format_size, format_switch, in_range,
    parse_bind_address, parse_choice, parse_duration, parse_host_names, parse_millionths, parse_peer_address,
    parse_scope, parse_size, parse_switch,
};
use super::{Consistency, DEFAULT_GOSSIP_PORT, Durability, FoundingPolicy, LogFormat, Settings};

/// The parser and formatter for a setting of type `T`.
pub(super) struct Syntax<T> {
    /// The placeholder for the value in help text. If it contains `|`, it lists all accepted choices.
    pub(super) value_name: &'static str,
    /// Parses the text, or returns `None` if it is invalid. Settings are parsed in the order of `table.rs`,
    /// so a parser can read the earlier settings from its `Settings` argument.
    pub(super) parse: fn(&str, &Settings) -> Option<T>,
    /// Returns text that `parse` accepts, or `None` if the setting is unset.
    pub(super) format: fn(&T) -> Option<String>,
}

pub(super) const SWITCH: Syntax<bool> = Syntax {
    value_name: SWITCH_VALUE_NAME,
    parse: |text, _| parse_switch(text),
    format: |on| format_switch(*on),
};

pub(super) const NUMBER: Syntax<usize> = Syntax {
    value_name: "NUMBER",
    parse: |text, _| text.parse().ok(),
    format: |number| Some(number.to_string()),
};

/// A limit on the number of client connections or watches.
pub(super) const LIMIT: Syntax<Option<usize>> = Syntax {
    value_name: "NUMBER",
    parse: |text, _| in_range(text.parse().ok(), 1..=1_000_000).map(Some),
    format: |limit| limit.map(|limit| limit.to_string()),
};

/// A fraction from 0 to 1, stored in millionths.
pub(super) const RATIO: Syntax<u32> = Syntax {
    value_name: "RATIO",
    parse: |text, _| parse_millionths(text),
    format: |millionths| Some(format_millionths(*millionths)),
};

pub(super) const DURATION: Syntax<Duration> = Syntax {
    value_name: "DURATION",
    parse: |text, _| parse_duration(text),
    format: |duration| Some(humantime::format_duration(*duration).to_string()),
};

/// Parses `off`, or a duration from `minimum` to 365 days.
fn parse_optional_duration(text: &str, minimum: Duration) -> Option<Option<Duration>> {
    match parse_switch(text) {
        Some(false) => Some(None),
        _ => in_range(parse_duration(text), minimum..=Duration::from_secs(365 * 24 * 3600)).map(Some),
    }
}

/// The staleness at which a follower stops reporting ready, or `off`.
pub(super) const STALENESS_LIMIT: Syntax<Option<Duration>> =
    Syntax { parse: |text, _| parse_optional_duration(text, Duration::from_secs(1)), ..EVICTION_DELAY };

/// The downtime after which a member is evicted, or `off`. The minimum keeps a mistyped unit from evicting
/// every member that restarts.
pub(super) const EVICTION_DELAY: Syntax<Option<Duration>> = Syntax {
    value_name: "DURATION",
    parse: |text, _| parse_optional_duration(text, Duration::from_secs(10)),
    format: |delay| {
        Some(delay.map_or("off".to_owned(), |delay| humantime::format_duration(delay).to_string()))
    },
};

pub(super) const SIZE: Syntax<u64> = Syntax {
    value_name: "SIZE",
    parse: |text, _| parse_size(text),
    format: |bytes| Some(format_size(*bytes)),
};

pub(super) const OPTIONAL_SIZE: Syntax<Option<u64>> = Syntax {
    value_name: "SIZE",
    parse: |text, _| parse_size(text).map(Some),
    format: |bytes| bytes.map(format_size),
};

/// A limit on repair traffic in bytes per second, at least 128 KiB/s.
pub(super) const REPAIR_RATE: Syntax<Option<NonZeroU64>> = Syntax {
    value_name: "SIZE",
    parse: |text, _| in_range(parse_size(text), 128 << 10..=u64::MAX).map(NonZeroU64::new),
    format: |rate| rate.map(|rate| format_size(rate.get())),
};

/// The read rate of the scrub (the background check for damaged data) in bytes per second. The rate is at
/// least 64 KiB/s, or 0 to disable the scrub.
pub(super) const SCRUB_RATE: Syntax<u64> =
    Syntax { parse: |text, _| parse_size(text).filter(|rate| *rate == 0 || *rate >= 64 << 10), ..SIZE };

pub(super) const DIRECTORY: Syntax<PathBuf> = Syntax {
    value_name: "DIR",
    parse: |text, _| expand_path(text),
    format: |path| Some(path.display().to_string()),
};

pub(super) const FILE: Syntax<Option<PathBuf>> = Syntax {
    value_name: "FILE",
    parse: |text, _| expand_path(text).map(Some),
    format: |path| path.as_ref().map(|path| path.display().to_string()),
};

pub(super) const BIND_ADDRESS: Syntax<SocketAddr> = Syntax {
    value_name: "ADDRESS",
    parse: |text, _| parse_bind_address(text),
    format: |address| Some(address.to_string()),
};

/// An address to listen on, or `off`.
pub(super) const OPTIONAL_BIND_ADDRESS: Syntax<Option<SocketAddr>> = Syntax {
    value_name: "ADDRESS",
    parse: |text, _| {
        if parse_switch(text) == Some(false) { Some(None) } else { parse_bind_address(text).map(Some) }
    },
    format: |address| Some(address.map_or("off".to_owned(), |address| address.to_string())),
};

pub(super) const REDIS_PREFIX: Syntax<Option<String>> = Syntax {
    value_name: "PREFIX",
    parse: |text, _| (text.is_empty() || redis_api::is_valid_db0_prefix(text)).then(|| Some(text.to_owned())),
    format: Clone::clone,
};

/// The address that the node advertises to its peers. The port defaults to the port of the `gossip` setting.
pub(super) const ADVERTISED_ADDRESS: Syntax<Option<String>> = Syntax {
    value_name: "HOST:PORT",
    parse: |text, settings| {
        let port = if settings.gossip.port() == 0 { DEFAULT_GOSSIP_PORT } else { settings.gossip.port() };
        parse_peer_address(text, port).map(Some)
    },
    format: Clone::clone,
};

pub(super) const SEEDS: Syntax<Vec<String>> = Syntax {
    value_name: "HOST:PORT,...",
    parse: |text, _| {
        let seeds = text.split(',').map(str::trim).filter(|seed| !seed.is_empty());
        seeds.map(|seed| parse_peer_address(seed, DEFAULT_GOSSIP_PORT)).collect()
    },
    format: |items| format_list(items),
};

pub(super) const HOST_NAMES: Syntax<Vec<String>> = Syntax {
    value_name: "NAME,...",
    parse: |text, _| parse_host_names(text),
    format: |items| format_list(items),
};

/// Percent-encoded key prefixes, or `*` for all keys. Each write is compared with all of them, so their number is small.
pub(super) const KEY_PREFIXES: Syntax<Vec<Vec<u8>>> = Syntax {
    value_name: "PREFIX,...",
    parse: |text, _| {
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
        let parse = |item: &str| match item {
            "*" => Some(Vec::new()),
            // A pattern such as `app/*`, or a list with spaces for commas, would silently record nothing.
            _ if item.contains(['*', ' ']) => None,
            _ => model::prefix_from_percent(item).ok(),
        };
        items.map(parse).collect::<Option<Vec<_>>>().filter(|prefixes| prefixes.len() <= 64)
    },
    format: |prefixes| {
        let format = |prefix: &Vec<u8>| {
            if prefix.is_empty() { "*".to_owned() } else { model::prefix_to_percent(prefix) }
        };
        format_list(&prefixes.iter().map(format).collect::<Vec<_>>())
    },
};

pub(super) const SCOPE: Syntax<Option<model::Scope>> = Syntax {
    value_name: "PREFIX,...",
    parse: |text, _| parse_scope(text).ok().map(Some),
    format: |scope| scope.as_ref().map(ToString::to_string),
};

/// The size of a log of changes, or 0 to disable the log.
pub(super) const LOG_SIZE: Syntax<u64> = Syntax {
    parse: |text, _| parse_size(text).filter(|bytes| *bytes == 0 || (1 << 20..=4 << 30).contains(bytes)),
    ..SIZE
};

fn format_list(items: &[String]) -> Option<String> {
    (!items.is_empty()).then(|| items.join(","))
}

pub(super) const URL: Syntax<Option<String>> =
    Syntax { value_name: "URL", parse: |text, _| base_url(text).ok().map(Some), format: Clone::clone };

/// Parses the URL of a node. The replication protocol limits the length of addresses.
fn parse_node_url(text: &str) -> Option<String> {
    base_url(text).ok().filter(|url| url.len() <= follow::frames::URL_BYTES_MAX)
}

pub(super) const NODE_URL: Syntax<Option<String>> =
    Syntax { parse: |text, _| parse_node_url(text).map(Some), ..URL };

pub(super) const NODE_URLS: Syntax<Vec<String>> = Syntax {
    value_name: "URL,...",
    parse: |text, _| {
        text.split(',').map(str::trim).filter(|url| !url.is_empty()).map(parse_node_url).collect()
    },
    format: |items| format_list(items),
};

/// The number of followers that a node feeds.
pub(super) const FOLLOWER_SLOTS: Syntax<Option<usize>> =
    Syntax { parse: |text, _| in_range(text.parse().ok(), 0..=256).map(Some), ..LIMIT };

pub(super) const ZONE: Syntax<Option<NodeName>> = Syntax {
    value_name: "NAME",
    parse: |text, _| NodeName::new(text).map(Some),
    format: |name| name.as_ref().map(ToString::to_string),
};

pub(super) const ACCESS_TOKEN: Syntax<Option<AccessToken>> = Syntax {
    value_name: SECRET_VALUE_NAME,
    parse: |text, _| AccessToken::parse(text).map(Some),
    format: |token| token.as_ref().map(|_| "(hidden)".to_owned()),
};

pub(super) const NODE_NAME: Syntax<NodeName> = Syntax {
    value_name: "NAME",
    parse: |text, _| NodeName::new(text),
    format: |name| Some(name.to_string()),
};

pub(super) const SECRETS: Syntax<Option<Secrets>> = Syntax {
    value_name: SECRET_VALUE_NAME,
    parse: |text, _| Secrets::parse(text).ok().map(Some),
    format: |secrets| secrets.as_ref().map(|_| "(hidden)".to_owned()),
};

/// Whether a node may create ("found") a new cluster. With `together`, it does so only after all seeds have
/// responded that they have no cluster either.
pub(super) const FOUNDING_POLICY: Syntax<FoundingPolicy> = Syntax {
    value_name: "on|off|together|only-seed",
    parse: |text, _| parse_founding_policy(text),
    format: |policy| format_founding_policy(*policy),
};

const TOGETHER: &str = "together";
const ONLY_SEED: &str = "only-seed";

fn parse_founding_policy(text: &str) -> Option<FoundingPolicy> {
    match parse_switch(text) {
        Some(true) => Some(FoundingPolicy::On),
        Some(false) => Some(FoundingPolicy::Off),
        None if text.eq_ignore_ascii_case(ONLY_SEED) => Some(FoundingPolicy::OnlySeed),
        None => text.eq_ignore_ascii_case(TOGETHER).then_some(FoundingPolicy::Together),
    }
}

fn format_founding_policy(policy: FoundingPolicy) -> Option<String> {
    match policy {
        FoundingPolicy::Together => Some(TOGETHER.to_owned()),
        FoundingPolicy::OnlySeed => Some(ONLY_SEED.to_owned()),
        FoundingPolicy::On | FoundingPolicy::Off => format_switch(policy == FoundingPolicy::On),
    }
}

const LOG_FORMATS: &[(&str, LogFormat)] = &[("pretty", LogFormat::Pretty), ("json", LogFormat::Json)];
pub(super) const LOG_FORMAT: Syntax<LogFormat> = Syntax {
    value_name: "pretty|json",
    parse: |text, _| parse_choice(LOG_FORMATS, text),
    format: |choice| format_choice(LOG_FORMATS, *choice),
};

const LOG_LEVELS: &[(&str, tracing::Level)] = &[
    ("error", tracing::Level::ERROR),
    ("warn", tracing::Level::WARN),
    ("info", tracing::Level::INFO),
    ("debug", tracing::Level::DEBUG),
    ("trace", tracing::Level::TRACE),
];
pub(super) const LOG_LEVEL: Syntax<tracing::Level> = Syntax {
    value_name: "error|warn|info|debug|trace",
    parse: |text, _| parse_choice(LOG_LEVELS, text),
    format: |choice| format_choice(LOG_LEVELS, *choice),
};

const ENGINES: &[(&str, EngineKind)] =
    &[(EngineKind::Sled.name(), EngineKind::Sled), (EngineKind::Fjall.name(), EngineKind::Fjall)];
pub(super) const ENGINE: Syntax<Option<EngineKind>> = Syntax {
    value_name: "sled|fjall",
    parse: |text, _| parse_choice(ENGINES, text).map(Some),
    format: |engine| engine.and_then(|engine| format_choice(ENGINES, engine)),
};

const DURABILITIES: &[(&str, Durability)] =
    &[("fsync", Durability::Fsync), ("interval", Durability::Interval)];
pub(super) const DURABILITY: Syntax<Durability> = Syntax {
    value_name: "fsync|interval",
    parse: |text, _| parse_choice(DURABILITIES, text),
    format: |choice| format_choice(DURABILITIES, *choice),
};

const CONSISTENCIES: &[(&str, Consistency)] =
    &[("majority", Consistency::Majority), ("local", Consistency::Local)];
pub(super) const CONSISTENCY: Syntax<Consistency> = Syntax {
    value_name: "majority|local",
    parse: |text, _| parse_choice(CONSISTENCIES, text),
    format: |choice| format_choice(CONSISTENCIES, *choice),
};

const REPAIR_METHODS: &[(&str, MethodPreference)] = &[
    ("auto", MethodPreference::Auto),
    ("tree", MethodPreference::Tree),
    ("sketch", MethodPreference::Sketch),
];
pub(super) const REPAIR_METHOD: Syntax<MethodPreference> = Syntax {
    value_name: "auto|tree|sketch",
    parse: |text, _| parse_choice(REPAIR_METHODS, text),
    format: |choice| format_choice(REPAIR_METHODS, *choice),
};
