//! Decides whether the members may lack a write because only nodes outside the cluster had it.
//!
//! The current state of the disks cannot decide that alone: a member that wrongly drops a write, or shows a deleted value
//! again, looks as if the write had never reached it. The ledger therefore records the writes that each member has
//! applied, and forgets them only if a fault takes them from that member.

use std::iter::successors;

use gossip::core::ServingState;
use gossip::membership::Membership;
use gossip::meta::Meta;
use model::{Dot, Entry, Hlc, Key, NodeId, Sibling};

use super::durability::durable_entry;
use crate::exemption::Exemption;
use crate::host::{Host, HostId};
use crate::ledger::{LedgerWrite, Receipt};
use crate::world::World;

impl World {
    /// Notes the writes that a member has applied by changing an entry. They count once they are durable.
    pub(super) fn record_applied_writes(&mut self, host: HostId, key: &Key, entry: &Entry) {
        let Some(member) = self.hosts.get(&host).and_then(Host::member) else { return };
        // A node that is behind may still discard what the other members lack.
        if !member.core.meta().caught_up {
            return;
        }
        let (seq, known) = (member.store.last_seq(), self.ledger.applied_writes.get(&member.node));
        // The floor of a context also covers writes that the member never received.
        let is_received = |dot: Dot| dot.hlc > entry.context().floor() && entry.context().covers(dot);
        let is_applied = |(dot, receipt): (Dot, Receipt)| {
            entry.sibling(dot).is_some()
                || (receipt == Receipt::Dot
                    && is_received(dot)
                    && self.values_replaced_by(entry, dot).next().is_none())
        };
        let writes = self.ledger.writes_for_key(member.cluster, key);
        let parts = writes.flat_map(|(dot, _)| [(dot, Receipt::Dot), (dot, Receipt::Value)]);
        let parts = parts.filter(|part| known.is_none_or(|known| !known.contains(part)) && is_applied(*part));
        let applied: Vec<_> = parts.map(|part| (seq, part)).collect();
        if let Some(member) = self.hosts.get_mut(&host).and_then(Host::member_mut) {
            member.observed_store.unflushed_applied_writes.extend(applied);
        }
    }

    /// Adds the applied writes that a flush has made durable to the ledger.
    pub(crate) fn record_flush(&mut self, host: HostId) {
        let Some(member) = self.hosts.get_mut(&host).and_then(Host::member_mut) else { return };
        let durable_seq = member.flusher.durable_seq;
        let flushed =
            member.observed_store.unflushed_applied_writes.extract_if(.., |(seq, _)| *seq <= durable_seq);
        self.ledger.applied_writes.entry(member.node).or_default().extend(flushed.map(|(_, part)| part));
    }

    /// Records that the host's node no longer has the writes to `key`, or to any key if that is `None`.
    pub(super) fn forget_applied_writes(&mut self, host: HostId, key: Option<&Key>) {
        let Some(host) = self.hosts.get_mut(&host) else { return };
        let writes = &self.ledger.writes;
        let is_kept =
            |dot: &Dot| key.is_some_and(|key| writes.get(dot).is_some_and(|write| write.key != *key));
        if let Some(dots) = host.stored_meta().and_then(|meta| self.ledger.applied_writes.get_mut(&meta.node))
        {
            dots.retain(|(dot, _)| is_kept(dot));
        }
        if let Some(member) = host.member_mut() {
            member.observed_store.unflushed_applied_writes.retain(|(_, (dot, _))| is_kept(dot));
        }
    }

