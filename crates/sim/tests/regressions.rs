//! Minimal reproductions of failures that random runs found. Most of them were bugs in the invariant checks.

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

/// Returns a host that starts at `start_ms` and joins through `seed_host`. A host without a seed founds the
/// cluster.
fn host(number: u16, seed_host: Option<u16>, start_ms: u64) -> (HostId, HostSettings, Duration) {
    let seeds = seed_host.map(|seed| format!("h{seed}.example:7711")).into_iter().collect();
    (
        h(number),
        HostSettings { name: format!("n{number}"), seeds, can_create_cluster_despite_seeds: false },
        ms(start_ms),
    )
}

fn put(host: u16, key: u16, micros: u64) -> (Duration, Op) {
    (
        Duration::from_micros(micros),
        Op { host: h(host), key_number: key, kind: OpKind::Put(1), context_token_index: None, options: None },
    )
}

/// Found by seed 1807. A node is backed up while it is trying to join, then wiped and replaced, and finally
/// restored from that backup. Its ID has been removed, so it is never admitted, and it reports that.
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

/// Found by seed 314. A replaced member is restored from an old backup while it is partitioned and its clock
/// is slow. It accepts writes before it learns of its removal. Those writes no longer count as writes of a
/// member.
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
    assert!(outcome.stats.acknowledged_writes > 0, "no write was acknowledged");
}

/// Found by seed 1081. A member that is behind does not know the only member from which it could catch up,
/// because that member joined while it was down. The two share no wire version until the faults end.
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

/// Found by seed 268. A record is corrupted while its node is stopped. The shutdown was clean, so the restart
/// loads only the digests, and the scrub finds the corruption only after the faults have ended.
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

/// Found by seeds 3552 and 787. Two members each lose a record and restart at new addresses at the same time.
/// Each must find the other through a seed's host name, and neither may serve before they have completed a
/// session.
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

/// A member whose clock was set back moves, and then both members are restored from backups. The peer's
/// backup has the old address with a later timestamp, so the new address loses every merge. The peer must
/// dial the new address anyway, because the member has no other way to learn of the conflict.
#[test]
fn member_is_found_although_its_old_address_has_a_later_timestamp() {
    let restart = |new_address| Fault::Restart { host: h(1), downtime: ms(500), new_address };
    let plan = Plan {
        config: SimConfig { seed: 1, ..SimConfig::default() },
        hosts: vec![host(1, None, 0), host(2, Some(1), 10)],
        ops: Vec::new(),
        faults: vec![
            (ms(5_000), Fault::ClockJump { host: h(1), delta_ms: -86_400_000 }),
            (ms(6_000), Fault::BackUp { host: h(1) }),
            (ms(8_000), restart(false)),
            (ms(12_000), restart(false)),
            (ms(16_000), Fault::BackUp { host: h(2) }),
            (ms(18_000), restart(true)),
            (ms(22_000), Fault::Restore { host: h(1), downtime: ms(1_000) }),
            (ms(22_000), Fault::Restore { host: h(2), downtime: ms(500) }),
        ],
        end: ms(25_000),
    };
    assert_eq!(run(&plan, false).violation, None);
}

/// A record is corrupted at its coordinator while the coordinator's slow disk is still flushing it. The
/// coordinator counts as a copy in the response, because the record was lost only after it was written.
#[test]
fn record_lost_before_response_counts_as_stored() {
    let options = Some(RequestOptions::new(HowMany::All));
    let write = Op { host: h(3), key_number: 1, kind: OpKind::Put(1), context_token_index: None, options };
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

/// One of two members loses its disk, and a third member joins. The two live members are a majority of three,
/// but only one of them is established, meaning that all members know of its addition. The wiped member can
/// therefore be evicted only by force.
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

/// Returns a plan with three members, in which h3 is partitioned, admits h4 during the partition, and is
/// evicted by the other two. This makes h4 an *orphan*.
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

/// The cluster collects a tombstone without waiting for h4. The orphan keeps the deleted value during the
/// partition, but never spreads it.
#[test]
fn orphan_keeps_deleted_value_until_partition_ends() {
    let (at, delete) = put(1, 1, 17_000_000);
    let ops = vec![put(1, 1, 3_000_000), (at, Op { kind: OpKind::Delete, ..delete })];
    for join_at_ms in [16_000, 54_000] {
        assert_eq!(run(&join_during_partition(join_at_ms, ops.clone()), false).violation, None);
    }
}

/// The orphan h4 is added above the others' watermark, so it remains a member. It has a write of h3 from
/// below that watermark, which it must quarantine.
#[test]
fn orphan_quarantines_write_of_evicted_member() {
    let outcome = run(&join_during_partition(54_000, vec![put(3, 1, 16_000_000)]), false);
    assert_eq!(outcome.violation, None);
    assert_eq!(outcome.stats.quarantined_writes, 1);
}
