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

pub use self::layers::{Flags, Loaded, load};
pub(crate) use self::layers::{file_bytes, nearby};
pub use self::values::NodeName;
use crate::secret::{self, Secrets};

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
const SCRUB_BYTES_PER_SECOND: u64 = 2 << 20;

/// A node that stops lets its clients' requests end for 10 s, and then syncs.
const START_WAIT: Duration = Duration::from_secs(15);

impl Default for Settings {
    /// What holds where nobody says otherwise.
    fn default() -> Self {
        let loopback = |port| SocketAddr::from(([127, 0, 0, 1], port));
        Self {
            data_dir: PathBuf::from("mangrove-data/node"),
            require_data: false,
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
            body_memory_max: for_bodies(),
            engine: None,
            cache_memory: for_cache(),
            fanout: usize::from(FANOUT),
            durability: Durability::Fsync,
            repair_max_bytes_per_second: None,
            repair_governor: true,
            forget_deletes: true,
            forget_grace: Duration::from_secs(600),
            repair_method: MethodPreference::Auto,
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
    pub fn hosts(&self) -> AllowedHosts {
        let any = if self.http_names.is_empty() {
            !self.http.ip().is_loopback()
        } else {
            self.http_names.iter().any(|name| name == "*")
        };
        if any { AllowedHosts::Any } else { AllowedHosts::Named(self.http_names.clone()) }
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
fn fitting(settings: &Settings, said_by: &dyn Fn(&str) -> String) -> Result<(), SettingsError> {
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
    if settings.secret_file.as_deref().is_some_and(secret::file_name_contains_secret) {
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
const REPAIR_METHODS: &[(&str, MethodPreference)] = &[
    ("auto", MethodPreference::Auto),
    ("tree", MethodPreference::Tree),
    ("sketch", MethodPreference::Sketch),
];

// How much memory this process may use, and what follows from that where nobody says it.

/// On a machine with enough memory, in bytes.
const CACHE_BYTES: u64 = 256 << 20;
const BODY_BYTES: u64 = 256 << 20;
/// The least that works.
const CACHE_BYTES_MIN: u64 = 8 << 20;
const BODY_BYTES_MIN: u64 = 72 << 20;

/// For the store's cache: an eighth.
fn for_cache() -> u64 {
    part(allowed_here(), 8, CACHE_BYTES_MIN, CACHE_BYTES)
}

/// For what clients are sending: a quarter.
fn for_bodies() -> u64 {
    part(allowed_here(), 4, BODY_BYTES_MIN, BODY_BYTES)
}

/// Looked up once: every command that reads settings begins with the defaults.
fn allowed_here() -> Option<u64> {
    static ALLOWED: OnceLock<Option<u64>> = OnceLock::new();
    *ALLOWED.get_or_init(|| allowed(Path::new("/")))
}

fn part(allowed: Option<u64>, of: u64, least: u64, most: u64) -> u64 {
    allowed.map_or(most, |bytes| (bytes / of).clamp(least, most))
}

/// What the machine has, or the least that this process's control groups leave it, in bytes. None where the system says neither.
/// `root` is where the system's files lie.
fn allowed(root: &Path) -> Option<u64> {
    let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
    let memory = read("proc/meminfo");
    let total = memory.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let machine = total.and_then(|total| total.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    let groups = read("proc/self/cgroup");
    let limits = groups.lines().flat_map(|group| limits(root, group));
    machine.map(|kib| kib.saturating_mul(1024)).into_iter().chain(limits).min()
}

/// The limits of a control group, `number:controllers:path`, and of all above it. Within a container its own one may be shown as the
/// topmost.
fn limits(root: &Path, group: &str) -> Vec<u64> {
    let mut fields = group.splitn(3, ':').skip(1);
    let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { return Vec::new() };
    let (top, files) = match controllers {
        "" => ("sys/fs/cgroup", ["memory.max", "memory.high"].as_slice()),
        some if some.split(',').any(|one| one == "memory") => {
            ("sys/fs/cgroup/memory", ["memory.limit_in_bytes"].as_slice())
        }
        _ => return Vec::new(),
    };
    let above = Path::new(path.trim_start_matches('/')).ancestors();
    let files = above.flat_map(|above| files.iter().map(move |file| above.join(file)));
    // Where there is no limit stands a word, or a number beyond all memory.
    files.filter_map(|file| fs::read_to_string(root.join(top).join(file)).ok()?.trim().parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::ffi::{OsStr, OsString};
    use std::os::unix::ffi::OsStrExt;

    use super::*;
    use crate::secret::Secret;

    const MIB: u64 = 1 << 20;

    /// A machine of 4 GiB with these files.
    fn machine(files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let memory = ("proc/meminfo", "MemTotal:        4194304 kB\nMemFree:  1 kB\n");
        for (path, text) in files.iter().chain([&memory]) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        allowed(root.path()).map(|bytes| bytes / MIB)
    }

    #[test]
    fn the_least_limit_counts_of_all_groups_that_the_process_is_in() {
        assert_eq!(machine(&[]), Some(4096));
        let unified = ("proc/self/cgroup", "0::/system.slice/mangrove.service\n");
        let own = "sys/fs/cgroup/system.slice/mangrove.service/memory.max";
        assert_eq!(machine(&[unified, (own, "max\n")]), Some(4096));
        assert_eq!(machine(&[unified, (own, "268435456\n")]), Some(256));
        let slice = ("sys/fs/cgroup/system.slice/memory.high", "134217728\n");
        assert_eq!(machine(&[unified, (own, "268435456\n"), slice]), Some(128));
        // As containers see it, with one version and the other.
        let contained = ("proc/self/cgroup", "0::/\n");
        assert_eq!(machine(&[contained, ("sys/fs/cgroup/memory.max", "536870912")]), Some(512));
        let first = ("proc/self/cgroup", "5:devices:/docker/ab\n4:cpu,memory:/docker/ab\n0::/\n");
        let limit = |bytes| ("sys/fs/cgroup/memory/memory.limit_in_bytes", bytes);
        assert_eq!(machine(&[first, limit("268435456\n")]), Some(256));
        assert_eq!(machine(&[first, limit("9223372036854771712\n")]), Some(4096));
        assert_eq!(allowed(Path::new("/nowhere")), None);
    }

    #[test]
    fn a_small_machine_has_a_small_cache_and_a_large_one_no_more_than_ever() {
        let cache = |mib: u64| part(Some(mib * MIB), 8, CACHE_BYTES_MIN, CACHE_BYTES) / MIB;
        assert_eq!([32, 256, 1024, 2048, 65536].map(cache), [8, 32, 128, 256, 256]);
        assert_eq!(part(None, 8, CACHE_BYTES_MIN, CACHE_BYTES), CACHE_BYTES);
    }

    fn environment(pairs: &[(&str, &str)]) -> Vec<(OsString, OsString)> {
        pairs.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
    }

    fn config(folder: &Path, text: &str) -> PathBuf {
        let path = folder.join("mangrove.toml");
        std::fs::write(&path, text).unwrap();
        path
    }

    fn refused(flags: &Flags, variables: &[(&str, &str)]) -> String {
        load(flags, environment(variables), None).unwrap_err().to_string()
    }

    fn loaded_toml(text: &str) -> Result<Settings, String> {
        let folder = tempfile::tempdir().unwrap();
        let path = config(folder.path(), text);
        let loaded = load(&Flags::default(), [], Some(&path));
        loaded
            .map(|loaded| loaded.settings)
            .map_err(|error| error.to_string().replace(&path.display().to_string(), "mangrove.toml"))
    }

    fn refused_toml(text: &str) -> String {
        loaded_toml(text).unwrap_err()
    }

    #[test]
    fn the_defaults_hold_on_one_machine() {
        let loaded = load(&Flags::default(), [], None).unwrap();
        assert!(loaded.warnings.is_empty());
        let settings = loaded.settings;
        assert_eq!(settings, Settings::default());
        assert_eq!(settings.http.to_string(), "127.0.0.1:7710");
        assert_eq!(settings.gossip.to_string(), "127.0.0.1:7711");
        assert_eq!((settings.durability, settings.forget_deletes), (Durability::Fsync, true));
    }

    #[test]
    fn what_is_shown_of_a_setting_can_be_said_again() {
        for setting in table::all().filter(|setting| !setting.is_secret()) {
            let example = setting.unsaid.map(|unsaid| unsaid.example.to_owned());
            let value = setting.default_value().or(example).unwrap();
            let mut settings = Settings::default();
            assert!((setting.read)(&mut settings, &value).is_some(), "{} = {value}", setting.key);
            assert_eq!((setting.show)(&settings), Some(value), "{}", setting.key);
            assert_eq!(setting.words().is_empty(), !setting.wants.is_empty(), "{}", setting.key);
            for word in setting.words() {
                assert!((setting.read)(&mut settings, word).is_some(), "{} = {word}", setting.key);
                assert_eq!((setting.show)(&settings).as_deref(), Some(word), "{}", setting.key);
            }
            assert!((setting.read)(&mut settings, "a b/\u{e9}:").is_none() || setting.is_path());
        }
    }

    #[test]
    fn ranges_end_where_the_table_says() {
        for (key, allowed, refused) in [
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
            let takes = |text: &str| (setting.read)(&mut Settings::default(), text).is_some();
            assert!(allowed.into_iter().all(takes), "{key}");
            assert!(!refused.into_iter().any(takes), "{key}");
        }
    }

    #[test]
    fn the_file_that_init_writes_holds_every_setting_at_its_default() {
        let file = setting::commented_file();
        assert_eq!(loaded_toml(&file).unwrap(), Settings::default(), "all of it is a comment");
        let lines = file.lines().map(|line| match line.strip_prefix('#') {
            Some(setting) if !setting.starts_with(' ') && !setting.is_empty() => setting,
            _ => line,
        });
        let all = lines.collect::<Vec<_>>().join("\n");
        let mut settings = loaded_toml(&all).unwrap_or_else(|error| panic!("{error}\n{all}"));
        // These have no default to write down, and stand there with an example.
        assert_eq!((settings.name.as_str(), settings.join.len()), ("n1", 2));
        assert_eq!(settings.advertise.take().as_deref(), Some("10.0.0.1:7711"));
        let Settings { secret_file, http_cert, http_key, tls_cert, tls_key, tls_ca, .. } = &mut settings;
        for file in [secret_file, http_cert, http_key, tls_cert, tls_key, tls_ca] {
            assert!(file.take().is_some_and(|file| file.starts_with("/etc/mangrove")));
        }
        let Settings { connections_max, connections_each_max, watches_max, .. } = &mut settings;
        for places in [connections_max, connections_each_max, watches_max] {
            assert!(places.take().is_some());
        }
        assert_eq!(settings.engine.take(), Some(EngineKind::Sled));
        assert_eq!(settings.disk_kept_free.take(), Some(256 << 20));
        assert_eq!(settings.otlp_endpoint.take().as_deref(), Some("http://127.0.0.1:4318"));
        assert_eq!(std::mem::take(&mut settings.http_names), ["store.example"]);
        assert_eq!(settings.repair_max_bytes_per_second.take().map(NonZeroU64::get), Some(8 << 20));
        let default = Settings::default();
        (settings.name, settings.join) = (NodeName::of_this_machine(), Vec::new());
        (settings.cache_memory, settings.body_memory_max) = (default.cache_memory, default.body_memory_max);
        assert_eq!(settings, default);
        assert!(file.lines().all(|line| line.chars().count() <= 110), "{file}");
    }

    #[test]
    fn flags_are_over_the_environment_over_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = config(
            folder.path(),
            "name = 'file'\nfanout = 0x5\nrepair_interval = '2s'\nrumors = false\nvalue_bytes_max = '64KiB'\njoin = ['a', 'b:1']\n",
        );
        let flags = Flags::of(&[("name", "flag")]);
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
        let by = |key| loaded.said_by(setting::Setting::find(key).unwrap()).map(ToString::to_string);
        assert_eq!(by("name").as_deref(), Some("--name"));
        assert_eq!(by("durability").as_deref(), Some("MANGROVE_DURABILITY"));
        assert_eq!(by("fanout"), Some(format!("{}:2:1", path.display())));
        assert_eq!(by("http"), None);
    }

    #[test]
    fn seeds_from_the_environment_are_separated_by_commas() {
        let variables = environment(&[("MANGROVE_JOIN", "a:7711, b:7711,"), ("MANGROVE_FOUND", "true")]);
        let settings = load(&Flags::default(), variables, None).unwrap().settings;
        assert_eq!(settings.join, ["a:7711", "b:7711"]);
        assert_eq!(settings.found, Found::Yes);
        let variables = environment(&[("MANGROVE_FOUND", "together")]);
        assert_eq!(load(&Flags::default(), variables, None).unwrap().settings.found, Found::Together);
    }

    #[test]
    fn what_is_wrong_in_the_file_is_told_with_its_place() {
        for (text, told) in [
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
            assert_eq!(refused_toml(text), told);
        }
        assert!(refused_toml("colour = 'green'").contains("the settings are data_dir, http, "));
        for (text, place) in
            [("fanout = 3\nname = ", "mangrove.toml:2:"), ("name = 'a'\nname = 'b'", "mangrove.toml:2:1 ")]
        {
            let told = refused_toml(text);
            assert!(
                told.starts_with(place) && told.contains("is not valid TOML") && !told.contains('\n'),
                "{told}"
            );
        }
        assert!(refused_toml(&"#".repeat((1 << 20) + 1)).contains("longer than 1 MiB"));
    }

    #[test]
    fn settings_are_read_however_they_were_saved() {
        let folder = tempfile::tempdir().unwrap();
        let text = "\u{feff}# of the web cluster\r\nname = 'a'\r\nfanout = 5\r\n\r\n";
        let path = folder.path().join("mangrove.toml");
        let load_as = |bytes: Vec<u8>| {
            std::fs::write(&path, bytes).unwrap();
            load(&Flags::default(), [], Some(&path))
                .map(|loaded| loaded.settings)
                .map_err(|error| error.to_string())
        };
        for bytes in [text.into(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            let settings = load_as(bytes).unwrap();
            assert_eq!((settings.name.as_str(), settings.fanout), ("a", 5));
        }
        let told = load_as(b"name = 'a'\n# caf\xe9\n".to_vec()).unwrap_err();
        assert!(told.contains("its line 2 is not in UTF-8"), "{told}");
        // The first line of such a file of variables, and the end of each.
        let variables = environment(&[("\u{feff}MANGROVE_NAME", "b\r"), ("MANGROVE_FANOUT", "\u{feff}6")]);
        let loaded = load(&Flags::default(), variables, None).unwrap();
        assert_eq!(
            (loaded.settings.name.as_str(), loaded.settings.fanout, loaded.warnings.len()),
            ("b", 6, 0)
        );
    }

    #[test]
    fn a_bad_value_says_who_said_it_and_what_is_wanted() {
        assert_eq!(
            refused(&Flags::of(&[("repair_interval", "10")]), &[]),
            "--repair-interval is \"10\", but it wants a duration from 10ms to 1h, with its unit"
        );
        assert_eq!(
            refused(&Flags::default(), &[("MANGROVE_VALUE_BYTES_MAX", "17MiB")]),
            "MANGROVE_VALUE_BYTES_MAX is \"17MiB\", but it wants a size from 1 byte to 16MiB, like 65536, 64KiB or 1MiB"
        );
        assert_eq!(
            refused(&Flags::default(), &[("MANGROVE_REPAIR_METHOD", "guess")]),
            "MANGROVE_REPAIR_METHOD is \"guess\", but it wants auto, tree or sketch"
        );
        let no_text = [("MANGROVE_DATA_DIR".into(), OsStr::from_bytes(b"/d\xff").to_owned())];
        let told = load(&Flags::default(), no_text, None).unwrap_err().to_string();
        assert!(told.contains("MANGROVE_DATA_DIR") && told.contains("no text in UTF-8"), "{told}");
    }

    #[test]
    fn a_path_in_quotes_or_below_home_is_taken_as_a_shell_does_or_refused_with_the_reason() {
        let home = std::env::home_dir().unwrap();
        let (quoted, below) = (("MANGROVE_DATA_DIR", "\"/srv/x\""), ("MANGROVE_SECRET_FILE", "~/secret"));
        let settings = load(&Flags::default(), environment(&[quoted, below]), None).unwrap().settings;
        assert_eq!((settings.data_dir, settings.secret_file), ("/srv/x".into(), Some(home.join("secret"))));
        assert_eq!(loaded_toml("data_dir = '~/x'").unwrap().data_dir, home.join("x"));
        for setting in table::all().filter(|setting| setting.is_path()) {
            let told = refused(&Flags::default(), &[(setting.variable().as_str(), "$HOME/x")]);
            assert!(
                told.starts_with(&setting.variable()) && told.contains("'$NAME' and a single quote are not"),
                "{told}"
            );
        }
        // A shell has read what a flag says.
        let flags = Flags::of(&[("data_dir", "/srv/Foo$Bar")]);
        assert_eq!(
            load(&flags, environment(&[]), None).unwrap().settings.data_dir,
            Path::new("/srv/Foo$Bar")
        );
    }

    #[test]
    fn where_the_node_of_an_environment_serves_http_is_known_without_its_flags() {
        let folder = tempfile::tempdir().unwrap();
        let path = config(folder.path(), "http = '0.0.0.0:1'\nhttp_cert = '/c'\n");
        // It would not start so: its flags may say the rest.
        let found =
            nearby(environment(&[("MANGROVE_HTTP", "10.0.0.1:2"), ("MANGROVE_FANOUT", "x")]), Some(&path));
        let settings = found.unwrap();
        assert_eq!(
            (settings.http.to_string().as_str(), settings.http_cert),
            ("10.0.0.1:2", Some("/c".into()))
        );
        assert!(nearby(environment(&[("MANGROVE_HTTP", "x")]), None).is_err());
    }

    #[test]
    fn a_missing_file_is_named() {
        let error = load(&Flags::default(), [], Some(Path::new("/no/such.toml"))).unwrap_err().to_string();
        assert!(error.starts_with("the settings file /no/such.toml cannot be read"), "{error}");
    }

    #[test]
    fn beyond_loopback_only_insecure_and_reachable() {
        let everywhere = ("gossip", "0.0.0.0:7711");
        assert_eq!(
            refused(&Flags::of(&[everywhere]), &[]),
            "--gossip is 0.0.0.0:7711, which other machines can reach, and nothing keeps strangers from joining: name the \
             cluster's secret with --secret-file (mangrove secret new FILE makes one), choose a loopback address like \
             127.0.0.1:7711, or add --insecure if the network is private"
        );
        let (secret, reached) = (("secret_file", "/s"), ("advertise", "n1"));
        load(&Flags::of(&[everywhere, secret, reached]), [], None).unwrap();
        let told = refused(&Flags::of(&[("http", "0.0.0.0:7710"), secret]), &[]);
        assert!(
            told.starts_with("--http")
                && told.contains("nothing keeps strangers")
                && told.contains("--require-token"),
            "{told}"
        );
        let insecure = ("insecure", "on");
        assert_eq!(
            refused(&Flags::of(&[everywhere, insecure]), &[]),
            "--gossip is 0.0.0.0:7711, which is no address that others could reach: add --advertise HOST:7711 with the \
             name or address under which they do"
        );
        let whole = Flags::of(&[everywhere, insecure, ("http", "0.0.0.0:7710"), ("advertise", "n1")]);
        let settings = load(&whole, [], None).unwrap().settings;
        assert_eq!(settings.gossip_advertised(settings.gossip), "n1:7711");
        assert_eq!(settings.http_advertised(settings.http, settings.gossip), "n1:7710");
    }

    #[test]
    fn one_port_serves_one_thing() {
        let flags = Flags::of(&[("http", "127.0.0.1:7711")]);
        assert!(refused(&flags, &[]).starts_with("HTTP and gossip cannot both listen on port 7711"));
    }

    #[test]
    fn variables_that_are_no_settings_are_warnings() {
        let variables = environment(&[
            ("MANGROVE_FANOUTT", "3"),
            ("MANGROVE_SERVICE_HOST", "x"),
            ("MANGROVE_PORT_7710_TCP", "tcp://10.0.0.9:7710"),
            ("MANGROVE_LOG", "x"),
            ("MANGROVE_COMMIT", "x"),
            ("MANGROVE_fanout", "x"),
        ]);
        assert_eq!(
            load(&Flags::default(), variables, None).unwrap().warnings,
            [
                "MANGROVE_FANOUTT is not a setting and was ignored; did you mean MANGROVE_FANOUT?",
                "MANGROVE_fanout is not a setting and was ignored; did you mean MANGROVE_FANOUT?",
                "not a setting, and ignored: MANGROVE_PORT_7710_TCP, MANGROVE_SERVICE_HOST (container platforms make \
                 variables that begin with the name of a service)"
            ]
        );
    }

    #[test]
    fn a_secret_is_said_by_its_variable_alone_and_never_shown() {
        let text = Secret::random().encode();
        let loaded = load(&Flags::default(), environment(&[("MANGROVE_SECRET", &text)]), None).unwrap();
        let setting = setting::Setting::find("secret").unwrap();
        assert_eq!((setting.show)(&loaded.settings).as_deref(), Some("(hidden)"));
        assert!(loaded.settings.has_secret() && !format!("{:?}", loaded.settings).contains(&text));
        let cut = &text[..60];
        let told = refused(&Flags::default(), &[("MANGROVE_SECRET", cut)]);
        assert!(told.starts_with("MANGROVE_SECRET is something else") && !told.contains(cut), "{told}");
        let bytes = [text.as_bytes(), b"\xff"].concat();
        let no_text = [("MANGROVE_SECRET".into(), OsStr::from_bytes(&bytes).to_owned())];
        let told = load(&Flags::default(), no_text, None).unwrap_err().to_string();
        assert!(told.contains("no text in UTF-8") && !told.contains(&text), "{told}");
        for path in [text.clone(), format!("/etc/{text}"), format!("# of web\n{text}\n")] {
            let told = refused(&Flags::of(&[("secret_file", &path)]), &[]);
            assert!(
                told.starts_with("--secret-file wants the path of a file") && !told.contains(&text),
                "{told}"
            );
        }
        let told = refused_toml(&format!("secret = '{text}'"));
        assert!(told.contains("secret_file") && !told.contains(&text), "{told}");
        let told = refused(&Flags::of(&[("secret_file", "/s")]), &[("MANGROVE_SECRET", &text)]);
        assert!(told.contains("MANGROVE_SECRET and --secret-file both"), "{told}");
    }

    #[test]
    fn own_certificates_are_said_as_a_whole_and_beside_a_secret() {
        let told = refused(&Flags::of(&[("tls_cert", "/c"), ("secret_file", "/s")]), &[]);
        assert!(told.contains("go together"), "{told}");
        let all = [("tls_cert", "/c"), ("tls_key", "/k"), ("tls_ca", "/a")];
        assert!(refused(&Flags::of(&all), &[]).contains("--secret-file"));
        let whole: Vec<_> = all.into_iter().chain([("secret_file", "/s")]).collect();
        load(&Flags::of(&whole), [], None).unwrap();
    }
}
