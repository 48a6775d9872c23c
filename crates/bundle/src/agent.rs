//! The agent, as a state machine. Its driver executes one [`Action`] at a time, and passes in the index whenever it
//! changes. All times are measured from the start of the agent, so the wall clock is irrelevant.
//!
//! A revision is *pending* from just before the switch until it has been healthy for its bake time, and then becomes the
//! *good* revision. If a pending revision fails, the agent restores the good one. If the good one fails, the agent only
//! reports that, because the outage of a database must not roll back the fleet.
//!
//! An agent without a good revision has nothing to restore. If its target fails, it installs the last good revision of the
//! index as a *substitute*, and then tries the target again.

mod reporter;
mod state;
mod target;

use std::collections::BTreeMap;
use std::time::Duration;

use api::reports::{AgentReport, AgentState, ERROR_BYTES_MAX};

pub use self::reporter::{Reporter, Status};
pub use self::state::SavedState;
use self::target::TargetSelector;
use crate::archive::Content;
use crate::index::Index;
use crate::publisher::RequestError;
use crate::record::{Record, Revision, RevisionId};

const HEALTH_FAILURES_MAX: u32 = 3;
const INTERRUPTIONS_MAX: u8 = 2;
/// A reload may return before the application has read the files. An immediate health check would test the old ones, and
/// an immediate switch could make the application read two revisions.
const RELOAD_DELAY: Duration = Duration::from_secs(1);
/// A record can arrive before its parts, so this many failed downloads are not yet reported. They take about 25 s.
const QUIET_DOWNLOADS_MAX: u32 = 8;
/// Without a good revision, a reload would only restart an application that may still be starting. The agent therefore
/// keeps checking its health for this long, and for twice as long after each further reload.
const PATIENCE_MIN: Duration = Duration::from_secs(60);
const PATIENCE_MAX: Duration = Duration::from_secs(16 * 60);

#[derive(Debug, Clone, Copy)]
pub struct AgentOptions {
    pub position: u32,
    pub has_health_check: bool,
    pub health_interval: Duration,
    /// Failed health checks do not count for this long after a reload or the agent's start, until one succeeds.
    pub start_period: Duration,
    pub verify_interval: Duration,
    /// Whether the first successful health check ends every bake time.
    pub skips_bake: bool,
}

/// A command of the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// Tests the prepared files.
    Check,
    Reload,
    Health,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Opens the directory, and results in [`Outcome::Loaded`].
    Load,
    Save(SavedState),
    /// Puts all files of a revision on the disk, beside the current ones (R11). The files of `good` must stay.
    Prepare {
        revision: Revision,
        good: Option<Revision>,
    },
    /// Makes the prepared files current. They may be current even if this fails.
    Switch,
    Run(Hook, RevisionId),
    /// Fails unless the current files are those of this revision.
    Verify(Revision),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Done,
    Loaded(SavedState),
    /// `Prepare` has downloaded a part, and needs more.
    Progress,
    Failed(Fault, String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// A part cannot be downloaded now.
    Unavailable,
    /// The archive is invalid. Each retry downloads it again.
    Invalid,
    /// The disk or a command has failed.
    Local,
}

/// The kinds of work, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Load,
    Restore,
    Save,
    Verify,
    Health,
    Install,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Prepare,
    Check,
    MarkPending,
    Switch,
    Reload,
}

/// The failures of a task since it last succeeded.
struct Retry {
    count: u32,
    at: Duration,
    reason: String,
    fault: Fault,
    is_quiet: bool,
}

#[derive(Default)]
struct Health {
    /// The first and the last successful check since the newest record arrived.
    period: Option<(Duration, Duration)>,
    failures_in_a_row: u32,
    /// The reason why the last check failed, if it did.
    problem: Option<String>,
    /// When and why the checks had failed too often, if the agent has no good revision to restore.
    failure: Option<(Duration, String)>,
    check_at: Duration,
}

