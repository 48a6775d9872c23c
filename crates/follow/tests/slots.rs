//! Tests how an upstream shares its slots and its sessions.

use follow::frames::{Control, FollowerId, Hello, SessionFrame};
use follow::{FollowerConfig, Refusal};

use crate::support::*;

fn session_counts<const N: usize>(fleet: &Fleet, children: [u64; N]) -> [usize; N] {
    children.map(|child| fleet.transcripts[&child].sessions().len())
}

#[test]
fn initial_syncs_leave_a_session_for_a_child_that_reconnects() {
    let mut fleet = Fleet::new(10);
    let empty = [(); 4].map(|()| fleet.connect(None, hello()));
    assert_eq!(session_counts(&fleet, empty), [1, 1, 1, 0]);
    let filled = [(); 2].map(|()| fleet.connect(None, Hello { is_filled: true, ..hello() }));
    assert_eq!(session_counts(&fleet, filled), [1, 0]);
    let relay = fleet.connect(None, Hello { is_relay: true, ..hello() });

    // The waiting children get sessions in the order of their priority, not of their arrival.
    let waiting = [empty[3], relay, filled[1]];
    for (finished, expected) in [(empty[0], [0, 0, 1]), (empty[1], [0, 1, 1]), (empty[2], [1, 1, 1])] {
        fleet.open_session_as_empty(finished);
        fleet.send_in_session(finished, SessionFrame::Close { remainders_match: true });
        assert_eq!(session_counts(&fleet, waiting), expected);
        assert_eq!(fleet.member.upstream.status().sessions, 4);
    }
}

#[test]
fn endless_sessions_yield_to_a_waiting_follower() {
    let mut fleet = Fleet::new(4);
    fill(fleet.store(MEMBER), keys(0..10), 1, "v");
    let mut tree = None;
    let children = [(); 3].map(|()| fleet.connect(None, hello()));
    for child in children {
        let tree = *tree.get_or_insert(fleet.transcripts[&child].sessions()[0].tree);
        fleet.send_in_session(child, SessionFrame::Open(tree));
    }
    let leaf = fleet.start_leaf();
    for _ in 0..7 {
        assert!(fleet.followers[&leaf].follower.served().is_none());
        children
            .into_iter()
            .for_each(|child| fleet.send_in_session(child, SessionFrame::Request(vec![key("k0")])));
        for _ in 0..9 {
            children
                .into_iter()
                .for_each(|child| fleet.send_heartbeat(child, fleet.transcripts[&child].bytes));
            fleet.run_for(secs(1));
        }
    }
    fleet.assert_replicated(leaf);
    let is_aborted = |child: &&u64| fleet.transcripts[*child].controls.contains(&Control::RoundAbort);
    assert_eq!(children.iter().filter(is_aborted).count(), 1);
    assert_eq!(fleet.member.upstream.status().children, 4);
}

#[test]
fn one_token_cannot_hold_all_slots() {
    let mut fleet = Fleet::new(3);
    let greedy = [(); 4].map(|()| fleet.connect(Some("leaf-greedy"), hello()));
    let refusals =
        |fleet: &Fleet, children: [u64; 4]| children.map(|child| fleet.transcripts[&child].refusal());
    let full = Some(Refusal::Full);
    assert_eq!(refusals(&fleet, greedy), [None, None, None, full]);

    // A token with a slot displaces nobody, and no token loses its last slot.
    let others = ["leaf-a", "leaf-a", "leaf-b", "leaf-c"].map(|token| fleet.connect(Some(token), hello()));
    assert_eq!(refusals(&fleet, others), [None, full, None, full]);
    assert_eq!(refusals(&fleet, greedy), [None, full, full, full]);
}

#[test]
fn only_a_token_with_the_relay_right_displaces_a_leaf() {
    let mut fleet = Fleet::new(1);
    let leaf = fleet.connect(Some("leaf-a"), hello());
    let impostor = fleet.connect(Some("leaf-b"), Hello { is_relay: true, ..hello() });
    assert_eq!(fleet.transcripts[&impostor].refusal(), Some(Refusal::Full));
    let relay = fleet.connect(Some("relay"), Hello { is_relay: true, ..hello() });
    assert_eq!([leaf, relay].map(|child| fleet.transcripts[&child].is_closed), [true, false]);
}

#[test]
fn displaced_leaf_moves_below_the_relay() {
    let mut fleet = Fleet::new(1);
    fill(fleet.store(MEMBER), keys(0..10), 1, "v");
    let (leaf, relay) = (fleet.start_leaf(), fleet.start_relay(1, None));
    fleet.run_for(secs(10));
    assert_eq!(fleet.upstream_url(leaf), Some(address(relay).url));
    fleet.assert_replicated(leaf);
    let subtree = fleet.member.upstream.status().subtree;
    assert_eq!((subtree.follower_count(), subtree.relays, subtree.depth_max), (2, 1, 2));
}

