//! What a node is told before it starts: flags over `MANGROVE_*` over a TOML file over the defaults.
//!
//! `table/` has a row for every setting, from which flags, variables, TOML keys, help and documents are made. `layers`
//! collects the settings and notes who set them, `values` parses each one, and this file checks that they fit together. Each
//! mistake is one sentence that says what to write instead.

pub(crate) mod commented;
mod layers;
mod memory;
pub(crate) mod nearest;
pub(crate) mod setting;
pub(crate) mod table;
mod toml_file;
pub(crate) mod values;

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use gossip::rumor::FANOUT;
use http_api::Hosts;
pub(crate) use layers::nearby;
pub use layers::{Loaded, load};
use storage::EngineKind;
use thiserror::Error;
pub(crate) use toml_file::file_bytes;
pub use values::NodeName;

use super::secret;
use crate::secret::Secrets;
pub use crate::settings::layers::Flags;

/// The port of HTTP where none is given.
pub const HTTP_PORT: u16 = 7710;

/// The port of gossip (UDP heartbeats and TCP frames on one number) where none is given.
pub const GOSSIP_PORT: u16 = 7711;

/// The largest value that any setting may allow, in bytes.
pub const VALUE_BYTES_LIMIT: u64 = 16 * 1024 * 1024;

/// Whether a node with seeds may found a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    /// It waits until a member lets it in (the default).
    No,
    /// Once no seed turns out to be a member, or may be one: also where none is there.
    Yes,
    /// Once all seeds are there and say that they have no cluster either.
    Together,
}

/// When an acknowledged write is on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Before it is acknowledged (the default).
    Fsync,
    /// Within about a second after: a crash of the process or of the machine can take the last acknowledged writes
    /// that only this node had.
    Interval,
}

/// How repair finds what differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RepairMethod {
    /// By whichever is cheaper for what seems to differ (the default).
    Auto,
    /// Always by the tree.
    Tree,
    /// By the sketch wherever it can be decoded.
    Sketch,
}

/// How log lines are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// For people on a terminal.
    Pretty,
    /// One JSON object a line, for programs.
    Json,
}

