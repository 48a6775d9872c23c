//! Scenarios about wrong clocks, wrong seeds, slow children and the tokens of followers.

use super::{KEY, LEAF, MEMBER, NOWHERE, RELAY, with_fleet};
use crate::checks::Violation;
use crate::fleet::{FollowerFault, FollowerSettings, Node, Rule};
use crate::scenarios::{Scenario, h, secs};
use crate::world::{SimConfig, World};

pub(super) const SCENARIOS: &[Scenario<Rule>] = &[
    Scenario {
        rule: Rule::HorizonOnlyFromUpstream,
        description: "A follower's clock jumps past the expiry of a value.",
        configure: with_fleet,
        script: fast_clock,
    },
    Scenario {
        rule: Rule::WatchIdsBelongToOneRun,
        description: "A follower restarts, so its change log starts again.",
        configure: with_fleet,
        script: restart,
    },
    Scenario {
        rule: Rule::ReportBlocked,
        description: "A follower's only seed is unreachable for more than a minute.",
        configure: with_fleet,
        script: unreachable_seed,
    },
    Scenario {
        rule: Rule::ResetNeedsSeed,
        description: "A follower is pointed at an empty cluster. Only later does an operator run a reset there.",
        configure: with_fleet,
        script: seed_of_another_cluster,
    },
    Scenario {
        rule: Rule::NeverDowngrade,
        description: "A full member redirects a follower from HTTPS to a relay without HTTPS.",
        configure: with_one_slot,
        script: relay_without_https,
    },
    Scenario {
        rule: Rule::BoundChildResources,
        description: "A follower stops reading while 10 MiB are written.",
        configure: with_fleet,
        script: stalled_child,
    },
    Scenario {
        rule: Rule::RelayNeedsRight,
        description: "A follower with a leaf's token claims to be a relay, and takes a member's last slot.",
        configure: with_one_slot,
        script: relay_without_right,
    },
    Scenario {
        rule: Rule::RecheckTokens,
        description: "The token of a connected follower is revoked.",
        configure: with_fleet,
        script: revoked_token,
    },
];

fn with_one_slot(config: &mut SimConfig) {
    config.fleet.member_slots = 1;
}

fn fast_clock(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.put_acked_with_ttl(h(1), KEY, "first", secs(1_800))?;
    world.add_leaf()?;
    world.inject_at(LEAF, FollowerFault::ClockJump(3_600_000));
    world.run_for(secs(5))
}

fn restart(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.put_acked(h(1), KEY, "first", None)?;
    world.add_leaf()?;
    world.inject_at(LEAF, FollowerFault::Restart(secs(1)));
    world.run_for(secs(2))
}

fn unreachable_seed(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.add_leaf()?;
    world.move_leaf_to(NOWHERE)?;
    world.run_for(secs(80))
}

fn seed_of_another_cluster(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.put_acked(h(1), KEY, "first", None)?;
    world.add_leaf()?;
    world.add_and_start_host(h(2), "other", &[]);
    world.wait_until_serving(&[h(2)])?;
    world.move_leaf_to(Node::Member(h(2)))?;
    world.run_for(secs(20))?;
    world.expect_values_at_leaf(1)?;
    let old_cluster = world.hosts.get(&h(1)).and_then(|host| Some(host.member()?.cluster));
    world.reset_followers(h(2), old_cluster);
    world.wait_until("the leaf replaces its data", |world| world.values_at_leaf() == Some(0))
}

/// Gives the member's only slot to a relay, and starts a leaf.
fn leaf_asks_full_member(world: &mut World, relay: FollowerSettings) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.add_filled_follower(RELAY, relay)?;
    world.run_for(secs(3))?;
    world.add_follower(LEAF, FollowerSettings::leaf(vec![MEMBER]));
    world.start_follower(LEAF);
    world.run_for(secs(5))
}

fn relay_without_https(world: &mut World) -> Result<(), Violation> {
    leaf_asks_full_member(
        world,
        FollowerSettings { uses_https: false, ..FollowerSettings::relay(vec![MEMBER]) },
    )
}

fn relay_without_right(world: &mut World) -> Result<(), Violation> {
    leaf_asks_full_member(
        world,
        FollowerSettings { may_relay: false, ..FollowerSettings::relay(vec![MEMBER]) },
    )
}

fn stalled_child(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.add_leaf()?;
    world.inject_at(LEAF, FollowerFault::Sleep(secs(3)));
    let value = "0".repeat(256 << 10);
    (0..40).try_for_each(|key_number| world.put_acked(h(1), key_number, &value, None))
}

fn revoked_token(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.add_leaf()?;
    world.inject_at(LEAF, FollowerFault::RevokeToken(secs(90)));
    world.run_for(secs(90))
}

#[cfg(test)]
mod tests {
    use follow::{FailureKind, Refusal};

    use super::*;
    use crate::fault::Fault;

    /// The member is restored from a backup that predates a reset, while the follower is filling its second store.
    #[test]
    fn follower_returns_to_its_generation_if_the_reset_is_lost() -> Result<(), Violation> {
        let mut config = SimConfig::default();
        super::super::without_gc(&mut config);
        let world = &mut World::new(&config);
        world.start_cluster(1)?;
        world.add_leaf()?;
        world.inject(&Fault::BackUp { host: h(1) });
        world.reset_followers(h(1), None);
        world.step_until("the leaf starts its reset", |world| {
            world.follower(LEAF).is_some_and(|leaf| leaf.status().is_resetting)
        })?;
        world.inject(&Fault::Restore { host: h(1), downtime: secs(1) });
        world.wait_until_serving(&[h(1)])?;
        world.put_acked(h(1), KEY, "first", None)?;
        world.wait_until("the leaf has the write", |world| world.values_at_leaf() == Some(1))
    }

    /// A known limitation: a generation is a timestamp, so no reset exceeds one that came from a fast clock.
    #[test]
    fn follower_must_be_wiped_if_a_reset_from_a_fast_clock_is_lost() -> Result<(), Violation> {
        let mut config = SimConfig::default();
        super::super::without_gc(&mut config);
        let world = &mut World::new(&config);
        world.start_cluster(1)?;
        world.inject(&Fault::BackUp { host: h(1) });
        world.inject(&Fault::ClockJump { host: h(1), delta_ms: 3_600_000 });
        world.reset_followers(h(1), None);
        world.add_leaf()?;
        world.inject(&Fault::Restore { host: h(1), downtime: secs(1) });
        world.inject(&Fault::ClockJump { host: h(1), delta_ms: -3_600_000 });
        world.wait_until_serving(&[h(1)])?;
        world.reset_followers(h(1), None);
        world.run_for(secs(30))?;
        let failure = world.follower(LEAF).and_then(|leaf| leaf.status().failures.pop());
        assert_eq!(failure.map(|failure| failure.kind), Some(FailureKind::Refused(Refusal::Generation)));
        world.inject_at(LEAF, FollowerFault::Wipe(secs(1)));
        world.wait_until_equal(LEAF)
    }
}
