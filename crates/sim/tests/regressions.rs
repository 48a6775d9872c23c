//! What random runs found wrong, in the checkers themselves for the most part, each in a small form.

use std::time::Duration;

use model::HowMany;
use sim::client::RequestOptions;
use sim::client::{Op, OpKind};
use sim::fault::Fault;
use sim::plan::Plan;
use sim::run::run;
use sim::{HostId, HostSettings, SimConfig, SurvivingWrites};

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn h(number: u16) -> HostId {
    HostId(number)
}

/// A machine that is switched on at this time and asks one other to let it in; the one that asks nobody founds.
fn host(number: u16, seed_host: Option<u16>, start_ms: u64) -> (HostId, HostSettings, Duration) {
    let seeds = seed_host.map(|seed| format!("h{seed}.example:7711")).into_iter().collect();
    (h(number), HostSettings { name: format!("n{number}"), seeds, can_found: false }, ms(start_ms))
}

fn put(host: u16, key: u16, micros: u64) -> (Duration, Op) {
    (
        Duration::from_micros(micros),
        Op { host: h(host), key, kind: OpKind::Put(1), token_index: None, options: None },
    )
}

/// Seed 1807 with `--restores`: a backup of a node that was asking to be let in is put back after the node was wiped and
/// replaced. Its id was removed, so it is never let in; it says so.
#[test]
fn restored_node_with_removed_id_may_stay_bootstrapping() {
    let plan = Plan {
        config: SimConfig { seed: 1, ..SimConfig::default() },
        hosts: vec![host(1, None, 0), host(2, Some(1), 10), host(3, Some(1), 20), host(4, Some(1), 30)],
        ops: Vec::new(),
        faults: vec![
            (ms(1), Fault::Partition { group: vec![h(4)], one_way: false, duration: ms(3_000) }),
            (ms(1_000), Fault::BackUp { host: h(4) }),
            (ms(10_000), Fault::WipeDisk { host: h(4), downtime: ms(500) }),
            (ms(40_000), Fault::Restore { host: h(4), downtime: ms(500) }),
        ],
        end: ms(45_000),
    };
    assert_eq!(run(&plan, false).violation, None);
}

/// Seed 314 with `--forget-deletes`: a member that was replaced is put back to an old backup, on a slow clock and behind a cut, and
/// takes writes before it hears that it was removed. Nobody takes them for its members' any more.
#[test]
fn removed_member_may_write_below_watermark() {
    let plan = Plan {
        config: SimConfig { seed: 1, ..SimConfig::default() },
        hosts: vec![host(1, None, 0), host(2, Some(1), 10), host(3, Some(1), 20), host(4, Some(1), 30)],
        ops: (0..40).map(|number| put(4, 1, 82_600_020 + number * 50)).collect(),
        faults: vec![
            (ms(3_000), Fault::ClockJump { host: h(4), delta_ms: -940_000 }),
            (ms(10_000), Fault::BackUp { host: h(4) }),
            (ms(20_000), Fault::WipeDisk { host: h(4), downtime: ms(500) }),
            (ms(80_000), Fault::Partition { group: vec![h(4)], one_way: false, duration: ms(3_000) }),
            (ms(80_000), Fault::Restore { host: h(4), downtime: ms(500) }),
        ],
        end: ms(85_000),
    };
    let outcome = run(&plan, false);
    assert_eq!(outcome.violation, None);
    assert!(outcome.stats.acknowledged > 0, "it took nothing");
}

/// Seed 1081 with `--forget-deletes`: a member that is behind does not know of the one member that could fill it, since
/// that one was let in while it was away; they have no wire version in common until faults stop.
#[test]
fn behind_member_is_refilled_by_member_it_does_not_know() {
    let plan = Plan {
        config: SimConfig { seed: 1, ..SimConfig::default() },
        hosts: vec![host(1, Some(2), 2_100), host(2, None, 0), host(3, Some(2), 10)],
        ops: vec![put(3, 1, 6_700_000), put(3, 4, 6_750_000)],
        faults: vec![
            (ms(2_000), Fault::Upgrade { host: h(3), downtime: ms(3_400), oldest: 2, newest: 2 }),
            (ms(4_140), Fault::WipeDisk { host: h(2), downtime: ms(800) }),
            (
                ms(8_000),
                Fault::BitRot { host: h(3), record_permille: 500, bit: 300, detected_after: ms(800) },
            ),
        ],
        end: ms(20_000),
    };
    assert_eq!(run(&plan, false).violation, None);
}

/// Seed 268 with `--restores`: a record rots while its node is stopped, after a stop that lets it begin by its digests alone.
/// The search for damage comes to it later than faults stop.
#[test]
fn corruption_during_downtime_is_found_before_quiescence() {
    let plan = Plan {
        config: SimConfig { seed: 1, ..SimConfig::default() },
        hosts: vec![host(1, None, 0), host(2, Some(1), 10), host(3, Some(1), 20)],
        ops: vec![put(1, 1, 5_000_000)],
        faults: vec![
            (ms(10_000), Fault::Restart { host: h(2), downtime: ms(2_000), new_address: false }),
            (ms(11_000), Fault::BitRot { host: h(2), record_permille: 0, bit: 300, detected_after: ms(10) }),
        ],
        end: ms(11_500),
    };
    assert_eq!(run(&plan, false).violation, None);
}

