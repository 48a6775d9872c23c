//! Scenarios for counters, hashes, sets and TTL updates. All of them use one key and three members, two of which have
//! wrong clocks. The nth increment adds 4^n, starting with 1.

use std::time::Duration;

use gossip::rules::Rule;
use model::{Component, Contribution, Dot, Entry, Hlc, HowMany, Sibling, Ttl, WriterId};

use super::{Scenario, default_config, h, manual_sessions, partition, secs, without_rumors};
use crate::checks::Violation;
use crate::client::{OpRequest, OpResult, RequestOptions, key};
use crate::disk::SurvivingWrites;
use crate::fault::Fault;
use crate::host::HostId;
use crate::typed::TypedOp::{self, Delete, Increment, RemoveField, Set, SetField, UpdateTtl};
use crate::world::{SimConfig, World};

const KEY: u16 = 1;
const ALL: [HostId; 3] = [h(1), h(2), h(3)];
const HOUR: Option<Duration> = Some(secs(3_600));

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::ContributionPerIncarnation,
        description: "A member is restored from a backup that lacks its last increment, and increments again. If \
                it continued the total on its disk, the new total would replace the last increment.",
        configure: default_config,
        script: restored_member_increments,
    },
    Scenario {
        rule: Rule::ContributionNamesWriter,
        description: "A counter is imported at two members that cannot reach each other. Each import assigns new \
                dots. If a contribution were identified by its dot, the counter would double.",
        configure: default_config,
        script: counter_is_imported_twice,
    },
    Scenario {
        rule: Rule::CompactOnlyBelowWatermark,
        description: "One member compacts a counter while another adds to today's contribution. If today could be \
                compacted, the total would hide that increment.",
        configure: compact_early,
        script: increment_during_compaction,
    },
    Scenario {
        rule: Rule::LatestCompactedTotalCounts,
        description: "Two members compact the same days on both sides of a partition. If both totals counted, \
                those days would count twice.",
        configure: short_days,
        script: concurrent_compactions,
    },
    Scenario {
        rule: Rule::CompactAfterWatermarkPassesStart,
        description: "A member is restored from a backup with a counter that has since been deleted, and \
                increments it. If it compacted the old contributions, they would return under a new dot.",
        configure: short_days,
        script: restored_member_compacts,
    },
    Scenario {
        rule: Rule::TtlUpdateKeepsDot,
        description: "A session is deleted on one side of a partition and extended on the other. If the extension \
                copied the value, it would undo the logout.",
        configure: default_config,
        script: extension_races_with_delete,
    },
    Scenario {
        rule: Rule::LaterTtlUpdateWins,
        description: "A TTL of an hour is shortened to five seconds. If the longer TTL won a merge, the value \
                would not expire.",
        configure: default_config,
        script: ttl_is_shortened,
    },
    Scenario {
        rule: Rule::ComponentWithoutTtlAdoptsTtl,
        description: "A rate limiter sets a TTL after its first increment, while another member increments too. If \
                that contribution did not adopt the TTL, the limit would never be lifted.",
        configure: default_config,
        script: increment_races_with_first_ttl,
    },
    Scenario {
        rule: Rule::IncrementSkipsExpired,
        description: "A rate limiter's window has expired but is still on disk. If an increment built on it, the \
                new window would start with the old total.",
        configure: default_config,
        script: increment_after_expiry,
    },
    Scenario {
        rule: Rule::WriteRemovesOtherTypes,
        description: "A key is written as a string and as a hash on two sides of a partition, and the hash wins. \
                If the string stayed, removing the last field would expose it.",
        configure: default_config,
        script: last_field_hides_string,
    },
    Scenario {
        rule: Rule::SiblingPerField,
        description: "One member removes a field while another sets a different one. If setting a field rewrote \
                the whole hash, the removed field would return.",
        configure: default_config,
        script: field_is_set_during_removal,
    },
    Scenario {
        rule: Rule::MergeBeforeRemovingExpired,
        description: "A quorum read fetches a copy that has missed a TTL extension. If its expired value were \
                removed before the merge, the copy would delete the extended value.",
        configure: manual_sessions,
        script: stale_copy_is_merged,
    },
    Scenario {
        rule: Rule::ExtendedSiblingsWaitForWatermark,
        description: "A member is down while a hash is extended, and returns after the old expiry. If it removed \
                the expired fields at once, it would delete them everywhere.",
        configure: default_config,
        script: member_misses_extension,
    },
    Scenario {
        rule: Rule::LeaveUnknownExtendedToRepair,
        description: "Two members drop an expired session that a third has extended, and then receive it in a \
                rumor. If they rejected the old value as obsolete, they would record it as deleted.",
        configure: only_rumors,
        script: rumor_of_dropped_value,
    },
    Scenario {
        rule: Rule::DeltaCarriesTtlUpdate,
        description: "A TTL extension spreads only by anti-entropy. If the value were sent as a bare dot, the \
                receiver would record the extension without applying it.",
        configure: without_rumors,
        script: extension_spreads_by_session,
    },
    Scenario {
        rule: Rule::ComponentAdoptsLaterTtl,
        description: "A field is added to a hash while another member extends the hash. If the field kept the old \
                TTL, it would expire before the rest.",
        configure: default_config,
        script: field_races_with_extension,
    },
    Scenario {
        rule: Rule::ResetLeavesMarkers,
        description: "A counter is deleted while another member increments it. Without a marker, that increment \
                would bring back its member's total for the whole day.",
        configure: default_config,
        script: increment_races_with_reset,
    },
    Scenario {
        rule: Rule::KeepExpiredWithoutMajority,
        description: "A member is cut off while a hash is renewed, and adds a field after the old expiry. If it removed \
                the fields that it sees as expired, the renewed hash would lose them on all members.",
        configure: default_config,
        script: field_is_set_after_missed_renewal,
    },
];

