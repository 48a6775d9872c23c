//! Scenarios for client writes and their replication.
//!
//! A *dot* identifies a write by its writer ID and timestamp. A *sketch* is a compact encoding of a set of
//! digests (a rateless IBLT), from which two nodes can compute their differences. A *session* is one round of
//! anti-entropy, and a *rumor* spreads a new write by gossip. A *context token* is the causal context that a
//! read returns to a client. A plain read returns only the newest sibling, the *winner*.
//!
//! Each scenario shows what goes wrong if its safety `rule` is disabled. In the scripts, `h(1)` is host 1.
//! Keys are given by number, so `put_acked(h(2), 1, ...)` writes key 1 at host 2.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::repair::session::MethodPreference;
use gossip::rules::Rule;
use model::{Dot, Entry, Hlc, Ttl};
use requests::coordinator::{self, NewValue};

use super::{Scenario, default_config, h, partition, secs, without_rumors};
use crate::checks::Violation;
use crate::client::{OpResult, key};
use crate::fault::Fault;
use crate::host::HostId;
use crate::world::{SimConfig, World};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::NoDotReuse,
        description: "A node writes a key, is restored from a backup taken before that write, and writes the \
                key again while partitioned. If it kept its writer ID, the second write's version vector \
                would cover the first write and replace it.",
        configure: default_config,
        script: write_after_restore,
    },
    Scenario {
        rule: Rule::ContextCoversOnlyReturnedSiblings,
        description: "Two nodes write the same key on opposite sides of a partition. A client later reads \
                only one of the two siblings. If that read's context token covered both, the client's next \
                write would replace the sibling that it never saw.",
        configure: default_config,
        script: overwrite_after_partial_read,
    },
    Scenario {
        rule: Rule::MergeAcceptsAnySize,
        description: "Each side of a partition creates 40 siblings, which together exceed the limit for \
                client writes. If members applied that limit to merges, they would never converge.",
        configure: default_config,
        script: merge_exceeds_sibling_limit,
    },
    Scenario {
        rule: Rule::RetryDiffAtFullWidth,
        description: "Two values of one key, written on opposite sides of a partition, have digests that \
                collide in the sketch. Without a fallback to the Merkle tree, every session would miss the \
                difference.",
        configure: prefer_sketch_without_rumors,
        script: sketch_collision,
    },
    Scenario {
        rule: Rule::SkewNeverRejectsData,
        description: "One node's clock is a year ahead. Its writes must still reach all other members.",
        configure: default_config,
        script: clock_one_year_ahead,
    },
    Scenario {
        rule: Rule::ContextDeleteMakesDot,
        description: "A client reads a value at one node and deletes it, using the context token, at a node \
                that does not have the value yet. If that delete left no tombstone, the value would survive \
                an acknowledged delete.",
        configure: without_rumors,
        script: delete_arrives_before_value,
    },
];

fn write_after_restore(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.inject(&Fault::BackUp { host: h(1) });
    world.put_acked(h(1), 1, "first", None)?;
    world.run_for(secs(2))?;
    world.inject(&partition(&[1], secs(5)));
    world.inject(&Fault::Restore { host: h(1), downtime: Duration::from_millis(100) });
    // The node starts serving once its attempt to reach a peer has timed out.
    world.run_for(secs(3))?;
    world.put_acked(h(1), 1, "second", None)?;
    world.run_for(secs(10))?;
    let (sibling_count, _) = world.read_all_siblings(h(2), 1)?;
    if sibling_count == 2 { Ok(()) } else { world.scenario_error("expected both writes as siblings") }
}

/// Writes the same key at hosts 1 and 2 while they are partitioned.
fn create_two_siblings(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    world.inject(&partition(&[1], secs(2)));
    world.put_acked(h(1), 1, "one", None)?;
    world.put_acked(h(2), 1, "two", None)?;
    world.run_for(secs(8))
}

