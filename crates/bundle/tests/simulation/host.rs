//! A simulated machine with an agent and its application.

use std::time::Duration;

use api::reports::ReportReceipt;
use bundle::agent::{Action, Agent, AgentOptions, Fault, Hook, Outcome, Reporter, SavedState};
use bundle::index::{Fields, Index};
use bundle::record::{EVERYONE, Revision, RevisionId, position};

use super::world::{BAKE_MS, BUNDLE, Kind, Sabotage, World};

/// What a crash destroys.
struct Process {
    agent: Agent,
    reporter: Reporter,
    started_at: Duration,
    follower: usize,
    fields: Option<Fields>,
    /// The outcome of the last action. The index can change before the agent receives it.
    outcome: Option<Outcome>,
}

#[derive(Default)]
pub struct Host {
    pub name: String,
    /// Distinguishes the hosts that share a name.
    number: usize,
    process: Option<Process>,
    state: SavedState,
    unpacked: Vec<Kind>,
    /// The prepared revision, and whether it is the good one.
    prepared: Option<(Revision, bool)>,
    linked: Option<Kind>,
    pub loaded: Option<Kind>,
    pub failed_reloads: usize,
    pub is_broken: bool,
    /// The time at which a bad revision takes effect.
    breaks_at: Duration,
    highest_switch: Option<RevisionId>,
}

impl Host {
    pub fn new(world: &World) -> Self {
        let number = world.pick(1 << 30);
        Self { name: format!("host-{number}"), number, ..Self::default() }
    }

    pub fn boot(&mut self, world: &World) {
        let agent = Agent::new(AgentOptions {
            position: position(BUNDLE, &self.name),
            has_health_check: true,
            health_interval: Duration::from_secs(1),
            start_period: Duration::ZERO,
            verify_interval: Duration::from_secs(300),
            skips_bake: false,
        });
        let (reporter, follower) = (Reporter::new(world.pick(1 << 31) as u32), 3 + world.pick(3));
        self.process = Some(Process {
            agent,
            reporter,
            started_at: world.now.get(),
            follower,
            fields: None,
            outcome: None,
        });
    }

    pub fn step(&mut self, world: &World) {
        let is_busy = self.linked != self.loaded;
        if world.fault(if is_busy { 0.1 } else { 0.005 }) || (self.process.is_none() && world.is_calm.get()) {
            self.boot(world);
        }
        let Some(mut process) = self.process.take() else { return };
        if world.fault(0.01) {
            process.follower = 3 + world.pick(3);
        }
        let (now, fields) = (world.now.get() - process.started_at, world.read(process.follower, None));
        if process.fields.as_ref() != Some(&fields) {
            process.agent.handle_index(Ok(Index::parse(BUNDLE, process.fields.insert(fields), &[])), now);
        }
        if let Some(outcome) = process.outcome.take() {
            process.agent.handle_outcome(outcome, now);
        }
        self.report(&mut process, world, now);
        let action = process.agent.poll_action(now);
        let is_fatal = self.loaded == Some(Kind::SilencesHost) && world.now.get() >= self.breaks_at;
        if is_fatal && matches!(action, Some(Action::Run(Hook::Health, _))) && !world.is_calm.get() {
            return world.note("silenced host");
        }
        process.outcome = action.map(|action| self.execute(action, process.follower, world));
        self.process = Some(process);
    }

    /// Stops the agent cleanly. Without faults, it starts again at its next step.
    pub fn stop(&mut self, world: &World) {
        let Some(Process { agent, reporter, started_at, follower, .. }) = self.process.take() else { return };
        let Some(status) = agent.status() else { return };
        if let Some(state) = agent.state_after_stop() {
            self.state = state;
        }
        let report = reporter.farewell(status, world.now.get() - started_at);
        world
            .reports
            .borrow_mut()
            .insert((follower - 3, self.name.clone(), self.number), (world.now.get(), report));
    }

    fn report(&self, process: &mut Process, world: &World, now: Duration) {
        let Some(status) = process.agent.status() else { return };
        let claimed = status.report.installed.as_ref().map(|id| world.announced.borrow()[id].0);
        world.require(
            claimed.is_none() || claimed == self.loaded,
            "an agent vouches for files that are not loaded",
        );
        let Some(mut report) = process.reporter.poll_report(status, now) else { return };
        if world.has(Sabotage::OverstateHealth) {
            report.healthy_ms = report.healthy_ms.map(|_| u64::MAX);
        }
        let receipt = (!world.fault(0.2)).then(|| {
            if let Some((id, _)) = report.seen.as_ref().and_then(|seen| seen.split_once('.'))
                && report.target.as_deref() != Some(id)
            {
                world.answers.borrow_mut().insert((self.number, id.to_owned()));
            }
            world.reports.borrow_mut().insert(
                (process.follower - 3, self.name.clone(), self.number),
                (world.now.get(), report.clone()),
            );
            ReportReceipt { spread_ms: 10 }
        });
        if receipt.is_some() || world.has(Sabotage::AssumeDelivery) {
            process.agent.handle_delivery(&report);
        }
        process.reporter.handle_receipt(receipt, now);
    }

