//! Every write there ever was: what it replaced, whether its client was told that it is kept, whether a fault took it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gossip::membership::MembershipVersion;
use model::{ClusterId, Context, Dot, Expiry, Hash, Hlc, Key, NodeId, WriterId};

use crate::checks::{AgreedHorizon, MemberHistories};
use crate::host::HostId;

/// One write.
#[derive(Clone, Debug)]
pub(crate) struct LedgerWrite {
    pub(crate) cluster: ClusterId,
    pub(crate) key: Key,
    pub(crate) host: HostId,
    /// The member that took it.
    pub(crate) node: NodeId,
    /// The hash of the sibling it made; none for a delete.
    pub(crate) hash: Option<Hash>,
    /// When it expires; never, for a delete.
    pub(crate) expiry: Expiry,
    /// Later writes that were meant to replace it.
    pub(crate) replaced_by: Vec<Dot>,
    pub(crate) acknowledged: bool,
    /// A disk, or a record, that held it was lost by a fault.
    pub(crate) lost_a_copy: bool,
    /// Every disk that held it was lost by a fault.
    pub(crate) lost: bool,
    /// It lies in a quarantine file.
    pub(crate) quarantined: bool,
    /// It was deleted by a delete that made no dot.
    pub(crate) deleted_without_dot: bool,
    /// Every member was behind at a time when it had been replaced: it may return.
    pub(crate) may_resurrect: bool,
    /// Of these members more than half had it on disk when its client was told so; empty: nobody was told that.
    pub(crate) acked_by_majority_of: BTreeSet<NodeId>,
}

impl LedgerWrite {
    /// Whether nobody needs to hold it any more, though no write has replaced it.
    pub(crate) fn is_exempt(&self) -> bool {
        self.lost || self.quarantined || self.deleted_without_dot
    }
}

/// A delete that a client was told is done.
#[derive(Clone, Debug)]
pub(crate) struct AckedDelete {
    pub(crate) cluster: ClusterId,
    pub(crate) key: Key,
    pub(crate) host: HostId,
    /// What the client was shown and deleted.
    pub(crate) deleted_dots: BTreeSet<Dot>,
}

/// All writes.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    pub(crate) writes: BTreeMap<Dot, LedgerWrite>,
    by_key: BTreeMap<(ClusterId, Key), BTreeSet<Dot>>,
    pub(crate) last_hlc_by_writer: BTreeMap<WriterId, Hlc>,
    pub(crate) last_hlc_by_node: BTreeMap<NodeId, Hlc>,
    pub(crate) acked_deletes: Vec<AckedDelete>,
    /// Writes whose clients wait: number to what was claimed to be gone.
    pub(crate) pending_deletes: BTreeMap<u64, AckedDelete>,
    /// Every promise that ever was on a disk: promiser, target, evictor.
    pub(crate) promises: BTreeSet<(NodeId, NodeId, NodeId)>,
    /// Of each member of a cluster, the latest time that it ever published.
    pub(crate) published: BTreeMap<(ClusterId, NodeId), Hlc>,
    /// How far the members of a cluster agree on what has expired.
    pub(crate) agreed_horizons: BTreeMap<ClusterId, AgreedHorizon>,
    /// What each member held, by its own times.
    pub(crate) histories: MemberHistories,
    /// What tombstones had seen that are off some disk.
    pub(crate) purged: BTreeMap<(ClusterId, Key), Context>,
    /// The greatest watermark, and the greatest horizon, that each cluster ever had on a disk.
    pub(crate) max_watermarks: BTreeMap<ClusterId, Hlc>,
    pub(crate) max_horizons: BTreeMap<ClusterId, Hlc>,
    /// Which members a membership's version stands for.
    pub(crate) member_sets_by_version: BTreeMap<(ClusterId, MembershipVersion), MembershipVersion>,
    /// What was last looked at of each host for that: the version, how many ids there were, how many removed.
    pub(crate) last_checked_version: BTreeMap<HostId, (MembershipVersion, usize, usize)>,
    /// Nodes that somebody has removed, whether they know it or not.
    pub(crate) removed: BTreeSet<NodeId>,
    /// Nodes that somebody has let in.
    pub(crate) admitted: BTreeSet<(ClusterId, NodeId)>,
    /// Who has had whom in the membership on its disk.
    pub(crate) known_member_pairs: BTreeSet<(NodeId, NodeId)>,
    /// Nodes whose disks were put back, until a session has completed since.
    pub(crate) restored_unvalidated: BTreeSet<NodeId>,
    /// The same, ever.
    pub(crate) ever_restored: BTreeSet<NodeId>,
    /// The same, until they know how far the watermark is.
    pub(crate) restored_with_stale_watermark: BTreeSet<NodeId>,
    /// How often a disk was lost, or a record, or a node has left.
    pub(crate) data_loss_count: u64,
    /// Values of which a client was told that nothing is stored.
    pub(crate) rejected_values: BTreeSet<(Key, Bytes)>,
    /// Who was the first at a host to write on the condition that this is still there.
    pub(crate) if_match_winners: BTreeMap<(HostId, Dot), Dot>,
    /// What operators have forced: who was to remove whom, or itself.
    pub(crate) forced_removals: BTreeSet<(NodeId, NodeId)>,
}

