//! Tests that the experiments agree with the theory of epidemic protocols and are deterministic for a given
//! seed.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::core::CoreConfig;
use gossip::liveness::LivenessConfig;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sim::experiments::cluster::{self, ClusterConfig};
use sim::experiments::demers::{TABLE_1987, measure_epidemics};
use sim::experiments::detection::{DetectionConfig, measure_detection};
use sim::experiments::spread::{SpreadConfig, SpreadReport, measure_spread};
use sim::experiments::{Partition, story};

fn run_rumors(nodes: usize, loss_permille: u32, partition: Option<Partition>) -> SpreadReport {
    measure_spread(&SpreadConfig { nodes, writes: 10, fanout: 4, loss_permille, partition, seed: 3 })
}

fn run_full_nodes(nodes: u16, partition: Option<Partition>) -> cluster::ClusterReport {
    let core = CoreConfig { gc_enabled: false, ..CoreConfig::default() };
    let min_duration = Duration::from_secs(8);
    let config = ClusterConfig {
        zones: None,
        nodes,
        writes: 5,
        loss_permille: 10,
        partition,
        min_duration,
        core,
        seed: 3,
    };
    cluster::run(&config, &mut |_| {}).unwrap()
}

#[test]
fn rumor_rounds_grow_logarithmically() {
    let (small, large) = (run_rumors(30, 0, None), run_rumors(300, 0, None));
    assert!(small.rounds < large.rounds && large.rounds <= 16, "{small:?} {large:?}");
    assert!(large.residue < 0.03 && large.traffic < 6.0, "{large:?}");
    // A single node that sent all 10 writes directly to its 299 peers would send 2,990 messages.
    assert!(large.max_messages_sent < 300, "{large:?}");
    assert_eq!(large, run_rumors(300, 0, None));
}

#[test]
fn rumors_do_not_cross_partition_or_survive_total_loss() {
    let partitioned =
        run_rumors(40, 0, Some(Partition { first_side_percent: 50, duration: Duration::from_secs(60) }));
    assert!((0.45..0.55).contains(&partitioned.residue), "{partitioned:?}");
    let all_lost = run_rumors(40, 1_000, None);
    assert!((all_lost.residue - 39.0 / 40.0).abs() < 1e-9, "{all_lost:?}");
}

/// The production protocol follows the paper's law s = e^-m for residue s and traffic m, and needs similar
/// traffic and a similar number of rounds.
#[test]
fn rumor_spread_matches_demers_table() {
    for published in TABLE_1987.iter().take(3) {
        let measured = measure_epidemics(published.k, 1, 20, 1);
        assert!((measured.residue - (-measured.traffic).exp()).abs() < 0.02, "{measured:?}");
        assert!((measured.traffic - published.traffic).abs() < 0.8, "{measured:?} {published:?}");
        assert!((measured.t_last - published.t_last).abs() < 3.0, "{measured:?} {published:?}");
    }
}

#[test]
fn full_nodes_converge_despite_datagram_loss() {
    let report = run_full_nodes(12, None);
    assert!(report.max_convergence < Duration::from_secs(3) && report.stats.checks > 50, "{report:?}");
    assert_eq!(report, run_full_nodes(12, None));
}

#[test]
fn full_nodes_converge_after_partition() {
    let partitioned =
        run_full_nodes(12, Some(Partition { first_side_percent: 50, duration: Duration::from_secs(15) }));
    assert!(
        partitioned.mean_latency > Duration::from_secs(1)
            && partitioned.max_convergence < Duration::from_secs(10),
        "{partitioned:?}"
    );
}

#[test]
fn detects_crashes_without_false_positives() {
    for nodes in [3, 8] {
        let duration = Duration::from_secs(600);
        let liveness = LivenessConfig::default();
        let config = DetectionConfig {
            node_count: nodes,
            loss_permille: 10,
            duration,
            crash_count: 5,
            liveness,
            seed: 1,
        };
        let report = measure_detection(&config, &mut |_| {});
        assert_eq!((report.false_positive_periods, report.undetected_crashes), (0, 0), "{report:?}");
        assert!(
            report.mean_first_detection <= report.mean_full_detection
                && report.max_full_detection <= Duration::from_secs(5),
            "{report:?}"
        );
        // With 90% loss there must be false positives, which shows that the counter works.
        let lossy = DetectionConfig { loss_permille: 900, crash_count: 0, ..config };
        assert!(measure_detection(&lossy, &mut |_| {}).false_positive_periods > 0);
    }
}

