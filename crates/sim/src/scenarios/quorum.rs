//! Scenarios for reads and writes that wait for several members.
//!
//! Each scenario shows what goes wrong if its `rule` is disabled. `h(n)` is host n. `HowMany` is the
//! consistency level of a request. `without_rumors` disables the gossip of new writes, so that members can
//! lag behind. `put_acked(host, n, ..)` writes key n.

use std::num::NonZeroU16;
use std::time::Duration;

use gossip::rules::Rule;
use model::HowMany;

use super::{Scenario, h, partition, secs, without_rumors};
use crate::checks::Violation;
use crate::client::{Op, OpKind, OpRequest, OpResult, ReceivedContextToken, RequestOptions, key};
use crate::fault::Fault;
use crate::host::HostId;
use crate::throttle::ThrottledLink;
use crate::typed::TypedOp;
use crate::world::{SimConfig, World};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::AckWriteOnlyDurable,
        description: "A write must be stored by both members of a cluster. If the second member acknowledged \
                it before it was durable, the client would rely on two copies when only one exists.",
        configure: without_rumors,
        script: write_to_both_members,
    },
    Scenario {
        rule: Rule::MergeBeforeReadQuorum,
        description: "Only one of two members has a write, and a client reads at the other with r=all. If \
                the node responded before merging its peer's entry, it would report that the key does not \
                exist.",
        configure: without_rumors,
        script: read_from_both_members,
    },
    Scenario {
        rule: Rule::ReadWaitsForContext,
        description: "A client reads a value at one node, and then reads with the context token at a node \
                that does not have the value yet. If that node responded immediately, the value would seem \
                to disappear.",
        configure: without_rumors,
        script: read_with_token_at_lagging_node,
    },
    Scenario {
        rule: Rule::IgnoreAcksOfRemovedMembers,
        description: "A write must be stored by three of four members. One member stores it and leaves, and \
                another stores it later. If both counted, the client would be told that three members have \
                the write when only two do.",
        configure: without_rumors,
        script: member_leaves_during_quorum_write,
    },
    Scenario {
        rule: Rule::WriteReadsFirst,
        description: "Two of three members store a value, and a client then deletes it at the third. If that \
                member did not read from a majority first, it would find nothing to delete, and the value \
                would stay.",
        configure: without_rumors,
        script: delete_at_member_that_lacks_the_value,
    },
    Scenario {
        rule: Rule::WaitWhileMajorityAnswers,
        description: "Three members are so busy that each response takes several hundred milliseconds. If a \
                write stopped waiting after a fixed time, it would be on one disk although no member has failed.",
        configure: with_slow_network,
        script: write_to_slow_members,
    },
    Scenario {
        rule: Rule::CurrentNeedsMajority,
        description: "Two of five members miss a write, and start before their site has its uplink, which is slow. If \
                it sufficed that they are identical, they would be ready without the write.",
        configure: without_rumors,
        script: two_stale_members_start,
    },
    Scenario {
        rule: Rule::WrongClockServesNoClients,
        description: "One member's clock jumps ahead by two hours. If it served clients, it would take a live value for \
                expired, and its next write would erase that value everywhere.",
        configure: without_rumors,
        script: write_at_member_with_fast_clock,
    },
];

fn two_stale_members_start(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(5)?;
    let stale = [h(4), h(5)];
    stale.into_iter().for_each(|host| world.stop(host));
    let options = Some(RequestOptions::new(HowMany::Quorum));
    let request = OpRequest { host: h(1), key: &key(1), context_token: None, options };
    world.put_with_options(request, "new".into(), None);
    world.wait_for_pending_ops()?;
    world.inject(&partition(&[4, 5], secs(10)));
    let link = ThrottledLink { bytes_per_second: 32_000, round_trip: secs(1), loss_permille: 0 };
    for host in stale {
        for peer in [h(1), h(2), h(3)] {
            world.inject(&Fault::Throttle { a: host, b: peer, link, duration: secs(60) });
        }
        world.start(host);
    }
    world.run_for(secs(70))
}

fn write_at_member_with_fast_clock(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    let options = Some(RequestOptions::new(HowMany::Quorum));
    let execute = |world: &mut World, host, op| {
        let op = Op { host, key_number: 1, kind: OpKind::Typed(op), context_token_index: None, options };
        world.execute_op(op);
        world.run_for(secs(2))
    };
    execute(world, h(1), TypedOp::SetField('a'))?;
    execute(world, h(1), TypedOp::UpdateTtl(Some(secs(1_800))))?;
    world.inject(&Fault::ClockJump { host: h(3), delta_ms: 7_200_000 });
    world.run_for(secs(1))?;
    execute(world, h(3), TypedOp::SetField('b'))?;
    world.inject(&Fault::ClockJump { host: h(3), delta_ms: -7_200_000 });
    world.run_for(secs(10))?;
    for host in [h(1), h(3)] {
        let result = world.get(host, &key(1), /* all_siblings */ false);
        if !matches!(&result, OpResult::Read(values, _) if *values == ["a"]) {
            world.record_check("types", Err(format!("{host} has lost the live field: {result}")));
        }
    }
    world.check_all()
}

fn three_members() -> HowMany {
    HowMany::Members(NonZeroU16::MIN.saturating_add(2))
}

