//! Tests of summary vectors, publications, the watermark, the expiry horizon and the detection of restored
//! disks.
//!
//! Times in these tests are in seconds. The parent module defines the terms in full. In short:
//!
//! * A *summary vector* has one time, or *component*, per member: the time up to which a node has that
//!   member's data. Members gossip extracts of their vectors, called *publications*.
//! * The *watermark* is the time up to which every member has every write. It is the smallest component in
//!   any member's vector, rounded down to 10 seconds. The *blocker* is the member that holds it back.
//! * The *horizon* is the time up to which expired values are removed.
//! * A *reconfiguration* is a membership change, a restart or a loss of records.
//! * A node is *behind* if it may lack data from before the watermark. `lags_watermark` checks for this.
//! * A node that has just started is *unvalidated*, because its disk may be a restored backup. Until a peer
//!   confirms that no data is missing, the node claims to have its own writes only up to
//!   `cap_while_unvalidated`.
//!
//! Names such as `Rule::TwoMemberHorizon` refer to the safety rules in `crate::rules`.

use std::time::Duration;

use bytes::Bytes;
use model::{Context, Dot, Entry, EntrySummary, Expiry, Hlc, Sibling, WriterId};
use proptest::prelude::*;

use super::*;
use crate::membership::{Addition, Membership, MembershipVersion, Removal};

mod filtering;
mod random;

// Values for the `validates_disk` argument of `handle_session_completed`. Only a session with a validated
// peer validates this node's disk.
const VALIDATED_PEER: bool = true;
const UNVALIDATED_PEER: bool = false;

fn id(n: u64) -> NodeId {
    NodeId(n)
}

fn at(seconds: u64) -> Hlc {
    Hlc::new(seconds * 1_000, 0)
}

fn dot(seconds: u64, writer: u64) -> Dot {
    Dot { hlc: at(seconds), writer: WriterId(writer) }
}

fn membership(member_count: u64) -> Membership {
    let mut membership = Membership::default();
    for n in 1..=member_count {
        let addition = Addition { added_at: Hlc::new(n, 0), introducer: id(1), name: format!("n{n}") };
        membership.add(id(n), addition).unwrap();
    }
    membership
}

/// Builds a vector from pairs of a member and a time in seconds.
fn vector(components: &[(u64, u64)]) -> SummaryVector {
    components.iter().map(|(member, seconds)| (id(*member), at(*seconds))).collect()
}

/// The inputs from which a member builds its publication.
#[derive(Clone)]
struct Member {
    state: PublisherState,
    vector: SummaryVector,
}

/// Builds a member from the time of its last reconfiguration and the components of its vector.
fn member(membership: &Membership, reconfigured_at: u64, components: &[(u64, u64)]) -> Member {
    let state = PublisherState {
        membership_version: membership.member_set_hash(),
        reconfigured_at: at(reconfigured_at),
        unvalidated: false,
    };
    Member { state, vector: vector(components) }
}

/// Returns the members' publications after two rounds of publishing. The second round lets each member see
/// the reconfiguration times of all others.
fn publication_table(members: &[(u64, Member)]) -> PublicationTable {
    let mut previous = PublicationTable::default();
    for _ in 0..2 {
        let mut table = PublicationTable::default();
        for (n, Member { state, vector }) in members {
            table.insert(id(*n), Publication::new(id(*n), *state, vector, &previous), id(*n));
        }
        previous = table;
    }
    previous
}

/// Builds an entry with the given siblings. Its context also covers the dots in `superseded`.
fn entry(siblings: &[Dot], superseded: &[Dot]) -> Entry {
    let mut context = Context::default();
    siblings.iter().chain(superseded).for_each(|dot| context.insert(*dot));
    let mut values: Vec<Sibling> = siblings
        .iter()
        .map(|dot| Sibling::new(*dot, Bytes::from(format!("{dot}")), None, Expiry::NEVER))
        .collect();
    values.sort_by_key(Sibling::dot);
    Entry::from_parts(context, values, Expiry::NEVER).unwrap()
}

fn full_delta(entry: &Entry) -> model::Delta {
    entry.to_complete_delta_for(&EntrySummary::default())
}

