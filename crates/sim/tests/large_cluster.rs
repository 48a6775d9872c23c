//! More members than one that does something with all of them at once: deletes are forgotten there, too.

use std::time::Duration;

use sim::client::{Op, OpKind};
use sim::fault::Fault;
use sim::plan::Plan;
use sim::run::run;
use sim::{HostId, HostSettings, SimConfig, SurvivingWrites};

/// Above 64 members memberships, starts and publications are told on, not to everyone.
const MEMBERS: u16 = 66;

fn host(number: u16) -> (HostId, HostSettings, Duration) {
    let seeds = if number == 1 { Vec::new() } else { vec!["h1.example:7711".to_owned()] };
    let settings = HostSettings { name: format!("n{number}"), seeds, can_found: false };
    (HostId(number), settings, Duration::ZERO)
}

/// Keys are written and deleted again at many members, one of which is down meanwhile; it comes back, and then the watermark
/// passes all of that at every member.
fn plan() -> Plan {
    let (mut ops, secs) = (Vec::new(), Duration::from_secs);
    for key in 0..12 {
        let op = |kind, host: u16| Op { host: HostId(host), key, kind, token_index: None, options: None };
        ops.push((secs(20), op(OpKind::Put(1), 1 + key * 5)));
        ops.push((secs(26), op(OpKind::Delete, 60 - key * 5)));
    }
    let crash = Fault::Crash {
        host: HostId(66),
        surviving: SurvivingWrites::Nothing,
        power_loss: true,
        downtime: secs(12),
        new_address: false,
    };
    let mut config = SimConfig { seed: 1, ..SimConfig::default() };
    (config.core.gc_enabled, config.core.purge_grace) = (true, secs(4));
    Plan {
        config,
        hosts: (1..=MEMBERS).map(host).collect(),
        ops,
        faults: vec![(secs(22), crash)],
        end: secs(45),
    }
}

/// No tombstone is left in a tree, nor on a disk: that is part of what must hold after quiet.
#[test]
#[ignore = "takes half a minute of a release build: cargo test --release -p mangrove-sim --test all many:: -- --ignored"]
fn collects_tombstones_with_more_than_64_members() {
    let outcome = run(&plan(), false);
    assert_eq!(outcome.violation, None);
    assert_eq!(outcome.stats.acknowledged, 24);
    assert!(outcome.stats.checks > 1_000, "{:?}", outcome.stats);
    println!("{:?}", outcome.stats);
}
