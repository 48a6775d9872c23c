//! One named run for each hazard whose rule can be switched off: it passes, and with the rule off a checker finds what
//! goes wrong. So each checker is known to be able to fail.
//!
//! | file | hazards |
//! |---|---|
//! | `deletes` | H1, H3, H6, H8, H9, H39: of what deletes leave behind, and of what brings back what they took |
//! | `vectors` | H10, H11, H12, H25, H26: of what members say of each other, and of the watermark |
//! | `writes` | H2, H4, H5, H7, H19, H31: of writes, and of what members exchange |
//! | `expiry` | H20, H35, H36, H37, H47, H48: of values that expire |
//! | `behind` | H17, H21, H24, H27, H28, H29, H30: of nodes that hold less than the others count on |
//! | `leaving` | H13, H14, H32, H33, H38, H40, H45: of members that leave, and that are removed |
//! | `several` | H41, H42, H43, H46: of reads and writes that several members take part in |
//! | `members` | H15, H16, H22, H23, H34, H44, H49: of who belongs, who is held for alive, and who may answer |
//! | `limits` | tests of what is not promised |
//! | `stalls` | tests of thin and stalling links, hung disks and idle clusters |

mod behind;
mod deletes;
mod expiry;
mod leaving;
#[cfg(test)]
mod limitations;
mod membership;
mod quorum;
#[cfg(test)]
mod stalls;
mod vectors;
mod writes;

use std::time::Duration;

use gossip::rules::{Rule, Rules};
use model::{Hlc, Key};

use crate::checks::Violation;
use crate::client::{ClientToken, OpResult};
use crate::fault::Fault;
use crate::host::{HostId, HostSettings};
use crate::run::RunOutcome;
use crate::world::{SimConfig, World, seed_name};

/// A named run.
#[derive(Clone, Copy)]
pub struct Scenario {
    /// The rule that it is about, by the name of the hazard.
    pub rule: Rule,
    /// What happens, in a sentence or two.
    pub description: &'static str,
    configure: fn(&mut SimConfig),
    script: fn(&mut World) -> Result<(), Violation>,
}

/// All of them, in the order of their hazards.
pub fn all() -> Vec<Scenario> {
    let groups = [
        behind::SCENARIOS,
        deletes::SCENARIOS,
        expiry::SCENARIOS,
        leaving::SCENARIOS,
        membership::SCENARIOS,
        quorum::SCENARIOS,
        vectors::SCENARIOS,
        writes::SCENARIOS,
    ];
    let mut all: Vec<Scenario> = groups.into_iter().flatten().copied().collect();
    all.sort_by_key(|scenario| scenario.rule);
    all
}

/// The one about a rule, if there is one.
pub fn for_rule(rule: Rule) -> Option<Scenario> {
    all().into_iter().find(|scenario| scenario.rule == rule)
}

impl Scenario {
    /// Plays it under these rules, then waits for quiet.
    pub fn run(&self, seed: u64, rules: Rules, with_log: bool) -> RunOutcome {
        let mut config = SimConfig { seed, rules, ..SimConfig::default() };
        (self.configure)(&mut config);
        let mut world = World::new(&config);
        if with_log {
            world.enable_log();
        }
        let violation = (self.script)(&mut world).and_then(|()| world.run_until_quiescent()).err();
        RunOutcome::from_world(&world, violation)
    }
}

/// As it comes.
fn default_config(_: &mut SimConfig) {}

