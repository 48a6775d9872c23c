use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use model::{Dot, Expiry, NodeId};
use proptest::prelude::*;
use test_support::golden::GoldenFile;

use super::*;
use crate::membership::{Addition, ContactRecord, Membership, Removal};
use crate::rules::Rules;

const VOTER: NodeId = NodeId(1);
const STARTED_AT: Hlc = Hlc::new(9_000, 0);

fn key(number: u8) -> Key {
    Key::new(vec![b'k', number]).unwrap()
}

fn slot(millis: u64) -> Slot {
    let ballot = Hlc::new(millis, 0);
    let mut entry = Entry::default();
    entry.record_write(Dot::mark(ballot), Expiry::NEVER);
    Slot { promised: ballot, accepted: Some(Proposal { ballot, entry }) }
}

fn save(slots: &mut Slots, rows: &mut BTreeMap<u64, Bytes>) {
    let changes = slots.take_changes();
    rows.extend(changes.written);
    rows.retain(|number, _| !changes.removed.contains(number));
}

fn load(voter: NodeId, rows: &BTreeMap<u64, Bytes>) -> Slots {
    let mut slots = Slots::new(voter);
    slots.load(rows.clone().into_iter().collect(), STARTED_AT, Duration::ZERO);
    slots
}

fn one_row() -> BTreeMap<u64, Bytes> {
    let mut slots = Slots::new(VOTER);
    slots.set(&key(1), slot(1_000), Duration::ZERO);
    let mut rows = BTreeMap::new();
    save(&mut slots, &mut rows);
    rows
}

#[test]
fn encoding_of_slots_is_stable() {
    let mut golden = GoldenFile::parse(include_str!("../../../../tests/frozen/slots.txt"));
    golden.check_round_trip("slot", &slot(1_000), &one_row()[&1], |bytes| {
        load(VOTER, &[(1, Bytes::copy_from_slice(bytes))].into()).get(&key(1)).cloned().ok_or("no slot")
    });
    let mut slots = Slots::new(VOTER);
    slots.record_loss(Some(Hlc::new(7, 0)));
    golden.check_round_trip("loss", &Hlc::new(7, 0), &slots.take_changes().written[0].1, |bytes| {
        load(VOTER, &[(0, Bytes::copy_from_slice(bytes))].into()).lost_votes_at().ok_or("no loss")
    });
    golden.finish();
}

#[test]
fn any_damaged_byte_counts_as_a_loss_of_votes_that_outlasts_the_row() {
    let row = one_row()[&1].to_vec();
    for index in 0..row.len() {
        let mut damaged = row.clone();
        damaged[index] ^= 1;
        let mut rows = [(1, damaged.into())].into();
        save(&mut load(VOTER, &rows), &mut rows);
        let slots = load(VOTER, &rows);
        assert_eq!((slots.is_empty(), slots.lost_votes_at()), (true, Some(STARTED_AT)));
    }
}

/// A disk may keep a removal and lose the write before it.
#[test]
fn row_is_not_removed_with_the_write_that_replaces_it() {
    let mut slots = load(VOTER, &one_row());
    slots.set(&key(1), slot(2_000), Duration::ZERO);
    let changes = slots.take_writes();
    assert_eq!((changes.written.len(), changes.removed), (1, vec![]));
    assert_eq!(slots.take_obsolete_rows(), [1]);
}

#[test]
fn new_identity_inherits_no_votes() {
    let mut rows = one_row();
    let mut slots = load(NodeId(2), &rows);
    save(&mut slots, &mut rows);
    assert!(slots.is_empty() && slots.lost_votes_at().is_none() && rows.is_empty());
}

fn add(membership: &mut Membership, id: u64, added_at: Hlc) {
    let addition = Addition { name: format!("n{id}"), introducer: VOTER, added_at };
    membership.add(NodeId(id), addition).unwrap();
}

fn quorums(membership: &Membership, watermark: Hlc) -> Vec<Vec<NodeId>> {
    let electorate = Electorate::new(membership, &Membership::default(), watermark, Rules::default());
    let members: Vec<NodeId> = membership.members().collect();
    let subset = |bits: usize| {
        Vec::from_iter(
            members.iter().enumerate().filter(|(index, _)| bits >> index & 1 == 1).map(|(_, id)| *id),
        )
    };
    let is_quorum = |ids: &Vec<NodeId>| {
        electorate.is_quorum(&Vec::from_iter(ids.iter().map(|&id| Voter { id, may_have_lost_votes: false })))
    };
    (0..1 << members.len()).map(subset).filter(is_quorum).collect()
}

