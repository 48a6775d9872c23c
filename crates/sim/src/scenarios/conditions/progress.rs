//! Tests that conditions are decided whenever a majority is available.

use gossip::core::DecisionError;

use super::super::{h, partition, secs};
use super::{INDEFINITELY, KEY, ROUND_TIME, crash, hold, scripted};
use crate::client::{OpRequest, key};
use crate::decisions::{DecidedOp, Response};
use crate::fault::{Fault, RoundStep};
use crate::typed::TypedOp;
use crate::world::{SimConfig, World};

fn cluster(member_count: u16, seed: u64) -> World {
    let mut world = World::new(&SimConfig { seed, ..SimConfig::default() });
    world.disable_trace_hash();
    world.add_preformed_cluster(member_count).unwrap();
    world.run_for(secs(8)).unwrap();
    world
}

#[test]
fn race_has_one_winner_and_no_error() {
    for (member_count, seeds) in [(3, 0..20), (5, 0..20), (25, 0..2)] {
        for seed in seeds {
            let mut world = cluster(member_count, seed);
            let replies = Vec::from_iter((1..=member_count).map(|host| world.create(host).unwrap()));
            world.run_for(secs(2)).unwrap();
            let responses = Vec::from_iter(replies.iter().map(|reply| world.response(*reply)));
            let winners = responses.iter().filter(|response| matches!(response, Some(Response::Written(_))));
            let losers = responses.iter().filter(|response| **response == Some(Response::Unchanged));
            assert_eq!(
                (winners.count(), losers.count()),
                (1, replies.len() - 1),
                "seed {seed}: {responses:?}"
            );
        }
    }
}

#[test]
fn conditions_work_with_one_member_down_and_another_restarted() {
    for (seed, coordinator) in (0..10).zip([1, 2].into_iter().cycle()) {
        let mut world = cluster(3, seed);
        world.inject(&crash(3, INDEFINITELY, /* power_loss */ true));
        world.inject(&crash(2, secs(1), /* power_loss */ seed > 4));
        world.run_for(secs(1)).unwrap();
        world.wait_until_serving(&[h(2)]).unwrap();
        let reply = world.create(coordinator).unwrap();
        // This is less than the timeout of a round, which the coordinator may start before it has a connection.
        world.run_for(secs(1) * 3 / 4).unwrap();
        let response = world.response(reply);
        assert!(matches!(response, Some(Response::Written(_))), "seed {seed}: {response:?}");
    }
}

#[test]
fn members_that_join_a_new_cluster_in_a_partition_do_not_outvote_the_first_ones() {
    let mut config = SimConfig::default();
    scripted(&mut config);
    let mut world = World::new(&config);
    world.start_cluster(3).unwrap();
    world.inject(&partition(&[1, 2], INDEFINITELY));
    for host in [4, 5] {
        world.add_and_start_host(h(host), &format!("n{host}"), &[h(3)]);
        world.wait_until_serving(&[h(host)]).unwrap();
    }
    let replies = [1, 3].map(|host| world.create(host).unwrap());
    world.run_for(secs(3)).unwrap();
    let has_won = replies.map(|reply| matches!(world.response(reply), Some(Response::Written(_))));
    assert_eq!(has_won, [true, false]);
}

/// Each client sends its next write as soon as it has a response.
#[test]
fn hot_key_starves_no_client() {
    const WRITES_PER_CLIENT: u64 = 10;
    for seed in 0..3 {
        let mut world = cluster(3, seed);
        let mut clients = [1, 1, 1, 1, 2, 2, 3].map(|host| (host, None, 0));
        while clients.iter().any(|(.., write_count)| *write_count < WRITES_PER_CLIENT) {
            for (host, pending, write_count) in &mut clients {
                if let Some(response) = pending.and_then(|reply| world.response(reply)) {
                    assert!(matches!(response, Response::Written(_)), "seed {seed}: {response:?}");
                    *write_count += 1;
                    *pending = None;
                    assert!(*write_count < 8 * WRITES_PER_CLIENT, "seed {seed}: a client is starved");
                }
                pending.get_or_insert_with(|| {
                    world.send_decided(*host, DecidedOp::Put(*write_count, None), None).unwrap()
                });
            }
            world.run_for(ROUND_TIME / 100).unwrap();
        }
    }
}

