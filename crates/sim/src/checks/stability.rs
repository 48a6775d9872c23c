//! Checks the state that garbage collection relies on: summary vectors, the watermark, purged tombstones and
//! the expiry horizon.
//!
//! The watermark is the time up to which every member knows every write, so that older tombstones can be
//! purged. The expiry horizon is the time up to which expired values can be removed. A node is behind if it
//! may lack data that the other members rely on. See `docs/internals/forgetting.md`.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use gossip::meta::Meta;
use model::{ClusterId, Context, Dot, Entry, Expiry, Hlc, Key, NodeId, Sibling, WriterId};

use super::dots::is_purged;
use super::durability::durable_entry;
use crate::host::{Host, HostId, Member, context_of};
use crate::ledger::LedgerWrite;
use crate::world::World;

// The `vector` check: if the summary vector of node Y has `V[X] = t`, then Y's disk covers every write that X
// had at time `t` on X's clock. Y's own component is checked in the same way, against the writes that Y had
// when it published.
//
// The ledger keeps a history for each member, which records when the member acquired each write. When a
// persisted component increases, only the writes that X acquired between the old and the new time are
// checked.

/// A write that a member's context covered, either as a sibling or as a replaced write.
#[derive(Clone, Debug)]
struct HeldWrite {
    /// The time on the member's clock from which it had the write.
    from: Hlc,
    /// The time (exclusive) at which the member lost the write, because its disk was lost or restored.
    until: Option<Hlc>,
    key: Key,
    dot: Dot,
}

/// The writes that one member has had, in ascending order of `from`.
#[derive(Debug, Default)]
struct History {
    writes: Vec<HeldWrite>,
    /// The highest own component that the member has ever persisted.
    published: Hlc,
}

/// The history of every member.
#[derive(Debug, Default)]
pub(crate) struct MemberHistories(BTreeMap<(ClusterId, NodeId), History>);

impl World {
    /// Adds the dots that a changed entry newly covers to the member's history, as of the member's next
    /// timestamp.
    pub(super) fn record_held_writes(
        &mut self,
        host: HostId,
        key: &Key,
        previous: &Context,
        current: &Context,
    ) {
        let Some(sim_host) = self.hosts.get(&host) else { return };
        let Some(member) = sim_host.member() else { return };
        let (cluster, node) = (member.cluster, member.node);
        let Some(next) = member.clock.peek_next(sim_host.wall_clock.unix_ms(self.now)) else { return };
        let dots = self.ledger.writes_for_key(cluster, key).map(|(dot, _)| dot);
        let dots: Vec<Dot> = dots.filter(|dot| current.covers(*dot) && !previous.covers(*dot)).collect();
        if dots.is_empty() {
            return;
        }
        let history = self.ledger.histories.0.entry((cluster, node)).or_default();
        // A restored node can reuse timestamps, but this write must not be dated to a time that was already
        // published.
        let first_unpublished = history.published.next().unwrap_or(Hlc::MAX);
        let last = history.writes.last().map_or(Hlc::ZERO, |last| last.from);
        let from = next.max(first_unpublished).max(last);
        history.writes.extend(dots.into_iter().map(|dot| HeldWrite {
            from,
            until: None,
            key: key.clone(),
            dot,
        }));
    }

    /// Updates a member's history at the start of an incarnation. A write that the member no longer has is
    /// dropped if no publication included it. Otherwise the member had it until the disk was lost.
    pub(super) fn truncate_history(&mut self, host: HostId) {
        let Some(sim_host) = self.hosts.get(&host) else { return };
        let Some(member) = sim_host.member() else { return };
        let started_at = member.core.meta().membership.contact(member.node).map(|contact| contact.stamp);
        let Some(history) = self.ledger.histories.0.get_mut(&(member.cluster, member.node)) else { return };
        let (published, entries) = (history.published, &member.observed.entries);
        let is_held =
            |held_write: &HeldWrite| context_of(entries.get(&held_write.key)).covers(held_write.dot);
        history.writes.retain(|held_write| held_write.from <= published || is_held(held_write));
        // If the clock was set back along with the disk, the new incarnation reuses old timestamps for
        // different contents. The old history therefore ends no later than the incarnation's first timestamp.
        let end = published.next().into_iter().chain(started_at).min();
        for held_write in history.writes.iter_mut().filter(|held_write| held_write.until.is_none()) {
            held_write.until = if is_held(held_write) { None } else { end };
        }
    }

