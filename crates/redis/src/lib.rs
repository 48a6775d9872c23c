//! Mangrove's Redis port. It parses commands, calls the node through a [`service::ServiceHandle`] and encodes the
//! replies in RESP2 or RESP3. `docs/build/redis.md` describes the port for its users.
//!
//! | module | job |
//! |---|---|
//! | `connection` | moves bytes between the socket and a session |
//! | [`parser`] | splits the input into requests, with bounded memory |
//! | `commands` | defines every command, and translates its arguments without any I/O |
//! | `session` | keeps a connection's state, and runs its commands |
//! | `keyspace` | runs the commands that access keys, and transactions |
//! | `write_group` | collects consecutive writes to one key |
//! | `forwarding` | carries the writes of a follower's clients to a member |
//! | `notifications` | turns watches into keyspace notifications |
//! | `server_info`, `key_counts` | report on the node |
//! | `output` | holds replies back until their writes are durable |
//! | `retries`, `decision_timeout`, `fallbacks` | keep clients from repeating a write, or from replacing it with a plain one |

mod commands;
mod connection;
mod database;
mod decision_timeout;
mod error;
mod fallbacks;
mod forwarding;
mod key_counts;
mod keyspace;
mod memory;
mod metrics;
mod notifications;
mod output;
pub mod parser;
mod pattern;
mod reply;
mod retries;
mod server_info;
mod session;
mod write_group;

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::{Duration, Instant};

use listener::{ClientDrain, LogThrottle, Port, RequestLimits};
use service::{Service, ServiceHandle};
use tokio::net::TcpListener;
use tokio::sync::watch;

pub use self::commands::command_names;
pub use self::database::is_valid_db0_prefix;
pub use self::decision_timeout::DecisionTimeout;
use self::key_counts::KeyCounts;
pub use self::metrics::Metrics;
pub use self::session::executor;

/// The minimum time between two log lines about refused clients. The metrics still count every error.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The settings of the port.
#[derive(Debug, Clone)]
pub struct Options {
    /// Whether one command may delete the keys of all databases.
    pub allows_flush_all: bool,
    /// The prefix of database 0. If it is empty, that database has all keys outside the other databases and the bundles.
    /// It is `None` while a follower does not know its cluster's.
    pub db0_prefix: watch::Receiver<Option<String>>,
    /// The time that a majority has for a decision. The port's other waits for a write follow from it.
    pub decision_timeout: Arc<DecisionTimeout>,
    /// Whether the node has local consistency, so that no majority decides its clients' commands.
    pub has_local_consistency: bool,
    /// A group of pipelined commands needs one permit.
    pub limits: RequestLimits,
    pub metrics: Arc<Metrics>,
    /// `PING` fails during a drain.
    pub client_drain: ClientDrain,
    /// Whether `PING` succeeds while the node cannot reach any other member.
    pub is_ready_when_isolated: bool,
    /// Measures the memory of the process.
    pub resident_bytes: fn() -> Option<u64>,
}

/// The state that all connections share.
struct Server<S> {
    service: ServiceHandle<S>,
    options: Options,
    last_client_id: AtomicI64,
    refusal_log: Arc<LogThrottle>,
    started_at: Instant,
    key_counts: Arc<KeyCounts>,
}

impl<S> Server<S> {
    fn new(service: ServiceHandle<S>, options: Options) -> Self {
        Self {
            service,
            options,
            last_client_id: AtomicI64::new(0),
            refusal_log: Arc::new(LogThrottle::new(REFUSAL_LOG_INTERVAL)),
            started_at: Instant::now(),
            key_counts: KeyCounts::new(),
        }
    }
}

/// Returns a port that serves the Redis protocol for `service`.
pub fn port<S: Service>(listener: TcpListener, service: ServiceHandle<S>, options: Options) -> Port {
    let server = Arc::new(Server::new(service, options));
    Port::new(listener, move |connection| connection::serve(connection, Arc::clone(&server)))
}
