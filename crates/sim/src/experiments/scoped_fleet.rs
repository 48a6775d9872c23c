//! Runs a fleet in which each leaf follows a prefix of its own, below relays that have all keys.
//!
//! Each prefix has a key before the followers start, and some prefixes then get a second one.

use std::time::Duration;

use model::{Key, Scope};

use super::fleet::{LINKS, MEMBERS};
use crate::checks::Violation;
use crate::fleet::{FleetConfig, FollowerId, FollowerSettings, Node};
use crate::host::{Host, HostId};
use crate::world::{SimConfig, World};

const SLOTS: usize = 64;
const LEAVES_PER_RELAY: u32 = 50;
/// The number of prefixes that get a second key.
pub const WRITES: u32 = 100;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(600);

/// The measurements of one fleet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScopedFleetReport {
    /// The time from the common start until each leaf has its key.
    pub fill_time: Duration,
    /// The number of entries that all leaves together received for the later writes.
    pub entries_received: u64,
}

/// Runs a fleet of at least [`WRITES`] leaves.
///
/// # Errors
/// Returns a violation if a leaf receives a key of another prefix, or if its entries do not become those of the members.
pub fn measure(leaves: u32, seed: u64) -> Result<ScopedFleetReport, Violation> {
    let fleet =
        FleetConfig { member_slots: SLOTS, links: LINKS, skips_step_checks: true, ..FleetConfig::default() };
    let world = &mut World::new(&SimConfig { seed, fleet, ..SimConfig::default() });
    world.disable_trace_hash();
    world.add_preformed_cluster(MEMBERS).map_err(|error| failure(world, error.to_string()))?;
    world.run_for(Duration::from_secs(8))?;
    (1..=leaves).for_each(|site| write(world, site, "first"));
    world.run_for(Duration::from_secs(5))?;

    let started_at = world.now;
    let seeds: Vec<Node> = (1..=MEMBERS).map(|number| Node::Member(HostId(number))).collect();
    for site in 1..=leaves {
        let scope: Option<Scope> = format!("sites/{site}/").parse().ok();
        let settings =
            FollowerSettings { token_scope: scope.clone(), scope, ..FollowerSettings::leaf(seeds.clone()) };
        world.add_follower(FollowerId(site), settings);
    }
    for relay in 1..=leaves.div_ceil(LEAVES_PER_RELAY) {
        world.add_follower(
            FollowerId(leaves + relay),
            FollowerSettings { slots: SLOTS, ..FollowerSettings::relay(seeds.clone()) },
        );
    }
    world.end_follower_faults();
    run_until_leaves_have(world, leaves, &["first"])?;
    let fill_time = world.now - started_at;

    let entries_before = entries_received(world, leaves);
    for site in 1..=WRITES {
        write(world, site, "second");
        world.run_for(Duration::from_millis(50))?;
    }
    run_until_leaves_have(world, WRITES, &["first", "second"])?;
    Ok(ScopedFleetReport { fill_time, entries_received: entries_received(world, leaves) - entries_before })
}

fn failure(world: &World, reason: String) -> Violation {
    Violation { check: "experiment", reason, at: world.now, step: world.stats.steps }
}

fn site_key(site: u32, name: &str) -> Option<Key> {
    Key::new(format!("sites/{site}/{name}")).ok()
}

fn write(world: &mut World, site: u32, name: &str) {
    if let Some(key) = site_key(site, name) {
        world.put(HostId(1), &key, "value".into(), None);
    }
}

/// Returns whether a site's leaf has the first member's entries of these keys, and no others.
fn has_exactly(world: &World, site: u32, names: &[&str]) -> Option<bool> {
    let member = &world.hosts.get(&HostId(1)).and_then(Host::member)?.store;
    let leaf = world.follower(FollowerId(site))?.served()?.store;
    for key in names.iter().filter_map(|name| site_key(site, name)) {
        if leaf.get(&key).ok()?? != member.get(&key).ok()?? {
            return Some(false);
        }
    }
    Some(leaf.root().count == names.len() as u64)
}

fn run_until_leaves_have(world: &mut World, leaves: u32, names: &[&str]) -> Result<(), Violation> {
    let deadline = world.now + TIMEOUT;
    while let Some(site) = (1..=leaves).find(|site| has_exactly(world, *site, names) != Some(true)) {
        if world.now >= deadline {
            return Err(failure(world, format!("the leaf of site {site} differs from the members")));
        }
        world.run_for(POLL_INTERVAL)?;
    }
    Ok(())
}

fn entries_received(world: &World, leaves: u32) -> u64 {
    let followers = (1..=leaves).filter_map(|site| world.follower(FollowerId(site)));
    followers.map(|follower| follower.status().traffic.entries_received).sum()
}