    /// Checks the vector components that increased from the persisted metadata `previous` to `current`.
    pub(super) fn check_vector(&mut self, host: HostId, previous: Option<&Meta>, current: &Meta) {
        let local_node = current.node;
        let history_key = (current.cluster, local_node);
        let history = self.ledger.histories.0.entry(history_key).or_default();
        history.published = history.published.max(current.stability.published_at);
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
            // A node whose disk may have been lost or restored is not expected to have its own earlier
            // writes.
            let history_is_unknown =
                previous.is_none() || self.ledger.restored_unvalidated.contains(&local_node);
            if from >= to || (node == local_node && history_is_unknown) {
                continue;
            }
            let Some(history) = self.ledger.histories.0.get(&(current.cluster, node)) else { continue };
            let start_index = history.writes.partition_point(|held_write| held_write.from <= from);
            let writes =
                history.writes.iter().skip(start_index).take_while(|held_write| held_write.from <= to);
            for held_write in writes.filter(|held_write| held_write.until.is_none_or(|until| to < until)) {
                // The engine is about to be recreated, so there is no data to check.
                let Some(sim_host) = self.hosts.get(&host).filter(|sim_host| sim_host.disk.engine.is_some())
                else {
                    return;
                };
                let entry = durable_entry(sim_host, &held_write.key);
                // A node cannot be blamed for a corrupted record that it has not detected yet.
                if !self.is_accounted_for(current, entry.as_ref(), held_write)
                    && !self.has_corruption(host, Some(&held_write.key))
                {
                    let holder = if node == local_node { "it" } else { "that member" };
                    let HeldWrite { dot, key, .. } = held_write;
                    result = Err(format!(
                        "{host} claims to have every write that {} had at its time {to}, but {dot} of {key}, \
                         which {holder} had then, is not on its disk",
                        current.membership.display_name(node)
                    ));
                }
            }
        }
        self.record_check("vector", result);
    }

    fn is_accounted_for(&self, meta: &Meta, entry: Option<&Entry>, held_write: &HeldWrite) -> bool {
        let covers = |dot| entry.is_some_and(|entry| entry.context().covers(dot));
        // The members' context floors may cover a write that only a removed member has.
        let unreplicated =
            |write: &LedgerWrite| self.is_unreplicated(&meta.membership, held_write.dot, write);
        covers(held_write.dot)
            || self.only_on_removed_members(held_write.dot)
            || self
                .ledger
                .writes
                .get(&held_write.dot)
                .is_none_or(|write| write.is_exempt() || unreplicated(write))
            || self.ledger.is_settled(held_write.dot, self.max_watermark(meta.cluster), &covers)
    }

    /// Checks all components of the persisted vector, including those that were checked before.
    pub(super) fn check_full_vector(&mut self, host: HostId) {
        if let Some(meta) = self.hosts.get(&host).and_then(|h| h.stored_meta()) {
            self.check_vector(host, None, &meta);
        }
    }
}

