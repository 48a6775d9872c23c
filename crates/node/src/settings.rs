//! What a node is told before it starts: flags over `MANGROVE_*` over a TOML file over the defaults.
//!
//! `table` has a row for every setting, from which flags, variables, TOML keys, help and documents are made. `layers`
//! collects the settings and notes who set them, `values` parses each one, and this file checks that they fit together. Each
//! mistake is one sentence that says what to write instead.

mod layers;
pub(crate) mod setting;
pub(crate) mod table;
pub(crate) mod values;

use std::fs;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use gossip::rumor::FANOUT;
use gossip::session::MethodPreference;
use http_api::AllowedHosts;
use storage::EngineKind;
use thiserror::Error;

pub use self::layers::{LoadedSettings, SettingFlags, load};
pub(crate) use self::layers::{load_http_settings, read_small_file};
pub use self::values::NodeName;
use crate::secret::{self, Secrets};

/// The port of HTTP where none is given.
pub const DEFAULT_HTTP_PORT: u16 = 7710;

/// The port of gossip (UDP heartbeats and TCP frames on one number) where none is given.
pub const DEFAULT_GOSSIP_PORT: u16 = 7711;

/// The largest value that any setting may allow, in bytes.
pub const VALUE_BYTES_LIMIT: u64 = 16 * 1024 * 1024;

/// Whether a node with seeds may found a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FoundingPolicy {
    /// It waits until a member lets it in (the default).
    Off,
    /// Once no seed turns out to be a member, or may be one: also where none is there.
    On,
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
    /// Whether a start is refused if `data_dir` holds no data.
    pub require_data: bool,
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
    pub found: FoundingPolicy,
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
    /// How long a tombstone stays on the disk after it has left the tree: 6 minutes to 7 days.
    pub forget_grace: Duration,
    /// How repair finds what differs.
    pub repair_method: MethodPreference,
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
const DEFAULT_SCRUB_BYTES_PER_SECOND: u64 = 2 << 20;

/// A node that stops lets its clients' requests end for 10 s, and then syncs.
const DEFAULT_START_WAIT: Duration = Duration::from_secs(15);

