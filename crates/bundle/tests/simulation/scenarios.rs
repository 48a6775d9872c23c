//! Runs one publisher at a time on a sound cluster, so that the right files of every host are known exactly.

use std::time::Duration;

use super::Run;
use super::host::Host;
use super::session::{Request, Session};
use super::world::{Kind, World};

impl<'a> Run<'a> {
    pub(super) fn with_revision(world: &'a World) -> Self {
        let mut run =
            Self { world, hosts: (0..5).map(|_| Host::new(world)).collect(), publishers: Vec::new() };
        run.publish(Request::Plain(Kind::A));
        run
    }

    pub(super) fn count(&self, kind: Kind) -> usize {
        self.hosts.iter().filter(|host| host.loaded == Some(kind)).count()
    }

    fn start_outage(&self) {
        self.world.outage_until.set(self.world.now.get() + Duration::from_secs(20));
    }

    pub(super) fn advance(&mut self, steps: usize) {
        for _ in 0..steps {
            self.world.converge();
            self.step();
            if self.count(Kind::Overloads) >= 3 {
                self.start_outage();
            }
        }
    }

    pub(super) fn finish(&mut self) {
        while !self.publishers.is_empty() {
            self.advance(1);
        }
        self.advance(40);
        self.settle();
        assert_eq!(self.world.violations.take(), [].into());
    }

    pub(super) fn publish(&mut self, request: Request) {
        self.start(request, true);
        self.finish();
    }

    /// Starts a rollout of `B`, and returns the index of the first host that loads it.
    pub(super) fn reach_canary(&mut self) -> usize {
        self.start(Request::Staged(Kind::B), true);
        let canary = (0..100).find_map(|_| {
            self.advance(1);
            self.hosts.iter().position(|host| host.loaded == Some(Kind::B))
        });
        canary.unwrap()
    }

    /// Returns the number of stages that `B` has entered. A census raises the threshold by one.
    pub(super) fn stages(&self) -> usize {
        self.world
            .announced
            .borrow()
            .values()
            .filter(|(kind, _)| *kind == Kind::B)
            .map(|(_, stages)| stages.iter().filter(|threshold| !stages.contains(&(**threshold - 1))).count())
            .sum()
    }
}

#[test]
fn every_history_ends_with_the_last_good_files() {
    for seed in 0..20 {
        let mut world = World::new(seed, None);
        world.kept_revisions = 10;
        let (mut run, mut expected) = (Run::with_revision(&world), Kind::A);
        for _ in 0..6 {
            let is_staged = world.pick(2) == 0;
            let kind = Kind::ALL[if is_staged { 2 + world.pick(6) } else { world.pick(5) }];
            run.publish(if is_staged { Request::Staged(kind) } else { Request::Plain(kind) });
            if !kind.is_bad() && kind != Kind::Overloads {
                expected = kind;
            }
            assert_eq!(run.count(expected), 5, "seed {seed}, after {kind:?}");
            let failed_reloads: usize =
                run.hosts.iter_mut().map(|host| std::mem::take(&mut host.failed_reloads)).sum();
            assert!(!is_staged || failed_reloads <= 1, "seed {seed}: a revert has spread rejected files");
        }
    }
}

#[test]
fn rollback_holds_during_an_outage_and_after_many_reverts() {
    let world = World::new(1, None);
    let mut run = Run::with_revision(&world);
    run.publish(Request::Plain(Kind::B));
    (0..=world.kept_revisions).for_each(|_| run.publish(Request::Staged(Kind::FailsCheck)));
    run.start_outage();
    run.publish(Request::Rollback);
    assert_eq!(run.count(Kind::A), 5);
}

#[test]
fn one_of_two_simultaneous_publishers_wins() {
    for seed in 0..12 {
        let world = World::new(seed, None);
        let mut run = Run::with_revision(&world);
        let requests = [Request::Plain, Request::Staged];
        run.start(requests[seed as usize % 2](Kind::B), true);
        run.start(requests[seed as usize / 2 % 2](Kind::C), true);
        run.finish();
        // The first revision counts too.
        assert_eq!(world.successes.borrow().len(), 2, "seed {seed}");
        assert_eq!(world.announced.borrow().len(), 2, "seed {seed}: the loser has reached an agent");
        assert_eq!(run.count(Kind::B).max(run.count(Kind::C)), 5, "seed {seed}");
    }
}

#[test]
fn gate_sees_a_failure_during_its_command() {
    let world = World::new(1, None);
    let mut run = Run::with_revision(&world);
    let canary = run.reach_canary();
    world.gate_until.set(world.now.get() + Duration::from_secs(20));
    run.advance(40);
    run.hosts[canary].is_broken = true;
    run.finish();
    assert_eq!((run.stages(), run.count(Kind::A)), (1, 5));
}

#[test]
fn gate_waits_for_its_only_agent_to_restart() {
    let world = World::new(1, None);
    let mut run = Run::with_revision(&world);
    run.hosts.drain(1..).for_each(|mut host| host.stop(&world));
    let canary = run.reach_canary();
    let mut host = run.hosts.remove(canary);
    host.stop(&world);
    run.advance(6);
    run.hosts.push(host);
    run.finish();
    assert_eq!(run.count(Kind::B), 1);
}

#[test]
fn stages_need_half_of_the_agents_to_be_healthy() {
    let world = World::new(1, None);
    let mut run = Run::with_revision(&world);
    run.hosts[..3].iter_mut().for_each(|host| host.is_broken = true);
    run.finish();
    run.publish(Request::Staged(Kind::B));
    assert_eq!(run.stages(), 0);
}

#[test]
fn census_outlasts_a_failed_read_of_the_reports() {
    let world = World::new(1, None);
    let mut run = Run::with_revision(&world);
    run.start(Request::Staged(Kind::B), true);
    run.advance(6);
    world.hides_reports.set(true);
    run.advance(20);
    world.hides_reports.set(false);
    run.finish();
    assert_eq!(run.count(Kind::B), 5);
}

#[test]
fn interrupted_publisher_stops_retrying() {
    let world = World::new(1, None);
    let mut run = Run::with_revision(&world);
    let session = Session { world: &world, member: 0, uses_quorum: true };
    run.publishers.push((Box::pin(session.run(Request::Plain(Kind::B))), 0));
    run.advance(3);
    world.isolated.set(Some(0));
    run.advance(4);
    assert_eq!(run.publishers.len(), 1);
    world.is_interrupted.set(true);
    run.advance(8);
    assert!(run.publishers.is_empty());
}

#[test]
fn gate_outlasts_some_clean_restarts_but_not_endless_ones() {
    for (restarts, expected) in [(3, Kind::B), (20, Kind::A)] {
        let world = World::new(1, None);
        let mut run = Run::with_revision(&world);
        run.hosts.drain(1..).for_each(|mut host| host.stop(&world));
        let canary = run.reach_canary();
        run.advance(8);
        for _ in 0..restarts {
            run.hosts[canary].stop(&world);
            run.advance(20);
        }
        run.finish();
        assert_eq!(run.count(expected), 1, "{restarts} restarts");
    }
}
