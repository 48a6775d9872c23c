//! The ledger is the ground truth against which the checks compare the nodes. It records every write, the
//! writes that replaced it, whether it was acknowledged, and whether a fault destroyed it.
//!
//! A *dot* is the ID of a write: a hybrid logical clock (HLC) timestamp and a writer ID. The *watermark* is
//! the time up to which every member has every write, so older tombstones can be purged. The *expiry horizon*
//! is the time up to which expired values can be removed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gossip::membership::MembershipVersion;
use model::{ClusterId, Context, Dot, Expiry, Hash, Hlc, Key, NodeId, Sibling, Ttl, WriterId};

use crate::checks::{HorizonLimits, MemberHistories, TypedHistory};
use crate::host::HostId;

/// The ledger's record of one write.
#[derive(Clone, Debug)]
pub(crate) struct LedgerWrite {
    pub(crate) cluster: ClusterId,
    pub(crate) key: Key,
    pub(crate) host: HostId,
    /// The member that coordinated the write.
    pub(crate) node: NodeId,
    /// The hash of the sibling that the write created, or `None` for a delete or a TTL update. If the sibling's
    /// TTL may be updated, this is its [`hash_without_ttl`].
    pub(crate) value_hash: Option<Hash>,
    /// The value's expiry. A delete never expires. If the TTL may be updated, this is the earliest expiry of the key.
    pub(crate) expiry: Expiry,
    /// The later writes that were intended to replace this write.
    pub(crate) replaced_by: Vec<Dot>,
    pub(crate) acknowledged: bool,
    /// Whether a fault destroyed at least one copy of the write.
    pub(crate) lost_a_copy: bool,
    /// Whether the write is expected to be lost. Either faults destroyed every copy, or a node that was
    /// restored from a backup assigned a timestamp that the cluster's watermark may already have passed.
    pub(crate) is_loss_expected: bool,
    /// Whether a node moved the write from its store to a quarantine file, which operators can inspect.
    pub(crate) quarantined: bool,
    /// Whether the write was removed by a delete that created no dot. Such a delete is not in the ledger, so
    /// it cannot appear in `replaced_by`.
    pub(crate) deleted_without_dot: bool,
    /// Whether the write is allowed to reappear after it was replaced or lost. See
    /// `Ledger::allow_resurrection`.
    pub(crate) may_resurrect: bool,
    /// The membership under which a majority acknowledged the write. Empty if no majority acknowledged it.
    pub(crate) members_at_majority_ack: BTreeSet<NodeId>,
}

/// Returns a hash of the sibling that no TTL update changes.
pub(crate) fn hash_without_ttl(sibling: &Sibling) -> Hash {
    *sibling.rewritten(sibling.dot(), Ttl::NONE).hash()
}

impl LedgerWrite {
    /// Returns whether the sibling has the contents that this write created.
    pub(crate) fn has_created(&self, sibling: &Sibling) -> bool {
        self.value_hash.is_some_and(|hash| hash == *sibling.hash() || hash == hash_without_ttl(sibling))
    }

    /// Returns whether the write is exempt from the checks, because it may be missing from the nodes even
    /// though no later write replaced it.
    pub(crate) fn is_exempt_from_checks(&self) -> bool {
        self.is_loss_expected || self.quarantined || self.deleted_without_dot
    }
}

/// A client's delete. It is kept in `Ledger::pending_deletes` until it is acknowledged, and then in
/// `Ledger::acked_deletes`.
#[derive(Clone, Debug)]
pub(crate) struct ClientDelete {
    pub(crate) cluster: ClusterId,
    pub(crate) key: Key,
    pub(crate) host: HostId,
    /// The dots of the values that the client had seen and deleted.
    pub(crate) deleted_dots: BTreeSet<Dot>,
}