#[test]
fn times_round_down_to_ten_second_steps() {
    assert_eq!(floor_to_step(Hlc::new(29_999, 7)), at(20));
    assert_eq!(floor_to_step(at(30)), at(30));
    assert_eq!(floor_to_step(Hlc::new(9_999, u16::MAX)), Hlc::ZERO);
}

#[test]
fn components_start_when_member_is_added_and_never_decrease() {
    let membership = membership(3);
    let mut local_vector = SummaryVector::default();
    assert_eq!(
        local_vector.effective_component(id(3), &membership),
        Hlc::new(3, 0),
        "a new member's component starts at its join time"
    );
    local_vector.merge(&vector(&[(1, 50), (2, 60), (9, 70)]), &membership);
    local_vector.merge(&vector(&[(1, 40), (2, 65)]), &membership);
    assert_eq!(
        (local_vector.get(id(1)), local_vector.get(id(2)), local_vector.get(id(9))),
        (at(50), at(65), Hlc::ZERO)
    );
    let full_vector = local_vector.expand_to_all_members(id(1), at(99), &membership);
    assert_eq!(
        full_vector.iter().map(|(_, time)| time).collect::<Vec<_>>(),
        [at(99), at(65), Hlc::new(3, 0)]
    );
    assert_eq!(full_vector.min_component(), Hlc::new(3, 0));
}

/// A component defaults to the time at which its member was added. That time can still decrease: another
/// member may have added the same node earlier, and the earlier addition wins when memberships merge. A
/// stored component would not decrease with it, so a vector merge must not store the default.
#[test]
fn merge_does_not_store_default_components() {
    let mut membership = membership(2);
    let addition = |seconds| Addition { added_at: at(seconds), introducer: id(1), name: "n3".into() };
    membership.add(id(3), addition(30)).unwrap();
    let remote_vector = SummaryVector::default().expand_to_all_members(id(2), at(40), &membership);
    assert_eq!(remote_vector.get(id(3)), at(30), "the component starts at the join time");
    let mut local_vector = SummaryVector::default();
    local_vector.merge(&remote_vector, &membership);
    assert_eq!((local_vector.get(id(2)), local_vector.get(id(3))), (at(40), Hlc::ZERO));
    local_vector.merge(&vector(&[(3, 31)]), &membership);
    assert_eq!(local_vector.get(id(3)), at(31));
}

#[test]
fn table_keeps_only_the_latest_publication_of_each_member() {
    let membership = membership(2);
    let mut table = PublicationTable::default();
    let mut insert = |reconfigured_at, components: &[(u64, u64)]| {
        let Member { state, vector } = member(&membership, reconfigured_at, components);
        let publication = Publication::new(id(1), state, &vector, &table);
        table.insert(id(1), publication, id(1))
    };
    assert!(insert(10, &[(1, 20), (2, 5)]));
    assert!(!insert(10, &[(1, 20), (2, 9)]));
    assert!(insert(30, &[(1, 40), (2, 5)]));
    assert_eq!(table.get(id(1)).unwrap().reconfigured_at, at(30));
}

fn member_ids(membership: &Membership) -> Vec<NodeId> {
    membership.members().collect()
}

#[test]
fn publication_round_trips_only_under_same_membership() {
    let (three_members, four_members) = (membership(3), membership(4));
    let (ids, four_member_ids) = (member_ids(&three_members), member_ids(&four_members));
    let member_numbering = MemberNumbering { members: &ids, version: three_members.member_set_hash() };
    let four_member_numbering =
        MemberNumbering { members: &four_member_ids, version: four_members.member_set_hash() };
    let publisher = Member {
        state: PublisherState { unvalidated: true, ..member(&three_members, 35, &[]).state },
        ..member(&three_members, 35, &[(1, 30), (2, 40), (3, 1)])
    };
    let publication = Publication {
        reconfiguration_times_hash: ReconfigurationHash::from_times([]),
        ..Publication::new(id(2), publisher.state, &publisher.vector, &PublicationTable::default())
    };
    assert_eq!(
        (publication.published_at, publication.min_component, publication.min_member),
        (at(40), at(1), id(3))
    );
    // Packed times are relative to `base`.
    for base in [at(40), at(1_000), Hlc::ZERO] {
        let packed = PackedPublication::pack(member_numbering, base, id(2), &publication).unwrap();
        assert_eq!(packed.unpack(member_numbering, base), Some((id(2), publication.clone())));
    }
    assert_eq!(PackedPublication::pack(four_member_numbering, at(40), id(2), &publication), None);
    assert_eq!(PackedPublication::pack(member_numbering, at(40), id(9), &publication), None, "not a member");
    // Unpacking rejects a member index that is out of range, and times that are later than the publication
    // itself.
    let packed = PackedPublication::pack(
        four_member_numbering,
        at(40),
        id(4),
        &Publication { membership_version: four_members.member_set_hash(), ..publication.clone() },
    )
    .unwrap();
    assert_eq!(packed.unpack(member_numbering, at(40)), None);
    for invalid in [
        Publication { reconfigured_at: at(45), ..publication.clone() },
        Publication { min_component: at(45), ..publication.clone() },
    ] {
        assert_eq!(
            PackedPublication::pack(member_numbering, at(40), id(2), &invalid)
                .unwrap()
                .unpack(member_numbering, at(40)),
            None
        );
    }
    let vector = vector(&[(1, 30), (2, 40), (3, 1_000_000)]);
    let packed = PackedVector::pack(member_numbering, at(40), &vector);
    assert_eq!(packed.unpack(member_numbering, at(40)), Some(vector));
    assert_eq!(packed.unpack(four_member_numbering, at(40)), None);
}

