//! Injects random faults into a cluster under load.
//!
//! `CHAOS_SEED` selects the faults and `CHAOS_ROUNDS` sets the number of rounds. Timing differs between runs,
//! so a seed does not reproduce a run exactly.

use std::thread::sleep;
use std::time::Duration;

use crate::support::{Cluster, FAST_REPAIR};
use jiff::Timestamp;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const NODES: usize = 4;
const FAULTS_PER_ROUND: usize = 8;

#[test]
#[ignore = "takes minutes: .ci/run chaos runs it"]
fn random_faults_lose_no_acknowledged_writes() {
    let from_environment = |name| std::env::var(name).ok().map(|text: String| text.parse::<u64>().unwrap());
    let seed = from_environment("CHAOS_SEED").unwrap_or_else(crate::support::test_seed);
    let rounds = from_environment("CHAOS_ROUNDS").unwrap_or(3);
    println!("CHAOS_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start_for_faults(NODES, FAST_REPAIR);
    for round in 0..rounds {
        println!("--- round {round}");
        run_round(&mut cluster, &mut rng, &format!("r{round}"));
    }
}

fn run_round(cluster: &mut Cluster, rng: &mut StdRng, prefix: &str) {
    let apis = cluster.apis();
    let workload = cluster.start_workload(2, prefix);
    for _ in 0..FAULTS_PER_ROUND {
        inject_fault(cluster, rng);
        sleep(Duration::from_millis(rng.random_range(0..1_500)));
    }
    cluster.start_all();
    let ledger = workload.finish();
    cluster.wait_in_sync(Timestamp::now());
    ledger.assert_no_violations(&apis);

    // Every node has all data now, so one node can lose its disk without losing a write.
    let victim = rng.random_range(0..NODES);
    println!("n{} is wiped", victim + 1);
    cluster.nodes[victim].kill9();
    cluster.nodes[victim].wipe();
    // The wiped node must rejoin instead of founding a new cluster, even if it is configured as the founder.
    cluster.start_all();
    cluster.wait_in_sync(Timestamp::now());
    ledger.assert_no_violations(&apis);
}

/// Kills, restarts, stops or pauses a random node. If that node is already down, starts it instead.
fn inject_fault(cluster: &mut Cluster, rng: &mut StdRng) {
    let pause = Duration::from_millis(rng.random_range(100..7_000));
    let (kind, node) = (rng.random_range(0..5), &mut cluster.nodes[rng.random_range(0..NODES)]);
    if !node.is_started() {
        println!("{} is started", node.name);
        return node.start();
    }
    match kind {
        0 => {
            println!("{} is killed", node.name);
            node.kill9();
        }
        1 => {
            println!("{} is killed and restarted immediately", node.name);
            node.kill9();
            node.start();
        }
        2 => {
            println!("{} is stopped", node.name);
            node.stop();
        }
        _ => {
            println!("{} is paused for {pause:?}", node.name);
            node.pause();
            sleep(pause);
            node.resume();
        }
    }
}
