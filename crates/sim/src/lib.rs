//! A deterministic simulator for whole clusters. It runs the production code for the protocol state machine
//! (the *core*), for joining a cluster and for storage. All nodes share one thread and run against a
//! simulated network, disks, clocks and clients. The simulator injects faults and checks the invariants after
//! each step.
//!
//! All randomness derives from one random seed, so the same seed produces the same events, byte for byte.
//!
//! | module | contents |
//! |---|---|
//! | `world` | the hosts, the event queue and the seeded random number generators |
//! | `trace` | a hash of all events, and an optional readable log |
//! | `host`, `disk`, `clock` | a simulated machine with its node, disk and clocks |
//! | `lifecycle`, `seeds`, `driver` | starting and stopping nodes, joining a cluster, and executing the actions that the core requests |
//! | `network`, `throttle` | connections, datagrams and low-bandwidth links |
//! | `client`, `reads`, `digest_reads`, `quorum`, `ledger` | client writes and reads, and a record of the outcome of every write |
//! | `writes`, `write_host` | running the write pipeline of `requests`, and checking its steps |
//! | `decisions` | conditional writes and linearizable reads |
//! | `typed` | client writes to counters, hashes and sets, and TTL updates |
//! | `checks`, `exemption` | the invariant checks, and the situations in which they accept a violation |
//! | `zones` | the placement of hosts in zones, and the loss of a zone |
//! | `fault` | fault injection |
//! | `hints` | outages in which members keep hints, and the faults of those hints |
//! | `quotas` | changes of quotas, and the writes that reach them |
//! | `fleet` | followers, with their connections, faults and checks |
//! | `plan`, `run` | generating a random run, executing it, and shrinking it if it fails |
//! | `experiments` | measurements on large clusters, and a narrated demonstration |
//! | `scenarios` | one scripted run for each safety rule that can be disabled |
//! | `cases` | detecting, in tests, whether a run reaches a rare situation |
//!
//! The module `seeds` is about seed nodes, through which a node joins a cluster, not about random seeds.
//!
//! The simulator shares the logic in [`gossip::policy`] and `requests` with production, including the dispatch of each
//! action. It replaces only disks, sockets, tasks and the code that waits for them. The replacements run in
//! virtual time, with the same limits and in the same order as the production code:
//!
//! | simulator | production |
//! |---|---|
//! | `lifecycle`, `seeds` | `crates/node/src/member/lifecycle/`: `mod.rs` starts and stops a member, `bootstrap.rs` contacts the seeds |
//! | `driver` | `crates/node/src/member/runtime/protocol.rs`, which implements [`gossip::policy::runtime::Runtime`] for real nodes |
//! | `network` | `crates/transport/src/`: `peer.rs` dials and sends, `inbound/` receives |
//! | `write_host` | `crates/node/src/member/service/write_host.rs`, which implements [`requests::pipeline::Host`] for real nodes |
//! | `writes`, `reads`, `digest_reads`, `decisions` | the rest of `crates/node/src/member/service/`, which starts writes and serves reads |
//! | `fleet` | the code in `crates/node/src/` that drives [`follow::Upstream`] and [`follow::Follower`] |
//!
//! Change the simulator and the production code together. Where they differ, the simulator does not test the
//! production behaviour.

#[cfg(test)]
mod cases;
pub mod checks;
pub mod client;
mod clock;
pub mod decisions;
mod digest_reads;
mod disk;
mod driver;
mod exemption;
pub mod experiments;
pub mod fault;
pub mod fleet;
pub mod hints;
mod host;
mod ledger;
mod lifecycle;
pub mod links;
mod network;
pub mod plan;
mod quorum;
mod quotas;
mod reads;
pub mod run;
pub mod scenarios;
mod seeds;
mod throttle;
mod trace;
pub mod typed;
mod world;
mod write_host;
mod writes;
pub mod zones;

pub use disk::SurvivingWrites;
pub use exemption::{Exemption, ExemptionCounts};
pub use gossip::rules::{Rule, Rules, UnknownRuleError};
pub use host::{HostId, HostSettings};
pub use network::NetworkConfig;
pub use throttle::ThrottledLink;
pub use world::{RunStats, SimConfig, World};
