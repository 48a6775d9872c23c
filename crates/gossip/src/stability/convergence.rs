//! Tracks when each pair of members was last verified in sync, for status reporting.
//!
//! These times form a table with one *row* per member. Each member gossips (*publishes*) its own row, so
//! every node can assemble the whole table. Each member also publishes `complete_until_ms`, the time up to
//! which it has every member's data. Large clusters omit the rows and use only that time.
//!
//! From these times, a `ConvergenceReport` computes the time up to which every member has every member's
//! data. That time remains valid even if members go down later. It is only reported, and does not control
//! garbage collection.

use std::sync::Arc;

use model::{Hlc, NodeId};

use super::MemberNumbering;

/// The largest cluster in which members publish their rows. The table grows quadratically with the member
/// count.
pub const PAIRWISE_MEMBERS_MAX: usize = 50;

const MS_PER_SECOND: u64 = 1_000;

/// One member's row of the table: when it was last verified in sync with each other member. The row is sorted
/// by member ID. Times are Unix milliseconds, by the clock of the member that publishes the row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SyncTimes(Arc<[(NodeId, u64)]>);

impl SyncTimes {
    /// Creates a row from times that are sorted by member.
    pub fn new(times: impl IntoIterator<Item = (NodeId, u64)>) -> Self {
        Self(times.into_iter().collect())
    }

    /// Returns a copy with every time moved `ms` milliseconds earlier.
    #[must_use]
    pub fn shifted_back(&self, ms: u64) -> Self {
        if ms == 0 {
            return self.clone();
        }
        Self::new(self.0.iter().map(|(member, time_ms)| (*member, time_ms.saturating_sub(ms))))
    }

    pub fn retain(&mut self, predicate: impl Fn(NodeId, u64) -> bool) {
        let predicate = |(member, time_ms): &(NodeId, u64)| predicate(*member, *time_ms);
        if !self.0.iter().all(predicate) {
            self.0 = self.0.iter().filter(|entry| predicate(entry)).copied().collect();
        }
    }

    /// Returns the time of the last verified sync with `other`.
    pub fn get(&self, other: NodeId) -> Option<u64> {
        let index = self.0.binary_search_by_key(&other, |(member, _)| *member).ok()?;
        self.0.get(index).map(|(_, time_ms)| *time_ms)
    }

    /// Encodes the row as one number for each member except `publisher`, in order of member ID. The number is
    /// 0 if that member has never synced with the publisher. Otherwise it is 1 plus the age of the sync in
    /// seconds, as of `published_at`.
    ///
    /// Ages are rounded up, so a sync never appears more recent than it was. The result is empty in a large
    /// cluster.
    pub(super) fn pack(
        &self,
        member_numbering: MemberNumbering<'_>,
        publisher: NodeId,
        published_at: Hlc,
    ) -> Vec<u32> {
        if self.0.is_empty() || member_numbering.members.len() > PAIRWISE_MEMBERS_MAX {
            return Vec::new();
        }
        let encode_age = |synced_ms: u64| {
            let seconds = published_at.millis().saturating_sub(synced_ms).div_ceil(MS_PER_SECOND);
            u32::try_from(seconds + 1).unwrap_or(0)
        };
        let others = member_numbering.members.iter().filter(|member| **member != publisher);
        others.map(|member| self.get(*member).map_or(0, encode_age)).collect()
    }

    /// Decodes a row. Returns `None` if its length does not match the membership.
    pub(super) fn unpack(
        member_numbering: MemberNumbering<'_>,
        publisher: NodeId,
        published_at: Hlc,
        packed: &[u32],
    ) -> Option<Self> {
        if packed.is_empty() {
            return Some(Self::default());
        }
        let others = member_numbering.members.iter().copied().filter(|member| *member != publisher);
        if packed.len() > PAIRWISE_MEMBERS_MAX || others.clone().count() != packed.len() {
            return None;
        }
        let unpacked = others.zip(packed).filter_map(|(member, encoded_age)| {
            let age_ms = u64::from(encoded_age.checked_sub(1)?) * MS_PER_SECOND;
            Some((member, published_at.millis().saturating_sub(age_ms)))
        });
        Some(Self::new(unpacked))
    }
}

