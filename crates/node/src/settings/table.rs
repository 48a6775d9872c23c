//! Every setting of a node, once: flags, `MANGROVE_*`, TOML keys, help texts, the file that `mangrove init` writes and
//! docs/configuration.md all come from here. A list for each group, in which a new setting is a row.

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use client::http::base_url;

use super::setting::{Group, SECRET, SWITCH, Setting, Unsaid};
use super::values::{
    NodeName, PATH, bind_address, bytes, bytes_shown, duration, host_names, meant, millionths,
    millionths_shown, reachable, switch, switch_shown, within, word, word_shown,
};
use super::{
    BODY_BYTES_MIN, CACHE_BYTES_MIN, DURABILITIES, ENGINES, Found, GOSSIP_PORT, LOG_FORMATS, LOG_LEVELS,
    REPAIR_METHODS, VALUE_BYTES_LIMIT,
};
use crate::secret::Secrets;

const MS: Duration = Duration::from_millis(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// As `1y` is read.
const YEAR: Duration = Duration::from_secs(31_557_600);

fn put<T>(place: &mut T, value: Option<T>) -> Option<()> {
    *place = value?;
    Some(())
}

fn file(text: &str) -> Option<Option<PathBuf>> {
    meant(text).map(Some)
}

fn file_shown(file: Option<&PathBuf>) -> Option<String> {
    file.map(|file| file.display().to_string())
}

/// Reads how many there may be of something that is opened from outside.
fn places(text: &str) -> Option<Option<usize>> {
    within(text.parse().ok(), 1..=1_000_000).map(Some)
}

fn places_shown(places: Option<usize>) -> Option<String> {
    places.map(|places| places.to_string())
}

/// Every setting, in the order in which they are read and shown.
pub(crate) fn all() -> impl Iterator<Item = &'static Setting> {
    [NODE, PROOF, LIMITS, TUNING, TRIALS].into_iter().flatten()
}

// What a node is, and where it is reached.

/// What `found` takes: a switch, and a word more.
const FOUND: &str = "on|off|together";
const TOGETHER: &str = "together";

fn founds(text: &str) -> Option<Found> {
    match switch(text) {
        Some(true) => Some(Found::Yes),
        Some(false) => Some(Found::No),
        None => text.eq_ignore_ascii_case(TOGETHER).then_some(Found::Together),
    }
}

fn founds_shown(found: Found) -> Option<String> {
    if found == Found::Together { Some(TOGETHER.to_owned()) } else { switch_shown(found == Found::Yes) }
}