fn overwrite_after_partial_read(world: &mut World) -> Result<(), Violation> {
    create_two_siblings(world)?;
    let (value_count, context_token) = world.read_winner(h(1), 1)?;
    if value_count != 1 {
        return world.scenario_error("expected a plain read to return one value");
    }
    world.put_acked(h(1), 1, "three", context_token.as_ref())?;
    let (sibling_count, _) = world.read_all_siblings(h(2), 1)?;
    if sibling_count == 2 { Ok(()) } else { world.scenario_error("expected two siblings") }
}

fn merge_exceeds_sibling_limit(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    world.put_acked(h(1), 1, "base", None)?;
    world.run_for(secs(2))?;
    let context_tokens = [world.read_all_siblings(h(1), 1)?.1, world.read_all_siblings(h(2), 1)?.1];
    world.inject(&partition(&[1], secs(6)));
    for (host, context_token) in [h(1), h(2)].into_iter().zip(&context_tokens) {
        for write_number in 0..40 {
            world.put_acked(host, 1, &format!("{host} {write_number}"), context_token.as_ref())?;
        }
    }
    world.run_for(secs(8))?;
    // Hosts 1 and 2 may each have received only the other side's 40 siblings. A new member must receive all
    // 80 in one entry, which exceeds the limit.
    world.add_and_start_host(h(3), "n3", &[h(1)]);
    world.run_for(secs(4))
}

fn prefer_sketch_without_rumors(config: &mut SimConfig) {
    config.core.fanout = 0;
    config.core.sessions.diff_preference = MethodPreference::Sketch;
}

fn sketch_collision(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    for key_number in 10..50 {
        world.put_acked(h(1), key_number, "the same on both", None)?;
    }
    world.run_for(secs(10))?;
    world.inject(&partition(&[1], secs(1)));
    let (first_values, second_values) =
        (values_by_sketch_symbol(world, h(1)), values_by_sketch_symbol(world, h(2)));
    let collision =
        first_values.iter().find_map(|(symbol, value)| Some((*value, *second_values.get(symbol)?)));
    let Some((first_value, second_value)) = collision else {
        return world.scenario_error("no two values have the same sketch symbol");
    };
    // No time has passed, so these writes get the dots that the collision search assumed.
    for (host, value) in [(h(1), first_value), (h(2), second_value)] {
        if let OpResult::Refused(reason) = world.put(host, &key(1), value.to_string().into(), None) {
            return world.scenario_error(&reason);
        }
    }
    world.run_for(secs(20))
}

/// Returns candidate values for the host's next write, keyed by their sketch symbols. A symbol is the entry's
/// digest, reduced to the sketch's 24-bit field.
fn values_by_sketch_symbol(world: &World, host: HostId) -> BTreeMap<u32, u32> {
    /// The modulus of the sketch's finite field in a small store.
    const PRIME: u128 = (1 << 24) - 3;
    let Some(host) = world.hosts.get(&host) else { return BTreeMap::new() };
    let Some(member) = host.member() else { return BTreeMap::new() };
    let Some(hlc) = member.clock.peek_next(host.wall_clock.unix_ms(world.now())) else {
        return BTreeMap::new();
    };
    // The ID of a node's current run (its incarnation) is also its writer ID.
    let dot = Dot { hlc, writer: member.incarnation };
    // The new entry depends on the *watermark*, the time up to which every member has every write.
    let watermark = member.status.as_ref().map_or(Hlc::ZERO, |status| status.gc.watermark);
    let sketch_symbol = |candidate: u32| {
        let new_value = NewValue { value: candidate.to_string().into(), content_type: None, ttl: Ttl::NONE };
        let entry =
            coordinator::put(Entry::default(), None, dot, new_value, watermark, &world.limits).ok()?;
        let digest = entry.digest(&key(1), &member.digest_key);
        // Scale the low 64 bits of the digest to the range of the field.
        Some(((u128::from(digest as u64) * (PRIME - 1)) >> 64) as u32)
    };
    (0..20_000).filter_map(|candidate| Some((sketch_symbol(candidate)?, candidate))).collect()
}

