//! What `PING`, `HELLO`, `INFO` and `CONFIG GET` report about the server.

use std::sync::atomic::{AtomicU64, Ordering};

use api::WarningType;
use bytes::Bytes;
use service::{Access, Readiness, Service, ServiceError};

use crate::Server;
use crate::database::Database;
use crate::error::CommandError;
use crate::metrics::Metrics;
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

/// Fails whenever `/readyz` does. Load balancers avoid a Redis server that is loading, so the error has that prefix.
pub(crate) fn check_ready<S: Service>(server: &Server<S>, access: &Access) -> Result<(), CommandError> {
    let reason = match server.service.readiness(access) {
        Readiness::CatchingUp(reason) | Readiness::NotReady(reason) => reason,
        Readiness::Ready(_) if server.options.client_drain.is_active() => {
            "it still serves commands, but is about to stop or leave".to_owned()
        }
        Readiness::Ready(warnings) => {
            match warnings.into_iter().find(|warning| warning.kind == WarningType::Isolated.name()) {
                Some(warning) if !server.options.is_ready_when_isolated => warning.detail,
                _ => return Ok(()),
            }
        }
    };
    // Probes fail during every orderly restart, which must raise no alert.
    Err(CommandError { is_server_failure: false, ..ServiceError::NotReady { reason }.into() })
}

/// Returns the requested sections, or all of them if none is named. A field that Mangrove does not measure is absent.
/// `selected` is `None` while the prefix of database 0 is unknown, and no keys are counted then.
pub(crate) async fn info<S: Service>(
    server: &Server<S>,
    access: &Access,
    selected: Option<&Database>,
    requested: &[Bytes],
) -> Reply {
    let is_named =
        |name: &str| requested.iter().any(|requested| requested.eq_ignore_ascii_case(name.as_bytes()));
    let wants_all = requested.is_empty() || ["all", "default", "everything"].into_iter().any(is_named);
    let (metrics, mut sections) = (&server.options.metrics, Vec::new());
    for name in [
        "Server",
        "Clients",
        "Memory",
        "Persistence",
        "Stats",
        "Replication",
        "Errorstats",
        "Cluster",
        "Keyspace",
    ] {
        let lines = match name {
            _ if !wants_all && !is_named(name) => continue,
            "Server" => vec![
                format!("redis_version:{REDIS_VERSION}"),
                format!("mangrove_version:{}", env!("CARGO_PKG_VERSION")),
                "redis_mode:standalone".into(),
                format!("process_id:{}", std::process::id()),
                format!("uptime_in_seconds:{}", server.started_at.elapsed().as_secs()),
            ],
            "Clients" => {
                vec![format!("connected_clients:{}", metrics.connections()), "blocked_clients:0".into()]
            }
            "Memory" => memory_lines((server.options.resident_bytes)()),
            "Persistence" => vec![
                format!("loading:{}", u8::from(check_ready(server, access).is_err())),
                "rdb_bgsave_in_progress:0".into(),
                "aof_rewrite_in_progress:0".into(),
            ],
            "Stats" => statistics_lines(metrics),
            "Replication" => vec![
                "role:master".into(),
                "connected_slaves:0".into(),
                format!("mangrove_catalogue_stale:{}", u8::from(server.service.is_catalogue_stale(&[]))),
            ],
            "Errorstats" => {
                let errors = metrics.errors().filter(|(_, count)| *count > 0);
                errors.map(|(prefix, count)| format!("errorstat_{prefix}:count={count}")).collect()
            }
            "Cluster" => vec!["cluster_enabled:0".into()],
            _ => match selected {
                Some(selected) => server.key_counts.describe(&server.service, access, selected).await,
                None => Vec::new(),
            },
        };
        sections.push(lines.iter().fold(format!("# {name}\r\n"), |text, line| text + line + "\r\n"));
    }
    Reply::Text(sections.join("\r\n"))
}

fn memory_lines(resident_bytes: Option<u64>) -> Vec<String> {
    let usage = resident_bytes.into_iter().flat_map(|bytes| {
        [
            format!("used_memory:{bytes}"),
            format!("used_memory_human:{:.2}M", bytes as f64 / f64::from(1 << 20)),
            format!("used_memory_rss:{bytes}"),
        ]
    });
    usage.chain(["maxmemory:0".into(), "maxmemory_policy:noeviction".into()]).collect()
}

fn statistics_lines(metrics: &Metrics) -> Vec<String> {
    let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let fields = [
        ("total_connections_received", load(&metrics.totals.connections)),
        ("total_commands_processed", metrics.commands().map(|(_, count)| count).sum()),
        ("rejected_connections", load(&metrics.totals.rejected_connections)),
        ("evicted_keys", 0),
        ("keyspace_hits", load(&metrics.totals.hits)),
        ("keyspace_misses", load(&metrics.totals.misses)),
        ("total_error_replies", metrics.errors().map(|(_, count)| count).sum()),
    ];
    fields.map(|(name, value)| format!("{name}:{value}")).into()
}

pub(crate) fn config(patterns: &[Pattern]) -> Reply {
    let selected = CONFIG
        .into_iter()
        .filter(|(name, _)| patterns.iter().any(|pattern| pattern.matches(name.as_bytes())));
    Reply::Map(selected.flat_map(|(name, value)| [name.into(), value.into()]).collect())
}
