//! The ledger is the ground truth against which the checks compare the nodes. It records every write, the
//! writes that replaced it, whether it was acknowledged, and whether a fault destroyed it.
//!
//! A *dot* is the ID of a write: a hybrid logical clock (HLC) timestamp and a writer ID. The *watermark* is
//! the time up to which every member has every write, so older tombstones can be purged. The *expiry horizon*
//! is the time up to which expired values can be removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use gossip::core::ReplyId;
use gossip::membership::MembershipVersion;
use model::{ClusterId, Context, Dot, Entry, Expiry, Hash, Hlc, Key, NodeId, Sibling, Ttl, WriterId};

use crate::checks::{DecidedHistory, Disruptions, HorizonLimits, MemberHistories, TypedHistory};
use crate::decisions::Response;
use crate::exemption::{Exemption, ExemptionLog};
use crate::host::HostId;

/// The ledger's record of one write.
#[derive(Clone, Debug)]
pub(crate) struct LedgerWrite {
    pub(crate) cluster: ClusterId,
    pub(crate) key: Key,
    pub(crate) host: HostId,
    /// The member that coordinated the write.
    pub(crate) node: NodeId,
    /// Whether a majority has decided the write. The ledger has it from the moment when it took effect.
    pub(crate) is_decided: bool,
    /// The hash of the sibling that the write created, or `None` for a delete or a TTL update. If the sibling's
    /// TTL may be updated, this is its [`hash_without_ttl`].
    pub(crate) value_hash: Option<Hash>,
    /// The earliest expiry that the value may have on any node. A delete never expires.
    pub(crate) expiry: Expiry,
    /// The earliest expiry that the value may have on a node that has received all of its TTL updates.
    pub(crate) extended_expiry: Expiry,
    /// The later writes that were intended to replace this write.
    pub(crate) replaced_by: Vec<Dot>,
    pub(crate) acknowledged: bool,
    /// Whether a fault destroyed at least one copy of the write.
    pub(crate) lost_a_copy: bool,
    /// Why the write is expected to be lost. Either faults destroyed every copy, or a node that was
    /// restored from a backup assigned a timestamp that the cluster's watermark may already have passed.
    pub(crate) loss: Option<Exemption>,
    /// Whether a node moved the write from its store to a quarantine file, which operators can inspect.
    pub(crate) quarantined: bool,
    /// Whether the write was removed by a delete that created no dot. Such a delete is not in the ledger, so
    /// it cannot appear in `replaced_by`.
    pub(crate) deleted_without_dot: bool,
    /// Why the write is allowed to reappear after it was replaced or lost.
    pub(crate) resurrection: Option<Exemption>,
    /// The membership under which a majority acknowledged the write. Empty if no majority acknowledged it.
    pub(crate) members_at_majority_ack: BTreeSet<NodeId>,
    /// The time of that acknowledgement.
    pub(crate) majority_ack_at: Option<Duration>,
}

/// The fields of a [`LedgerWrite`] that tell where and how it was coordinated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Author {
    pub(crate) host: HostId,
    pub(crate) node: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) is_decided: bool,
}

/// Returns the hash and the expiry with which the ledger records the put or the delete that has left `entry`.
pub(crate) fn sibling_fields(entry: &Entry, dot: Dot) -> (Option<Hash>, Expiry) {
    let sibling = entry.sibling(dot);
    (sibling.map(|sibling| *sibling.hash()), sibling.map_or(Expiry::NEVER, Sibling::expiry))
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

    /// Returns the exemption under which the write may be missing from the nodes, even though no later write
    /// replaced it.
    pub(crate) fn exemption(&self) -> Option<Exemption> {
        self.loss.or(self.quarantined.then_some(Exemption::Quarantined))
    }

    /// Marks the write as lost if `is_lost` is set. The first cause of a loss is kept.
    pub(crate) fn record_loss_if(&mut self, is_lost: bool, cause: Exemption) {
        self.loss = self.loss.or(is_lost.then_some(cause));
    }
}