impl Ledger {
    /// Takes a write in. `replaces` is what it was meant to replace: what its client was shown, or all that its
    /// coordinator held.
    pub(crate) fn record_write(&mut self, dot: Dot, write: LedgerWrite, replaces: &BTreeSet<Dot>) {
        self.by_key.entry((write.cluster, write.key.clone())).or_default().insert(dot);
        self.writes.insert(dot, write);
        for replaced in replaces {
            if let Some(replaced) = self.writes.get_mut(replaced) {
                replaced.replaced_by.push(dot);
            }
        }
    }

    /// Every member of a cluster was behind, and they go on with what they hold: what had been deleted may return, and what
    /// had been lost.
    pub(crate) fn allow_resurrection(&mut self, cluster: ClusterId) {
        for write in self.writes.values_mut().filter(|write| write.cluster == cluster) {
            write.may_resurrect |= write.deleted_without_dot || write.lost || !write.replaced_by.is_empty();
        }
    }

    /// Whether it did no harm if this one were back.
    pub(crate) fn may_resurrect(&self, dot: Dot) -> bool {
        self.writes.get(&dot).is_some_and(|write| write.may_resurrect)
    }

    /// These are gone, and no write says so.
    pub(crate) fn record_dotless_delete(&mut self, deleted_dots: &BTreeSet<Dot>) {
        for dot in deleted_dots {
            if let Some(write) = self.writes.get_mut(dot) {
                write.deleted_without_dot = true;
            }
        }
    }

    /// Whether a value has expired for everybody.
    pub(crate) fn is_expired(&self, write: &LedgerWrite) -> bool {
        self.agreed_horizons
            .get(&write.cluster)
            .is_some_and(|agreed| write.expiry.is_expired_at(agreed.horizon))
    }

    /// Whether a write was replaced by one of these, or by one that was replaced so in its turn.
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

    /// Whether nobody needs to remember a write any more at this watermark: it has expired, it deleted, or was replaced by
    /// one that deleted, has expired, or is nowhere any more. `known` says which other writes are accounted for.
    pub(crate) fn is_settled(&self, dot: Dot, watermark: Hlc, is_covered: &dyn Fn(Dot) -> bool) -> bool {
        let mut stack = vec![dot];
        let mut visited = BTreeSet::new();
        while let Some(dot) = stack.pop() {
            let Some(write) = self.writes.get(&dot).filter(|_| visited.insert(dot)) else { continue };
            let is_exempt_successor = visited.len() > 1 && write.is_exempt();
            let has_no_live_value = write.hash.is_none() || self.is_expired(write) || is_exempt_successor;
            if (has_no_live_value && dot.hlc <= watermark) || (visited.len() > 1 && is_covered(dot)) {
                return true;
            }
            if visited.len() == 1 && self.is_expired(write) {
                return true;
            }
            stack.extend(&write.replaced_by);
        }
        false
    }

    /// The writes of a key.
    pub(crate) fn writes_for_key(
        &self,
        cluster: ClusterId,
        key: &Key,
    ) -> impl Iterator<Item = (Dot, &LedgerWrite)> {
        let dots = self.by_key.get(&(cluster, key.clone())).into_iter().flatten();
        dots.filter_map(|dot| Some((*dot, self.writes.get(dot)?)))
    }
}
