//! Tests of the membership, including the algebraic properties of its merge.
//!
//! A *contact* is the record of a member's addresses. A member gives that record a new timestamp whenever it
//! starts a new *incarnation* (one run of the node). An *introducer* is the member that admitted a node.
//!
//! Garbage collection drops the records of removed IDs and keeps only a *cutoff* time. If an ID was added at
//! or before that time but has no record, it counts as removed.

use proptest::prelude::*;

use super::*;

fn at(millis: u64) -> Hlc {
    Hlc::new(millis, 0)
}

fn addition(name: &str, introducer: u64, millis: u64) -> Addition {
    Addition { added_at: at(millis), introducer: NodeId(introducer), name: name.to_owned() }
}

fn contact(host: &str, millis: u64) -> ContactRecord {
    ContactRecord { stamp: at(millis), gossip: format!("{host}:7711"), http: format!("{host}:7710") }
}

fn single_member() -> Membership {
    Membership::with_founder(NodeId(1), "one", contact("a", 10)).unwrap()
}

#[test]
fn removed_id_cannot_rejoin() {
    let mut membership = single_member();
    membership.add(NodeId(2), addition("two", 1, 20)).unwrap();
    membership.set_contact(NodeId(2), contact("b", 21)).unwrap();
    let before = membership.clone();
    membership.remove(NodeId(2), Removal { removed_at: at(30), removed_by: NodeId(1) }).unwrap();
    assert!(!membership.contains(NodeId(2)));
    assert_eq!(membership.contact(NodeId(2)), None);
    assert_eq!(membership.add(NodeId(2), addition("two", 1, 40)), Err(MembershipError::Removed(NodeId(2))));
    assert_eq!(membership.set_contact(NodeId(2), contact("b", 41)), Err(MembershipError::Unknown(NodeId(2))));
    assert_eq!(membership.merge(&before), Ok(MembershipChange::default()));
    assert!(!membership.contains(NodeId(2)));
    assert_eq!(membership.name(NodeId(2)), Some("two"));
    assert_eq!(membership.members().collect::<Vec<_>>(), [NodeId(1)]);
}

#[test]
fn leaving_marker_changes_member_set_hash_and_is_cleared_by_removal() {
    let mut membership = single_member();
    membership.add(NodeId(2), addition("two", 1, 20)).unwrap();
    let before = membership.clone();
    assert!(membership.mark_leaving(NodeId(2), at(30)).unwrap().members_changed);
    assert!(
        membership.is_leaving(NodeId(2))
            && membership.contains(NodeId(2))
            && !membership.is_leaving(NodeId(1))
    );
    assert_ne!(membership.member_set_hash(), before.member_set_hash());
    assert_eq!(membership.mark_leaving(NodeId(2), at(31)), Ok(MembershipChange::default()));
    assert_eq!(membership.mark_leaving(NodeId(9), at(31)), Err(MembershipError::Unknown(NodeId(9))));
    assert!(!membership.merge(&before).unwrap().has_changes(), "the leaving marker survives a merge");
    membership.remove(NodeId(2), Removal { removed_at: at(40), removed_by: NodeId(2) }).unwrap();
    assert!(!membership.is_leaving(NodeId(2)));
    let mut stale_copy = before;
    stale_copy.mark_leaving(NodeId(2), at(30)).unwrap();
    assert!(!membership.merge(&stale_copy).unwrap().has_changes());
    stale_copy.merge(&membership).unwrap();
    assert_eq!(
        (stale_copy.member_set_hash(), stale_copy.is_leaving(NodeId(2))),
        (membership.member_set_hash(), false)
    );
}