/// If there are more new publications than the limit, a peer gets the newest ones and a sample of the rest.
#[test]
fn peer_gets_newest_publications_first_and_eventually_all() {
    let membership = membership(30);
    let mut table = PublicationTable::default();
    let publish = |table: &mut PublicationTable, publisher: u64, now: u64, source: u64| {
        let Member { state, vector } = member(&membership, 1, &[(publisher, now)]);
        assert!(table.insert(
            id(publisher),
            Publication::new(id(publisher), state, &vector, &PublicationTable::default()),
            id(source)
        ));
    };
    // Member 1 relays the publications of the odd-numbered members.
    (1..=30).for_each(|publisher| publish(&mut table, publisher, 10, publisher % 2));
    // Returns the selected publishers, and whether the selection includes everything unsent. Peer 99 has
    // neither made nor relayed any publication.
    let updates_for = |table: &PublicationTable, sent_seq, peer, limit, sample_start| {
        let (updates, is_complete) = table.updates_for_peer(sent_seq, id(peer), limit, id(sample_start));
        (updates.into_iter().map(|(publisher, _)| publisher.0).collect::<Vec<_>>(), is_complete)
    };
    let (updates, is_complete) = updates_for(&table, 0, 99, 30, 1);
    assert_eq!((updates.len(), updates.first(), is_complete), (30, Some(&30), true), "newest first");
    assert_eq!(
        updates_for(&table, 0, 1, 30, 1).0.len(),
        15,
        "excludes publications that the peer made or relayed"
    );
    assert_eq!(updates_for(&table, table.last_seq(), 99, 30, 1), (Vec::new(), true));
    let sent_seq = table.last_seq();
    publish(&mut table, 7, 20, 7);
    assert_eq!(updates_for(&table, sent_seq, 99, 30, 1), (vec![7], true));
    assert_eq!(updates_for(&table, 0, 99, 6, 28), (vec![7, 30, 29, 28, 1, 2], false));
    let mut received: std::collections::BTreeSet<u64> = std::collections::BTreeSet::new();
    (1..=30).for_each(|sample_start| received.extend(updates_for(&table, 0, 99, 6, sample_start).0));
    assert_eq!(received.len(), 30, "every member is eventually included");
}

#[test]
fn watermark_is_minimum_of_all_components() {
    let membership = membership(3);
    let members = [
        (1, member(&membership, 5, &[(1, 95), (2, 80), (3, 70)])),
        (2, member(&membership, 6, &[(1, 90), (2, 91), (3, 66)])),
        (3, member(&membership, 7, &[(1, 71), (2, 72), (3, 99)])),
    ];
    let local_vector = SummaryVector::default();
    let result = compute_watermark(
        &membership,
        membership.member_set_hash(),
        &publication_table(&members),
        &local_vector,
    );
    assert_eq!(result.watermark, Some(at(60)));
    assert_eq!(
        result.blocker,
        Some(WatermarkBlocker { member: id(2), stuck_at: at(66) }),
        "member 2 has not synced with member 3 since 66"
    );
    let result_without_member_3 = compute_watermark(
        &membership,
        membership.member_set_hash(),
        &publication_table(&members[..2]),
        &vector(&[(3, 66)]),
    );
    assert_eq!(
        result_without_member_3,
        WatermarkResult {
            watermark: None,
            watermark_ignoring_resync_rule: None,
            blocker: Some(WatermarkBlocker { member: id(3), stuck_at: at(66) })
        }
    );
}