static NODE: &[Setting] = &[
    Setting {
        key: "data_dir",
        group: Group::Node,
        value: "DIR",
        brief: "The folder for everything that the node keeps; it is created if it does not exist",
        more: "",
        wants: PATH,
        unsaid: None,
        read: |now, text| put(&mut now.data_dir, meant(text)),
        show: |now| Some(now.data_dir.display().to_string()),
    },
    Setting {
        key: "http",
        group: Group::Node,
        value: "ADDRESS",
        brief: "The address for HTTP",
        more: "Port 0 takes a free one.",
        wants: "an IP address of this machine (or localhost) and a port, like 127.0.0.1:7710",
        unsaid: None,
        read: |now, text| put(&mut now.http, bind_address(text)),
        show: |now| Some(now.http.to_string()),
    },
    Setting {
        key: "http_names",
        group: Group::Node,
        value: "NAME,...",
        brief: "The host names under which clients call this node",
        more: "Requests for any other name are refused. This stops web pages from reaching the node through a visitor's \
               browser (DNS rebinding). IP addresses and `localhost` are always accepted, and `*` accepts any name. With a \
               certificate (`http_cert`) the other members learn the first name as the address of this node.",
        wants: "host names without ports, like store.example,n1.store.example, or *",
        unsaid: Some(Unsaid {
            means: "`localhost` alone where HTTP is served on loopback, else any name",
            example: "store.example",
        }),
        read: |now, text| put(&mut now.http_names, host_names(text)),
        show: |now| (!now.http_names.is_empty()).then(|| now.http_names.join(",")),
    },
    Setting {
        key: "gossip",
        group: Group::Node,
        value: "ADDRESS",
        brief: "The address for other nodes: heartbeats by UDP, data by TCP",
        more: "Both use the same port. Port 0 takes a free one.",
        wants: "an IP address of this machine (or localhost) and a port, like 127.0.0.1:7711",
        unsaid: None,
        read: |now, text| put(&mut now.gossip, bind_address(text)),
        show: |now| Some(now.gossip.to_string()),
    },
    Setting {
        key: "advertise",
        group: Group::Node,
        value: "HOST:PORT",
        brief: "The host and port at which other nodes reach the gossip address",
        more: "Needed if the gossip address is `0.0.0.0` or `[::]`. Without a port, that of the gossip address is used.",
        wants: "a host name or IP address that others can reach, and a port, like 10.0.0.1:7711",
        unsaid: Some(Unsaid { means: "the bound gossip address", example: "10.0.0.1:7711" }),
        read: |now, text| {
            let port = if now.gossip.port() == 0 { GOSSIP_PORT } else { now.gossip.port() };
            put(&mut now.advertise, reachable(text, port).map(Some))
        },
        show: |now| now.advertise.clone(),
    },
    Setting {
        key: "join",
        group: Group::Node,
        value: "HOST:PORT,...",
        brief: "Gossip addresses of members to join; the node tries them until one answers",
        more: "Names are resolved again at each attempt. The node itself may be in the list. Without a port: 7711. In the \
               TOML file, write a list or one string with commas. A node without this setting and without data founds its \
               own cluster.",
        wants: "host names or IP addresses, each with a port, like 10.0.0.1:7711,10.0.0.2:7711",
        unsaid: Some(Unsaid { means: "none", example: "10.0.0.1:7711,10.0.0.2:7711" }),
        read: |now, text| {
            let seeds = text.split(',').map(str::trim).filter(|seed| !seed.is_empty());
            put(&mut now.join, seeds.map(|seed| reachable(seed, GOSSIP_PORT)).collect())
        },
        show: |now| (!now.join.is_empty()).then(|| now.join.join(",")),
    },
    Setting {
        key: "found",
        group: Group::Node,
        value: FOUND,
        brief: "Found a cluster if the data directory is empty and no seed has one",
        more: "`together` founds once all nodes in `join` are there and have no cluster either. Several nodes can have it, and \
               keep it for ever. `on` also founds if no seed answers: use it to start one node before the others. Remove it \
               once the cluster exists: a node that has lost its disk and reaches no other would found a second cluster.",
        wants: "",
        unsaid: None,
        read: |now, text| put(&mut now.found, founds(text)),
        show: |now| founds_shown(now.found),
    },
    Setting {
        key: "name",
        group: Group::Node,
        value: "NAME",
        brief: "The node's name, unique in its cluster",
        more: "A data directory keeps the name under which it joined.",
        wants: "1 to 63 of the letters A-Z and a-z, digits, '.', '_' and '-', and nothing that reads as the id of a node \
                (16 hexadecimal digits)",
        unsaid: Some(Unsaid { means: "this machine's name, up to its first dot", example: "n1" }),
        read: |now, text| put(&mut now.name, NodeName::new(text)),
        show: |now| Some(now.name.to_string()),
    },
    Setting {
        key: "insecure",
        group: Group::Node,
        value: SWITCH,
        brief: "Allow addresses beyond loopback without protection",
        more: "This concerns the HTTP address without `require_token` and `http_cert`, and the gossip address without a \
               cluster secret. Anyone who reaches them can read and write, or join. Use it on private networks only.",
        wants: "",
        unsaid: None,
        read: |now, text| put(&mut now.insecure, switch(text)),
        show: |now| switch_shown(now.insecure),
    },
    Setting {
        key: "ready_isolated",
        group: Group::Node,
        value: SWITCH,
        brief: "Whether /readyz answers 200 while the node has met no other member for a while",
        more: "The node serves and warns in both cases. With `off`, load balancers send clients to nodes whose writes reach \
               the others. If no node reaches another, they have none left.",
        wants: "",
        unsaid: None,
        read: |now, text| put(&mut now.ready_isolated, switch(text)),
        show: |now| switch_shown(now.ready_isolated),
    },
    Setting {
        key: "require_data",
        group: Group::Node,
        value: SWITCH,
        brief: "Refuse to start with an empty data directory",
        more: "Turn it on after the first start if the data is on a volume that may be mounted late. The node then waits for \
               its data for as long as `start_wait` allows, and creates nothing.",
        wants: "",
        unsaid: None,
        read: |now, text| put(&mut now.require_data, switch(text)),
        show: |now| switch_shown(now.require_data),
    },
    Setting {
        key: "start_wait",
        group: Group::Node,
        value: "DURATION",
        brief: "How long a start waits for problems that may pass",
        more: "These are: another process still uses the data directory or a port, the machine does not have an address \
               yet, or the disk is full. The log names the problem. If it lasts longer, the node ends with exit code 2.",
        wants: "a duration from 0s, for not at all, to 1y, with its unit",
        unsaid: None,
        read: |now, text| put(&mut now.start_wait, within(duration(text), Duration::ZERO..=YEAR)),
        show: |now| Some(humantime::format_duration(now.start_wait).to_string()),
    },
    Setting {
        key: "log_format",
        group: Group::Node,
        value: "pretty|json",
        brief: "The format of log lines: for people, or one JSON object a line",
        more: "They go to stderr.",
        wants: "",
        unsaid: None,
        read: |now, text| put(&mut now.log_format, word(LOG_FORMATS, text)),
        show: |now| word_shown(LOG_FORMATS, now.log_format),
    },
    Setting {
        key: "log_level",
        group: Group::Node,
        value: "error|warn|info|debug|trace",
        brief: "The lowest level that is logged",
        more: "`MANGROVE_LOG`, or else `RUST_LOG`, replaces it by a filter such as `info,gossip=debug`.",
        wants: "",
        unsaid: None,
        read: |now, text| put(&mut now.log_level, word(LOG_LEVELS, text)),
        show: |now| word_shown(LOG_LEVELS, now.log_level),
    },
    Setting {
        key: "otlp_endpoint",
        group: Group::Node,
        value: "URL",
        brief: "The OpenTelemetry collector for traces, by OTLP over HTTP",
        more: "Each request is a span, except probes and requests without a valid token. What other members do for a \
               request are spans below it. Each repair is a span on both sides. Spans name no keys. \
               `OTEL_EXPORTER_OTLP_HEADERS` adds headers, for a collector that needs a token. `OTEL_SERVICE_NAME` and \
               `OTEL_RESOURCE_ATTRIBUTES` describe the node. `HTTPS_PROXY` may name an `http://` proxy.",
        wants: "the URL of a collector, like http://127.0.0.1:4318",
        unsaid: Some(Unsaid { means: "nothing is traced", example: "http://127.0.0.1:4318" }),
        read: |now, text| put(&mut now.otlp_endpoint, base_url(text).ok().map(Some)),
        show: |now| now.otlp_endpoint.clone(),
    },
    Setting {
        key: "trace_ratio",
        group: Group::Node,
        value: "RATIO",
        brief: "The part of requests that is traced, from 0 to 1",
        more: "For requests with a `traceparent` header, the sender has decided. Repairs are always traced.",
        wants: "a number from 0 to 1, like 0.01 for one request in a hundred",
        unsaid: None,
        read: |now, text| put(&mut now.trace_ratio, millionths(text)),
        show: |now| Some(millionths_shown(now.trace_ratio)),
    },
];