/// Nothing is told on at once: sessions carry everything.
fn without_rumors(config: &mut SimConfig) {
    config.core.fanout = 0;
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

const fn h(number: u16) -> HostId {
    HostId(number)
}

fn partition(group: &[u16], duration: Duration) -> Fault {
    Fault::Partition { group: group.iter().copied().map(HostId).collect(), one_way: false, duration }
}

impl World {
    /// The run did not come to where it has something to show: the scenario itself is at fault.
    fn scenario_error<T>(&self, reason: &str) -> Result<T, Violation> {
        let (at, step) = (self.now(), self.stats().steps);
        Err(Violation { check: "scenario", reason: reason.to_owned(), at, step })
    }

    /// Adds a machine whose node has this name and these seeds, and switches it on.
    fn join(&mut self, id: HostId, name: &str, seeds: &[HostId], can_found: bool) {
        let seeds = seeds.iter().map(|seed| seed_name(*seed)).collect();
        self.add_host(id, HostSettings { name: name.to_owned(), seeds, can_found });
        self.start(id);
    }

    /// Hosts 1 to `count`, one cluster, all serving.
    fn start_cluster(&mut self, count: u16) -> Result<(), Violation> {
        for id in 1..=count {
            let seeds: Vec<HostId> = if id == 1 { Vec::new() } else { vec![h(1)] };
            self.join(h(id), &format!("n{id}"), &seeds, false);
        }
        let all: Vec<HostId> = (1..=count).map(h).collect();
        self.wait_until_serving(&all)?;
        self.run_for(secs(3))
    }

    fn wait_until_serving(&mut self, hosts: &[HostId]) -> Result<(), Violation> {
        for _ in 0..600 {
            if hosts.iter().all(|host| self.refusal_reason(*host, true).is_none()) {
                return Ok(());
            }
            self.run_for(Duration::from_millis(100))?;
        }
        self.scenario_error("not everyone serves after a minute")
    }

    /// Waits until something is so, for three minutes at most.
    fn wait_until(&mut self, description: &str, condition: impl Fn(&World) -> bool) -> Result<(), Violation> {
        for _ in 0..18_000 {
            if condition(self) {
                return Ok(());
            }
            self.run_for(Duration::from_millis(10))?;
        }
        self.scenario_error(&format!("not after three minutes: {description}"))
    }

    fn store_watermark(&self, host: HostId) -> Hlc {
        let member = self.hosts.get(&host).and_then(|host| host.member());
        member.map_or(Hlc::ZERO, |member| member.store.gc_bounds().watermark)
    }

    /// Waits until this host's watermark has passed all that was written so far.
    fn wait_for_watermark_past_last_write(&mut self, host: HostId) -> Result<(), Violation> {
        let last = self.ledger.last_hlc_by_node.values().max().copied().unwrap_or_default();
        self.wait_until("the watermark passes the last write", |world| world.store_watermark(host) >= last)
    }

    /// A host's record of this key is damaged, and the search for damage finds it at once.
    fn lose_record(&mut self, host: HostId, key: &Key) -> Result<(), Violation> {
        self.corrupt_key(host, key);
        self.scrub(host);
        self.recover_corrupted_stores();
        if self.has_record(host, key) { self.scenario_error("the record was not lost") } else { Ok(()) }
    }

    /// Whether a host has a record of this key.
    fn has_record(&self, host: HostId, key: &Key) -> bool {
        let member = self.hosts.get(&host).and_then(|host| host.member());
        member.is_some_and(|member| member.store.get(key).is_ok_and(|entry| entry.is_some()))
    }

    /// A value written and acknowledged.
    fn put_acked(
        &mut self,
        host: HostId,
        key: u16,
        value: &str,
        token: Option<&ClientToken>,
    ) -> Result<(), Violation> {
        self.write_and_await_ack(host, |world| {
            world.put(host, &crate::client::key(key), value.to_owned().into(), token)
        })
    }

    /// ... that expires after so long.
    fn put_acked_with_ttl(
        &mut self,
        host: HostId,
        key: u16,
        value: &str,
        ttl: Duration,
    ) -> Result<(), Violation> {
        self.write_and_await_ack(host, |world| {
            world.put_with_ttl(host, &crate::client::key(key), value.to_owned().into(), Some(ttl), None)
        })
    }

    fn write_and_await_ack(
        &mut self,
        host: HostId,
        put: impl FnOnce(&mut World) -> OpResult,
    ) -> Result<(), Violation> {
        let acked_before = self.stats().acknowledged;
        let result = put(self);
        if let OpResult::Refused(reason) = result {
            return self.scenario_error(&format!("{host} refuses a write: {reason}"));
        }
        self.run_for(Duration::from_millis(20))?;
        if self.stats().acknowledged > acked_before {
            Ok(())
        } else {
            self.scenario_error("a write is not acknowledged")
        }
    }

    /// What a read shows, and its token.
    fn read(
        &mut self,
        host: HostId,
        key: u16,
        all_siblings: bool,
    ) -> Result<(usize, Option<ClientToken>), Violation> {
        match self.get(host, &crate::client::key(key), all_siblings) {
            OpResult::Read(values, token) => Ok((values.len(), token)),
            other => self.scenario_error(&format!("{host} does not answer a read: {other:?}")),
        }
    }
}

/// Sessions are begun where the story says so, and by nodes that are behind.
fn manual_sessions(config: &mut SimConfig) {
    config.core.sessions.enabled = false;
    config.core.fanout = 0;
}

impl World {
    /// One member has a session with another, by itself or soon, until both are proven to hold the same.
    fn run_session(&mut self, initiator: HostId, responder: HostId) -> Result<(), Violation> {
        let last_verified = |world: &Self| -> Option<u64> {
            let (a, b) = (world.hosts.get(&initiator)?.member()?, world.hosts.get(&responder)?.member()?);
            Some(
                *a.core.meta().last_identical_ms.get(&b.node)?
                    ^ (*b.core.meta().last_identical_ms.get(&a.node)? << 1),
            )
        };
        let verified_before = last_verified(self);
        // An instant of its own: evidence is told apart by its milliseconds.
        self.run_for(Duration::from_millis(3))?;
        let peer = self.hosts.get(&responder).and_then(|h| h.member()).map(|member| member.node);
        let Some(peer) = peer else { return self.scenario_error("no member runs there") };
        self.handle_core_event(initiator, gossip::core::Event::RepairRequest { peer });
        for _ in 0..400 {
            self.run_for(Duration::from_millis(5))?;
            if last_verified(self) != verified_before {
                return self.run_for(Duration::from_millis(20));
            }
        }
        self.scenario_error(&format!("{initiator} and {responder} do not meet"))
    }

    /// Each of them meets each other, twice: what one publishes comes to all.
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

    /// The next whole ten seconds of true time, when members publish, have passed, and this much more.
    fn run_past_next_publication(&mut self, extra: Duration) -> Result<(), Violation> {
        let offset = Duration::from_nanos((self.now().as_nanos() % 10_000_000_000) as u64);
        self.run_for(secs(10) - offset + extra)
    }

    fn watermark(&self, host: HostId) -> model::Hlc {
        let member = self.hosts.get(&host).and_then(|h| h.member());
        member.map_or(model::Hlc::ZERO, |member| member.core.meta().stability.watermark)
    }

    /// The time of the last write that a member knows of under a key; zero where it holds nothing of it.
    fn last_write_time(&self, host: HostId, number: u16) -> model::Hlc {
        let member = self.hosts.get(&host).and_then(|h| h.member());
        let entry = member.and_then(|member| member.observed.entries.get(&crate::client::key(number)));
        entry.map_or(model::Hlc::ZERO, |entry| entry.context().max_timestamp())
    }

    /// Lets time pass until something is so; says whether it came to that.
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

    /// Whether a frame is on its way between two members of which this is so.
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

    /// From now on members begin sessions by themselves: they are started again.
    fn restart_with_automatic_sessions(&mut self) -> Result<(), Violation> {
        self.config.sessions.enabled = true;
        for host in self.hosts.keys().copied().collect::<Vec<_>>() {
            self.stop(host);
            self.start(host);
        }
        self.run_for(secs(1))
    }
}
