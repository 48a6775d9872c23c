//! Tests that the checks report known violations in situations that resemble an exemption.

use gossip::rules::{Rule, Rules};
use model::{Entry, Sibling};

use super::{h, partition, secs, without_clock_check, without_rumors};
use crate::client::{OpRequest, OpResult, key};
use crate::disk::SurvivingWrites;
use crate::exemption::Exemption;
use crate::fault::Fault;
use crate::fleet::{FollowerId, FollowerSettings, Node};
use crate::host::Host;
use crate::typed::TypedOp::{self, Delete, HttpPut, Set, SetField, UpdateTtl};
use crate::world::{SimConfig, World};

const FOLLOWER: FollowerId = FollowerId(1);

fn three_members() -> World {
    let mut config = SimConfig { seed: 1, ..SimConfig::default() };
    config.fleet.member_slots = 1;
    let mut world = World::new(&config);
    world.start_cluster(3).unwrap();
    world
}

fn write(world: &mut World, host: u16, ops: &[TypedOp]) {
    for op in ops {
        let request = OpRequest { host: h(host), key: &key(1), context_token: None, options: None };
        let result = world.execute_typed_op(request, *op);
        assert!(matches!(result, OpResult::Written(Some(_))), "{op:?}: {result}");
        world.run_for(secs(1)).unwrap();
    }
}

fn stored_entry(world: &World) -> Entry {
    world.hosts.get(&h(1)).and_then(Host::member).unwrap().store.get(&key(1)).unwrap().unwrap()
}

/// Returns the entry that results if a node removes all values of the key without a write.
fn without_values(world: &World) -> Entry {
    let mut entry = stored_entry(world);
    entry.remove_siblings(|_| true);
    entry
}

/// Stops host 3 for good, and evicts it. Its disk remains.
fn evict_third(world: &mut World) {
    let (surviving, downtime) = (SurvivingWrites::Nothing, secs(3_600));
    world.inject(&Fault::Crash { host: h(3), surviving, power_loss: true, downtime, new_address: false });
    world.run_for(secs(10)).unwrap();
    world.inject(&Fault::Evict { host: h(1), target: h(3), force: false });
    world.run_for(secs(2)).unwrap();
    assert_eq!(world.ledger.removed_nodes.len(), 1);
}

/// Runs until the horizon has passed every short TTL. In an idle cluster, it advances every five minutes.
fn pass_old_expiry(world: &mut World) {
    world.run_for(secs(400)).unwrap();
    assert!(world.ledger.writes.values().any(|write| world.ledger.is_expired(write)));
}

/// Returns the violation that the final checks report if every running member has `entry`.
fn violation_at_members(world: &mut World, entry: &Entry) -> String {
    world.check_final_values();
    assert_eq!(world.violation, None);
    for member in world.hosts.values_mut().filter_map(Host::member_mut) {
        member.observed_store.entries.insert(key(1), entry.clone());
    }
    world.check_final_values();
    world.violation.as_ref().map(ToString::to_string).unwrap_or_default()
}

fn add_follower(world: &mut World) {
    world.add_follower(FOLLOWER, FollowerSettings::leaf(vec![Node::Member(h(1))]));
    world.start_follower(FOLLOWER);
    world.wait_until("the follower equals the members", |world| world.equals_members(FOLLOWER)).unwrap();
    world.run_for(secs(1)).unwrap();
}

/// Returns the violation that the checks report if the follower removes the key's values.
fn violation_after_removal_at_follower(world: &mut World) -> String {
    let served = world.follower(FOLLOWER).unwrap().served().unwrap();
    served.store.merge(&[(key(1), without_values(world))]).unwrap();
    world.run_for(secs(5)).err().map(|violation| violation.to_string()).unwrap_or_default()
}

#[test]
fn detects_revived_value_although_removed_member_has_the_tombstone() {
    for deleting_host in [1, 3] {
        let mut world = three_members();
        write(&mut world, 1, &[HttpPut(None)]);
        let old_entry = stored_entry(&world);
        write(&mut world, deleting_host, &[Delete]);
        evict_third(&mut world);
        let violation = violation_at_members(&mut world, &old_entry);
        assert!(violation.contains("replaced it"), "{violation}");
    }
}

#[test]
fn detects_lost_value_although_its_writer_was_removed() {
    let mut world = three_members();
    write(&mut world, 3, &[HttpPut(None)]);
    evict_third(&mut world);
    let violation = violation_at_members(&mut world, &Entry::default());
    assert!(violation.contains("was acknowledged but is missing"), "{violation}");
}