fn clock_one_year_ahead(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.inject(&Fault::ClockJump { host: h(1), delta_ms: 365 * 86_400_000 });
    world.put_acked(h(1), 1, "from the future", None)?;
    world.put_acked(h(2), 2, "from now", None)?;
    world.run_for(secs(5))
}

fn delete_arrives_before_value(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    world.inject(&partition(&[1], secs(3)));
    world.put_acked(h(1), 1, "value", None)?;
    let (_, context_token) = world.read_winner(h(1), 1)?;
    let Some(context_token) = context_token else {
        return world.scenario_error("the read returned no context token");
    };
    if let OpResult::Refused(reason) = world.delete(h(2), &key(1), Some(&context_token)) {
        return world.scenario_error(&reason);
    }
    world.run_for(secs(10))?;
    let (value_count, _) = world.read_all_siblings(h(1), 1)?;
    if value_count == 0 { Ok(()) } else { world.scenario_error("the value was not deleted") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SurvivingWrites;

    /// The test needs the receiver's merges to stay pending, but the session's closing frame completes them
    /// all. This many keys exceed the sender's initial flow-control credit, which delays that frame.
    const KEY_COUNT: u16 = 1_800;

    /// Returns the IDs of host 2's pending merges, in the order in which the end of the session would
    /// complete them. The IDs increase in the order in which the merges started.
    fn pending_merge_ids(world: &World) -> Vec<u64> {
        let member = world.hosts.get(&h(2)).and_then(|host| host.member());
        member.into_iter().flat_map(|member| &member.pending_merges).map(|(merge_id, _)| *merge_id).collect()
    }

    /// Tests a repair that spans many frames, whose merges complete out of order. Random runs rarely cover
    /// this case, because they have so few keys that most sessions fit in one frame.
    #[test]
    fn reordered_merges_survive_concurrent_writes_and_crash() {
        let mut runs_with_reordering = 0;
        for seed in 0..4 {
            let mut world = World::new(&SimConfig { seed, ..SimConfig::default() });
            let crash = |surviving| Fault::Crash {
                host: h(2),
                surviving,
                power_loss: true,
                downtime: secs(10),
                new_address: false,
            };
            world.start_cluster(2).unwrap();
            world.inject(&crash(SurvivingWrites::Nothing));
            world.run_for(secs(6)).unwrap();
            for key_number in 0..KEY_COUNT {
                world.put(h(1), &key(key_number), format!("{key_number:300}").into(), None);
            }
            let deadline = world.now() + secs(20);
            while pending_merge_ids(&world).len() < 2 && world.now() < deadline {
                world.run_for(Duration::from_micros(20)).unwrap();
            }
            runs_with_reordering += u32::from(!pending_merge_ids(&world).is_sorted());
            for key_number in (0..KEY_COUNT).step_by(50) {
                world.put(h(2), &key(key_number), format!("meanwhile {key_number}").into(), None);
            }
            if seed % 2 == 1 {
                world.run_for(Duration::from_millis(1)).unwrap();
                // `Prefix` is in thousandths, so the older half of the unflushed writes survives.
                world.inject(&crash(SurvivingWrites::Prefix(500)));
            }
            world.run_for(secs(20)).unwrap();
            world.check_all().unwrap();
            let [first_store, second_store] =
                [1, 2].map(|host| &world.hosts[&h(host)].member().unwrap().store);
            assert_eq!(
                (second_store.root(), second_store.counts().keys),
                (first_store.root(), KEY_COUNT.into()),
                "seed {seed}"
            );
            assert!(!second_store.has_deferred_index_keys(), "seed {seed}");
        }
        assert!(runs_with_reordering > 0, "no run completed its merges out of order");
    }
}
