//! The table that defines every setting of a node, with one list per group.
//!
//! The flags, `MANGROVE_*` variables, TOML keys, help text, the file that `mangrove init` writes and
//! docs/configuration.md are all generated from it. To add a setting, add a row to its group's list.

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use client::http::base_url;

use super::setting::{ImplicitDefault, SECRET_VALUE_NAME, SWITCH_VALUE_NAME, Setting, SettingGroup};
use super::values::{
    NodeName, PATH_EXPECTED, expand_path, format_choice, format_millionths, format_size, format_switch,
    in_range, parse_bind_address, parse_choice, parse_duration, parse_host_names, parse_millionths,
    parse_peer_address, parse_size, parse_switch,
};
use super::{
    BODY_BYTES_MIN, CACHE_BYTES_MIN, DEFAULT_GOSSIP_PORT, DURABILITIES, ENGINES, FoundingPolicy, LOG_FORMATS,
    LOG_LEVELS, REPAIR_METHODS, VALUE_BYTES_LIMIT,
};
use crate::secret::Secrets;

const MS: Duration = Duration::from_millis(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// The duration that `1y` parses to: 365.25 days.
const YEAR: Duration = Duration::from_secs(31_557_600);

fn assign<T>(field: &mut T, value: Option<T>) -> Option<()> {
    *field = value?;
    Some(())
}

fn parse_file(text: &str) -> Option<Option<PathBuf>> {
    expand_path(text).map(Some)
}

fn format_file(file: Option<&PathBuf>) -> Option<String> {
    file.map(|file| file.display().to_string())
}

/// Parses a limit on the number of client connections or watches.
fn parse_limit(text: &str) -> Option<Option<usize>> {
    in_range(text.parse().ok(), 1..=1_000_000).map(Some)
}

fn format_limit(limit: Option<usize>) -> Option<String> {
    limit.map(|limit| limit.to_string())
}

/// Returns all settings in the order in which they are parsed and displayed.
pub(crate) fn all() -> impl Iterator<Item = &'static Setting> {
    [NODE, SECURITY, LIMITS, TUNING, TESTING].into_iter().flatten()
}

/// The choices of `found`: those of a switch, plus `together`.
const FOUNDING_CHOICES: &str = "on|off|together";
const TOGETHER: &str = "together";

fn parse_founding_policy(text: &str) -> Option<FoundingPolicy> {
    match parse_switch(text) {
        Some(true) => Some(FoundingPolicy::On),
        Some(false) => Some(FoundingPolicy::Off),
        None => text.eq_ignore_ascii_case(TOGETHER).then_some(FoundingPolicy::Together),
    }
}

fn format_founding_policy(policy: FoundingPolicy) -> Option<String> {
    if policy == FoundingPolicy::Together {
        Some(TOGETHER.to_owned())
    } else {
        format_switch(policy == FoundingPolicy::On)
    }
}