/// What a member has received of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Receipt {
    /// The member has at least the dot, which a client's context token can bring without the value.
    Dot,
    /// The member has also stored the value.
    Value,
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
    /// The merged contexts of the tombstones that have been purged from at least one disk, by the exemption under
    /// which their values may reappear.
    pub(crate) purged_contexts: BTreeMap<(ClusterId, Key), BTreeMap<Option<Exemption>, Context>>,
    /// The writes that each member has applied on its disk, except for those that a fault has since taken from it.
    pub(crate) applied_writes: BTreeMap<NodeId, BTreeSet<(Dot, Receipt)>>,
    pub(crate) exemptions: ExemptionLog,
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
    /// The nodes whose store has ever stopped.
    pub(crate) nodes_with_store_failure: BTreeSet<NodeId>,
    /// The number of times that a disk or a record was lost.
    pub(crate) data_loss_count: u64,
    /// The values of writes whose response said that nothing was stored.
    pub(crate) rejected_values: BTreeSet<(Key, Bytes)>,
    /// The successful `If-Match` writes. Maps `(host, dot that the condition matched)` to the dot of the new
    /// write.
    pub(crate) successful_if_match_writes: BTreeMap<(HostId, Dot), Dot>,
    /// The operations on each key that is used as a counter, hash or set, or has TTL updates.
    pub(crate) typed_histories: BTreeMap<(ClusterId, Key), TypedHistory>,
    /// The conditional writes of each key that has had a decided request.
    pub(crate) decided_histories: BTreeMap<(ClusterId, Key), DecidedHistory>,
    pub(crate) decided_responses: BTreeMap<ReplyId, Response>,
    pub(crate) disruptions: Disruptions,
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
    pub(crate) fn allow_resurrection(&mut self, cluster: ClusterId, cause: Exemption) {
        for write in self.writes.values_mut().filter(|write| write.cluster == cluster) {
            let is_gone = write.deleted_without_dot || write.loss.is_some() || !write.replaced_by.is_empty();
            write.resurrection = write.resurrection.or(is_gone.then_some(cause));
        }
    }

    /// Returns the exemption under which a write may reappear after it was replaced or lost.
    pub(crate) fn resurrection_exemption(&self, dot: Dot) -> Option<Exemption> {
        self.writes.get(&dot)?.resurrection
    }

    /// Marks writes as removed by a delete that created no dot.
    pub(crate) fn record_dotless_delete(&mut self, deleted_dots: &BTreeSet<Dot>) {
        for dot in deleted_dots {
            if let Some(write) = self.writes.get_mut(dot) {
                write.deleted_without_dot = true;
            }
        }
    }

    /// Returns the highest expiry horizon that the cluster has agreed on.
    pub(crate) fn horizon(&self, cluster: ClusterId) -> Hlc {
        self.horizon_limits.get(&cluster).map_or(Hlc::ZERO, |limits| limits.highest_horizon)
    }

    /// Returns whether the write's value may have expired on some node, according to the cluster's agreed horizon.
    pub(crate) fn is_expired(&self, write: &LedgerWrite) -> bool {
        write.expiry.is_expired_at(self.horizon(write.cluster))
    }

    /// Returns whether the write's value may have expired even on a node that has all of its TTL updates.
    pub(crate) fn is_expired_despite_extensions(&self, write: &LedgerWrite) -> bool {
        write.extended_expiry.is_expired_at(self.horizon(write.cluster))
    }

    /// Returns the *successors* of a write: the writes that replaced it, directly or transitively.
    pub(crate) fn successors(&self, write: &LedgerWrite) -> impl Iterator<Item = (Dot, &LedgerWrite)> {
        let (mut stack, mut visited) = (write.replaced_by.clone(), BTreeSet::new());
        std::iter::from_fn(move || {
            loop {
                let dot = stack.pop()?;
                if let Some(successor) = self.writes.get(&dot).filter(|_| visited.insert(dot)) {
                    stack.extend(&successor.replaced_by);
                    return Some((dot, successor));
                }
            }
        })
    }

    /// Returns whether a write is *obsolete*, which means that a node needs no trace of it. One of these must hold:
    ///
    /// - Its value has expired, or was removed by a delete without a dot.
    /// - It is a delete at or below `watermark`.
    /// - A successor at or below `watermark` is a delete, or has expired.
    /// - The node has seen a successor. `is_covered` tells whether the node's version vector covers a dot.
    pub(crate) fn is_obsolete(&self, dot: Dot, watermark: Hlc, is_covered: &dyn Fn(Dot) -> bool) -> bool {
        let Some(write) = self.writes.get(&dot) else { return false };
        let is_gone =
            |write: &LedgerWrite| write.deleted_without_dot || self.is_expired_despite_extensions(write);
        let is_collected = |dot: Dot, write: &LedgerWrite| {
            dot.hlc <= watermark && (write.value_hash.is_none() || is_gone(write))
        };
        is_gone(write)
            || is_collected(dot, write)
            || self.successors(write).any(|(dot, successor)| is_covered(dot) || is_collected(dot, successor))
    }

    /// Returns the exemption under which a node may have no trace of a write that is not obsolete.
    pub(crate) fn absence_exemption(&self, dot: Dot, watermark: Hlc) -> Option<Exemption> {
        let write = self.writes.get(&dot)?;
        write.exemption().or_else(|| self.expiry_or_replacement_exemption(write, watermark))
    }

    /// Returns the exemption under which a node may have removed a value as expired or as replaced, although it is not
    /// obsolete.
    pub(crate) fn expiry_or_replacement_exemption(
        &self,
        write: &LedgerWrite,
        watermark: Hlc,
    ) -> Option<Exemption> {
        let expired = |write| self.is_expired(write).then_some(Exemption::MissedExtension);
        expired(write).or_else(|| {
            self.successors(write).filter(|(dot, _)| dot.hlc <= watermark).find_map(|(_, successor)| {
                expired(successor).or(successor.exemption().map(|_| Exemption::ReplacedByLostWrite))
            })
        })
    }

    /// Returns whether a node may have no trace of a write, because the write is obsolete or exempt. Call this only
    /// for a write that is missing, because it counts the exemption.
    pub(crate) fn excuse_absence(&self, dot: Dot, watermark: Hlc, is_covered: &dyn Fn(Dot) -> bool) -> bool {
        self.is_obsolete(dot, watermark, is_covered)
            || self.exemptions.excuse(dot, self.absence_exemption(dot, watermark))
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