// Who may come in: members and clients.

static PROOF: &[Setting] = &[
    Setting {
        key: "secret_file",
        group: Group::Proof,
        value: "FILE",
        brief: "The file with the cluster secret: only nodes that have it can join, and their traffic is encrypted",
        more: "Use the same secret on every node. `mangrove secret new FILE` makes one. The file may hold two, one a line: \
               the node uses the first and accepts both. It is read again while the node runs.",
        wants: PATH,
        unsaid: Some(Unsaid { means: "no secret", example: "/etc/mangrove/secret" }),
        read: |now, text| put(&mut now.secret_file, file(text)),
        show: |now| file_shown(now.secret_file.as_ref()),
    },
    Setting {
        key: "secret",
        group: Group::Proof,
        value: SECRET,
        brief: "The cluster secret itself, instead of a file",
        more: "Only as the variable `MANGROVE_SECRET`, because others on the machine can see flags. Of two secrets, \
               separated by a comma, the first is used.",
        wants: "a secret as `mangrove secret new` prints it, or two with a comma between",
        unsaid: Some(Unsaid { means: "no secret", example: "" }),
        read: |now, text| put(&mut now.secret, Secrets::parse(text).ok().map(Some)),
        show: |now| now.secret.as_ref().map(|_| "(hidden)".to_owned()),
    },
    Setting {
        key: "require_token",
        group: Group::Proof,
        value: SWITCH,
        brief: "Answer only clients with an access token (mangrove token)",
        more: "Set it on all nodes, and give them a cluster secret: the first token is derived from it.",
        wants: "",
        unsaid: None,
        read: |now, text| put(&mut now.require_token, switch(text)),
        show: |now| switch_shown(now.require_token),
    },
    Setting {
        key: "http_cert",
        group: Group::Proof,
        value: "FILE",
        brief: "Serve HTTPS with this certificate, in PEM, followed by its intermediate certificates",
        more: "It must name the host that clients call: the node's IP address, or the first of `http_names`. Certificate \
               and key are read again while the node runs.",
        wants: PATH,
        unsaid: Some(Unsaid { means: "plain HTTP", example: "/etc/mangrove/http.crt" }),
        read: |now, text| put(&mut now.http_cert, file(text)),
        show: |now| file_shown(now.http_cert.as_ref()),
    },
    Setting {
        key: "http_key",
        group: Group::Proof,
        value: "FILE",
        brief: "The private key of that certificate, in PEM",
        more: "",
        wants: PATH,
        unsaid: Some(Unsaid { means: "plain HTTP", example: "/etc/mangrove/http.key" }),
        read: |now, text| put(&mut now.http_key, file(text)),
        show: |now| file_shown(now.http_key.as_ref()),
    },
    Setting {
        key: "tls_cert",
        group: Group::Proof,
        value: "FILE",
        brief: "Your own certificate for this node, in PEM, instead of one made from the secret",
        more: "It must name the host at which other nodes reach this one, and be valid for clients and servers. The three \
               files are read again while the node runs. Heartbeats still need the secret.",
        wants: PATH,
        unsaid: Some(Unsaid { means: "made from the secret", example: "/etc/mangrove/node.crt" }),
        read: |now, text| put(&mut now.tls_cert, file(text)),
        show: |now| file_shown(now.tls_cert.as_ref()),
    },
    Setting {
        key: "tls_key",
        group: Group::Proof,
        value: "FILE",
        brief: "The private key of that certificate, in PEM",
        more: "",
        wants: PATH,
        unsaid: Some(Unsaid { means: "made from the secret", example: "/etc/mangrove/node.key" }),
        read: |now, text| put(&mut now.tls_key, file(text)),
        show: |now| file_shown(now.tls_key.as_ref()),
    },
    Setting {
        key: "tls_ca",
        group: Group::Proof,
        value: "FILE",
        brief: "The authority that signs the other nodes' certificates, in PEM",
        more: "Anyone with a certificate of this authority can connect as a member. Use an authority for this cluster \
               alone.",
        wants: PATH,
        unsaid: Some(Unsaid { means: "made from the secret", example: "/etc/mangrove/ca.crt" }),
        read: |now, text| put(&mut now.tls_ca, file(text)),
        show: |now| file_shown(now.tls_ca.as_ref()),
    },
];

