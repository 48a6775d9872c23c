//! The table that defines every setting of a node.
//!
//! Everything else is generated from this table: the fields of [`Settings`], their defaults, the flags, the
//! `MANGROVE_*` variables, the TOML keys, the help text, the sample file of `mangrove init`, and
//! docs/reference/configuration.md.
//!
//! To add a setting, add a row to its group. A row starts with the key and the type of the field, followed by
//! these entries in this order:
//!
//! | entry | required | meaning |
//! |---|---|---|
//! | `summary` | yes | one line for the help text, which also documents the field |
//! | `details` | no | further sentences for the reference |
//! | `syntax` | yes | how the value is parsed and formatted |
//! | `range` | no | the accepted values |
//! | `expected` | unless the syntax lists choices | text that completes "it must be ..." in error messages |
//! | `default` | yes | the value of the field if the setting is not given |
//! | `default_help`, `example` | if the default is computed or unset | a description of the default, and a valid value |

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use gossip::repair::session::MethodPreference;
use gossip::rumor::FANOUT;
use storage::EngineKind;
use transport::access_token::AccessToken;
use transport::secret::Secrets;

use super::memory::{
    BODY_MEMORY_BYTES_MIN, CACHE_BYTES_MIN, RESPONSE_MEMORY_BYTES_MIN, default_body_memory,
    default_cache_memory, default_hint_bytes, default_response_memory,
};
use super::setting::{ImplicitDefault, Setting, SettingGroup};
use super::syntax::{
    ACCESS_TOKEN, ADVERTISED_ADDRESS, BIND_ADDRESS, CONSISTENCY, DIRECTORY, DURABILITY, DURATION, ENGINE,
    EVICTION_DELAY, FILE, FOLLOWER_SLOTS, FOUNDING_POLICY, HOST_NAMES, KEY_PREFIXES, LIMIT, LOG_FORMAT,
    LOG_LEVEL, LOG_SIZE, NODE_NAME, NODE_URL, NODE_URLS, NUMBER, OPTIONAL_BIND_ADDRESS, OPTIONAL_SIZE, RATIO,
    REDIS_PREFIX, REPAIR_METHOD, REPAIR_RATE, SCOPE, SCRUB_RATE, SECRETS, SEEDS, SIZE, STALENESS_LIMIT,
    SWITCH, Syntax, URL, ZONE,
};
use super::values::{NodeName, PATH_EXPECTED, in_range};
use super::{
    Consistency, DEFAULT_GOSSIP_PORT, DEFAULT_HTTP_PORT, Durability, FoundingPolicy, LogFormat,
    VALUE_BYTES_LIMIT,
};