/// Two members, and the time at which they were last verified in sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberPair {
    /// The member with the smaller ID.
    pub first: NodeId,
    pub second: NodeId,
    /// The time in Unix milliseconds, by either member's clock, or `None` if no sync is known.
    pub synced_ms: Option<u64>,
}

/// The sync state that one member has published.
#[derive(Clone, Debug, Default)]
pub struct MemberSyncState {
    pub sync_times: SyncTimes,
    /// The time up to which the member has every member's data, in Unix milliseconds, or 0 if unknown.
    pub complete_until_ms: u64,
}

/// A report of how far the members are known to be in sync.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConvergenceReport {
    /// Every pair of members, sorted by ID. It is empty if there are more than [`PAIRWISE_MEMBERS_MAX`]
    /// members.
    pub pairs: Vec<MemberPair>,
    /// For each member, sorted by ID, the time up to which it has every member's data, in Unix milliseconds.
    pub complete_until_ms: Vec<(NodeId, Option<u64>)>,
}

impl ConvergenceReport {
    /// Builds the report from states that are sorted by member.
    ///
    /// `root_matched_at_ms` returns the time at which a member was last verified to have the local node's
    /// Merkle root, or `None` if the roots differ.
    pub fn from_states(
        states: &[(NodeId, MemberSyncState)],
        root_matched_at_ms: impl Fn(NodeId) -> Option<u64>,
    ) -> Self {
        let known_time = |time_ms: u64| (time_ms > 0).then_some(time_ms);
        if states.len() > PAIRWISE_MEMBERS_MAX {
            // `None` is less than any time.
            let all_matched_at_ms =
                states.iter().map(|(member, _)| root_matched_at_ms(*member)).min().flatten();
            let complete_until_ms = (states.iter())
                .map(|(member, state)| (*member, known_time(state.complete_until_ms).max(all_matched_at_ms)))
                .collect();
            return Self { pairs: Vec::new(), complete_until_ms };
        }
        // Both members record the sync, but one of their rows may be outdated, so take the later time.
        let last_synced = |(first, first_state): &(NodeId, MemberSyncState),
                           (second, second_state): &(NodeId, MemberSyncState)| {
            // If both members have the local node's root, they are also in sync with each other. `None` is
            // less than any time, so the minimum is `None` unless both roots match.
            let inferred_sync_ms = root_matched_at_ms(*first).min(root_matched_at_ms(*second));
            first_state.sync_times.get(*second).max(second_state.sync_times.get(*first)).max(inferred_sync_ms)
        };
        // A member has all data up to the oldest of its last syncs with the other members. If its published
        // `complete_until_ms` is later, that time applies instead.
        let complete_until = |member: &(NodeId, MemberSyncState)| {
            let others = states.iter().filter(|other| other.0 != member.0);
            let oldest_sync_ms = others
                .map(|other| last_synced(member, other).unwrap_or(0).max(member.1.complete_until_ms))
                .min();
            (member.0, oldest_sync_ms.and_then(known_time))
        };
        let pairs_with_later_members = |(index, first): (usize, &(NodeId, MemberSyncState))| {
            let others = states.iter().skip(index + 1);
            let pair = |second: &(NodeId, MemberSyncState)| MemberPair {
                first: first.0,
                second: second.0,
                synced_ms: last_synced(first, second),
            };
            others.map(pair).collect::<Vec<_>>()
        };
        Self {
            pairs: states.iter().enumerate().flat_map(pairs_with_later_members).collect(),
            complete_until_ms: states.iter().map(complete_until).collect(),
        }
    }

