//! What members say that they hold is so, and nothing is purged or expires before that allows it.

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

// What a summary vector claims is so: `V[X] = t` at Y says that Y's disk covers all that X held at X's time t. Y's own
// component is looked at like the others: it says what Y's disk had when it was published.
//
// Beside each member stands what it held, and from which of its own times on. Where a component rises in a record that is
// put on disk, only what X came to hold between the two times is looked for.

/// A write that a member held, as a sibling or as something replaced.
#[derive(Clone, Debug)]
struct HeldWrite {
    /// From this time of the member on.
    from: Hlc,
    /// Until before this one, where its disk was lost or put back.
    until: Option<Hlc>,
    key: Key,
    dot: Dot,
}

/// What one member held, ascending by time.
#[derive(Debug, Default)]
struct History {
    writes: Vec<HeldWrite>,
    /// The greatest own component that it ever had on disk.
    published: Hlc,
}

/// What each member held, by its own times.
#[derive(Debug, Default)]
pub(crate) struct MemberHistories(BTreeMap<(ClusterId, NodeId), History>);

impl World {
    /// A member's entry of a key is another now: what it covers newly is held from the member's next time on.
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
        // Times of a disk that was put back may come again: what is held now was not held then.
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

    /// A member begins an incarnation: what it does not hold any more it never held for sure, or held until its disk was lost.
    pub(super) fn truncate_history(&mut self, host: HostId) {
        let Some(sim_host) = self.hosts.get(&host) else { return };
        let Some(member) = sim_host.member() else { return };
        let started_at = member.core.meta().membership.contact(member.node).map(|contact| contact.stamp);
        let Some(history) = self.ledger.histories.0.get_mut(&(member.cluster, member.node)) else { return };
        let (published, entries) = (history.published, &member.observed.entries);
        let is_held =
            |held_write: &HeldWrite| context_of(entries.get(&held_write.key)).covers(held_write.dot);
        history.writes.retain(|held_write| held_write.from <= published || is_held(held_write));
        // The times of a disk that was put back, with its clock, come again from the incarnation's first on, and mean something
        // else.
        let end = published.next().into_iter().chain(started_at).min();
        for held_write in history.writes.iter_mut().filter(|held_write| held_write.until.is_none()) {
            held_write.until = if is_held(held_write) { None } else { end };
        }
    }

    /// A host has put its record on disk, over the one before.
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
            // Of a disk that was lost what it once held is not expected.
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
                // An engine that is made again has nothing to look at.
                let Some(sim_host) = self.hosts.get(&host).filter(|sim_host| sim_host.disk.engine.is_some())
                else {
                    return;
                };
                let entry = durable_entry(sim_host, &held_write.key);
                // A record that rots is nobody's fault before it is found.
                if !self.is_accounted_for(current, entry.as_ref(), held_write)
                    && !self.has_corruption(host, Some(&held_write.key))
                {
                    let holder = if node == local_node { "it" } else { "its member" };
                    let HeldWrite { dot, key, .. } = held_write;
                    result = Err(format!(
                        "{host} claims to hold all that {} held at {to} of that member's time, and {dot} of {key}, \
                         which {holder} held then, is not on its disk",
                        current.membership.display_name(node)
                    ));
                }
            }
        }
        self.record_check("vector", result);
    }

    fn is_accounted_for(&self, meta: &Meta, entry: Option<&Entry>, held_write: &HeldWrite) -> bool {
        let covers = |dot| entry.is_some_and(|entry| entry.context().covers(dot));
        // What a removed member alone took the others' floors may cover; nobody of them holds it.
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

    /// All components of a record, whatever was looked at before.
    pub(super) fn check_full_vector(&mut self, host: HostId) {
        if let Some(meta) = self.hosts.get(&host).and_then(|h| h.stored_meta()) {
            self.check_vector(host, None, &meta);
        }
    }
}

// The watermark never falls, crashes included; it lies at or under its node's own stable unless that node is behind; and
// every write at or under it is known where it is.

