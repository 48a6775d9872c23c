//! Checks the state that garbage collection relies on: summary vectors, the watermark, purged tombstones and
//! the expiry horizon.
//!
//! The checks use these terms (see `docs/internals/forgetting.md`):
//!
//! - A node's *summary vector* has one *component* per member: the time up to which the node has that
//!   member's data. Nodes *publish* (gossip) the vector periodically. A node's *own component* is the time up
//!   to which it claims to have its own writes. It is the time of the last publication (`published_at`).
//! - A *dot* is the unique id of a write. An entry's context *covers* the dots that the entry has seen.
//! - The *watermark* is the time up to which every member has every write. A tombstone at or below it is
//!   *collected* (removed from the Merkle tree), and later *purged* (deleted from disk).
//! - The *expiry horizon* is the time up to which expired values can be removed.
//! - A node is *behind* if it may lack data that the other members rely on. Otherwise it is *caught up*.
//! - A node is *unvalidated* from its start until an anti-entropy session shows that its disk is not an old
//!   backup. Until then, `cap_while_unvalidated` is `Some` and caps the node's own component.
//! - A node is an *orphan* if the member that admitted it was later removed. The other members may have
//!   advanced the watermark without waiting for it.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use gossip::meta::Meta;
use model::{ClusterId, Context, Dot, Entry, Expiry, Hlc, Key, NodeId, Sibling, WriterId};

use super::dots::is_collected_tombstone;
use super::durability::durable_entry;
use crate::exemption::Exemption;
use crate::host::{Host, HostId, Member, context_of};
use crate::ledger::{LedgerWrite, Receipt};
use crate::world::World;

// The `vector` check: if the summary vector of node Y has `V[X] = t`, then Y's disk covers every write that X
// had at time `t` on X's clock. Y's own component is checked in the same way, against the writes that Y had
// when it published.
//
// The ledger (the simulator's record of all writes) keeps a history for each member, which records when the
// member acquired each write. When a persisted component increases, only the writes that X acquired between
// the old and the new time are checked.

/// A write in a member's history. The member *acquires* a write when its causal context first covers the
/// write's dot, even if the value has already been replaced.
#[derive(Clone, Debug)]
struct AcquiredWrite {
    /// The time on the member's clock at which it acquired the write.
    acquired_at: Hlc,
    /// The time at which the member lost the write, if its disk was lost or restored from a backup.
    lost_at: Option<Hlc>,
    key: Key,
    dot: Dot,
}

/// The writes that one member has had, in ascending order of `acquired_at`.
#[derive(Debug, Default)]
struct History {
    writes: Vec<AcquiredWrite>,
    /// The highest own component that the member has ever persisted.
    last_published: Hlc,
}

/// The history of every member.
#[derive(Debug, Default)]
pub(crate) struct MemberHistories(BTreeMap<(ClusterId, NodeId), History>);

impl World {
    /// Adds to the member's history the dots that `current` covers and `previous` does not. `acquired_at` is
    /// the next timestamp that the member's clock would issue.
    pub(super) fn record_acquired_writes(
        &mut self,
        host: HostId,
        key: &Key,
        previous: &Context,
        current: &Context,
    ) {
        let Some(sim_host) = self.hosts.get(&host) else { return };
        let Some(member) = sim_host.member() else { return };
        let (cluster, node) = (member.cluster, member.node);
        let Some(next_timestamp) = member.clock.peek_next(sim_host.wall_clock.unix_ms(self.now)) else {
            return;
        };
        let dots = self.ledger.writes_for_key(cluster, key).map(|(dot, _)| dot);
        let dots: Vec<Dot> = dots.filter(|dot| current.covers(*dot) && !previous.covers(*dot)).collect();
        if dots.is_empty() {
            return;
        }
        let history = self.ledger.histories.0.entry((cluster, node)).or_default();
        // After a restore from a backup, the node's clock can be earlier than its last publication. That
        // publication did not include the write, so `acquired_at` must be later than the publication.
        let first_unpublished = history.last_published.next().unwrap_or(Hlc::MAX);
        let last_acquired_at = history.writes.last().map_or(Hlc::ZERO, |last_write| last_write.acquired_at);
        let acquired_at = next_timestamp.max(first_unpublished).max(last_acquired_at);
        history.writes.extend(dots.into_iter().map(|dot| AcquiredWrite {
            acquired_at,
            lost_at: None,
            key: key.clone(),
            dot,
        }));
    }

