//! Scenarios for writes with the default level, which read from a majority and wait for it.

use std::time::Duration;

use gossip::rules::Rule;
use model::HowMany;

use super::{Scenario, h, partition, secs, without_rumors};
use crate::checks::Violation;
use crate::client::{Op, OpKind, RequestOptions, key};
use crate::fault::Fault;
use crate::host::HostId;
use crate::throttle::ThrottledLink;
use crate::world::World;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::ApplyWriteOnce,
        description: "A member is cut off before the acknowledgements of a put arrive, and another client deletes \
                the value. If the member applied the put again, the value would return.",
        configure: without_rumors,
        script: delete_before_the_acknowledgement,
    },
    Scenario {
        rule: Rule::ShareOnlyUnsentReads,
        description: "A distant member reads a key, and the two others confirm a put while their responses travel. \
                If a delete that starts afterwards used those responses, it would miss the value.",
        configure: without_rumors,
        script: delete_beside_a_read_in_flight,
    },
    Scenario {
        rule: Rule::ReplicateUnchangedEntry,
        description: "A delete has reached only one member, where a client repeats it. If the second delete sent \
                nothing, the value would survive the loss of that member's disk.",
        configure: without_rumors,
        script: repeated_delete_and_lost_disk,
    },
    Scenario {
        rule: Rule::ReplacementRecoversLostWrites,
        description: "One of the two members with a value loses its disk, and refills from the third, which has \
                missed the value. If those two made a majority for reads, a delete would miss the value.",
        configure: without_rumors,
        script: delete_beside_a_replaced_member,
    },
    Scenario {
        rule: Rule::MajorityCountsAllMembers,
        description: "Two of five members are cut off. If they counted only each other, a write would report a \
                majority although it has two copies.",
        configure: without_rumors,
        script: write_in_a_minority,
    },
];

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

impl World {
    /// Starts a write of the first key.
    fn start_default_write(&mut self, host: HostId, kind: OpKind) {
        let options = Some(RequestOptions::new(HowMany::Default));
        self.execute_op(Op { host, key_number: 1, kind, context_token_index: None, options });
    }

    fn set_round_trip(&mut self, a: HostId, b: HostId, round_trip: Duration) {
        let link = ThrottledLink { bytes_per_second: 1_000_000, round_trip, loss_permille: 0 };
        self.inject(&Fault::Throttle { a, b, link, duration: secs(600) });
    }

    fn check_value_is_deleted(&mut self) -> Result<(), Violation> {
        self.run_for(secs(60))?;
        for host in [h(1), h(2), h(3)] {
            if self.read_all_siblings(host, 1)?.0 > 0 {
                self.record_check(
                    "shown",
                    Err(format!("{host} has the value, although a later delete succeeded")),
                );
            }
        }
        self.check_all()
    }
}

fn delete_before_the_acknowledgement(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.set_round_trip(h(1), h(2), millis(400));
    world.set_round_trip(h(1), h(3), millis(400));
    world.start_default_write(h(1), OpKind::Put(1));
    if !world.run_until(secs(2), |world| world.has_record(h(2), &key(1)))? {
        return world.scenario_error("the value has not reached host 2");
    }
    world.inject(&partition(&[1], secs(20)));
    world.start_default_write(h(2), OpKind::Delete);
    world.check_value_is_deleted()
}

fn delete_beside_a_read_in_flight(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.set_round_trip(h(3), h(1), millis(800));
    world.set_round_trip(h(3), h(2), millis(800));
    world.run_for(secs(10))?;
    world.start_default_write(h(3), OpKind::Delete);
    world.run_for(millis(500))?;
    world.start_default_write(h(1), OpKind::Put(1));
    world.run_for(millis(200))?;
    world.start_default_write(h(3), OpKind::Delete);
    world.check_value_is_deleted()
}

fn repeated_delete_and_lost_disk(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.start_default_write(h(1), OpKind::Put(1));
    world.run_for(secs(20))?;
    world.delete(h(1), &key(1), None);
    world.start_default_write(h(1), OpKind::Delete);
    world.wait_for_pending_ops()?;
    world.run_for(millis(50))?;
    world.wait_for_pending_ops()?;
    world.inject(&Fault::WipeDisk { host: h(1), downtime: secs(1) });
    world.check_value_is_deleted()
}