impl World {
    /// A host has put its record on disk, over the one before.
    pub(super) fn check_watermark(&mut self, host: HostId, previous: &Meta, current: &Meta) {
        let (from, to) = (previous.stability.watermark, current.stability.watermark);
        let result = if to < from {
            Err(format!("{host} put its watermark back from {from} to {to}"))
        } else if current.caught_up
            && current.membership.contains(current.node)
            && current.stability.lags_watermark(current.node, &current.membership)
        {
            let stable = current.stability.stable_time(current.node, &current.membership);
            Err(format!(
                "{host} has a watermark of {to}, above its own stable of {stable}, and is not behind"
            ))
        } else if current.caught_up {
            // What a new member has written must be known, too, however long ago.
            let member_joined = current.membership.id_count() > previous.membership.id_count();
            let from = if previous.caught_up && !member_joined { from } else { Hlc::ZERO };
            self.verify_writes_known(host, current, (from, to))
        } else {
            Ok(())
        };
        self.record_check("watermark", result);
    }

    /// Whether all acknowledged writes between two watermarks are known at a host.
    fn verify_writes_known(&self, host: HostId, meta: &Meta, (from, to): (Hlc, Hlc)) -> Result<(), String> {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return Ok(()) };
        if from >= to || self.ledger.removed.contains(&member.node) {
            return Ok(());
        }
        let max_dot_at = |hlc| Dot { hlc, writer: WriterId(u64::MAX) };
        let range = (Bound::Excluded(max_dot_at(from)), Bound::Included(max_dot_at(to)));
        for (dot, write) in self.ledger.writes.range(range) {
            // Nothing is said of who was let in by a member that is cut off: when it is met it must join again (H32).
            let is_unknown_writer = meta.membership.addition(write.node).is_none();
            if !write.acknowledged || write.is_exempt() || write.cluster != meta.cluster || is_unknown_writer
            {
                continue;
            }
            let key = &write.key;
            let local_context = context_of(member.observed.entries.get(key));
            let covers = |dot| local_context.covers(dot);
            let is_known = covers(*dot)
                // A delete is known where nothing is that it deleted.
                || (write.hash.is_none() && !self.has_value_replaced_by(member, *dot, key))
                || (write.hash.is_some() && self.ledger.is_settled(*dot, to, &covers))
                || self.is_unreplicated(&meta.membership, *dot, write)
                || self.only_on_removed_members(*dot)
                || self.has_corruption(host, Some(key))
                // Where nobody else is known there is nobody to be behind of.
                || (write.lost_a_copy && meta.membership.len() == 1);
            if !is_known {
                return Err(format!(
                    "{host} has a watermark of {to} and has not seen {dot} of {key}, written at {}: its next write \
                     would claim that it has",
                    write.host
                ));
            }
        }
        Ok(())
    }

    /// Whether a member holds something that this write was meant to replace.
    fn has_value_replaced_by(&self, member: &Member, dot: Dot, key: &Key) -> bool {
        let siblings = member.observed.entries.get(key).into_iter().flat_map(Entry::siblings);
        let mut sibling_writes = siblings.filter_map(|sibling| self.ledger.writes.get(&sibling.dot()));
        sibling_writes.any(|write| {
            let is_allowed = write.is_exempt() || write.may_resurrect || self.ledger.is_expired(write);
            write.replaced_by.contains(&dot) && !is_allowed
        })
    }
}

// Once a tombstone is off any disk, no member that is not behind holds or takes what it replaced; and whoever has taken one
// off its disk does not take it in again, or it would go round for ever.