// The `watermark` check: a node's watermark never decreases, even across crashes. Unless the node is behind,
// the watermark is at or below its stable time (the smallest component of its vector), and the node knows
// every write at or below the watermark.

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
            // After a member is added, its writes must be known regardless of their age, so the whole range
            // is checked.
            let member_joined = current.membership.id_count() > previous.membership.id_count();
            let from = if previous.caught_up && !member_joined { from } else { Hlc::ZERO };
            self.verify_writes_known(host, current, from, to)
        } else {
            Ok(())
        };
        self.record_check("watermark", result);
    }

    /// Verifies that the host knows every acknowledged write with a timestamp above `from` and at or below
    /// `to`.
    fn verify_writes_known(&self, host: HostId, meta: &Meta, from: Hlc, to: Hlc) -> Result<(), String> {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return Ok(()) };
        if from >= to || self.ledger.removed.contains(&member.node) {
            return Ok(());
        }
        let max_dot_at = |hlc| Dot { hlc, writer: WriterId(u64::MAX) };
        let range = (Bound::Excluded(max_dot_at(from)), Bound::Included(max_dot_at(to)));
        for (dot, write) in self.ledger.writes.range(range) {
            // The guarantee excludes writes of a node that was admitted on the other side of a partition.
            // That node must join again when it makes contact (`Rule::RemoveLateAdditions`).
            let is_unknown_writer = meta.membership.addition(write.node).is_none();
            if !write.acknowledged || write.is_exempt() || write.cluster != meta.cluster || is_unknown_writer
            {
                continue;
            }
            let key = &write.key;
            let local_context = context_of(member.observed.entries.get(key));
            let covers = |dot| local_context.covers(dot);
            let is_known = covers(*dot)
                // A delete counts as known if the node has none of the values that it deleted.
                || (write.hash.is_none() && !self.has_value_replaced_by(member, *dot, key))
                || (write.hash.is_some() && self.ledger.is_settled(*dot, to, &covers))
                || self.is_unreplicated(&meta.membership, *dot, write)
                || self.only_on_removed_members(*dot)
                || self.has_corruption(host, Some(key))
                // A node that knows no other member cannot be behind, even if it has lost data.
                || (write.lost_a_copy && meta.membership.len() == 1);
            if !is_known {
                return Err(format!(
                    "{host} has a watermark of {to} but has not seen {dot} of {key}, written at {}: its next write \
                     would claim that it has",
                    write.host
                ));
            }
        }
        Ok(())
    }

    /// Returns whether the member still has a value that the write `dot` was intended to replace.
    fn has_value_replaced_by(&self, member: &Member, dot: Dot, key: &Key) -> bool {
        let siblings = member.observed.entries.get(key).into_iter().flat_map(Entry::siblings);
        let mut sibling_writes = siblings.filter_map(|sibling| self.ledger.writes.get(&sibling.dot()));
        sibling_writes.any(|write| {
            let is_allowed = write.is_exempt() || write.may_resurrect || self.ledger.is_expired(write);
            write.replaced_by.contains(&dot) && !is_allowed
        })
    }
}

// The `purged` check: once a tombstone is purged from any disk, no up-to-date member has or accepts the
// values that it deleted. A node that has purged a tombstone does not accept it again, or the tombstone would
// circulate forever.

impl World {
    /// Records or checks the change of a member's entry from `previous` to `current`.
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
            (Some(tombstone), None) if is_purged(tombstone, watermark) => {
                member.observed.purged.entry(key.clone()).or_default().merge(tombstone.context());
                // A restored node can accept a delete below the cluster's watermark. That delete is lost when
                // the node learns the watermark, so the values that it deleted may remain.
                let is_lost_delete = |(dot, write): (Dot, &LedgerWrite)| {
                    write.lost && write.hash.is_none() && tombstone.context().covers(dot)
                };
                if self.ledger.writes_for_key(cluster, key).any(is_lost_delete) {
                    return;
                }
                let purged_context = self.ledger.purged.entry((cluster, key.clone())).or_default();
                purged_context.merge(tombstone.context());
                for other in self.hosts.keys().copied().collect::<Vec<_>>() {
                    self.check_no_resurrection(other, cluster, key);
                }
            }
            (None, Some(incoming)) if incoming.is_tombstone() => {
                // A node that is behind accepts all of its peers' entries, including tombstones that it had
                // purged.
                let purged_context = member.observed.purged.get(key).filter(|_| member.core.meta().caught_up);
                if purged_context.is_some_and(|purged_context| purged_context.includes(incoming.context()))
                    && is_purged(incoming, watermark)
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
        let Some(purged) = self.ledger.purged.get(&(cluster, key.clone())) else { return };
        let result = self.hosts.get(&host).filter(|h| self.is_caught_up_member(h, cluster)).and_then(|h| {
            let member = h.member().filter(|m| !self.is_orphan(m.core.meta(), purged.max_timestamp()))?;
            let entry = member.observed.entries.get(key)?;
            let horizon =
                self.ledger.agreed_horizons.get(&cluster).map_or(Hlc::ZERO, |agreed| agreed.horizon);
            let may_resurrect = |dot| self.ledger.may_resurrect(dot);
            Some(verify_no_purged_sibling(entry, purged, horizon, &may_resurrect).map_err(|dot| {
                format!(
                    "{host} has {dot} of {key}, but the tombstone that deleted it was already purged, so the \
                     value can be resurrected"
                )
            }))
        });
        self.record_check("purged", result.unwrap_or(Ok(())));
    }

