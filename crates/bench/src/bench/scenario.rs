//! The fixed scenarios of `mangrove bench load --scenario`, which run on a local cluster of up to three
//! nodes.
//!
//! The names and units of the result rows must stay stable, because scripts match on them in the `--json`
//! output.

pub(super) mod bulk;
pub(super) mod cluster;
pub(super) mod gc;
pub(super) mod ranges;
pub(super) mod report;
pub(super) mod watch;
mod watcher_pool;

use std::sync::Arc;
use std::time::Duration;

use super::connection::Host;
use super::dataset::Dataset;
use super::fill::KeyWriter;
use super::measure::{LoadSpec, Operation, OperationMix, QuorumArgs, StopCondition};

/// The number of nodes in multi-node scenarios.
pub(crate) const NODE_COUNT: usize = 3;

/// The parameters shared by all scenarios.
#[derive(Debug, Clone)]
pub(crate) struct ScenarioConfig {
    pub(crate) dataset: Dataset,
    /// The number of keys that a scenario writes at the start. The measured requests access these keys.
    pub(crate) key_count: u64,
    pub(crate) clients: usize,
    pub(crate) threads: usize,
    pub(crate) seconds: u64,
}

impl ScenarioConfig {
    fn writer(&self, host: &Arc<Host>) -> KeyWriter {
        KeyWriter::new(std::slice::from_ref(host), self.dataset, self.clients)
    }

    /// Describes a load that overwrites the keys on one node at full speed.
    fn put_load(&self, host: &Arc<Host>) -> LoadSpec {
        LoadSpec {
            hosts: vec![host.clone()],
            dataset: self.dataset,
            key_count: self.key_count,
            mix: OperationMix::only(Operation::Put),
            quorums: QuorumArgs::default(),
            clients: self.clients,
            threads: self.threads,
            rate: None,
            stop_condition: StopCondition::after(Duration::from_secs(self.seconds)),
        }
    }
}
