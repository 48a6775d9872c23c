//! Dots and contexts: each dot names one write, and a context covers only what was seen.

use std::iter::successors;

use gossip::core::ResourceUsage;
use gossip::membership::Membership;
use gossip::meta::Meta;
use model::{ClusterId, Dot, Entry, Hlc, Key, NodeId};
use storage::GcBounds;

use super::durability::durable_entry;
use crate::host::{HostId, context_of};
use crate::ledger::{Ledger, LedgerWrite};
use crate::world::World;

// Dots are unique, and rise with each write of a writer and of a node, over all its incarnations. Contexts and what a node
// keeps of others, stay within bounds.

impl World {
    /// A write was given this dot.
    pub(crate) fn check_new_dot(&mut self, host: HostId, dot: Dot) {
        let member = self.hosts.get(&host).and_then(|h| h.member());
        let Some((node, cluster)) = member.map(|member| (member.node, member.cluster)) else { return };
        let watermark = self.binding_watermark(host, cluster, dot);
        let is_duplicate = self.ledger.writes.contains_key(&dot);
        let writer_last = self.ledger.last_hlc_by_writer.insert(dot.writer, dot.hlc);
        let node_last = self.ledger.last_hlc_by_node.insert(node, dot.hlc);
        let result = if is_duplicate {
            Err(format!("{host} made {dot} a second time"))
        } else if writer_last.is_some_and(|last| last >= dot.hlc) {
            Err(format!("{host} made {dot} after a later one of the same writer"))
        } else if node_last.is_some_and(|last| last >= dot.hlc) {
            Err(format!("{host} made {dot} under a time that it had used in an earlier incarnation"))
        } else if dot.hlc <= watermark {
            Err(format!("{host} made {dot} under a watermark, {watermark}: others take it for long replaced"))
        } else {
            Ok(())
        };
        self.record_check("dots", result);
    }

    /// A host's core has handled an event.
    pub(crate) fn check_bounded(&mut self, host: HostId) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        self.check_bounds(host, &member.core.resource_usage());
    }

    pub(super) fn check_bounds(&mut self, host: HostId, bounds: &[ResourceUsage]) {
        if let Some(ResourceUsage { name, count: len, limit }) =
            bounds.iter().find(|bound| bound.count > bound.limit)
        {
            self.record_check("dots", Err(format!("{host} keeps {len} {name}, where {limit} are the most")));
        }
    }

    /// Whether a node makes a dot under a watermark that it has not heard of: it was put back to an old backup, and its
    /// clock is behind, too. The others take what lies there for long replaced. Or every disk was put back that had that
    /// watermark: there are tokens from then still.
    pub(crate) fn is_below_unknown_watermark(&self, host: HostId, dot: Dot) -> bool {
        let Some(local_meta) = self.hosts.get(&host).and_then(|host| host.stored_meta()) else {
            return false;
        };
        let is_above_stored_watermarks = dot.hlc > self.stored_gc_bounds(local_meta.cluster, None).watermark;
        let is_below_watermark = dot.hlc <= self.max_watermark(local_meta.cluster);
        self.reuses_published_time(&local_meta, dot)
            || (is_below_watermark
                && (is_above_stored_watermarks || self.may_have_stale_watermark(&local_meta)))
    }

    /// Whether a node that was put back takes times once more, since its clock is behind, by which others raise the watermark still.
    fn reuses_published_time(&self, local_meta: &Meta, dot: Dot) -> bool {
        let published = self.ledger.published.get(&(local_meta.cluster, local_meta.node));
        self.ledger.ever_restored.contains(&local_meta.node) && published.is_some_and(|at| dot.hlc <= *at)
    }

    /// Whether a node's disk was put back, and nobody has told it since what it has missed: who it has met may not have known
    /// how far the watermark is.
    fn may_have_stale_watermark(&self, local_meta: &Meta) -> bool {
        let is_up_to_date =
            || local_meta.stability.watermark >= self.stored_gc_bounds(local_meta.cluster, None).watermark;
        self.ledger.restored_with_stale_watermark.contains(&local_meta.node)
            && (local_meta.stability.unvalidated_limit.is_some() || !is_up_to_date())
    }

    /// The greatest watermark under which no dot of this host's may lie any more: of the members that count it as one. A
    /// node put back to an old backup knows of no later one before it has met somebody; what it takes until then may be
    /// quarantined.
    fn binding_watermark(&self, host: HostId, cluster: ClusterId, dot: Dot) -> Hlc {
        let Some(local_meta) = self.hosts.get(&host).and_then(|host| host.stored_meta()) else {
            return Hlc::ZERO;
        };
        if self.reuses_published_time(&local_meta, dot) || self.may_have_stale_watermark(&local_meta) {
            return local_meta.stability.watermark;
        }
        let metas = self.hosts.values().filter_map(|host| host.stored_meta());
        let counting_host_as_member =
            metas.filter(|meta| meta.cluster == cluster && meta.membership.contains(local_meta.node));
        counting_host_as_member.map(|meta| meta.stability.watermark).max().unwrap_or_default()
    }

    /// A disk was put back to what it was: its times may come again, its writers may not.
    pub(crate) fn record_restore(&mut self, host: HostId) {
        let node = self.hosts.get(&host).and_then(|h| h.disk.files.borrow().node);
        if let Some(node) = node {
            self.ledger.last_hlc_by_node.remove(&node);
            self.ledger.restored_unvalidated.insert(node);
            self.ledger.restored_with_stale_watermark.insert(node);
            self.ledger.ever_restored.insert(node);
        }
    }
}