impl Default for Settings {
    /// What holds where nobody says otherwise.
    fn default() -> Self {
        let loopback = |port| SocketAddr::from(([127, 0, 0, 1], port));
        Self {
            data_dir: PathBuf::from("mangrove-data/node"),
            require_data: false,
            http: loopback(DEFAULT_HTTP_PORT),
            http_names: Vec::new(),
            gossip: loopback(DEFAULT_GOSSIP_PORT),
            advertise: None,
            join: Vec::new(),
            found: FoundingPolicy::Off,
            name: NodeName::from_local_hostname(),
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
            start_wait: DEFAULT_START_WAIT,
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
            body_memory_max: default_body_memory(),
            engine: None,
            cache_memory: default_cache_memory(),
            fanout: usize::from(FANOUT),
            durability: Durability::Fsync,
            repair_max_bytes_per_second: None,
            repair_governor: true,
            forget_deletes: true,
            forget_grace: Duration::from_secs(600),
            repair_method: MethodPreference::Auto,
            scrub_bytes_per_second: DEFAULT_SCRUB_BYTES_PER_SECOND,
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
    pub fn advertised_gossip_address(&self, bound: SocketAddr) -> String {
        self.advertise.clone().unwrap_or_else(|| bound.to_string())
    }

    /// By which names clients may call the node. Where nobody says it and HTTP is served beyond loopback, by any: names are
    /// how other machines find it.
    #[must_use]
    pub fn allowed_hosts(&self) -> AllowedHosts {
        let allows_any = if self.http_names.is_empty() {
            !self.http.ip().is_loopback()
        } else {
            self.http_names.iter().any(|name| name == "*")
        };
        if allows_any { AllowedHosts::Any } else { AllowedHosts::Named(self.http_names.clone()) }
    }

    /// Where others are told to find this node's HTTP: `host:port`, with `https://` before it where that is served. It is the
    /// first of its names where it has a certificate, which names it so; else the bound address, or the advertised host where
    /// HTTP listens on every address.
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

/// Why settings were refused: one sentence that names the value, where it came from and what to write instead.
#[derive(Debug, Error, PartialEq, Eq)]
#[error("{0}")]
pub struct SettingsError(pub String);

impl From<SettingsError> for crate::exit::FatalError {
    fn from(error: SettingsError) -> Self {
        Self::InvalidSettings(error.0)
    }
}

// Whether settings that hold alone fit together.

/// Checks what single values cannot show. `said_by` names a setting in the words of whoever said it.
fn validate(settings: &Settings, describe_source: &dyn Fn(&str) -> String) -> Result<(), SettingsError> {
    let gossip_hint = "name the cluster's secret with --secret-file (mangrove secret new FILE makes one), ";
    let http_hint = "ask clients for tokens with --require-token, encrypt with --http-cert and --http-key, ";
    let http_protected = settings.require_token && settings.http_cert.is_some();
    for (key, address, protected, risk, hint) in [
        (
            "http",
            settings.http,
            http_protected,
            "nothing keeps strangers from reading and writing there",
            http_hint,
        ),
        (
            "gossip",
            settings.gossip,
            settings.has_secret(),
            "nothing keeps strangers from joining",
            gossip_hint,
        ),
    ] {
        if !protected && !settings.insecure && !address.ip().is_loopback() {
            return Err(SettingsError(format!(
                "{} is {address}, which other machines can reach, and {risk}: {hint}choose a loopback address like \
                 127.0.0.1:{}, or add --insecure if the network is private",
                describe_source(key),
                address.port()
            )));
        }
    }
    validate_peer_security(settings, describe_source)?;
    validate_client_security(settings, describe_source)?;
    if settings.gossip.ip().is_unspecified() && settings.advertise.is_none() {
        return Err(SettingsError(format!(
            "{} is {}, which is no address that others could reach: add --advertise HOST:{} with the name or \
             address under which they do",
            describe_source("gossip"),
            settings.gossip,
            settings.gossip.port()
        )));
    }
    if settings.http.port() != 0
        && settings.http.port() == settings.gossip.port()
        && addresses_overlap(settings)
    {
        return Err(SettingsError(format!(
            "HTTP and gossip cannot both listen on port {}: change --http or --gossip",
            settings.http.port()
        )));
    }
    Ok(())
}

/// Secrets from one place, certificates as a whole.
fn validate_peer_security(
    settings: &Settings,
    describe_source: &dyn Fn(&str) -> String,
) -> Result<(), SettingsError> {
    if settings.secret.is_some() && settings.secret_file.is_some() {
        return Err(SettingsError(format!(
            "{} and {} both say the cluster's secret: take one of them away",
            describe_source("secret"),
            describe_source("secret_file")
        )));
    }
    if settings.secret_file.as_deref().is_some_and(secret::file_name_contains_secret) {
        return Err(SettingsError(format!(
            "{} wants the path of a file, and this is a secret itself, or named like one: write it into a file of another \
             name (mangrove secret new FILE makes both)",
            describe_source("secret_file")
        )));
    }
    let tls_files = [&settings.tls_cert, &settings.tls_key, &settings.tls_ca];
    let tls_file_count = tls_files.iter().filter(|file| file.is_some()).count();
    if tls_file_count != 0 && tls_file_count != tls_files.len() {
        return Err(SettingsError(
            "tls_cert, tls_key and tls_ca go together: say all three, or none to have certificates made from the secret"
                .to_owned(),
        ));
    }
    if tls_file_count != 0 && !settings.has_secret() {
        return Err(SettingsError(format!(
            "{} alone does not do: heartbeats are sealed by a cluster secret, so add --secret-file",
            describe_source("tls_cert")
        )));
    }
    Ok(())
}

/// What proves clients and nodes to each other.
fn validate_client_security(
    settings: &Settings,
    describe_source: &dyn Fn(&str) -> String,
) -> Result<(), SettingsError> {
    if settings.http_cert.is_some() != settings.http_key.is_some() {
        return Err(SettingsError(
            "http_cert and http_key go together: say both, or neither to serve plain HTTP".to_owned(),
        ));
    }
    if settings.require_token && !settings.has_secret() {
        return Err(SettingsError(format!(
            "{} needs a cluster secret, for who has that makes the first token: add --secret-file (mangrove secret new FILE \
             makes one)",
            describe_source("require_token")
        )));
    }
    Ok(())
}

fn addresses_overlap(settings: &Settings) -> bool {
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
const REPAIR_METHODS: &[(&str, MethodPreference)] = &[
    ("auto", MethodPreference::Auto),
    ("tree", MethodPreference::Tree),
    ("sketch", MethodPreference::Sketch),
];

// How much memory this process may use, and what follows from that where nobody says it.

/// On a machine with enough memory, in bytes.
const DEFAULT_CACHE_BYTES: u64 = 256 << 20;
const DEFAULT_BODY_BYTES: u64 = 256 << 20;
/// The least that works.
const CACHE_BYTES_MIN: u64 = 8 << 20;
const BODY_BYTES_MIN: u64 = 72 << 20;

/// For the store's cache: an eighth.
fn default_cache_memory() -> u64 {
    memory_share(memory_limit(), 8, CACHE_BYTES_MIN, DEFAULT_CACHE_BYTES)
}

/// For what clients are sending: a quarter.
fn default_body_memory() -> u64 {
    memory_share(memory_limit(), 4, BODY_BYTES_MIN, DEFAULT_BODY_BYTES)
}

/// Looked up once: every command that reads settings begins with the defaults.
fn memory_limit() -> Option<u64> {
    static MEMORY_LIMIT: OnceLock<Option<u64>> = OnceLock::new();
    *MEMORY_LIMIT.get_or_init(|| read_memory_limit(Path::new("/")))
}

fn memory_share(limit: Option<u64>, divisor: u64, min: u64, max: u64) -> u64 {
    limit.map_or(max, |bytes| (bytes / divisor).clamp(min, max))
}

/// What the machine has, or the least that this process's control groups leave it, in bytes. None where the system says neither.
/// `root` is where the system's files lie.
fn read_memory_limit(root: &Path) -> Option<u64> {
    let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
    let meminfo = read("proc/meminfo");
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let total_kib = total.and_then(|total| total.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    let cgroups = read("proc/self/cgroup");
    let limits = cgroups.lines().flat_map(|cgroup| cgroup_limits(root, cgroup));
    total_kib.map(|kib| kib.saturating_mul(1024)).into_iter().chain(limits).min()
}

/// The limits of a control group, `number:controllers:path`, and of all above it. Within a container its own one may be shown as the
/// topmost.
fn cgroup_limits(root: &Path, cgroup: &str) -> Vec<u64> {
    let mut fields = cgroup.splitn(3, ':').skip(1);
    let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { return Vec::new() };
    let (mount_point, files) = match controllers {
        "" => ("sys/fs/cgroup", ["memory.max", "memory.high"].as_slice()),
        list if list.split(',').any(|controller| controller == "memory") => {
            ("sys/fs/cgroup/memory", ["memory.limit_in_bytes"].as_slice())
        }
        _ => return Vec::new(),
    };
    let ancestors = Path::new(path.trim_start_matches('/')).ancestors();
    let files = ancestors.flat_map(|ancestor| files.iter().map(move |file| ancestor.join(file)));
    // Where there is no limit stands a word, or a number beyond all memory.
    files
        .filter_map(|file| fs::read_to_string(root.join(mount_point).join(file)).ok()?.trim().parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use std::ffi::{OsStr, OsString};
    use std::os::unix::ffi::OsStrExt;

    use super::*;
    use crate::secret::Secret;

    const MIB: u64 = 1 << 20;

    /// A machine of 4 GiB with these files.
    fn limit_mib(files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let meminfo = ("proc/meminfo", "MemTotal:        4194304 kB\nMemFree:  1 kB\n");
        for (path, text) in files.iter().chain([&meminfo]) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        read_memory_limit(root.path()).map(|bytes| bytes / MIB)
    }

    #[test]
    fn uses_lowest_memory_limit_of_all_cgroups() {
        assert_eq!(limit_mib(&[]), Some(4096));
        let unified = ("proc/self/cgroup", "0::/system.slice/mangrove.service\n");
        let own_limit = "sys/fs/cgroup/system.slice/mangrove.service/memory.max";
        assert_eq!(limit_mib(&[unified, (own_limit, "max\n")]), Some(4096));
        assert_eq!(limit_mib(&[unified, (own_limit, "268435456\n")]), Some(256));
        let slice_limit = ("sys/fs/cgroup/system.slice/memory.high", "134217728\n");
        assert_eq!(limit_mib(&[unified, (own_limit, "268435456\n"), slice_limit]), Some(128));
        // As containers see it, with one version and the other.
        let container = ("proc/self/cgroup", "0::/\n");
        assert_eq!(limit_mib(&[container, ("sys/fs/cgroup/memory.max", "536870912")]), Some(512));
        let cgroup_v1 = ("proc/self/cgroup", "5:devices:/docker/ab\n4:cpu,memory:/docker/ab\n0::/\n");
        let limit = |bytes| ("sys/fs/cgroup/memory/memory.limit_in_bytes", bytes);
        assert_eq!(limit_mib(&[cgroup_v1, limit("268435456\n")]), Some(256));
        assert_eq!(limit_mib(&[cgroup_v1, limit("9223372036854771712\n")]), Some(4096));
        assert_eq!(read_memory_limit(Path::new("/nowhere")), None);
    }

    #[test]
    fn default_cache_scales_with_memory_up_to_cap() {
        let cache = |mib: u64| memory_share(Some(mib * MIB), 8, CACHE_BYTES_MIN, DEFAULT_CACHE_BYTES) / MIB;
        assert_eq!([32, 256, 1024, 2048, 65536].map(cache), [8, 32, 128, 256, 256]);
        assert_eq!(memory_share(None, 8, CACHE_BYTES_MIN, DEFAULT_CACHE_BYTES), DEFAULT_CACHE_BYTES);
    }

    fn environment(pairs: &[(&str, &str)]) -> Vec<(OsString, OsString)> {
        pairs.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
    }

    fn write_config(dir: &Path, text: &str) -> PathBuf {
        let path = dir.join("mangrove.toml");
        std::fs::write(&path, text).unwrap();
        path
    }

    fn load_error(flags: &SettingFlags, variables: &[(&str, &str)]) -> String {
        load(flags, environment(variables), None).unwrap_err().to_string()
    }

    fn load_toml(text: &str) -> Result<Settings, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = write_config(dir.path(), text);
        let loaded = load(&SettingFlags::default(), [], Some(&path));
        loaded
            .map(|loaded| loaded.settings)
            .map_err(|error| error.to_string().replace(&path.display().to_string(), "mangrove.toml"))
    }

    fn toml_error(text: &str) -> String {
        load_toml(text).unwrap_err()
    }

    #[test]
    fn defaults_are_valid_and_use_loopback() {
        let loaded = load(&SettingFlags::default(), [], None).unwrap();
        assert!(loaded.warnings.is_empty());
        let settings = loaded.settings;
        assert_eq!(settings, Settings::default());
        assert_eq!(settings.http.to_string(), "127.0.0.1:7710");
        assert_eq!(settings.gossip.to_string(), "127.0.0.1:7711");
        assert_eq!((settings.durability, settings.forget_deletes), (Durability::Fsync, true));
    }

    #[test]
    fn formatted_settings_parse_back() {
        for setting in table::all().filter(|setting| !setting.is_secret()) {
            let example = setting.implicit_default.map(|implicit| implicit.example.to_owned());
            let value = setting.default_value().or(example).unwrap();
            let mut settings = Settings::default();
            assert!((setting.parse)(&mut settings, &value).is_some(), "{} = {value}", setting.key);
            assert_eq!((setting.format)(&settings), Some(value), "{}", setting.key);
            assert_eq!(setting.choices().is_empty(), !setting.expected.is_empty(), "{}", setting.key);
            for choice in setting.choices() {
                assert!((setting.parse)(&mut settings, choice).is_some(), "{} = {choice}", setting.key);
                assert_eq!((setting.format)(&settings).as_deref(), Some(choice), "{}", setting.key);
            }
            assert!((setting.parse)(&mut settings, "a b/\u{e9}:").is_none() || setting.is_path());
        }
    }

    #[test]
    fn enforces_documented_ranges() {
        for (key, valid, invalid) in [
            ("value_bytes_max", ["1", "16MiB"], ["0", "16777217"]),
            ("connections_max", ["1", "1000000"], ["0", "1000001"]),
            ("connections_idle_max", ["20s", "1h"], ["19s", "61m"]),
            ("requests_max", ["1", "65536"], ["0", "65537"]),
            ("body_memory_max", ["72MiB", "1024GiB"], ["71MiB", "1025GiB"]),
            ("cache_memory", ["8MiB", "1024GiB"], ["7MiB", "1025GiB"]),
            ("start_wait", ["0s", "1y"], ["1y 1s", "1"]),
            ("fanout", ["1", "64"], ["0", "65"]),
            ("repair_interval", ["10ms", "1h"], ["9ms", "61m"]),
            ("repair_max_bytes_per_second", ["128KiB", "9GiB"], ["131071", "0"]),
            ("scrub_bytes_per_second", ["64KiB", "0"], ["65535", "1"]),
            ("forget_grace", ["6m", "7d"], ["5m", "8d"]),
            ("transport_delay", ["0s", "5s"], ["5001ms", "1"]),
        ] {
            let setting = setting::Setting::find(key).unwrap();
            let accepts = |text: &str| (setting.parse)(&mut Settings::default(), text).is_some();
            assert!(valid.into_iter().all(accepts), "{key}");
            assert!(!invalid.into_iter().any(accepts), "{key}");
        }
    }

    #[test]
    fn sample_file_lists_every_setting_at_its_default() {
        let file = setting::sample_file();
        assert_eq!(load_toml(&file).unwrap(), Settings::default(), "all of it is a comment");
        let lines = file.lines().map(|line| match line.strip_prefix('#') {
            Some(setting) if !setting.starts_with(' ') && !setting.is_empty() => setting,
            _ => line,
        });
        let uncommented = lines.collect::<Vec<_>>().join("\n");
        let mut settings = load_toml(&uncommented).unwrap_or_else(|error| panic!("{error}\n{uncommented}"));
        // These have no default to write down, and stand there with an example.
        assert_eq!((settings.name.as_str(), settings.join.len()), ("n1", 2));
        assert_eq!(settings.advertise.take().as_deref(), Some("10.0.0.1:7711"));
        let Settings { secret_file, http_cert, http_key, tls_cert, tls_key, tls_ca, .. } = &mut settings;
        for file in [secret_file, http_cert, http_key, tls_cert, tls_key, tls_ca] {
            assert!(file.take().is_some_and(|file| file.starts_with("/etc/mangrove")));
        }
        let Settings { connections_max, connections_each_max, watches_max, .. } = &mut settings;
        for limit in [connections_max, connections_each_max, watches_max] {
            assert!(limit.take().is_some());
        }
        assert_eq!(settings.engine.take(), Some(EngineKind::Sled));
        assert_eq!(settings.disk_kept_free.take(), Some(256 << 20));
        assert_eq!(settings.otlp_endpoint.take().as_deref(), Some("http://127.0.0.1:4318"));
        assert_eq!(std::mem::take(&mut settings.http_names), ["store.example"]);
        assert_eq!(settings.repair_max_bytes_per_second.take().map(NonZeroU64::get), Some(8 << 20));
        let default = Settings::default();
        (settings.name, settings.join) = (NodeName::from_local_hostname(), Vec::new());
        (settings.cache_memory, settings.body_memory_max) = (default.cache_memory, default.body_memory_max);
        assert_eq!(settings, default);
        assert!(file.lines().all(|line| line.chars().count() <= 110), "{file}");
    }

    #[test]
    fn flags_override_environment_which_overrides_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = write_config(
            dir.path(),
            "name = 'file'\nfanout = 0x5\nrepair_interval = '2s'\nrumors = false\nvalue_bytes_max = '64KiB'\njoin = ['a', 'b:1']\n",
        );
        let flags = SettingFlags::from_pairs(&[("name", "flag")]);
        let variables =
            environment(&[("MANGROVE_NAME", "variable"), ("MANGROVE_DURABILITY", "interval"), ("HOME", "/")]);
        let loaded = load(&flags, variables, Some(&path)).unwrap();
        let settings = &loaded.settings;
        assert_eq!((settings.name.as_str(), settings.fanout), ("flag", 5));
        assert_eq!(
            (settings.repair_interval, settings.durability),
            (Duration::from_secs(2), Durability::Interval)
        );
        assert_eq!((settings.value_bytes_max, settings.rumors), (65_536, false));
        assert_eq!(settings.join, ["a:7711", "b:1"]);
        let source = |key| loaded.source_of(setting::Setting::find(key).unwrap()).map(ToString::to_string);
        assert_eq!(source("name").as_deref(), Some("--name"));
        assert_eq!(source("durability").as_deref(), Some("MANGROVE_DURABILITY"));
        assert_eq!(source("fanout"), Some(format!("{}:2:1", path.display())));
        assert_eq!(source("http"), None);
    }

    #[test]
    fn parses_comma_separated_seeds_from_environment() {
        let variables = environment(&[("MANGROVE_JOIN", "a:7711, b:7711,"), ("MANGROVE_FOUND", "true")]);
        let settings = load(&SettingFlags::default(), variables, None).unwrap().settings;
        assert_eq!(settings.join, ["a:7711", "b:7711"]);
        assert_eq!(settings.found, FoundingPolicy::On);
        let variables = environment(&[("MANGROVE_FOUND", "together")]);
        assert_eq!(
            load(&SettingFlags::default(), variables, None).unwrap().settings.found,
            FoundingPolicy::Together
        );
    }

    #[test]
    fn file_errors_include_line_and_column() {
        for (text, expected) in [
            (
                "\nrepair-interval = '1s'",
                r#""repair-interval" in mangrove.toml:2:1 is not a setting; did you mean "repair_interval"?"#,
            ),
            (
                "[node]\nname = 'a'",
                r#""node" in mangrove.toml:1:2 is a table, but settings stand in none: take it out"#,
            ),
            (
                "fanout = 3\n  name = ['a']",
                "name in mangrove.toml:2:3 has the wrong shape: it wants one value",
            ),
            (
                "join = [7711]",
                "join in mangrove.toml:1:1 has the wrong shape: it wants a list, or one text with commas",
            ),
            (
                "durability = 'never'",
                r#"durability in mangrove.toml:1:1 is "never", but it wants fsync or interval"#,
            ),
        ] {
            assert_eq!(toml_error(text), expected);
        }
        assert!(toml_error("colour = 'green'").contains("the settings are data_dir, http, "));
        for (text, location) in
            [("fanout = 3\nname = ", "mangrove.toml:2:"), ("name = 'a'\nname = 'b'", "mangrove.toml:2:1 ")]
        {
            let message = toml_error(text);
            assert!(
                message.starts_with(location)
                    && message.contains("is not valid TOML")
                    && !message.contains('\n'),
                "{message}"
            );
        }
        assert!(toml_error(&"#".repeat((1 << 20) + 1)).contains("longer than 1 MiB"));
    }

    #[test]
    fn accepts_bom_crlf_and_utf16() {
        let dir = tempfile::tempdir().unwrap();
        let text = "\u{feff}# of the web cluster\r\nname = 'a'\r\nfanout = 5\r\n\r\n";
        let path = dir.path().join("mangrove.toml");
        let load_bytes = |bytes: Vec<u8>| {
            std::fs::write(&path, bytes).unwrap();
            load(&SettingFlags::default(), [], Some(&path))
                .map(|loaded| loaded.settings)
                .map_err(|error| error.to_string())
        };
        for bytes in [text.into(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            let settings = load_bytes(bytes).unwrap();
            assert_eq!((settings.name.as_str(), settings.fanout), ("a", 5));
        }
        let message = load_bytes(b"name = 'a'\n# caf\xe9\n".to_vec()).unwrap_err();
        assert!(message.contains("its line 2 is not in UTF-8"), "{message}");
        // The first line of such a file of variables, and the end of each.
        let variables = environment(&[("\u{feff}MANGROVE_NAME", "b\r"), ("MANGROVE_FANOUT", "\u{feff}6")]);
        let loaded = load(&SettingFlags::default(), variables, None).unwrap();
        assert_eq!(
            (loaded.settings.name.as_str(), loaded.settings.fanout, loaded.warnings.len()),
            ("b", 6, 0)
        );
    }

    #[test]
    fn invalid_value_error_names_source_and_expected_format() {
        assert_eq!(
            load_error(&SettingFlags::from_pairs(&[("repair_interval", "10")]), &[]),
            "--repair-interval is \"10\", but it wants a duration from 10ms to 1h, with its unit"
        );
        assert_eq!(
            load_error(&SettingFlags::default(), &[("MANGROVE_VALUE_BYTES_MAX", "17MiB")]),
            "MANGROVE_VALUE_BYTES_MAX is \"17MiB\", but it wants a size from 1 byte to 16MiB, like 65536, 64KiB or 1MiB"
        );
        assert_eq!(
            load_error(&SettingFlags::default(), &[("MANGROVE_REPAIR_METHOD", "guess")]),
            "MANGROVE_REPAIR_METHOD is \"guess\", but it wants auto, tree or sketch"
        );
        let non_utf8 = [("MANGROVE_DATA_DIR".into(), OsStr::from_bytes(b"/d\xff").to_owned())];
        let message = load(&SettingFlags::default(), non_utf8, None).unwrap_err().to_string();
        assert!(message.contains("MANGROVE_DATA_DIR") && message.contains("no text in UTF-8"), "{message}");
    }

    #[test]
    fn expands_quotes_and_tilde_in_paths_but_rejects_variables() {
        let home = std::env::home_dir().unwrap();
        let (quoted, home_relative) =
            (("MANGROVE_DATA_DIR", "\"/srv/x\""), ("MANGROVE_SECRET_FILE", "~/secret"));
        let settings =
            load(&SettingFlags::default(), environment(&[quoted, home_relative]), None).unwrap().settings;
        assert_eq!((settings.data_dir, settings.secret_file), ("/srv/x".into(), Some(home.join("secret"))));
        assert_eq!(load_toml("data_dir = '~/x'").unwrap().data_dir, home.join("x"));
        for setting in table::all().filter(|setting| setting.is_path()) {
            let message = load_error(&SettingFlags::default(), &[(setting.env_var().as_str(), "$HOME/x")]);
            assert!(
                message.starts_with(&setting.env_var())
                    && message.contains("'$NAME' and a single quote are not"),
                "{message}"
            );
        }
        // A shell has read what a flag says.
        let flags = SettingFlags::from_pairs(&[("data_dir", "/srv/Foo$Bar")]);
        assert_eq!(
            load(&flags, environment(&[]), None).unwrap().settings.data_dir,
            Path::new("/srv/Foo$Bar")
        );
    }

    #[test]
    fn finds_local_http_address_without_flags() {
        let dir = tempfile::tempdir().unwrap();
        let path = write_config(dir.path(), "http = '0.0.0.0:1'\nhttp_cert = '/c'\n");
        // It would not start so: its flags may say the rest.
        let result = load_http_settings(
            environment(&[("MANGROVE_HTTP", "10.0.0.1:2"), ("MANGROVE_FANOUT", "x")]),
            Some(&path),
        );
        let settings = result.unwrap();
        assert_eq!(
            (settings.http.to_string().as_str(), settings.http_cert),
            ("10.0.0.1:2", Some("/c".into()))
        );
        assert!(load_http_settings(environment(&[("MANGROVE_HTTP", "x")]), None).is_err());
    }

    #[test]
    fn missing_file_error_names_path() {
        let error =
            load(&SettingFlags::default(), [], Some(Path::new("/no/such.toml"))).unwrap_err().to_string();
        assert!(error.starts_with("the settings file /no/such.toml cannot be read"), "{error}");
    }

    #[test]
    fn non_loopback_address_needs_protection_and_advertised_host() {
        let unspecified = ("gossip", "0.0.0.0:7711");
        assert_eq!(
            load_error(&SettingFlags::from_pairs(&[unspecified]), &[]),
            "--gossip is 0.0.0.0:7711, which other machines can reach, and nothing keeps strangers from joining: name the \
             cluster's secret with --secret-file (mangrove secret new FILE makes one), choose a loopback address like \
             127.0.0.1:7711, or add --insecure if the network is private"
        );
        let (secret, advertise) = (("secret_file", "/s"), ("advertise", "n1"));
        load(&SettingFlags::from_pairs(&[unspecified, secret, advertise]), [], None).unwrap();
        let message = load_error(&SettingFlags::from_pairs(&[("http", "0.0.0.0:7710"), secret]), &[]);
        assert!(
            message.starts_with("--http")
                && message.contains("nothing keeps strangers")
                && message.contains("--require-token"),
            "{message}"
        );
        let insecure = ("insecure", "on");
        assert_eq!(
            load_error(&SettingFlags::from_pairs(&[unspecified, insecure]), &[]),
            "--gossip is 0.0.0.0:7711, which is no address that others could reach: add --advertise HOST:7711 with the \
             name or address under which they do"
        );
        let complete =
            SettingFlags::from_pairs(&[unspecified, insecure, ("http", "0.0.0.0:7710"), ("advertise", "n1")]);
        let settings = load(&complete, [], None).unwrap().settings;
        assert_eq!(settings.advertised_gossip_address(settings.gossip), "n1:7711");
        assert_eq!(settings.advertised_http_address(settings.http, settings.gossip), "n1:7710");
    }

    #[test]
    fn rejects_same_port_for_http_and_gossip() {
        let flags = SettingFlags::from_pairs(&[("http", "127.0.0.1:7711")]);
        assert!(load_error(&flags, &[]).starts_with("HTTP and gossip cannot both listen on port 7711"));
    }

    #[test]
    fn warns_about_unknown_variables() {
        let variables = environment(&[
            ("MANGROVE_FANOUTT", "3"),
            ("MANGROVE_SERVICE_HOST", "x"),
            ("MANGROVE_PORT_7710_TCP", "tcp://10.0.0.9:7710"),
            ("MANGROVE_LOG", "x"),
            ("MANGROVE_COMMIT", "x"),
            ("MANGROVE_fanout", "x"),
        ]);
        assert_eq!(
            load(&SettingFlags::default(), variables, None).unwrap().warnings,
            [
                "MANGROVE_FANOUTT is not a setting and was ignored; did you mean MANGROVE_FANOUT?",
                "MANGROVE_fanout is not a setting and was ignored; did you mean MANGROVE_FANOUT?",
                "not a setting, and ignored: MANGROVE_PORT_7710_TCP, MANGROVE_SERVICE_HOST (container platforms make \
                 variables that begin with the name of a service)"
            ]
        );
    }

    #[test]
    fn secret_comes_only_from_environment_and_is_never_printed() {
        let text = Secret::random().encode();
        let loaded =
            load(&SettingFlags::default(), environment(&[("MANGROVE_SECRET", &text)]), None).unwrap();
        let setting = setting::Setting::find("secret").unwrap();
        assert_eq!((setting.format)(&loaded.settings).as_deref(), Some("(hidden)"));
        assert!(loaded.settings.has_secret() && !format!("{:?}", loaded.settings).contains(&text));
        let truncated = &text[..60];
        let message = load_error(&SettingFlags::default(), &[("MANGROVE_SECRET", truncated)]);
        assert!(
            message.starts_with("MANGROVE_SECRET is something else") && !message.contains(truncated),
            "{message}"
        );
        let bytes = [text.as_bytes(), b"\xff"].concat();
        let non_utf8 = [("MANGROVE_SECRET".into(), OsStr::from_bytes(&bytes).to_owned())];
        let message = load(&SettingFlags::default(), non_utf8, None).unwrap_err().to_string();
        assert!(message.contains("no text in UTF-8") && !message.contains(&text), "{message}");
        for path in [text.clone(), format!("/etc/{text}"), format!("# of web\n{text}\n")] {
            let message = load_error(&SettingFlags::from_pairs(&[("secret_file", &path)]), &[]);
            assert!(
                message.starts_with("--secret-file wants the path of a file") && !message.contains(&text),
                "{message}"
            );
        }
        let message = toml_error(&format!("secret = '{text}'"));
        assert!(message.contains("secret_file") && !message.contains(&text), "{message}");
        let message =
            load_error(&SettingFlags::from_pairs(&[("secret_file", "/s")]), &[("MANGROVE_SECRET", &text)]);
        assert!(message.contains("MANGROVE_SECRET and --secret-file both"), "{message}");
    }

    #[test]
    fn custom_certificates_require_all_files_and_secret() {
        let message =
            load_error(&SettingFlags::from_pairs(&[("tls_cert", "/c"), ("secret_file", "/s")]), &[]);
        assert!(message.contains("go together"), "{message}");
        let tls_flags = [("tls_cert", "/c"), ("tls_key", "/k"), ("tls_ca", "/a")];
        assert!(load_error(&SettingFlags::from_pairs(&tls_flags), &[]).contains("--secret-file"));
        let complete: Vec<_> = tls_flags.into_iter().chain([("secret_file", "/s")]).collect();
        load(&SettingFlags::from_pairs(&complete), [], None).unwrap();
    }
}
