//! Checks dots and contexts. A dot is the unique id of a write, and an entry's context is the set of dots
//! that the entry has seen (dotted version vectors). A context *covers* the dots in that set.
//!
//! The watermark is the time up to which every member has every write. A context may cover all dots up to the
//! watermark, so the timestamp of a new write must be above the watermark.
//!
//! The checks compare the nodes with the ledger, which is the simulator's record of every write.

use gossip::core::ResourceUsage;
use gossip::meta::Meta;
use model::{ClusterId, Dot, Entry, Hlc, Key};
use storage::GcBounds;

use crate::exemption::Exemption;
use crate::host::{HostId, context_of};
use crate::ledger::Ledger;
use crate::world::World;

// The `dots` check: dots are unique, and their timestamps increase. This holds for each writer id (the id of
// one run, or *incarnation*, of a node), and also for each node across its restarts. The check also enforces
// the size limits of contexts, and of the protocol core's in-memory collections.

impl World {
    /// Checks the dot that was just assigned to a write.
    pub(crate) fn check_new_dot(&mut self, host: HostId, dot: Dot) {
        let member = self.hosts.get(&host).and_then(|h| h.member());
        let Some((node, cluster)) = member.map(|member| (member.node, member.cluster)) else { return };
        let watermark = self.watermark_to_exceed(host, cluster);
        let is_duplicate = self.ledger.writes.contains_key(&dot);
        let last_writer_hlc = self.ledger.last_hlc_by_writer.insert(dot.writer, dot.hlc);
        let last_node_hlc = self.ledger.last_hlc_by_node.insert(node, dot.hlc);
        let result = if is_duplicate {
            Err(format!("{host} issued {dot} a second time"))
        } else if last_writer_hlc.is_some_and(|last| last >= dot.hlc) {
            Err(format!("{host} issued {dot} after a later dot of the same writer"))
        } else if last_node_hlc.is_some_and(|last| last >= dot.hlc) {
            Err(format!("{host} issued {dot} at or below a timestamp of an earlier incarnation"))
        } else if dot.hlc <= watermark
            && !self.ledger.exemptions.excuse(dot, self.low_dot_exemption(host, dot))
        {
            Err(format!(
                "{host} issued {dot} at or below the watermark {watermark}, so peers treat it as replaced"
            ))
        } else {
            Ok(())
        };
        self.record_check("dots", result);
    }