    /// Updates a member's history at the start of an incarnation (one run of the node), when the member may
    /// have lost writes. A lost write is removed from the history if the member acquired it after its last
    /// publication. Otherwise it stays, and its `lost_at` is set.
    pub(super) fn record_lost_writes_in_history(&mut self, host: HostId) {
        let Some(sim_host) = self.hosts.get(&host) else { return };
        let Some(member) = sim_host.member() else { return };
        // A node updates its *contact* (its address record) when it starts, so the contact's timestamp is the
        // start time.
        let started_at = member.core.meta().membership.contact(member.node).map(|contact| contact.stamp);
        let Some(history) = self.ledger.histories.0.get_mut(&(member.cluster, member.node)) else { return };
        let (last_published, entries) = (history.last_published, &member.observed_store.entries);
        let is_still_stored =
            |acquired: &AcquiredWrite| context_of(entries.get(&acquired.key)).covers(acquired.dot);
        history.writes.retain(|acquired| acquired.acquired_at <= last_published || is_still_stored(acquired));
        // Set `lost_at` to just after the last publication, because the member still had the write when it
        // published. Use the start of this incarnation instead if that is earlier. This happens if the clock
        // was set back along with the disk, so that the new incarnation reuses old timestamps.
        let lost_at = last_published.next().into_iter().chain(started_at).min();
        for acquired in history.writes.iter_mut().filter(|acquired| acquired.lost_at.is_none()) {
            acquired.lost_at = if is_still_stored(acquired) { None } else { lost_at };
        }
    }

    /// Checks the vector components that increased from the persisted metadata `previous` to `current`.
    pub(super) fn check_summary_vector(&mut self, host: HostId, previous: Option<&Meta>, current: &Meta) {
        let local_node = current.node;
        let history_key = (current.cluster, local_node);
        let history = self.ledger.histories.0.entry(history_key).or_default();
        history.last_published = history.last_published.max(current.stability.published_at);
        let component = |meta: &Meta, node| {
            if node == local_node { meta.stability.published_at } else { meta.stability.vector.get(node) }
        };
        if previous.is_some_and(|previous| {
            let (old, new) = (&previous.stability, &current.stability);
            old.published_at == new.published_at && old.vector == new.vector
        }) {
            return;
        }
        let mut result = Ok(());
        for node in current.membership.members() {
            let (from, to) =
                (previous.map_or(Hlc::ZERO, |meta| component(meta, node)), component(current, node));
            // Without earlier metadata, the node's disk may have been lost, with the node's own earlier writes.
            if from >= to || (node == local_node && previous.is_none()) {
                continue;
            }
            let Some(history) = self.ledger.histories.0.get(&(current.cluster, node)) else { continue };
            let start_index = history.writes.partition_point(|acquired| acquired.acquired_at <= from);
            let writes =
                history.writes.iter().skip(start_index).take_while(|acquired| acquired.acquired_at <= to);
            for acquired in writes.filter(|acquired| acquired.lost_at.is_none_or(|lost_at| to < lost_at)) {
                // If the storage engine's directory was lost, there is no data to check.
                let Some(sim_host) = self.hosts.get(&host).filter(|sim_host| sim_host.disk.engine.is_some())
                else {
                    return;
                };
                let entry = durable_entry(sim_host, &acquired.key);
                let exemption = || {
                    let is_restored =
                        node == local_node && self.ledger.unvalidated_restored_nodes.contains(&node);
                    let restored = is_restored.then_some(Exemption::UnvalidatedBackup);
                    restored.or_else(|| self.damage_exemption(host, &acquired.key))
                };
                if !self.is_covered_or_may_be_missing(current, entry.as_ref(), acquired)
                    && !self.ledger.exemptions.excuse(acquired.dot, exemption())
                {
                    let holder = if node == local_node { "it" } else { "that member" };
                    let AcquiredWrite { dot, key, .. } = acquired;
                    result = Err(format!(
                        "{host} claims to have every write that {} had at time {to}, but {dot} of {key}, \
                         which {holder} had then, is not on the disk of {host}",
                        current.membership.display_name(node)
                    ));
                }
            }
        }
        self.record_check("vector", result);
    }