#[test]
fn story_reaches_all_four_servers_in_few_rounds() {
    for seed in 0..5 {
        let story = story::run_story(seed).unwrap();
        let last = story.rounds.last().unwrap();
        assert_eq!(last.holders, [1, 2, 3, 4], "seed {seed}");
        assert!((2..=6).contains(&last.number) && story.rounds[0].deliveries.len() == 1, "{story:?}");
        assert!(story.roots.iter().all(|root| *root == story.roots[0]));
        assert_eq!(story, story::run_story(seed).unwrap());
    }
}

/// Runs a reference implementation of rumor mongering from section 1.4 of Demers et al., and returns the
/// residue and the number of rumors sent per site. All contacts in a round are simultaneous, and a useful
/// contact resets the count of redundant ones.
fn reference_epidemic(k: u8, rng: &mut StdRng) -> (f64, f64) {
    let sites = 1_000;
    let mut infected_at = vec![None; sites];
    let mut infective = BTreeMap::from([(0, 0)]);
    let (mut round, mut sent) = (0, 0);
    infected_at[0] = Some(0);
    while !infective.is_empty() {
        round += 1;
        for (from, mut redundant_contacts) in infective.clone() {
            let to = (from + rng.random_range(1..sites)) % sites;
            sent += 1;
            redundant_contacts =
                if *infected_at[to].get_or_insert(round) == round { 0 } else { redundant_contacts + 1 };
            if redundant_contacts < k {
                infective.insert(from, redundant_contacts);
            } else {
                infective.remove(&from);
            }
            if infected_at[to] == Some(round) {
                infective.entry(to).or_insert(0);
            }
        }
    }
    let missed = infected_at.iter().filter(|at| at.is_none()).count();
    (missed as f64 / sites as f64, f64::from(sent) / sites as f64)
}

/// Checks the figures in `TABLE_1987` against a reference implementation of the paper's algorithm.
#[test]
fn reference_epidemic_reproduces_demers_table() {
    let mut rng = StdRng::seed_from_u64(1);
    for row in TABLE_1987 {
        let epidemics: Vec<(f64, f64)> = (0..100).map(|_| reference_epidemic(row.k, &mut rng)).collect();
        let mean = |field: fn(&(f64, f64)) -> f64| epidemics.iter().map(field).sum::<f64>() / 100.0;
        let (residue, traffic) = (mean(|epidemic| epidemic.0), mean(|epidemic| epidemic.1));
        // The tolerances allow for the rounding of the published figures.
        assert!((residue / row.residue - 1.0).abs() < 0.15, "k {}: {residue}", row.k);
        assert!((traffic / row.traffic - 1.0).abs() < 0.05, "k {}: {traffic}", row.k);
    }
}

#[test]
fn each_write_crosses_to_each_zone_about_once() {
    let zones = sim::zones::ZoneLayout::THREE_REGIONS;
    let run = |nodes, writes| {
        let (min_duration, core) = (Duration::from_secs(20), CoreConfig::default());
        let config = ClusterConfig {
            zones: Some(zones),
            nodes,
            writes,
            loss_permille: 0,
            partition: None,
            min_duration,
            core,
            seed: 1,
        };
        cluster::run(&config, &mut |_| {}).unwrap()
    };
    let (idle, busy) = (run(9, 1), run(9, 100));
    let bytes_per_write = (busy.stats.bytes_between_zones - idle.stats.bytes_between_zones) / 100;
    assert!(bytes_per_write < 1_000, "{bytes_per_write}");
    assert!(busy.mean_convergence < zones.round_trip * 7 / 10, "{busy:?}");
}