    /// Checks that the in-memory collections of the host's protocol core are within their size limits.
    pub(crate) fn check_core_resource_usage(&mut self, host: HostId) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        self.check_resource_limits(host, &member.core.resource_usage());
    }

    pub(super) fn check_resource_limits(&mut self, host: HostId, usages: &[ResourceUsage]) {
        if let Some(ResourceUsage { name, count, limit }) =
            usages.iter().find(|usage| usage.count > usage.limit)
        {
            self.record_check("dots", Err(format!("{host} has {count} {name}, but the limit is {limit}")));
        }
    }

    /// Returns whether `dot` is at or below a watermark that the writing node had no way to learn. Peers
    /// treat such a write as already replaced, so the checks allow it to be lost.
    ///
    /// This happens if the node was restored from an old backup and its clock is also slow. It also happens
    /// if every disk that stored the highest watermark was restored from a backup. In the second case, a
    /// client may still hold a context token from before the restore, which covers dots up to that watermark.
    pub(crate) fn is_below_watermark_unknown_to_node(&self, host: HostId, dot: Dot) -> bool {
        let Some(local_meta) = self.hosts.get(&host).and_then(|host| host.stored_meta()) else {
            return false;
        };
        // The stored watermarks are those on the disks now. The max watermark is the highest ever stored.
        let is_above_stored_watermarks = dot.hlc > self.stored_gc_bounds(local_meta.cluster, None).watermark;
        let is_at_or_below_max_watermark = dot.hlc <= self.max_watermark(local_meta.cluster);
        self.reuses_published_time(&local_meta, dot)
            || (is_at_or_below_max_watermark
                && (is_above_stored_watermarks || self.may_have_stale_watermark(&local_meta)))
    }

    /// Returns whether the node was restored from a backup and has reused a time that it had already
    /// *published*. By publishing a time, a node guarantees that it will write nothing at or below that time,
    /// so its peers may advance the watermark that far. A restored node with a slow clock can break this
    /// guarantee.
    fn reuses_published_time(&self, local_meta: &Meta, dot: Dot) -> bool {
        let last_published_at = self.ledger.published_times.get(&(local_meta.cluster, local_meta.node));
        self.ledger.ever_restored_nodes.contains(&local_meta.node)
            && last_published_at.is_some_and(|at| dot.hlc <= *at)
    }

    /// Returns whether the node was restored from a backup and may not have learned the current watermark
    /// yet. Hearing from one peer is not enough, because that peer's watermark may be stale too.
    fn may_have_stale_watermark(&self, local_meta: &Meta) -> bool {
        let is_up_to_date =
            || local_meta.stability.watermark >= self.stored_gc_bounds(local_meta.cluster, None).watermark;
        // `cap_while_unvalidated` is `Some` from a node's start until an anti-entropy session confirms that
        // its disk is not an old backup.
        self.ledger.restored_with_stale_watermark.contains(&local_meta.node)
            && (local_meta.stability.cap_while_unvalidated.is_some() || !is_up_to_date())
    }

    /// Returns the watermark that the host's new dots must exceed. This is the highest watermark of any node
    /// that lists the host as a member.
    fn watermark_to_exceed(&self, host: HostId, cluster: ClusterId) -> Hlc {
        let Some(local_meta) = self.hosts.get(&host).and_then(|host| host.stored_meta()) else {
            return Hlc::ZERO;
        };
        let metas = self.hosts.values().filter_map(|host| host.stored_meta());
        let metas_listing_node =
            metas.filter(|meta| meta.cluster == cluster && meta.membership.contains(local_meta.node));
        metas_listing_node.map(|meta| meta.stability.watermark).max().unwrap_or_default()
    }

    /// Until a restored node has learned the current watermark, its dots only have to exceed its own. The writes
    /// that it accepts in the meantime may be quarantined (moved from the store to a separate file).
    fn low_dot_exemption(&self, host: HostId, dot: Dot) -> Option<Exemption> {
        let meta = self.hosts.get(&host)?.stored_meta()?;
        let is_restored = self.reuses_published_time(&meta, dot) || self.may_have_stale_watermark(&meta);
        (is_restored && dot.hlc > meta.stability.watermark).then_some(Exemption::WriteBelowWatermark)
    }

    /// Records that the host was restored from a backup. The node may now reuse timestamps, but never writer
    /// ids.
    pub(crate) fn record_restore(&mut self, host: HostId) {
        let node = self.hosts.get(&host).and_then(|h| h.disk.files.borrow().node_id);
        if let Some(node) = node {
            self.ledger.last_hlc_by_node.remove(&node);
            self.ledger.unvalidated_restored_nodes.insert(node);
            self.ledger.restored_with_stale_watermark.insert(node);
            self.ledger.ever_restored_nodes.insert(node);
            self.exempt_decided_keys();
        }
    }
}

// The `covered` check: if a context covers a write's dot, one of the following must be true:
//
// - The write is a sibling of the entry.
// - The context also covers a later write that replaced this one.
// - Faults destroyed all copies of the write.
//
// Otherwise the context covers a write that the entry never saw, and merging the entry would drop an
// acknowledged write.