/// Member 2 has the smallest component, but member 3 stopped publishing long before the others.
#[test]
fn down_member_is_reported_as_blocker() {
    let membership = membership(3);
    let members = [
        (1, member(&membership, 5, &[(1, 950), (2, 940), (3, 70)])),
        (2, member(&membership, 6, &[(1, 940), (2, 950), (3, 66)])),
        (3, member(&membership, 7, &[(1, 71), (2, 72), (3, 73)])),
    ];
    let result = compute_watermark(
        &membership,
        membership.member_set_hash(),
        &publication_table(&members),
        &SummaryVector::default(),
    );
    assert_eq!(result.blocker.unwrap().member, id(3));
    assert_eq!(result.watermark, Some(at(60)));
}

/// A publication with a different membership version is ignored, however recent it is
/// (`Rule::MembershipVersionIsHash`).
#[test]
fn watermark_requires_publications_under_same_membership() {
    let (two_members, three_members) = (membership(2), membership(3));
    let mixed_version_members = [
        (1, member(&three_members, 5, &[(1, 95), (2, 80), (3, 70)])),
        (2, member(&two_members, 6, &[(1, 90), (2, 91)])),
        (3, member(&three_members, 7, &[(1, 71), (2, 72), (3, 99)])),
    ];
    let result = compute_watermark(
        &three_members,
        three_members.member_set_hash(),
        &publication_table(&mixed_version_members),
        &SummaryVector::default(),
    );
    assert_eq!((result.watermark, result.blocker.unwrap().member), (None, id(2)));
    assert_eq!(
        compute_watermark(
            &two_members,
            two_members.member_set_hash(),
            &publication_table(&mixed_version_members),
            &SummaryVector::default()
        )
        .watermark,
        None
    );
}

/// Member 3 was removed, and its last delete may have reached only member 2. Member 1 learned of the removal
/// at 70, and member 2 at 75. So the watermark is valid only once member 1 has what member 2 had at 75, and
/// member 2 has what member 1 had at 70 (`Rule::ResyncAfterReconfiguration`).
#[test]
fn watermark_requires_full_sync_after_reconfiguration() {
    let mut membership = membership(3);
    membership.remove(id(3), Removal { removed_at: at(65), removed_by: id(1) }).unwrap();
    let mut members = [
        (1, member(&membership, 70, &[(1, 95), (2, 74)])),
        (2, member(&membership, 75, &[(1, 90), (2, 91)])),
    ];
    assert_eq!(
        compute_watermark(
            &membership,
            membership.member_set_hash(),
            &publication_table(&members),
            &SummaryVector::default()
        )
        .watermark,
        None
    );
    members[0].1.vector = vector(&[(1, 95), (2, 75)]);
    assert_eq!(
        compute_watermark(
            &membership,
            membership.member_set_hash(),
            &publication_table(&members),
            &SummaryVector::default()
        )
        .watermark,
        Some(at(70))
    );
}

/// Member 3 restarts at 90, and member 1 has member 3's data only up to 85. The clock of member 2 is fast, so
/// member 1's component for member 2 is far above 90. This high component does not count as a sync after
/// member 3's restart, because only times from the same clock are compared
/// (`Rule::RestartIsReconfiguration`).
#[test]
fn fast_clock_does_not_hide_another_members_restart() {
    let membership = membership(3);
    let mut members = [
        (1, member(&membership, 5, &[(1, 100), (2, 1_140), (3, 85)])),
        (2, member(&membership, 1_000, &[(1, 100), (2, 1_150), (3, 100)])),
        (3, member(&membership, 90, &[(1, 100), (2, 1_140), (3, 100)])),
    ];
    assert_eq!(
        compute_watermark(
            &membership,
            membership.member_set_hash(),
            &publication_table(&members),
            &SummaryVector::default()
        )
        .watermark,
        None
    );
    members[0].1.vector = vector(&[(1, 100), (2, 1_140), (3, 90)]);
    assert_eq!(
        compute_watermark(
            &membership,
            membership.member_set_hash(),
            &publication_table(&members),
            &SummaryVector::default()
        )
        .watermark,
        Some(at(90))
    );
    // Member 2 loses a record at 1,145, which counts as a restart. The others have its data only up to 1,140.
    members[1].1.state.reconfigured_at = at(1_145);
    assert_eq!(
        compute_watermark(
            &membership,
            membership.member_set_hash(),
            &publication_table(&members),
            &SummaryVector::default()
        )
        .watermark,
        None
    );
}