    /// Runs `check_no_resurrection` on all keys of a member, for example when it starts or stops being
    /// behind.
    pub(super) fn check_no_resurrected_keys(&mut self, host: HostId) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        let cluster = member.cluster;
        for key in member.observed.entries.keys().cloned().collect::<Vec<_>>() {
            self.check_no_resurrection(host, cluster, &key);
        }
    }

    /// Returns whether the host runs a member of `cluster` that is known to be up to date.
    ///
    /// A restored node is not, until a session with a member that kept running has validated its disk. The
    /// same applies to unvalidated nodes that may have contacted only the restored node.
    fn is_caught_up_member(&self, host: &Host, cluster: ClusterId) -> bool {
        let Some(member) = host.member() else { return false };
        let meta = member.core.meta();
        let may_be_restored =
            !self.ledger.restored_unvalidated.is_empty() && meta.stability.unvalidated_limit.is_some();
        member.cluster == cluster
            && meta.caught_up
            && !may_be_restored
            && meta.membership.contains(member.node)
            && !self.ledger.removed.contains(&member.node)
    }
}

/// Returns the dot of a sibling that `purged` covers as an error. Siblings that have expired at `horizon` are
/// ignored, because each node removes them independently and at a slightly different time.
fn verify_no_purged_sibling(
    entry: &Entry,
    purged: &Context,
    horizon: Hlc,
    may_resurrect: &dyn Fn(Dot) -> bool,
) -> Result<(), Dot> {
    let unexpired = entry.siblings().iter().filter(|sibling| !sibling.expiry().is_expired_at(horizon));
    unexpired.map(Sibling::dot).find(|dot| purged.covers(*dot) && !may_resurrect(*dot)).map_or(Ok(()), Err)
}

// The `expired` check: the horizon is at most the latest time that a majority of the members has published,
// which in a cluster of two is the earlier of both times. It may also advance with elapsed time, while one of
// two members is down or after clocks were ahead. No accepted value has already expired when it is written.

/// The granularity with which the horizon advances.
const HORIZON_STEP: Duration = Duration::from_secs(10);

/// The bounds that the checks track for a cluster's expiry horizon.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AgreedHorizon {
    /// The latest time that a majority of the members has published.
    majority_published: Hlc,
    /// The value of `majority_published` that gives the latest time when extrapolated by the elapsed time,
    /// and the simulated time at which it was published.
    published_anchor: (Hlc, Duration),
    /// The highest valid horizon that any member has had.
    pub(crate) horizon: Hlc,
    /// The valid horizon that gives the latest time when extrapolated by the elapsed time, and the simulated
    /// time at which it was persisted.
    horizon_anchor: (Hlc, Duration),
}

impl World {
    /// Checks that the horizon in newly persisted metadata is justified by the members' publications or by
    /// elapsed time.
    pub(crate) fn check_horizon(&mut self, host: HostId, current: &Meta) {
        let published = self.ledger.published.entry((current.cluster, current.node)).or_default();
        let added = current.membership.addition(current.node).map_or(Hlc::ZERO, |add| add.added_at);
        *published = current.stability.published_at.max(added).max(*published);
        let published_by =
            |id| self.ledger.published.get(&(current.cluster, id)).copied().unwrap_or_default();
        let mut times: Vec<Hlc> = current.membership.members().map(published_by).collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        let majority_time = times.get(times.len() / 2).copied().unwrap_or_default();
        let agreed = self.ledger.agreed_horizons.entry(current.cluster).or_default();
        agreed.majority_published = agreed.majority_published.max(majority_time);
        let (from, since) = agreed.published_anchor;
        let extrapolated_ms = from.millis() + self.now.saturating_sub(since).as_millis() as u64;
        if majority_time.millis() > extrapolated_ms {
            agreed.published_anchor = (majority_time, self.now);
        }
        let (horizon, justified) = (current.stability.horizon, agreed.majority_published.max(agreed.horizon));
        let two_member_limit_ms =
            extrapolated_ms.max(majority_time.millis()) + HORIZON_STEP.as_millis() as u64;
        let (from, since) = agreed.horizon_anchor;
        // The extra millisecond allows for rounding, because hosts count whole milliseconds.
        let elapsed_limit_ms = from.millis() + self.now.saturating_sub(since).as_millis() as u64 + 1;
        let is_two_member_advance = times.len() == 2 && horizon.millis() <= two_member_limit_ms;
        let result = if horizon <= justified || is_two_member_advance || horizon.millis() <= elapsed_limit_ms
        {
            agreed.horizon = agreed.horizon.max(horizon);
            if horizon.millis() > elapsed_limit_ms {
                agreed.horizon_anchor = (horizon, self.now);
            }
            Ok(())
        } else {
            Err(format!(
                "{host} has an expiry horizon of {horizon}, but a majority of the members has only reached {majority_time}"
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