pub struct Agent {
    options: AgentOptions,
    state: SavedState,
    /// Whether the disk has `state`, or `None` until it has been loaded.
    is_saved: Option<bool>,
    selector: TargetSelector,
    target: Option<Record>,
    /// The name of the newest record.
    seen: Option<String>,
    has_tried_index: bool,
    index_problem: Option<String>,
    /// Whether that problem is an outage, rather than a refusal or an invalid record.
    is_offline: bool,
    /// The revision that the application has loaded, if that is certain.
    running: Option<Revision>,
    bake: Duration,
    /// The files that the current installation takes back.
    withdrawn: Option<Content>,
    /// The revision to go back to while `running` is `None`.
    fallback: Option<Revision>,
    /// The substitute, until it is good or the next installation begins.
    substitute: Option<Revision>,
    /// The end of the start period.
    starting_until: Duration,
    patience: Duration,
    /// The task of the last action.
    task: Task,
    /// The next step of an installation or a restoration.
    job: Option<(Revision, Step)>,
    retries: BTreeMap<Task, Retry>,
    health: Health,
    verify_at: Duration,
    /// The earliest start of the next installation.
    install_at: Duration,
    stall: Option<String>,
    /// Describes a repair of the current files, until the next installation.
    repair: Option<String>,
}

impl Agent {
    pub fn new(options: AgentOptions) -> Self {
        Self {
            options,
            state: SavedState::default(),
            is_saved: None,
            selector: TargetSelector::new(options.position),
            target: None,
            seen: None,
            has_tried_index: false,
            index_problem: None,
            is_offline: false,
            running: None,
            bake: Duration::ZERO,
            withdrawn: None,
            fallback: None,
            substitute: None,
            starting_until: options.start_period,
            patience: PATIENCE_MIN,
            task: Task::Load,
            job: None,
            retries: BTreeMap::new(),
            health: Health::default(),
            verify_at: Duration::ZERO,
            install_at: Duration::ZERO,
            stall: None,
            repair: None,
        }
    }

    /// Takes the index, or the reason why it cannot be read. Neither an error nor an empty index changes any file.
    pub fn handle_index(&mut self, index: Result<Index, RequestError>, now: Duration) {
        self.has_tried_index = true;
        self.is_offline = index.as_ref().is_err_and(|error| error.is_transient);
        let Ok(index) = index.map_err(|error| self.index_problem = Some(error.reason)) else { return };
        let seen = index.records.first().map(Record::field);
        // Each stage needs new evidence from the agents of the earlier stages, which may have died since (R15).
        if seen != self.seen && self.health.period.is_some() {
            self.health.period = Some((now, now));
            self.health.check_at = self.health.check_at.min(now + self.bake);
        }
        (self.seen, self.index_problem) = (seen, index.problem.clone());
        self.selector.index = index;
        self.select_target();
    }

    /// Returns whether the agent is known to have had a revision, so that it would refuse a lower one.
    pub fn has_seen_revision(&self) -> bool {
        self.state.highest.is_some()
    }

    /// Notes that a member has stored this report.
    pub fn handle_delivery(&mut self, report: &AgentReport) {
        self.selector.handle_delivery(report);
        self.select_target();
    }

    fn select_target(&mut self) {
        let target = self.selector.select(&self.state).cloned();
        if target.as_ref().map(|record| record.revision) != self.target_revision() {
            self.retries.remove(&Task::Install);
        }
        self.target = target;
    }

    /// Notes that the current action hangs and cannot be cancelled.
    pub fn handle_stall(&mut self, reason: String) {
        self.stall = Some(reason);
    }

    /// Notes that the saved state and the files may be gone.
    pub fn handle_lost_directory(&mut self, now: Duration) {
        (self.is_saved, self.verify_at) = (self.is_saved.map(|_| false), now);
    }

    /// Returns the state to save at a clean stop, if the stop must not count as an interruption. It does count during the
    /// reload, which may have caused it, and after a failed health check.
    pub fn state_after_stop(&self) -> Option<SavedState> {
        let is_baking = self.state.pending && self.running.is_some() && self.health.problem.is_none();
        is_baking
            .then(|| SavedState { attempts: self.state.attempts.saturating_sub(1), ..self.state.clone() })
    }

    fn target_revision(&self) -> Option<Revision> {
        self.target.as_ref().map(|record| record.revision)
    }

    /// Returns the target if it should be installed.
    fn wanted(&self) -> Option<Revision> {
        let present = self.running.or(self.fallback).map(|revision| revision.id);
        let is_new = |id| id >= self.state.highest && id != present && self.rejection().is_none();
        self.target_revision().filter(|target| is_new(Some(target.id)))
    }