/// With two members, a majority is both of them, so the horizon is the earlier of their times
/// (`Rule::TwoMemberHorizon`).
#[test]
fn horizon_is_latest_time_published_by_majority() {
    let day = 86_400;
    // The second argument is the number of members. The result is rounded down to 10 seconds.
    assert_eq!(majority_time([at(100), at(100 + day), at(99)], 3), Some(at(100)));
    assert_eq!(majority_time([at(100), at(100 + day)], 2), Some(at(100)), "two members use the earlier time");
    assert_eq!(majority_time([at(100 + day)], 2), None);
    assert_eq!(majority_time([at(100), at(90), at(80)], 4), Some(at(80)));
    assert_eq!(majority_time([at(105)], 1), Some(at(100)));
    assert_eq!(majority_time([], 0), None);
}

/// If one of two members is down, no majority can publish. The other member then advances the horizon by the
/// time that has elapsed on its monotonic clock.
#[test]
fn sole_survivor_of_two_members_advances_horizon_by_elapsed_time() {
    let secs = Duration::from_secs;
    let mut survivor = SoleSurvivorHorizon::default();
    // The arguments are whether the peer is down, the monotonic time, and the current horizon.
    assert_eq!(survivor.advance(false, secs(5), at(100)), None);
    assert_eq!(survivor.advance(true, secs(10), at(100)), Some(at(100)));
    assert_eq!(
        survivor.advance(true, secs(41), at(120)),
        Some(at(130)),
        "counts from the horizon at the time the peer went down"
    );
    assert_eq!(survivor.advance(false, secs(50), at(130)), None);
    assert_eq!(survivor.advance(true, secs(60), at(150)), Some(at(150)));
    assert_eq!(SoleSurvivorHorizon::default().advance(true, secs(60), Hlc::ZERO), None);
}

/// Builds a node's state from its watermark, the time of its last publication and its vector.
fn stability_state(watermark: u64, published_at: u64, components: &[(u64, u64)]) -> StabilityState {
    StabilityState {
        watermark: at(watermark),
        published_at: at(published_at),
        vector: vector(components),
        ..StabilityState::default()
    }
}

/// Member 2 is restored from a backup whose last publication was at 355, and starts at 500. It can claim to
/// have its own writes only up to 355 (`Rule::CapOwnComponentUntilValidated`). It is therefore behind once
/// the watermark is 450.
#[test]
fn restored_node_is_behind_once_watermark_passes_its_last_publication() {
    let membership = membership(3);
    let mut restored = stability_state(300, 355, &[(1, 470), (3, 521)]);
    restored.start_incarnation(at(500));
    assert!(!restored.lags_watermark(id(2), &membership));
    restored.published_at = at(500);
    restored.watermark = at(450);
    assert!(restored.lags_watermark(id(2), &membership));
    // The node restarts again before any session completes. Its `cap_while_unvalidated` stays at 355.
    restored.start_incarnation(at(600));
    assert!(restored.lags_watermark(id(2), &membership));
    // The last argument is the time up to which the peer had this node's writes.
    assert_eq!(
        restored.handle_session_completed(id(2), &membership, VALIDATED_PEER, Hlc::ZERO),
        CatchUpOutcome::CaughtUp
    );
    assert_eq!((restored.cap_while_unvalidated, restored.behind_reason), (None, None));
}