    /// Returns whether `entry` covers the write, or the write may legitimately be missing. For example, a
    /// fault may have destroyed the write, or it may have expired or been superseded.
    fn is_covered_or_may_be_missing(
        &self,
        meta: &Meta,
        entry: Option<&Entry>,
        acquired: &AcquiredWrite,
    ) -> bool {
        let covers = |dot| entry.is_some_and(|entry| entry.context().covers(dot));
        let dot = acquired.dot;
        covers(dot)
            || self.ledger.excuse_absence(dot, self.max_watermark(meta.cluster), &covers)
            || self.ledger.exemptions.excuse(dot, self.loss_exemption(&meta.membership, dot))
    }

    /// A corrupted record is not a violation until the node has detected it.
    fn damage_exemption(&self, host: HostId, key: &Key) -> Option<Exemption> {
        self.has_undetected_corruption(host, Some(key)).then_some(Exemption::UndetectedDamage)
    }

    /// Checks all components of the persisted vector, including those that were checked before.
    pub(super) fn check_whole_summary_vector(&mut self, host: HostId) {
        if let Some(meta) = self.hosts.get(&host).and_then(|h| h.stored_meta()) {
            self.check_summary_vector(host, None, &meta);
        }
    }
}

// The `watermark` check: a node's watermark never decreases, even across crashes. A node that is caught up
// must meet two more conditions. Its watermark is at or below its *stable time* (the smallest component of
// its vector), and it has seen every write at or below the watermark.

impl World {
    /// Checks the change of the watermark from the persisted metadata `previous` to `current`.
    pub(super) fn check_watermark(&mut self, host: HostId, previous: &Meta, current: &Meta) {
        let (from, to) = (previous.stability.watermark, current.stability.watermark);
        let result = if to < from {
            Err(format!("{host} lowered its watermark from {from} to {to}"))
        } else if current.caught_up
            && current.membership.contains(current.node)
            && current.stability.lags_watermark(current.node, &current.membership)
        {
            let stable = current.stability.stable_time(current.node, &current.membership);
            Err(format!(
                "{host} has a watermark of {to}, above its stable time of {stable}, but is not behind"
            ))
        } else if current.caught_up {
            // If a member has joined, it may bring writes of any age. If this node was behind, its earlier
            // watermarks were not checked. In both cases the check starts from time zero.
            let member_joined = current.membership.id_count() > previous.membership.id_count();
            let from = if previous.caught_up && !member_joined { from } else { Hlc::ZERO };
            self.verify_writes_known(host, current, from, to)
        } else {
            Ok(())
        };
        self.record_check("watermark", result);
    }

