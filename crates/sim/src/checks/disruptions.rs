//! Decides for which keys the guarantee of conditional writes no longer applies.
//!
//! A *loss* is the removal of a member, or the loss of some of its data. The guarantee assumes that the watermark passes one
//! member's losses before another has any, and that no disk is restored from a backup. Any number of members may join at once.
//! Losses and additions are *disruptions*. Members are identified by their names.

use std::collections::{BTreeMap, BTreeSet};

use gossip::meta::Meta;
use model::{ClusterId, Dot, Hlc, Key, NodeId};

use crate::exemption::Exemption;
use crate::host::{Host, HostId};
use crate::ledger::Ledger;
use crate::world::World;

#[derive(Debug, Default)]
pub(crate) struct Disruptions {
    /// The time of each member's last loss.
    losses: BTreeMap<String, Hlc>,
    added_nodes: BTreeSet<NodeId>,
    removed_nodes: BTreeSet<NodeId>,
}

impl Ledger {
    /// Ends the guarantee for a key. Its unacknowledged writes may then be lost even after they have taken effect.
    pub(super) fn exempt_decided_key(&mut self, id: &(ClusterId, Key)) {
        let Some(history) = self.decided_histories.get_mut(id) else { return };
        history.exemption = Some(Exemption::QuorumChanged);
        for (dot, _) in &history.order {
            let companions = self.companion_dots.get(dot).into_iter().flatten();
            for dot in companions.chain([dot]) {
                if let Some(write) = self.writes.get_mut(dot) {
                    write.record_loss_if(!write.acknowledged, Exemption::QuorumChanged);
                }
            }
        }
    }

    /// Treats a write that is about to be acknowledged like a plain one, unless its key has had two winners.
    pub(super) fn end_exemption_of_stored_write(&mut self, dot: Dot) {
        for dot in self.companion_dots.get(&dot).into_iter().flatten().chain([&dot]) {
            if let Some(write) = self.writes.get_mut(dot).filter(|write| write.resurrection.is_none()) {
                write.loss.take_if(|loss| *loss == Exemption::QuorumChanged);
            }
        }
    }

    /// Allows a key that has had two winners to lose any write so far, and to show it again.
    pub(super) fn excuse_all_writes_of(&mut self, (cluster, key): &(ClusterId, Key), exemption: Exemption) {
        for write in self.writes.values_mut().filter(|write| write.cluster == *cluster && write.key == *key) {
            write.loss.get_or_insert(exemption);
            write.resurrection.get_or_insert(exemption);
        }
    }
}

impl World {
    /// Records the additions and removals that `current` is the first to have.
    pub(super) fn record_membership_disruptions(&mut self, previous: Option<&Meta>, current: &Meta) {
        let membership = &current.membership;
        let size = |meta: &Meta| (meta.membership.id_count(), meta.membership.len());
        if previous.is_some_and(|previous| size(previous) == size(current)) {
            return;
        }
        let is_new = |id| previous.map_or(id == current.node, |previous| !previous.membership.contains(id));
        for id in membership.members() {
            if is_new(id) && self.ledger.disruptions.added_nodes.insert(id) {
                self.handle_disruption();
            }
        }
        for (id, removal) in membership.removals() {
            if let Some(addition) = membership.addition(id)
                && self.ledger.disruptions.removed_nodes.insert(id)
            {
                self.ledger.disruptions.losses.insert(addition.name.clone(), removal.removed_at);
                self.handle_disruption();
            }
        }
    }

    /// Records that the host loses data, or has found that it has.
    pub(crate) fn record_data_disruption(&mut self, host: HostId) {
        let Some(name) = self.hosts.get(&host).map(|host| host.settings.name.clone()) else { return };
        let next_timestamp = |host: &Host| host.member()?.clock.peek_next(host.wall_clock.unix_ms(self.now));
        let time = self.hosts.values().filter_map(next_timestamp).max().unwrap_or(Hlc::MAX);
        self.ledger.disruptions.losses.insert(name, time);
        self.handle_disruption();
    }

    fn handle_disruption(&mut self) {
        if !self.ledger.decided_histories.is_empty() && self.has_overlapping_disruptions() {
            self.exempt_decided_keys();
        }
    }

    /// Ends the guarantee for all keys that have had a decided request.
    pub(super) fn exempt_decided_keys(&mut self) {
        for id in self.ledger.decided_histories.keys().cloned().collect::<Vec<_>>() {
            self.ledger.exempt_decided_key(&id);
        }
    }

    fn member_metas(&self) -> impl Iterator<Item = std::rc::Rc<Meta>> {
        let metas = self.hosts.values().filter_map(Host::stored_meta);
        metas.filter(|meta| !self.ledger.removed_nodes.contains(&meta.node))
    }

    fn has_overlapping_disruptions(&self) -> bool {
        let watermark = self.member_metas().map(|meta| meta.stability.watermark).min().unwrap_or_default();
        self.ledger.disruptions.losses.values().filter(|time| **time > watermark).count() > 1
    }

    /// Returns whether two quorums may have no common member even without a further disruption.
    pub(super) fn may_quorums_be_disjoint(&self) -> bool {
        let views = || {
            let metas = self.hosts.values().filter_map(Host::stored_meta);
            let serving = metas.filter(|meta| meta.membership.contains(meta.node));
            serving.map(|meta| Vec::from_iter(meta.membership.members())).collect::<BTreeSet<_>>()
        };
        !self.ledger.ever_restored_nodes.is_empty()
            || !self.ledger.forced_removals.is_empty()
            || (self.has_overlapping_disruptions() && views().len() > 1)
    }
}
