//! Records when a majority of the members had each write on disk. The staleness check needs these times.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::{Dot, Entry, Key, NodeId};

use super::FleetEvent;
use crate::checks::durable_entry;
use crate::exemption::Exemption;
use crate::world::World;

/// The disks are examined this long after a flush, so that one sample covers several flushes.
const SAMPLE_DELAY: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct Majorities {
    reached_at: BTreeMap<Dot, Duration>,
    /// The value of `World::quorum_epoch` for which `reached_at` is valid.
    epoch: u64,
    /// The times from earlier epochs.
    outdated: BTreeMap<Dot, Duration>,
    is_sample_scheduled: bool,
}

impl World {
    /// Returns a number that increases when a member is added or removed, or loses data. A majority from before
    /// such a change need not overlap with one from after it.
    fn quorum_epoch(&self) -> u64 {
        let ledger = &self.ledger;
        ledger.data_loss_count + (ledger.known_member_pairs.len() + ledger.removed_nodes.len()) as u64
    }

    /// Returns a time before `as_of` at which a majority of the members had the write, unless there is none or the
    /// quorums have changed since. Call this only for a write that a replica lacks, because it counts the exemption.
    pub(super) fn majority_reached_before(&self, dot: Dot, as_of: Duration) -> Option<Duration> {
        let majorities = &self.fleet.majorities;
        let get = |times: &BTreeMap<Dot, Duration>| times.get(&dot).copied().filter(|at| *at < as_of);
        let reached_at = get(&majorities.reached_at).filter(|_| majorities.epoch == self.quorum_epoch());
        if reached_at.is_none() && get(&majorities.reached_at).or(get(&majorities.outdated)).is_some() {
            self.ledger.exemptions.excuse(dot, Some(Exemption::QuorumChanged));
        }
        reached_at
    }

    pub(super) fn schedule_majority_sample(&mut self) {
        if !self.fleet.config.skips_step_checks
            && !std::mem::replace(&mut self.fleet.majorities.is_sample_scheduled, true)
        {
            self.schedule_fleet_event(self.now + SAMPLE_DELAY, FleetEvent::SampleMajorities);
        }
    }

    pub(super) fn sample_majorities(&mut self) {
        let (mut majorities, epoch) = (std::mem::take(&mut self.fleet.majorities), self.quorum_epoch());
        if majorities.epoch != epoch {
            for (dot, at) in std::mem::take(&mut majorities.reached_at) {
                majorities.outdated.entry(dot).or_insert(at);
            }
        }
        let disks: Vec<_> =
            self.hosts.values().filter_map(|host| Some((host, host.stored_meta()?))).collect();
        let mut entries_by_key: BTreeMap<&Key, Vec<(NodeId, Entry)>> = BTreeMap::new();
        for (dot, write) in &self.ledger.writes {
            if dot.hlc <= self.max_watermark(write.cluster) || majorities.reached_at.contains_key(dot) {
                continue;
            }
            let entries = entries_by_key.entry(&write.key).or_insert_with(|| {
                let entries =
                    disks.iter().map(|(host, meta)| Some((meta.node, durable_entry(host, &write.key)?)));
                entries.flatten().collect()
            });
            let holders: BTreeSet<NodeId> = entries
                .iter()
                .filter(|(_, entry)| self.is_write_applied(entry, *dot))
                .map(|(id, _)| *id)
                .collect();
            // The members may disagree about the membership, so the holders must be a majority for each of them.
            let mut metas = disks.iter().map(|(_, meta)| meta).filter(|meta| meta.cluster == write.cluster);
            if !holders.is_empty()
                && metas.all(|meta| {
                    meta.membership.members().filter(|id| holders.contains(id)).count()
                        > meta.membership.len() / 2
                })
            {
                majorities.reached_at.insert(*dot, self.now);
            }
        }
        self.fleet.majorities = Majorities { epoch, is_sample_scheduled: false, ..majorities };
    }
}