#[test]
fn quorums_overlap_while_each_side_of_a_partition_changes_its_members() {
    let watermark = Hlc::new(10, 0);
    let later = Hlc::new(20, 0);
    for size in 3..=5 {
        let contact = ContactRecord { stamp: Hlc::new(1, 0), gossip: "n1:1".into(), http: "n1:2".into() };
        let mut established = Membership::with_founder(VOTER, "n1", contact).unwrap();
        (2..=size).for_each(|id| add(&mut established, id, Hlc::new(1, 0)));
        let side = |first_id: u64, join_count: u64, removed: Option<u64>| {
            let mut membership = established.clone();
            (first_id..first_id + join_count).for_each(|id| add(&mut membership, id, later));
            if let Some(id) = removed {
                membership.remove(NodeId(id), Removal { removed_at: later, removed_by: VOTER }).unwrap();
            }
            quorums(&membership, watermark)
        };
        for join_count in 0..=3 {
            for left in side(10, join_count, Some(2)).into_iter().chain(side(10, join_count, None)) {
                for right in side(20, 2, None) {
                    assert!(left.iter().any(|id| right.contains(id)), "{left:?} and {right:?}");
                }
            }
        }
    }
}

/// Returns the membership of a node that knows of the first `synchronized_count` additions, of those in `known`, and of all that
/// their introducers knew. Node `n` was added at time `n + 1` by `introducers[n]`.
fn view(introducers: &[usize], synchronized_count: usize, known: u8) -> Membership {
    let mut ids = BTreeSet::from_iter(
        (0..introducers.len()).filter(|id| *id < synchronized_count || known >> id & 1 == 1),
    );
    for id in (0..introducers.len()).rev() {
        if ids.contains(&id) {
            ids.extend(
                (0..id).filter(|earlier| [*earlier, introducers[*earlier]].contains(&introducers[id])),
            );
        }
    }
    let mut membership = Membership::default();
    for id in ids {
        let (introducer, added_at) = (NodeId(introducers[id] as u64), Hlc::new(id as u64 + 1, 0));
        membership.add(NodeId(id as u64), Addition { name: format!("n{id}"), introducer, added_at }).unwrap();
    }
    membership
}

#[test]
fn any_two_of_the_first_three_members_are_a_quorum_before_they_have_synchronized() {
    assert_eq!(quorums(&view(&[0, 0, 0], 3, 0), Hlc::ZERO).len(), 4);
}

proptest! {
    /// Each side has its own watermark, which may still be zero, and knows of different later members.
    #[test]
    fn quorums_overlap_while_members_join_faster_than_they_synchronize(
        choices in any::<[u8; 8]>(),
        sides in [(0..6_usize, any::<u8>()), (0..6_usize, any::<u8>())],
    ) {
        let introducers = Vec::from_iter(choices.iter().enumerate().map(|(id, choice)| *choice as usize % id.max(1)));
        let synchronized_count = sides[0].0.max(sides[1].0).max(1);
        let [left, right] = sides.map(|(watermark, known)| {
            quorums(&view(&introducers, synchronized_count, known), Hlc::new(watermark as u64, 0))
        });
        // A founder that is alone does not vote.
        prop_assume!(left.iter().chain(&right).all(|quorum| quorum.len() > 1));
        for (left, right) in left.iter().flat_map(|left| right.iter().map(move |right| (left, right))) {
            prop_assert!(left.iter().any(|id| right.contains(id)), "{left:?} and {right:?}");
        }
    }

    /// A step with the flag sets a slot, and any other removes one.
    #[test]
    fn restart_finds_the_last_version_of_every_slot(steps in prop::collection::vec((0..4_u8, any::<bool>(), any::<bool>()), 0..40)) {
        let mut slots = Slots::new(VOTER);
        let mut rows = BTreeMap::new();
        for (millis, (number, is_set, is_saved)) in (1..).zip(steps) {
            if is_set { slots.set(&key(number), slot(millis), Duration::ZERO) } else { slots.remove(&key(number)) }
            if is_saved {
                save(&mut slots, &mut rows);
                let loaded = load(VOTER, &rows);
                prop_assert!(slots.iter().all(|(key, slot, _)| loaded.get(key) == Some(slot)));
            }
        }
        (0..4).for_each(|number| slots.remove(&key(number)));
        save(&mut slots, &mut rows);
        prop_assert_eq!((rows.len(), slots.bytes()), (0, 0));
    }
}
