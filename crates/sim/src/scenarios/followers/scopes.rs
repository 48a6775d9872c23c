//! Scenarios about scoped followers. The check `effort` fails if a follower needs more walks or traffic than it should.

use std::time::Duration;

use follow::TrafficCounters;
use model::{Entry, Key};

use super::{KEY, LEAF, MEMBER, RELAY, with_fleet};
use crate::checks::Violation;
use crate::client::key;
use crate::fleet::{FollowerFault, FollowerSettings, Node, Rule};
use crate::host::Host;
use crate::scenarios::{Scenario, h, secs};
use crate::world::World;

/// A scope that covers `KEY` and `SECOND_KEY`, but not `OUTSIDE_KEY`.
const SCOPE: &str = "k1";
const SECOND_KEY: u16 = 10;
const OUTSIDE_KEY: u16 = 2;
/// This many changes of the longest keys overflow the replication log.
const LOG_CHANGES_MAX: usize = 8_600;

pub(super) const SCENARIOS: &[Scenario<Rule>] = &[
    Scenario {
        rule: Rule::SendOnlyScope,
        description: "A key in a follower's scope is written together with one outside it.",
        configure: with_fleet,
        script: write_outside_scope,
    },
    Scenario {
        rule: Rule::TokenLimitsScope,
        description: "The holder of a scoped token asks for all keys.",
        configure: with_fleet,
        script: caller_exceeds_token,
    },
    Scenario {
        rule: Rule::UpstreamHoldsScope,
        description: "A scoped follower moves to a relay with other prefixes.",
        configure: with_fleet,
        script: relay_with_other_scope,
    },
    Scenario {
        rule: Rule::ScopeHasOwnRoot,
        description: "A scoped follower is idle for longer than it trusts an unverified replica.",
        configure: with_fleet,
        script: idle_follower,
    },
    Scenario {
        rule: Rule::SkipChangesOutsideScope,
        description: "Clients keep writing outside a follower's scope.",
        configure: with_fleet,
        script: load_outside_scope,
    },
    Scenario {
        rule: Rule::FeedContinuesInWalk,
        description: "A key of the scope changes during a walk, and other writes then overflow the log.",
        configure: with_fleet,
        script: log_overflows_during_walk,
    },
    Scenario {
        rule: Rule::CollectedTombstoneIsExact,
        description: "A member purges a tombstone during the walk of a follower that still has it.",
        configure: with_fleet,
        script: purge_during_walk,
    },
    Scenario {
        rule: Rule::NewScopeFillsNewStore,
        description: "A follower restarts with fewer prefixes.",
        configure: with_fleet,
        script: narrower_scope,
    },
];

impl World {
    /// Starts a member with `KEY` and `OUTSIDE_KEY`, and a leaf with this scope.
    fn start_with_scoped_leaf(&mut self, scope: &str, heartbeat_interval: Duration) -> Result<(), Violation> {
        self.start_cluster(1)?;
        self.put_acked(h(1), OUTSIDE_KEY, "outside", None)?;
        self.put_below_watermark()?;
        let scope = scope.parse().ok();
        self.add_filled_follower(
            LEAF,
            FollowerSettings { scope, heartbeat_interval, ..FollowerSettings::leaf(vec![MEMBER]) },
        )
    }

    /// Restarts the leaf after a change in its scope, and suspends it for a minute as soon as its walk has started.
    fn start_long_walk(&mut self) -> Result<(), Violation> {
        self.stop_follower(LEAF);
        self.put_acked(h(1), SECOND_KEY, "first", None)?;
        self.start_follower(LEAF);
        self.step_until("the leaf has a link", |world| {
            world.follower(LEAF).is_some_and(|leaf| leaf.status().link.is_some())
        })?;
        self.inject_at(LEAF, FollowerFault::Sleep(secs(60)));
        Ok(())
    }

    fn leaf_traffic(&self) -> TrafficCounters {
        self.follower(LEAF).map(|leaf| leaf.status().traffic).unwrap_or_default()
    }

    fn expect_effort(&self, what: &str, actual: u64, max: u64) -> Result<(), Violation> {
        if actual <= max {
            return Ok(());
        }
        let reason = format!("the leaf has needed {actual} {what} instead of at most {max}");
        Err(Violation { check: "effort", reason, at: self.now(), step: self.stats().steps })
    }

