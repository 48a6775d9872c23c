//! Tests of replication and membership, and of clusters under faults.

mod catching_up;
mod chaos;
mod clocks;
pub(crate) mod conditions;
mod conflicts;
mod connectivity;
pub(crate) mod consistency;
mod duplicate_node;
mod faults;
mod governor;
mod hints;
mod leave;
mod linearizability;
mod lost_disks;
mod membership;
pub mod patches;
mod recovery_table;
mod rejoin;
mod replication;
mod restored;
mod second_cluster;
pub mod tls;
mod zones;