static NODE: &[Setting] = &[
    Setting {
        key: "data_dir",
        group: SettingGroup::Node,
        value_name: "DIR",
        summary: "The directory for all of the node's files; it is created if it does not exist",
        details: "",
        expected: PATH_EXPECTED,
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.data_dir, expand_path(text)),
        format: |settings| Some(settings.data_dir.display().to_string()),
    },
    Setting {
        key: "http",
        group: SettingGroup::Node,
        value_name: "ADDRESS",
        summary: "The address for HTTP",
        details: "Port 0 selects a free port.",
        expected: "an IP address of this machine (or localhost) and a port, like 127.0.0.1:7710",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.http, parse_bind_address(text)),
        format: |settings| Some(settings.http.to_string()),
    },
    Setting {
        key: "http_names",
        group: SettingGroup::Node,
        value_name: "NAME,...",
        summary: "The host names that clients use to reach this node",
        details: "Requests for any other name are refused. This stops web pages from reaching the node through a visitor's \
               browser (DNS rebinding). IP addresses and `localhost` are always accepted, and `*` accepts any name. With a \
               certificate (`http_cert`), the node advertises the first name to the other members.",
        expected: "host names without ports, like store.example,n1.store.example, or *",
        implicit_default: Some(ImplicitDefault {
            description: "only `localhost` if HTTP is served on loopback, otherwise any name",
            example: "store.example",
        }),
        parse: |settings, text| assign(&mut settings.http_names, parse_host_names(text)),
        format: |settings| (!settings.http_names.is_empty()).then(|| settings.http_names.join(",")),
    },
    Setting {
        key: "gossip",
        group: SettingGroup::Node,
        value_name: "ADDRESS",
        summary: "The address for other nodes: heartbeats by UDP, data by TCP",
        details: "Both use the same port. Port 0 selects a free port.",
        expected: "an IP address of this machine (or localhost) and a port, like 127.0.0.1:7711",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.gossip, parse_bind_address(text)),
        format: |settings| Some(settings.gossip.to_string()),
    },
    Setting {
        key: "advertise",
        group: SettingGroup::Node,
        value_name: "HOST:PORT",
        summary: "The host and port at which other nodes reach the gossip address",
        details: "Needed if the gossip address is `0.0.0.0` or `[::]`. The port defaults to the gossip port.",
        expected: "a host name or IP address that others can reach, and a port, like 10.0.0.1:7711",
        implicit_default: Some(ImplicitDefault {
            description: "the bound gossip address",
            example: "10.0.0.1:7711",
        }),
        parse: |settings, text| {
            let port = if settings.gossip.port() == 0 { DEFAULT_GOSSIP_PORT } else { settings.gossip.port() };
            assign(&mut settings.advertise, parse_peer_address(text, port).map(Some))
        },
        format: |settings| settings.advertise.clone(),
    },
    Setting {
        key: "join",
        group: SettingGroup::Node,
        value_name: "HOST:PORT,...",
        summary: "Gossip addresses of members to join; the node tries them until one answers",
        details: "Names are resolved again at each attempt. The node itself may be in the list. The default port is 7711. In the \
               TOML file, write a list or one string with commas. A node without this setting and without data founds its \
               own cluster.",
        expected: "host names or IP addresses, each with a port, like 10.0.0.1:7711,10.0.0.2:7711",
        implicit_default: Some(ImplicitDefault {
            description: "none",
            example: "10.0.0.1:7711,10.0.0.2:7711",
        }),
        parse: |settings, text| {
            let seeds = text.split(',').map(str::trim).filter(|seed| !seed.is_empty());
            assign(
                &mut settings.join,
                seeds.map(|seed| parse_peer_address(seed, DEFAULT_GOSSIP_PORT)).collect(),
            )
        },
        format: |settings| (!settings.join.is_empty()).then(|| settings.join.join(",")),
    },
    Setting {
        key: "found",
        group: SettingGroup::Node,
        value_name: FOUNDING_CHOICES,
        summary: "Found a new cluster if the data directory is empty and no seed belongs to a cluster",
        details: "`together` founds a cluster once all nodes in `join` respond and none has a cluster. It is safe to set on several nodes and to \
               leave set. `on` also founds a cluster if no seed answers: use it to start one node before the others. Remove it \
               once the cluster exists: a node that has lost its disk and reaches no other node would found a second cluster.",
        expected: "",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.found, parse_founding_policy(text)),
        format: |settings| format_founding_policy(settings.found),
    },
    Setting {
        key: "name",
        group: SettingGroup::Node,
        value_name: "NAME",
        summary: "The node's name, unique in its cluster",
        details: "A data directory keeps the name under which it joined.",
        expected: "a name of 1 to 63 characters (A-Z, a-z, 0-9, '.', '_' and '-') that does not look like a node id \
                (16 hexadecimal digits)",
        implicit_default: Some(ImplicitDefault {
            description: "this machine's host name, up to its first dot",
            example: "n1",
        }),
        parse: |settings, text| assign(&mut settings.name, NodeName::new(text)),
        format: |settings| Some(settings.name.to_string()),
    },
    Setting {
        key: "insecure",
        group: SettingGroup::Node,
        value_name: SWITCH_VALUE_NAME,
        summary: "Allow listening on non-loopback addresses without authentication or encryption",
        details: "This applies to the HTTP address without `require_token` and `http_cert`, and the gossip address without a \
               cluster secret. Anyone who reaches them can read and write, or join. Use it on private networks only.",
        expected: "",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.insecure, parse_switch(text)),
        format: |settings| format_switch(settings.insecure),
    },
    Setting {
        key: "ready_isolated",
        group: SettingGroup::Node,
        value_name: SWITCH_VALUE_NAME,
        summary: "Whether /readyz answers 200 while the node has had no recent contact with another member",
        details: "The node serves and warns in both cases. With `off`, load balancers send clients to nodes whose writes reach \
               the others. If all nodes are isolated, the load balancers have no node left to use.",
        expected: "",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.ready_isolated, parse_switch(text)),
        format: |settings| format_switch(settings.ready_isolated),
    },
    Setting {
        key: "require_data",
        group: SettingGroup::Node,
        value_name: SWITCH_VALUE_NAME,
        summary: "Refuse to start with an empty data directory",
        details: "Turn it on after the first start if the data is on a volume that may be mounted late. The node then waits for \
               its data for as long as `start_wait` allows, and creates nothing.",
        expected: "",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.require_data, parse_switch(text)),
        format: |settings| format_switch(settings.require_data),
    },
    Setting {
        key: "start_wait",
        group: SettingGroup::Node,
        value_name: "DURATION",
        summary: "How long startup retries after a temporary problem",
        details: "The temporary problems are: another process still uses the data directory or a port, the machine does not have its address \
               yet, or the disk is full. The log names the problem. If it lasts longer, the node exits with code 2.",
        expected: "a duration from 0s (no retries) to 1y, with its unit",
        implicit_default: None,
        parse: |settings, text| {
            assign(&mut settings.start_wait, in_range(parse_duration(text), Duration::ZERO..=YEAR))
        },
        format: |settings| Some(humantime::format_duration(settings.start_wait).to_string()),
    },
    Setting {
        key: "log_format",
        group: SettingGroup::Node,
        value_name: "pretty|json",
        summary: "The format of log lines: human-readable text, or one JSON object per line",
        details: "Logs go to stderr.",
        expected: "",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.log_format, parse_choice(LOG_FORMATS, text)),
        format: |settings| format_choice(LOG_FORMATS, settings.log_format),
    },
    Setting {
        key: "log_level",
        group: SettingGroup::Node,
        value_name: "error|warn|info|debug|trace",
        summary: "The lowest level that is logged",
        details: "`MANGROVE_LOG`, or else `RUST_LOG`, replaces it with a filter such as `info,gossip=debug`.",
        expected: "",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.log_level, parse_choice(LOG_LEVELS, text)),
        format: |settings| format_choice(LOG_LEVELS, settings.log_level),
    },
    Setting {
        key: "otlp_endpoint",
        group: SettingGroup::Node,
        value_name: "URL",
        summary: "The OpenTelemetry collector for traces, by OTLP over HTTP",
        details: "Each request is a span, except probes and requests without a valid token. Work that other members do for a \
               request appears as child spans. Each repair is a span on both sides. Spans never include keys. \
               `OTEL_EXPORTER_OTLP_HEADERS` adds headers, for a collector that needs a token. `OTEL_SERVICE_NAME` and \
               `OTEL_RESOURCE_ATTRIBUTES` describe the node. `HTTPS_PROXY` may name an `http://` proxy.",
        expected: "the URL of a collector, like http://127.0.0.1:4318",
        implicit_default: Some(ImplicitDefault {
            description: "nothing is traced",
            example: "http://127.0.0.1:4318",
        }),
        parse: |settings, text| assign(&mut settings.otlp_endpoint, base_url(text).ok().map(Some)),
        format: |settings| settings.otlp_endpoint.clone(),
    },
    Setting {
        key: "trace_ratio",
        group: SettingGroup::Node,
        value_name: "RATIO",
        summary: "The fraction of requests that is traced, from 0 to 1",
        details: "For requests with a `traceparent` header, the caller's sampling decision applies. Repairs are always traced.",
        expected: "a number from 0 to 1, like 0.01 for one request in a hundred",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.trace_ratio, parse_millionths(text)),
        format: |settings| Some(format_millionths(settings.trace_ratio)),
    },
];

