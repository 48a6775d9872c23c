//! Applies the faults of disks to the only member of a cluster, with and without a follower.
//!
//! After a fault that passes, the member has all data. After damage, it either has all data or reports the loss, and
//! `mangrove salvage` finds most keys. The follower serves all keys throughout.

use super::*;
use crate::support::{mangrove, parse_json, run, run_cli};

#[derive(Clone, Copy, Debug)]
struct AloneCase {
    case: Case,
    has_follower: bool,
}

fn check(AloneCase { case: case @ Case(fault, _, _, moment), has_follower }: AloneCase, shim: &Path) {
    let Some(mut setup) = Setup::alone(case, shim, has_follower) else {
        return println!("SKIPPED: cannot mount a small disk here");
    };
    let (follower, member) = (has_follower.then(|| setup.cluster.api(0)), setup.cluster.api(1));
    member.put("deleted", "v");
    (0..KEY_COUNT).for_each(|number| drop(member.put(&format!("old/{number}"), value(number))));
    member.delete("deleted");
    setup.cluster.wait_equal_roots();
    setup.cluster.nodes[1].stop();
    if moment == Moment::WhileRunning {
        setup.start_subject();
        setup.cluster.nodes[1].wait_ready();
    }
    setup.set_fault(true);
    if moment == Moment::AtStart {
        setup.start_subject();
    }
    let watch_follower = || {
        thread::sleep(STOPPED_DURATION);
        assert!(
            follower.is_none_or(|follower| count_served(follower) == KEY_COUNT),
            "{case:?}: the follower lacks keys"
        );
    };
    if matches!(fault, Fault::FlippedBit | Fault::BadSector) {
        let has_loss =
            wait_until(format!("{case:?}: the member has all keys, or reports a loss"), WAIT_TIMEOUT, || {
                thread::sleep(POLL_PAUSE);
                let has_key = |number| {
                    member.fetch(&format!("/v1/kv/old/{number}")).is_ok_and(|read| read.body == value(number))
                };
                let (has_all, readiness) =
                    ((0..KEY_COUNT).all(has_key), member.fetch("/readyz").map(|response| response.text()));
                let has_loss = !setup.cluster.nodes[1].is_alive()
                    || readiness
                        .as_ref()
                        .is_ok_and(|text| text.contains("data-lost") || text.contains("store has stopped"));
                (has_all || has_loss).then_some(has_loss).ok_or(format!("{readiness:?}"))
            });
        watch_follower();
        if has_loss {
            check_salvage(&mut setup, case);
        }
        return;
    }
    let write =
        thread::spawn(move || member.try_put("during", "v").is_ok_and(|response| response.is_success()));
    watch_follower();
    setup.set_fault(false);
    let is_acknowledged = write.join().unwrap();
    wait_until(format!("{case:?}: all nodes recover"), 2 * WAIT_TIMEOUT, || {
        thread::sleep(POLL_PAUSE);
        follower.into_iter().chain([member]).try_for_each(|api| check_recovered(api, member, Role::Leaf))
    });
    assert!(
        !is_acknowledged || member.get_text("during").is_some(),
        "{case:?}: an acknowledged write is lost"
    );
}

fn check_salvage(setup: &mut Setup, case: Case) {
    let (export, node) = (setup.cluster.temp_dir().join("salvaged"), &mut setup.cluster.nodes[1]);
    if node.is_alive() {
        node.kill9();
    }
    let dir = ["engine.damaged.1", "replica.damaged"]
        .into_iter()
        .map(|name| node.data_dir.join(name))
        .find(|dir| dir.exists())
        .unwrap_or(node.data_dir.clone());
    let mut command = mangrove();
    setup.add_shim(command.args(["salvage", "--json"]).args([dir, export]));
    let summary = parse_json(&run(&mut command, WAIT_TIMEOUT).expect_code(3));
    assert!(summary["keys"].as_u64().unwrap() >= KEY_COUNT * 3 / 4, "{case:?}: {summary}");
}