    /// Returns the siblings of `entry` that the write `dot` was intended to replace.
    pub(super) fn values_replaced_by<'a>(
        &'a self,
        entry: &'a Entry,
        dot: Dot,
    ) -> impl Iterator<Item = (&'a Sibling, &'a LedgerWrite)> {
        let siblings = entry.siblings().iter();
        let writes = siblings.filter_map(|sibling| Some((sibling, self.ledger.writes.get(&sibling.dot())?)));
        writes.filter(move |(_, write)| write.replaced_by.contains(&dot))
    }

    fn is_removed(&self, host: &Host) -> bool {
        let status = host.member().and_then(|member| member.status.as_ref());
        status.is_some_and(|status| status.serving == ServingState::Removed)
            || host.permanent_exit_reason.is_some()
            || host.stored_meta().is_some_and(|meta| self.ledger.removed_nodes.contains(&meta.node))
    }

    /// Returns whether a remaining member for which `counts` holds has applied the write, even if it has no trace of
    /// the write now.
    fn was_applied_by_remaining_member(&self, part: (Dot, Receipt), counts: impl Fn(&Meta) -> bool) -> bool {
        let metas = self.hosts.values().filter(|host| !self.is_removed(host)).filter_map(Host::stored_meta);
        let has_applied =
            |node| self.ledger.applied_writes.get(&node).is_some_and(|parts| parts.contains(&part));
        metas
            .filter(|meta| has_applied(meta.node))
            .any(|meta| counts(&meta) && !self.is_orphan(&meta, part.0.hlc))
    }

    /// Returns whether the host's metadata and its entry for the key both satisfy their predicates.
    fn has_entry(
        host: &Host,
        key: &Key,
        matches_meta: &dyn Fn(&Meta) -> bool,
        matches_entry: &dyn Fn(&Entry) -> bool,
    ) -> bool {
        match host.member() {
            Some(member) => {
                matches_meta(member.core.meta())
                    && member.observed_store.entries.get(key).is_some_and(matches_entry)
            }
            None => {
                host.stored_meta().is_some_and(|meta| matches_meta(&meta))
                    && durable_entry(host, key).as_ref().is_some_and(matches_entry)
            }
        }
    }

    /// Returns an exemption if only removed members have the write, and no remaining member has applied it.
    pub(crate) fn only_on_removed_members(&self, dot: Dot) -> Option<Exemption> {
        let write = self.ledger.writes.get(&dot)?;
        // A replaced value may have expired only by a TTL update that is on a removed member too.
        let horizon = self.ledger.max_horizons.get(&write.cluster).copied().unwrap_or_default();
        let is_applied = |entry: &Entry| {
            self.is_write_applied(entry, dot)
                && self
                    .values_replaced_by(entry, dot)
                    .all(|(sibling, _)| sibling.expiry().is_expired_at(horizon))
        };
        let is_in_cluster = |meta: &Meta| meta.cluster == write.cluster;
        let holders =
            self.hosts.values().filter(|host| Self::has_entry(host, &write.key, &is_in_cluster, &is_applied));
        let holders: Vec<&Host> = holders.collect();
        let is_exempt = !holders.is_empty()
            && holders.iter().all(|host| self.is_removed(host))
            && !self.was_applied_by_remaining_member((dot, Receipt::Dot), is_in_cluster);
        #[cfg(test)]
        crate::cases::Case::TtlUpdateAndDeleteRemoved.mark_if(|| {
            let seems_applied = |entry: &Entry| self.is_write_applied(entry, dot);
            let mut members = self.hosts.values().filter(|host| !self.is_removed(host));
            is_exempt && members.any(|host| Self::has_entry(host, &write.key, &is_in_cluster, &seems_applied))
        });
        is_exempt.then_some(Exemption::OnlyOnRemovedMember)
    }

    /// Returns an exemption if the members in `membership` may continue without a write. None of them may have the
    /// value or have applied the write, not counting orphans (see `is_orphan`). In addition, one of the following must
    /// be true:
    ///
    /// - A removed member coordinated the write, or still has the write after a fault destroyed another copy.
    /// - A node that is unknown to `membership` has the write. This happens if a member admits the node and
    ///   then loses its own disk. The admitted node will be removed and must join again
    ///   (`Rule::RemoveLateAdditions`).
    pub(crate) fn exists_only_outside_cluster(&self, membership: &Membership, dot: Dot) -> Option<Exemption> {
        let write = self.ledger.writes.get(&dot)?;
        // The membership may have garbage-collected the id of a removed node, so the ledger is consulted too.
        let is_removed_and_collected = |node| {
            membership.gc_cutoff() > Hlc::ZERO
                && membership.addition(node).is_none()
                && self.ledger.removed_nodes.contains(&node)
        };
        let is_removed =
            |node: NodeId| membership.removals().any(|(id, _)| id == node) || is_removed_and_collected(node);
        let any_host_has_entry = |matches_meta: &dyn Fn(&Meta) -> bool,
                                  matches_entry: &dyn Fn(&Entry) -> bool| {
            self.hosts.values().any(|host| Self::has_entry(host, &write.key, matches_meta, matches_entry))
        };
        let covers = |entry: &Entry| entry.context().covers(dot);
        let exemption = if is_removed(write.node)
            || (write.lost_a_copy && any_host_has_entry(&|meta| is_removed(meta.node), &covers))
        {
            Exemption::OnlyOnRemovedMember
        } else if any_host_has_entry(&|meta| membership.addition(meta.node).is_none(), &covers) {
            Exemption::UnknownMember
        } else {
            return None;
        };
        (!self.has_reached_member(membership, dot, Receipt::Dot)).then_some(exemption)
    }

    /// Returns whether a member other than an orphan has a write's value now, or has had what `receipt` names.
    pub(super) fn has_reached_member(&self, membership: &Membership, dot: Dot, receipt: Receipt) -> bool {
        let Some(write) = self.ledger.writes.get(&dot) else { return false };
        let is_member = |meta: &Meta| membership.contains(meta.node) && !self.is_orphan(meta, dot.hlc);
        let has_value = |entry: &Entry| entry.sibling(dot).is_some();
        self.hosts.values().any(|host| Self::has_entry(host, &write.key, &is_member, &has_value))
            || self.was_applied_by_remaining_member((dot, receipt), is_member)
    }

    /// Returns the exemption under which the members in `membership` may lack a write.
    pub(super) fn loss_exemption(&self, membership: &Membership, dot: Dot) -> Option<Exemption> {
        let exemption = self.ledger.writes.get(&dot)?.exemption();
        exemption
            .or_else(|| self.only_on_removed_members(dot))
            .or_else(|| self.exists_only_outside_cluster(membership, dot))
    }

    /// Returns whether the members have lost a write, or will lose it unless it reaches them from a removed member.
    pub(crate) fn is_lost_to_members(&self, dot: Dot) -> bool {
        let Some(write) = self.ledger.writes.get(&dot) else { return false };
        let is_removed_writer = || {
            let is_writer = |host: &&Host| host.stored_meta().is_some_and(|meta| meta.node == write.node);
            self.ledger.removed_nodes.contains(&write.node)
                || self.hosts.values().filter(is_writer).any(|host| self.is_removed(host))
        };
        let may_be_outside = || {
            is_removed_writer()
                || (write.lost_a_copy && self.hosts.values().any(|host| self.is_removed(host)))
        };
        write.exemption().is_some()
            || (may_be_outside() && !self.was_applied_by_remaining_member((dot, Receipt::Dot), |_| true))
    }

    /// Returns whether the node is an orphan at time `at`: the cluster's watermark has reached `at` without
    /// waiting for this node. All of the following must be true:
    ///
    /// - The node's introducer (the member that admitted it) was later removed, or is itself an orphan.
    /// - The node's own watermark has not reached the time of its admission.
    /// - The node's own watermark is below `at`, or the node has not caught up with the other members.
    pub(super) fn is_orphan(&self, meta: &Meta, at: Hlc) -> bool {
        let (membership, watermark) = (&meta.membership, meta.stability.watermark);
        let addition_above_watermark =
            |id| membership.addition(id).filter(|addition| addition.added_at > watermark);
        // The node that created the cluster is its own introducer, so the chain would never end without a
        // length limit.
        let mut introducer_chain = successors(addition_above_watermark(meta.node), |addition| {
            addition_above_watermark(addition.introducer)
        })
        .take(membership.id_count());
        let lags_cluster_watermark =
            self.max_watermark(meta.cluster) >= at && (watermark < at || !meta.caught_up);
        lags_cluster_watermark
            && introducer_chain.any(|addition| self.ledger.removed_nodes.contains(&addition.introducer))
    }
}