// How much a node takes on. Beyond it clients are refused with a clear answer, and nothing is stored.

static LIMITS: &[Setting] = &[
    Setting {
        key: "value_bytes_max",
        group: Group::Limits,
        value: "SIZE",
        brief: "The largest value that a client may write at this node",
        more: "",
        wants: "a size from 1 byte to 16MiB, like 65536, 64KiB or 1MiB",
        unsaid: None,
        read: |now, text| put(&mut now.value_bytes_max, within(bytes(text), 1..=VALUE_BYTES_LIMIT)),
        show: |now| Some(bytes_shown(now.value_bytes_max)),
    },
    Setting {
        key: "disk_kept_free",
        group: Group::Limits,
        value: "SIZE",
        brief: "Refuse new values when the disk has less free space than this",
        more: "The node adds what its engine needs to compact the data; at most 4GiB if you set this. Deletes and repair \
               continue. `0` turns this and the reserve file off.",
        wants: "a size, like 256MiB, or 0 for no limit",
        unsaid: Some(Unsaid { means: "a twentieth of the disk, at most 256MiB", example: "256MiB" }),
        read: |now, text| put(&mut now.disk_kept_free, bytes(text).map(Some)),
        show: |now| now.disk_kept_free.map(bytes_shown),
    },
    Setting {
        key: "connections_max",
        group: Group::Limits,
        value: "NUMBER",
        brief: "How many connections clients may have",
        more: "A further one replaces the longest idle connection, or waits if none has been idle for a second. Never more \
               than half of the files that the process may have open. A node raises its soft limit of open files to the hard \
               limit.",
        wants: "a number from 1 to 1000000",
        unsaid: Some(Unsaid { means: "4096, or what open files allow", example: "4096" }),
        read: |now, text| put(&mut now.connections_max, places(text)),
        show: |now| places_shown(now.connections_max),
    },
    Setting {
        key: "connections_each_max",
        group: Group::Limits,
        value: "NUMBER",
        brief: "How many connections one address may have",
        more: "A further one replaces that address's longest idle connection. If none has been idle for a second, it is \
               answered 503 and closed. All clients behind one proxy have one address.",
        wants: "a number from 1 to 1000000",
        unsaid: Some(Unsaid { means: "three quarters of all connections", example: "3072" }),
        read: |now, text| put(&mut now.connections_each_max, places(text)),
        show: |now| places_shown(now.connections_each_max),
    },
    Setting {
        key: "connections_idle_max",
        group: Group::Limits,
        value: "DURATION",
        brief: "How long a connection stays open without a request",
        more: "Make it longer than the same time of a proxy in front, usually 60 s. Otherwise the proxy sends a request now \
               and then into a connection that is just being closed. The head of a request must also arrive within this \
               time.",
        // Mangrove's own clients keep theirs for 15 s.
        wants: "a duration from 20s to 1h, with its unit",
        unsaid: None,
        read: |now, text| put(&mut now.connections_idle_max, within(duration(text), 20_000 * MS..=HOUR)),
        show: |now| Some(humantime::format_duration(now.connections_idle_max).to_string()),
    },
    Setting {
        key: "requests_max",
        group: Group::Limits,
        value: "NUMBER",
        brief: "How many requests are answered at the same time; more get 503",
        more: "Requests that wait for changes are not counted.",
        wants: "a number from 1 to 65536",
        unsaid: None,
        read: |now, text| put(&mut now.requests_max, within(text.parse().ok(), 1..=65_536)),
        show: |now| Some(now.requests_max.to_string()),
    },
    Setting {
        key: "watches_max",
        group: Group::Limits,
        value: "NUMBER",
        brief: "How many watches and waiting reads there may be; more get 503",
        more: "Each takes up to 4 MiB while its reader is slow.",
        wants: "a number from 1 to 1000000",
        unsaid: Some(Unsaid { means: "half of all connections", example: "2048" }),
        read: |now, text| put(&mut now.watches_max, places(text)),
        show: |now| places_shown(now.watches_max),
    },
    Setting {
        key: "body_memory_max",
        group: Group::Limits,
        value: "SIZE",
        brief: "Memory for all request bodies together; when it is full, requests get 503",
        more: "Long answers that clients read slowly may take as much again.",
        wants: "a size from 72MiB, which one import may take, to 1024GiB",
        unsaid: Some(Unsaid {
            means: "a quarter of what the process may use, 72MiB to 256MiB",
            example: "256MiB",
        }),
        read: |now, text| put(&mut now.body_memory_max, within(bytes(text), BODY_BYTES_MIN..=1 << 40)),
        show: |now| Some(bytes_shown(now.body_memory_max)),
    },
];