#[test]
fn callers_prefer_relays_of_their_zone_and_never_get_those_of_another() {
    let mut fleet = Fleet::new(3);
    let [east, west, shared] = [(1, Some("east")), (5, Some("west")), (2, None)]
        .map(|(slots, zone)| Some(address(fleet.start_relay(slots, zone)).url));
    let callers = [
        (Some("east"), east),
        (Some("west"), west),
        (Some("east"), shared.clone()),
        (None, shared),
        (Some("east"), None),
    ];
    for (zone, expected) in callers {
        let config = FollowerConfig { zone: zone.map(str::to_owned), ..leaf_config() };
        let leaf = fleet.start(config, MemoryDisk::default());
        fleet.run_for(secs(1));
        assert_eq!(fleet.upstream_url(leaf), expected, "a caller in {zone:?}");
    }
}

#[test]
fn relay_is_not_offered_while_its_disk_is_full() {
    let mut fleet = Fleet::new(1);
    let relay = fleet.start_relay(1, None);
    fleet.store(relay).set_peer_budget(0);
    fill(fleet.store(MEMBER), keys(0..2), 1, "v");
    fleet.advance_watermark(5);
    fleet.run_for(secs(1));
    let leaf = fleet.start_leaf();
    fleet.run_for(follow::BLOCKED_AFTER);
    assert!(fleet.status(leaf).is_blocked(fleet.now));

    fleet.store(relay).set_peer_budget(u64::MAX);
    fleet.run_for(secs(45));
    fleet.assert_replicated(leaf);
}

#[test]
fn unreachable_relay_loses_its_slot_and_is_offered_again_later() {
    let mut fleet = Fleet::new(1);
    let relay = fleet.start_relay(1, None);
    let refusals = [0; 3].map(|_| {
        fleet.run_for(secs(5));
        let caller = fleet.connect(None, Hello { excluded: vec![address(relay).url], ..hello() });
        fleet.transcripts[&caller].refusal()
    });
    assert_eq!(refusals, [Some(Refusal::Full), Some(Refusal::Full), None]);

    // The caller falls silent, and the relay takes the slot back as a leaf.
    fleet.run_for(secs(25));
    assert!(fleet.upstream_url(relay).is_some());
    fleet.run_for(secs(10));
    let leaf = fleet.start_leaf();
    assert_eq!(fleet.upstream_url(leaf), Some(address(relay).url));
}

#[test]
fn demoted_relay_does_not_take_the_slot_of_another_unreachable_relay() {
    let mut fleet = Fleet::new(2);
    let urls = [0; 2].map(|_| address(fleet.start_relay(1, None)).url).to_vec();
    let leaf = Hello { excluded: urls.clone(), ..hello() };
    for _ in 0..3 {
        fleet.run_for(secs(5));
        fleet.connect(None, leaf.clone());
    }
    let mut relay = Hello { id: FollowerId(1), is_relay: true, ..leaf.clone() };
    relay.heartbeat.relay_address = Some(address(1));
    let callers = [relay, Hello { id: FollowerId(2), ..leaf }].map(|hello| fleet.connect(None, hello));
    assert_eq!(callers.map(|caller| fleet.transcripts[&caller].refusal()), [Some(Refusal::Full), None]);
}

#[test]
fn follower_stays_with_the_relays_of_its_site_and_returns_to_them() {
    let mut fleet = Fleet::new(10);
    let relays = [fleet.start_relay(4, None), fleet.start_relay(4, None)];
    let seeds = relays.map(address).to_vec();
    let leaf = fleet.start(FollowerConfig { seeds, ..leaf_config() }, MemoryDisk::default());
    fleet.run_for(secs(5));
    let first =
        relays.into_iter().find(|relay| fleet.upstream_url(leaf) == Some(address(*relay).url)).unwrap();
    let second = relays.into_iter().find(|relay| *relay != first).unwrap();

    fleet.make_unreachable(first);
    fleet.run_for(secs(5));
    assert_eq!(fleet.upstream_url(leaf), Some(address(second).url));

    fleet.make_unreachable(second);
    fleet.run_for(secs(120));
    assert_eq!(fleet.upstream_url(leaf), Some(address(MEMBER).url));

    fleet.unreachable.remove(&first);
    fleet.run_for(secs(61));
    assert_eq!(fleet.upstream_url(leaf), Some(address(first).url));
}