#[test]
fn concurrent_additions_produce_different_member_set_hashes() {
    let (mut a, mut b) = (single_member(), single_member());
    a.add(NodeId(4), addition("d", 1, 20)).unwrap();
    b.add(NodeId(5), addition("e", 1, 20)).unwrap();
    assert_ne!(a.member_set_hash(), b.member_set_hash());
    let (old_a, old_b) = (a.clone(), b.clone());
    assert!(a.merge(&old_b).unwrap().members_changed);
    assert!(b.merge(&old_a).unwrap().members_changed);
    assert_eq!(a.member_set_hash(), b.member_set_hash());
    assert_eq!(a.len(), 3);
}

#[test]
fn contact_update_does_not_change_member_set_hash() {
    let mut membership = single_member();
    let member_set_hash = membership.member_set_hash();
    let old_contacts_version = membership.contacts_version();
    assert!(membership.set_contact(NodeId(1), contact("a", 11)).unwrap().contacts_changed);
    assert_eq!(membership.member_set_hash(), member_set_hash);
    assert_ne!(membership.contacts_version(), old_contacts_version);
    let new_contacts_version = membership.contacts_version();
    assert!(!membership.set_contact(NodeId(1), contact("older", 10)).unwrap().has_changes());
    assert_eq!(membership.contacts_version(), new_contacts_version);
}

#[test]
fn new_incarnation_changes_incarnations_version_but_not_member_set_hash() {
    let mut membership = single_member();
    membership.set_contact(NodeId(1), contact("a", 11)).unwrap();
    let (member_set_hash, incarnations_version) =
        (membership.member_set_hash(), membership.incarnations_version());
    assert!(!membership.set_contact(NodeId(1), contact("elsewhere", 11)).unwrap().members_changed);
    membership.set_contact(NodeId(1), contact("a", 12)).unwrap();
    assert_eq!(membership.member_set_hash(), member_set_hash);
    assert_ne!(membership.incarnations_version(), incarnations_version);
}

#[test]
fn duplicate_name_keeps_both_members_and_refers_to_the_older_one() {
    let (mut a, mut b) = (single_member(), single_member());
    a.add(NodeId(9 << 32), addition("web", 1, 30)).unwrap();
    b.add(NodeId(0xabcd_ef01 << 32), addition("web", 1, 20)).unwrap();
    a.merge(&b).unwrap();
    assert_eq!(a.len(), 3);
    assert_eq!(a.by_name("web"), Some(NodeId(0xabcd_ef01 << 32)));
    assert_eq!(a.display_name(NodeId(0xabcd_ef01 << 32)), "web#abcdef01");
    assert_eq!(a.display_name(NodeId(9 << 32)), "web#00000009");
    assert_eq!(a.display_name(NodeId(1)), "one");
    a.remove(NodeId(9 << 32), Removal { removed_at: at(40), removed_by: NodeId(1) }).unwrap();
    assert_eq!(a.display_name(NodeId(0xabcd_ef01 << 32)), "web");
    assert_eq!(a.display_name(NodeId(77)), "000000000000004d");
    assert_eq!(a.by_name("nobody"), None);
}

#[test]
fn validates_names_and_addresses() {
    for good in ["a", "node-1", "A_b.c", &"x".repeat(63)] {
        assert_eq!(check_name(good), Ok(()), "{good}");
    }
    for bad in ["", " ", "a b", "ä", "a/b", "a\n", &"x".repeat(64)] {
        assert!(check_name(bad).is_err(), "{bad}");
    }
    for good in ["127.0.0.1:7711", "node1:1", "[::1]:65535", "a.example.com:80"] {
        assert_eq!(check_address(good), Ok(()), "{good}");
    }
    let long = format!("{}:80", "x".repeat(253));
    for bad in [
        "", "a", ":80", "a:", "a:0", "a:65536", "a:+80", "::1:80", "[::1:80", "[]:80", "a b:80", "a/b:80",
        "a@b:80", &long,
    ] {
        assert!(check_address(bad).is_err(), "{bad}");
    }
    assert_eq!(check_http_address("https://n1.example:7710"), Ok(()));
    assert!(
        check_http_address("https://https://n1:7710").is_err()
            && check_http_address("http://n1:7710").is_err()
    );
}

