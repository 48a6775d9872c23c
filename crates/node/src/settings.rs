//! The settings of a node. Flags override `MANGROVE_*` variables, which override the TOML file, which
//! overrides the defaults.
//!
//! `table` defines every setting once, and the flags, variables, TOML keys, help and documentation are
//! generated from it. `layers` collects the values and records their sources, `values` parses them, and this
//! file checks that they are consistent. Each error is one sentence that explains how to fix the setting.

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

/// The default HTTP port.
pub const DEFAULT_HTTP_PORT: u16 = 7710;

/// The default gossip port, used for both UDP heartbeats and TCP frames.
pub const DEFAULT_GOSSIP_PORT: u16 = 7711;

/// The upper bound of the `value_bytes_max` setting.
pub const VALUE_BYTES_LIMIT: u64 = 16 * 1024 * 1024;

/// The conditions under which a node with seeds may found a new cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FoundingPolicy {
    /// The node never founds a cluster, and waits until a member admits it. This is the default.
    Off,
    /// The node founds a cluster if no seed appears to be a member of one, including when no seed is
    /// reachable.
    On,
    /// The node founds a cluster once all seeds have responded that they have no cluster either.
    Together,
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

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Pretty,
    /// One JSON object per line.
    Json,
}

/// The validated settings of a node. Every value is within its documented range, and the values are
/// consistent with each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The directory for all of the node's files. It is created if it does not exist.
    pub data_dir: PathBuf,
    /// If true, the node refuses to start when `data_dir` contains no data.
    pub require_data: bool,
    /// The address on which HTTP is served. Port 0 selects a free port.
    pub http: SocketAddr,
    /// The host names that clients may use in HTTP requests. `*` allows any name.
    pub http_names: Vec<String>,
    /// The address for heartbeats (UDP) and frames (TCP). Port 0 selects a free port.
    pub gossip: SocketAddr,
    /// The `host:port` at which other nodes reach `gossip`, if it differs from the bound address.
    pub advertise: Option<String>,
    /// The seeds as `host:port`, which are resolved again on every attempt. The list may include this node.
    pub join: Vec<String>,
    /// The conditions under which a node with seeds and an empty data directory founds a cluster.
    pub found: FoundingPolicy,
    /// The node's name, unique in its cluster.
    pub name: NodeName,
    /// Allows listening on non-loopback addresses without authentication or encryption.
    pub insecure: bool,
    /// If true, clients must present an access token. This requires a cluster secret.
    pub require_token: bool,
    /// If true, `/readyz` answers 200 even when the node has had no recent contact with another member.
    pub ready_isolated: bool,
    /// The PEM certificate for HTTPS. It must be set together with `http_key`. Without it, the node serves
    /// plain HTTP.
    pub http_cert: Option<PathBuf>,
    /// The PEM private key of `http_cert`.
    pub http_key: Option<PathBuf>,
    /// The cluster secrets, if they are given in an environment variable.
    pub secret: Option<Secrets>,
    /// The file that contains the cluster secrets, if they are given in a file.
    pub secret_file: Option<PathBuf>,
    /// An operator-supplied PEM certificate for connections between nodes. It must be set together with
    /// `tls_key` and `tls_ca`.
    pub tls_cert: Option<PathBuf>,
    /// The PEM private key of `tls_cert`.
    pub tls_key: Option<PathBuf>,
    /// The PEM certificates of the authorities that sign other nodes' certificates.
    pub tls_ca: Option<PathBuf>,
    /// The time for which startup retries transient errors, such as a port that is still in use. From 0 s to
    /// one year.
    pub start_wait: Duration,
    /// The format of log lines.
    pub log_format: LogFormat,
    /// The lowest level that is logged: error, warn, info, debug or trace.
    pub log_level: tracing::Level,
    /// The URL of the trace collector. `None` disables tracing.
    pub otlp_endpoint: Option<String>,
    /// The sampling ratio, in millionths, for requests that arrive without a trace context.
    pub trace_ratio: u32,
    /// The interval between repair sessions that this node starts, before jitter. From 10 ms to 1 h. A
    /// shorter interval repairs sooner, and each session costs a round trip of under 200 bytes. The interval
    /// grows up to eightfold while nothing changes and all live members are in sync.
    pub repair_interval: Duration,
    /// If true, new writes are pushed to other members immediately. Otherwise they spread only by
    /// anti-entropy.
    pub rumors: bool,
    /// If true, the node starts repair sessions. Otherwise it starts them only while it is behind, and
    /// nothing repairs lost rumors. Disable this only for tests and benchmarks.
    pub anti_entropy: bool,
    /// The size in bytes of the largest value that a client may write to this node. From 1 to
    /// [`VALUE_BYTES_LIMIT`].
    pub value_bytes_max: u64,
    /// The maximum number of client connections, capped at half of the limit on open files. `None` means
    /// 4,096.
    pub connections_max: Option<usize>,
    /// The maximum number of connections from one address. `None` means three quarters of all connections.
    pub connections_each_max: Option<usize>,
    /// The time after which an idle connection is closed. From 20 s to 1 h.
    pub connections_idle_max: Duration,
    /// The maximum number of concurrent requests. From 1 to 65,536.
    pub requests_max: usize,
    /// The maximum number of concurrent watches and waiting reads. `None` means half of all connections.
    pub watches_max: Option<usize>,
    /// The memory for all request bodies combined, in bytes. From 72 MiB to 1 TiB.
    pub body_memory_max: u64,
    /// The storage engine. `None` means the engine that created the data directory, or sled for a new
    /// directory.
    pub engine: Option<EngineKind>,
    /// The size of the store's cache, in bytes. From 8 MiB to 1 TiB.
    pub cache_memory: u64,
    /// The number of random live members to which a rumor is pushed. From 1 to 64. A higher fanout is faster
    /// but sends more messages.
    pub fanout: usize,
    /// The point at which a write becomes durable, relative to its acknowledgement.
    pub durability: Durability,
    /// The limit on repair traffic, counting bytes sent and received in all sessions. `None` means no limit.
    /// The minimum is 128 KiB, so that the largest value can be transferred within one session.
    pub repair_max_bytes_per_second: Option<NonZeroU64>,
    /// If true, repair is throttled while the latency of client requests is above its recent level.
    pub repair_governor: bool,
    /// If true, tombstones are garbage-collected once every member is known to have them.
    pub forget_deletes: bool,
    /// The time for which a collected tombstone stays on disk after its removal from the Merkle tree. From 6
    /// minutes to 7 days.
    pub forget_grace: Duration,
    /// The method that repair uses to find the keys that differ.
    pub repair_method: MethodPreference,
    /// The rate at which the scrub reads the store to find damage. 0 disables the scrub, and any other value
    /// is at least 64 KiB.
    pub scrub_bytes_per_second: u64,
    /// The free disk space, in bytes, below which clients can delete but not write. `None` means a twentieth
    /// of the disk, up to 256 MiB.
    pub disk_kept_free: Option<u64>,
    /// If true, clients may start a drill, which isolates this node from its peers for a limited time.
    pub allow_drills: bool,
    /// An artificial delay before each frame and heartbeat is sent, for tests and benchmarks. From 0 to 5 s.
    /// If both nodes set it, a round trip grows by twice this delay.
    pub transport_delay: Duration,
}