fn delete_beside_a_replaced_member(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.run_for(secs(20))?;
    world.inject(&Fault::NoSpaceForPeers { host: h(3), duration: secs(40) });
    world.start_default_write(h(1), OpKind::Put(1));
    world.run_for(secs(1))?;
    world.inject(&Fault::WipeDisk { host: h(2), downtime: secs(1) });
    world.set_round_trip(h(1), h(2), millis(400));
    let is_member = |world: &World| world.hosts.get(&h(2)).is_some_and(|host| host.member().is_some());
    world.wait_until("host 2 has joined again", is_member)?;
    world.inject(&partition(&[1], secs(100)));
    world.run_for(secs(40))?;
    world.wait_until_serving(&[h(2)])?;
    if world.has_record(h(2), &key(1)) || world.has_record(h(3), &key(1)) {
        return world.scenario_error("the value has spread too early");
    }
    let options = Some(RequestOptions { timeout: secs(100), ..RequestOptions::new(HowMany::Quorum) });
    let delete = Op { host: h(3), key_number: 1, kind: OpKind::Delete, context_token_index: None, options };
    world.execute_op(delete);
    world.run_for(secs(100))?;
    world.check_value_is_deleted()
}

fn write_in_a_minority(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(5)?;
    world.inject(&partition(&[4, 5], secs(60)));
    world.run_for(secs(30))?;
    world.start_default_write(h(4), OpKind::Put(1));
    world.run_for(secs(5))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::OpResult;
    use crate::typed::TypedOp;
    use crate::world::SimConfig;

    fn start_cluster(member_count: u16) -> World {
        let mut config = SimConfig::default();
        without_rumors(&mut config);
        let mut world = World::new(&config);
        world.start_cluster(member_count).unwrap();
        world.run_for(secs(30)).unwrap();
        world
    }

    #[test]
    fn default_write_has_a_majority_of_17_members_but_only_a_few_of_18() {
        for (member_count, copies) in [(17, 9..=17), (18, 3..=8)] {
            let mut world = start_cluster(member_count);
            world.expects_majorities = true;
            world.start_default_write(h(1), OpKind::Put(1));
            assert!(world.run_until(secs(1), |world| world.has_record(h(1), &key(1))).unwrap());
            world.run_for(millis(50)).unwrap();
            world.wait_for_pending_ops().unwrap();
            let count = (1..=member_count).filter(|host| world.has_record(h(*host), &key(1))).count();
            assert!(copies.contains(&count), "{count} of {member_count}");
        }
    }

    #[test]
    fn fast_clock_of_one_of_two_members_erases_nothing() {
        let mut world = start_cluster(2);
        let execute = |world: &mut World, host, op| {
            world.start_default_write(host, OpKind::Typed(op));
            world.run_for(secs(2)).unwrap();
        };
        execute(&mut world, h(1), TypedOp::SetField('a'));
        execute(&mut world, h(1), TypedOp::UpdateTtl(Some(secs(1_800))));
        world.inject(&Fault::ClockJump { host: h(2), delta_ms: 7_200_000 });
        world.run_for(secs(1)).unwrap();
        execute(&mut world, h(2), TypedOp::SetField('b'));
        let result = world.get(h(1), &key(1), /* all_siblings */ false);
        assert!(matches!(&result, OpResult::Read(values, _) if values.concat().contains(&b'a')), "{result}");
    }

    #[test]
    fn wrong_clock_stays_wrong_while_a_peer_restarts() {
        let mut world = start_cluster(3);
        world.inject(&Fault::ClockJump { host: h(3), delta_ms: 7_200_000 });
        world.run_for(secs(1)).unwrap();
        world.inject(&Fault::Restart { host: h(1), downtime: secs(20), new_address: false });
        for _ in 0..300 {
            assert!(world.status(h(3)).clock_error_ms.is_some());
            world.run_for(millis(100)).unwrap();
        }
        world.inject(&Fault::ClockJump { host: h(3), delta_ms: -7_200_000 });
        world.run_for(secs(2)).unwrap();
        assert_eq!(world.status(h(3)).clock_error_ms, None);
    }
}
