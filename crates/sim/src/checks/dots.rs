//! Checks dots and contexts. A dot is the unique id of a write, and an entry's context is the set of dots
//! that the entry has seen (dotted version vectors).
//!
//! The watermark is the time up to which every member knows every write. A context may cover all dots up to
//! the watermark, so a new write must be above it.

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

// The `dots` check: dots are unique, and they increase with each write of a writer, and of a node across all
// of its incarnations. Contexts and the core's collections stay within their limits.

impl World {
    /// Checks the dot that was just assigned to a write.
    pub(crate) fn check_new_dot(&mut self, host: HostId, dot: Dot) {
        let member = self.hosts.get(&host).and_then(|h| h.member());
        let Some((node, cluster)) = member.map(|member| (member.node, member.cluster)) else { return };
        let watermark = self.binding_watermark(host, cluster, dot);
        let is_duplicate = self.ledger.writes.contains_key(&dot);
        let writer_last = self.ledger.last_hlc_by_writer.insert(dot.writer, dot.hlc);
        let node_last = self.ledger.last_hlc_by_node.insert(node, dot.hlc);
        let result = if is_duplicate {
            Err(format!("{host} issued {dot} a second time"))
        } else if writer_last.is_some_and(|last| last >= dot.hlc) {
            Err(format!("{host} issued {dot} after a later dot of the same writer"))
        } else if node_last.is_some_and(|last| last >= dot.hlc) {
            Err(format!("{host} issued {dot} at or below a timestamp of an earlier incarnation"))
        } else if dot.hlc <= watermark {
            Err(format!(
                "{host} issued {dot} at or below the watermark {watermark}, so peers treat it as replaced"
            ))
        } else {
            Ok(())
        };
        self.record_check("dots", result);
    }

    /// Checks that the collections in the host's core are within their limits.
    pub(crate) fn check_bounded(&mut self, host: HostId) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        self.check_bounds(host, &member.core.resource_usage());
    }

    pub(super) fn check_bounds(&mut self, host: HostId, bounds: &[ResourceUsage]) {
        if let Some(ResourceUsage { name, count, limit }) =
            bounds.iter().find(|bound| bound.count > bound.limit)
        {
            self.record_check("dots", Err(format!("{host} has {count} {name}, but the limit is {limit}")));
        }
    }

    /// Returns whether `dot` is at or below a watermark that the node cannot know of. Peers treat such a
    /// write as already replaced, so it is expected to be lost.
    ///
    /// This happens if the node was restored from an old backup and its clock is also slow. It also happens
    /// if every disk that had the watermark was restored, because clients may still hold context tokens from
    /// before the restore.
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

    /// Returns whether `dot` reuses a time that the node had published before it was restored with a slow
    /// clock. Peers still advance the watermark based on that publication.
    fn reuses_published_time(&self, local_meta: &Meta, dot: Dot) -> bool {
        let published = self.ledger.published.get(&(local_meta.cluster, local_meta.node));
        self.ledger.ever_restored.contains(&local_meta.node) && published.is_some_and(|at| dot.hlc <= *at)
    }

    /// Returns whether the node was restored from a backup and may not have learned the current watermark
    /// yet. Contact with a peer is not enough, because that peer's watermark may be stale too.
    fn may_have_stale_watermark(&self, local_meta: &Meta) -> bool {
        let is_up_to_date =
            || local_meta.stability.watermark >= self.stored_gc_bounds(local_meta.cluster, None).watermark;
        self.ledger.restored_with_stale_watermark.contains(&local_meta.node)
            && (local_meta.stability.unvalidated_limit.is_some() || !is_up_to_date())
    }

    /// Returns the watermark that the host's new dots must exceed: the highest one among the nodes that
    /// consider it a member.
    ///
    /// A restored node is bound only by its own watermark until it has learned the current one. The writes
    /// that it accepts in the meantime may be quarantined.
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

    /// Records that the host was restored from a backup. The node may now reuse timestamps, but never writer
    /// ids.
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

// The `covered` check: every dot that a context covers is a sibling, was replaced by a dot that the context
// also covers, or lost all of its copies. Otherwise the context claims a write that it never saw, and merging
// it would drop an acknowledged write.

impl World {
    /// Checks a key that a step may have changed, and updates the observed state. Call [`World::check_root`]
    /// after the step's last key.
    pub(crate) fn check_key(&mut self, host: HostId, key: &Key) {
        if self.has_corruption(host, Some(key)) {
            return;
        }
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
        // A store that cannot be read has stopped and serves no requests.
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
        let shrink_error = context_shrank.then(|| format!("the context of {key} shrank on {host}"));
        // A peer may have sent a context that is based on a higher watermark than this node's.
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

/// Returns whether an entry is a tombstone that the Merkle tree excludes at this watermark.
pub(crate) fn is_purged(entry: &Entry, watermark: Hlc) -> bool {
    entry.is_tombstone() && entry.context().max_timestamp() <= watermark
}

impl World {
    /// Returns whether a write exists only outside the cluster, so that the members may continue without it.
    /// No regular member has its value, and one of the following is true:
    ///
    /// - A removed member coordinated the write, or has a copy that the other members lost. That member's
    ///   disk is retained for operators to inspect.
    /// - A node that is unknown to `membership` has the write, because the member that admitted that node
    ///   lost its disk. The node must join again (`Rule::RemoveLateAdditions`).
    pub(crate) fn is_unreplicated(&self, membership: &Membership, dot: Dot, write: &LedgerWrite) -> bool {
        // The membership may have garbage-collected the id of a removed node, so the ledger is consulted too.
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

    /// Returns whether the node is an orphan, and the cluster's watermark has passed `at` without it.
    ///
    /// An orphan was admitted by a member that the others then removed, or by another orphan. It stops being
    /// one when it catches up with a watermark that has reached `at`, or the time of its own addition.
    pub(super) fn is_orphan(&self, meta: &Meta, at: Hlc) -> bool {
        let (membership, watermark) = (&meta.membership, meta.stability.watermark);
        let recent_add = |id| membership.addition(id).filter(|add| add.added_at > watermark);
        // A founder is its own introducer, so the chain needs a length limit.
        let mut introducer_chain =
            successors(recent_add(meta.node), |add| recent_add(add.introducer)).take(membership.id_count());
        let watermark_passed = self.max_watermark(meta.cluster) >= at && (watermark < at || !meta.caught_up);
        watermark_passed && introducer_chain.any(|add| self.ledger.removed.contains(&add.introducer))
    }
}

/// Verifies that the ledger accounts for every dot that the entry's context covers, and for every sibling.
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
                return Err(format!("has a different value for {dot} of {key} than the client wrote"));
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
                "claims to have seen {dot} of {key}, written at {}, but that write is neither a sibling nor replaced by a write in the context",
                write.host
            ));
        }
    }
    let unknown = entry.siblings().iter().find(|sibling| !ledger.writes.contains_key(&sibling.dot()));
    unknown.map_or(Ok(()), |sibling| Err(format!("has {} for {key}, which no client wrote", sibling.dot())))
}