/// All writes of a run, and the other history that the checks need.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    pub(crate) writes: BTreeMap<Dot, LedgerWrite>,
    by_key: BTreeMap<(ClusterId, Key), BTreeSet<Dot>>,
    pub(crate) last_hlc_by_writer: BTreeMap<WriterId, Hlc>,
    pub(crate) last_hlc_by_node: BTreeMap<NodeId, Hlc>,
    pub(crate) acked_deletes: Vec<ClientDelete>,
    /// The deletes that are not acknowledged yet, by request number (see `World::last_write_id`).
    pub(crate) pending_deletes: BTreeMap<u64, ClientDelete>,
    /// Every persisted vote (a *promise*) for the eviction of a member, as `(voter, target, evictor)`.
    pub(crate) promises: BTreeSet<(NodeId, NodeId, NodeId)>,
    /// For each member, the latest time at which it *published* (gossiped) its replication progress.
    pub(crate) published_times: BTreeMap<(ClusterId, NodeId), Hlc>,
    /// For each cluster, the highest valid expiry horizon so far, and the limits on how far it may advance.
    pub(crate) horizon_limits: BTreeMap<ClusterId, HorizonLimits>,
    /// The dots that each member has acquired over time.
    pub(crate) histories: MemberHistories,
    /// The merged contexts of the tombstones that have been purged from at least one disk.
    pub(crate) purged_contexts: BTreeMap<(ClusterId, Key), Context>,
    /// The highest watermark that each cluster has ever persisted.
    pub(crate) max_watermarks: BTreeMap<ClusterId, Hlc>,
    /// The highest expiry horizon that each cluster has ever persisted.
    pub(crate) max_horizons: BTreeMap<ClusterId, Hlc>,
    /// For each membership version that a node has reported, a hash of that node's member set at the time.
    /// The checks verify that one version always denotes the same members.
    pub(crate) member_sets_by_version: BTreeMap<(ClusterId, MembershipVersion), MembershipVersion>,
    /// The membership that was last checked on each host, as
    /// `(version, number of IDs, number of removed IDs)`.
    pub(crate) last_checked_memberships: BTreeMap<HostId, (MembershipVersion, usize, usize)>,
    /// The nodes that any member has removed. A removed node may not know of its removal.
    pub(crate) removed_nodes: BTreeSet<NodeId>,
    /// The nodes that any member has admitted.
    pub(crate) admitted_nodes: BTreeSet<(ClusterId, NodeId)>,
    /// Contains `(a, b)` if node `a` has ever persisted a membership that includes node `b`.
    pub(crate) known_member_pairs: BTreeSet<(NodeId, NodeId)>,
    /// The nodes that were restored from a backup and are still unvalidated: no anti-entropy session has
    /// checked yet whether their disks are out of date.
    pub(crate) unvalidated_restored_nodes: BTreeSet<NodeId>,
    /// The nodes that were ever restored from a backup.
    pub(crate) ever_restored_nodes: BTreeSet<NodeId>,
    /// The nodes that were restored from a backup and have not learned the current watermark yet.
    pub(crate) restored_with_stale_watermark: BTreeSet<NodeId>,
    /// The number of times that a disk or a record was lost.
    pub(crate) data_loss_count: u64,
    /// The values of writes whose response said that nothing was stored.
    pub(crate) rejected_values: BTreeSet<(Key, Bytes)>,
    /// The successful `If-Match` writes. Maps `(host, dot that the condition matched)` to the dot of the new
    /// write.
    pub(crate) successful_if_match_writes: BTreeMap<(HostId, Dot), Dot>,
    /// The operations on each key that is used as a counter, hash or set, or has TTL updates.
    pub(crate) typed_histories: BTreeMap<(ClusterId, Key), TypedHistory>,
    /// For the last dot of a write that has several, the other dots.
    pub(crate) companion_dots: BTreeMap<Dot, Vec<Dot>>,
    /// The removals that an operator forced, as `(remover, target)`. For a forced leave, the remover is the
    /// target.
    pub(crate) forced_removals: BTreeSet<(NodeId, NodeId)>,
}

impl Ledger {
    /// Records a write. `replaced_dots` are the writes that it was intended to replace. With a context token,
    /// these are the writes that the client had read. Without one, they are all siblings at the coordinator.
    pub(crate) fn record_write(&mut self, dot: Dot, write: LedgerWrite, replaced_dots: &BTreeSet<Dot>) {
        self.by_key.entry((write.cluster, write.key.clone())).or_default().insert(dot);
        self.writes.insert(dot, write);
        for replaced in replaced_dots {
            if let Some(replaced) = self.writes.get_mut(replaced) {
                replaced.replaced_by.push(dot);
            }
        }
    }

