//! One scripted run (a *scenario*) for each safety rule that the simulator can disable. With its rule
//! enabled, a scenario passes. With the rule disabled, an invariant check fails. This shows that the checks
//! are able to fail.
//!
//! | module | contents |
//! |---|---|
//! | `deletes` | tombstones, and the ways in which deleted values could reappear |
//! | `vectors` | the watermark (the time up to which every member has every write), and the per-member progress reports (summary vectors) from which it is computed |
//! | `writes` | client writes and their replication |
//! | `expiry` | values with a TTL, and when they may be removed |
//! | `types` | counters, hashes, sets and TTL updates |
//! | `behind` | nodes that may lack data because they lost a record or have just joined |
//! | `hints` | the writes that a member keeps for an absent peer |
//! | `leaving` | members that leave or are evicted |
//! | `quorum` | reads and writes that wait for several members |
//! | `conditions` | writes that a majority decides |
//! | `quotas` | the limits on the bytes under a prefix |
//! | `membership` | joining, replacing members and failure detection |
//! | [`followers`] | the rules of followers |
//! | `catching_up` | tests of what a member that returns reports, and of how it gets its data |
//! | `links` | tests of broken links, and of the neighbours of a large cluster |
//! | `limitations` | tests that demonstrate known limitations |
//! | `regressions` | tests that must reach a rare situation |
//! | `stalls` | tests of slow or stalled links, hung disks and idle clusters |
//! | `violations` | tests that no exemption hides a known violation |

mod behind;
#[cfg(test)]
mod catching_up;
mod conditions;
mod deletes;
mod expiry;
pub mod followers;
mod hints;
mod leaving;
#[cfg(test)]
mod limitations;
#[cfg(test)]
mod links;
mod membership;
mod quorum;
mod quotas;
#[cfg(test)]
mod regressions;
#[cfg(test)]
mod spares;
#[cfg(test)]
mod stalls;
mod types;
mod vectors;
#[cfg(test)]
mod violations;
mod write_reads;
mod writes;

use std::time::Duration;

use gossip::rules::{Rule, Rules};
use model::{Hlc, Key};

use crate::checks::Violation;
use crate::client::{OpResult, ReceivedContextToken};
use crate::fault::Fault;
use crate::fleet;
use crate::host::{HostId, HostSettings};
use crate::run::RunOutcome;
use crate::world::{SimConfig, World, seed_name};

/// A scripted run that demonstrates why a safety rule is needed.
#[derive(Clone, Copy)]
pub struct Scenario<R = Rule> {
    /// The rule that the scenario exercises.
    pub rule: R,
    /// A short explanation for users of what happens, and of what would go wrong without the rule.
    pub description: &'static str,
    configure: fn(&mut SimConfig),
    script: fn(&mut World) -> Result<(), Violation>,
}

/// Returns all scenarios of members, sorted by rule.
pub fn all() -> Vec<Scenario> {
    let groups = [
        behind::SCENARIOS,
        conditions::ballots::SCENARIOS,
        conditions::members::SCENARIOS,
        conditions::watermark::SCENARIOS,
        deletes::SCENARIOS,
        expiry::SCENARIOS,
        hints::SCENARIOS,
        leaving::SCENARIOS,
        membership::SCENARIOS,
        quorum::SCENARIOS,
        quotas::SCENARIOS,
        types::SCENARIOS,
        vectors::SCENARIOS,
        write_reads::SCENARIOS,
        writes::SCENARIOS,
    ];
    let mut scenarios: Vec<Scenario> = groups.into_iter().flatten().copied().collect();
    scenarios.sort_by_key(|scenario| scenario.rule);
    scenarios
}

/// Returns the scenario for `rule`, if there is one.
pub fn for_rule(rule: Rule) -> Option<Scenario> {
    all().into_iter().find(|scenario| scenario.rule == rule)
}

impl Scenario {
    /// Runs the script with the given rules enabled, and then runs until the cluster is quiescent.
    pub fn run(&self, seed: u64, rules: Rules, with_log: bool) -> RunOutcome {
        self.run_with_follower_rules(seed, rules, fleet::Rules::default(), with_log)
    }
}