impl World {
    /// Checks a key that a simulation step may have changed. Also updates `observed_store`, a copy of the
    /// store that the simulator keeps for its checks. Call [`World::check_root`] after the step's last key.
    pub(crate) fn check_key(&mut self, host: HostId, key: &Key) {
        if self.has_undetected_corruption(host, Some(key)) {
            return;
        }
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
        // A store that cannot be read has stopped and serves no requests.
        let Ok(current) = member.store.get(key) else { return };
        let previous = match &current {
            Some(entry) => member.observed_store.entries.insert(key.clone(), entry.clone()),
            None => member.observed_store.entries.remove(key),
        };
        if previous == current {
            return;
        }
        if let Some(monitor) = self.monitor.as_mut().filter(|_| previous.is_none()) {
            monitor.record_arrival(self.now, host, key);
        }
        let GcBounds { watermark, horizon, .. } = member.store.gc_bounds();
        let in_tree = |entry: &&Entry| !is_collected_tombstone(entry, watermark);
        let (old_tree_entry, new_tree_entry) =
            (previous.as_ref().filter(in_tree), current.as_ref().filter(in_tree));
        let digest = |entry: Option<&Entry>| entry.map(|entry| entry.digest(key, &member.digest_key));
        let change = merkle::RangeDigest::delta(digest(old_tree_entry), digest(new_tree_entry));
        member.observed_store.root = member.observed_store.root.add(change);
        let tombstone_count = |entry: Option<&Entry>| u64::from(entry.is_some_and(Entry::is_tombstone));
        member.observed_store.tombstone_count += tombstone_count(new_tree_entry);
        member.observed_store.tombstone_count -= tombstone_count(old_tree_entry);
        let cluster = member.cluster;
        if let Some(entry) = current.as_ref().filter(|_| !self.ledger.decided_histories.is_empty()) {
            self.record_stored_attempts(host, &(cluster, key.clone()), entry);
        }
        // A context may shrink only when garbage collection removes the entry. Either the entry is a
        // collected tombstone, or all of its values expired by the *horizon* (the time up to which expired
        // values can be removed).
        let is_collectable = |entry: &Entry| {
            entry.is_fully_expired_at(horizon)
                || (current.is_none() && is_collected_tombstone(entry, watermark))
        };
        let context_may_shrink = previous.as_ref().is_some_and(is_collectable);
        let context_shrank =
            !context_may_shrink && !context_of(current.as_ref()).includes(&context_of(previous.as_ref()));
        let shrink_error = context_shrank.then(|| format!("the context of {key} shrank on {host}"));
        // A peer may have sent a context that is based on a higher watermark than this node's.
        let watermark = self.max_watermark(cluster);
        let limits = self.limits;
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        let membership = &member.core.meta().membership;
        let result = shrink_error.map_or(Ok(()), Err).and_then(|()| match &current {
            Some(entry) => {
                let only_outside_cluster = |dot| self.exists_only_outside_cluster(membership, dot);
                verify_coverage(&self.ledger, cluster, key, entry, watermark, &only_outside_cluster)
                    .map_err(|reason| format!("{host} {reason}"))
            }
            None => Ok(()),
        });
        self.record_check("covered", result);
        if let Some(entry) = &current {
            self.check_no_rejected_value(host, key, entry);
            self.check_no_double_count(host, cluster, key, entry);
            self.record_applied_writes(host, key, entry);
        }
        self.record_acquired_writes(host, key, &context_of(previous.as_ref()), &context_of(current.as_ref()));
        // A tombstone that was purged (removed from disk) must not return, nor may the values that it
        // deleted.
        self.check_purged(host, key, previous.as_ref(), current.as_ref());
        let writer_count = current.as_ref().map_or(0, |entry| entry.context().writer_count());
        // A node enforces `context_writers_max` only on client writes. Merges can exceed that limit, so the
        // check allows twice as many writers.
        if writer_count > limits.context_writers_max * 2 {
            self.record_check(
                "dots",
                Err(format!("{host} has a context of {writer_count} writer IDs for {key}")),
            );
        }
    }
}

/// Returns whether an entry is a garbage-collected tombstone at this watermark. The Merkle tree excludes such
/// a tombstone, although it may still be on disk.
pub(crate) fn is_collected_tombstone(entry: &Entry, watermark: Hlc) -> bool {
    entry.is_tombstone() && entry.context().max_timestamp() <= watermark
}

/// Verifies an entry against the ledger. Every sibling must be a write that a client made. If the context
/// covers a write that is not a sibling, there must be a valid reason for its absence.
pub(crate) fn verify_coverage(
    ledger: &Ledger,
    cluster: ClusterId,
    key: &Key,
    entry: &Entry,
    watermark: Hlc,
    only_outside_cluster: &dyn Fn(Dot) -> Option<Exemption>,
) -> Result<(), String> {
    let context = entry.context();
    let covers = |dot| context.covers(dot);
    for (dot, write) in ledger.writes_for_key(cluster, key) {
        if let Some(sibling) = entry.sibling(dot) {
            if !write.has_created(sibling) {
                return Err(format!("has a different value for {dot} of {key} than the client wrote"));
            }
            continue;
        }
        // A write without a hash is a delete. An *exempt* write may be missing, for example because a fault
        // destroyed it. An *obsolete* write may have left no trace, because it expired or its replacement was
        // garbage-collected.
        let is_accounted_for = !context.covers(dot)
            || write.value_hash.is_none()
            || ledger.excuse_absence(dot, watermark, &covers)
            || ledger.exemptions.excuse(dot, only_outside_cluster(dot));
        if !is_accounted_for {
            return Err(format!(
                "claims to have seen {dot} of {key}, written on {}, but that write is neither a sibling nor \
                 replaced by a write in the context",
                write.host
            ));
        }
    }
    let unknown_sibling = entry.siblings().iter().find(|sibling| !ledger.writes.contains_key(&sibling.dot()));
    unknown_sibling
        .map_or(Ok(()), |sibling| Err(format!("has {} for {key}, which no client wrote", sibling.dot())))
}