static SECURITY: &[Setting] = &[
    Setting {
        key: "secret_file",
        group: SettingGroup::Security,
        value_name: "FILE",
        summary: "The file with the cluster secret: only nodes that have it can join, and their traffic is encrypted",
        details: "Use the same secret on every node. `mangrove secret new FILE` creates one. The file may hold two secrets, one per line: \
               the node uses the first and accepts both. The file is reloaded while the node runs.",
        expected: PATH_EXPECTED,
        implicit_default: Some(ImplicitDefault { description: "no secret", example: "/etc/mangrove/secret" }),
        parse: |settings, text| assign(&mut settings.secret_file, parse_file(text)),
        format: |settings| format_file(settings.secret_file.as_ref()),
    },
    Setting {
        key: "secret",
        group: SettingGroup::Security,
        value_name: SECRET_VALUE_NAME,
        summary: "The cluster secret itself, instead of a file",
        details: "It can be set only as `MANGROVE_SECRET`, because other users of the machine can see flags. If it holds two secrets, \
               separated by a comma, the first is used.",
        expected: "a secret as `mangrove secret new` prints it, or two separated by a comma",
        implicit_default: Some(ImplicitDefault { description: "no secret", example: "" }),
        parse: |settings, text| assign(&mut settings.secret, Secrets::parse(text).ok().map(Some)),
        format: |settings| settings.secret.as_ref().map(|_| "(hidden)".to_owned()),
    },
    Setting {
        key: "require_token",
        group: SettingGroup::Security,
        value_name: SWITCH_VALUE_NAME,
        summary: "Require clients to present an access token (see mangrove token)",
        details: "Set it on all nodes, and give them a cluster secret: the first token is derived from it.",
        expected: "",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.require_token, parse_switch(text)),
        format: |settings| format_switch(settings.require_token),
    },
    Setting {
        key: "http_cert",
        group: SettingGroup::Security,
        value_name: "FILE",
        summary: "Serve HTTPS with this certificate, in PEM, followed by its intermediate certificates",
        details: "It must name the host that clients use: the node's IP address, or the first of `http_names`. The certificate \
               and key are reloaded while the node runs.",
        expected: PATH_EXPECTED,
        implicit_default: Some(ImplicitDefault {
            description: "plain HTTP",
            example: "/etc/mangrove/http.crt",
        }),
        parse: |settings, text| assign(&mut settings.http_cert, parse_file(text)),
        format: |settings| format_file(settings.http_cert.as_ref()),
    },
    Setting {
        key: "http_key",
        group: SettingGroup::Security,
        value_name: "FILE",
        summary: "The private key of that certificate, in PEM",
        details: "",
        expected: PATH_EXPECTED,
        implicit_default: Some(ImplicitDefault {
            description: "plain HTTP",
            example: "/etc/mangrove/http.key",
        }),
        parse: |settings, text| assign(&mut settings.http_key, parse_file(text)),
        format: |settings| format_file(settings.http_key.as_ref()),
    },
    Setting {
        key: "tls_cert",
        group: SettingGroup::Security,
        value_name: "FILE",
        summary: "Your own certificate for this node, in PEM, instead of one derived from the secret",
        details: "It must name the host at which other nodes reach this one, and be valid for clients and servers. The three \
               files are reloaded while the node runs. Heartbeats still need the secret.",
        expected: PATH_EXPECTED,
        implicit_default: Some(ImplicitDefault {
            description: "derived from the secret",
            example: "/etc/mangrove/node.crt",
        }),
        parse: |settings, text| assign(&mut settings.tls_cert, parse_file(text)),
        format: |settings| format_file(settings.tls_cert.as_ref()),
    },
    Setting {
        key: "tls_key",
        group: SettingGroup::Security,
        value_name: "FILE",
        summary: "The private key of that certificate, in PEM",
        details: "",
        expected: PATH_EXPECTED,
        implicit_default: Some(ImplicitDefault {
            description: "derived from the secret",
            example: "/etc/mangrove/node.key",
        }),
        parse: |settings, text| assign(&mut settings.tls_key, parse_file(text)),
        format: |settings| format_file(settings.tls_key.as_ref()),
    },
    Setting {
        key: "tls_ca",
        group: SettingGroup::Security,
        value_name: "FILE",
        summary: "The authority that signs the other nodes' certificates, in PEM",
        details: "Anyone with a certificate from this authority can connect as a member. Use an authority for this cluster \
               alone.",
        expected: PATH_EXPECTED,
        implicit_default: Some(ImplicitDefault {
            description: "derived from the secret",
            example: "/etc/mangrove/ca.crt",
        }),
        parse: |settings, text| assign(&mut settings.tls_ca, parse_file(text)),
        format: |settings| format_file(settings.tls_ca.as_ref()),
    },
];