// What makes a node faster or safer, each at the cost of the other.

static TUNING: &[Setting] = &[
    Setting {
        key: "durability",
        group: Group::Tuning,
        value: "fsync|interval",
        brief: "When an acknowledged write is on this node's disk",
        more: "`fsync`: before it is acknowledged. `interval`: within about a second afterwards. Until then, a crash of the \
               process or the machine can lose it.",
        wants: "",
        unsaid: None,
        read: |now, text| put(&mut now.durability, word(DURABILITIES, text)),
        show: |now| word_shown(DURABILITIES, now.durability),
    },
    Setting {
        key: "engine",
        group: Group::Tuning,
        value: "sled|fjall",
        brief: "The storage engine that keeps the data of a new data directory",
        more: "A data directory is opened by the engine that made it; a start that asks for the other one is refused. The \
               members of a cluster may have different engines.",
        wants: "",
        unsaid: Some(Unsaid {
            means: "the one that made the data directory, `sled` for a new one",
            example: "sled",
        }),
        read: |now, text| put(&mut now.engine, word(ENGINES, text).map(Some)),
        show: |now| now.engine.and_then(|engine| word_shown(ENGINES, engine)),
    },
    Setting {
        key: "cache_memory",
        group: Group::Tuning,
        value: "SIZE",
        brief: "Memory for the cache of the storage engine",
        more: "The node needs about as much again for everything else.",
        wants: "a size from 8MiB to 1024GiB, like 64MiB",
        unsaid: Some(Unsaid {
            means: "an eighth of what the process may use, 8MiB to 256MiB",
            example: "256MiB",
        }),
        read: |now, text| put(&mut now.cache_memory, within(bytes(text), CACHE_BYTES_MIN..=1 << 40)),
        show: |now| Some(bytes_shown(now.cache_memory)),
    },
    Setting {
        key: "fanout",
        group: Group::Tuning,
        value: "MEMBERS",
        brief: "To how many random live members a new write is sent in each round",
        more: "More is faster and costs more messages.",
        wants: "a number from 1 to 64",
        unsaid: None,
        read: |now, text| put(&mut now.fanout, within(text.parse().ok(), 1..=64)),
        show: |now| Some(now.fanout.to_string()),
    },
    Setting {
        key: "repair_interval",
        group: Group::Tuning,
        value: "DURATION",
        brief: "Time between two repair sessions that this node begins",
        more: "It varies by an eighth. While nothing changes and all live members are identical, it grows up to eight times \
               as long. A shorter time repairs sooner, and costs a round trip of less than 200 bytes each time.",
        wants: "a duration from 10ms to 1h, with its unit",
        unsaid: None,
        read: |now, text| put(&mut now.repair_interval, within(duration(text), 10 * MS..=HOUR)),
        show: |now| Some(humantime::format_duration(now.repair_interval).to_string()),
    },
    Setting {
        key: "repair_max_bytes_per_second",
        group: Group::Tuning,
        value: "SIZE",
        brief: "The most bytes a second that repair sends and receives together",
        more: "All sessions count.",
        // The largest value must pass within one session, beside another one, and a frame well before its peer takes
        // silence for the end.
        wants: "a size (a second) of 128KiB or more, like 8MiB; leave it out for no limit",
        unsaid: Some(Unsaid { means: "no limit", example: "8MiB" }),
        read: |now, text| {
            let rate = within(bytes(text), 128 << 10..=u64::MAX).and_then(NonZeroU64::new);
            put(&mut now.repair_max_bytes_per_second, rate.map(Some))
        },
        show: |now| now.repair_max_bytes_per_second.map(|rate| bytes_shown(rate.get())),
    },
    Setting {
        key: "repair_governor",
        group: Group::Tuning,
        value: SWITCH,
        brief: "Slow repair down while it makes clients' requests slower",
        more: "",
        wants: "",
        unsaid: None,
        read: |now, text| put(&mut now.repair_governor, switch(text)),
        show: |now| switch_shown(now.repair_governor),
    },
    Setting {
        key: "scrub_bytes_per_second",
        group: Group::Tuning,
        value: "SIZE",
        brief: "How fast the node reads all its data once a day, to find damage",
        more: "It then finds damage before somebody needs the data. `0` turns this off.",
        // The largest value is then read in less than five minutes.
        wants: "a size (a second) of 64KiB or more, like 2MiB, or 0 for never",
        unsaid: None,
        read: |now, text| {
            let rate = bytes(text).filter(|rate| *rate == 0 || *rate >= 64 << 10);
            put(&mut now.scrub_bytes_per_second, rate)
        },
        show: |now| Some(bytes_shown(now.scrub_bytes_per_second)),
    },
    Setting {
        key: "forget_deletes",
        group: Group::Tuning,
        value: SWITCH,
        brief: "Forget deletes once every member has them",
        more: "Set it to the same value on all nodes. `off` keeps a tombstone for every deleted key for ever.",
        wants: "",
        unsaid: None,
        read: |now, text| put(&mut now.forget_deletes, switch(text)),
        show: |now| switch_shown(now.forget_deletes),
    },
    Setting {
        key: "forget_grace",
        group: Group::Tuning,
        value: "DURATION",
        brief: "How long a forgotten delete stays on disk after it has left the tree",
        more: "",
        // Longer than a session may last: what one has named must still be there when its data comes.
        wants: "a duration from 6m to 7d",
        unsaid: None,
        read: |now, text| put(&mut now.forget_grace, within(duration(text), 6 * MINUTE..=7 * DAY)),
        show: |now| Some(humantime::format_duration(now.forget_grace).to_string()),
    },
];

