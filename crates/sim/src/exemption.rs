//! The exemptions of the checks. An *exemption* is a situation in which a check accepts what would otherwise be a
//! violation, because `docs/start/guarantees.md` or `docs/reference/exceptions.md` permits it.
//!
//! A check first decides whether its invariant holds. Only if it does not, the check looks for an exemption and passes
//! it to [`ExemptionLog::excuse`]. The counts therefore show how often an exemption was needed.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;

use model::Dot;

macro_rules! exemptions {
    ($($(#[$doc:meta])+ $variant:ident, $name:literal, $quotation:literal;)+) => {
        /// A reason for which a check accepts a result that violates its invariant.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Exemption {
            $($(#[$doc])+ $variant,)+
        }

        impl Exemption {
            /// All exemptions, grouped by cause.
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            /// Returns the name that `mangrove simulate` prints.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }

            /// Returns the words of the manual that permit this exemption.
            pub fn quotation(self) -> &'static str {
                match self {
                    $(Self::$variant => $quotation,)+
                }
            }
        }
    };
}

exemptions! {
    /// Faults destroyed every copy of a write.
    LastCopyLost, "last_copy_lost", "A write is lost if every disk that has it is lost first";
    /// A crash destroyed a write before it was acknowledged.
    NeverAcknowledged, "never_acknowledged", "If it was never acknowledged, it may be lost";
    /// A value is missing because a write replaced it and was then lost or quarantined.
    ReplacedByLostWrite, "replaced_by_lost_write", "A write that is lost can take with it the value that it replaced";
    /// The only member serves although it has lost data.
    SoleMember, "sole_member", "A single-node cluster cannot heal damage";
    /// A node claims to have a write whose record is damaged, and has not read that record since.
    UndetectedDamage, "undetected_damage", "Damage in records that are never read is found within about a day";
    /// A member joined, left or lost data, so that two quorums need not overlap.
    QuorumChanged, "quorum_changed",
        "more than one member joined or left in between, or a disk with the write was lost, damaged or restored";
    /// A node accepted a second conditional write after it had lost the first.
    ConditionAfterDataLoss, "condition_after_data_loss",
        "A node that has lost a conditional write with the only disk can accept a second one";

    /// A node may have the data of an old backup, and no session has validated it yet.
    UnvalidatedBackup, "unvalidated_backup", "serves the backup's contents until its first contact with another member";
    /// A restored node gave a write a timestamp at or below a watermark that it could not know.
    WriteBelowWatermark, "write_below_watermark",
        "If you restore several members together, or restore one whose clock is wrong, acknowledged writes can be lost";
    /// All members were behind at the same time, so none knew which tombstones had been collected.
    AllMembersBehind, "all_members_behind",
        "If every member lost records or was restored at the same time, the members respond with 503 until you accept \
         the loss, and deleted values may then return";
    /// Every disk with the highest watermark or horizon was lost or restored.
    GcBoundsLost, "gc_bounds_lost",
        "They may also return if every disk that recorded their garbage collection is lost or restored";

    /// No remaining member has ever applied a write.
    OnlyOnRemovedMember, "only_on_removed_member",
        "Writes that no remaining member has received are not in the cluster";
    /// A value is in a quarantine file instead of the store.
    Quarantined, "quarantined", "A restored or damaged member also quarantines a value that no other member has";
    /// The members collected garbage without a node of whose admission they did not know.
    UnknownMember, "unknown_member",
        "A member may be removed, and must join again, if the node that admitted it was partitioned";
    /// A write quorum counted a member that had already been removed.
    RemovedMemberCounted, "removed_member_counted",
        "A member that leaves or is evicted while it is partitioned from this node may be counted";

    /// A node that had missed a TTL extension dropped the value at its old expiry.
    MissedExtension, "missed_extension", "A member that has missed an extension hides the value at its old expiry";
    /// A member that saw an extended value as expired replaced it, which removed the value everywhere.
    WriteAfterMissedExtension, "write_after_missed_extension",
        "The value is then lost on all members if that member replaces or deletes it";
    /// An extension has a timestamp after the expiry that it replaces.
    LateExtension, "late_extension",
        "An extension can be lost if the clocks of other members have already passed the old expiry";
    /// A value is still stored, or is stored again, after it had expired.
    ExpiredValueReturns, "expired_value_returns",
        "A TTL update from another member can make an expired value visible again";
    /// A replaced value returned because the entry that replaced it expired as a whole.
    ReplacementExpired, "replacement_expired",
        "the old value reappears if the new one expires and is purged before they reconnect";
    /// An increment survived a reset in a total that another member compacted concurrently.
    ConcurrentCompaction, "concurrent_compaction", "their total also survives";

    /// All remaining members are behind, and wait for a member that will never return.
    NoRepairSource, "no_repair_source", "If all remaining members may lack data, they respond with 503";
    /// A leaving member has no member to which it could hand its data.
    NoHandoffTarget, "no_handoff_target", "completes only once another member has all of the node's data on disk";
    /// A node cannot join, because no seed can admit it or evict the owner of its name.
    CannotJoin, "cannot_join", "A node cannot join while none of its seeds serves";
    /// No member serves, because the nodes exited when they met another cluster.
    SeedsInAnotherCluster, "seeds_in_another_cluster", "A node whose seeds belong to another cluster exits with code 2";
    /// Garbage collection waits for a member that does not serve.
    GcWaitsForMember, "gc_waits_for_member", "Deleted keys use disk space until every member has received the delete";
    /// Garbage collection waits for a clock that was set back.
    GcWaitsForClock, "gc_waits_for_clock", "garbage collection waits until that clock has caught up";

    /// A follower has, or had, a write that the members have lost.
    FollowerHasLostWrite, "follower_has_lost_write",
        "If the members lose a write, it stays on followers until the watermark passes it";
    /// A follower has the members' values, but its context also covers an expired write.
    FollowerHasExpiredWrite, "follower_has_expired_write",
        "If one of two concurrent writes expires, the follower has the same values";
    /// A follower needs a reset or a wipe, because the members went back in time or were replaced.
    FollowerNeedsReset, "follower_needs_reset", "After the cluster was restored or replaced, it may need";
}

/// How often each exemption applied. An exemption counts once for each write that it excuses, or once in a run if it
/// concerns no write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ExemptionCounts([u64; Exemption::ALL.len()]);

impl Default for ExemptionCounts {
    fn default() -> Self {
        Self([0; Exemption::ALL.len()])
    }
}

/// Lists the exemptions that have applied. Tests compare this text with snapshots.
impl fmt::Debug for ExemptionCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter().filter(|(_, count)| *count > 0)).finish()
    }
}