// A dot that a context covers is a sibling, was replaced by a dot that the context covers too, or was lost with its only
// disks. Otherwise the context claims what was never seen, and a merge with it drops an acknowledged write.

impl World {
    /// Looks at one key of one host, which a step may have changed. [`World::check_root`] comes after the last of them.
    pub(crate) fn check_key(&mut self, host: HostId, key: &Key) {
        if self.has_corruption(host, Some(key)) {
            return;
        }
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
        // A store that cannot be read has stopped; nobody is answered from it.
        let Ok(current) = member.store.get(key) else { return };
        let previous = match &current {
            Some(entry) => member.observed.entries.insert(key.clone(), entry.clone()),
            None => member.observed.entries.remove(key),
        };
        if previous == current {
            return;
        }
        if let Some(monitor) = self.monitor.as_mut().filter(|_| previous.is_none()) {
            monitor.record_arrival(self.now, host, key);
        }
        let GcBounds { watermark, horizon } = member.store.gc_bounds();
        let in_tree = |entry: &&Entry| !is_purged(entry, watermark);
        let (old, new) = (previous.as_ref().filter(in_tree), current.as_ref().filter(in_tree));
        let digest = |entry: Option<&Entry>| entry.map(|entry| entry.digest(key, &member.digest_key));
        let change = merkle::RangeDigest::delta(digest(old), digest(new));
        member.observed.root = member.observed.root.add(change);
        let tombstone_count = |entry: Option<&Entry>| u64::from(entry.is_some_and(Entry::is_tombstone));
        member.observed.tombstones += tombstone_count(new);
        member.observed.tombstones -= tombstone_count(old);
        let cluster = member.cluster;
        let is_collectable = |entry: &Entry| {
            entry.is_fully_expired_at(horizon) || (current.is_none() && is_purged(entry, watermark))
        };
        let may_shrink = previous.as_ref().is_some_and(is_collectable);
        let context_shrank =
            !may_shrink && !context_of(current.as_ref()).includes(&context_of(previous.as_ref()));
        let shrink_error = context_shrank.then(|| format!("{host} forgot what it had seen of {key}"));
        // Others may have told it what they know by a later watermark than its own.
        let watermark = self.max_watermark(cluster);
        let limits = self.limits;
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        let membership = &member.core.meta().membership;
        let result = shrink_error.map_or(Ok(()), Err).and_then(|()| match &current {
            Some(entry) => {
                let unreplicated = |dot, write: &LedgerWrite| self.is_unreplicated(membership, dot, write);
                verify_coverage(&self.ledger, cluster, key, entry, watermark, &unreplicated)
                    .map_err(|reason| format!("{host} {reason}"))
            }
            None => Ok(()),
        });
        self.record_check("covered", result);
        if let Some(entry) = &current {
            self.check_no_rejected_value(host, key, entry);
        }
        self.record_held_writes(host, key, &context_of(previous.as_ref()), &context_of(current.as_ref()));
        self.check_purged(host, key, previous.as_ref(), current.as_ref());
        let components = current.as_ref().map_or(0, |entry| entry.context().writer_count());
        if components > limits.components_max * 2 {
            self.record_check(
                "dots",
                Err(format!("{host} holds a context of {components} components for {key}")),
            );
        }
    }
}