    /// Returns the time up to which every member has every member's data. Returns `None` if that is unknown
    /// for any member, or if there are fewer than two members.
    pub fn converged_ms(&self) -> Option<u64> {
        if self.complete_until_ms.len() < 2 {
            return None;
        }
        // `None` is less than any time.
        self.complete_until_ms.iter().map(|(_, time_ms)| *time_ms).min().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{Addition, Membership};

    fn membership(member_count: u64) -> Membership {
        let mut membership = Membership::default();
        for n in 1..=member_count {
            let addition =
                Addition { added_at: Hlc::new(n, 0), introducer: NodeId(1), name: format!("n{n}") };
            membership.add(NodeId(n), addition).unwrap();
        }
        membership
    }

    fn sync_times(times: &[(u64, u64)]) -> SyncTimes {
        SyncTimes::new(times.iter().map(|(member, time_ms)| (NodeId(*member), *time_ms)))
    }

    #[test]
    fn packing_rounds_sync_times_down_to_seconds() {
        let published_at = Hlc::new(500_000, 3);
        for member_count in [4, 50, 51] {
            let membership = membership(member_count);
            let ids: Vec<NodeId> = membership.members().collect();
            let member_numbering = MemberNumbering { members: &ids, version: membership.member_set_hash() };
            // The row has a future time, a recent time and an old time. It has no time for the remaining
            // members.
            let original = sync_times(&[(1, 500_900), (3, 499_999), (4, 1)]);
            let packed = original.pack(member_numbering, NodeId(2), published_at);
            let unpacked = SyncTimes::unpack(member_numbering, NodeId(2), published_at, &packed).unwrap();
            if member_count > PAIRWISE_MEMBERS_MAX as u64 {
                assert_eq!((packed, unpacked), (Vec::new(), SyncTimes::default()), "{member_count} members");
                continue;
            }
            assert_eq!(unpacked, sync_times(&[(1, 500_000), (3, 499_000), (4, 0)]), "{member_count} members");
            // A node that relays the row packs it again, which must give the same encoding.
            assert_eq!(unpacked.pack(member_numbering, NodeId(2), published_at), packed);
            assert_eq!(SyncTimes::unpack(member_numbering, NodeId(2), published_at, &packed[1..]), None);
            assert_eq!(
                SyncTimes::unpack(member_numbering, NodeId(2), published_at, &[vec![1], packed].concat()),
                None
            );
        }
    }

    /// A member's ID, its sync times, and its `complete_until_ms`.
    type StateSpec<'a> = (u64, &'a [(u64, u64)], u64);

    fn build_report(states: &[StateSpec<'_>]) -> ConvergenceReport {
        let to_state = |(member, times, complete_until_ms): &StateSpec<'_>| {
            (
                NodeId(*member),
                MemberSyncState { sync_times: sync_times(times), complete_until_ms: *complete_until_ms },
            )
        };
        ConvergenceReport::from_states(&states.iter().map(to_state).collect::<Vec<_>>(), |_| None)
    }

    #[test]
    fn pair_sync_time_is_latest_that_either_member_reports() {
        let report = build_report(&[(1, &[(2, 70), (3, 50)], 10), (2, &[(1, 60)], 40), (3, &[(1, 55)], 0)]);
        let pairs: Vec<_> =
            report.pairs.iter().map(|pair| (pair.first.0, pair.second.0, pair.synced_ms)).collect();
        assert_eq!(pairs, [(1, 2, Some(70)), (1, 3, Some(55)), (2, 3, None)]);
        // Member 2 never synced with member 3, but reports that it has everything up to 40. Member 3 reports
        // nothing and has only synced with member 1.
        let complete_until: Vec<_> = report.complete_until_ms.iter().map(|(_, time_ms)| *time_ms).collect();
        assert_eq!(complete_until, [Some(55), Some(40), None]);
        assert_eq!(report.converged_ms(), None, "member 3 may lack data of member 2");
        let all_synced = build_report(&[(1, &[(2, 70), (3, 50)], 0), (2, &[(3, 45)], 0), (3, &[], 0)]);
        assert_eq!(all_synced.converged_ms(), Some(45));
        assert_eq!(
            build_report(&[(1, &[], 9)]).converged_ms(),
            None,
            "a single member has no peer to converge with"
        );
    }

    #[test]
    fn large_cluster_report_uses_only_complete_until_times() {
        let states: Vec<(NodeId, MemberSyncState)> = (1..=51)
            .map(|n| {
                (NodeId(n), MemberSyncState { sync_times: SyncTimes::default(), complete_until_ms: 100 + n })
            })
            .collect();
        let report = ConvergenceReport::from_states(&states, |_| None);
        assert!(report.pairs.is_empty());
        assert_eq!(report.converged_ms(), Some(101));
    }
}
