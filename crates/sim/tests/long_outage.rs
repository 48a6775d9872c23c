//! Tests that a member can return with stale data after a month of downtime without resurrecting anything.

use std::time::Duration;

use sim::client::{Op, OpKind};
use sim::fault::Fault;
use sim::plan::Plan;
use sim::run::run;
use sim::{HostId, HostSettings, SimConfig, SurvivingWrites};

const MONTH: Duration = Duration::from_secs(30 * 86_400);
/// The time at which host 3 goes down. It has every write made before then.
const DOWN_AT: Duration = Duration::from_secs(30);

fn h(number: u16) -> HostId {
    HostId(number)
}

fn host(number: u16) -> (HostId, HostSettings, Duration) {
    let seeds = if number == 1 { Vec::new() } else { vec!["h1.example:7711".to_owned()] };
    (
        h(number),
        HostSettings { name: format!("n{number}"), seeds, can_create_cluster_despite_seeds: false },
        Duration::ZERO,
    )
}

fn op(at: Duration, host: u16, key: u16, kind: OpKind) -> (Duration, Op) {
    (at, Op { host: h(host), key_number: key, kind, context_token_index: None, options: None })
}

/// Writes eight keys and then takes host 3 down for `downtime`. During the outage, some of the keys are
/// deleted, overwritten or expire. Host 3 returns with the old values of all eight.
fn plan(downtime: Duration) -> Plan {
    let mut ops = Vec::new();
    for key in 0..8 {
        let at = Duration::from_secs(10 + u64::from(key));
        let kind = if key < 2 { OpKind::PutWithTtl(1, MONTH / 2) } else { OpKind::Put(1) };
        ops.push(op(at, 1 + key % 3, key, kind));
    }
    for (index, key) in (2..6).enumerate() {
        let at = DOWN_AT
            + Duration::from_secs(5)
            + (downtime - Duration::from_secs(10)).mul_f64(index as f64 / 4.0);
        let kind = if key % 2 == 0 { OpKind::Delete } else { OpKind::Put(2) };
        ops.push(op(at, 1 + key % 2, key, kind));
    }
    let restart_at = DOWN_AT + downtime;
    ops.push(op(restart_at + Duration::from_secs(20), 3, 9, OpKind::Put(3)));
    let crash = Fault::Crash {
        host: h(3),
        surviving: SurvivingWrites::Prefix(1_000),
        power_loss: false,
        downtime,
        new_address: false,
    };
    Plan {
        config: SimConfig { seed: 1, ..SimConfig::default() },
        hosts: (1..=3).map(host).collect(),
        ops,
        faults: vec![(DOWN_AT, crash)],
        end: restart_at + Duration::from_secs(30),
    }
}

/// Simulates the month by moving all clocks forward, so the outage takes only two minutes of simulated time.
#[test]
fn month_long_outage_by_clock_jump_resurrects_nothing() {
    let mut plan = plan(Duration::from_secs(120));
    let delta_ms = i64::try_from(MONTH.as_millis()).unwrap();
    let jump_at = DOWN_AT + Duration::from_secs(60);
    plan.faults.extend((1..=3).map(|host| (jump_at, Fault::ClockJump { host: h(host), delta_ms })));
    let outcome = run(&plan, false);
    assert_eq!(outcome.violation, None);
    assert_eq!(outcome.stats.acknowledged_writes, plan.ops.len() as u64);
}

/// Simulates every second of the month, which takes several minutes in a release build.
#[test]
#[ignore = "takes minutes: cargo test --release -p mangrove-sim --test all long_outage:: -- --ignored"]
fn month_long_outage_resurrects_nothing() {
    let plan = plan(MONTH);
    let outcome = run(&plan, false);
    assert_eq!(outcome.violation, None);
    assert_eq!(outcome.stats.acknowledged_writes, plan.ops.len() as u64);
    println!("{:?}", outcome.stats);
}