fn compact_early(config: &mut SimConfig) {
    config.limits.compaction_threshold = 2;
}

fn short_days(config: &mut SimConfig) {
    compact_early(config);
    (config.limits.counter_day, config.core.purge_grace) = (secs(5), secs(1));
}

fn only_rumors(config: &mut SimConfig) {
    config.core.sessions.enabled = false;
}

fn start(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.inject(&Fault::ClockJump { host: h(2), delta_ms: 400 });
    world.inject(&Fault::ClockJump { host: h(3), delta_ms: -300 });
    Ok(())
}

/// Applies the operations at one host, and leaves time for them to spread.
fn write(world: &mut World, host: u16, ops: &[TypedOp]) -> Result<(), Violation> {
    for op in ops {
        let request = OpRequest { host: h(host), key: &key(KEY), context_token: None, options: None };
        match world.execute_typed_op(request, *op) {
            OpResult::Written(Some(_)) => {}
            result => return world.scenario_error(&format!("{op:?} at h{host} had no effect: {result}")),
        }
    }
    world.run_for(secs(1))
}

/// Runs two operations at hosts 1 and 2, in this order, while those hosts cannot reach each other. Returns once the
/// partition has healed.
fn race(world: &mut World, first: TypedOp, second: TypedOp) -> Result<(), Violation> {
    world.inject(&partition(&[2], secs(3)));
    write(world, 1, &[first])?;
    write(world, 2, &[second])?;
    world.run_for(secs(12))
}

/// Stops host 3, which keeps the watermark from advancing.
fn crash_third(world: &mut World, downtime: Duration) {
    let surviving = SurvivingWrites::Nothing;
    world.inject(&Fault::Crash { host: h(3), surviving, power_loss: true, downtime, new_address: false });
}

/// Checks the value that a client reads at each of the hosts.
fn expect(world: &mut World, hosts: &[HostId], expected: Option<&str>) -> Result<(), Violation> {
    for host in hosts {
        let OpResult::Read(values, _) = world.get(*host, &key(KEY), /* all_siblings */ false) else {
            return world.scenario_error(&format!("{host} refused a read"));
        };
        let value = values.last().map(|value| String::from_utf8_lossy(value));
        if value.as_deref() != expected {
            world.record_check("types", Err(format!("{host} returns {value:?} instead of {expected:?}")));
        }
    }
    world.check_all()
}

/// Leaves two contributions whose days the watermark has passed.
fn count_and_wait(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    write(world, 1, &[Increment(None)])?;
    write(world, 2, &[Increment(None)])?;
    world.run_for(secs(6))?;
    world.put_acked(h(1), KEY + 1, "after the end of the day", None)?;
    ALL.into_iter().try_for_each(|host| world.wait_for_watermark_past_last_write(host))
}

