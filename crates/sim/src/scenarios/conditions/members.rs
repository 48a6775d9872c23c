//! Scenarios in which a voter is replaced or loses data.

use gossip::rules::Rule;

use super::super::{Scenario, h, partition, secs};
use super::{INDEFINITELY, KEY, crash, hold, scripted};
use crate::checks::Violation;
use crate::client::key;
use crate::fault::Fault;
use crate::world::World;

pub(in crate::scenarios) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::QuorumIncludesEstablishedMembers,
        description: "One of the two members that have a write is evicted, and a new member joins. If that member and the \
                      third formed a quorum, they would create the key again.",
        configure: scripted,
        script: new_member_replaces_voter,
    },
    Scenario {
        rule: Rule::MemberThatLostDataAbstains,
        description: "One of the two members that have a write loses its record, and is repaired by the third. If those two \
                      formed a quorum, they would create the key again.",
        configure: scripted,
        script: voter_loses_record,
    },
];

/// Creates the key on hosts 1 and 2 only.
fn create_without_third_member(world: &mut World) -> Result<(), Violation> {
    world.start_voters(3)?;
    world.inject(&hold(2, 3));
    let winner = world.create(2)?;
    world.await_response(winner)?;
    world.run_for(secs(1))
}

fn new_member_replaces_voter(world: &mut World) -> Result<(), Violation> {
    create_without_third_member(world)?;
    world.inject(&crash(2, INDEFINITELY, /* power_loss */ false));
    world.discard(2, 3);
    world.run_for(secs(15))?;
    world.inject(&Fault::Evict { host: h(3), target: h(2), force: false });
    world.wait_until("host 2 is evicted", |world| !world.ledger.removed_nodes.is_empty())?;
    world.inject(&Fault::PartitionPair { a: h(1), b: h(3), duration: INDEFINITELY });
    world.inject(&Fault::PartitionPair { a: h(1), b: h(4), duration: INDEFINITELY });
    world.add_and_start_host(h(4), "n4", &[h(3)]);
    world.wait_until_serving(&[h(4)])?;
    world.create(3)?;
    world.run_for(secs(2))?;
    world.finish_script()
}

fn voter_loses_record(world: &mut World) -> Result<(), Violation> {
    create_without_third_member(world)?;
    world.inject(&partition(&[1], INDEFINITELY));
    world.discard(2, 3);
    world.lose_record(h(2), &key(KEY))?;
    world.wait_until_serving(&[h(2)])?;
    world.create(3)?;
    world.run_for(secs(2))?;
    world.finish_script()
}