    /// Returns the reason for giving up the highest revision, until there is a higher target.
    fn rejection(&self) -> Option<&String> {
        self.state
            .rejection
            .as_ref()
            .filter(|_| self.target_revision().map(|target| target.id) <= self.state.highest)
    }

    /// Returns each task that has work to do, with the time at which it is due.
    fn schedule(&self) -> impl Iterator<Item = (Task, Duration)> {
        let retry = |task, is_needed: bool| {
            is_needed.then(|| (task, self.retries.get(&task).map_or(Duration::ZERO, |retry| retry.at)))
        };
        let tasks = [
            retry(Task::Load, self.is_saved.is_none()),
            retry(Task::Restore, self.fallback.is_some()),
            retry(Task::Save, self.is_saved == Some(false)),
            self.running.map(|_| (Task::Verify, self.verify_at)),
            self.running.map(|_| (Task::Health, self.health.check_at)),
            retry(
                Task::Install,
                self.is_saved.is_some() && self.wanted().is_some() && !self.is_testing_substitute(),
            )
            .map(|(task, due_at)| (task, due_at.max(self.install_at))),
        ];
        tasks.into_iter().flatten()
    }

    fn is_testing_substitute(&self) -> bool {
        self.running.is_some() && self.running == self.substitute && self.retries.contains_key(&Task::Install)
    }

    pub fn next_deadline(&self) -> Option<Duration> {
        self.schedule().map(|(_, due_at)| due_at).min()
    }

    /// Returns the next action. The driver must pass in its outcome before it polls again.
    pub fn poll_action(&mut self, now: Duration) -> Option<Action> {
        let wanted = self.wanted();
        self.job.take_if(|(revision, step)| {
            self.task == Task::Install && *step < Step::Switch && wanted != Some(*revision)
        });
        if self.job.is_none() {
            self.refuse_rejected_revert();
            self.adopt_target(now);
            let (task, _) = self.schedule().find(|(_, due_at)| *due_at <= now)?;
            self.task = task;
        }
        let first_step = |revision| (revision, Step::Prepare);
        self.job = match self.task {
            Task::Load => return Some(Action::Load),
            Task::Save => return Some(Action::Save(self.state.clone())),
            Task::Verify => return Some(Action::Verify(self.running?)),
            Task::Health => return Some(Action::Run(Hook::Health, self.running?.id)),
            Task::Restore => self.job.or(self.fallback.map(first_step)),
            Task::Install => self.job.or(wanted.map(first_step)),
        };
        let (revision, step) = self.job?;
        Some(match step {
            Step::Prepare => Action::Prepare { revision, good: self.state.good },
            Step::Check => Action::Run(Hook::Check, revision.id),
            Step::MarkPending => {
                self.bake = self.target_bake();
                self.withdrawn = self.target.as_ref().and_then(|record| record.withdraws);
                Action::Save(self.state.with_pending(revision))
            }
            Step::Switch => Action::Switch,
            Step::Reload => Action::Run(Hook::Reload, revision.id),
        })
    }

    fn target_bake(&self) -> Duration {
        let target = self.target.as_ref().filter(|_| !self.options.skips_bake);
        Duration::from_millis(target.map_or(0, |record| record.bake_ms.into()))
    }

    /// Stays with the good revision if a revert has files that were given up here. Only a user can have them tried again.
    fn refuse_rejected_revert(&mut self) {
        let is_refused = |wanted: &Revision| wanted.id.is_revert && self.state.has_rejected(wanted.content);
        let Some((wanted, good)) = self.wanted().filter(is_refused).zip(self.state.good) else { return };
        self.state = SavedState { pending: self.state.pending, ..self.state.with_pending(wanted) };
        self.state.reject("the revert has files that have failed here before".to_owned());
        self.is_saved = Some(false);
        if self.state.pending {
            self.fall_back_to(Some(good));
        }
    }

    /// Accepts a target that has the files of the running revision, without a reload.
    fn adopt_target(&mut self, now: Duration) {
        let running_hash = self.running.map(|running| running.content.hash);
        if let Some(wanted) = self.wanted().filter(|wanted| Some(wanted.content.hash) == running_hash) {
            self.state = self.state.with_pending(wanted);
            self.state.withdraw(self.target.as_ref().and_then(|record| record.withdraws), wanted.content);
            if self.state.is_good(wanted.content) {
                self.state.accept(wanted);
            }
            (self.running, self.is_saved, self.verify_at) = (Some(wanted), Some(false), now);
            self.retries.remove(&Task::Install);
        }
        if self.running == self.target_revision() {
            self.bake = self.target_bake();
        }
    }