/// All that a node is told before it starts. Checked: every value lies within its documented range and the
/// values fit together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Where the node keeps everything; made if it is not there.
    pub data_dir: PathBuf,
    /// Where HTTP is served; port 0 takes a free one.
    pub http: SocketAddr,
    /// Names by which clients call this node over HTTP; `*` for any.
    pub http_names: Vec<String>,
    /// Where heartbeats (UDP) and frames (TCP) arrive; port 0 takes a free one.
    pub gossip: SocketAddr,
    /// `host:port` under which other nodes reach `gossip`, where it differs from the bound address.
    pub advertise: Option<String>,
    /// Seeds as `host:port`, to be resolved again on every attempt. May name this node itself.
    pub join: Vec<String>,
    /// Whether it may found a cluster where it has seeds, and the data directory is empty.
    pub found: Found,
    /// The node's name, unique in its cluster.
    pub name: NodeName,
    /// Allows addresses beyond loopback that nothing protects.
    pub insecure: bool,
    /// Whether clients must show an access token. Needs a cluster secret.
    pub require_token: bool,
    /// Whether `/readyz` answers 200 while the node has met no other member for a while.
    pub ready_isolated: bool,
    /// The certificate by which clients know this node, in PEM; HTTP is served as HTTPS then. With the next one, or neither.
    pub http_cert: Option<PathBuf>,
    /// Its private key in PEM.
    pub http_key: Option<PathBuf>,
    /// The cluster's secrets, where a variable says them.
    pub secret: Option<Secrets>,
    /// The file with the cluster's secrets, where they lie in one.
    pub secret_file: Option<PathBuf>,
    /// This node's certificate in PEM, where the operator makes them; with the next two, or none of the three.
    pub tls_cert: Option<PathBuf>,
    /// Its private key in PEM.
    pub tls_key: Option<PathBuf>,
    /// The authorities of other nodes' certificates in PEM.
    pub tls_ca: Option<PathBuf>,
    /// How long a start waits for what may pass, such as a port that another process still holds: 0 s to a year.
    pub start_wait: Duration,
    /// How log lines are written.
    pub log_format: LogFormat,
    /// The least level logged: error, warn, info, debug or trace.
    pub log_level: tracing::Level,
    /// The collector of traces, `http://host:port`; `None`: nothing is traced.
    pub otlp_endpoint: Option<String>,
    /// Of a million requests that come without a trace so many begin one.
    pub trace_ratio: u32,
    /// Time between two sessions that a node begins, jittered; 10 ms to 1 h. Shorter repairs sooner and costs
    /// a round trip under 200 bytes each time. Up to eight times as long while nothing changes and all live members were
    /// found identical.
    pub repair_interval: Duration,
    /// Whether new writes are pushed at once. Off, they wait for anti-entropy.
    pub rumors: bool,
    /// Whether sessions are begun. Off, nothing repairs what rumors lost, and only a node that is behind begins any:
    /// for tests and benchmarks only.
    pub anti_entropy: bool,
    /// The largest value that a client may write here, in bytes, 1 to [`VALUE_BYTES_LIMIT`].
    pub value_bytes_max: u64,
    /// Connections of clients at once. `None`: 4,096. Never more than half of the files that may be open.
    pub connections_max: Option<usize>,
    /// Connections from one address. `None`: three quarters of all.
    pub connections_each_max: Option<usize>,
    /// How long a connection is kept on which no request comes, 20 s to 1 h.
    pub connections_idle_max: Duration,
    /// Requests that are answered at once, 1 to 65,536.
    pub requests_max: usize,
    /// Watches and reads that wait, at once. `None`: half of all connections.
    pub watches_max: Option<usize>,
    /// Memory for what clients are sending, all together, in bytes: 72 MiB to 1 TiB.
    pub body_memory_max: u64,
    /// The engine that keeps the data. `None`: the one that made the data directory, and sled for a new one.
    pub engine: Option<EngineKind>,
    /// Memory for the store's cache, in bytes: 8 MiB to 1 TiB.
    pub cache_memory: u64,
    /// To how many random live members a rumor is pushed, 1 to 64. More is faster and costs more messages.
    pub fanout: usize,
    /// When an acknowledged write is on disk.
    pub durability: Durability,
    /// Bytes a second of repair, sent and taken in together, over all sessions; none for no limit. At
    /// least 128 KiB, so that the largest value passes within the time of one session.
    pub repair_max_bytes_per_second: Option<NonZeroU64>,
    /// Whether repair is slowed down while clients' requests take longer than they did lately.
    pub repair_governor: bool,
    /// Whether tombstones are forgotten once every member is known to hold them.
    pub forget_deletes: bool,
    /// How long a tombstone stays on the disk after it has left the tree: 6 minutes, which is longer than any session, to
    /// 7 days.
    pub forget_grace: Duration,
    /// How repair finds what differs.
    pub repair_method: RepairMethod,
    /// How fast the node reads its store again to find damage, in bytes a second; 0 for not at all, else at least
    /// 64 KiB.
    pub scrub_bytes_per_second: u64,
    /// How much of the disk is kept free, in bytes: with less, clients can delete and no longer write. `None`: a twentieth of the
    /// disk, at most 256 MiB.
    pub disk_kept_free: Option<u64>,
    /// Whether clients may cut this node off from the others for a bounded time.
    pub allow_drills: bool,
    /// Each frame and heartbeat is held back this long before it is sent, 0 to 5 s, so that a round trip takes twice as
    /// long more: for tests and benchmarks.
    pub transport_delay: Duration,
}

/// A pass of the scrub over 80 GB takes half a day, one over a million entries of 100 bytes two minutes, and as long as it
/// lasts it costs a twenty-fifth of a core (measured: 52 MB/s with one).
const SCRUB_BYTES_PER_SECOND: u64 = 2 << 20;

/// A node that stops lets its clients' requests end for 10 s, and then syncs.
const START_WAIT: Duration = Duration::from_secs(15);