/// A node that loses records resets its vector, so its components fall below the watermark
/// (`Rule::DataLossResetsVector`, `Rule::MarkBehindIfBelowWatermark`).
#[test]
fn node_lags_watermark_after_losing_records() {
    let membership = membership(3);
    let mut state = stability_state(450, 500, &[(1, 470), (3, 521)]);
    assert!(!state.lags_watermark(id(2), &membership));
    state.handle_lost_records(Rules::default());
    assert!(state.lost_own_writes && state.lags_watermark(id(2), &membership));
    assert_eq!(
        state.handle_session_completed(id(2), &membership, VALIDATED_PEER, Hlc::ZERO),
        CatchUpOutcome::StillBehind,
        "the node stays behind until it has merged the peer's vector"
    );
    state.vector.merge(&vector(&[(1, 480), (3, 490)]), &membership);
    assert_eq!(
        state.handle_session_completed(id(2), &membership, VALIDATED_PEER, Hlc::ZERO),
        CatchUpOutcome::CaughtUp
    );
}

#[test]
fn sole_member_is_never_behind() {
    let mut state = stability_state(450, 0, &[]);
    state.handle_lost_records(Rules::default());
    assert!(!state.lags_watermark(id(1), &membership(1)));
    assert!(state.lags_watermark(id(1), &membership(2)));
}

/// A member that restarts with its clock set back reuses old timestamps for new writes. Peers must lower
/// their component for that member, or they would claim to have those writes already.
#[test]
fn peer_restart_with_earlier_clock_lowers_its_component() {
    let mut state = StabilityState { watermark: at(60), ..StabilityState::default() };
    state.vector = vector(&[(2, 125), (3, 90)]);
    state.handle_peer_restart(id(2), at(101));
    assert_eq!((state.vector.get(id(2)), state.vector.get(id(3))), (at(101), at(90)));
    state.handle_peer_restart(id(3), at(95));
    assert_eq!(state.vector.get(id(3)), at(90), "a restart at a later time changes nothing");
    state.handle_peer_restart(id(2), at(50));
    assert_eq!(state.vector.get(id(2)), at(60), "the component never drops below the watermark");
    let mut table = PublicationTable::default();
    let publication = |seconds, version_byte| {
        let publisher_state = PublisherState {
            membership_version: MembershipVersion([version_byte; 16]),
            reconfigured_at: at(1),
            unvalidated: false,
        };
        Publication::new(id(2), publisher_state, &vector(&[(2, seconds)]), &PublicationTable::default())
    };
    assert!(
        table.insert(id(2), publication(125, 1), id(2)) && !table.insert(id(2), publication(101, 1), id(2))
    );
    assert!(
        table.insert(id(2), publication(101, 2), id(2)),
        "an earlier time is accepted under a new membership"
    );
}

/// Two nodes that may both be restored backups cannot validate each other. A session between them only raises
/// this node's `cap_while_unvalidated`. The new limit is the time up to which the peer had this node's
/// writes.
#[test]
fn unvalidated_peer_does_not_validate_disk() {
    let membership = membership(3);
    let mut restored = stability_state(300, 355, &[(1, 470), (3, 521)]);
    restored.start_incarnation(at(500));
    // The node started as the only member. Only validation may clear this field.
    restored.sole_member_since = Some(at(500));
    restored.watermark = at(450);
    assert!(restored.lags_watermark(id(2), &membership));
    assert_eq!(
        restored.handle_session_completed(id(2), &membership, UNVALIDATED_PEER, at(400)),
        CatchUpOutcome::StillBehind
    );
    assert_eq!(
        (restored.cap_while_unvalidated, restored.behind_reason),
        (Some(at(400)), Some(BehindReason::Restored))
    );
    assert_eq!(
        restored.handle_session_completed(id(2), &membership, UNVALIDATED_PEER, at(450)),
        CatchUpOutcome::CaughtUp,
        "the peer had everything up to the watermark"
    );
    assert_eq!(
        (restored.cap_while_unvalidated, restored.sole_member_since, restored.behind_reason),
        (Some(at(450)), Some(at(500)), None)
    );
    restored.watermark = at(460);
    assert!(restored.lags_watermark(id(2), &membership), "the node lags again if the watermark rises");
    assert_eq!(
        restored.handle_session_completed(id(2), &membership, VALIDATED_PEER, at(465)),
        CatchUpOutcome::CaughtUp
    );
    assert_eq!(
        (restored.cap_while_unvalidated, restored.sole_member_since, restored.published_at),
        (None, None, at(460))
    );
}