    pub fn handle_outcome(&mut self, outcome: Outcome, now: Duration) {
        self.stall = None;
        match (self.task, self.job.take(), outcome) {
            (_, _, Outcome::Loaded(state)) => self.handle_loaded(state),
            (task, _, Outcome::Progress) => self.forget_quiet_failures(task),
            (Task::Health, _, Outcome::Done) => self.handle_healthy(now),
            (Task::Health, _, Outcome::Failed(_, reason)) => self.handle_unhealthy(reason, now),
            (Task::Verify, _, Outcome::Done) => self.verify_at = now + self.options.verify_interval,
            (Task::Verify, _, Outcome::Failed(_, reason)) => {
                self.repair = Some(format!("the files needed a repair: {reason}"));
                self.fall_back_to(self.running);
            }
            (Task::Install, Some((_, Step::Reload)), Outcome::Failed(_, reason)) => self.give_up(reason, now),
            // A repair runs the check only for its effects, such as a `chmod`.
            (Task::Restore, Some((revision, Step::Check)), _) if self.substitute != Some(revision) => {
                self.job = Some((revision, Step::Switch));
            }
            (task, job, Outcome::Failed(fault, reason)) => {
                if matches!(job, Some((_, Step::MarkPending))) {
                    self.is_saved = Some(false);
                }
                // The failure of an earlier target must not delay the current one.
                if task != Task::Install || job.map(|(revision, _)| revision) == self.target_revision() {
                    self.retry_later(task, fault, reason, now);
                    if task == Task::Install
                        && (fault == Fault::Invalid || matches!(job, Some((_, Step::Check))))
                    {
                        self.choose_substitute();
                    }
                }
            }
            (_, Some((revision, step)), Outcome::Done) => {
                self.job = self.finish_step(revision, step, now).map(|next| (revision, next));
            }
            (_, None, Outcome::Done) => self.handle_saved(),
        }
    }

    fn handle_saved(&mut self) {
        self.is_saved = Some(true);
        self.retries.remove(&Task::Save);
    }

    fn handle_loaded(&mut self, state: SavedState) {
        self.retries.remove(&Task::Load);
        (self.running, self.state, self.is_saved) = (state.good, state, Some(true));
        self.select_target();
        if self.state.pending {
            self.fall_back_to(self.state.good);
            if self.state.attempts >= INTERRUPTIONS_MAX && self.state.good.is_some() {
                self.state.reject("the installation was interrupted twice".to_owned());
            }
        }
    }

    /// Returns the next step.
    fn finish_step(&mut self, revision: Revision, step: Step, now: Duration) -> Option<Step> {
        let has_good_files = self.state.is_good(revision.content);
        match step {
            Step::Prepare if self.task == Task::Restore && (self.repair.is_some() || !has_good_files) => {
                Some(Step::Check)
            }
            Step::Prepare | Step::Check if self.task == Task::Restore => Some(Step::Switch),
            // A broken check must not keep a revert from replacing a pending revision.
            Step::Prepare if has_good_files => Some(Step::MarkPending),
            Step::Prepare => Some(Step::Check),
            Step::Check => Some(Step::MarkPending),
            Step::MarkPending => {
                (self.state, self.repair, self.substitute) = (self.state.with_pending(revision), None, None);
                self.select_target();
                self.handle_saved();
                self.fall_back_to(self.state.good);
                Some(Step::Switch)
            }
            Step::Switch => Some(Step::Reload),
            Step::Reload => {
                (self.running, self.fallback) = (Some(revision), None);
                self.retries.remove(&Task::Restore);
                self.install_at = now + RELOAD_DELAY;
                self.starting_until = now + self.options.start_period;
                if self.substitute == Some(revision) {
                    (self.state.pending, self.bake) = (true, Duration::ZERO);
                }
                self.health.check_at = if self.options.has_health_check { now + RELOAD_DELAY } else { now };
                self.verify_at = now + self.options.verify_interval;
                if self.task == Task::Install && self.state.withdraw(self.withdrawn, revision.content) {
                    self.is_saved = Some(false);
                }
                if self.state.pending && has_good_files {
                    self.state.accept(revision);
                    self.is_saved = Some(false);
                }
                None
            }
        }
    }