impl World {
    /// A member's entry of a key is another now.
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
                // A delete that was taken under the watermark, by one that was put back, is lost when that one learns of it.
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
                // One that is behind takes what others have, whatever it had taken off its disk.
                let purged_context = member.observed.purged.get(key).filter(|_| member.core.meta().caught_up);
                if purged_context.is_some_and(|purged_context| purged_context.includes(incoming.context()))
                    && is_purged(incoming, watermark)
                {
                    let reason =
                        format!("{host} took a tombstone of {key} in that it had taken off its disk");
                    self.record_check("purged", Err(reason));
                }
            }
            (_, Some(_)) => self.check_no_resurrection(host, cluster, key),
            _ => {}
        }
    }

    /// Whether a member holds what a tombstone replaced that is off some disk.
    fn check_no_resurrection(&mut self, host: HostId, cluster: ClusterId, key: &Key) {
        let Some(purged) = self.ledger.purged.get(&(cluster, key.clone())) else { return };
        let result = self.hosts.get(&host).filter(|h| self.is_caught_up_member(h, cluster)).and_then(|h| {
            let member = h.member().filter(|m| !self.is_orphan(m.core.meta(), purged.max_timestamp()))?;
            let entry = member.observed.entries.get(key)?;
            let horizon = self.ledger.agreed_horizons.get(&cluster).map_or(Hlc::ZERO, |agreed| agreed.horizon);
            let may_resurrect = |dot| self.ledger.may_resurrect(dot);
            Some(verify_no_purged_sibling(entry, purged, horizon, &may_resurrect).map_err(|dot| {
                format!(
                    "{host} holds {dot} of {key}, and what replaced it was taken off a disk already: it is not \
                     remembered any more that it is gone"
                )
            }))
        });
        self.record_check("purged", result.unwrap_or(Ok(())));
    }

    /// Everything that a member holds: it has begun an incarnation, or is not behind any more.
    pub(super) fn check_no_resurrected_keys(&mut self, host: HostId) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        let cluster = member.cluster;
        for key in member.observed.entries.keys().cloned().collect::<Vec<_>>() {
            self.check_no_resurrection(host, cluster, &key);
        }
    }

    /// Whether a member is one, and not behind. Of one whose disk was put back nobody can say before its first
    /// session with a member that was there all along, nor of those who have met only it.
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

/// What has expired for everybody goes by itself, elsewhere a little sooner.
fn verify_no_purged_sibling(
    entry: &Entry,
    purged: &Context,
    horizon: Hlc,
    may_resurrect: &dyn Fn(Dot) -> bool,
) -> Result<(), Dot> {
    let unexpired = entry.siblings().iter().filter(|sibling| !sibling.expiry().is_expired_at(horizon));
    unexpired.map(Sibling::dot).find(|dot| purged.covers(*dot) && !may_resurrect(*dot)).map_or(Ok(()), Err)
}

// What expires, and when: at the greatest time that more than half of the members have published, of two members the lesser
// of both, or by the time that has passed, while one is down or where clocks were ahead. And no value is acknowledged that
// has expired before it was written.

/// A horizon moves in steps of so long.
const HORIZON_STEP: Duration = Duration::from_secs(10);

/// How far the members of a cluster agree.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AgreedHorizon {
    /// The greatest time that more than half have published.
    majority_published: Hlc,
    /// The one of those times from which on a clock that only counts is furthest by now, and when it was published.
    published_anchor: (Hlc, Duration),
    /// The greatest horizon that any of them has rightly had.
    pub(crate) horizon: Hlc,
    /// The one of those from which on a stopwatch is furthest by now, and since when it was so.
    horizon_anchor: (Hlc, Duration),
}

impl World {
    /// A host has put its record on disk: its horizon is one that the members agree on.
    pub(crate) fn check_horizon(&mut self, host: HostId, current: &Meta) {
        let published = self.ledger.published.entry((current.cluster, current.node)).or_default();
        let added = current.membership.addition(current.node).map_or(Hlc::ZERO, |add| add.at);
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
        // A host counts whole milliseconds.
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
                "{host} lets values go that expire until {horizon}, where more than half of the members agree on {majority_time} only"
            ))
        };
        self.record_check("expired", result);
    }

    /// A value was taken: it has not expired yet.
    pub(crate) fn check_not_expired(&mut self, host: HostId, dot: Dot, expiry: Expiry) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        let horizon = member.store.gc_bounds().horizon;
        let result = if expiry.is_expired_at(horizon) {
            Err(format!("{host} took {dot}, which for everybody else had expired before, at {horizon}"))
        } else {
            Ok(())
        };
        self.record_check("expired", result);
    }
}
