//! The scene of the textbooks: one file spreads from server one over four servers. Four whole nodes play it, on lines so
//! slow that the file takes most of a round from one to the next; each tells one other a round.

use std::time::Duration;

use gossip::core::CoreConfig;
use gossip::rumor::RESEND_INTERVAL;

use super::cluster::{ClusterConfig, build_world};
use super::monitor::{Monitor, StoryEvent, TrackedWrite};
use crate::checks::Violation;
use crate::client::{OpResult, key};
use crate::host::HostId;
use crate::network::NetworkConfig;
use crate::world::World;

/// How many servers play.
pub const SERVERS: u16 = 4;
/// How large the file is.
pub const FILE_BYTES: usize = 9_000;

/// One server tells another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// Who tells, by number from 1.
    pub from: u16,
    /// Who hears it.
    pub to: u16,
    /// Whether it was news.
    pub is_new: bool,
}

/// What happened within one round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Round {
    /// From 1.
    pub number: u32,
    /// Who told whom, in order.
    pub deliveries: Vec<Delivery>,
    /// Who has the file at the end of it, by number from 1.
    pub holders: Vec<u16>,
}

/// What there is to tell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Story {
    /// Round by round, until nobody tells any more.
    pub rounds: Vec<Round>,
    /// How long a round lasts.
    pub round_duration: Duration,
    /// After the write: when every server had been proven identical to every other one.
    pub verified_after: Duration,
    /// The root of each server, in the form shown to people.
    pub roots: Vec<[u8; 16]>,
}

/// Plays it. The same seed plays the same scene.
///
/// # Errors
/// What a checker found, or the servers did not become one.
pub fn run_story(seed: u64) -> Result<Story, Violation> {
    let mut core = CoreConfig { fanout: 1, ..CoreConfig::default() };
    // Rumors have told their story before the first comparison begins.
    core.sessions.interval = Duration::from_secs(3);
    let config = ClusterConfig {
        nodes: SERVERS,
        writes: 1,
        loss_permille: 0,
        partition: None,
        min_duration: Duration::ZERO,
        core,
        seed,
    };
    let slow_network = NetworkConfig { tail_permille: 0, bytes_per_ms: 100, ..NetworkConfig::default() };
    let mut world = build_world(&config, slow_network);
    let violation = |world: &World, reason: &str| {
        let (at, step) = (world.now, world.stats.steps);
        Violation { check: "story", reason: reason.to_owned(), at, step }
    };
    if let Err(error) = world.add_preformed_cluster(SERVERS) {
        return Err(violation(&world, &error.to_string()));
    }
    // Long enough for all to know each other, and to have gone quiet.
    world.run_for(Duration::from_secs(40))?;
    let started_at = world.now;
    let file = key(1);
    let mut monitor = Monitor { events: Some(Vec::new()), ..Monitor::default() };
    monitor.writes.insert(file.clone(), TrackedWrite { started_at, arrivals: Vec::new() });
    world.monitor = Some(Box::new(monitor));
    if let OpResult::Refused(reason) = world.put(HostId(1), &file, vec![b'.'; FILE_BYTES].into(), None) {
        return Err(violation(&world, &reason));
    }
    world.run_for(Duration::from_secs(1))?;
    let events = world.monitor.take().and_then(|monitor| monitor.events).unwrap_or_default();
    while !world.all_verified_in_sync(started_at) {
        if world.now > started_at + Duration::from_secs(120) {
            return Err(violation(&world, "the servers were not proven identical within two minutes"));
        }
        world.run_for(Duration::from_millis(10))?;
    }
    let verified_after = world.now.saturating_sub(started_at);
    world.check_all()?;
    Ok(Story {
        rounds: group_into_rounds(&events, started_at),
        round_duration: RESEND_INTERVAL,
        verified_after,
        roots: world.roots(),
    })
}

impl World {
    /// Whether each member has a proof, begun since then, that it is identical to each other one.
    fn all_verified_in_sync(&self, since: Duration) -> bool {
        self.hosts.values().all(|host| {
            let is_verified = |member: &crate::host::Member| {
                let others = member.core.meta().membership.len().saturating_sub(1);
                let since = host.wall_clock.unix_ms(since);
                member.core.meta().last_identical_ms.values().filter(|at| **at > since).count() == others
            };
            host.member().is_some_and(is_verified)
        })
    }

    fn roots(&self) -> Vec<[u8; 16]> {
        let members = self.hosts.values().filter_map(|host| host.member());
        members.map(|member| member.store.root().root_hash(&member.digest_key.0)).collect()
    }
}

fn group_into_rounds(events: &[StoryEvent], started_at: Duration) -> Vec<Round> {
    let round_number = |at: Duration| {
        let millis = at.saturating_sub(started_at).as_millis();
        u32::try_from(millis / RESEND_INTERVAL.as_millis()).unwrap_or(u32::MAX).saturating_add(1)
    };
    let mut rounds: Vec<Round> = Vec::new();
    let mut holders = vec![1];
    for (index, event) in events.iter().enumerate() {
        let StoryEvent::Rumor { at, from, to } = event else { continue };
        // What was news is in the store in the same instant.
        let is_matching_store = |next: &StoryEvent| matches!(next, StoryEvent::Stored { at: stored_at, host } if stored_at == at && host == to);
        let is_new = events.get(index + 1).is_some_and(is_matching_store);
        if is_new {
            holders.push(to.0);
            holders.sort_unstable();
        }
        let delivery = Delivery { from: from.0, to: to.0, is_new };
        let number = round_number(*at);
        match rounds.last_mut().filter(|round| round.number == number) {
            Some(round) => {
                round.deliveries.push(delivery);
                round.holders.clone_from(&holders);
            }
            None => rounds.push(Round { number, deliveries: vec![delivery], holders: holders.clone() }),
        }
    }
    rounds
}