const MS: Duration = Duration::from_millis(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// The duration that `1y` parses to: 365.25 days.
const YEAR: Duration = Duration::from_secs(31_557_600);

/// Returns all settings in the order in which they are parsed and displayed.
pub fn all() -> impl Iterator<Item = &'static Setting> {
    TABLE.iter()
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

define_settings! {
    Node {
        data_dir: PathBuf {
            summary: "The directory for all of the node's files; it is created if it does not exist",
            syntax: DIRECTORY,
            expected: PATH_EXPECTED,
            default: PathBuf::from("mangrove-data/node"),
        }

        http: SocketAddr {
            summary: "The address on which the node serves HTTP",
            details: "Port 0 selects a free port.",
            syntax: BIND_ADDRESS,
            expected: "an IP address of this machine (or localhost) and a port, like 127.0.0.1:7710",
            default: loopback(DEFAULT_HTTP_PORT),
        }

        http_names: Vec<String> {
            summary: "The host names that clients use to reach this node",
            details: "Requests for any other name are refused. This stops web pages from reaching the node \
                through a visitor's browser (DNS rebinding). IP addresses, `localhost`, and the names in \
                `name`, `advertise`, `join` and `relay` are always accepted, and `*` accepts any name. With a certificate (`http_cert`), the node advertises \
                the first name to the other members.",
            syntax: HOST_NAMES,
            expected: "host names without ports, like store.example,n1.store.example, or *",
            default: Vec::new(),
            default_help: "any name if the node has `require_token` and serves other machines, otherwise no further names",
            example: "store.example",
        }

        redis: Option<SocketAddr> {
            summary: "The address on which the node serves the Redis protocol",
            details: "The port uses the certificate, the access tokens and the limits of HTTP. Port 0 selects a \
                free port.",
            syntax: OPTIONAL_BIND_ADDRESS,
            expected: "an IP address of this machine (or localhost) and a port, like 127.0.0.1:7712, or off",
            default: None,
        }

        redis_db0_prefix: Option<String> {
            summary: "The key prefix of Redis database 0",
            details: "With a prefix, an application that clears database 0 cannot delete other keys. Use the same \
                prefix on all members. Existing keys do not move. If the prefix is empty, database 0 has all keys \
                outside the other databases and the bundles.",
            syntax: REDIS_PREFIX,
            expected: "up to 256 letters, digits and -_./: that end with / or : and do not overlap redis/1/ to \
                redis/15/, like redis/0/",
            default: None,
            default_help: "empty on a member, and that of the members on a follower",
            example: "redis/0/",
        }

        redis_flush_all: bool {
            summary: "Allow the Redis commands FLUSHALL, and FLUSHDB on a database 0 that has no prefix",
            details: "Without `redis_db0_prefix`, both also delete the keys that were written over HTTP, \
                except bundles. Many frameworks send FLUSHDB to clear their cache.",
            syntax: SWITCH,
            default: false,
        }

        gossip: SocketAddr {
            summary: "The address for traffic between nodes: heartbeats over UDP, data over TCP",
            details: "Both use the same port. Port 0 selects a free port.",
            syntax: BIND_ADDRESS,
            expected: "an IP address of this machine (or localhost) and a port, like 127.0.0.1:7711",
            default: loopback(DEFAULT_GOSSIP_PORT),
        }

        advertise: Option<String> {
            summary: "The host and port at which other nodes reach the gossip address",
            details: "Needed if the gossip address is `0.0.0.0` or `[::]`. The port defaults to the gossip \
                port.",
            syntax: ADVERTISED_ADDRESS,
            expected: "a host name or IP address that others can reach, and a port, like 10.0.0.1:7711",
            default: None,
            default_help: "the bound gossip address",
            example: "10.0.0.1:7711",
        }

        join: Vec<String> {
            summary: "Seeds: the gossip addresses of members to join; the node tries them until one responds",
            details: "Names are resolved again at each attempt. The node itself may be in the list. The \
                default port is 7711. In the TOML file, write a list or one string with commas. A node \
                without this setting and without data creates its own cluster. With more than eight seeds, \
                each attempt tries the first and a few others, so list the node with `found` first.",
            syntax: SEEDS,
            expected: "host names or IP addresses, each with a port, like 10.0.0.1:7711,10.0.0.2:7711",
            default: Vec::new(),
            default_help: "none",
            example: "10.0.0.1:7711,10.0.0.2:7711",
        }

        found: FoundingPolicy {
            summary: "Create (found) a new cluster if the data directory is empty and no seed belongs to one",
            details: "`together` creates a cluster once all nodes in `join` respond and none has a cluster. \
                It is safe to set on several nodes and to leave set. `on` also creates a cluster if no seed \
                responds: use it to start one node before the others. Remove `on` once the cluster exists, \
                or a node that has lost its disk and reaches no other node will create a second cluster. \
                `only-seed` creates a cluster only if `join` lists just this node's advertised address. It lets \
                a single node share its settings with nodes that may be added later.",
            syntax: FOUNDING_POLICY,
            default: FoundingPolicy::Off,
        }

        evict_after: Option<Duration> {
            summary: "Evict a member that has been down for this long, if a majority agrees",
            details: "An evicted member can return only as a new one (see `rejoin`), and the cluster loses \
                the writes that only that member had. Choose a time well above your longest restart or network \
                outage, and set it on all members.",
            syntax: EVICTION_DELAY,
            expected: "a duration from 10s to 365d, or off",
            default: None,
        }

        rejoin: bool {
            summary: "Join again as a new member after an eviction, or at the next start after a leave",
            details: "The node deletes its store, keeps its quarantine file, and fetches the data from the \
                other members. A node that has left does not exit, but waits to be stopped. Use this where a \
                supervisor always restarts nodes and keeps their volumes, as Kubernetes does.",
            syntax: SWITCH,
            default: false,
        }

        name: NodeName {
            summary: "The node's name, unique in its cluster",
            details: "Once the node has joined, it keeps the name that is stored in its data directory.",
            syntax: NODE_NAME,
            expected: "a name of 1 to 63 characters (A-Z, a-z, 0-9, '.', '_' and '-') that does not look \
                like a node id (16 hexadecimal digits)",
            default: NodeName::from_local_hostname(),
            default_help: "this machine's host name, up to its first dot",
            example: "n1",
        }

        zone: Option<NodeName> {
            summary: "The node's site or region",
            details: "Data crosses to each zone about once, `w=two-zones` waits for a second zone, and followers prefer \
                the members and relays of their own.",
            syntax: ZONE,
            expected: "a name of 1 to 63 characters (A-Z, a-z, 0-9, '.', '_' and '-')",
            default: None,
            default_help: "no zone",
            example: "eu-west",
        }

        insecure: bool {
            summary: "Allow listening on non-loopback addresses without authentication or encryption",
            details: "This applies to the HTTP and Redis addresses without `require_token` and `http_cert`, and the \
                gossip address without a cluster secret. Anyone who can reach these addresses can read and \
                write data, or join the cluster. Use it on private networks only.",
            syntax: SWITCH,
            default: false,
        }

        ready_isolated: bool {
            summary: "Report ready on /readyz even if the node has had no recent contact with another member",
            details: "An isolated node always serves requests and raises a warning. With `off`, load \
                balancers avoid it, so clients use nodes whose writes are replicated. But if all nodes are \
                isolated, the load balancers have no node left to use.",
            syntax: SWITCH,
            default: true,
        }

        consistency: Consistency {
            summary: "The members that a write of this node's clients involves, unless it names `w`",
            details: "`majority`: the write reads from a majority and waits for it, while there is one. `local`: it \
                involves one member, which saves two round trips. It can then miss a recent write or be lost with \
                one disk, and a condition can have two winners.",
            syntax: CONSISTENCY,
            default: Consistency::Majority,
        }

        catch_up_wait: Duration {
            summary: "How long a member that has started stays not ready while it fetches the writes that it missed",
            details: "Meanwhile it fails /readyz, but answers the requests that reach it. After this time it reports \
                ready, with the warning `catching-up` until it is current.",
            syntax: DURATION,
            range: Duration::ZERO..=YEAR,
            expected: "a duration from 0s (only warn) to 1y, with its unit",
            default: 5 * MINUTE,
        }

        catalogue_prefix: Vec<Vec<u8>> {
            summary: "Keep the last known values under these prefixes while this node may have missed their renewals",
            details: "A member or follower that is cut off or has just started does not let these values expire, \
                and marks its responses as stale. Use it for service catalogues, and never for sessions.",
            syntax: KEY_PREFIXES,
            expected: "up to 64 percent-encoded prefixes without spaces or wildcards, like services/,traefik/, or *",
            default: Vec::new(),
            default_help: "no keys",
            example: "services/",
        }

        require_data: bool {
            summary: "Refuse to start with an empty data directory",
            details: "Turn it on after the first start if the data is on a volume that may be mounted late. \
                The node then waits for its data for as long as `start_wait` allows, and creates nothing.",
            syntax: SWITCH,
            default: false,
        }

        start_wait: Duration {
            summary: "How long startup retries after a temporary problem",
            details: "The temporary problems are: another process still uses the data directory or a port, \
                the machine does not have its address yet, or the disk is full, read-only or failing. \
                The log names the problem. \
                If it outlasts this time, the node exits with code 2.",
            syntax: DURATION,
            range: Duration::ZERO..=YEAR,
            expected: "a duration from 0s (no retries) to 1y, with its unit",
            // This is long enough for a previous process to exit: it drains client requests for up to 10 s
            // and then syncs its store.
            default: Duration::from_secs(15),
        }

        drain_time: Duration {
            summary: "How long the node drains its clients before it stops or leaves",
            details: "A draining node keeps serving, but fails /readyz and closes each connection after its \
                next response. Behind a load balancer, choose more than the time that its health checks \
                need to take a node out of rotation. A node that is not ready stops without this delay.",
            syntax: DURATION,
            // A request to leave lasts for this time plus up to 10 s, and clients wait for 30 s by default.
            range: Duration::ZERO..=Duration::from_secs(15),
            expected: "a duration from 0s to 15s, with its unit",
            default: Duration::ZERO,
        }

        log_format: LogFormat {
            summary: "The format of log lines: human-readable text, or one JSON object per line",
            details: "Logs go to stderr.",
            syntax: LOG_FORMAT,
            default: LogFormat::Pretty,
        }

        log_level: tracing::Level {
            summary: "The lowest level that is logged",
            details: "`MANGROVE_LOG`, or else `RUST_LOG`, replaces it with a filter such as \
                `info,gossip=debug`.",
            syntax: LOG_LEVEL,
            default: tracing::Level::INFO,
        }

        otlp_endpoint: Option<String> {
            summary: "The OpenTelemetry collector for traces, by OTLP over HTTP",
            details: "Each request is a span, except health probes and requests without a valid token. Work \
                that other members do for a request appears as child spans. Each repair is a span on both \
                sides. Spans never include keys. `OTEL_EXPORTER_OTLP_HEADERS` adds headers, for a collector \
                that needs a token. `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES` describe the node. \
                `HTTPS_PROXY` may name an `http://` proxy.",
            syntax: URL,
            expected: "the URL of a collector, like http://127.0.0.1:4318",
            default: None,
            default_help: "nothing is traced",
            example: "http://127.0.0.1:4318",
        }

        /// The ratio is stored in millionths.
        trace_ratio: u32 {
            summary: "The fraction of requests that is traced, from 0 to 1",
            details: "For requests with a `traceparent` header, the caller's sampling decision applies. \
                Repairs are always traced.",
            syntax: RATIO,
            expected: "a number from 0 to 1, like 0.01 for one request in a hundred",
            default: 1_000_000,
        }
    }

    Followers {
        followers_max: Option<usize> {
            summary: "The number of followers that this member or relay feeds directly",
            details: "Further followers are redirected to the relays among them. A member accepts no \
                followers unless this is set. Set it on all members. The running members take over the slots of those \
                that are down.",
            syntax: FOLLOWER_SLOTS,
            expected: "a number from 0 to 256, like 16",
            default: None,
            default_help: "16 for a relay, otherwise 0",
            example: "16",
        }

        followers_forget_after: Duration {
            summary: "How long the roster lists a follower that is missing or has stopped",
            details: "Set it to the same value on all members. `mangrove followers forget` removes a follower \
                sooner.",
            syntax: DURATION,
            range: 1_000 * MS..=365 * DAY,
            expected: "a duration from 1s to 365d",
            default: 7 * DAY,
        }

        follow: Vec<String> {
            summary: "Run as a follower, a read-only replica, of the members or relays at these HTTP addresses",
            details: "The follower finds its place in the tree by starting at one of them, and forwards \
                writes to them. It opens no gossip port, and ignores the settings that concern only members.",
            syntax: NODE_URLS,
            expected: "URLs of nodes, like http://10.0.0.1:7710,http://10.0.0.2:7710",
            default: Vec::new(),
            default_help: "the node is a member",
            example: "http://10.0.0.1:7710,http://10.0.0.2:7710",
        }

        relay: Option<String> {
            summary: "Pass data on to other followers, which reach this follower at this URL",
            syntax: NODE_URL,
            expected: "the URL at which other followers reach this node, like http://10.0.1.5:7710",
            default: None,
            default_help: "the follower is a leaf",
            example: "http://10.0.1.5:7710",
        }

        memory: bool {
            summary: "Keep the follower's replica in memory and write nothing to disk",
            details: "The follower repeats its initial sync at every start.",
            syntax: SWITCH,
            default: false,
        }

        follow_prefix: Option<model::Scope> {
            summary: "Hold only the keys with these prefixes, and refuse requests for all others",
            details: "These prefixes are the follower's scope. A token from `mangrove token new NAME --follow-prefix` \
                limits it, and that token's access file supplies the default. After a change, the follower repeats its \
                initial sync.",
            syntax: SCOPE,
            expected: "1 to 16 percent-encoded prefixes of up to 256 bytes without spaces or wildcards, like flags/,sites/oslo/",
            default: None,
            default_help: "the access file's scope, or all keys",
            example: "flags/",
        }

        open_prefix: Vec<Vec<u8>> {
            summary: "Let the follower's clients read the keys with these prefixes without a token",
            details: "A follower requires tokens if its cluster does. Anyone who can reach the follower can read these \
                keys, so an address other than loopback needs `insecure`.",
            syntax: KEY_PREFIXES,
            expected: "up to 64 percent-encoded prefixes without spaces or wildcards, like flags/,services/, or *",
            default: Vec::new(),
            default_help: "no keys",
            example: "flags/",
        }

        staleness_max: Option<Duration> {
            summary: "Respond to reads and /readyz with 503 while the follower's data is staler than this",
            details: "Choose at least three times `follow_heartbeat`.",
            syntax: STALENESS_LIMIT,
            expected: "a duration from 1s to 365d, or off",
            default: None,
        }

        follow_heartbeat: Duration {
            summary: "How often an idle upstream confirms to this follower that its data is current",
            details: "A longer interval saves traffic on metered links, but the follower takes longer to \
                notice a dead upstream and reports a higher staleness.",
            syntax: DURATION,
            range: 100 * MS..=MINUTE,
            expected: "a duration from 100ms to 1m, with its unit",
            default: Duration::from_secs(2),
        }

        follow_token_file: Option<PathBuf> {
            summary: "The file with the access token that the follower presents to its upstream",
            details: "`mangrove token new NAME --follow` or `--relay` creates one. The file is read again \
                for every connection. A file from `--access-file` also supplies the defaults of `follow`, \
                `follow_ca` and `follow_prefix`.",
            syntax: FILE,
            expected: PATH_EXPECTED,
            default: None,
            default_help: "no token",
            example: "/etc/mangrove/follow-token",
        }

        follow_token: Option<AccessToken> {
            summary: "The follower's access token itself, instead of a file",
            details: "It can be set only as `MANGROVE_FOLLOW_TOKEN`, because other users of the machine can \
                see flags.",
            syntax: ACCESS_TOKEN,
            expected: "an access token as `mangrove token new` prints it",
            default: None,
            default_help: "no token",
            example: "",
        }

        follow_cert: Option<PathBuf> {
            summary: "The client certificate that the follower presents to its upstreams and seeds, in PEM",
            details: "The file is read again after a failed connection.",
            syntax: FILE,
            expected: PATH_EXPECTED,
            default: None,
            default_help: "no client certificate",
            example: "/etc/mangrove/client.crt",
        }

        follow_key: Option<PathBuf> {
            summary: "The private key of follow_cert, in PEM",
            syntax: FILE,
            expected: PATH_EXPECTED,
            default: None,
            default_help: "the file of follow_cert",
            example: "/etc/mangrove/client.key",
        }

        follow_ca: Option<PathBuf> {
            summary: "The certificate authority that signs the HTTPS certificates of the nodes in follow, in PEM",
            syntax: FILE,
            expected: PATH_EXPECTED,
            default: None,
            default_help: "the system's certificate authorities",
            example: "/etc/mangrove/ca.crt",
        }
    }

    History {
        history_prefix: Vec<Vec<u8>> {
            summary: "Record who changes the keys with these prefixes, with their old and new values",
            details: "`*` selects all keys. A member records only the writes that it accepts, so set the same \
                prefixes on all members. `mangrove history` shows the records.",
            syntax: KEY_PREFIXES,
            expected: "up to 64 percent-encoded prefixes without spaces or wildcards, like flags/,app/, or *",
            default: Vec::new(),
            default_help: "no keys",
            example: "flags/",
        }

        history_retention: Duration {
            summary: "How long this member keeps recorded writes",
            syntax: DURATION,
            range: 1_000 * MS..=365 * DAY,
            expected: "a duration from 1s to 365d",
            default: 30 * DAY,
        }

        history_bytes_max: u64 {
            summary: "Disk space for recorded writes; the oldest go first",
            details: "`0` records nothing, and removes the existing files.",
            syntax: LOG_SIZE,
            expected: "a size from 1MiB to 4GiB, or 0",
            default: 256 << 20,
        }

        undo_retention: Duration {
            summary: "How long this member keeps the values of a range delete, for mangrove undo",
            syntax: DURATION,
            range: 1_000 * MS..=365 * DAY,
            expected: "a duration from 1s to 365d",
            default: DAY,
        }

        undo_bytes_max: u64 {
            summary: "Disk space for the values of range deletes; the oldest go first",
            details: "`0` saves nothing, and removes the existing files.",
            syntax: LOG_SIZE,
            expected: "a size from 1MiB to 4GiB, or 0",
            default: 256 << 20,
        }
    }

    Security {
        secret_file: Option<PathBuf> {
            summary: "The file with the cluster secret: only nodes that have it can join, and their traffic \
                is encrypted",
            details: "Use the same secret on every node. `mangrove secret new FILE` creates one. The file \
                may hold two secrets, one per line: the node uses the first and accepts both. The file is \
                reloaded while the node runs.",
            syntax: FILE,
            expected: PATH_EXPECTED,
            default: None,
            default_help: "no secret",
            example: "/etc/mangrove/secret",
        }

        secret: Option<Secrets> {
            summary: "The cluster secret itself, instead of a file",
            details: "It can be set only as `MANGROVE_SECRET`, because other users of the machine can see \
                flags. If it holds two secrets, separated by a comma, the first is used.",
            syntax: SECRETS,
            expected: "a secret as `mangrove secret new` prints it, or two separated by a comma",
            default: None,
            default_help: "no secret",
            example: "",
        }

        require_token: bool {
            summary: "Require clients to present an access token (see mangrove token)",
            details: "Set it on all members, and give them a cluster secret, from which the built-in admin \
                token is derived. Their followers then require tokens too.",
            syntax: SWITCH,
            default: false,
        }

        http_cert: Option<PathBuf> {
            summary: "Serve HTTPS with this certificate, in PEM, followed by its intermediate certificates",
            details: "It must name the host that clients use: the node's IP address, or the first of \
                `http_names`. The certificate and key are reloaded while the node runs.",
            syntax: FILE,
            expected: PATH_EXPECTED,
            default: None,
            default_help: "plain HTTP",
            example: "/etc/mangrove/http.crt",
        }

        http_key: Option<PathBuf> {
            summary: "The private key of the HTTPS certificate, in PEM",
            syntax: FILE,
            expected: PATH_EXPECTED,
            default: None,
            default_help: "plain HTTP",
            example: "/etc/mangrove/http.key",
        }

        http_client_ca: Option<PathBuf> {
            summary: "Require a client certificate from one of the certificate authorities in this PEM file",
            details: "It applies to all connections to the HTTP and Redis ports, including health probes and \
                followers. Access tokens still decide the permissions. The file is reloaded while the node runs.",
            syntax: FILE,
            expected: PATH_EXPECTED,
            default: None,
            default_help: "no client certificates",
            example: "/etc/mangrove/clients-ca.crt",
        }

        tls_cert: Option<PathBuf> {
            summary: "A custom node certificate for gossip, in PEM, instead of one derived from the secret",
            details: "It must name the host at which other nodes reach this one, and be valid for both \
                client and server authentication. `tls_cert`, `tls_key` and `tls_ca` are reloaded while the \
                node runs. Heartbeats still need the secret.",
            syntax: FILE,
            expected: PATH_EXPECTED,
            default: None,
            default_help: "derived from the secret",
            example: "/etc/mangrove/node.crt",
        }

        tls_key: Option<PathBuf> {
            summary: "The private key of the node certificate, in PEM",
            syntax: FILE,
            expected: PATH_EXPECTED,
            default: None,
            default_help: "derived from the secret",
            example: "/etc/mangrove/node.key",
        }

        tls_ca: Option<PathBuf> {
            summary: "The certificate authority that signs the other nodes' certificates, in PEM",
            details: "Anyone with a certificate from this authority can connect as a member. Use an \
                authority for this cluster alone.",
            syntax: FILE,
            expected: PATH_EXPECTED,
            default: None,
            default_help: "derived from the secret",
            example: "/etc/mangrove/ca.crt",
        }
    }

    // A request that exceeds one of these limits is rejected with a clear error, and nothing is stored.
    Limits {
        value_bytes_max: u64 {
            summary: "The largest value that a client may write at this node",
            syntax: SIZE,
            range: 1..=VALUE_BYTES_LIMIT,
            expected: "a size from 1 byte to 16MiB, like 65536, 64KiB or 1MiB",
            default: 1 << 20,
        }

        disk_kept_free: Option<u64> {
            summary: "Refuse new values when the disk has less free space than this",
            details: "In addition to this amount, the node keeps space free for its engine's compaction. \
                That extra space has no limit by default, and is limited to 4GiB if you set this value. \
                Deletes and repair continue. `0` disables this limit and the reserve file (space set aside for a full disk).",
            syntax: OPTIONAL_SIZE,
            expected: "a size, like 256MiB, or 0 for no limit",
            default: None,
            default_help: "a twentieth of the disk, at most 256MiB",
            example: "256MiB",
        }

        connections_max: Option<usize> {
            summary: "The maximum number of client connections",
            details: "At the limit, a new connection replaces the longest idle one, or waits if none has \
                been idle for a second. The limit is never more than half of the files that the process may \
                have open. A node raises its soft limit of open files to the hard limit.",
            syntax: LIMIT,
            expected: "a number from 1 to 1000000",
            default: None,
            default_help: "4096, or fewer if the limit on open files is low",
            example: "4096",
        }

        connections_each_max: Option<usize> {
            summary: "The maximum number of connections from one address",
            details: "At the limit, a new connection replaces that address's longest idle one. If none has \
                been idle for a second, the new connection gets a 503 and is closed. All clients behind one \
                proxy share one address.",
            syntax: LIMIT,
            expected: "a number from 1 to 1000000",
            default: None,
            default_help: "three quarters of all connections",
            example: "3072",
        }

        connections_idle_max: Duration {
            summary: "How long a connection stays open without a request",
            details: "Make it longer than the idle timeout of any proxy in front, usually 60 s. Otherwise \
                the proxy occasionally sends a request on a connection that is being closed. The headers of \
                a request must also arrive within this time.",
            syntax: DURATION,
            // Mangrove's own clients keep an idle connection for 15 s, so the minimum is longer than that.
            range: 20_000 * MS..=HOUR,
            expected: "a duration from 20s to 1h, with its unit",
            default: Duration::from_secs(180),
        }

        requests_max: usize {
            summary: "The maximum number of concurrent requests; further requests get 503",
            details: "Requests that wait for changes are not counted.",
            syntax: NUMBER,
            range: 1..=65_536,
            expected: "a number from 1 to 65536",
            default: 1_024,
        }

        watches_max: Option<usize> {
            summary: "The maximum number of watches and waiting reads; further ones get 503",
            details: "Each one buffers up to 4 MiB if its client reads slowly.",
            syntax: LIMIT,
            expected: "a number from 1 to 1000000",
            default: None,
            default_help: "half of all connections",
            example: "2048",
        }

        body_memory_max: u64 {
            summary: "Memory for all request bodies together; when it is full, requests get 503",
            details: "If you set this, it is also the default of `response_memory_max`.",
            syntax: SIZE,
            range: BODY_MEMORY_BYTES_MIN..=1 << 40,
            expected: "a size from 72MiB (enough for one import) to 1024GiB",
            default: default_body_memory(),
            default_help: "a quarter of the memory available to the process, 72MiB to 256MiB",
            example: "256MiB",
        }

        response_memory_max: u64 {
            summary: "Memory for large responses that clients have not read yet; when it is full, requests get 503",
            details: "Large reads in progress have a separate budget of half this size, and so do watches and their snapshots.",
            syntax: SIZE,
            range: RESPONSE_MEMORY_BYTES_MIN..=1 << 40,
            expected: "a size from 32MiB to 1024GiB",
            default: default_response_memory(),
            default_help: "an eighth of the memory available to the process, 32MiB to 256MiB",
            example: "256MiB",
        }
    }

    Tuning {
        durability: Durability {
            summary: "When a write is flushed to this node's disk",
            details: "`fsync`: before it is acknowledged. `interval`: within about a second afterwards, unless it \
                waits for other members. Until then, a crash of the process or the machine can lose it.",
            syntax: DURABILITY,
            default: Durability::Fsync,
        }

        engine: Option<EngineKind> {
            summary: "The storage engine for a new data directory",
            details: "A data directory is opened by the engine that created it, and the node refuses to \
                start if this setting names the other one. The members of a cluster may have different \
                engines.",
            syntax: ENGINE,
            default: None,
            default_help: "the engine that created the data directory; for a new one `sled`, or `fjall` on a follower",
            example: "sled",
        }

        cache_memory: u64 {
            summary: "Memory for the cache of the storage engine",
            details: "A node with a million keys needs up to 192MiB in addition.",
            syntax: SIZE,
            range: CACHE_BYTES_MIN..=1 << 40,
            expected: "a size from 8MiB to 1024GiB, such as 64MiB",
            default: default_cache_memory(),
            default_help: "an eighth of the memory available to the process, 8MiB to 256MiB; 8MiB on a follower",
            example: "256MiB",
        }

        fanout: usize {
            summary: "The number of random live members to which a new write is sent in each round",
            details: "A higher number spreads writes faster but sends more messages. With zones, it applies within each.",
            syntax: Syntax { value_name: "MEMBERS", ..NUMBER },
            range: 1..=64,
            expected: "a number from 1 to 64",
            default: usize::from(FANOUT),
        }

        repair_interval: Duration {
            summary: "The interval at which this node starts repair (anti-entropy) sessions",
            details: "The interval varies randomly by an eighth. While nothing changes and all live members \
                are in sync, it grows up to eightfold. A shorter interval repairs differences sooner. Each \
                session costs at least one round trip of less than 200 bytes.",
            syntax: DURATION,
            range: 10 * MS..=HOUR,
            expected: "a duration from 10ms to 1h, with its unit",
            default: Duration::from_secs(1),
        }

        repair_max_bytes_per_second: Option<NonZeroU64> {
            summary: "The limit on repair traffic in bytes per second, sent and received combined",
            details: "All sessions share the limit.",
            syntax: REPAIR_RATE,
            // The minimum rate (128 KiB/s) lets a repair session transfer the largest value even while it
            // shares the rate with another session. At that rate, each frame also arrives well before the
            // peer's idle timeout.
            expected: "a size (per second) of 128KiB or more, like 8MiB; leave it out for no limit",
            default: None,
            default_help: "no limit",
            example: "8MiB",
        }

        repair_governor: bool {
            summary: "Throttle repair while it slows down client requests",
            syntax: SWITCH,
            default: true,
        }

        repair_compression: bool {
            summary: "Compress the data that repair transfers to members and followers",
            details: "Two nodes compress only if both have this on. Data that does not shrink is sent as it is.",
            syntax: SWITCH,
            default: true,
        }

        hint_bytes_max: u64 {
            summary: "Disk space for hints, the changes that a member keeps for members that are away",
            details: "Hints only speed up the repair of a returning member. They get less space if the disk is \
                filling up. `0` keeps none.",
            syntax: SIZE,
            range: 0..=256 << 20,
            expected: "a size from 0 to 256MiB",
            default: default_hint_bytes(),
            default_help: "an eighth of the memory available to the process, at most 64MiB",
            example: "64MiB",
        }

        scrub_bytes_per_second: u64 {
            summary: "The read rate of the daily scrub, which checks all stored data for damage",
            details: "This finds damage before a client needs the data. `0` turns this off.",
            syntax: SCRUB_RATE,
            // At the minimum rate, reading the largest value takes less than five minutes.
            expected: "a size (per second) of 64KiB or more, like 2MiB, or 0 to disable the scrub",
            // At this rate, a scrub pass takes half a day for 80 GB, or two minutes for a million entries of
            // 100 bytes. It uses 4% of a core while it runs (one core was measured at 52 MB/s).
            default: 2 << 20,
        }

        // To "forget" a delete is to garbage-collect its tombstone.
        forget_deletes: bool {
            summary: "Remove the tombstones of deleted keys once every member has them",
            details: "Set it to the same value on all nodes. `off` keeps a tombstone for every deleted key \
                forever.",
            syntax: SWITCH,
            default: true,
        }

        forget_grace: Duration {
            summary: "How long a tombstone stays on disk after its removal from the Merkle tree",
            syntax: DURATION,
            // The minimum exceeds the maximum duration of a repair session. A session first announces an
            // entry to the peer and reads it from disk later, so the tombstone must still be on disk then.
            range: 6 * MINUTE..=7 * DAY,
            expected: "a duration from 6m to 7d",
            default: Duration::from_secs(600),
        }
    }

    Testing {
        // A rumor is a new write that is pushed to other members.
        rumors: bool {
            summary: "Push new writes to other members immediately",
            details: "With `off` they wait for the next repair session.",
            syntax: SWITCH,
            default: true,
        }

        anti_entropy: bool {
            summary: "Start repair sessions",
            // A node is "behind" if it may lack data. It does not serve clients until it has caught up.
            details: "With `off`, nothing repairs the writes that rumors failed to deliver. The node still \
                responds to sessions, and still starts them while it is behind.",
            syntax: SWITCH,
            default: true,
        }

        repair_method: MethodPreference {
            summary: "The method for finding differences when a peer starts a repair with this node",
            details: "`auto` picks the cheaper method for the expected number of differences.",
            syntax: REPAIR_METHOD,
            default: MethodPreference::Auto,
        }

        allow_drills: bool {
            summary: "Allow clients to isolate this node temporarily with mangrove drill",
            details: "A drill simulates a network partition, to rehearse failures: see `mangrove drill`.",
            syntax: SWITCH,
            default: false,
        }

        transport_delay: Duration {
            summary: "Delay each frame and heartbeat by this time before it is sent",
            details: "If it is set on all nodes, every round trip grows by twice this delay.",
            syntax: DURATION,
            range: Duration::ZERO..=5000 * MS,
            expected: "a duration from 0s to 5s, with its unit",
            default: Duration::ZERO,
        }
    }
}
