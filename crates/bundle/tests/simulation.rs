//! Runs the real publisher and agent against a model of the cluster, under seeded faults.
//!
//! Three members and three followers exchange single keys in a random order. Members are partitioned, lose a disk, or
//! are all restored from a backup. Publishers have skewed clocks, and stall or die between any two requests. Agents crash
//! around any action, change endpoints, and have failing disks. Hosts join, leave, reboot and share names.
//! Reports are lost. A bad revision fails its check or reload, becomes
//! unhealthy, or silences its host. The model omits tombstone collection, and refills a lost disk at once.

mod fleet_changes;
mod host;
mod scenarios;
mod session;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Waker};

use bundle::index::Index;
use bundle::record::RevisionId;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

use self::host::Host;
use self::session::{Request, Session};
use self::world::{BUNDLE, Kind, SKEW_MS, Sabotage, World};

struct Run<'a> {
    world: &'a World,
    hosts: Vec<Host>,
    /// Each publisher, with the number of steps for which it stalls.
    publishers: Vec<(LocalBoxFuture<'a, ()>, usize)>,
}

impl Run<'_> {
    fn start(&mut self, request: Request, uses_quorum: bool) {
        let session = Session { world: self.world, member: self.world.pick(3), uses_quorum };
        self.publishers.push((session.run(request).boxed_local(), 0));
    }

    fn step(&mut self) {
        let world = self.world;
        world.tick();
        self.publishers.retain_mut(|(publisher, stall)| {
            if *stall > 0 {
                *stall -= 1;
                return true;
            }
            *stall = if world.fault(0.02) { world.pick(150) } else { 0 };
            publisher.poll_unpin(&mut Context::from_waker(Waker::noop())).is_pending() && !world.fault(0.002)
        });
        self.hosts.iter_mut().for_each(|host| host.step(world));
    }

    /// Lets the publishers and the agents finish their work without faults.
    fn settle(&mut self) {
        while !self.publishers.is_empty() {
            self.step();
        }
        self.world.converge();
        for _ in 0..20 {
            self.world.skip_ms(5_000);
            (0..3).for_each(|_| self.step());
        }
    }

    fn change_fleet(&mut self) {
        let (world, index) = (self.world, self.world.pick(self.hosts.len()));
        match world.pick(8) {
            0 | 1 if self.hosts.len() > 3 => self.hosts.remove(index).stop(world),
            2 if self.hosts.len() > 3 => drop(self.hosts.remove(index)),
            event @ 3..=5 => {
                let mut host = Host::new(world);
                if event == 3 {
                    host.name.clone_from(&self.hosts[index].name);
                }
                host.boot(world);
                self.hosts.push(host);
            }
            _ => {
                self.hosts[index].stop(world);
                self.hosts[index].boot(world);
            }
        }
    }

    fn start_random(&mut self, allows_single_member: bool) {
        let kind = |count| Kind::ALL[self.world.pick(count)];
        let request = [
            Request::Staged(kind(3)),
            Request::Staged(kind(7)),
            Request::Staged(kind(7)),
            Request::Plain(kind(4)),
            Request::Rollback,
        ];
        let number = self.world.pick(request.len());
        self.start(request[number], number < 3 || !allows_single_member || self.world.fault(0.5));
    }
}