// A request that exceeds one of these limits is rejected with a clear error, and nothing is stored.

static LIMITS: &[Setting] = &[
    Setting {
        key: "value_bytes_max",
        group: SettingGroup::Limits,
        value_name: "SIZE",
        summary: "The largest value that a client may write at this node",
        details: "",
        expected: "a size from 1 byte to 16MiB, like 65536, 64KiB or 1MiB",
        implicit_default: None,
        parse: |settings, text| {
            assign(&mut settings.value_bytes_max, in_range(parse_size(text), 1..=VALUE_BYTES_LIMIT))
        },
        format: |settings| Some(format_size(settings.value_bytes_max)),
    },
    Setting {
        key: "disk_kept_free",
        group: SettingGroup::Limits,
        value_name: "SIZE",
        summary: "Refuse new values when the disk has less free space than this",
        details: "The node adds the space that its engine needs for compaction, capped at 4GiB if you set this. Deletes and repair \
               continue. `0` disables this limit and the reserve file.",
        expected: "a size, like 256MiB, or 0 for no limit",
        implicit_default: Some(ImplicitDefault {
            description: "a twentieth of the disk, at most 256MiB",
            example: "256MiB",
        }),
        parse: |settings, text| assign(&mut settings.disk_kept_free, parse_size(text).map(Some)),
        format: |settings| settings.disk_kept_free.map(format_size),
    },
    Setting {
        key: "connections_max",
        group: SettingGroup::Limits,
        value_name: "NUMBER",
        summary: "The maximum number of client connections",
        details: "At the limit, a new connection replaces the longest idle one, or waits if none has been idle for a second. The limit is never more \
               than half of the files that the process may have open. A node raises its soft limit of open files to the hard \
               limit.",
        expected: "a number from 1 to 1000000",
        implicit_default: Some(ImplicitDefault {
            description: "4096, or fewer if the limit on open files is low",
            example: "4096",
        }),
        parse: |settings, text| assign(&mut settings.connections_max, parse_limit(text)),
        format: |settings| format_limit(settings.connections_max),
    },
    Setting {
        key: "connections_each_max",
        group: SettingGroup::Limits,
        value_name: "NUMBER",
        summary: "The maximum number of connections from one address",
        details: "At the limit, a new connection replaces that address's longest idle one. If none has been idle for a second, it is \
               answered 503 and closed. All clients behind one proxy share one address.",
        expected: "a number from 1 to 1000000",
        implicit_default: Some(ImplicitDefault {
            description: "three quarters of all connections",
            example: "3072",
        }),
        parse: |settings, text| assign(&mut settings.connections_each_max, parse_limit(text)),
        format: |settings| format_limit(settings.connections_each_max),
    },
    Setting {
        key: "connections_idle_max",
        group: SettingGroup::Limits,
        value_name: "DURATION",
        summary: "How long a connection stays open without a request",
        details: "Make it longer than the idle timeout of any proxy in front, usually 60 s. Otherwise the proxy occasionally sends a request \
               on a connection that is being closed. The headers of a request must also arrive within this \
               time.",
        // The minimum exceeds the 15 s for which Mangrove's own clients keep idle connections.
        expected: "a duration from 20s to 1h, with its unit",
        implicit_default: None,
        parse: |settings, text| {
            assign(&mut settings.connections_idle_max, in_range(parse_duration(text), 20_000 * MS..=HOUR))
        },
        format: |settings| Some(humantime::format_duration(settings.connections_idle_max).to_string()),
    },
    Setting {
        key: "requests_max",
        group: SettingGroup::Limits,
        value_name: "NUMBER",
        summary: "The maximum number of concurrent requests; further requests get 503",
        details: "Requests that wait for changes are not counted.",
        expected: "a number from 1 to 65536",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.requests_max, in_range(text.parse().ok(), 1..=65_536)),
        format: |settings| Some(settings.requests_max.to_string()),
    },
    Setting {
        key: "watches_max",
        group: SettingGroup::Limits,
        value_name: "NUMBER",
        summary: "The maximum number of watches and waiting reads; further ones get 503",
        details: "Each uses up to 4 MiB while its reader is slow.",
        expected: "a number from 1 to 1000000",
        implicit_default: Some(ImplicitDefault { description: "half of all connections", example: "2048" }),
        parse: |settings, text| assign(&mut settings.watches_max, parse_limit(text)),
        format: |settings| format_limit(settings.watches_max),
    },
    Setting {
        key: "body_memory_max",
        group: SettingGroup::Limits,
        value_name: "SIZE",
        summary: "Memory for all request bodies together; when it is full, requests get 503",
        details: "Large responses that clients read slowly may use the same amount again.",
        expected: "a size from 72MiB, which one import may need, to 1024GiB",
        implicit_default: Some(ImplicitDefault {
            description: "a quarter of the memory available to the process, 72MiB to 256MiB",
            example: "256MiB",
        }),
        parse: |settings, text| {
            assign(&mut settings.body_memory_max, in_range(parse_size(text), BODY_BYTES_MIN..=1 << 40))
        },
        format: |settings| Some(format_size(settings.body_memory_max)),
    },
];