    /// Verifies that the host has seen every acknowledged write with a timestamp above `from` and at or below
    /// `to`.
    fn verify_writes_known(&self, host: HostId, meta: &Meta, from: Hlc, to: Hlc) -> Result<(), String> {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return Ok(()) };
        if from >= to || self.ledger.removed_nodes.contains(&member.node) {
            return Ok(());
        }
        let max_dot_at = |hlc| Dot { hlc, writer: WriterId(u64::MAX) };
        let range = (Bound::Excluded(max_dot_at(from)), Bound::Included(max_dot_at(to)));
        for (dot, write) in self.ledger.writes.range(range) {
            if !write.acknowledged || write.cluster != meta.cluster {
                continue;
            }
            let key = &write.key;
            let local_context = context_of(member.observed_store.entries.get(key));
            let covers = |dot| local_context.covers(dot);
            let exemption = || {
                // A node that this host does not know joined across a partition, so the watermark advanced without
                // it. It is removed when the partition ends (`Rule::RemoveLateAdditions`).
                let is_unknown_writer = meta.membership.addition(write.node).is_none();
                // A sole member keeps serving after it has lost data, because it has no peer to catch up with.
                let is_sole_member = write.lost_a_copy && meta.membership.len() == 1;
                // A client can replace a removed member's value on another member, with a token from the removed one.
                // The dot then arrives only with that later write, and it is right to cover it.
                let is_replaced_elsewhere = write.value_hash.is_some()
                    && meta.membership.removals().any(|(id, _)| id == write.node)
                    && self.ledger.successors(write).any(|(dot, successor)| {
                        dot.hlc > to && successor.acknowledged && meta.membership.contains(successor.node)
                    })
                    && !self.has_reached_member(&meta.membership, *dot, Receipt::Value);
                #[cfg(test)]
                crate::cases::Case::DotOnlyInToken.mark_if(|| {
                    is_replaced_elsewhere && self.loss_exemption(&meta.membership, *dot).is_none()
                });
                self.loss_exemption(&meta.membership, *dot)
                    .or(is_replaced_elsewhere.then_some(Exemption::OnlyOnRemovedMember))
                    .or(is_unknown_writer.then_some(Exemption::UnknownMember))
                    .or_else(|| self.damage_exemption(host, key))
                    .or(is_sole_member.then_some(Exemption::SoleMember))
            };
            let is_known = covers(*dot)
                || match write.value_hash {
                    // A delete counts as known if the node has none of the deleted values.
                    None => self.excuse_values_replaced_by(member, *dot, key),
                    Some(_) => self.ledger.excuse_absence(*dot, to, &covers),
                }
                || self.ledger.exemptions.excuse(*dot, exemption());
            if !is_known {
                return Err(format!(
                    "{host} has a watermark of {to} but has not seen {dot} of {key}, written on {}, so its \
                     next write to the key would wrongly cover that dot",
                    write.host
                ));
            }
        }
        Ok(())
    }

    /// Returns whether every value that the member has, although the write `dot` replaced it, has expired or is exempt.
    fn excuse_values_replaced_by(&self, member: &Member, dot: Dot, key: &Key) -> bool {
        let entries = member.observed_store.entries.get(key).into_iter();
        let values = entries.flat_map(|entry| self.values_replaced_by(entry, dot)).map(|(_, write)| write);
        let exemptions =
            values.filter(|write| !self.ledger.is_expired_despite_extensions(write)).map(|write| {
                let expired = self.ledger.is_expired(write).then_some(Exemption::ExpiredValueReturns);
                write.exemption().or(write.resurrection).or(expired)
            });
        self.ledger.exemptions.excuse_all(dot, exemptions)
    }
}

// The `purged` check: once a tombstone is purged from any disk, no up-to-date member (see
// `is_up_to_date_member`) has or accepts the values that the tombstone deleted. A node that has purged a
// tombstone does not accept it again, or the tombstone would circulate forever.

impl World {
    /// Handles the change of a member's entry from `previous` to `current`. Records a purged tombstone in the
    /// ledger. Checks that the change restores neither a purged tombstone nor a value that such a tombstone
    /// deleted.
    pub(super) fn check_purged(
        &mut self,
        host: HostId,
        key: &Key,
        previous: Option<&Entry>,
        current: Option<&Entry>,
    ) {
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
        let (cluster, watermark) = (member.cluster, member.store.gc_bounds().watermark);
        match (previous, current) {
            (Some(tombstone), None) if is_collected_tombstone(tombstone, watermark) => {
                member
                    .observed_store
                    .purged_contexts
                    .entry(key.clone())
                    .or_default()
                    .merge(tombstone.context());
                // A restored node can coordinate a delete whose timestamp is below the cluster's watermark.
                // That delete is lost when the node learns the watermark, so the values that it deleted may
                // remain.
                let loss_of_delete = |(dot, write): (Dot, &LedgerWrite)| {
                    write.loss.filter(|_| write.value_hash.is_none() && tombstone.context().covers(dot))
                };
                let exemption = self.ledger.writes_for_key(cluster, key).find_map(loss_of_delete);
                let purged_contexts = self.ledger.purged_contexts.entry((cluster, key.clone())).or_default();
                purged_contexts.entry(exemption).or_default().merge(tombstone.context());
                for other in self.hosts.keys().copied().collect::<Vec<_>>() {
                    self.check_no_resurrection(other, cluster, key);
                }
            }
            (None, Some(incoming)) if incoming.is_tombstone() => {
                // The check skips a node that is behind, because such a node accepts all of its peers'
                // entries, including tombstones that it had purged.
                let purged_context =
                    member.observed_store.purged_contexts.get(key).filter(|_| member.core.meta().caught_up);
                if purged_context.is_some_and(|purged_context| purged_context.includes(incoming.context()))
                    && is_collected_tombstone(incoming, watermark)
                {
                    let reason = format!("{host} accepted a tombstone of {key} that it had already purged");
                    self.record_check("purged", Err(reason));
                }
            }
            (_, Some(_)) => self.check_no_resurrection(host, cluster, key),
            _ => {}
        }
    }

