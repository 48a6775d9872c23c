//! A deterministic simulator of whole clusters. It drives the very core, bootstrap and store that ship, in one thread, over
//! a simulated network, disks, clocks and clients, injects faults, and checks after each step what must always hold.
//!
//! Everything that happens follows from one seed: the same seed gives the same events, byte for byte.
//!
//! | module | what it holds |
//! |---|---|
//! | `world` | machines, one heap of what happens when, and randomness from the seed |
//! | `trace` | what happened, as a hash and in words |
//! | `host`, `disk`, `clock` | a machine: what runs on it, what it keeps, what it takes for the time |
//! | `lifecycle`, `driver` | what the program does around the core: starts and ends, finding a cluster, doing what the core says |
//! | `network`, `thin` | connections and datagrams, and links with little bandwidth |
//! | `client`, `reading`, `ledger` | writes, reads, and what became of each |
//! | `checks` | what must hold |
//! | `fault` | what goes wrong |
//! | `plan`, `run` | a random run, running it and making it smaller |
//! | `experiments` | measurements on many nodes, and a story for teaching |
//! | `scenarios` | one named run for each hazard whose rule can be switched off |
//!
//! What is decided in [`gossip::policy`] runs here as it ships, down to what becomes of each action. The simulator stands in for disks,
//! sockets and tasks, and for the code that waits for them: in virtual time, with the same bounds and in the same order.
//!
//! | here | in the program |
//! |---|---|
//! | `lifecycle` | `crates/node/src/driver/`: `mod.rs` starts and stops a member, `bootstrap.rs` asks the seeds |
//! | `driver` | `crates/node/src/driver/runtime/protocol.rs`, the other [`gossip::policy::runtime::Runtime`] |
//! | `network` | `crates/transport/src/`: `peer.rs` dials and sends, `accepted.rs` receives; the driver's `arrivals.rs` decodes |
//! | `client`, `reading` | `crates/node/src/driver/service/mod.rs`, which answers writes and reads |
//!
//! Change both together: what differs is not simulated.

pub mod checks;
pub mod client;
mod clock;
mod disk;
mod driver;
pub mod experiments;
pub mod fault;
mod host;
mod ledger;
mod lifecycle;
mod network;
pub mod plan;
mod reads;
pub mod run;
pub mod scenarios;
mod throttle;
mod trace;
mod world;

pub use disk::SurvivingWrites;
pub use gossip::rules::{Rule, Rules, UnknownRuleError};
pub use host::{HostId, HostSettings};
pub use network::NetworkConfig;
pub use throttle::ThrottledLink;
pub use world::{RunStats, SimConfig, World};