static TUNING: &[Setting] = &[
    Setting {
        key: "durability",
        group: SettingGroup::Tuning,
        value_name: "fsync|interval",
        summary: "When an acknowledged write is on this node's disk",
        details: "`fsync`: before it is acknowledged. `interval`: within about a second afterwards. Until then, a crash of the \
               process or the machine can lose it.",
        expected: "",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.durability, parse_choice(DURABILITIES, text)),
        format: |settings| format_choice(DURABILITIES, settings.durability),
    },
    Setting {
        key: "engine",
        group: SettingGroup::Tuning,
        value_name: "sled|fjall",
        summary: "The storage engine for a new data directory",
        details: "A data directory is opened by the engine that created it, and the node refuses to start if this setting names the other one. The \
               members of a cluster may have different engines.",
        expected: "",
        implicit_default: Some(ImplicitDefault {
            description: "the engine that created the data directory, `sled` for a new one",
            example: "sled",
        }),
        parse: |settings, text| assign(&mut settings.engine, parse_choice(ENGINES, text).map(Some)),
        format: |settings| settings.engine.and_then(|engine| format_choice(ENGINES, engine)),
    },
    Setting {
        key: "cache_memory",
        group: SettingGroup::Tuning,
        value_name: "SIZE",
        summary: "Memory for the cache of the storage engine",
        details: "The node needs about as much again for everything else.",
        expected: "a size from 8MiB to 1024GiB, like 64MiB",
        implicit_default: Some(ImplicitDefault {
            description: "an eighth of the memory available to the process, 8MiB to 256MiB",
            example: "256MiB",
        }),
        parse: |settings, text| {
            assign(&mut settings.cache_memory, in_range(parse_size(text), CACHE_BYTES_MIN..=1 << 40))
        },
        format: |settings| Some(format_size(settings.cache_memory)),
    },
    Setting {
        key: "fanout",
        group: SettingGroup::Tuning,
        value_name: "MEMBERS",
        summary: "The number of random live members to which a new write is sent in each round",
        details: "A higher number spreads writes faster but sends more messages.",
        expected: "a number from 1 to 64",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.fanout, in_range(text.parse().ok(), 1..=64)),
        format: |settings| Some(settings.fanout.to_string()),
    },
    Setting {
        key: "repair_interval",
        group: SettingGroup::Tuning,
        value_name: "DURATION",
        summary: "Time between two repair sessions that this node starts",
        details: "It varies randomly by an eighth. While nothing changes and all live members are identical, it becomes up to eight times \
               as long. A shorter time repairs sooner, and costs a round trip of less than 200 bytes each time.",
        expected: "a duration from 10ms to 1h, with its unit",
        implicit_default: None,
        parse: |settings, text| {
            assign(&mut settings.repair_interval, in_range(parse_duration(text), 10 * MS..=HOUR))
        },
        format: |settings| Some(humantime::format_duration(settings.repair_interval).to_string()),
    },
    Setting {
        key: "repair_max_bytes_per_second",
        group: SettingGroup::Tuning,
        value_name: "SIZE",
        summary: "The limit on repair traffic in bytes per second, sent and received combined",
        details: "All sessions share the limit.",
        // At the minimum rate, the largest value must transfer within one session while another session runs,
        // and a frame must arrive well before the peer's idle timeout.
        expected: "a size (per second) of 128KiB or more, like 8MiB; leave it out for no limit",
        implicit_default: Some(ImplicitDefault { description: "no limit", example: "8MiB" }),
        parse: |settings, text| {
            let rate = in_range(parse_size(text), 128 << 10..=u64::MAX).and_then(NonZeroU64::new);
            assign(&mut settings.repair_max_bytes_per_second, rate.map(Some))
        },
        format: |settings| settings.repair_max_bytes_per_second.map(|rate| format_size(rate.get())),
    },
    Setting {
        key: "repair_governor",
        group: SettingGroup::Tuning,
        value_name: SWITCH_VALUE_NAME,
        summary: "Throttle repair while it slows down client requests",
        details: "",
        expected: "",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.repair_governor, parse_switch(text)),
        format: |settings| format_switch(settings.repair_governor),
    },
    Setting {
        key: "scrub_bytes_per_second",
        group: SettingGroup::Tuning,
        value_name: "SIZE",
        summary: "How fast the node reads all its data once a day, to find damage",
        details: "This finds damage before a client needs the data. `0` turns this off.",
        // At the minimum rate, reading the largest value takes less than five minutes.
        expected: "a size (per second) of 64KiB or more, like 2MiB, or 0 for never",
        implicit_default: None,
        parse: |settings, text| {
            let rate = parse_size(text).filter(|rate| *rate == 0 || *rate >= 64 << 10);
            assign(&mut settings.scrub_bytes_per_second, rate)
        },
        format: |settings| Some(format_size(settings.scrub_bytes_per_second)),
    },
    Setting {
        key: "forget_deletes",
        group: SettingGroup::Tuning,
        value_name: SWITCH_VALUE_NAME,
        summary: "Remove the tombstones of deleted keys once every member has them",
        details: "Set it to the same value on all nodes. `off` keeps a tombstone for every deleted key forever.",
        expected: "",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.forget_deletes, parse_switch(text)),
        format: |settings| format_switch(settings.forget_deletes),
    },
    Setting {
        key: "forget_grace",
        group: SettingGroup::Tuning,
        value_name: "DURATION",
        summary: "How long a tombstone stays on disk after its removal from the Merkle tree",
        details: "",
        // The minimum exceeds the maximum duration of a session, because an entry that a session has offered
        // must still exist when its data is exchanged.
        expected: "a duration from 6m to 7d",
        implicit_default: None,
        parse: |settings, text| {
            assign(&mut settings.forget_grace, in_range(parse_duration(text), 6 * MINUTE..=7 * DAY))
        },
        format: |settings| Some(humantime::format_duration(settings.forget_grace).to_string()),
    },
];

