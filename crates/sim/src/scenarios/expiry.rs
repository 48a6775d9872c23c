//! Scenarios for values with a TTL. The *expiry horizon* is the latest time that the clocks of a majority of
//! the members have reached. An expired value is removed from disk once the horizon passes its expiry time.
//!
//! Each scenario shows what goes wrong if its `rule` is disabled. `h(n)` is host n, and
//! `put_acked(host, n, ..)` writes key n.

use std::time::Duration;

use gossip::rules::Rule;

use super::{Scenario, default_config, h, secs, without_clock_check};
use crate::checks::Violation;
use crate::client::key;
use crate::disk::SurvivingWrites;
use crate::fault::Fault;
use crate::host::{HostId, HostSettings};
use crate::world::World;

const DAY_MS: i64 = 86_400_000;
const YEAR_MS: i64 = 365 * DAY_MS;
const HOUR: Duration = Duration::from_secs(3_600);

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::HorizonByMajority,
        description: "One node's clock is a day ahead, and a value expires in an hour. If a single clock \
                could expire values, that node would remove the value from the whole cluster. Values that \
                really have expired must still be removed while a member is down.",
        configure: default_config,
        script: clock_one_day_ahead,
    },
    Scenario {
        rule: Rule::EntryKeepsLatestExpiry,
        description: "A permanent value is overwritten by one with a TTL, while a member that has the \
                permanent value is cut off by a partition. If the entry were removed when the new value \
                expires, the old value would reappear when that member returns.",
        configure: default_config,
        script: expiring_value_replaces_permanent_value,
    },
    Scenario {
        rule: Rule::TtlCountsFromHorizon,
        description: "A coordinator whose timestamps lag by over a minute accepts a value with a TTL of 30 \
                seconds. If the TTL started at the coordinator's time, the acknowledged value would already \
                be expired at every other member.",
        configure: without_clock_check,
        script: coordinator_with_slow_clock,
    },
    Scenario {
        rule: Rule::TwoMemberHorizon,
        description: "One of two members has a clock that is a day ahead, and the other is suspended for \
                several seconds. The running member is not a majority, so its clock must not remove a value \
                that expires in an hour.",
        configure: default_config,
        script: one_of_two_members_pauses,
    },
    Scenario {
        rule: Rule::HorizonIgnoresClockJumps,
        description: "The clocks of two of three members jump a year ahead for one minute. If the expiry \
                horizon followed them, every value that expires within a year would be lost.",
        configure: default_config,
        script: majority_of_clocks_briefly_ahead,
    },
    Scenario {
        rule: Rule::AdvanceByElapsedTime,
        description: "A node creates a cluster while its clock is a year ahead. The clock is corrected, and \
                other nodes join. A value with a TTL of five seconds must still expire on time, and \
                tombstones must be collected, without waiting a year for the clocks to catch up.",
        configure: default_config,
        script: founder_clock_one_year_ahead,
    },
];

fn is_visible(world: &mut World, host: HostId, key_number: u16) -> Result<bool, Violation> {
    let (value_count, _) = world.read_all_siblings(host, key_number)?;
    Ok(value_count > 0)
}

fn expect_visible(world: &mut World, host: HostId, key_number: u16) -> Result<(), Violation> {
    if is_visible(world, host, key_number)? {
        Ok(())
    } else {
        world.scenario_error("an unexpired value is not visible")
    }
}

fn clock_one_day_ahead(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.inject(&Fault::ClockJump { host: h(1), delta_ms: DAY_MS });
    world.put_acked_with_ttl(h(2), 1, "within the hour", HOUR)?;
    world.run_for(secs(30))?;
    expect_visible(world, h(2), 1)?;
    world.inject(&Fault::Crash {
        host: h(3),
        surviving: SurvivingWrites::Nothing,
        power_loss: true,
        downtime: secs(60),
        new_address: false,
    });
    for key_number in 10..30 {
        world.put_acked_with_ttl(h(2), key_number, "a session", secs(5))?;
    }
    world.run_for(secs(50))?;
    let expired_keys_on_disk =
        (10..30).filter(|key_number| world.has_record(h(2), &key(*key_number))).count();
    if expired_keys_on_disk > 0 {
        return world.scenario_error("expired values were not removed while a member is down");
    }
    expect_visible(world, h(2), 1)
}

