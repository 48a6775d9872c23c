//! Scenarios in which a follower moves to the last running member.

use follow::Follower;

use super::{KEY, LEAF, with_fleet};
use crate::checks::Violation;
use crate::client::key;
use crate::fault::Fault;
use crate::fleet::{Node, Rule};
use crate::scenarios::{Scenario, h, partition, secs};
use crate::world::World;

pub(super) const SCENARIOS: &[Scenario<Rule>] = &[
    Scenario {
        rule: Rule::MemberServesHigherBounds,
        description: "Two of three members are cut off after a follower has received their new watermark, and before the \
                  third member has. The follower moves to that member.",
        configure: with_fleet,
        script: follower_ahead_of_last_member,
    },
    Scenario {
        rule: Rule::HigherBoundsNeedData,
        description: "A follower has removed a tombstone. It then asks a member that is cut off, and was restored to before \
                  the delete.",
        configure: with_fleet,
        script: restored_last_member,
    },
];

/// The number of writes after which the first member must once have raised its watermark before the third.
const WRITES_MAX: usize = 20;

fn follower_ahead_of_last_member(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.add_leaf()?;
    for _ in 0..WRITES_MAX {
        world.put_acked(h(1), KEY, "first", None)?;
        let is_ahead = |world: &World| world.current_watermark(h(1)) > world.current_watermark(h(3));
        let written_at = world.last_write_time(h(1), KEY);
        world.step_until("the watermark rises", |world| {
            is_ahead(world) || world.current_watermark(h(1)) >= written_at
        })?;
        if is_ahead(world) {
            return cut_off_majority(world);
        }
    }
    world.scenario_error("the first member was never ahead of the third")
}

fn cut_off_majority(world: &mut World) -> Result<(), Violation> {
    world.inject(&partition(&[3], secs(600)));
    world.run_for(secs(30))?;
    let leaf_watermark = world.follower(LEAF).and_then(Follower::served).map(|served| served.watermark);
    if leaf_watermark <= Some(world.current_watermark(h(3))) {
        return world.scenario_error("the third member has the leaf's watermark");
    }
    world.move_leaf_to(Node::Member(h(3)))?;
    world.delete(h(3), &key(KEY), None);
    world.run_for(secs(15))?;
    if world.values_at_leaf() == Some(0) {
        return Ok(());
    }
    let reason = "the leaf has not received the delete of the member that it reaches".to_owned();
    Err(Violation { check: "stranded", reason, at: world.now(), step: world.stats().steps })
}

fn restored_last_member(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.put_below_watermark()?;
    world.add_leaf()?;
    world.inject(&Fault::BackUp { host: h(3) });
    world.delete_and_purge()?;
    world.run_for(secs(5))?;
    world.inject(&partition(&[3], secs(600)));
    world.inject(&Fault::Restore { host: h(3), downtime: secs(1) });
    world.run_for(secs(2))?;
    world.wait_until_serving(&[h(3)])?;
    world.move_leaf_to(Node::Member(h(3)))?;
    world.run_for(secs(15))?;
    world.expect_values_at_leaf(0)
}