    fn handle_healthy(&mut self, now: Duration) {
        let since = self.health.period.map_or(now, |(since, _)| since);
        let mut check_at = now + self.options.health_interval;
        if now < since + self.bake {
            check_at = check_at.min(since + self.bake);
        } else if let Some(running) = self.running.filter(|_| self.state.pending) {
            self.state.accept(running);
            (self.is_saved, self.substitute, self.patience) = (Some(false), None, PATIENCE_MIN);
        }
        self.starting_until = now;
        self.health = Health { period: Some((since, now)), check_at, ..Health::default() };
        if self.wanted().is_none() {
            self.retries.remove(&Task::Install);
        }
    }

    fn handle_unhealthy(&mut self, reason: String, now: Duration) {
        self.health.failures_in_a_row =
            self.health.failures_in_a_row.saturating_add((now >= self.starting_until).into());
        self.health.check_at = now + self.options.health_interval;
        self.health.problem = Some(reason.clone());
        if self.health.failures_in_a_row < HEALTH_FAILURES_MAX {
            return;
        }
        self.health.period = None;
        if self.state.good.is_none() {
            let (since, _) = self.health.failure.get_or_insert((now, reason.clone()));
            if now < *since + self.patience {
                return;
            }
            self.patience = (2 * self.patience).min(PATIENCE_MAX);
        }
        if self.state.pending {
            self.give_up(reason, now);
        }
    }

    /// Abandons the pending revision. Without a good one, the agent tries it again later.
    fn give_up(&mut self, reason: String, now: Duration) {
        self.fall_back_to(self.state.good);
        if self.state.good.is_some() {
            self.state.reject(reason);
            self.is_saved = Some(false);
        } else if self.substitute.is_none()
            && self.target_revision().map(|target| target.id) == self.state.highest
        {
            self.retry_later(Task::Install, Fault::Local, reason, now);
            self.choose_substitute();
        }
    }

    /// A revert or rollback has no substitute, because it holds even if the application stays unhealthy (R16).
    fn choose_substitute(&mut self) {
        if self.state.good.or(self.running).or(self.fallback).is_none() {
            let target = self.target.as_ref().filter(|target| target.withdraws.is_none());
            self.substitute =
                target.and_then(|target| self.selector.index.last_good(target)).map(|record| record.revision);
            self.fall_back_to(self.substitute);
        }
    }

    fn fall_back_to(&mut self, revision: Option<Revision>) {
        (self.running, self.fallback, self.health) = (None, revision, Health::default());
    }

    fn forget_quiet_failures(&mut self, task: Task) {
        self.retries.retain(|other, retry| *other != task || !retry.is_quiet);
    }

    fn retry_later(&mut self, task: Task, fault: Fault, reason: String, now: Duration) {
        let count = self.retries.get(&task).map_or(0, |retry| retry.count);
        let (first_ms, max_ms): (u64, u64) = match fault {
            Fault::Unavailable => (100, 15_000),
            Fault::Local => (1_000, 30_000),
            Fault::Invalid => (5_000, 600_000),
        };
        let at = now + Duration::from_millis((first_ms << count.min(16)).min(max_ms));
        let is_quiet = fault == Fault::Unavailable && count < QUIET_DOWNLOADS_MAX;
        self.retries.insert(task, Retry { count: count.saturating_add(1), at, reason, fault, is_quiet });
    }

    /// Returns why the target cannot be downloaded. That says nothing about its files, so a gate waits for its deadline.
    fn download_problem(&self) -> Option<String> {
        let retry = self.retries.get(&Task::Install)?;
        (retry.fault == Fault::Unavailable && !retry.is_quiet).then(|| retry.reason.clone())
    }

    /// Returns a problem if the agent is *ahead*: it ignores its target, because it runs a higher revision (R8).
    fn ahead_problem(&self) -> Option<String> {
        let (running, target) = self.running.zip(self.target_revision())?;
        (running.id > target.id && running.content.hash != target.content.hash).then(|| {
format!("the node lacks the installed revision {}, so it is stale, was restored, or belongs to another cluster", running.id)
})
    }

