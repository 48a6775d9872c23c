use proptest::prelude::*;

use super::*;

fn at(millis: u64) -> Hlc {
    Hlc::new(millis, 0)
}

fn add(name: &str, introducer: u64, millis: u64) -> Add {
    Add { at: at(millis), introducer: NodeId(introducer), name: name.to_owned() }
}

fn contact(host: &str, millis: u64) -> Contact {
    Contact { stamp: at(millis), gossip: format!("{host}:7711"), http: format!("{host}:7710") }
}

fn founded() -> Membership {
    Membership::found(NodeId(1), "one", contact("a", 10)).unwrap()
}

#[test]
fn a_removed_id_never_returns() {
    let mut membership = founded();
    membership.add(NodeId(2), add("two", 1, 20)).unwrap();
    membership.set_contact(NodeId(2), contact("b", 21)).unwrap();
    let before = membership.clone();
    membership.remove(NodeId(2), Removal { at: at(30), by: NodeId(1) }).unwrap();
    assert!(!membership.contains(NodeId(2)));
    assert_eq!(membership.contact(NodeId(2)), None);
    assert_eq!(membership.add(NodeId(2), add("two", 1, 40)), Err(MembershipError::Removed(NodeId(2))));
    assert_eq!(membership.set_contact(NodeId(2), contact("b", 41)), Err(MembershipError::Unknown(NodeId(2))));
    assert_eq!(membership.merge(&before), Ok(MembershipChange::default()));
    assert!(!membership.contains(NodeId(2)));
    assert_eq!(membership.name(NodeId(2)), Some("two"));
    assert_eq!(membership.members().collect::<Vec<_>>(), [NodeId(1)]);
}

#[test]
fn who_is_leaving_counts_in_the_version_until_it_is_gone() {
    let mut membership = founded();
    membership.add(NodeId(2), add("two", 1, 20)).unwrap();
    let before = membership.clone();
    assert!(membership.leave(NodeId(2), at(30)).unwrap().members);
    assert!(
        membership.is_leaving(NodeId(2))
            && membership.contains(NodeId(2))
            && !membership.is_leaving(NodeId(1))
    );
    assert_ne!(membership.version(), before.version());
    assert_eq!(membership.leave(NodeId(2), at(31)), Ok(MembershipChange::default()));
    assert_eq!(membership.leave(NodeId(9), at(31)), Err(MembershipError::Unknown(NodeId(9))));
    assert!(!membership.merge(&before).unwrap().any(), "a mark stays");
    membership.remove(NodeId(2), Removal { at: at(40), by: NodeId(2) }).unwrap();
    assert!(!membership.is_leaving(NodeId(2)));
    let mut late = before;
    late.leave(NodeId(2), at(30)).unwrap();
    assert!(!membership.merge(&late).unwrap().any());
    late.merge(&membership).unwrap();
    assert_eq!((late.version(), late.is_leaving(NodeId(2))), (membership.version(), false));
}

#[test]
fn two_adds_at_one_time_make_two_versions() {
    let (mut a, mut b) = (founded(), founded());
    a.add(NodeId(4), add("d", 1, 20)).unwrap();
    b.add(NodeId(5), add("e", 1, 20)).unwrap();
    assert_ne!(a.version(), b.version());
    let (had_a, had_b) = (a.clone(), b.clone());
    assert!(a.merge(&had_b).unwrap().members);
    assert!(b.merge(&had_a).unwrap().members);
    assert_eq!(a.version(), b.version());
    assert_eq!(a.len(), 3);
}

#[test]
fn contacts_are_a_version_of_their_own() {
    let mut membership = founded();
    let version = membership.version();
    let contacts = membership.contacts_version();
    assert!(membership.set_contact(NodeId(1), contact("a", 11)).unwrap().contacts);
    assert_eq!(membership.version(), version);
    assert_ne!(membership.contacts_version(), contacts);
    let newest = membership.contacts_version();
    assert!(!membership.set_contact(NodeId(1), contact("older", 10)).unwrap().any());
    assert_eq!(membership.contacts_version(), newest);
}

#[test]
fn each_incarnation_of_a_member_is_another_version() {
    let mut membership = founded();
    membership.set_contact(NodeId(1), contact("a", 11)).unwrap();
    let (members, lives) = (membership.version(), membership.incarnations_version());
    assert!(!membership.set_contact(NodeId(1), contact("elsewhere", 11)).unwrap().members);
    membership.set_contact(NodeId(1), contact("a", 12)).unwrap();
    assert_eq!(membership.version(), members);
    assert_ne!(membership.incarnations_version(), lives);
}

