//! Changes the fleet or restores the cluster around one rollout, with several seeds.

use bundle::record::position;

use super::Run;
use super::host::Host;
use super::session::Request;
use super::world::{BUNDLE, Kind, World};

/// The hosts have the revision `A`, and are in the order of the stages.
fn for_each_seed(test: impl Fn(&mut Run<'_>)) {
    for seed in 0..5 {
        println!("seed {seed}");
        let mut world = World::new(seed, None);
        world.kept_revisions = 10;
        let mut run = Run::with_revision(&world);
        run.hosts.sort_by_key(|host| position(BUNDLE, &host.name));
        test(&mut run);
    }
}

#[test]
fn server_that_starts_during_a_stage_gets_the_finished_revision() {
    for_each_seed(|run| {
        run.reach_canary();
        run.hosts.extend((0..20).map(|_| Host::new(run.world)));
        run.advance(12);
        assert_eq!([Kind::A, Kind::B].map(|kind| run.count(kind)), [24, 1]);
        run.finish();
        assert_eq!(run.count(Kind::B), 25);
    });
}

#[test]
fn failure_of_an_agent_outside_the_census_counts() {
    for_each_seed(|run| {
        run.reach_canary();
        run.advance(8);
        // An older agent takes a revision without a census.
        let mut reports = run.world.reports.borrow_mut();
        let mut entry = reports.values().max_by_key(|(_, report)| &report.target).unwrap().clone();
        entry.1.state = api::reports::AgentState::Failed;
        reports.insert((0, "older".into(), 0), entry);
        drop(reports);
        run.finish();
        assert_eq!(run.count(Kind::A), 5);
    });
}

#[test]
fn canary_that_leaves_is_replaced() {
    for_each_seed(|run| {
        let canary = run.reach_canary();
        run.hosts.remove(canary).stop(run.world);
        run.finish();
        assert_eq!((run.count(Kind::B), run.stages()), (4, 4));
    });
}

#[test]
fn canary_that_reboots_after_the_census_is_replaced() {
    for_each_seed(|run| {
        run.start(Request::Staged(Kind::B), true);
        while run.stages() == 0 && !run.publishers.is_empty() {
            run.advance(1);
        }
        run.hosts[0].boot(run.world);
        run.finish();
        assert_eq!((run.count(Kind::B), run.stages()), (5, 4));
    });
}

#[test]
fn revision_that_stops_its_servers_gets_only_three_replacements() {
    for_each_seed(|run| {
        run.start(Request::Staged(Kind::B), true);
        while !run.publishers.is_empty() {
            run.advance(1);
            run.hosts
                .extract_if(.., |host| host.loaded == Some(Kind::B))
                .for_each(|mut host| host.stop(run.world));
        }
        assert_eq!(run.count(Kind::A), 1);
    });
}

#[test]
fn server_that_dies_or_reboots_before_its_stage_does_not_fail_it() {
    for_each_seed(|run| {
        run.reach_canary();
        run.hosts.remove(1);
        run.hosts[1].boot(run.world);
        run.finish();
        assert_eq!((run.count(Kind::B), run.world.successes.borrow().len()), (4, 2));
    });
}

#[test]
fn rollout_ends_if_most_of_the_fleet_disappears() {
    for_each_seed(|run| {
        run.reach_canary();
        run.hosts.truncate(2);
        run.finish();
        assert_eq!((run.count(Kind::A), run.stages()), (2, 1));
    });
}

#[test]
fn shared_name_prevents_stages_until_the_namesake_is_gone() {
    for_each_seed(|run| {
        let mut namesake = Host::new(run.world);
        namesake.name.clone_from(&run.hosts[0].name);
        run.hosts.push(namesake);
        run.finish();
        run.publish(Request::Staged(Kind::B));
        assert_eq!(run.stages(), 0);
        run.hosts.pop();
        run.publish(Request::Staged(Kind::B));
        assert_eq!(run.count(Kind::B), 5);
    });
}

#[test]
fn failed_stage_after_a_restore_downgrades_no_server() {
    for are_asleep in [false, true] {
        for_each_seed(|run| {
            let backup = run.world.nodes.borrow().clone();
            run.publish(Request::Plain(Kind::B));
            run.world.nodes.replace(backup);
            run.world.skip_ms(600_000);
            let sleepers = run.hosts.split_off(if are_asleep { 0 } else { 5 });
            run.hosts.push(Host::new(run.world));
            run.finish();
            run.publish(Request::Staged(Kind::FailsCheck));
            run.hosts.extend(sleepers);
            run.finish();
            assert_eq!((run.count(Kind::B), run.world.reverts.borrow().len()), (5, are_asleep.into()));
        });
    }
}

#[test]
fn new_server_revert_and_rollback_agree_on_the_last_good_revision() {
    for bad in [Kind::FailsCheck, Kind::FailsReload] {
        for_each_seed(|run| {
            for request in [
                Request::Plain(Kind::B),
                Request::Rollback,
                Request::Plain(Kind::FailsCheck),
                Request::Plain(bad),
            ] {
                run.publish(request);
            }
            run.hosts.push(Host::new(run.world));
            run.finish();
            assert_eq!(run.count(Kind::A), 6);
            for request in [Request::Staged(Kind::Unhealthy), Request::Plain(Kind::A), Request::Rollback] {
                run.publish(request);
                assert_eq!(run.count(Kind::A), 6);
            }
            let (source, _) = run.world.reverts.borrow()[0];
            assert_eq!(run.world.announced.borrow()[&source.to_string()].0, Kind::A);
        });
    }
}