    fn failure(&self) -> Option<String> {
        let is_failure = |(task, retry): &(&Task, &Retry)| match task {
            Task::Install => retry.fault != Fault::Unavailable,
            // A gate would blame the new target, which may be the remedy.
            Task::Restore if self.wanted().is_some() => false,
            _ => !retry.is_quiet,
        };
        let retry = self.retries.iter().find(is_failure).map(|(task, retry)| match task {
            Task::Restore => format!("cannot restore the last good revision: {}", retry.reason),
            _ => retry.reason.clone(),
        });
        let health =
            self.health.failure.clone().filter(|_| self.wanted().is_none()).map(|(_, reason)| reason);
        self.stall.clone().or(retry).or(self.rejection().cloned()).or(health)
    }

    /// Returns `None` until the agent knows its state. A process that is refused the directory must not report at all.
    pub fn status(&self) -> Option<Status> {
        if self.is_saved.is_none() && self.failure().is_none() {
            return None;
        }
        let is_index_missing = self.has_tried_index && self.seen.is_none() && self.state.highest.is_some();
        let (state, error) = if let Some(failure) = self.failure() {
            (AgentState::Failed, Some(failure))
        } else if self.health.failures_in_a_row >= HEALTH_FAILURES_MAX {
            (AgentState::Unhealthy, self.health.problem.clone())
        } else if self.index_problem.is_some() || is_index_missing {
            (
                AgentState::Blocked,
                self.index_problem.clone().or_else(|| Some("the index is missing".to_owned())),
            )
        } else if let Some(problem) = self.download_problem().or(self.ahead_problem()) {
            (AgentState::Blocked, Some(problem))
        } else if self.wanted().is_some()
            || self.is_saved == Some(false)
            || (self.state.highest.is_some() && self.health.period.is_none())
        {
            (AgentState::Installing, self.retries.values().next().map(|retry| retry.reason.clone()))
        } else if self.running.is_some() {
            (AgentState::Healthy, self.repair.clone())
        } else {
            (AgentState::Waiting, None)
        };
        let healthy_for = self.health.period.map(|(since, until)| until.saturating_sub(since));
        let report = AgentReport {
            state,
            installed: self.running.map(|revision| revision.id.to_string()),
            target: self.target_revision().map(|revision| revision.id.to_string()),
            seen: self.seen.clone(),
            healthy_ms: healthy_for.map(|time| time.as_millis() as u64),
            error: error.map(|error| shorten(&error)),
            ..AgentReport::default()
        };
        let is_canary = self.target.as_ref().is_some_and(|record| !record.is_final());
        let failing_check = self.health.problem.as_deref().filter(|_| self.state.pending).map(shorten);
        Some(Status {
            report,
            failing_check,
            has_baked: healthy_for.map(|time| time >= self.bake),
            is_canary,
        })
    }

    /// Returns the result of a single synchronisation, or `None` while it continues. No action may be due.
    pub fn result(&self) -> Option<Result<(), String>> {
        if self.is_testing_substitute() && self.health.failure.is_none() {
            return None;
        }
        let intact = self
            .index_problem
            .clone()
            .or(self.ahead_problem())
            .filter(|_| !self.is_offline)
            .map_or(Ok(()), Err);
        if let Some(failure) = self.failure().or(self.download_problem()).filter(|_| self.has_tried_index) {
            // While offline, a revision that was given up earlier does not keep the good one from being used.
            let has_no_target = self.target.is_none() && self.retries.is_empty();
            return Some(if has_no_target { intact } else { Err(failure) });
        }
        if !self.has_tried_index || !self.retries.is_empty() || self.wanted().is_some() {
            return None;
        }
        match self.running {
            Some(_) => (!self.state.pending).then_some(intact),
            None => Some(Err(self
                .index_problem
                .clone()
                .unwrap_or_else(|| "no revision has been published for this agent".to_owned()))),
        }
    }
}

/// Fits an error into a report. It cuts the middle, because commands state the cause at the start or at the end.
fn shorten(error: &str) -> String {
    if error.len() <= ERROR_BYTES_MAX {
        return error.to_owned();
    }
    let head = (0..=ERROR_BYTES_MAX / 2).rev().find_map(|end| error.get(..end));
    let tail = (error.len() + 3 - ERROR_BYTES_MAX / 2..).find_map(|start| error.get(start..));
    format!("{}...{}", head.unwrap_or_default(), tail.unwrap_or_default())
}