#[test]
fn counts_exemption_of_delete_that_only_removed_member_applied() {
    let mut world = three_members();
    write(&mut world, 1, &[HttpPut(None)]);
    world.inject(&partition(&[3], secs(5)));
    write(&mut world, 3, &[Delete]);
    assert!(world.stats().exemptions.iter().all(|(_, count)| count == 0));
    evict_third(&mut world);
    world.check_final_values();
    assert_eq!((&world.violation, stored_entry(&world).siblings().len()), (&None, 1));
    assert!(world.stats().exemptions.get(Exemption::OnlyOnRemovedMember) > 0);
}

#[test]
fn detects_loss_of_permanent_value_after_expiry_of_deleted_one() {
    let mut world = three_members();
    write(&mut world, 1, &[SetField('a'), UpdateTtl(Some(secs(15))), Delete, SetField('b')]);
    pass_old_expiry(&mut world);
    let entry = without_values(&world);
    let violation = violation_at_members(&mut world, &entry);
    assert!(violation.contains("was acknowledged but is missing"), "{violation}");
}

#[test]
fn detects_loss_of_extended_value_of_key_with_several_writes() {
    let mut world = three_members();
    write(&mut world, 1, &[HttpPut(None), HttpPut(Some(secs(15))), UpdateTtl(None)]);
    pass_old_expiry(&mut world);
    let entry = without_values(&world);
    let violation = violation_at_members(&mut world, &entry);
    assert!(violation.contains("lacks the TTL extension"), "{violation}");
}

#[test]
fn detects_value_with_ttl_from_before_its_extension() {
    let mut world = three_members();
    write(&mut world, 1, &[SetField('a'), SetField('b'), UpdateTtl(Some(secs(600)))]);
    let old_ttls: Vec<_> = stored_entry(&world).siblings().iter().map(Sibling::ttl).collect();
    write(&mut world, 2, &[UpdateTtl(None)]);
    let mut entry = stored_entry(&world);
    entry.set_ttls(&old_ttls);
    let violation = violation_at_members(&mut world, &entry);
    assert!(violation.contains("lacks the TTL extension"), "{violation}");
}

#[test]
fn detects_follower_that_drops_extended_value() {
    let mut world = three_members();
    write(&mut world, 1, &[Set(Some(secs(15))), UpdateTtl(None)]);
    add_follower(&mut world);
    pass_old_expiry(&mut world);
    let violation = violation_after_removal_at_follower(&mut world);
    assert!(violation.contains("neither replaced nor expired"), "{violation}");
}

#[test]
fn detects_follower_that_drops_value_of_key_that_removed_member_once_wrote() {
    let mut world = three_members();
    write(&mut world, 3, &[HttpPut(None)]);
    evict_third(&mut world);
    write(&mut world, 1, &[HttpPut(None)]);
    add_follower(&mut world);
    let violation = violation_after_removal_at_follower(&mut world);
    assert!(violation.contains("neither replaced nor expired"), "{violation}");
}

/// Host 3 has a slow clock, so without the rule, its eviction lets the watermark pass its last write at once.
#[test]
fn detects_watermark_above_replaced_value_that_removed_member_had_delivered() {
    let run = |rules| {
        let mut config = SimConfig { seed: 1, rules, ..SimConfig::default() };
        without_clock_check(&mut config);
        without_rumors(&mut config);
        let mut world = World::new(&config);
        world.start_cluster(3)?;
        world.run_for(secs(25))?;
        world.inject(&Fault::ClockJump { host: h(3), delta_ms: -60_000 });
        world.run_for(secs(10))?;
        world.put_acked(h(1), 2, "an idle member would not publish", None)?;
        world.run_for(secs(30))?;
        world.inject(&partition(&[1], secs(20)));
        world.run_for(secs(8))?;
        world.put_acked(h(3), 1, "delivered", None)?;
        let (_, token) = world.read_all_siblings(h(3), 1)?;
        world.wait_until("host 2 has the value", |world| world.has_record(h(2), &key(1)))?;
        world.put_acked(h(2), 1, "replacement", token.as_ref())?;
        world.stop(h(3));
        world.inject(&Fault::Evict { host: h(2), target: h(3), force: true });
        // Host 1 learns of the eviction, but cannot store the replacement.
        world.inject(&Fault::NoSpaceForPeers { host: h(1), duration: secs(60) });
        world.run_for(secs(50))
    };
    assert_eq!(run(Rules::default()), Ok(()));
    let violation = run(Rules::default().without(Rule::ResyncAfterReconfiguration)).unwrap_err();
    assert!(violation.check == "watermark" && violation.reason.contains("written on h3"), "{violation}");
}