static TESTING: &[Setting] = &[
    Setting {
        key: "rumors",
        group: SettingGroup::Testing,
        value_name: SWITCH_VALUE_NAME,
        summary: "Push new writes to other members immediately",
        details: "With `off` they wait for the next repair session.",
        expected: "",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.rumors, parse_switch(text)),
        format: |settings| format_switch(settings.rumors),
    },
    Setting {
        key: "anti_entropy",
        group: SettingGroup::Testing,
        value_name: SWITCH_VALUE_NAME,
        summary: "Start repair sessions",
        details: "The node always answers sessions, and always starts them while it is behind. With `off`, nothing repairs the writes that \
               rumors failed to deliver.",
        expected: "",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.anti_entropy, parse_switch(text)),
        format: |settings| format_switch(settings.anti_entropy),
    },
    Setting {
        key: "repair_method",
        group: SettingGroup::Testing,
        value_name: "auto|tree|sketch",
        summary: "How this node looks for differences when it answers a session",
        details: "`auto` picks the cheaper method for the expected number of differences.",
        expected: "",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.repair_method, parse_choice(REPAIR_METHODS, text)),
        format: |settings| format_choice(REPAIR_METHODS, settings.repair_method),
    },
    Setting {
        key: "allow_drills",
        group: SettingGroup::Testing,
        value_name: SWITCH_VALUE_NAME,
        summary: "Allow clients to cut this node off from the others for a while",
        details: "This is for rehearsing failures: see `mangrove drill`.",
        expected: "",
        implicit_default: None,
        parse: |settings, text| assign(&mut settings.allow_drills, parse_switch(text)),
        format: |settings| format_switch(settings.allow_drills),
    },
    Setting {
        key: "transport_delay",
        group: SettingGroup::Testing,
        value_name: "DURATION",
        summary: "Delay each frame and heartbeat by this time before it is sent",
        details: "If it is set on all nodes, every round trip grows by twice this delay.",
        expected: "a duration from 0s to 5s, with its unit",
        implicit_default: None,
        parse: |settings, text| {
            assign(&mut settings.transport_delay, in_range(parse_duration(text), Duration::ZERO..=5000 * MS))
        },
        format: |settings| Some(humantime::format_duration(settings.transport_delay).to_string()),
    },
];