fn simulate(seed: u64, sabotage: Option<Sabotage>) -> World {
    let world = World::new(seed, sabotage);
    let mut run =
        Run { world: &world, hosts: (0..5).map(|_| Host::new(&world)).collect(), publishers: Vec::new() };
    let fault = ["none", "disk", "disk", "w=1", "restore"][world.pick(5)];
    let (gossip_rate, publish_rate) = ([0.05, 0.4, 1.0][world.pick(3)], [0.01, 0.03][world.pick(2)]);
    run.start(Request::Plain(Kind::A), true);
    run.settle();
    let backup = world.nodes.borrow()[0].clone();
    world.is_calm.set(false);
    for _ in 0..50 + world.pick(600) {
        if world.fault(publish_rate) && run.publishers.len() < 3 {
            run.start_random(fault == "w=1");
        }
        (0..3).filter(|_| world.fault(gossip_rate)).for_each(|_| world.replicate_one_key());
        if world.fault(0.01) {
            world.isolated.set(Some(world.pick(6)).filter(|member| *member < 3));
        }
        if seed.is_multiple_of(3) && world.fault(0.03) {
            run.change_fleet();
        }
        if fault == "disk" && world.fault(0.02) {
            world.lose_disk();
        }
        run.step();
    }
    run.publishers.clear();
    world.is_calm.set(true);
    world.isolated.set(None);
    for (source, revert) in world.reverts.take() {
        let is_good = |id: &&RevisionId| !world.announced.borrow()[&id.to_string()].0.is_bad();
        let undoes_success =
            world.successes.borrow().iter().filter(is_good).any(|id| source < *id && *id < revert);
        world.require(!undoes_success, "a revert undoes a publish that reported success");
    }
    if fault == "restore" {
        world.nodes.borrow_mut()[..3].fill(backup);
        world.successes.take();
    }
    run.hosts.push(Host::new(&world));
    run.settle();
    run.hosts.iter().for_each(|host| host.check_current(&world, matches!(fault, "disk" | "restore")));

    world.skip_ms(3 * SKEW_MS);
    // Stages are refused while agents share a name or are ahead.
    let index = Index::parse(BUNDLE, &world.read(0, None), &[]);
    let names = BTreeSet::from_iter(run.hosts.iter().map(|host| &host.name));
    let allows_stages = names.len() == run.hosts.len() && !run.hosts.iter().any(|host| host.is_ahead(&index));
    run.start(
        [Request::Plain, Request::Staged][world.pick(1 + usize::from(allows_stages))](Kind::Last),
        true,
    );
    while !run.publishers.is_empty() {
        world.converge();
        run.step();
    }
    run.settle();
    world.require(
        run.hosts.iter().all(|host| host.loaded == Some(Kind::Last)),
        "an agent ignores a new revision",
    );
    let stored: BTreeSet<_> = world.live_parts(0).into_iter().map(|(id, _)| id).collect();
    world.require(world.kept_revisions > 1 || stored.len() == 1, "old parts are never removed");
    drop(run);
    world
}

fn check_seeds(count: u64) {
    let first = std::env::var("TEST_SEED").map_or(0, |seed| seed.parse().unwrap());
    let mut events: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in first..first + count {
        let world = simulate(seed, None);
        assert_eq!(world.violations.take(), BTreeSet::new(), "TEST_SEED={seed}");
        world.events.take().into_iter().for_each(|event| *events.entry(event).or_default() += 1);
    }
    println!("{events:?}");
    for event in [
        "staged success",
        "plain success",
        "revert",
        "superseded",
        "restoration",
        "silenced host",
        "replacement",
    ] {
        assert!(events.contains_key(event), "no run had a {event}");
    }
}

#[test]
fn rollouts_survive_faults() {
    check_seeds(60);
}

#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn rollouts_survive_faults_with_many_seeds() {
    check_seeds(1_000);
}

/// Each search starts at a seed that is known to fail, and continues if a change has moved the failure.
#[test]
fn simulation_detects_each_broken_rule() {
    for (sabotage, first_seed, violation) in [
        (Sabotage::PartsWithoutQuorum, 84, "the current revision is missing or incomplete"),
        (Sabotage::PruneUnlistedParts, 873, "the current revision is missing or incomplete"),
        (Sabotage::ReadsWithoutQuorum, 114, "a publish loses to one that had already finished"),
        (Sabotage::NoClock, 11, "an agent ignores a new revision"),
        (Sabotage::ForgetHighest, 11, "an agent returns to a superseded revision"),
        (Sabotage::HideUnfinished, 97, "a revert undoes a publish that reported success"),
        (Sabotage::ForgetPending, 9, "an agent vouches for files that are not loaded"),
        (Sabotage::OverstateHealth, 81, "a bad revision passes a gate"),
        (Sabotage::AssumeDelivery, 911, "an agent that nobody observes gets an unfinished revision"),
        (Sabotage::IgnoreCheck, 8, "a revision that fails its check is loaded"),
    ] {
        let fails = |seed: &u64| simulate(*seed, Some(sabotage)).violations.take().contains(violation);
        let seed = (first_seed..first_seed + 2_000).find(fails);
        println!("{sabotage:?}: {seed:?}");
        assert!(seed.is_some(), "{sabotage:?} went unnoticed");
    }
}
