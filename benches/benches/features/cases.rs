//! The list of cases.

mod commands;
mod conditions;
mod listings;
mod redis;
mod values;
mod watches;

use std::io;

use futures_util::future::LocalBoxFuture;

use crate::run::Run;
use crate::servers::SystemId::{self, Etcd, Git, Nats, Redis, Rsync, Tar};

/// The prefix of the keys that a case is about.
const PREFIX: &str = "app/";

type Steps = fn(&mut Run) -> LocalBoxFuture<'_, io::Result<()>>;

/// A sequence of steps that share their data.
pub struct Case {
    pub name: &'static str,
    pub dimension: Dimension,
    pub sizes: [usize; 2],
    pub peers: &'static [SystemId],
    pub steps: Steps,
    pub members: usize,
    /// Further arguments of `mangrove serve`.
    pub flags: &'static [&'static str],
    /// Whether clients need TLS and a token.
    pub has_tls: bool,
}

/// What the size of a case counts, and the largest size that the servers accept.
pub struct Dimension {
    pub unit: &'static str,
    pub max: usize,
}

const KEYS: Dimension = Dimension { unit: "keys", max: usize::MAX };
const WRITES: Dimension = Dimension { unit: "writes", max: usize::MAX };
const BYTES: Dimension = Dimension { unit: "bytes in a value", max: 1_000_000 };
const BATCH: Dimension = Dimension { unit: "keys in a batch", max: 10_000 };
const MEMBERS: Dimension = Dimension { unit: "members", max: 1_000 };
const CLIENTS: Dimension = Dimension { unit: "clients", max: 2_000 };
const QUOTAS: Dimension = Dimension { unit: "quotas", max: 1_000 };
const FILES: Dimension = Dimension { unit: "files", max: 10_000 };
const FILE_BYTES: Dimension = Dimension { unit: "bytes in a file", max: 10_000_000 };

/// Builds a case on one plain node. Further fields of [`Case`] may follow the function.
macro_rules! case {
    ($name:literal, $dimension:ident $sizes:expr, $peers:expr, $steps:path $(, $field:ident: $value:expr)*) => {
        Case { $($field: $value,)* ..plain_case($name, $dimension, $sizes, &$peers, |run| Box::pin($steps(run))) }
    };
}

const fn plain_case(
    name: &'static str,
    dimension: Dimension,
    sizes: [usize; 2],
    peers: &'static [SystemId],
    steps: Steps,
) -> Case {
    Case { name, dimension, sizes, peers, steps, members: 1, flags: &[], has_tls: false }
}

#[rustfmt::skip]
pub static CASES: &[Case] = &[
    case!("listing", KEYS [10_000, 100_000], [Etcd], listings::many_keys),
    case!("listing-values", BYTES [1_000, 10_000], [Etcd], listings::large_values),
    case!("history", WRITES [5_000, 50_000], [Etcd], listings::history, flags: &["--history-prefix=app/"]),
    case!("keyspace", KEYS [10_000, 100_000], [Redis], redis::keyspace, flags: &["--redis-db0-prefix=redis/0/"]),
    case!("scan", BYTES [10_000, 100_000], [Redis], redis::scan_large_values),
    case!("metadata", BYTES [10_000, 1_000_000], [Redis], redis::metadata),
    case!("collections", MEMBERS [100, 1_000], [Redis], redis::collections),
    case!("counters", WRITES [1_000, 10_000], [Redis], redis::counters),
    case!("expiry", KEYS [5_000, 50_000], [Redis], redis::expiry),
    case!("replication", BYTES [10_000, 1_000_000], [Etcd, Nats], values::replication, members: 3),
    case!("large-store", KEYS [800, 8_000], [Nats], values::large_store),
    case!("overwrites", WRITES [1_000, 10_000], [Nats], values::overwrites),
    case!("batches", BATCH [1_000, 10_000], [Etcd, Redis], values::batches),
    case!("quotas", QUOTAS [100, 1_000], [], values::quotas),
    case!("connections", BYTES [1_000, 100_000], [Redis], values::connections),
    case!("tls", BYTES [1_000, 100_000], [Redis], values::connections, has_tls: true),
    case!("follower", KEYS [10_000, 100_000], [Redis], values::follower, flags: &["--followers-max=1"]),
    case!("conditions", BYTES [1_000, 10_000], [Etcd, Nats], conditions::compare_and_set, members: 3),
    case!("locks", CLIENTS [3, 30], [Etcd], conditions::locks, members: 3),
    case!("redis-locks", WRITES [300, 3_000], [Redis], conditions::redis_locks),
    case!("watches", CLIENTS [100, 1_000], [Etcd, Nats], watches::events),
    case!("idle-watches", CLIENTS [50, 500], [Etcd, Nats], watches::idle),
    case!("long-polls", CLIENTS [100, 1_000], [Etcd], watches::long_polls),
    case!("discovery", CLIENTS [50, 500], [Etcd], watches::discovery, flags: &["--catalogue-prefix=watched/"]),
    case!("watched-hash", MEMBERS [100, 1_000], [], watches::hash, members: 3),
    case!("cli", KEYS [10_000, 100_000], [Etcd, Redis], commands::cli),
    case!("backup", KEYS [10_000, 100_000], [Etcd], commands::backup),
    case!("verify", KEYS [5_000, 50_000], [Etcd], commands::verify, members: 3),
    case!("bundle-files", FILES [500, 5_000], [Rsync, Git, Tar], commands::bundle_of_many_files),
    case!("bundle-bytes", FILE_BYTES [400_000, 4_000_000], [Rsync, Git, Tar], commands::bundle_of_large_files),
    case!("directories", FILES [500, 5_000], [Rsync], commands::directories),
    case!("python", KEYS [2_000, 20_000], [Redis], commands::python),
    case!("asyncio", KEYS [2_000, 20_000], [Redis, Nats], commands::asyncio),
    case!("javascript", KEYS [2_000, 20_000], [Redis], commands::javascript),
];
