//! The scenarios for the safety rules of followers.
//!
//! | module | contents |
//! |---|---|
//! | `rounds` | applying an upstream's rounds, and the claims that a follower makes (F1 to F14) |
//! | `operation` | clocks, watches, resets, limits and tokens (F15 to F22) |
//! | `scopes` | scoped followers (F23 to F30) |
//! | `lost_majority` | the last running member (F31 and F32) |

mod lost_majority;
mod operation;
mod rounds;
mod scopes;

use std::time::Duration;

use follow::Follower;

use super::{Scenario, h, secs};
use crate::checks::Violation;
use crate::client::{OpResult, key};
use crate::fault::Fault;
use crate::fleet::{FollowerFault, FollowerId, FollowerSettings, Node, Rule};
use crate::world::{SimConfig, World};

/// The follower that most scripts observe.
const LEAF: FollowerId = FollowerId(1);
const RELAY: FollowerId = FollowerId(2);
/// The member that most scripts write to.
const MEMBER: Node = Node::Member(h(1));
/// A seed that does not exist.
const NOWHERE: Node = Node::Member(h(99));
/// The number of the key that the scripts write and delete.
const KEY: u16 = 1;

/// Returns all scenarios of followers, sorted by rule.
pub fn all() -> Vec<Scenario<Rule>> {
    [rounds::SCENARIOS, operation::SCENARIOS, scopes::SCENARIOS, lost_majority::SCENARIOS].concat()
}

fn with_fleet(config: &mut SimConfig) {
    config.fleet.member_slots = 16;
    config.core.purge_grace = secs(1);
}

/// Keeps the GC bounds at zero, so that a follower accepts the rounds of any upstream.
fn without_gc(config: &mut SimConfig) {
    with_fleet(config);
    config.core.gc_enabled = false;
}

impl World {
    fn inject_at(&mut self, follower: FollowerId, fault: FollowerFault) {
        self.inject(&Fault::Follower { follower, fault });
    }

    /// Starts a new follower, and waits until it equals the members.
    fn add_filled_follower(&mut self, id: FollowerId, settings: FollowerSettings) -> Result<(), Violation> {
        self.add_follower(id, settings);
        self.start_follower(id);
        self.wait_until_equal(id)
    }

    fn add_leaf(&mut self) -> Result<(), Violation> {
        self.add_filled_follower(LEAF, FollowerSettings::leaf(vec![MEMBER]))
    }

    fn add_relay(&mut self) -> Result<(), Violation> {
        self.add_filled_follower(RELAY, FollowerSettings::relay(vec![MEMBER]))
    }

    /// Adds a relay that has the current data and then loses its upstream.
    fn add_stale_relay(&mut self) -> Result<(), Violation> {
        self.add_relay()?;
        self.inject_at(RELAY, FollowerFault::ChangeSeeds(vec![NOWHERE]));
        Ok(())
    }

    fn wait_until_equal(&mut self, id: FollowerId) -> Result<(), Violation> {
        self.wait_until("the follower equals the members", |world| world.equals_members(id))?;
        self.run_for(Duration::from_millis(100))
    }

    /// Restarts the leaf with another seed, and gives it time for a session.
    fn move_leaf_to(&mut self, seed: Node) -> Result<(), Violation> {
        self.inject_at(LEAF, FollowerFault::ChangeSeeds(vec![seed]));
        self.run_for(Duration::from_millis(500))
    }

    /// Like `wait_until`, but stops at the first event after which the condition holds.
    pub(super) fn step_until(
        &mut self,
        description: &str,
        condition: impl Fn(&World) -> bool,
    ) -> Result<(), Violation> {
        let deadline = self.now() + secs(180);
        while !condition(self) {
            match self.event_queue.next_time().filter(|at| *at < deadline) {
                Some(at) => self.run_for(at.saturating_sub(self.now()))?,
                None => return self.scenario_error(&format!("timed out waiting until {description}")),
            }
        }
        Ok(())
    }

    /// Returns the number of values of `KEY` at the leaf, or `None` if the leaf does not serve.
    fn values_at_leaf(&self) -> Option<usize> {
        let entry = self.follower(LEAF).and_then(Follower::served)?.store.get(&key(KEY)).ok()?;
        Some(entry.map_or(0, |entry| entry.siblings().len()))
    }

    fn expect_values_at_leaf(&self, count: usize) -> Result<(), Violation> {
        match self.values_at_leaf() {
            Some(actual) if actual == count => Ok(()),
            actual => self.scenario_error(&format!("the leaf has {actual:?} values instead of {count}")),
        }
    }

    /// Writes `KEY` at the first member, and waits until the watermark has passed the write.
    fn put_below_watermark(&mut self) -> Result<(), Violation> {
        self.put_acked(h(1), KEY, "first", None)?;
        self.wait_for_watermark_past_last_write(h(1))?;
        self.run_for(secs(1))
    }

    fn delete_key(&mut self) -> Result<(), Violation> {
        match self.delete(h(1), &key(KEY), None) {
            OpResult::Written(Some(_)) => self.run_for(Duration::from_millis(20)),
            other => self.scenario_error(&format!("the delete failed: {other}")),
        }
    }

    /// Deletes `KEY` at the first member, and waits until that member has purged the tombstone.
    fn delete_and_purge(&mut self) -> Result<(), Violation> {
        self.delete_key()?;
        self.wait_until("the tombstone is purged", |world| !world.has_record(h(1), &key(KEY)))
    }
}