impl Default for Settings {
    /// What holds where nobody says otherwise.
    fn default() -> Self {
        let loopback = |port| SocketAddr::from(([127, 0, 0, 1], port));
        Self {
            data_dir: PathBuf::from("mangrove-data/node"),
            http: loopback(HTTP_PORT),
            http_names: Vec::new(),
            gossip: loopback(GOSSIP_PORT),
            advertise: None,
            join: Vec::new(),
            found: Found::No,
            name: NodeName::of_this_machine(),
            insecure: false,
            require_token: false,
            ready_isolated: true,
            http_cert: None,
            http_key: None,
            secret: None,
            secret_file: None,
            tls_cert: None,
            tls_key: None,
            tls_ca: None,
            start_wait: START_WAIT,
            log_format: LogFormat::Pretty,
            log_level: tracing::Level::INFO,
            otlp_endpoint: None,
            trace_ratio: 1_000_000,
            repair_interval: Duration::from_secs(1),
            rumors: true,
            anti_entropy: true,
            value_bytes_max: 1 << 20,
            connections_max: None,
            connections_each_max: None,
            connections_idle_max: Duration::from_secs(180),
            requests_max: 1_024,
            watches_max: None,
            body_memory_max: memory::for_bodies(),
            engine: None,
            cache_memory: memory::for_cache(),
            fanout: usize::from(FANOUT),
            durability: Durability::Fsync,
            repair_max_bytes_per_second: None,
            repair_governor: true,
            forget_deletes: true,
            forget_grace: Duration::from_secs(600),
            repair_method: RepairMethod::Auto,
            scrub_bytes_per_second: SCRUB_BYTES_PER_SECOND,
            disk_kept_free: None,
            allow_drills: false,
            transport_delay: Duration::ZERO,
        }
    }
}

impl Settings {
    /// Whether nodes prove themselves to each other, and what they say is encrypted.
    #[must_use]
    pub fn has_secret(&self) -> bool {
        self.secret.is_some() || self.secret_file.is_some()
    }

    /// `host:port` under which other nodes reach gossip, once `bound` is known (port 0 asks for a free one).
    #[must_use]
    pub fn gossip_advertised(&self, bound: SocketAddr) -> String {
        self.advertise.clone().unwrap_or_else(|| bound.to_string())
    }

    /// By which names clients may call the node. Where nobody says it and HTTP is served beyond loopback, by any: names are
    /// how other machines find it.
    #[must_use]
    pub fn hosts(&self) -> Hosts {
        let any = if self.http_names.is_empty() {
            !self.http.ip().is_loopback()
        } else {
            self.http_names.iter().any(|name| name == "*")
        };
        if any { Hosts::Any } else { Hosts::Named(self.http_names.clone()) }
    }

    /// Where others are told to find this node's HTTP: `host:port`, with `https://` before it where that is served. It is the
    /// first of its names where it has a certificate, which names it so; else the bound address, or the advertised host where
    /// HTTP listens on every address.
    #[must_use]
    pub fn http_advertised(&self, bound_http: SocketAddr, bound_gossip: SocketAddr) -> String {
        let reached = self.http_reached(bound_http, bound_gossip);
        if self.http_cert.is_none() {
            return reached;
        }
        match self.http_names.first().filter(|name| *name != "*") {
            Some(name) => format!("https://{name}:{}", bound_http.port()),
            None => format!("https://{reached}"),
        }
    }

    fn http_reached(&self, bound_http: SocketAddr, bound_gossip: SocketAddr) -> String {
        if !bound_http.ip().is_unspecified() {
            return bound_http.to_string();
        }
        match self.advertise.as_deref().and_then(|address| address.rsplit_once(':')) {
            Some((host, _)) => format!("{host}:{}", bound_http.port()),
            None => SocketAddr::new(bound_gossip.ip(), bound_http.port()).to_string(),
        }
    }
}

/// Why settings were refused: one sentence that names the value, where it came from and what to write instead.
#[derive(Debug, Error, PartialEq, Eq)]
#[error("{0}")]
pub struct SettingsError(pub String);

impl From<SettingsError> for crate::exit::Fatal {
    fn from(error: SettingsError) -> Self {
        Self::Settings(error.0)
    }
}

// Whether settings that hold alone fit together.