/// At this rate, a scrub pass takes half a day for 80 GB, or two minutes for a million entries of 100 bytes.
/// It uses 4% of a core while it runs (one core was measured at 52 MB/s).
const DEFAULT_SCRUB_BYTES_PER_SECOND: u64 = 2 << 20;

/// Long enough for a previous process to exit: it drains client requests for up to 10 s and then syncs its
/// store.
const DEFAULT_START_WAIT: Duration = Duration::from_secs(15);

impl Default for Settings {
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
    /// Returns true if a cluster secret is configured, in which case traffic between nodes is authenticated
    /// and encrypted.
    #[must_use]
    pub fn has_secret(&self) -> bool {
        self.secret.is_some() || self.secret_file.is_some()
    }

    /// Returns the `host:port` at which other nodes reach this node. `bound` is the address that was actually
    /// bound, which differs from `gossip` if its port is 0.
    #[must_use]
    pub fn advertised_gossip_address(&self, bound: SocketAddr) -> String {
        self.advertise.clone().unwrap_or_else(|| bound.to_string())
    }

    /// Returns the host names that clients may use. If none are configured and HTTP listens on a non-loopback
    /// address, any name is allowed, because other machines typically connect by name.
    #[must_use]
    pub fn allowed_hosts(&self) -> AllowedHosts {
        let allows_any = if self.http_names.is_empty() {
            !self.http.ip().is_loopback()
        } else {
            self.http_names.iter().any(|name| name == "*")
        };
        if allows_any { AllowedHosts::Any } else { AllowedHosts::Named(self.http_names.clone()) }
    }