/// Restores host 3 from its backup, and lets it increment the counter before it meets another member.
fn restore_and_increment(world: &mut World) -> Result<(), Violation> {
    world.inject(&partition(&[3], secs(6)));
    world.inject(&Fault::Restore { host: h(3), downtime: secs(1) });
    world.run_for(secs(4))?;
    write(world, 3, &[Increment(None)])?;
    world.run_for(secs(20))
}

fn restored_member_increments(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    write(world, 3, &[Increment(None)])?;
    world.inject(&Fault::BackUp { host: h(3) });
    write(world, 3, &[Increment(None)])?;
    restore_and_increment(world)?;
    expect(world, &ALL, Some("21"))
}

fn counter_is_imported_twice(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    let dot = Dot { hlc: Hlc::new(1_000, 0), writer: WriterId(7) };
    let contribution = Contribution {
        writer: dot.writer,
        day_end: Hlc::new(2_000, 0),
        first: dot.hlc,
        last: dot.hlc,
        total: 5,
    };
    let mut exported = Entry::default();
    exported.insert(Sibling::from_component(dot, &Component::Contribution(contribution), Ttl::NONE));
    world.inject(&partition(&[2], secs(3)));
    world.import(h(1), &key(KEY), &exported);
    world.import(h(2), &key(KEY), &exported);
    world.run_for(secs(15))?;
    expect(world, &ALL, Some("5"))
}

fn increment_during_compaction(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    write(world, 2, &[Increment(None)])?;
    world.wait_for_watermark_past_last_write(h(1))?;
    race(world, Increment(None), Increment(None))
}

fn concurrent_compactions(world: &mut World) -> Result<(), Violation> {
    count_and_wait(world)?;
    race(world, Increment(None), Increment(None))?;
    let entry =
        world.hosts.get(&h(1)).and_then(|host| host.member()?.store.get(&key(KEY)).ok()?).unwrap_or_default();
    if entry.siblings().iter().filter(|sibling| sibling.kind() == model::Kind::CompactedTotal).count() != 2 {
        return world.scenario_error("the members did not both compact the counter");
    }
    expect(world, &ALL, Some("85"))
}

fn restored_member_compacts(world: &mut World) -> Result<(), Violation> {
    count_and_wait(world)?;
    world.inject(&Fault::BackUp { host: h(3) });
    write(world, 1, &[Delete])?;
    world.wait_until("the tombstone is purged", |world| {
        ALL.iter().all(|host| !world.has_record(*host, &key(KEY)))
    })?;
    restore_and_increment(world)?;
    expect(world, &ALL, Some("16"))
}

fn extension_races_with_delete(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    write(world, 1, &[Set(Some(secs(60)))])?;
    race(world, Delete, UpdateTtl(HOUR))?;
    expect(world, &ALL, None)
}

fn ttl_is_shortened(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    write(world, 2, &[Set(HOUR)])?;
    write(world, 3, &[UpdateTtl(Some(secs(5)))])?;
    world.run_for(secs(6))?;
    expect(world, &ALL, None)
}

fn increment_races_with_first_ttl(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    write(world, 1, &[Increment(None)])?;
    crash_third(world, secs(40));
    race(world, UpdateTtl(Some(secs(20))), Increment(None))?;
    expect(world, &[h(1), h(2)], Some("5"))?;
    world.run_for(secs(8))?;
    expect(world, &[h(1), h(2)], None)
}

fn increment_after_expiry(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    crash_third(world, secs(20));
    write(world, 1, &[Increment(None), UpdateTtl(Some(secs(3)))])?;
    world.run_for(secs(4))?;
    write(world, 1, &[Increment(None)])?;
    expect(world, &[h(1), h(2)], Some("4"))
}

fn last_field_hides_string(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    race(world, Set(None), SetField('a'))?;
    expect(world, &ALL, Some("a"))?;
    write(world, 3, &[RemoveField('a')])?;
    expect(world, &ALL, None)
}

fn field_is_set_during_removal(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    write(world, 3, &[SetField('a'), SetField('b')])?;
    race(world, RemoveField('a'), SetField('c'))?;
    expect(world, &ALL, Some("b,c"))
}