    fn expect_single_walk(&mut self) -> Result<(), Violation> {
        self.run_for(secs(100))?;
        self.wait_until_equal(LEAF)?;
        self.expect_effort("walks", self.leaf_traffic().sessions_completed, 1)
    }
}

fn write_outside_scope(world: &mut World) -> Result<(), Violation> {
    world.start_with_scoped_leaf(SCOPE, secs(2))?;
    world.put(h(1), &key(OUTSIDE_KEY), "second".into(), None);
    world.put_acked(h(1), KEY, "second", None)?;
    world.wait_until_equal(LEAF)
}

fn caller_exceeds_token(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.put_acked(h(1), OUTSIDE_KEY, "outside", None)?;
    world.add_follower(
        LEAF,
        FollowerSettings { token_scope: SCOPE.parse().ok(), ..FollowerSettings::leaf(vec![MEMBER]) },
    );
    world.start_follower(LEAF);
    world.run_for(secs(5))?;
    world.inject_at(LEAF, FollowerFault::ChangeScope(SCOPE.parse().ok()));
    Ok(())
}

fn relay_with_other_scope(world: &mut World) -> Result<(), Violation> {
    world.start_with_scoped_leaf("k1,k2", secs(2))?;
    world.add_filled_follower(
        RELAY,
        FollowerSettings { scope: "k2".parse().ok(), ..FollowerSettings::relay(vec![MEMBER]) },
    )?;
    world.move_leaf_to(Node::Follower(RELAY))
}

fn idle_follower(world: &mut World) -> Result<(), Violation> {
    world.start_with_scoped_leaf(SCOPE, secs(2))?;
    world.expect_single_walk()
}

fn load_outside_scope(world: &mut World) -> Result<(), Violation> {
    world.start_with_scoped_leaf(SCOPE, secs(2))?;
    let bytes_at_start = world.leaf_traffic().bytes_received;
    world.run_for(secs(10))?;
    let idle_bytes = world.leaf_traffic().bytes_received - bytes_at_start;
    for number in 200..300 {
        world.put(h(1), &key(number), "outside".into(), None);
        world.run_for(Duration::from_millis(100))?;
    }
    let busy_bytes = world.leaf_traffic().bytes_received - bytes_at_start - idle_bytes;
    world.expect_effort("bytes", busy_bytes, idle_bytes * 3 / 2)
}

fn log_overflows_during_walk(world: &mut World) -> Result<(), Violation> {
    world.start_with_scoped_leaf(SCOPE, secs(60))?;
    world.start_long_walk()?;
    world.run_for(secs(1))?;
    world.put_acked(h(1), KEY, "second", None)?;
    world.run_for(secs(1))?;
    if overflow_log(world).is_none() {
        return world.scenario_error("the member's store cannot be written");
    }
    world.expect_single_walk()
}

/// Fills the first member's replication log with changes that leave no trace, because clients' writes would take too long.
fn overflow_log(world: &World) -> Option<()> {
    let store = &world.hosts.get(&h(1)).and_then(Host::member)?.store;
    let long_key = Key::new(vec![b'x'; model::KEY_BYTES_MAX]).ok()?;
    let entries = [store.get(&key(OUTSIDE_KEY)).ok()??, Entry::default()];
    for entry in entries.iter().cycle().take(LOG_CHANGES_MAX) {
        store.update(&long_key, |_| Ok::<_, ()>(Some(entry.clone()))).ok()?;
    }
    Some(())
}

fn purge_during_walk(world: &mut World) -> Result<(), Violation> {
    world.start_with_scoped_leaf(SCOPE, secs(60))?;
    world.delete(h(1), &key(KEY), None);
    world.step_until("the leaf has the tombstone", |world| world.values_at_leaf() == Some(0))?;
    world.start_long_walk()?;
    world.expect_single_walk()
}

fn narrower_scope(world: &mut World) -> Result<(), Violation> {
    world.start_with_scoped_leaf("k1,k2", secs(2))?;
    world.inject_at(LEAF, FollowerFault::ChangeScope(SCOPE.parse().ok()));
    world.wait_until_equal(LEAF)
}