    /// Allows every write that has been replaced, deleted or lost so far to reappear. This is expected when
    /// the cluster loses track of what it has garbage-collected, for example because every member has lost
    /// data.
    pub(crate) fn allow_resurrection(&mut self, cluster: ClusterId) {
        for write in self.writes.values_mut().filter(|write| write.cluster == cluster) {
            write.may_resurrect |=
                write.deleted_without_dot || write.is_loss_expected || !write.replaced_by.is_empty();
        }
    }

    pub(crate) fn may_resurrect(&self, dot: Dot) -> bool {
        self.writes.get(&dot).is_some_and(|write| write.may_resurrect)
    }

    /// Marks writes as removed by a delete that created no dot.
    pub(crate) fn record_dotless_delete(&mut self, deleted_dots: &BTreeSet<Dot>) {
        for dot in deleted_dots {
            if let Some(write) = self.writes.get_mut(dot) {
                write.deleted_without_dot = true;
            }
        }
    }

    /// Returns whether the write's value has expired according to the cluster's agreed horizon.
    pub(crate) fn is_expired(&self, write: &LedgerWrite) -> bool {
        self.horizon_limits
            .get(&write.cluster)
            .is_some_and(|limits| write.expiry.is_expired_at(limits.highest_horizon))
    }

    /// Returns whether `write` was replaced, directly or transitively, by a write that satisfies
    /// `predicate`.
    pub(crate) fn is_replaced(
        &self,
        write: &LedgerWrite,
        predicate: &dyn Fn(Dot, &LedgerWrite) -> bool,
    ) -> bool {
        let mut stack: Vec<Dot> = write.replaced_by.clone();
        let mut visited = BTreeSet::new();
        while let Some(dot) = stack.pop() {
            let Some(successor) = self.writes.get(&dot).filter(|_| visited.insert(dot)) else { continue };
            if predicate(dot, successor) {
                return true;
            }
            stack.extend(&successor.replaced_by);
        }
        false
    }

    /// Returns whether a write is *obsolete*, which means that a node may legitimately have no trace of it.
    /// The *successors* of a write are the writes that replaced it, directly or transitively. A write is
    /// obsolete if one of these holds:
    ///
    /// - Its value has expired.
    /// - It is a delete at or below `watermark`.
    /// - A successor at or below `watermark` is a delete, has expired, or is exempt (see
    ///   `is_exempt_from_checks`).
    /// - The node has seen a successor. `is_covered` tells whether the node's version vector covers a dot.
    pub(crate) fn is_obsolete(&self, dot: Dot, watermark: Hlc, is_covered: &dyn Fn(Dot) -> bool) -> bool {
        let mut stack = vec![dot];
        let mut visited = BTreeSet::new();
        while let Some(dot) = stack.pop() {
            let Some(write) = self.writes.get(&dot).filter(|_| visited.insert(dot)) else { continue };
            // The first visited write is the original one, and all later ones are its successors.
            let is_exempt_successor = visited.len() > 1 && write.is_exempt_from_checks();
            let leaves_no_value = write.value_hash.is_none() || self.is_expired(write) || is_exempt_successor;
            if (leaves_no_value && dot.hlc <= watermark) || (visited.len() > 1 && is_covered(dot)) {
                return true;
            }
            if visited.len() == 1 && self.is_expired(write) {
                return true;
            }
            stack.extend(&write.replaced_by);
        }
        false
    }

    pub(crate) fn writes_for_key(
        &self,
        cluster: ClusterId,
        key: &Key,
    ) -> impl Iterator<Item = (Dot, &LedgerWrite)> {
        let dots = self.by_key.get(&(cluster, key.clone())).into_iter().flatten();
        dots.filter_map(|dot| Some((*dot, self.writes.get(dot)?)))
    }
}