#[test]
fn offline_follower_serves_its_intact_keys_after_a_clean_stop_and_a_bad_sector() {
    check_all(vec![Case(Fault::BadSector, Role::Leaf, "fjall", Moment::AtStart)], |case, shim| {
        let Some(mut setup) = Setup::new(case, shim) else {
            return println!("SKIPPED: cannot mount a small disk here");
        };
        let member = setup.cluster.api(0);
        member.put("deleted", "v");
        (0..KEY_COUNT).for_each(|number| drop(member.put(&format!("old/{number}"), value(number))));
        member.delete("deleted");
        setup.cluster.wait_equal_roots();
        setup.cluster.nodes.iter_mut().for_each(|node| node.stop());
        setup.set_fault(true);
        setup.start_subject();
        wait_until("the follower serves its intact keys", WAIT_TIMEOUT, || {
            thread::sleep(POLL_PAUSE);
            let served = count_served(setup.cluster.api(1));
            (KEY_COUNT * 3 / 4..KEY_COUNT).contains(&served).then_some(()).ok_or(served.to_string())
        });
    });
}

/// The sector may have held a delete or a newer value of any key, so the follower must not serve the copy.
#[test]
fn offline_follower_keeps_a_journal_that_has_a_bad_sector_after_a_crash() {
    check_all(vec![Case(Fault::BadSector, Role::Leaf, "fjall", Moment::AtStart)], |case, shim| {
        let Some(mut setup) = Setup::new(case, shim) else {
            return println!("SKIPPED: cannot mount a small disk here");
        };
        let member = setup.cluster.api(0);
        // An initial sync ends with a flush, so the keys are durable when the follower is killed.
        setup.cluster.nodes[1].stop();
        setup.cluster.nodes[1].wipe();
        (0..KEY_COUNT).for_each(|number| drop(member.put(&format!("old/{number}"), value(number))));
        setup.start_subject();
        setup.cluster.nodes[1].wait_ready();
        setup.cluster.nodes.iter_mut().for_each(|node| node.kill9());
        setup.set_fault(true);
        setup.start_subject();
        let copy = setup.cluster.nodes[1].data_dir.join("replica.damaged/follower");
        wait_until("the follower moves its copy aside", WAIT_TIMEOUT, || {
            copy.exists().then_some(()).ok_or(String::new())
        });
        check_salvage(&mut setup, case);
    });
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn only_member_survives_a_sample_of_the_faults() {
    let cases = [(Fault::BadSector, "sled"), (Fault::FlippedBit, "fjall"), (Fault::DiskUnreadable, "sled")];
    let to_case = |(fault, engine)| AloneCase {
        case: Case(fault, Role::Member, engine, Moment::AtStart),
        has_follower: true,
    };
    check_all(cases.map(to_case).into(), check);
}

#[test]
#[ignore = "takes several minutes: .ci/run recovery runs it"]
fn only_member_survives_each_disk_fault() {
    let mut cases = Vec::new();
    for fault in ALL_FAULTS.into_iter().take_while(|fault| *fault != Fault::LinkThin) {
        for engine in ["sled", "fjall"] {
            for moment in [Moment::WhileRunning, Moment::AtStart] {
                let case = Case(fault, Role::Member, engine, moment);
                cases.extend([false, true].map(|has_follower| AloneCase { case, has_follower }));
            }
        }
    }
    check_all(cases, check);
}

/// The disk is too full for new values, but the data has shrunk, so the new copy fits in place of the old one.
#[test]
#[ignore = "takes a minute: .ci/run recovery runs it"]
fn reset_ends_on_a_nearly_full_disk() {
    let cases =
        ["sled", "fjall"].map(|engine| Case(Fault::DiskNearlyFull, Role::Leaf, engine, Moment::WhileRunning));
    check_all(cases.into(), |case, shim| {
        let Some(mut setup) = Setup::new(case, shim) else {
            return println!("SKIPPED: cannot mount a small disk here");
        };
        let member = setup.cluster.api(0);
        (0..100).for_each(|number| drop(member.put(&format!("{number}"), random_bytes(number, 400_000))));
        setup.cluster.wait_equal_roots();
        setup.set_fault(true);
        setup.cluster.nodes[1].pause();
        run_cli(member, &["followers", "reset", "--yes"]).expect_code(0);
        (10..100).for_each(|number| drop(member.delete(&format!("{number}"))));
        setup.cluster.nodes[1].resume();
        wait_until(format!("{case:?}: the reset ends"), 2 * WAIT_TIMEOUT, || {
            thread::sleep(POLL_PAUSE);
            let response = setup.cluster.api(1).fetch("/v1/kv/99")?;
            (response.status == 404).then_some(()).ok_or(response.status.to_string())
        });
        setup.cluster.wait_equal_roots();
    });
}