fn all_members_options() -> Option<RequestOptions> {
    Some(RequestOptions::new(HowMany::All))
}

impl World {
    /// Runs until every client request that waits for other members has completed.
    pub(super) fn wait_for_pending_ops(&mut self) -> Result<(), Violation> {
        // Run briefly first, so that any violation that is already recorded gets reported. `run_until` does
        // not report it if no request is pending, because it then returns immediately.
        self.run_for(Duration::from_millis(1))?;
        if self.run_until(secs(1), |world| !world.has_pending_requests())? {
            return Ok(());
        }
        self.scenario_error("a request is still pending after a second")
    }

    fn read_and_wait(
        &mut self,
        host: HostId,
        context_token: Option<&ReceivedContextToken>,
        options: RequestOptions,
    ) -> Result<(), Violation> {
        let key = key(1);
        let request = OpRequest { host, key: &key, context_token, options: Some(options) };
        let result = self.get_with_options(request, /* all_siblings */ true);
        if let OpResult::Refused(reason) | OpResult::RequirementUnmet(reason) = result {
            return self.scenario_error(&reason);
        }
        self.wait_for_pending_ops()
    }
}

fn write_to_both_members(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    let key = key(1);
    let request = OpRequest { host: h(1), key: &key, context_token: None, options: all_members_options() };
    let result = world.put_with_options(request, "value".into(), None);
    let OpResult::Written(Some(_)) = result else { return world.scenario_error(&result.to_string()) };
    world.run_for(Duration::from_millis(5))?;
    world.wait_for_pending_ops()
}

fn read_from_both_members(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    world.put_acked(h(1), 1, "value", None)?;
    if world.has_record(h(2), &key(1)) {
        return world.scenario_error("host 2 already has the value");
    }
    world.read_and_wait(h(2), None, RequestOptions::new(HowMany::All))?;
    if world.has_record(h(2), &key(1)) {
        Ok(())
    } else {
        world.scenario_error("the read did not fetch the value")
    }
}

fn read_with_token_at_lagging_node(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    world.put_acked(h(1), 1, "value", None)?;
    let (_, context_token) = world.read_all_siblings(h(1), 1)?;
    if context_token.is_none() || world.has_record(h(2), &key(1)) {
        return world.scenario_error("there is no context token, or host 2 already has the value");
    }
    world.read_and_wait(h(2), context_token.as_ref(), RequestOptions::new(HowMany::ONE))?;
    if world.has_record(h(2), &key(1)) {
        Ok(())
    } else {
        world.scenario_error("the read did not fetch the value")
    }
}

fn member_leaves_during_quorum_write(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(4)?;
    // Host 3 is down and host 2 is partitioned, so at first only hosts 1 and 4 store the write.
    world.inject(&Fault::Restart { host: h(3), downtime: secs(60), new_address: false });
    world.run_for(secs(1))?;
    world.inject(&Fault::Partition { group: vec![h(2)], one_way: false, duration: secs(10) });
    let key = key(1);
    let options = RequestOptions { timeout: secs(30), ..RequestOptions::new(three_members()) };
    let request = OpRequest { host: h(1), key: &key, context_token: None, options: Some(options) };
    let result = world.put_with_options(request, "value".into(), None);
    let OpResult::Written(Some(_)) = result else { return world.scenario_error(&result.to_string()) };
    world.run_for(secs(1))?;
    if !world.has_record(h(4), &key) || world.has_record(h(2), &key) {
        return world.scenario_error("expected host 4 to have the write and host 2 to lack it");
    }
    world.inject(&Fault::Leave { host: h(4), force: false });
    world.run_for(secs(40))?;
    if world.has_pending_requests() { world.scenario_error("the write is still pending") } else { Ok(()) }
}

fn delete_at_member_that_lacks_the_value(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    let options = Some(RequestOptions::new(HowMany::Quorum));
    let op = |host, kind| Op { host, key_number: 1, kind, context_token_index: None, options };
    world.inject(&Fault::Partition {
        group: vec![h(3)],
        one_way: false,
        duration: Duration::from_millis(300),
    });
    world.execute_op(op(h(1), OpKind::Put(1)));
    world.wait_for_pending_ops()?;
    world.run_for(Duration::from_millis(150))?;
    if !world.has_record(h(2), &key(1)) || world.has_record(h(3), &key(1)) {
        return world.scenario_error("expected host 2 to have the value and host 3 to lack it");
    }
    world.execute_op(op(h(3), OpKind::Delete));
    world.run_for(secs(6))?;
    let (count, _) = world.read_all_siblings(h(1), 1)?;
    if count == 0 { Ok(()) } else { world.scenario_error("the deleted value remains") }
}

fn with_slow_network(config: &mut SimConfig) {
    config.network.normal_delay_max = Duration::from_millis(250);
}

fn write_to_slow_members(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.run_for(secs(10))?;
    world.expects_majorities = true;
    let options = Some(RequestOptions::new(HowMany::Default));
    for value in 0..20 {
        let op =
            Op { host: h(1), key_number: 1, kind: OpKind::Put(value), context_token_index: None, options };
        world.execute_op(op);
        world.run_for(Duration::from_millis(200))?;
    }
    world.run_for(secs(5))?;
    if world.has_pending_requests() { world.scenario_error("a write is still pending") } else { Ok(()) }
}