/// Runs sessions among `hosts` until their horizons have passed the time that is `delay` from now.
fn advance_horizon(world: &mut World, hosts: &[HostId], delay: Duration) -> Result<(), Violation> {
    world.run_for(delay)?;
    for _ in 0..3 {
        world.run_past_next_publication(secs(1))?;
        world.sync_all_pairs(hosts)?;
    }
    Ok(())
}

/// Ends a scenario without automatic sessions, in which the value must have survived.
fn expect_survival(world: &mut World, value: &str) -> Result<(), Violation> {
    world.restart_with_automatic_sessions()?;
    world.run_for(secs(20))?;
    expect(world, &ALL, Some(value))
}

fn stale_copy_is_merged(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    write(world, 1, &[SetField('a'), UpdateTtl(Some(secs(10)))])?;
    world.sync_all_pairs(&ALL)?;
    world.inject(&partition(&[3], secs(75)));
    // This field makes the read merge the copy of host 3.
    write(world, 3, &[SetField('b')])?;
    write(world, 1, &[UpdateTtl(HOUR)])?;
    world.run_for(secs(20))?;
    // An idle member does not publish its clock, so the horizon passes the old expiry only after another write.
    write(world, 1, &[UpdateTtl(HOUR)])?;
    advance_horizon(world, &[h(1), h(2)], Duration::ZERO)?;
    let (key, options) = (key(KEY), Some(RequestOptions::new(HowMany::All)));
    let request = OpRequest { host: h(1), key: &key, context_token: None, options };
    world
        .wait_until("host 1 can reach all members", |world| world.required_members(h(1), options).is_ok())?;
    world.get_with_options(request, /* all_siblings */ false);
    world.run_for(secs(1))?;
    expect_survival(world, "a,b")
}

fn member_misses_extension(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    write(world, 1, &[SetField('a'), UpdateTtl(Some(secs(10)))])?;
    // Only a session makes sure that the hash survives the crash.
    world.sync_all_pairs(&ALL)?;
    crash_third(world, secs(50));
    write(world, 1, &[UpdateTtl(HOUR)])?;
    world.run_for(secs(70))?;
    expect(world, &ALL, Some("a"))
}

fn field_is_set_after_missed_renewal(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    write(world, 1, &[SetField('a'), UpdateTtl(Some(secs(10)))])?;
    world.sync_all_pairs(&ALL)?;
    world.inject(&partition(&[3], secs(30)));
    write(world, 1, &[UpdateTtl(HOUR)])?;
    world.run_for(secs(15))?;
    write(world, 3, &[SetField('b')])?;
    expect(world, &[h(3)], Some("b"))?;
    world.run_for(secs(30))?;
    expect(world, &ALL, Some("a,b"))
}

fn rumor_of_dropped_value(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    write(world, 1, &[Set(Some(secs(60)))])?;
    advance_horizon(world, &ALL, Duration::ZERO)?;
    world.inject(&partition(&[1], secs(80)));
    write(world, 1, &[UpdateTtl(HOUR)])?;
    advance_horizon(world, &[h(2), h(3)], secs(40))?;
    world.run_for(secs(30))?;
    if world.has_record(h(2), &key(KEY)) {
        return world.scenario_error("host 2 still has the entry, or has it again");
    }
    write(world, 1, &[UpdateTtl(HOUR)])?;
    expect_survival(world, "0")
}

fn extension_spreads_by_session(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    write(world, 1, &[Set(Some(secs(30)))])?;
    world.sync_all_pairs(&ALL)?;
    write(world, 1, &[UpdateTtl(HOUR)])?;
    world.run_for(secs(31))?;
    expect(world, &ALL, Some("0"))
}

fn field_races_with_extension(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    write(world, 1, &[SetField('a'), UpdateTtl(Some(secs(20)))])?;
    race(world, UpdateTtl(HOUR), SetField('b'))?;
    world.run_for(secs(8))?;
    expect(world, &ALL, Some("a,b"))
}

fn increment_races_with_reset(world: &mut World) -> Result<(), Violation> {
    start(world)?;
    write(world, 2, &[Increment(None)])?;
    race(world, Delete, Increment(None))?;
    expect(world, &ALL, Some("4"))
}