    /// Checks that an up-to-date member has no value of `key` that a purged tombstone deleted.
    fn check_no_resurrection(&mut self, host: HostId, cluster: ClusterId, key: &Key) {
        let Some(purged) = self.ledger.purged_contexts.get(&(cluster, key.clone())) else { return };
        let member = self.hosts.get(&host).and_then(Host::member);
        let Some(member) = member.filter(|member| self.is_up_to_date_member(member, cluster)) else { return };
        let meta = member.core.meta();
        // A node that was restored from a backup may be outdated until it is validated. While such a node exists, any
        // unvalidated node may have synced only with it.
        let may_be_restored = !self.ledger.unvalidated_restored_nodes.is_empty()
            && meta.stability.cap_while_unvalidated.is_some();
        let exemption = |dot: Dot, purged: &Context| {
            let write = self.ledger.writes.get(&dot)?;
            // A tombstone can also result from expiry, and a late TTL update may have kept the value alive elsewhere.
            // A write that replaced the value after the purge is no part of that tombstone.
            let has_only_expired =
                !write.replaced_by.iter().any(|dot| purged.covers(*dot)) && self.ledger.is_expired(write);
            #[cfg(test)]
            crate::cases::Case::ReplacedAfterPurge.mark_if(|| {
                has_only_expired
                    && !write.replaced_by.is_empty()
                    && !may_be_restored
                    && write.resurrection.is_none()
            });
            may_be_restored
                .then_some(Exemption::UnvalidatedBackup)
                .or(self.is_orphan(meta, purged.max_timestamp()).then_some(Exemption::UnknownMember))
                .or(write.resurrection)
                .or(has_only_expired.then_some(Exemption::ExpiredValueReturns))
        };
        let is_resurrected = |dot: &Dot| {
            let tombstones = purged.iter().filter(|(_, context)| context.covers(*dot));
            let exemptions = tombstones.map(|(cause, context)| exemption(*dot, context).or(*cause));
            !self.ledger.exemptions.excuse_all(*dot, exemptions)
        };
        // Each node removes expired siblings independently, and at a slightly different time.
        let siblings = member.observed_store.entries.get(key).into_iter().flat_map(Entry::siblings);
        let unexpired =
            siblings.filter(|sibling| !sibling.expiry().is_expired_at(self.ledger.horizon(cluster)));
        let result = unexpired.map(Sibling::dot).find(is_resurrected).map_or(Ok(()), |dot| {
            Err(format!(
                "{host} has {dot} of {key}, but the tombstone that deleted it was already purged, so the value can \
                 be resurrected"
            ))
        });
        self.record_check("purged", result);
    }

    /// Runs `check_no_resurrection` on all keys of a member, for example after it has started or caught up.
    pub(super) fn check_no_resurrected_keys(&mut self, host: HostId) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        let cluster = member.cluster;
        for key in member.observed_store.entries.keys().cloned().collect::<Vec<_>>() {
            self.check_no_resurrection(host, cluster, &key);
        }
    }

    /// Returns whether a node is an *up-to-date* member of `cluster`: one that is caught up and has not been removed.
    fn is_up_to_date_member(&self, member: &Member, cluster: ClusterId) -> bool {
        let meta = member.core.meta();
        member.cluster == cluster
            && meta.caught_up
            && meta.membership.contains(member.node)
            && !self.ledger.removed_nodes.contains(&member.node)
    }
}

// The `expired` check: the horizon does not exceed the *majority time*, which is the latest time that a
// majority of the members has published. In a cluster of two, that is the earlier of the two members' times.
// In two cases the horizon may instead advance as fast as real time: while one of two members is down, and
// after clocks that were ahead have been corrected. The check also verifies that no value has already expired
// when it is written.