/// Checks what single values cannot show. `said_by` names a setting in the words of whoever said it.
pub(crate) fn fitting(settings: &Settings, said_by: &dyn Fn(&str) -> String) -> Result<(), SettingsError> {
    let secret = "name the cluster's secret with --secret-file (mangrove secret new FILE makes one), ";
    let tokens = "ask clients for tokens with --require-token, encrypt with --http-cert and --http-key, ";
    let guarded = settings.require_token && settings.http_cert.is_some();
    for (key, address, protected, why, instead) in [
        ("http", settings.http, guarded, "nothing keeps strangers from reading and writing there", tokens),
        ("gossip", settings.gossip, settings.has_secret(), "nothing keeps strangers from joining", secret),
    ] {
        if !protected && !settings.insecure && !address.ip().is_loopback() {
            return Err(SettingsError(format!(
                "{} is {address}, which other machines can reach, and {why}: {instead}choose a loopback address like \
                 127.0.0.1:{}, or add --insecure if the network is private",
                said_by(key),
                address.port()
            )));
        }
    }
    proofs(settings, said_by)?;
    clients(settings, said_by)?;
    if settings.gossip.ip().is_unspecified() && settings.advertise.is_none() {
        return Err(SettingsError(format!(
            "{} is {}, which is no address that others could reach: add --advertise HOST:{} with the name or \
             address under which they do",
            said_by("gossip"),
            settings.gossip,
            settings.gossip.port()
        )));
    }
    if settings.http.port() != 0 && settings.http.port() == settings.gossip.port() && overlap(settings) {
        return Err(SettingsError(format!(
            "HTTP and gossip cannot both listen on port {}: change --http or --gossip",
            settings.http.port()
        )));
    }
    Ok(())
}

/// Secrets from one place, certificates as a whole.
fn proofs(settings: &Settings, said_by: &dyn Fn(&str) -> String) -> Result<(), SettingsError> {
    if settings.secret.is_some() && settings.secret_file.is_some() {
        return Err(SettingsError(format!(
            "{} and {} both say the cluster's secret: take one of them away",
            said_by("secret"),
            said_by("secret_file")
        )));
    }
    if settings.secret_file.as_deref().is_some_and(secret::stands_in_name) {
        return Err(SettingsError(format!(
            "{} wants the path of a file, and this is a secret itself, or named like one: write it into a file of another \
             name (mangrove secret new FILE makes both)",
            said_by("secret_file")
        )));
    }
    let files = [&settings.tls_cert, &settings.tls_key, &settings.tls_ca];
    let said = files.iter().filter(|file| file.is_some()).count();
    if said != 0 && said != files.len() {
        return Err(SettingsError(
            "tls_cert, tls_key and tls_ca go together: say all three, or none to have certificates made from the secret"
                .to_owned(),
        ));
    }
    if said != 0 && !settings.has_secret() {
        return Err(SettingsError(format!(
            "{} alone does not do: heartbeats are sealed by a cluster secret, so add --secret-file",
            said_by("tls_cert")
        )));
    }
    Ok(())
}

/// What proves clients and nodes to each other.
fn clients(settings: &Settings, said_by: &dyn Fn(&str) -> String) -> Result<(), SettingsError> {
    if settings.http_cert.is_some() != settings.http_key.is_some() {
        return Err(SettingsError(
            "http_cert and http_key go together: say both, or neither to serve plain HTTP".to_owned(),
        ));
    }
    if settings.require_token && !settings.has_secret() {
        return Err(SettingsError(format!(
            "{} needs a cluster secret, for who has that makes the first token: add --secret-file (mangrove secret new FILE \
             makes one)",
            said_by("require_token")
        )));
    }
    Ok(())
}

fn overlap(settings: &Settings) -> bool {
    let (http, gossip) = (settings.http.ip(), settings.gossip.ip());
    http == gossip || http.is_unspecified() || gossip.is_unspecified()
}

// The words that some settings take, and what they mean.

const LOG_FORMATS: &[(&str, LogFormat)] = &[("pretty", LogFormat::Pretty), ("json", LogFormat::Json)];
const LOG_LEVELS: &[(&str, tracing::Level)] = &[
    ("error", tracing::Level::ERROR),
    ("warn", tracing::Level::WARN),
    ("info", tracing::Level::INFO),
    ("debug", tracing::Level::DEBUG),
    ("trace", tracing::Level::TRACE),
];
const ENGINES: &[(&str, EngineKind)] =
    &[(EngineKind::Sled.name(), EngineKind::Sled), (EngineKind::Fjall.name(), EngineKind::Fjall)];
const DURABILITIES: &[(&str, Durability)] =
    &[("fsync", Durability::Fsync), ("interval", Durability::Interval)];
const REPAIR_METHODS: &[(&str, RepairMethod)] =
    &[("auto", RepairMethod::Auto), ("tree", RepairMethod::Tree), ("sketch", RepairMethod::Sketch)];

#[cfg(test)]
mod reference;
#[cfg(test)]
mod tests;