/// The soft limit is `IDS_MAX`, and the hard limit is `IDS_HARD_MAX`.
#[test]
fn add_enforces_soft_limit_and_merge_enforces_hard_limit() {
    let full_membership = |first_id: u64| {
        let mut membership = single_member();
        for id in first_id..first_id + IDS_MAX as u64 - 1 {
            membership.add(NodeId(id), addition("x", 1, id)).unwrap();
        }
        membership
    };
    let mut membership = full_membership(1_000);
    assert_eq!(membership.add(NodeId(2), addition("x", 1, 1)), Err(MembershipError::Full(IDS_MAX)));
    assert!(membership.add(NodeId(1_000), addition("x", 1, 1)).unwrap().members_changed);
    for part in 2..=4 {
        membership.merge(&full_membership(part * 10_000)).unwrap();
    }
    let before = membership.clone();
    assert_eq!(membership.merge(&full_membership(90_000)), Err(MembershipError::Full(IDS_HARD_MAX)));
    assert_eq!(membership, before);
}

fn encode(membership: &Membership) -> Vec<u8> {
    bincode::serde::encode_to_vec(membership, bincode::config::standard()).unwrap()
}

fn decode(bytes: &[u8]) -> Result<Membership, String> {
    let config = bincode::config::standard().with_limit::<65_536>();
    bincode::serde::decode_from_slice(bytes, config)
        .map(|(membership, _)| membership)
        .map_err(|error| error.to_string())
}

#[test]
fn decode_rejects_invalid_membership() {
    let mut good = single_member();
    good.set_contact(NodeId(1), contact("a", 11)).unwrap();
    assert_eq!(decode(&encode(&good)), Ok(good.clone()));
    let bad_name = Membership { adds: [(NodeId(1), addition("a b", 1, 1))].into(), ..Membership::default() };
    let removal_without_add = Membership {
        removes: [(NodeId(3), Removal { removed_at: at(1), removed_by: NodeId(1) })].into(),
        ..good.clone()
    };
    let contact_without_add = Membership { contacts: [(NodeId(3), contact("a", 1))].into(), ..good.clone() };
    let mut bad_address = good.clone();
    bad_address.contacts.get_mut(&NodeId(1)).unwrap().http = "nowhere".to_owned();
    for bad in [bad_name, removal_without_add, contact_without_add, bad_address] {
        assert!(decode(&encode(&bad)).is_err(), "{bad:?}");
    }
}

#[derive(Clone, Debug)]
enum Change {
    /// The ID, the number in the name, and the time.
    Add(u64, u64, u64),
    /// The ID and the time.
    Remove(u64, u64),
    /// The ID and the time.
    Leave(u64, u64),
    /// The ID, the time, and the number in the host name.
    Contact(u64, u64, u8),
}

fn memberships() -> impl Strategy<Value = Membership> {
    let id = 1..6_u64;
    let change = prop_oneof![
        3 => (id.clone(), 1..4_u64, 1..20_u64).prop_map(|(id, name, t)| Change::Add(id, name, t)),
        1 => (id.clone(), 1..20_u64).prop_map(|(id, t)| Change::Remove(id, t)),
        1 => (id.clone(), 1..20_u64).prop_map(|(id, t)| Change::Leave(id, t)),
        2 => (id, 1..20_u64, any::<u8>()).prop_map(|(id, t, host)| Change::Contact(id, t, host)),
    ];
    prop::collection::vec(change, 0..20).prop_map(|changes| {
        let mut membership = Membership::default();
        for change in changes {
            // Invalid changes are generated on purpose, so errors are ignored.
            let _ = match change {
                Change::Add(id, name, t) => {
                    membership.add(NodeId(id), addition(&format!("n{name}"), t % 3, t))
                }
                Change::Remove(id, t) => {
                    membership.remove(NodeId(id), Removal { removed_at: at(t), removed_by: NodeId(t % 4) })
                }
                Change::Leave(id, t) => membership.mark_leaving(NodeId(id), at(t)),
                Change::Contact(id, t, host) => {
                    membership.set_contact(NodeId(id), contact(&format!("h{host}"), t))
                }
            };
        }
        membership
    })
}