    fn execute(&mut self, action: Action, follower: usize, world: &World) -> Outcome {
        let outcome =
            |is_ok| if is_ok { Outcome::Done } else { Outcome::Failed(Fault::Local, "failed".into()) };
        // The disk can fail before or after an action takes effect.
        let uses_disk = !matches!(action, Action::Run(..));
        if uses_disk && world.fault(0.01) {
            return outcome(false);
        }
        match action {
            Action::Load => return Outcome::Loaded(self.state.clone()),
            Action::Save(state) => {
                self.state = state;
                self.state.pending &= !world.has(Sabotage::ForgetPending);
                self.state.highest.take_if(|_| world.has(Sabotage::ForgetHighest));
            }
            Action::Prepare { revision, good } if self.unpacked.contains(&Kind::of(revision.content)) => {
                self.prepared = Some((revision, good == Some(revision)));
            }
            Action::Prepare { revision, good } if world.has_parts(follower, revision) => {
                self.unpacked = good
                    .iter()
                    .chain([&revision])
                    .map(|kept| Kind::of(kept.content))
                    .chain(self.linked)
                    .collect();
                return Outcome::Progress;
            }
            Action::Prepare { .. } => return Outcome::Failed(Fault::Unavailable, "a part is missing".into()),
            Action::Run(Hook::Check, _) => {
                return outcome(
                    Kind::of(self.prepared.unwrap().0.content) != Kind::FailsCheck
                        || world.has(Sabotage::IgnoreCheck),
                );
            }
            Action::Switch => {
                let (Revision { id, content }, is_good) = self.prepared.unwrap();
                let is_finished = world.announced.borrow()[&id.to_string()].1.contains(&EVERYONE);
                world.require(
                    is_finished || world.answers.borrow().contains(&(self.number, id.to_string())),
                    "an agent that nobody observes gets an unfinished revision",
                );
                let is_substitute = is_finished && self.state.good.is_none() && self.state.highest > Some(id);
                world.require(
                    is_good || is_substitute || Some(id) >= self.highest_switch,
                    "an agent returns to a superseded revision",
                );
                world.note(if is_good { "restoration" } else { "installation" });
                (self.linked, self.highest_switch) =
                    (Some(Kind::of(content)), self.highest_switch.max(Some(id)));
            }
            Action::Run(Hook::Reload, _) if self.linked == Some(Kind::FailsReload) => {
                self.failed_reloads += 1;
                return outcome(false);
            }
            Action::Run(Hook::Health, _) if self.is_broken || world.now.get() < world.outage_until.get() => {
                return outcome(false);
            }
            Action::Run(Hook::Reload, _) => {
                world.require(
                    self.linked != Some(Kind::FailsCheck),
                    "a revision that fails its check is loaded",
                );
                self.loaded = self.linked;
                self.breaks_at = world.now.get() + Duration::from_millis(world.pick(BAKE_MS as usize) as u64);
            }
            Action::Run(Hook::Health, _) => {
                return outcome(!self.loaded.unwrap().is_bad() || world.now.get() < self.breaks_at);
            }
            Action::Verify(revision) => return outcome(self.linked == Some(Kind::of(revision.content))),
        }
        outcome(!uses_disk || !world.fault(0.01))
    }

    fn target(&self, index: &Index) -> Option<Revision> {
        let mut covering =
            index.records.iter().filter(|record| position(BUNDLE, &self.name) < record.threshold);
        covering
            .find(|record| record.is_final() || Some(record.revision.id) == self.state.highest)
            .map(|record| record.revision)
    }

    pub fn is_ahead(&self, index: &Index) -> bool {
        self.state.good.map(|good| good.id) > self.target(index).map(|target| target.id)
    }

    /// Checks the host after the faults have ended.
    pub fn check_current(&self, world: &World, has_lost_writes: bool) {
        let index = Index::parse(BUNDLE, &world.read(0, None), &[]);
        let target = self.target(&index);
        let Some(Revision { id, content }) = target.filter(|target| world.has_parts(0, *target)) else {
            return world.require(false, "the current revision is missing or incomplete");
        };
        let has_bad_files = self.state.good.is_some() && self.loaded.unwrap().is_bad();
        world.require(!has_bad_files, "an application stays on a bad revision");
        let was_interrupted_twice = self.state.highest == Some(id)
            && (self.state.attempts >= 2 || (id.is_revert && self.state.rejected.contains(&content)));
        if self.state.highest > Some(id) {
            world.require(has_lost_writes, "an agent is ahead of the index");
        } else if !Kind::of(content).is_bad() && !was_interrupted_twice {
            let is_current = [self.linked, self.loaded] == [Some(Kind::of(content)); 2];
            world.require(is_current, "an application does not run the current revision");
        }
    }
}