/// Whether an entry is a tombstone that is in no tree at this watermark.
pub(crate) fn is_purged(entry: &Entry, watermark: Hlc) -> bool {
    entry.is_tombstone() && entry.context().max_timestamp() <= watermark
}

impl World {
    /// Whether a write was taken by a member that was removed, or all others have lost what they had of it, and it is with
    /// no member: the removed one's disk is kept for people to look at, and the others go on without it. Or whether its
    /// member's disk was lost, and the only one left that has it is a node which that member had let in, and nobody else has
    /// heard of: it must join again (H32).
    pub(crate) fn is_unreplicated(&self, membership: &Membership, dot: Dot, write: &LedgerWrite) -> bool {
        // Where ids are forgotten, those that somebody has removed.
        let is_pruned = |node| {
            membership.gc_cutoff() > Hlc::ZERO
                && membership.addition(node).is_none()
                && self.ledger.removed.contains(&node)
        };
        let is_removed = |node: NodeId| membership.removed().any(|(id, _)| id == node) || is_pruned(node);
        let any_host = |matches_meta: &dyn Fn(&Meta) -> bool, matches_entry: &dyn Fn(&Entry) -> bool| {
            self.hosts.values().any(|host| match host.member() {
                Some(member) => {
                    matches_meta(member.core.meta())
                        && member.observed.entries.get(&write.key).is_some_and(matches_entry)
                }
                None => {
                    let is_match = host.stored_meta().is_some_and(|meta| matches_meta(&meta));
                    is_match && durable_entry(host, &write.key).as_ref().is_some_and(matches_entry)
                }
            })
        };
        let has_sibling = |entry: &Entry| entry.sibling(dot).is_some();
        let covers = |entry: &Entry| entry.context().covers(dot);
        let originated_outside = is_removed(write.node)
            || any_host(&|meta| membership.addition(meta.node).is_none(), &covers)
            || (write.lost_a_copy && any_host(&|meta| is_removed(meta.node), &covers));
        let is_regular_member =
            |meta: &Meta| membership.contains(meta.node) && !self.is_orphan(meta, dot.hlc);
        originated_outside && !any_host(&is_regular_member, &has_sibling)
    }

    /// Whether a watermark has passed this time without the node: it was let in by a member that the others have removed, or
    /// by one that was let in so. That ends when it has caught up with such a watermark, or with one above its addition.
    pub(super) fn is_orphan(&self, meta: &Meta, at: Hlc) -> bool {
        let (membership, watermark) = (&meta.membership, meta.stability.watermark);
        let recent_add = |id| membership.addition(id).filter(|add| add.at > watermark);
        // A founder is its own introducer.
        let mut introducer_chain =
            successors(recent_add(meta.node), |add| recent_add(add.introducer)).take(membership.id_count());
        let watermark_passed = self.max_watermark(meta.cluster) >= at && (watermark < at || !meta.caught_up);
        watermark_passed && introducer_chain.any(|add| self.ledger.removed.contains(&add.introducer))
    }
}

/// Whether all that the entry's context covers can be accounted for.
pub(crate) fn verify_coverage(
    ledger: &Ledger,
    cluster: ClusterId,
    key: &Key,
    entry: &Entry,
    watermark: Hlc,
    unreplicated: &dyn Fn(Dot, &LedgerWrite) -> bool,
) -> Result<(), String> {
    let context = entry.context();
    let covers = |dot| context.covers(dot);
    for (dot, write) in ledger.writes_for_key(cluster, key) {
        if let Some(sibling) = entry.sibling(dot) {
            if write.hash != Some(*sibling.hash()) {
                return Err(format!("holds another content of {dot} for {key} than was written"));
            }
            continue;
        }
        let is_accounted_for = !context.covers(dot)
            || write.hash.is_none()
            || write.is_exempt()
            || ledger.is_expired(write)
            || write.replaced_by.iter().any(|successor| context.covers(*successor))
            || ledger.is_settled(dot, watermark, &covers)
            || unreplicated(dot, write);
        if !is_accounted_for {
            return Err(format!(
                "claims to have seen {dot} of {key}, written at {}: it is no sibling and nothing that was seen replaced it",
                write.host
            ));
        }
    }
    let unknown = entry.siblings().iter().find(|sibling| !ledger.writes.contains_key(&sibling.dot()));
    unknown.map_or(Ok(()), |sibling| Err(format!("holds {} for {key}, which nobody wrote", sibling.dot())))
}
