//! Measures the roster of a large fleet.

use std::collections::BTreeSet;
use std::time::Duration;

use follow::roster::State;
use rand::seq::IteratorRandom;

use super::{Experiment, MEMBERS, POLL_INTERVAL, TIMEOUT};
use crate::checks::Violation;
use crate::disk::SurvivingWrites;
use crate::fleet::FollowerFault;
use crate::host::HostId;
use crate::world::World;

const IDLE_TIME: Duration = Duration::from_secs(10);
/// The rosters are watched for false alarms for at least this long after the followers have died.
const WATCH_TIME: Duration = Duration::from_secs(30);

/// The measurements of the roster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RosterReport {
    /// The traffic of the busiest member while the fleet is idle, in both directions, with its children and for the roster.
    pub idle_bytes_per_second: u64,
    /// The duration of `mangrove followers wait`.
    pub wait_time: Duration,
    /// The number of followers that lose power.
    pub dead: usize,
    /// The time until every member lists exactly those as missing.
    pub naming_time: Duration,
    /// The number of running followers that a member has listed as missing at any time.
    pub falsely_missing: usize,
}

fn members() -> impl Iterator<Item = HostId> {
    (1..=MEMBERS).map(HostId)
}

fn names_in(state: State, world: &World, member: HostId) -> BTreeSet<String> {
    let listed = world.roster_of(member).into_iter().filter(|listed| listed.state == state);
    listed.map(|listed| listed.report.name.to_string()).collect()
}

impl Experiment {
    pub(super) fn measure_roster(&mut self) -> Result<RosterReport, Violation> {
        let followers: Vec<_> = self.world.fleet.followers.keys().copied().collect();
        followers.iter().for_each(|id| self.world.start_follower(*id));
        self.run_until("all followers are listed as connected", |world| {
            members().all(|member| names_in(State::Connected, world, member).len() == followers.len())
        })?;
        self.world.run_for(IDLE_TIME)?;
        self.world.fleet.member_bytes.clear();
        self.world.run_for(IDLE_TIME)?;
        let idle_bytes = self.world.fleet.member_bytes.values().copied().max().unwrap_or(0);
        let wait_time = self.measure_wait()?;

        let top_relay = self.top_relay();
        let mut dead = followers
            .iter()
            .copied()
            .filter(|id| *id != top_relay)
            .sample(&mut self.rng, (followers.len() / 100).saturating_sub(1));
        dead.push(top_relay);
        // The earlier phases have scheduled restarts, which a removed machine ignores.
        for id in &dead {
            self.world
                .inject_follower_fault(*id, &FollowerFault::PowerLoss(SurvivingWrites::Nothing, TIMEOUT));
            self.world.fleet.followers.remove(id);
        }
        let (naming_time, falsely_missing) =
            self.watch_rosters(&dead.iter().map(ToString::to_string).collect())?;
        let idle_bytes_per_second = idle_bytes / IDLE_TIME.as_secs();
        Ok(RosterReport { idle_bytes_per_second, wait_time, dead: dead.len(), naming_time, falsely_missing })
    }

    fn measure_wait(&mut self) -> Result<Duration, Violation> {
        let (member, started_at) = (HostId(1), self.world.now);
        let barrier = self
            .world
            .start_barrier(member, TIMEOUT)
            .ok_or_else(|| self.failure(format!("{member} is down")))?;
        self.run_until("all followers have passed the barrier", |world| {
            !world.roster_of(member).iter().any(|listed| listed.holds_up(barrier))
        })?;
        Ok(self.world.now - started_at)
    }

    /// Returns the time from which all rosters were right, and the number of false alarms.
    fn watch_rosters(&mut self, dead: &BTreeSet<String>) -> Result<(Duration, usize), Violation> {
        let (started_at, mut right_after, mut falsely_missing) = (self.world.now, None, BTreeSet::new());
        while self.world.now < started_at + TIMEOUT {
            self.world.run_for(POLL_INTERVAL)?;
            let elapsed = self.world.now - started_at;
            let missing: Vec<_> =
                members().map(|member| names_in(State::Missing, &self.world, member)).collect();
            falsely_missing.extend(missing.iter().flat_map(|names| names.difference(dead)).cloned());
            right_after = missing.iter().all(|names| names == dead).then(|| right_after.unwrap_or(elapsed));
            if let Some(right_after) = right_after.filter(|_| elapsed >= WATCH_TIME) {
                return Ok((right_after, falsely_missing.len()));
            }
        }
        Err(self.failure("the rosters do not name exactly the dead followers".to_owned()))
    }
}