#[test]
fn a_name_clash_keeps_both_and_the_elder_owns_the_name() {
    let (mut a, mut b) = (founded(), founded());
    a.add(NodeId(9 << 32), add("web", 1, 30)).unwrap();
    b.add(NodeId(0xabcd_ef01 << 32), add("web", 1, 20)).unwrap();
    a.merge(&b).unwrap();
    assert_eq!(a.len(), 3);
    assert_eq!(a.by_name("web"), Some(NodeId(0xabcd_ef01 << 32)));
    assert_eq!(a.shown_name(NodeId(0xabcd_ef01 << 32)), "web#abcdef01");
    assert_eq!(a.shown_name(NodeId(9 << 32)), "web#00000009");
    assert_eq!(a.shown_name(NodeId(1)), "one");
    a.remove(NodeId(9 << 32), Removal { at: at(40), by: NodeId(1) }).unwrap();
    assert_eq!(a.shown_name(NodeId(0xabcd_ef01 << 32)), "web");
    assert_eq!(a.shown_name(NodeId(77)), "000000000000004d");
    assert_eq!(a.by_name("nobody"), None);
}

#[test]
fn names_and_addresses_are_checked() {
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
    assert_eq!(check_http("https://n1.example:7710"), Ok(()));
    assert!(check_http("https://https://n1:7710").is_err() && check_http("http://n1:7710").is_err());
}

#[test]
fn an_introducer_stops_at_the_bound_and_a_merge_above_it() {
    let fill = |from: u64| {
        let mut membership = founded();
        for id in from..from + IDS_MAX as u64 - 1 {
            membership.add(NodeId(id), add("x", 1, id)).unwrap();
        }
        membership
    };
    let mut membership = fill(1_000);
    assert_eq!(membership.add(NodeId(2), add("x", 1, 1)), Err(MembershipError::Full(IDS_MAX)));
    assert!(membership.add(NodeId(1_000), add("x", 1, 1)).unwrap().members);
    for part in 2..=4 {
        membership.merge(&fill(part * 10_000)).unwrap();
    }
    let before = membership.clone();
    assert_eq!(membership.merge(&fill(90_000)), Err(MembershipError::Full(IDS_HARD_MAX)));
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
fn what_breaks_a_rule_is_refused_when_decoded() {
    let mut good = founded();
    good.set_contact(NodeId(1), contact("a", 11)).unwrap();
    assert_eq!(decode(&encode(&good)), Ok(good.clone()));
    let bad_name = Membership { adds: [(NodeId(1), add("a b", 1, 1))].into(), ..Membership::default() };
    let ghost =
        Membership { removes: [(NodeId(3), Removal { at: at(1), by: NodeId(1) })].into(), ..good.clone() };
    let stray = Membership { contacts: [(NodeId(3), contact("a", 1))].into(), ..good.clone() };
    let mut address = good.clone();
    address.contacts.get_mut(&NodeId(1)).unwrap().http = "nowhere".to_owned();
    for bad in [bad_name, ghost, stray, address] {
        assert!(decode(&encode(&bad)).is_err(), "{bad:?}");
    }
}

#[derive(Clone, Debug)]
enum Change {
    Add(u64, u64, u64),
    Remove(u64, u64),
    Leave(u64, u64),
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
            // A change that the membership refuses is part of the test too.
            let _ = match change {
                Change::Add(id, name, t) => membership.add(NodeId(id), add(&format!("n{name}"), t % 3, t)),
                Change::Remove(id, t) => {
                    membership.remove(NodeId(id), Removal { at: at(t), by: NodeId(t % 4) })
                }
                Change::Leave(id, t) => membership.leave(NodeId(id), at(t)),
                Change::Contact(id, t, host) => {
                    membership.set_contact(NodeId(id), contact(&format!("h{host}"), t))
                }
            };
        }
        membership
    })
}

fn joined(a: &Membership, b: &Membership) -> Membership {
    let mut both = a.clone();
    both.merge(b).unwrap();
    both
}

#[test]
fn one_time_stands_for_all_that_were_removed() {
    let mut membership = founded();
    for id in 2..=5 {
        membership.add(NodeId(id), add(&format!("n{id}"), 1, 10 * id)).unwrap();
    }
    let before = membership.clone();
    for id in [2, 3, 5] {
        membership.remove(NodeId(id), Removal { at: at(60), by: NodeId(1) }).unwrap();
    }
    assert_eq!(membership.forgettable(at(59)), (0, at(0)));
    assert_eq!(membership.forgettable(at(70)), (3, at(60)));
    membership.forget(at(60), NodeId(1));
    assert_eq!(
        (membership.members().collect::<Vec<_>>(), membership.removed().count()),
        (vec![NodeId(1), NodeId(4)], 0)
    );
    assert_eq!(decode(&encode(&membership)), Ok(membership.clone()));
    // An old disk brings nobody back, and learns who is gone; it goes on knowing that it is one of them.
    assert_eq!(membership.merge(&before), Ok(MembershipChange::default()));
    let mut old = before.clone();
    assert!(old.merge_at(NodeId(3), &membership).unwrap().members);
    assert_eq!((old.len(), old.removed().map(|(id, _)| id).collect::<Vec<_>>()), (2, vec![NodeId(3)]));
    assert_eq!(old.merge_at(NodeId(3), &membership), Ok(MembershipChange::default()));
    assert_eq!(old.shown_name(old.removal(NodeId(3)).unwrap().by), "others");
    assert_eq!(membership.told_to(NodeId(3), &old), old, "or the two would tell each other for ever");
    assert!(membership.told_to(NodeId(3), &before).removal(NodeId(3)).is_some());
    assert_eq!(membership.told_to(NodeId(4), &before), membership);
    // Who is added later is a member, and its removal is remembered for a while.
    membership.add(NodeId(6), add("n6", 1, 70)).unwrap();
    let with = membership.clone();
    membership.remove(NodeId(6), Removal { at: at(80), by: NodeId(1) }).unwrap();
    assert!(!membership.merge(&with).unwrap().any() && membership.removal(NodeId(6)).is_some());
    // A part of it removes nobody, and no node has the id that stands for the others.
    let part = with.of(&with.differing(&before));
    assert_eq!(before.clone().merge(&part).map(|_| part.forgotten()), Ok(Hlc::ZERO));
    assert_eq!(founded().add(FORGOTTEN, add("x", 1, 1)), Err(MembershipError::Removed(FORGOTTEN)));
}