impl<R> Scenario<R> {
    /// Like [`Scenario::run`], but also selects the rules of followers.
    pub fn run_with_follower_rules(
        &self,
        seed: u64,
        rules: Rules,
        follower_rules: fleet::Rules,
        with_log: bool,
    ) -> RunOutcome {
        let mut config = SimConfig { seed, rules, ..SimConfig::default() };
        config.fleet.rules = follower_rules;
        (self.configure)(&mut config);
        let mut world = World::new(&config);
        if with_log {
            world.enable_log();
        }
        let violation = (self.script)(&mut world)
            .and_then(|()| world.run_until_quiescent())
            .and_then(|()| world.run_until_fleet_converges())
            .err();
        RunOutcome::from_world(&world, violation)
    }
}

fn default_config(_: &mut SimConfig) {}

/// Lets a member with a wrong clock serve, as one does that cannot compare its clock with a majority's.
fn without_clock_check(config: &mut SimConfig) {
    config.rules = config.rules.without(Rule::WrongClockServesNoClients);
}

/// Disables rumors (the gossip of new writes), so that writes spread only through anti-entropy sessions.
fn without_rumors(config: &mut SimConfig) {
    config.core.fanout = 0;
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Abbreviates `HostId(id)` in scripts.
const fn h(id: u16) -> HostId {
    HostId(id)
}

/// Returns a fault that separates the hosts in `group` from all other hosts.
fn partition(group: &[u16], duration: Duration) -> Fault {
    Fault::Partition { group: group.iter().copied().map(HostId).collect(), one_way: false, duration }
}

impl World {
    /// Reports that the script did not reach the situation that it is meant to test. This indicates a bug in
    /// the scenario rather than a violated invariant.
    fn scenario_error<T>(&self, reason: &str) -> Result<T, Violation> {
        let (at, step) = (self.now(), self.stats().steps);
        Err(Violation { check: "scenario", reason: reason.to_owned(), at, step })
    }

    /// Adds a host with the given node name and seed nodes, and starts it. A node without seed nodes creates
    /// a new cluster.
    fn add_and_start_host(&mut self, id: HostId, name: &str, seeds: &[HostId]) {
        let seeds = seeds.iter().map(|seed| seed_name(*seed)).collect();
        self.add_host(
            id,
            HostSettings { name: name.to_owned(), seeds, can_create_cluster_despite_seeds: false },
        );
        self.start(id);
    }

    /// Starts hosts 1 to `count` as one cluster and waits until all of them serve clients.
    fn start_cluster(&mut self, count: u16) -> Result<(), Violation> {
        for id in 1..=count {
            let seeds: Vec<HostId> = if id == 1 { Vec::new() } else { vec![h(1)] };
            self.add_and_start_host(h(id), &format!("n{id}"), &seeds);
        }
        let all_hosts: Vec<HostId> = (1..=count).map(h).collect();
        self.wait_until_serving(&all_hosts)?;
        self.run_for(secs(3))
    }

    fn wait_until_serving(&mut self, hosts: &[HostId]) -> Result<(), Violation> {
        for _ in 0..600 {
            if hosts.iter().all(|host| self.accepts_writes(*host)) {
                return Ok(());
            }
            self.run_for(Duration::from_millis(100))?;
        }
        self.scenario_error("some hosts are still not serving after a minute")
    }

    /// Runs until `condition` holds. Unlike `run_until`, fails the scenario on timeout (three minutes).
    fn wait_until(&mut self, description: &str, condition: impl Fn(&World) -> bool) -> Result<(), Violation> {
        for _ in 0..18_000 {
            if condition(self) {
                return Ok(());
            }
            self.run_for(Duration::from_millis(10))?;
        }
        self.scenario_error(&format!("timed out after three minutes waiting until {description}"))
    }

    /// Returns the watermark that the host's store currently applies. The watermark is the time up to which
    /// every member has every write.
    fn watermark_in_store(&self, host: HostId) -> Hlc {
        let member = self.hosts.get(&host).and_then(|host| host.member());
        member.map_or(Hlc::ZERO, |member| member.store.gc_bounds().watermark)
    }

    /// Waits until the host's watermark has reached every write made so far.
    fn wait_for_watermark_past_last_write(&mut self, host: HostId) -> Result<(), Violation> {
        let last_write_time = self.ledger.last_hlc_by_node.values().max().copied().unwrap_or_default();
        self.wait_until("the watermark passes the last write", |world| {
            world.watermark_in_store(host) >= last_write_time
        })
    }

    /// Corrupts the host's record of `key`. Then runs a scrub (a verification of all records), so that the
    /// node finds the damage and discards the record.
    fn lose_record(&mut self, host: HostId, key: &Key) -> Result<(), Violation> {
        self.corrupt_key(host, key);
        self.scrub(host);
        self.recover_damaged_stores();
        if self.has_record(host, key) { self.scenario_error("the record was not lost") } else { Ok(()) }
    }

    fn has_record(&self, host: HostId, key: &Key) -> bool {
        let member = self.hosts.get(&host).and_then(|host| host.member());
        member.is_some_and(|member| member.store.get(key).is_ok_and(|entry| entry.is_some()))
    }

    /// Writes a value and waits for the acknowledgement.
    fn put_acked(
        &mut self,
        host: HostId,
        key_number: u16,
        value: &str,
        context_token: Option<&ReceivedContextToken>,
    ) -> Result<(), Violation> {
        self.write_and_await_ack(host, |world| {
            world.put(host, &crate::client::key(key_number), value.to_owned().into(), context_token)
        })
    }

    /// Writes a value with a TTL and waits for the acknowledgement.
    fn put_acked_with_ttl(
        &mut self,
        host: HostId,
        key_number: u16,
        value: &str,
        ttl: Duration,
    ) -> Result<(), Violation> {
        self.write_and_await_ack(host, |world| {
            world.put_with_ttl(
                host,
                &crate::client::key(key_number),
                value.to_owned().into(),
                Some(ttl),
                None,
            )
        })
    }

    fn write_and_await_ack(
        &mut self,
        host: HostId,
        put: impl FnOnce(&mut World) -> OpResult,
    ) -> Result<(), Violation> {
        let acked_before = self.stats().acknowledged_writes;
        let result = put(self);
        if let OpResult::Refused(reason) = result {
            return self.scenario_error(&format!("{host} refused a write: {reason}"));
        }
        self.run_for(Duration::from_millis(20))?;
        if self.stats().acknowledged_writes > acked_before {
            Ok(())
        } else {
            self.scenario_error("a write was not acknowledged")
        }
    }

    /// Like `read`, with all siblings in the response.
    fn read_all_siblings(
        &mut self,
        host: HostId,
        key_number: u16,
    ) -> Result<(usize, Option<ReceivedContextToken>), Violation> {
        self.read(host, key_number, /* all_siblings */ true)
    }

    /// Like `read`, with only the winning sibling in the response.
    fn read_winner(
        &mut self,
        host: HostId,
        key_number: u16,
    ) -> Result<(usize, Option<ReceivedContextToken>), Violation> {
        self.read(host, key_number, /* all_siblings */ false)
    }

    /// Reads a key and returns the number of values in the response, and the context token.
    fn read(
        &mut self,
        host: HostId,
        key_number: u16,
        all_siblings: bool,
    ) -> Result<(usize, Option<ReceivedContextToken>), Violation> {
        match self.get(host, &crate::client::key(key_number), all_siblings) {
            OpResult::Read(values, context_token) => Ok((values.len(), context_token)),
            other => self.scenario_error(&format!("a read at {host} failed: {other:?}")),
        }
    }
}

/// Disables rumors and periodic anti-entropy sessions. A session then starts only if the script requests one,
/// or if a node knows that it may lack data.
fn manual_sessions(config: &mut SimConfig) {
    config.core.sessions.enabled = false;
    config.core.fanout = 0;
}

impl World {
    /// Requests a session between two members and waits until they are verified in sync.
    fn run_session(&mut self, initiator: HostId, responder: HostId) -> Result<(), Violation> {
        let verification_time = |world: &Self| -> Option<u64> {
            let (a, b) = (world.hosts.get(&initiator)?.member()?, world.hosts.get(&responder)?.member()?);
            a.core.meta().last_identical_ms.get(&b.node).copied()
        };
        let time_before = verification_time(self);
        // Wait a little, because a session in the same millisecond as the previous one would not change the time.
        self.run_for(Duration::from_millis(3))?;
        let peer = self.hosts.get(&responder).and_then(|host| host.member()).map(|member| member.node);
        let Some(peer) = peer else { return self.scenario_error("the host has no running member") };
        self.handle_core_event(initiator, gossip::core::Event::RepairRequest { peer });
        for _ in 0..400 {
            self.run_for(Duration::from_millis(5))?;
            if verification_time(self) > time_before {
                return self.run_for(Duration::from_millis(20));
            }
        }
        self.scenario_error(&format!("no session between {initiator} and {responder} completed"))
    }

    /// Runs a session between every pair of hosts. Each pair syncs twice, so that each member's summary
    /// vector reaches all the others. A *summary vector* states which writes a member has.
    fn sync_all_pairs(&mut self, hosts: &[HostId]) -> Result<(), Violation> {
        for _ in 0..2 {
            for (index, initiator) in hosts.iter().enumerate() {
                for responder in hosts.iter().skip(index + 1) {
                    self.run_session(*initiator, *responder)?;
                }
            }
        }
        Ok(())
    }

    /// Runs past the next time at which the members publish (gossip) their summary vectors, and then for
    /// another `margin`. They publish at every multiple of ten seconds.
    fn run_past_next_publication(&mut self, margin: Duration) -> Result<(), Violation> {
        let offset = Duration::from_nanos((self.now().as_nanos() % 10_000_000_000) as u64);
        self.run_for(secs(10) - offset + margin)
    }

    /// Returns the watermark that the host's protocol state machine has computed. The store can lag behind
    /// it (see `watermark_in_store`).
    fn current_watermark(&self, host: HostId) -> model::Hlc {
        let member = self.hosts.get(&host).and_then(|host| host.member());
        member.map_or(model::Hlc::ZERO, |member| member.core.meta().stability.watermark)
    }

    /// Returns the latest write timestamp in the host's entry for a key, or zero if the host has no such
    /// entry.
    fn last_write_time(&self, host: HostId, key_number: u16) -> model::Hlc {
        let member = self.hosts.get(&host).and_then(|host| host.member());
        let entry =
            member.and_then(|member| member.observed_store.entries.get(&crate::client::key(key_number)));
        entry.map_or(model::Hlc::ZERO, |entry| entry.context().max_timestamp())
    }

    /// Runs until `predicate` holds or `timeout` elapses, and returns whether the predicate holds.
    fn run_until(&mut self, timeout: Duration, predicate: impl Fn(&Self) -> bool) -> Result<bool, Violation> {
        let deadline = self.now() + timeout;
        while self.now() < deadline {
            if predicate(self) {
                return Ok(true);
            }
            self.run_for(Duration::from_micros(200))?;
        }
        Ok(predicate(self))
    }

    /// Returns whether a frame that matches `predicate` is in flight from `from` to `to`.
    fn is_frame_in_flight(
        &self,
        from: HostId,
        to: HostId,
        predicate: impl Fn(&gossip::wire::Frame) -> bool,
    ) -> bool {
        let connections = self
            .connections
            .values()
            .filter(|conn| conn.dialer == from && conn.acceptor == to && !conn.is_broken);
        let mut frames = connections.flat_map(|conn| &conn.in_flight);
        frames.any(|(_, bytes)| gossip::wire::decode(bytes).is_ok_and(|frame| predicate(&frame)))
    }

    /// Enables periodic sessions and restarts every node so that the setting takes effect.
    fn restart_with_automatic_sessions(&mut self) -> Result<(), Violation> {
        self.core_config.sessions.enabled = true;
        for host in self.hosts.keys().copied().collect::<Vec<_>>() {
            self.stop(host);
            self.start(host);
        }
        self.run_for(secs(1))
    }
}