/// The granularity with which the horizon advances.
const HORIZON_STEP: Duration = Duration::from_secs(10);

/// The values from which the check computes how far a cluster's expiry horizon may advance.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HorizonLimits {
    /// The highest majority time so far.
    max_majority_time: Hlc,
    /// An earlier majority time, and the simulated time at which it was reached. The check extrapolates from
    /// this pair by adding the elapsed time. A majority time that exceeds the extrapolation replaces the
    /// pair.
    majority_anchor: (Hlc, Duration),
    /// The highest horizon that has passed the check on any member.
    pub(crate) highest_horizon: Hlc,
    /// Like `majority_anchor`, but for the horizon: an earlier horizon, and the simulated time at which it
    /// was persisted.
    horizon_anchor: (Hlc, Duration),
}

impl World {
    /// Checks that the horizon in newly persisted metadata is justified by the members' publications or by
    /// elapsed time.
    pub(crate) fn check_horizon(&mut self, host: HostId, current: &Meta) {
        let published = self.ledger.published_times.entry((current.cluster, current.node)).or_default();
        let added_at = current.membership.addition(current.node).map_or(Hlc::ZERO, |add| add.added_at);
        *published = current.stability.published_at.max(added_at).max(*published);
        let published_time_of =
            |id| self.ledger.published_times.get(&(current.cluster, id)).copied().unwrap_or_default();
        let mut published_times: Vec<Hlc> = current.membership.members().map(published_time_of).collect();
        published_times.sort_unstable_by(|a, b| b.cmp(a));
        let majority_time = published_times.get(published_times.len() / 2).copied().unwrap_or_default();
        let limits = self.ledger.horizon_limits.entry(current.cluster).or_default();
        limits.max_majority_time = limits.max_majority_time.max(majority_time);
        let (anchor_timestamp, anchored_at) = limits.majority_anchor;
        let extrapolated_ms =
            anchor_timestamp.millis() + self.now.saturating_sub(anchored_at).as_millis() as u64;
        if majority_time.millis() > extrapolated_ms {
            limits.majority_anchor = (majority_time, self.now);
        }
        let (horizon, justified_horizon) =
            (current.stability.horizon, limits.max_majority_time.max(limits.highest_horizon));
        let two_member_limit_ms =
            extrapolated_ms.max(majority_time.millis()) + HORIZON_STEP.as_millis() as u64;
        let (anchor_timestamp, anchored_at) = limits.horizon_anchor;
        let extrapolated_horizon_ms =
            anchor_timestamp.millis() + self.now.saturating_sub(anchored_at).as_millis() as u64;
        // The extra millisecond allows for rounding, because hosts count whole milliseconds.
        let elapsed_limit_ms = extrapolated_horizon_ms + 1;
        let is_two_member_advance = published_times.len() == 2 && horizon.millis() <= two_member_limit_ms;
        #[cfg(test)]
        crate::cases::Case::HorizonAtLimit.mark_if(|| {
            horizon > justified_horizon && !is_two_member_advance && horizon.millis() == elapsed_limit_ms
        });
        let result = if horizon <= justified_horizon
            || is_two_member_advance
            || horizon.millis() <= elapsed_limit_ms
        {
            limits.highest_horizon = limits.highest_horizon.max(horizon);
            if horizon.millis() > extrapolated_horizon_ms {
                limits.horizon_anchor = (horizon, self.now);
            }
            Ok(())
        } else {
            Err(format!(
                "{host} has an expiry horizon of {horizon}, but a majority of the members has only reached \
                 {majority_time}"
            ))
        };
        self.record_check("expired", result);
    }

    /// Checks that a newly written value has not already expired at the node's horizon.
    pub(crate) fn check_not_expired(&mut self, host: HostId, dot: Dot, expiry: Expiry) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        let horizon = member.store.gc_bounds().horizon;
        let result = if expiry.is_expired_at(horizon) {
            Err(format!("{host} accepted {dot}, which had already expired at the horizon {horizon}"))
        } else {
            Ok(())
        };
        self.record_check("expired", result);
    }
}