/// What three members may know of one history, in which each id was added at a time of its own, and some were removed. Whoever
/// forgets knows all additions up to then.
fn forgetful() -> impl Strategy<Value = [Membership; 3]> {
    const IDS: usize = 10;
    let removals = prop::collection::vec(prop::option::of(1..30_u64), IDS);
    let knows = || (0..=IDS as u64 + 3, prop::collection::vec(any::<(bool, bool)>(), IDS));
    (removals, [knows(), knows(), knows()]).prop_map(|(removals, all)| {
        all.map(|(upto, knows)| {
            let mut membership = Membership::default();
            for (id, (removal, (is_known, hears))) in (1..).zip(removals.iter().zip(knows)) {
                if id <= upto || is_known {
                    membership.add(NodeId(id), add(&format!("n{id}"), 1, id)).unwrap();
                    if let Some(after) = removal.filter(|_| hears) {
                        membership.remove(NodeId(id), Removal { at: at(id + after), by: NodeId(1) }).unwrap();
                    }
                }
            }
            membership.forget(at(upto), FORGOTTEN);
            membership
        })
    })
}

proptest! {
    #[test]
    fn merge_is_a_join_where_some_have_forgotten([a, b, c] in forgetful()) {
        prop_assert_eq!(joined(&a, &a), a.clone());
        prop_assert_eq!(joined(&a, &b), joined(&b, &a));
        prop_assert_eq!(joined(&joined(&a, &b), &c), joined(&a, &joined(&b, &c)));
        prop_assert_eq!(joined(&a, &b).check(), Ok(()));
        let (mut both, lacks) = (a.clone(), a.lacks_of(&b));
        let change = both.merge(&b).unwrap();
        prop_assert_eq!((change.members, lacks.members), (both.version() != a.version(), change.members));
        for (id, _) in a.removed().chain(b.removed()) {
            prop_assert!(!both.contains(id));
        }
    }

    #[test]
    fn merge_is_a_join(a in memberships(), b in memberships(), c in memberships()) {
        prop_assert_eq!(joined(&a, &a), a.clone());
        prop_assert_eq!(joined(&a, &b), joined(&b, &a));
        prop_assert_eq!(joined(&joined(&a, &b), &c), joined(&a, &joined(&b, &c)));
        prop_assert_eq!(joined(&a, &b).check(), Ok(()));
    }

    #[test]
    fn a_merge_says_what_it_changed(a in memberships(), b in memberships()) {
        let mut both = a.clone();
        let change = both.merge(&b).unwrap();
        prop_assert_eq!(change.members, both.version() != a.version());
        prop_assert_eq!(change.contacts, both.contacts_version() != a.contacts_version());
        prop_assert_eq!(both.merge(&b), Ok(MembershipChange::default()));
    }

    #[test]
    fn what_a_merge_would_change_is_known_without_it(a in memberships(), b in memberships()) {
        let (lacks, change) = (a.lacks_of(&b), a.clone().merge(&b).unwrap());
        prop_assert_eq!((lacks.members, lacks.any()), (change.members, change.any()));
    }

    #[test]
    fn what_is_new_is_a_membership_that_brings_one_up_to_date(a in memberships(), b in memberships()) {
        let after = joined(&a, &b);
        let news = after.of(&after.differing(&a));
        prop_assert_eq!(news.check(), Ok(()));
        prop_assert_eq!(joined(&a, &news), after.clone());
        prop_assert_eq!(after.of(&after.differing(&after)), Membership::default());
    }

    #[test]
    fn no_removed_id_is_a_member_after_any_merge(a in memberships(), b in memberships()) {
        let both = joined(&a, &b);
        for (id, _) in a.removed().chain(b.removed()) {
            prop_assert!(!both.contains(id));
        }
    }

    #[test]
    fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = decode(&bytes);
    }
}