/// Seed 3552 with `--forget-deletes`, 787 with `--restores`: two members each lose a record, and come back elsewhere at the
/// same time. Each asks the other, by its name, where the members are, and neither serves before it has met the other.
#[test]
fn behind_members_find_each_other_at_new_addresses() {
    let crash_and_move = |number, downtime| Fault::Crash {
        host: h(number),
        surviving: SurvivingWrites::Nothing,
        power_loss: true,
        downtime,
        new_address: true,
    };
    let bit_rot =
        |number| Fault::BitRot { host: h(number), record_permille: 0, bit: 300, detected_after: ms(10) };
    let plan = Plan {
        config: SimConfig { seed: 1, ..SimConfig::default() },
        hosts: vec![host(1, Some(2), 10), host(2, None, 0)],
        ops: vec![put(1, 1, 5_000_000)],
        faults: vec![
            (ms(14_000), bit_rot(1)),
            (ms(14_000), bit_rot(2)),
            (ms(14_005), crash_and_move(1, ms(1_000))),
            (ms(14_006), crash_and_move(2, ms(1_200))),
        ],
        end: ms(18_000),
    };
    assert_eq!(run(&plan, false).violation, None);
}

/// A record that rots at its coordinator while its own disk is slow with it: the client is told of two that store it, for the
/// loss came after the write.
#[test]
fn record_lost_before_response_counts_as_stored() {
    let options = Some(RequestOptions::new(HowMany::All));
    let write = Op { host: h(3), key: 1, kind: OpKind::Put(1), token_index: None, options };
    let plan = Plan {
        config: SimConfig { seed: 1, ..SimConfig::default() },
        hosts: vec![host(1, None, 0), host(2, Some(1), 10), host(3, Some(1), 20)],
        ops: vec![(ms(5_000), write)],
        faults: vec![
            (ms(4_900), Fault::SlowDisk { host: h(3), factor: 100, duration: ms(3_000) }),
            (
                ms(5_001),
                Fault::BitRot { host: h(3), record_permille: 0, bit: 300, detected_after: ms(4_000) },
            ),
        ],
        end: ms(10_000),
    };
    assert_eq!(run(&plan, false).violation, None);
}

/// One of two has lost its disk, and a third joins. The two that are left are most of three; but of those whose addition
/// everybody knows one alone is left, so the lost one is removed by force only.
#[test]
fn wiped_member_of_two_waits_although_third_joined() {
    let plan = Plan {
        config: SimConfig { seed: 1, ..SimConfig::default() },
        hosts: vec![host(1, None, 0), host(2, Some(1), 10), host(3, Some(1), 13_000)],
        ops: Vec::new(),
        faults: vec![(ms(9_400), Fault::WipeDisk { host: h(2), downtime: ms(1_200) })],
        end: ms(20_000),
    };
    assert_eq!(run(&plan, false).violation, None);
}

/// Three members. h3 is cut off, lets h4 in behind the cut, and is evicted by the other two.
fn join_during_partition(join_at_ms: u64, ops: Vec<(Duration, Op)>) -> Plan {
    let mut config = SimConfig { seed: 1, ..SimConfig::default() };
    config.core.purge_grace = ms(1_000);
    Plan {
        config,
        hosts: vec![
            host(1, None, 0),
            host(2, Some(1), 10),
            host(3, Some(1), 20),
            host(4, Some(3), join_at_ms),
        ],
        ops,
        faults: vec![
            (ms(15_000), Fault::Partition { group: vec![h(3), h(4)], one_way: false, duration: ms(40_000) }),
            (ms(30_000), Fault::Evict { host: h(1), target: h(3), force: false }),
        ],
        end: ms(60_000),
    }
}

/// Nobody waits for h4 before a delete is forgotten. It keeps the value while the cut lasts, and brings it to nobody.
#[test]
fn orphan_keeps_deleted_value_until_partition_ends() {
    let (at, delete) = put(1, 1, 17_000_000);
    let ops = vec![put(1, 1, 3_000_000), (at, Op { kind: OpKind::Delete, ..delete })];
    for join_at_ms in [16_000, 54_000] {
        assert_eq!(run(&join_during_partition(join_at_ms, ops.clone()), false).violation, None);
    }
}

/// h4 is added above the others' watermark, so it stays a member. It holds a write of h3 from under that watermark.
#[test]
fn orphan_quarantines_write_of_evicted_member() {
    let outcome = run(&join_during_partition(54_000, vec![put(3, 1, 16_000_000)]), false);
    assert_eq!(outcome.violation, None);
    assert_eq!(outcome.stats.quarantined, 1);
}