// For tests and benchmarks.

static TRIALS: &[Setting] = &[
    Setting {
        key: "rumors",
        group: Group::Tests,
        value: SWITCH,
        brief: "Push new writes to other members at once",
        more: "With `off` they wait for the next repair session.",
        wants: "",
        unsaid: None,
        read: |now, text| put(&mut now.rumors, switch(text)),
        show: |now| switch_shown(now.rumors),
    },
    Setting {
        key: "anti_entropy",
        group: Group::Tests,
        value: SWITCH,
        brief: "Begin repair sessions",
        more: "The node answers them in any case, and begins them while it is behind. With `off`, nothing repairs what \
               rumors have lost.",
        wants: "",
        unsaid: None,
        read: |now, text| put(&mut now.anti_entropy, switch(text)),
        show: |now| switch_shown(now.anti_entropy),
    },
    Setting {
        key: "repair_method",
        group: Group::Tests,
        value: "auto|tree|sketch",
        brief: "How this node looks for differences when it answers a session",
        more: "`auto`: by the cheaper method for the expected number of differences.",
        wants: "",
        unsaid: None,
        read: |now, text| put(&mut now.repair_method, word(REPAIR_METHODS, text)),
        show: |now| word_shown(REPAIR_METHODS, now.repair_method),
    },
    Setting {
        key: "allow_drills",
        group: Group::Tests,
        value: SWITCH,
        brief: "Allow clients to cut this node off from the others for a while",
        more: "For practice: see `mangrove drill`.",
        wants: "",
        unsaid: None,
        read: |now, text| put(&mut now.allow_drills, switch(text)),
        show: |now| switch_shown(now.allow_drills),
    },
    Setting {
        key: "transport_delay",
        group: Group::Tests,
        value: "DURATION",
        brief: "Delay each frame and heartbeat by this time before it is sent",
        more: "If it is set on all nodes, every round trip takes twice this much longer.",
        wants: "a duration from 0s to 5s, with its unit",
        unsaid: None,
        read: |now, text| put(&mut now.transport_delay, within(duration(text), Duration::ZERO..=5000 * MS)),
        show: |now| Some(humantime::format_duration(now.transport_delay).to_string()),
    },
];
