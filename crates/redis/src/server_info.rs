//! What `HELLO`, `INFO` and `CONFIG GET` report about the server.

use bytes::Bytes;

use crate::pattern::Pattern;
use crate::reply::{Protocol, Reply};

/// The version whose commands the port follows. Rails and Symfony choose their commands by it.
const REDIS_VERSION: &str = "7.2.0";

/// The Redis settings that describe how Mangrove behaves.
const CONFIG: [(&str, &str); 7] = [
    ("appendonly", "yes"),
    ("databases", "16"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("notify-keyspace-events", "Kg$x"),
    ("save", ""),
    ("timeout", "0"),
];

pub(crate) fn hello(protocol: Protocol, client_id: i64) -> Reply {
    let fields = [
        ("server", "mangrove".into()),
        ("version", REDIS_VERSION.into()),
        ("proto", Reply::Integer(protocol as i64)),
        ("id", Reply::Integer(client_id)),
        ("mode", "standalone".into()),
        ("role", "master".into()),
        ("modules", Reply::Array(Vec::new())),
    ];
    Reply::Map(fields.into_iter().flat_map(|(name, value)| [name.into(), value]).collect())
}

/// Returns the requested sections, or all of them if none is named.
pub(crate) fn info(requested: &[Bytes], connections: u64) -> Reply {
    let version = env!("CARGO_PKG_VERSION");
    let sections = [
        (
            "Server",
            format!("redis_version:{REDIS_VERSION}\r\nmangrove_version:{version}\r\nredis_mode:standalone"),
        ),
        ("Clients", format!("connected_clients:{connections}")),
        ("Memory", "maxmemory:0\r\nmaxmemory_policy:noeviction".to_owned()),
        ("Persistence", "loading:0".to_owned()),
        ("Replication", "role:master\r\nconnected_slaves:0".to_owned()),
        ("Cluster", "cluster_enabled:0".to_owned()),
    ];
    let is_named =
        |name: &str| requested.iter().any(|requested| requested.eq_ignore_ascii_case(name.as_bytes()));
    let wants_all = requested.is_empty() || ["all", "default", "everything"].into_iter().any(is_named);
    let selected = sections.iter().filter(|(name, _)| wants_all || is_named(name));
    Reply::Text(
        selected.map(|(name, lines)| format!("# {name}\r\n{lines}\r\n")).collect::<Vec<_>>().join("\r\n"),
    )
}

pub(crate) fn config(patterns: &[Pattern]) -> Reply {
    let selected = CONFIG
        .into_iter()
        .filter(|(name, _)| patterns.iter().any(|pattern| pattern.matches(name.as_bytes())));
    Reply::Map(selected.flat_map(|(name, value)| [name.into(), value.into()]).collect())
}
