//! Remembers which seeds belong to another cluster.

use std::collections::BTreeMap;

use api::WarningType;
use gossip::bootstrap::ClusterSummary;
use model::ClusterId;
use parking_lot::Mutex;
use service::Warning;

use crate::member::text::format_truncated_list;

/// The seeds that belong to another cluster, according to their last response. Each maps to the ID of that
/// cluster.
#[derive(Debug, Default)]
pub struct ForeignSeeds(Mutex<BTreeMap<String, ClusterId>>);

impl ForeignSeeds {
    /// Stores the foreign seeds from one round of polling, and returns those of the previous round.
    pub fn replace(&self, seeds: &[(String, ClusterSummary)]) -> BTreeMap<String, ClusterId> {
        let seeds = seeds.iter().map(|(seed, remote)| (seed.clone(), remote.cluster)).collect();
        std::mem::replace(&mut self.0.lock(), seeds)
    }

    /// Returns a warning for operators if any seed belongs to another cluster.
    pub fn warning(&self) -> Option<Warning> {
        let seeds = self.0.lock();
        let seeds: Vec<String> =
            seeds.iter().map(|(seed, cluster)| format!("{seed} (cluster {cluster})")).collect();
        (!seeds.is_empty()).then(|| Warning {
            kind: WarningType::ForeignSeed.name().to_owned(),
            since: None,
            detail: format!("A seed belongs to another cluster: {}. Two clusters never merge, so correct --join on one of them.", format_truncated_list(&seeds)),
        })
    }
}