impl ExemptionCounts {
    /// Returns the count of one exemption.
    pub fn get(&self, exemption: Exemption) -> u64 {
        self.0.get(exemption as usize).copied().unwrap_or(0)
    }

    /// Returns every exemption with its count.
    pub fn iter(&self) -> impl Iterator<Item = (Exemption, u64)> {
        Exemption::ALL.iter().copied().zip(self.0)
    }

    /// Returns the sum of both sets of counts.
    #[must_use]
    pub fn plus(mut self, other: Self) -> Self {
        self.0.iter_mut().zip(other.0).for_each(|(count, other)| *count += other);
        self
    }
}

/// The exemptions that have applied in a run, each with the write that it excused.
#[derive(Debug, Default)]
pub(crate) struct ExemptionLog(RefCell<BTreeSet<(Exemption, Option<Dot>)>>);

impl ExemptionLog {
    /// Handles a violation that concerns the write `dot`. Returns whether there is an exemption, and counts it.
    pub(crate) fn excuse(&self, dot: Dot, exemption: Option<Exemption>) -> bool {
        self.0.borrow_mut().extend(exemption.map(|exemption| (exemption, Some(dot))));
        exemption.is_some()
    }

    /// Handles a violation that has several causes, each of which needs an exemption. Returns whether all have one, and
    /// counts them in that case.
    pub(crate) fn excuse_all(&self, dot: Dot, exemptions: impl Iterator<Item = Option<Exemption>>) -> bool {
        let exemptions: Option<Vec<Exemption>> = exemptions.collect();
        self.0.borrow_mut().extend(exemptions.iter().flatten().map(|exemption| (*exemption, Some(dot))));
        exemptions.is_some()
    }

    /// Counts an exemption that concerns no particular write.
    pub(crate) fn record(&self, exemption: Exemption) {
        self.0.borrow_mut().insert((exemption, None));
    }

    pub(crate) fn counts(&self) -> ExemptionCounts {
        let mut counts = ExemptionCounts::default();
        for (exemption, _) in self.0.borrow().iter() {
            counts.0.get_mut(*exemption as usize).into_iter().for_each(|count| *count += 1);
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use model::{Hlc, WriterId};

    use super::*;

    #[test]
    fn guarantees_state_every_exemption() {
        let text = concat!(
            include_str!("../../../docs/start/guarantees.md"),
            include_str!("../../../docs/reference/exceptions.md")
        );
        let words: Vec<&str> = text.split_whitespace().collect();
        let page = words.join(" ");
        let missing: Vec<_> =
            Exemption::ALL.iter().filter(|exemption| !page.contains(exemption.quotation())).collect();
        assert!(missing.is_empty(), "the guarantees and their exceptions lack the quotations of {missing:?}");
    }

    #[test]
    fn counts_each_excused_write_once() {
        let (log, dot) = (ExemptionLog::default(), |n| Dot { hlc: Hlc::new(n, 0), writer: WriterId(1) });
        let lost = Some(Exemption::LastCopyLost);
        assert!(log.excuse(dot(1), lost) && log.excuse(dot(1), lost) && log.excuse(dot(2), lost));
        assert!(!log.excuse(dot(3), None) && !log.excuse_all(dot(4), [lost, None].into_iter()));
        let applied: Vec<_> = log.counts().iter().filter(|(_, count)| *count > 0).collect();
        assert_eq!(applied, [(Exemption::LastCopyLost, 2)]);
    }
}