fn merged(a: &Membership, b: &Membership) -> Membership {
    let mut combined = a.clone();
    combined.merge(b).unwrap();
    combined
}

#[test]
fn gc_replaces_removed_ids_with_a_cutoff_time() {
    let mut membership = single_member();
    for id in 2..=5 {
        membership.add(NodeId(id), addition(&format!("n{id}"), 1, 10 * id)).unwrap();
    }
    let before = membership.clone();
    for id in [2, 3, 5] {
        membership.remove(NodeId(id), Removal { removed_at: at(60), removed_by: NodeId(1) }).unwrap();
    }
    // The result is the number of IDs collectable up to the given time, and the lowest cutoff for them all.
    assert_eq!(membership.collectable_count_and_cutoff(at(59)), (0, at(0)));
    assert_eq!(membership.collectable_count_and_cutoff(at(70)), (3, at(60)));
    membership.collect_removed(at(60), NodeId(1));
    assert_eq!(
        (membership.members().collect::<Vec<_>>(), membership.removals().count()),
        (vec![NodeId(1), NodeId(4)], 0)
    );
    assert_eq!(decode(&encode(&membership)), Ok(membership.clone()));
    // Merging an old membership does not restore garbage-collected IDs. Node 3, which still has the old
    // membership, learns of the removals and keeps only the record of its own removal.
    assert_eq!(membership.merge(&before), Ok(MembershipChange::default()));
    let mut node_3_membership = before.clone();
    assert!(node_3_membership.merge_keeping_own_removal(NodeId(3), &membership).unwrap().members_changed);
    assert_eq!(
        (node_3_membership.len(), node_3_membership.removals().map(|(id, _)| id).collect::<Vec<_>>()),
        (2, vec![NodeId(3)])
    );
    assert_eq!(
        node_3_membership.merge_keeping_own_removal(NodeId(3), &membership),
        Ok(MembershipChange::default())
    );
    // The record of who removed node 3 is gone, so a placeholder name is displayed.
    assert_eq!(
        node_3_membership.display_name(node_3_membership.removal(NodeId(3)).unwrap().removed_by),
        "others"
    );
    // `for_removed_node` returns the membership that is sent to a removed node. That membership includes the
    // node's own records again.
    assert_eq!(
        membership.for_removed_node(NodeId(3), &node_3_membership),
        node_3_membership,
        "otherwise the two nodes would exchange memberships forever"
    );
    assert!(membership.for_removed_node(NodeId(3), &before).removal(NodeId(3)).is_some());
    assert_eq!(membership.for_removed_node(NodeId(4), &before), membership);
    // A node added after the cutoff is a normal member, and its removal is retained.
    membership.add(NodeId(6), addition("n6", 1, 70)).unwrap();
    let with_new_member = membership.clone();
    membership.remove(NodeId(6), Removal { removed_at: at(80), removed_by: NodeId(1) }).unwrap();
    assert!(
        !membership.merge(&with_new_member).unwrap().has_changes() && membership.removal(NodeId(6)).is_some()
    );
    // A subset of the membership carries no cutoff. `GC_SENTINEL`, the reserved ID that stores the cutoff,
    // cannot be added as a member.
    let subset = with_new_member.subset(&with_new_member.changed_ids(&before));
    assert_eq!(before.clone().merge(&subset).map(|_| subset.gc_cutoff()), Ok(Hlc::ZERO));
    assert_eq!(
        single_member().add(GC_SENTINEL, addition("x", 1, 1)),
        Err(MembershipError::Removed(GC_SENTINEL))
    );
}