    /// Returns the HTTP address that this node advertises, as `host:port`, prefixed with `https://` if it has
    /// a certificate.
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

impl From<SettingsError> for crate::exit::FatalError {
    fn from(error: SettingsError) -> Self {
        Self::InvalidSettings(error.0)
    }
}

/// Checks the constraints that involve several settings. `describe_source` returns the flag, variable or
/// file location that set a key, for use in error messages.
fn validate(settings: &Settings, describe_source: &dyn Fn(&str) -> String) -> Result<(), SettingsError> {
    let gossip_hint = "set a cluster secret with --secret-file (mangrove secret new FILE creates one), ";
    let http_hint =
        "require access tokens with --require-token and encrypt with --http-cert and --http-key, ";
    let http_protected = settings.require_token && settings.http_cert.is_some();
    for (key, address, protected, risk, hint) in [
        ("http", settings.http, http_protected, "anyone could read and write data", http_hint),
        ("gossip", settings.gossip, settings.has_secret(), "anyone could join the cluster", gossip_hint),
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
            "{} is {}, which other nodes cannot connect to: add --advertise HOST:{} with the host name or \
             address that they should use",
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

/// Checks that the cluster secret has only one source, and that custom certificates are configured
/// completely.
fn validate_peer_security(
    settings: &Settings,
    describe_source: &dyn Fn(&str) -> String,
) -> Result<(), SettingsError> {
    if settings.secret.is_some() && settings.secret_file.is_some() {
        return Err(SettingsError(format!(
            "{} and {} both set the cluster secret: remove one of them",
            describe_source("secret"),
            describe_source("secret_file")
        )));
    }
    if settings.secret_file.as_deref().is_some_and(secret::file_name_contains_secret) {
        return Err(SettingsError(format!(
            "{} must be the path of a file, but its value looks like a secret: store the secret in a file with a different \
             name (mangrove secret new FILE creates a secret and its file)",
            describe_source("secret_file")
        )));
    }
    let tls_files = [&settings.tls_cert, &settings.tls_key, &settings.tls_ca];
    let tls_file_count = tls_files.iter().filter(|file| file.is_some()).count();
    if tls_file_count != 0 && tls_file_count != tls_files.len() {
        return Err(SettingsError(
            "tls_cert, tls_key and tls_ca must be set together: set all three, or none to derive certificates from the secret"
                .to_owned(),
        ));
    }
    if tls_file_count != 0 && !settings.has_secret() {
        return Err(SettingsError(format!(
            "{} also needs a cluster secret, which encrypts heartbeats: add --secret-file",
            describe_source("tls_cert")
        )));
    }
    Ok(())
}

/// Checks that the settings for HTTPS and access tokens are complete.
fn validate_client_security(
    settings: &Settings,
    describe_source: &dyn Fn(&str) -> String,
) -> Result<(), SettingsError> {
    if settings.http_cert.is_some() != settings.http_key.is_some() {
        return Err(SettingsError(
            "http_cert and http_key must be set together: set both, or neither to serve plain HTTP"
                .to_owned(),
        ));
    }
    if settings.require_token && !settings.has_secret() {
        return Err(SettingsError(format!(
            "{} needs a cluster secret, from which the first access token is derived: add --secret-file (mangrove secret new FILE \
             creates one)",
            describe_source("require_token")
        )));
    }
    Ok(())
}

fn addresses_overlap(settings: &Settings) -> bool {
    let (http, gossip) = (settings.http.ip(), settings.gossip.ip());
    http == gossip || http.is_unspecified() || gossip.is_unspecified()
}

// The names of the values of enumerated settings.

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

// The memory defaults, which scale with the memory available to this process.

/// The defaults on a machine with enough memory.
const DEFAULT_CACHE_BYTES: u64 = 256 << 20;
const DEFAULT_BODY_BYTES: u64 = 256 << 20;
/// The smallest sizes that work.
const CACHE_BYTES_MIN: u64 = 8 << 20;
const BODY_BYTES_MIN: u64 = 72 << 20;

/// Returns the default cache size, an eighth of the available memory.
fn default_cache_memory() -> u64 {
    memory_share(memory_limit(), 8, CACHE_BYTES_MIN, DEFAULT_CACHE_BYTES)
}

/// Returns the default memory for request bodies, a quarter of the available memory.
fn default_body_memory() -> u64 {
    memory_share(memory_limit(), 4, BODY_BYTES_MIN, DEFAULT_BODY_BYTES)
}

/// Returns the memory available to this process. The result is cached, because every load of the settings
/// starts from the defaults.
fn memory_limit() -> Option<u64> {
    static MEMORY_LIMIT: OnceLock<Option<u64>> = OnceLock::new();
    *MEMORY_LIMIT.get_or_init(|| read_memory_limit(Path::new("/")))
}

fn memory_share(limit: Option<u64>, divisor: u64, min: u64, max: u64) -> u64 {
    limit.map_or(max, |bytes| (bytes / divisor).clamp(min, max))
}

/// Returns the lowest of the machine's total memory and this process's cgroup limits, in bytes, or `None` if
/// neither is known. `root` is the directory that contains `proc` and `sys`.
fn read_memory_limit(root: &Path) -> Option<u64> {
    let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
    let meminfo = read("proc/meminfo");
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let total_kib = total.and_then(|total| total.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    let cgroups = read("proc/self/cgroup");
    let limits = cgroups.lines().flat_map(|cgroup| cgroup_limits(root, cgroup));
    total_kib.map(|kib| kib.saturating_mul(1024)).into_iter().chain(limits).min()
}

/// Returns the memory limits of a cgroup, given as `number:controllers:path`, and of all its ancestors.
/// Inside a container, the container's own cgroup may be mounted as the root.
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
    // An unlimited cgroup contains either `max`, which does not parse, or a number larger than any machine's
    // memory.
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

    /// Returns the memory limit of a simulated 4 GiB machine that has the given files.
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
        // These cases show the view from inside a container, with cgroup v2 and then v1.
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
        assert_eq!(load_toml(&file).unwrap(), Settings::default(), "every line is commented out");
        let lines = file.lines().map(|line| match line.strip_prefix('#') {
            Some(setting) if !setting.starts_with(' ') && !setting.is_empty() => setting,
            _ => line,
        });
        let uncommented = lines.collect::<Vec<_>>().join("\n");
        let mut settings = load_toml(&uncommented).unwrap_or_else(|error| panic!("{error}\n{uncommented}"));
        // These settings have no literal default, so the file shows an example value.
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
                r#""node" in mangrove.toml:1:2 is a table, but all settings are top-level keys: remove the table header"#,
            ),
            (
                "fanout = 3\n  name = ['a']",
                "name in mangrove.toml:2:3 has the wrong type: expected a single value",
            ),
            (
                "join = [7711]",
                "join in mangrove.toml:1:1 has the wrong type: expected a list or a comma-separated string",
            ),
            (
                "durability = 'never'",
                r#"durability in mangrove.toml:1:1 is "never", but it must be fsync or interval"#,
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
        // An environment file can leave a BOM before its first variable and a carriage return after each
        // value.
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
            "--repair-interval is \"10\", but it must be a duration from 10ms to 1h, with its unit"
        );
        assert_eq!(
            load_error(&SettingFlags::default(), &[("MANGROVE_VALUE_BYTES_MAX", "17MiB")]),
            "MANGROVE_VALUE_BYTES_MAX is \"17MiB\", but it must be a size from 1 byte to 16MiB, like 65536, 64KiB or 1MiB"
        );
        assert_eq!(
            load_error(&SettingFlags::default(), &[("MANGROVE_REPAIR_METHOD", "guess")]),
            "MANGROVE_REPAIR_METHOD is \"guess\", but it must be auto, tree or sketch"
        );
        let non_utf8 = [("MANGROVE_DATA_DIR".into(), OsStr::from_bytes(b"/d\xff").to_owned())];
        let message = load(&SettingFlags::default(), non_utf8, None).unwrap_err().to_string();
        assert!(message.contains("MANGROVE_DATA_DIR") && message.contains("not valid UTF-8"), "{message}");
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
                    && message.contains("'$NAME' and an unpaired quote are not"),
                "{message}"
            );
        }
        // A flag has already been expanded by the shell, so its `$` is literal.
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
        // These settings would not pass validation, but the node's flags may supply the missing ones.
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
            "--gossip is 0.0.0.0:7711, which other machines can reach, and anyone could join the cluster: set a \
             cluster secret with --secret-file (mangrove secret new FILE creates one), choose a loopback address like \
             127.0.0.1:7711, or add --insecure if the network is private"
        );
        let (secret, advertise) = (("secret_file", "/s"), ("advertise", "n1"));
        load(&SettingFlags::from_pairs(&[unspecified, secret, advertise]), [], None).unwrap();
        let message = load_error(&SettingFlags::from_pairs(&[("http", "0.0.0.0:7710"), secret]), &[]);
        assert!(
            message.starts_with("--http")
                && message.contains("anyone could read and write")
                && message.contains("--require-token"),
            "{message}"
        );
        let insecure = ("insecure", "on");
        assert_eq!(
            load_error(&SettingFlags::from_pairs(&[unspecified, insecure]), &[]),
            "--gossip is 0.0.0.0:7711, which other nodes cannot connect to: add --advertise HOST:7711 with the \
             host name or address that they should use"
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
                "ignored variables that are not settings: MANGROVE_PORT_7710_TCP, MANGROVE_SERVICE_HOST (container platforms set \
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
            message.starts_with("MANGROVE_SECRET is set to a value that is not shown")
                && !message.contains(truncated),
            "{message}"
        );
        let bytes = [text.as_bytes(), b"\xff"].concat();
        let non_utf8 = [("MANGROVE_SECRET".into(), OsStr::from_bytes(&bytes).to_owned())];
        let message = load(&SettingFlags::default(), non_utf8, None).unwrap_err().to_string();
        assert!(message.contains("not valid UTF-8") && !message.contains(&text), "{message}");
        for path in [text.clone(), format!("/etc/{text}"), format!("# of web\n{text}\n")] {
            let message = load_error(&SettingFlags::from_pairs(&[("secret_file", &path)]), &[]);
            assert!(
                message.starts_with("--secret-file must be the path of a file") && !message.contains(&text),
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
        assert!(message.contains("must be set together"), "{message}");
        let tls_flags = [("tls_cert", "/c"), ("tls_key", "/k"), ("tls_ca", "/a")];
        assert!(load_error(&SettingFlags::from_pairs(&tls_flags), &[]).contains("--secret-file"));
        let complete: Vec<_> = tls_flags.into_iter().chain([("secret_file", "/s")]).collect();
        load(&SettingFlags::from_pairs(&complete), [], None).unwrap();
    }
}
