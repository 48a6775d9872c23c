//! Tests that conditional writes and reads with `r=linearizable` are linearizable under faults.
//!
//! `TEST_SEED` selects the requests and the faults. Timing differs between runs, so a seed does not reproduce a run
//! exactly. A failed test saves the history instead.

mod clients;
mod faults;
mod history;
mod volatile_disk;

use std::fmt::Write;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::{fs, thread};

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use self::clients::{Client, Recorder};
use self::faults::{Fault, FaultyCluster, MEMBERS, wait_for_successes};
use self::history::{Operation, Record, keys_with_violations};
use crate::support::{Cluster, test_seed};

/// The faults that may occur in any order.
const FAULTS: [Fault; 5] =
    [Fault::Kill, Fault::Pause, Fault::Partition, Fault::PowerCutInMajority, Fault::PowerCut];

#[test]
fn conditions_are_linearizable_under_each_fault() {
    let faults = [FAULTS.as_slice(), &[Fault::Wipe, Fault::Stutter]].concat();
    assert_linearizable(&faults, &mut StdRng::seed_from_u64(test_seed()));
}

#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn conditions_are_linearizable_under_many_random_faults() {
    let mut rng = StdRng::seed_from_u64(test_seed());
    for _ in 0..3 {
        let mut faults = [FAULTS.as_slice(), &[Fault::Stutter]].concat().repeat(4);
        faults.shuffle(&mut rng);
        faults.extend([Fault::Wipe, Fault::Stutter, Fault::PowerCut, Fault::Stutter]);
        assert_linearizable(&faults, &mut rng);
    }
}

#[test]
fn checker_rejects_local_conditions_in_a_partition() {
    let cluster = Cluster::start(3, &["--allow-drills"]);
    let recorder = Recorder::default();
    cluster.api(2).isolate("10m");
    for member in [0, 2] {
        assert!(keys_with_violations(&recorder.records()).is_empty());
        let client = Client { recorder: &recorder, member, api: cluster.api(member), write_query: "?w=1" };
        client.write("k", &mut None, Some(recorder.tick()));
    }
    let records = recorder.records();
    assert_eq!(keys_with_violations(&records), ["k"], "{records:?}");
}

/// Injects the faults into a new cluster, while each member has two clients.
fn assert_linearizable(faults: &[Fault], rng: &mut StdRng) {
    let mut faulty = FaultyCluster::start();
    let recorder = Recorder::default();
    // The history is checked even if the requests stall or a client fails, because a violation may be the cause.
    let run = catch_unwind(AssertUnwindSafe(|| run_clients(&mut faulty, faults, &recorder, rng)));
    let records = recorder.records();
    let path = faulty.cluster.temp_dir().join("history.txt");
    fs::write(&path, to_text(&records)).unwrap();
    let unknown_count =
        records.iter().filter(|record| matches!(record.operation, Operation::Unknown(_))).count();
    println!("{} operations, {unknown_count} with an unknown outcome", records.len());
    let keys = keys_with_violations(&records);
    assert!(keys.is_empty(), "the operations on {keys:?} in {} are not linearizable", path.display());
    run.unwrap_or_else(|panic| resume_unwind(panic));
    let unfenced = records.iter().find(|record| matches!(record.operation, Operation::Applied(_, None)));
    assert!(unfenced.is_none(), "a write has no fencing token: {unfenced:?}");
}

fn run_clients(faulty: &mut FaultyCluster, faults: &[Fault], recorder: &Recorder, rng: &mut StdRng) {
    thread::scope(|scope| {
        for member in MEMBERS {
            for write_query in ["", "?w=quorum"] {
                let client = Client { recorder, member, api: faulty.cluster.api(member), write_query };
                let client_rng = StdRng::from_rng(rng);
                scope.spawn(move || client.run(client_rng));
            }
        }
        // The scope ends only when the clients have stopped, also after a panic.
        let injection = catch_unwind(AssertUnwindSafe(|| {
            wait_for_successes(recorder, &MEMBERS);
            faults.iter().for_each(|fault| faulty.inject(*fault, recorder, rng));
        }));
        recorder.stop();
        injection.unwrap_or_else(|panic| resume_unwind(panic));
    });
}

/// Returns a line for each operation, sorted by key and start.
fn to_text(records: &[Record]) -> String {
    let mut sorted = Vec::from_iter(records);
    sorted.sort_by_key(|record| (&record.key, record.started_at));
    let mut text = String::new();
    for Record { key, member, started_at, ended_at, operation } in sorted {
        writeln!(text, "{key} {started_at}..{ended_at} n{} {operation:?}", member + 1).unwrap();
    }
    text
}