/// The slot holds back the publications that the other member needs, and it needs that member's vote.
#[test]
fn member_catches_up_while_its_only_peer_has_an_open_slot() {
    for seed in 0..5 {
        let mut world = cluster(2, seed);
        world.run_for(secs(30)).unwrap();
        let reply = world.create(1).unwrap();
        let faults = [hold(1, 2), Fault::LoseEngine { host: h(2), downtime: secs(15) }];
        world.at_step(1, RoundStep::Propose, &faults).unwrap();
        world.discard(1, 2);
        // A restart also drops the last publication.
        let restarts = seed % 2 == 1;
        if restarts {
            world.inject(&Fault::Restart { host: h(1), downtime: secs(1), new_address: false });
        }
        world.run_for(secs(15)).unwrap();
        world.wait_until_serving(&[h(1), h(2)]).unwrap();
        world.run_until_quiescent().unwrap();
        let response = world.response(reply);
        assert!(restarts || matches!(response, Some(Response::Written(_))), "seed {seed}: {response:?}");
    }
}

/// A ballot from the wrong clock would become the key's mark, which keeps its tombstone until that time.
#[test]
fn ballots_follow_a_wrong_clock_only_if_its_vote_is_needed() {
    const YEAR_MS: u64 = 365 * 86_400_000;
    for seed in 0..5 {
        let mut world = cluster(3, seed);
        let put = |world: &mut World, value| {
            let reply = world.send_decided(1, DecidedOp::Put(value, None), None).unwrap();
            world.await_response(reply).unwrap();
            assert!(matches!(world.response(reply), Some(Response::Written(_))), "seed {seed}");
            let entry = world.hosts[&h(1)].member().unwrap().store.get(&key(KEY)).unwrap().unwrap();
            entry.context().mark().millis()
        };
        let start_ms = put(&mut world, 0);
        world.inject(&Fault::ClockJump { host: h(2), delta_ms: YEAR_MS.cast_signed() });
        world.inject(&Fault::Restart { host: h(2), downtime: secs(1), new_address: false });
        world.run_for(secs(10)).unwrap();
        for value in 1..10 {
            assert!(put(&mut world, value) < start_ms + YEAR_MS / 2, "seed {seed}");
        }
        world.inject(&crash(3, INDEFINITELY, /* power_loss */ false));
        assert!(put(&mut world, 10) > start_ms + YEAR_MS / 2, "seed {seed}");
    }
}

/// A proposal that the majority cannot accept would have an unknown outcome, and its slot would stop garbage collection.
#[test]
fn voter_with_a_full_disk_refuses_a_value_before_it_is_proposed() {
    let mut world = cluster(2, 0);
    world.inject(&Fault::NoSpaceForPeers { host: h(2), duration: INDEFINITELY });
    let reply = world.create(1).unwrap();
    world.run_for(secs(121)).unwrap();
    assert_eq!(world.response(reply), Some(Response::Failed(DecisionError::NoMajority)));
}

/// The coordinator replaces an old value while its proposal, which still has that value, is open. No rumor spreads that write.
#[test]
fn copy_of_a_proposal_keeps_a_value_that_only_its_coordinator_has_replaced() {
    let mut config = SimConfig::default();
    config.core.fanout = 0;
    let mut world = World::new(&config);
    world.start_voters(3).unwrap();
    let key = key(KEY);
    let increment = |world: &mut World| {
        let request = OpRequest { host: h(1), key: &key, context_token: None, options: None };
        world.execute_typed_op(request, TypedOp::Increment(None));
    };
    increment(&mut world);
    world.wait_for_watermark_past_last_write(h(1)).unwrap();
    world.send_decided(1, DecidedOp::Typed(TypedOp::Increment(None)), None).unwrap();
    world.at_step(1, RoundStep::Propose, &[hold(2, 1), hold(3, 1)]).unwrap();
    increment(&mut world);
    world.release(2, 1);
    world.run_for(ROUND_TIME).unwrap();
    world.run_until_quiescent().unwrap();
}

/// After 17 s without votes, the timeout of a round has grown to 16 s.
#[test]
fn round_is_repeated_soon_after_a_voter_has_reconnected() {
    let mut world = cluster(2, 0);
    world.run_for(secs(30)).unwrap();
    world.inject(&hold(1, 2));
    let reply = world.create(1).unwrap();
    world.run_for(secs(17)).unwrap();
    world.discard(1, 2);
    world.run_for(secs(4)).unwrap();
    let response = world.response(reply);
    assert!(matches!(response, Some(Response::Written(_))), "{response:?}");
}