/// Generates the memberships of three members. All three derive from one history, in which each ID is added
/// at a distinct time and some IDs are removed. Each member knows only part of that history, but it knows all
/// additions up to its own garbage collection cutoff.
fn memberships_with_gc() -> impl Strategy<Value = [Membership; 3]> {
    const IDS: usize = 10;
    let removals = prop::collection::vec(prop::option::of(1..30_u64), IDS);
    let member_knowledge = || (0..=IDS as u64 + 3, prop::collection::vec(any::<(bool, bool)>(), IDS));
    (removals, [member_knowledge(), member_knowledge(), member_knowledge()]).prop_map(
        |(removals, members)| {
            members.map(|(cutoff, known_changes)| {
                let mut membership = Membership::default();
                for (id, (removal, (knows_addition, knows_removal))) in
                    (1..).zip(removals.iter().zip(known_changes))
                {
                    if id <= cutoff || knows_addition {
                        membership.add(NodeId(id), addition(&format!("n{id}"), 1, id)).unwrap();
                        if let Some(delay) = removal.filter(|_| knows_removal) {
                            membership
                                .remove(
                                    NodeId(id),
                                    Removal { removed_at: at(id + delay), removed_by: NodeId(1) },
                                )
                                .unwrap();
                        }
                    }
                }
                // The records of the local node are never collected, so pass a local ID that no node has.
                membership.collect_removed(at(cutoff), GC_SENTINEL);
                membership
            })
        },
    )
}

proptest! {
    #[test]
    fn merge_laws_hold_after_gc([a, b, c] in memberships_with_gc()) {
        prop_assert_eq!(merged(&a, &a), a.clone());
        prop_assert_eq!(merged(&a, &b), merged(&b, &a));
        prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
        prop_assert_eq!(merged(&a, &b).validate(), Ok(()));
        let (mut combined, preview) = (a.clone(), a.preview_merge(&b));
        let change = combined.merge(&b).unwrap();
        prop_assert_eq!((change.members_changed, preview.members_changed), (combined.member_set_hash() != a.member_set_hash(), change.members_changed));
        for (id, _) in a.removals().chain(b.removals()) {
            prop_assert!(!combined.contains(id));
        }
    }

    #[test]
    fn merge_is_idempotent_commutative_and_associative(a in memberships(), b in memberships(), c in memberships()) {
        prop_assert_eq!(merged(&a, &a), a.clone());
        prop_assert_eq!(merged(&a, &b), merged(&b, &a));
        prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
        prop_assert_eq!(merged(&a, &b).validate(), Ok(()));
    }

    #[test]
    fn merge_reports_what_changed(a in memberships(), b in memberships()) {
        let mut combined = a.clone();
        let change = combined.merge(&b).unwrap();
        prop_assert_eq!(change.members_changed, combined.member_set_hash() != a.member_set_hash());
        prop_assert_eq!(change.contacts_changed, combined.contacts_version() != a.contacts_version());
        prop_assert_eq!(combined.merge(&b), Ok(MembershipChange::default()));
    }

    #[test]
    fn preview_merge_matches_merge(a in memberships(), b in memberships()) {
        let (preview, change) = (a.preview_merge(&b), a.clone().merge(&b).unwrap());
        prop_assert_eq!((preview.members_changed, preview.has_changes()), (change.members_changed, change.has_changes()));
    }

    #[test]
    fn subset_of_changed_ids_is_a_valid_delta(a in memberships(), b in memberships()) {
        let after = merged(&a, &b);
        let delta = after.subset(&after.changed_ids(&a));
        prop_assert_eq!(delta.validate(), Ok(()));
        prop_assert_eq!(merged(&a, &delta), after.clone());
        prop_assert_eq!(after.subset(&after.changed_ids(&after)), Membership::default());
    }

    #[test]
    fn removed_id_stays_removed_after_merge(a in memberships(), b in memberships()) {
        let combined = merged(&a, &b);
        for (id, _) in a.removals().chain(b.removals()) {
            prop_assert!(!combined.contains(id));
        }
    }

    #[test]
    fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = decode(&bytes);
    }
}
