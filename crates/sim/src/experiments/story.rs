//! The *story* experiment: the textbook example of gossip, in which a file spreads from one server to three
//! others.
//!
//! Each server is a complete simulated node. The file is a single write, which spreads as a *rumor*:
//! in each round, a server pushes it to one other server (a fanout of one). The links are so slow that
//! transferring the file takes most of a round.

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

/// The number of servers.
pub const SERVERS: u16 = 4;
/// The size of the file.
pub const FILE_BYTES: usize = 9_000;

/// The delivery of a rumor from one server to another. Servers are numbered from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The sending server.
    pub from: u16,
    /// The receiving server.
    pub to: u16,
    /// Whether the receiver did not have the file yet.
    pub is_new: bool,
}

/// The events of one gossip round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Round {
    /// The number of the round, starting at 1.
    pub number: u32,
    /// The rumors delivered in this round, in order.
    pub deliveries: Vec<Delivery>,
    /// The servers that have the file at the end of the round.
    pub holders: Vec<u16>,
}

/// The result of running the example.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Story {
    /// All rounds in which a rumor was delivered.
    pub rounds: Vec<Round>,
    /// The duration of one round.
    pub round_duration: Duration,
    /// The time from the write until every pair of servers was verified in sync.
    pub time_until_verified: Duration,
    /// The Merkle root hash of each server.
    pub roots: Vec<[u8; 16]>,
}

/// Runs the example. The result depends only on `seed`.
///
/// # Errors
/// Returns an error if an invariant check fails or the servers do not converge.
pub fn run_story(seed: u64) -> Result<Story, Violation> {
    let mut core = CoreConfig { fanout: 1, ..CoreConfig::default() };
    // Anti-entropy runs less often than usual, so that the rumors finish before it first runs.
    core.sessions.interval = Duration::from_secs(3);
    let config = ClusterConfig {
        zones: None,
        nodes: SERVERS,
        writes: 1,
        loss_permille: 0,
        partition: None,
        min_duration: Duration::ZERO,
        core,
        seed,
    };
    // `tail_permille: 0` disables the latency tail, so no message has an unusually long delay.
    let slow_network = NetworkConfig { tail_permille: 0, bytes_per_ms: 100, ..NetworkConfig::default() };
    let mut world = build_world(&config, slow_network);
    let build_violation = |world: &World, reason: &str| {
        let (at, step) = (world.now, world.stats.steps);
        Violation { check: "story", reason: reason.to_owned(), at, step }
    };
    // The nodes start as members, so they do not have to join first.
    if let Err(error) = world.add_preformed_cluster(SERVERS) {
        return Err(build_violation(&world, &error.to_string()));
    }
    // Wait until the nodes have connected to each other and are idle.
    world.run_for(Duration::from_secs(40))?;
    let started_at = world.now;
    let file_key = key(1);
    let mut monitor = Monitor { events: Some(Vec::new()), ..Monitor::default() };
    monitor.writes.insert(file_key.clone(), TrackedWrite { started_at, arrivals: Vec::new() });
    world.monitor = Some(Box::new(monitor));
    if let OpResult::Refused(reason) = world.put(HostId(1), &file_key, vec![b'.'; FILE_BYTES].into(), None) {
        return Err(build_violation(&world, &reason));
    }
    world.run_for(Duration::from_secs(1))?;
    let events = world.monitor.take().and_then(|monitor| monitor.events).unwrap_or_default();
    while !world.all_verified_in_sync(started_at) {
        if world.now > started_at + Duration::from_secs(120) {
            return Err(build_violation(&world, "the servers were not verified in sync within two minutes"));
        }
        world.run_for(Duration::from_millis(10))?;
    }
    let time_until_verified = world.now.saturating_sub(started_at);
    world.check_all()?;
    Ok(Story {
        rounds: group_into_rounds(&events, started_at),
        round_duration: RESEND_INTERVAL,
        time_until_verified,
        roots: world.roots(),
    })
}

impl World {
    /// Returns whether every member has been verified in sync with every other member after `since`.
    fn all_verified_in_sync(&self, since: Duration) -> bool {
        self.hosts.values().all(|host| {
            let is_verified = |member: &crate::host::Member| {
                let peer_count = member.core.meta().membership.len().saturating_sub(1);
                let since_ms = host.wall_clock.unix_ms(since);
                // `last_identical_ms` holds the time at which each peer was last verified in sync.
                member.core.meta().last_identical_ms.values().filter(|at| **at > since_ms).count()
                    == peer_count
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
        // If the receiver did not have the file yet, the next event is a `Stored` event for that receiver at
        // the same instant.
        let is_stored_by_receiver = |next: &StoryEvent| matches!(next, StoryEvent::Stored { at: stored_at, host } if stored_at == at && host == to);
        let is_new = events.get(index + 1).is_some_and(is_stored_by_receiver);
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