/// A restored node lacks the writes that it made after the backup, so it must not claim them.
#[test]
fn unvalidated_node_claims_only_writes_on_its_disk() {
    let mut restored = stability_state(300, 355, &[(1, 470), (3, 521)]);
    assert_eq!(restored.own_component_at(at(600)), at(600));
    restored.start_incarnation(at(500));
    restored.published_at = at(600);
    assert_eq!((restored.own_component_at(at(600)), restored.own_component_at(at(350))), (at(355), at(350)));
    assert_eq!(
        restored.handle_session_completed(id(2), &membership(3), UNVALIDATED_PEER, at(420)),
        CatchUpOutcome::CaughtUp
    );
    assert_eq!(
        restored.own_component_at(at(600)),
        at(420),
        "the session restored this node's writes up to the peer's component"
    );
    restored.mark_validated();
    assert_eq!(restored.own_component_at(at(600)), at(600));
}

/// A restored node recovers its own writes up to 320 from a peer. The session raises `published_at` (the time
/// of the node's last publication) only to the watermark, 300. A restored node's clock is only guaranteed to
/// be above the watermark. If it is slow, a new write can get a timestamp between 300 and 320, so the node
/// must not claim that its writes up to 320 are complete.
#[test]
fn session_raises_published_at_no_higher_than_watermark() {
    let mut restored = stability_state(300, 200, &[(1, 470), (3, 521)]);
    restored.start_incarnation(at(500));
    assert_eq!(
        restored.handle_session_completed(id(2), &membership(3), UNVALIDATED_PEER, at(320)),
        CatchUpOutcome::CaughtUp
    );
    assert_eq!((restored.published_at, restored.own_component_at(restored.published_at)), (at(300), at(300)));
}

proptest! {
    /// Without reconfigurations, the watermark never decreases. In each step, one member syncs with a random
    /// peer, advances its clock and publishes.
    #[test]
    fn watermark_never_decreases(steps in prop::collection::vec((0..3_u64, 0..3_u64, 0..60_u64), 1..80)) {
        let membership = membership(3);
        let initial_vector = vector(&[(1, 1), (2, 1), (3, 1)]);
        let mut vectors = [initial_vector.clone(), initial_vector.clone(), initial_vector];
        let mut table = PublicationTable::default();
        let mut previous_watermark = Hlc::ZERO;
        for (publisher, sync_peer, seconds) in steps {
            let own_component = vectors[publisher as usize].get(id(publisher + 1));
            let peer_own_component = vectors[sync_peer as usize].get(id(sync_peer + 1));
            vectors[publisher as usize].raise(id(sync_peer + 1), peer_own_component);
            let published_at =
                Hlc::new(own_component.millis() + seconds * 1_000, 0).max(own_component.next().unwrap());
            vectors[publisher as usize].raise(id(publisher + 1), published_at);
            let vector = vectors[publisher as usize].clone();
            let publisher_state = PublisherState {
                membership_version: membership.member_set_hash(),
                reconfigured_at: Hlc::ZERO,
                unvalidated: false,
            };
            let publication = Publication::new(id(publisher + 1), publisher_state, &vector, &table);
            table.insert(id(publisher + 1), publication, id(publisher + 1));
            let version = membership.member_set_hash();
            let result = compute_watermark(&membership, version, &table, &SummaryVector::default());
            if let Some(watermark) = result.watermark {
                prop_assert!(watermark >= previous_watermark);
                prop_assert!(table.iter().all(|(_, publication)| watermark <= publication.min_component));
                previous_watermark = watermark;
            }
        }
    }

    #[test]
    fn vector_merge_is_order_independent(
        parts in prop::collection::vec(prop::collection::vec((1..5_u64, 1..100_u64), 0..6), 0..5),
    ) {
        let membership = membership(4);
        let vectors: Vec<SummaryVector> = parts.iter().map(|part| {
            let mut vector = SummaryVector::default();
            for (member, seconds) in part {
                vector.raise(id(*member), at(*seconds));
            }
            vector
        }).collect();
        let (mut forward, mut backward) = (SummaryVector::default(), SummaryVector::default());
        vectors.iter().for_each(|vector| forward.merge(vector, &membership));
        vectors.iter().rev().for_each(|vector| backward.merge(vector, &membership));
        prop_assert_eq!(&forward, &backward);
        backward.merge(&forward, &membership);
        prop_assert_eq!(forward, backward);
    }
}
