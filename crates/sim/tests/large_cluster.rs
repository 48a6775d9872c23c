//! Tests garbage collection of tombstones in a cluster that is too large for broadcasts.

use std::time::Duration;

use sim::client::{Op, OpKind};
use sim::fault::Fault;
use sim::plan::Plan;
use sim::run::run;
use sim::{HostId, HostSettings, SimConfig, SurvivingWrites};

/// With more than 64 members, membership updates, restarts and published summary vectors spread by gossip
/// instead of being broadcast.
const MEMBERS: u16 = 66;

fn host(number: u16) -> (HostId, HostSettings, Duration) {
    let seeds = if number == 1 { Vec::new() } else { vec!["h1.example:7711".to_owned()] };
    let settings =
        HostSettings { name: format!("n{number}"), seeds, can_create_cluster_despite_seeds: false };
    (HostId(number), settings, Duration::ZERO)
}

/// Writes and deletes keys at many members while one member is temporarily down. After that member returns,
/// the watermark must pass all of the deletes at every member.
fn plan(members: u16) -> Plan {
    let (mut ops, secs) = (Vec::new(), Duration::from_secs);
    for key in 0..12 {
        let op = |kind, host: u16| Op {
            host: HostId(host),
            key_number: key,
            kind,
            context_token_index: None,
            options: None,
        };
        ops.push((secs(20), op(OpKind::Put(1), 1 + key * 5 % (members - 1))));
        ops.push((secs(26), op(OpKind::Delete, 1 + (59 - key * 5) % (members - 1))));
    }
    let crash = Fault::Crash {
        host: HostId(members),
        surviving: SurvivingWrites::Nothing,
        power_loss: true,
        downtime: secs(12),
        new_address: false,
    };
    let mut config = SimConfig { seed: 1, ..SimConfig::default() };
    (config.core.gc_enabled, config.core.purge_grace) = (true, secs(4));
    Plan {
        config,
        hosts: (1..=members).map(host).collect(),
        ops,
        faults: vec![(secs(22), crash)],
        end: secs(45),
    }
}

/// The quiescence checks verify that no tombstone remains in any Merkle tree or on any disk.
#[test]
#[ignore = "takes half a minute in a release build: cargo test --release -p mangrove-sim --test all large_cluster:: -- --ignored"]
fn collects_tombstones_with_more_than_64_members() {
    let outcome = run(&plan(MEMBERS), false);
    assert_eq!(outcome.violation, None);
    assert_eq!(outcome.stats.acknowledged_writes, 24);
    assert!(outcome.stats.checks > 1_000, "{:?}", outcome.stats);
    println!("{:?}", outcome.stats);
}

/// With more than 16 peers, a node connects to only a sample of them.
#[test]
fn collects_tombstones_with_20_members() {
    let outcome = run(&plan(20), false);
    assert_eq!((outcome.violation, outcome.stats.acknowledged_writes), (None, 24));
}
