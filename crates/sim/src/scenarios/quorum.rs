//! Hazards of reads and writes that several members take part in.

use std::num::NonZeroU16;
use std::time::Duration;

use gossip::rules::Rule;
use model::HowMany;

use super::{Scenario, h, secs, without_rumors};
use crate::checks::Violation;
use crate::client::{ClientToken, OpRequest, OpResult, RequestOptions, key};
use crate::fault::Fault;
use crate::host::HostId;
use crate::world::World;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::AckWriteOnlyDurable,
        description: "A write is to be stored by both members. Were the other one to say so before its disk has it, the client would \
                count on two disks, and there is one.",
        configure: without_rumors,
        script: write_to_both_members,
    },
    Scenario {
        rule: Rule::MergeBeforeReadQuorum,
        description: "One member alone has a write, and a client asks the other one for what both hold. Were it answered before what \
                the first one holds is merged, it would be told that there is nothing.",
        configure: without_rumors,
        script: read_from_both_members,
    },
    Scenario {
        rule: Rule::ReadWaitsForContext,
        description: "A client reads a value at one node, and then, with the token, at another that does not have it yet. Were it \
                answered at once, the value that it has just seen would be gone.",
        configure: without_rumors,
        script: read_with_token_at_lagging_node,
    },
    Scenario {
        rule: Rule::IgnoreAcksOfRemovedMembers,
        description: "A write is to be stored by three of four members. One has stored it and leaves, and another one stores it later. \
                Were both counted, the client would be told of three members, and there are two.",
        configure: without_rumors,
        script: member_leaves_during_quorum_write,
    },
];

fn three_members() -> HowMany {
    HowMany::Members(NonZeroU16::MIN.saturating_add(2))
}

fn all_members() -> Option<RequestOptions> {
    Some(RequestOptions::new(HowMany::All))
}

impl World {
    /// Whoever waits for other members is answered.
    fn wait_for_pending_ops(&mut self) -> Result<(), Violation> {
        // What was found wrong at once is told now.
        self.run_for(Duration::from_millis(1))?;
        if self.run_until(secs(1), |world| world.pending_ops.is_empty())? {
            return Ok(());
        }
        self.scenario_error("a client still waits after a second")
    }

    fn read_and_wait(
        &mut self,
        host: HostId,
        token: Option<&ClientToken>,
        options: RequestOptions,
    ) -> Result<(), Violation> {
        let key = key(1);
        let result =
            self.get_with_options(OpRequest { host, key: &key, token, options: Some(options) }, true);
        if let OpResult::Refused(reason) | OpResult::RequirementUnmet(reason) = result {
            return self.scenario_error(&reason);
        }
        self.wait_for_pending_ops()
    }
}

fn write_to_both_members(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    let key = key(1);
    let request = OpRequest { host: h(1), key: &key, token: None, options: all_members() };
    let result = world.put_with_options(request, "value".into(), None);
    let OpResult::Written(Some(_)) = result else { return world.scenario_error(&result.to_string()) };
    world.run_for(Duration::from_millis(5))?;
    world.wait_for_pending_ops()
}

fn read_from_both_members(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    world.put_acked(h(1), 1, "value", None)?;
    if world.has_record(h(2), &key(1)) {
        return world.scenario_error("the other one has it already");
    }
    world.read_and_wait(h(2), None, RequestOptions::new(HowMany::All))?;
    if world.has_record(h(2), &key(1)) { Ok(()) } else { world.scenario_error("the read brought nothing") }
}

fn read_with_token_at_lagging_node(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    world.put_acked(h(1), 1, "value", None)?;
    let (_, token) = world.read(h(1), 1, true)?;
    if token.is_none() || world.has_record(h(2), &key(1)) {
        return world.scenario_error("there is no token, or the other one has it already");
    }
    world.read_and_wait(h(2), token.as_ref(), RequestOptions::new(HowMany::default()))?;
    if world.has_record(h(2), &key(1)) { Ok(()) } else { world.scenario_error("the read brought nothing") }
}

fn member_leaves_during_quorum_write(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(4)?;
    world.inject(&Fault::Restart { host: h(3), downtime: secs(60), new_address: false });
    world.run_for(secs(1))?;
    world.inject(&Fault::Partition { group: vec![h(2)], one_way: false, duration: secs(10) });
    let key = key(1);
    let options = RequestOptions { timeout: secs(30), ..RequestOptions::new(three_members()) };
    let request = OpRequest { host: h(1), key: &key, token: None, options: Some(options) };
    let result = world.put_with_options(request, "value".into(), None);
    let OpResult::Written(Some(_)) = result else { return world.scenario_error(&result.to_string()) };
    world.run_for(secs(1))?;
    if !world.has_record(h(4), &key) || world.has_record(h(2), &key) {
        return world.scenario_error("not the fourth alone has stored it");
    }
    world.inject(&Fault::Leave { host: h(4), force: false });
    world.run_for(secs(40))?;
    if world.pending_ops.is_empty() { Ok(()) } else { world.scenario_error("the client is not answered") }
}