fn expiring_value_replaces_permanent_value(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    // Host 2 is down during both writes. After the overwrite, only host 3 has the permanent value.
    world.inject(&Fault::Crash {
        host: h(2),
        surviving: SurvivingWrites::Nothing,
        power_loss: true,
        downtime: secs(4),
        new_address: false,
    });
    world.put_acked(h(1), 1, "lasting", None)?;
    world.run_for(secs(2))?;
    world.inject(&Fault::Partition { group: vec![h(3)], one_way: false, duration: secs(60) });
    world.put_acked_with_ttl(h(1), 1, "for three seconds", secs(3))?;
    world.run_for(secs(80))
}

fn coordinator_with_slow_clock(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    // Timestamps never decrease, so after this jump host 1's timestamps stand still and fall behind.
    world.inject(&Fault::ClockJump { host: h(1), delta_ms: -DAY_MS });
    world.run_for(secs(75))?;
    world.put_acked_with_ttl(h(1), 1, "for thirty seconds", secs(30))?;
    world.run_for(secs(3))?;
    expect_visible(world, h(2), 1)
}

fn one_of_two_members_pauses(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    world.inject(&Fault::ClockJump { host: h(1), delta_ms: DAY_MS });
    world.put_acked_with_ttl(h(2), 1, "within the hour", HOUR)?;
    world.run_for(secs(25))?;
    world.inject(&Fault::Pause { host: h(2), duration: secs(14) });
    world.run_for(secs(45))?;
    expect_visible(world, h(2), 1)
}

/// Checks that a key is visible at all three members or at none, depending on `should_be_visible`.
fn check_visibility(world: &mut World, key_number: u16, should_be_visible: bool) -> Result<(), Violation> {
    for host in 1..=3 {
        if is_visible(world, h(host), key_number)? != should_be_visible {
            let reason =
                if should_be_visible { "hides an unexpired value" } else { "returns an expired value" };
            world.record_check("expired", Err(format!("h{host} {reason}: k{key_number}")));
        }
    }
    world.check_all()
}

fn majority_of_clocks_briefly_ahead(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.put_acked_with_ttl(h(3), 1, "within the hour", HOUR)?;
    world.run_for(secs(30))?;
    for delta_ms in [YEAR_MS, -YEAR_MS] {
        world.inject(&Fault::ClockJump { host: h(1), delta_ms });
        world.inject(&Fault::ClockJump { host: h(2), delta_ms });
        world.run_for(secs(60))?;
    }
    check_visibility(world, 1, /* should_be_visible */ true)?;
    world.put_acked_with_ttl(h(1), 2, "for five seconds", secs(5))?;
    world.run_for(secs(8))?;
    check_visibility(world, 2, /* should_be_visible */ false)
}

fn founder_clock_one_year_ahead(world: &mut World) -> Result<(), Violation> {
    // Host 1 has no seeds, so it creates the cluster.
    world.add_host(
        h(1),
        HostSettings { name: "n1".into(), seeds: Vec::new(), can_create_cluster_despite_seeds: false },
    );
    world.inject(&Fault::ClockJump { host: h(1), delta_ms: YEAR_MS });
    world.start(h(1));
    world.run_for(secs(15))?;
    world.inject(&Fault::ClockJump { host: h(1), delta_ms: -YEAR_MS });
    world.add_and_start_host(h(2), "n2", &[h(1)]);
    world.add_and_start_host(h(3), "n3", &[h(1)]);
    world.wait_until_serving(&[h(1), h(2), h(3)])?;
    world.run_for(secs(45))?;
    world.put_acked_with_ttl(h(2), 1, "for five seconds", secs(5))?;
    world.run_for(secs(2))?;
    check_visibility(world, 1, /* should_be_visible */ true)?;
    world.run_for(secs(5))?;
    check_visibility(world, 1, /* should_be_visible */ false)?;
    world.run_for(secs(30))?;
    if (1..=3).any(|host| world.has_record(h(host), &key(1))) {
        return world.scenario_error("an expired value is still on disk");
    }
    world.put_acked(h(3), 2, "to be deleted", None)?;
    world.delete(h(1), &key(2), None);
    // The tombstone can be collected once the watermark (the time up to which every member has every write)
    // has passed the delete.
    world.wait_for_watermark_past_last_write(h(2))
}
