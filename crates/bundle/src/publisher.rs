//! The publisher. It advances the stages itself, so the cluster needs no leader.
//!
//! Its steps are sequential, so the state machine is written as `async` functions. They use no runtime: every request,
//! pause and reading of a clock goes through [`Environment`], and the seeded tests poll them one step at a time.

mod confirmation;
mod gate;

use std::time::Duration;

use api::reports::{AgentState, ReportEntry, index_key};
use bytes::Bytes;

use self::confirmation::Confirmation;
pub use self::gate::{AgentProblem, Amount};
use self::gate::{Gate, KnownAgents};
use crate::archive::{Archive, Content, PART_BYTES, VerifiedArchive};
use crate::fleet::Fleet;
use crate::index::{Fields, Index, field_id};
use crate::record::{EVERYONE, FORMAT, Record, Revision, RevisionId, position};
use crate::signature::{PublicKey, SigningKey};

/// Beyond half of the fields that a hash may have, only publishes that prune are allowed, so a rollback always fits.
const FIELDS_MAX: usize = 512;
/// A new ID overtakes an invalid record only up to this far ahead of the clock, so a forged one cannot use up the IDs.
const INVALID_LEAD_MS_MAX: u64 = 24 * 60 * 60 * 1_000;
/// Restarts of agents extend the time limit of a gate by up to this factor.
const GATE_EXTENSION_MAX: u32 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A revert outlasts a request to a member that hangs, even if the plan has a shorter timeout.
const REVERT_TIMEOUT_MIN: Duration = Duration::from_secs(60);
/// The bounds of the wait for agents to respond to the first record. A restarted member does not know whom to expect.
const CENSUS_TIME_MIN: Duration = Duration::from_secs(1);
const CENSUS_TIME_MAX: Duration = Duration::from_secs(10);
/// Without a census, this is how long agents that a restarted member has forgotten get to report.
const WAIT_TIME_MIN: Duration = Duration::from_secs(3);
/// An interrupted publisher may be killed within seconds, so it waits no longer for the agents to confirm its revert.
const INTERRUPTED_WAIT_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub struct RequestError {
    pub reason: String,
    pub is_transient: bool,
}

impl From<RequestError> for String {
    fn from(error: RequestError) -> Self {
        error.reason
    }
}

/// The keys of one bundle. Every request may be repeated, and a write that fails may have been stored.
pub trait Store {
    /// Returns whether reads and writes reach a majority of the members.
    fn uses_quorum(&self) -> bool;
    /// Lets later requests succeed with a majority, even if the user has asked for all members.
    fn require_only_majority(&self) {}
    fn read_index(&self) -> impl Future<Output = Result<Fields, RequestError>>;
    fn read_part(&self, id: RevisionId, number: usize) -> impl Future<Output = Result<Bytes, RequestError>>;
    fn write_part(
        &self,
        id: RevisionId,
        number: usize,
        bytes: &[u8],
    ) -> impl Future<Output = Result<(), RequestError>>;
    fn write_record(&self, field: &str, value: &str) -> impl Future<Output = Result<(), RequestError>>;
    /// Removes the fields, and then the parts of all revisions below `cutoff` except `spared`.
    fn prune(
        &self,
        fields: &[Bytes],
        cutoff: RevisionId,
        spared: Option<RevisionId>,
    ) -> impl Future<Output = Result<(), RequestError>>;
}

/// Everything else outside the publisher.
pub trait Environment {
    fn read_reports(&self) -> impl Future<Output = Result<Fleet, String>>;
    /// Runs the user's own test of a stage, if there is one.
    fn run_gate_command(&self, id: RevisionId) -> impl Future<Output = Result<(), String>>;
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()>;
    /// Returns a monotonic time.
    fn now(&self) -> Duration;
    /// Returns whether the user has asked the publisher to stop.
    fn is_interrupted(&self) -> bool;
    fn show_progress(&self, text: &str);
}

pub struct Plan {
    pub bundle: String,
    pub author: String,
    pub message: String,
    /// The wall clock in Unix milliseconds.
    pub clock_ms: u64,
    pub random: u64,
    /// An ID that the new one must exceed.
    pub after: Option<RevisionId>,
    /// The files that a rollback takes back.
    pub withdraws: Option<Content>,
    /// See [`Record::fixes`]. A publisher that waits for the agents finds it out itself.
    pub fixes: Option<RevisionId>,
    pub stages: Vec<Amount>,
    pub bake_ms: u32,
    pub tolerate: Amount,
    /// How long a gate waits beyond the bake time, and how long a request is retried.
    pub timeout: Duration,
    /// Whether to wait for the agents even without stages.
    pub waits: bool,
    pub replaces_unfinished: bool,
    pub allows_unsigned: bool,
    pub kept_revisions: usize,
    pub key: Option<SigningKey>,
    /// The keys that must have signed the records that this publisher uses. A revert would otherwise sign forged files.
    pub trusted: Vec<PublicKey>,
}

/// The result of a publish that may have reached agents.
#[derive(Debug)]
pub struct Rollout {
    pub revision: Revision,
    pub error: Option<String>,
    /// The agents that have caused the error.
    pub failed_agents: Vec<AgentProblem>,
    /// Whether the revision is the target of all agents, even after an error.
    pub is_current: bool,
    /// The revision whose files were published again after the error.
    pub reverted_to: Option<RevisionId>,
    /// The agents that have not confirmed the revert.
    pub unreverted_agents: Vec<AgentProblem>,
}

/// The reason why a rollout ends early.
enum Halt {
    Failed(String, Vec<AgentProblem>),
    Superseded(RevisionId),
}

impl From<String> for Halt {
    fn from(reason: String) -> Self {
        Self::Failed(reason, Vec::new())
    }
}

/// Reads and verifies the archive of a revision.
pub async fn download(
    store: &impl Store,
    Revision { id, content }: Revision,
) -> Result<VerifiedArchive, RequestError> {
    let mut bytes = Vec::new();
    for number in 0..content.parts {
        bytes.extend_from_slice(&store.read_part(id, number).await?);
    }
    let invalid = |error| RequestError {
        reason: format!("the archive of {id} is invalid: {error}"),
        is_transient: false,
    };
    Archive { content, bytes }.verify().map_err(invalid)
}

pub struct Publisher<'a, S, E> {
    pub store: &'a S,
    pub environment: &'a E,
    pub plan: &'a Plan,
}

impl<S: Store, E: Environment> Publisher<'_, S, E> {
    /// Publishes an archive. After an error, no agent will install it.
    pub async fn publish(&self, archive: &Archive) -> Result<Rollout, String> {
        let (plan, is_staged) = (self.plan, !self.plan.stages.is_empty());
        let revision = Revision { id: self.choose_id().await?, content: archive.content };
        let fleet = if is_staged || plan.waits { self.read_all_reports().await? } else { Fleet::default() };
        self.upload(revision.id, archive).await?;
        let mut record = Record {
            format: FORMAT,
            bundle: plan.bundle.clone(),
            revision,
            threshold: 0,
            bake_ms: plan.bake_ms,
            author: plan.author.clone(),
            message: plan.message.clone(),
            withdraws: plan.withdraws,
            fixes: fleet
                .common_failure()
                .map(|(id, _)| id)
                .or(plan.fixes)
                .filter(|_| plan.withdraws.is_none()),
            is_signed: plan.key.is_some(),
        };
        let (known, fleet) = if is_staged {
            self.take_census(&record).await?
        } else {
            (self.positions(fleet.running()), fleet)
        };
        self.check_interrupt()?;
        let mut result = self.run_stages(&mut record, &known).await;
        let (is_finished, mut reverted_to) = (result.is_ok(), None);
        match &mut result {
            Ok(()) => result = self.finish(&record, &known).await,
            Err(Halt::Failed(reason, _)) if is_staged => match self.revert(&record, &fleet).await {
                Ok(id) => reverted_to = Some(id),
                Err(cause) => *reason += &format!("; the rollout was not reverted: {cause}"),
            },
            Err(_) => {}
        }
        let unreverted_agents =
            if reverted_to.is_some() { self.confirm_revert(&record, &known).await } else { Vec::new() };
        let is_current = is_finished && !matches!(result, Err(Halt::Superseded(_)));
        let (error, failed_agents) = match result {
            Ok(()) => (None, Vec::new()),
            Err(Halt::Failed(reason, agents)) => (Some(reason), agents),
            Err(Halt::Superseded(id)) => {
                (Some(format!("another publisher has replaced this revision with {id}")), Vec::new())
            }
        };
        Ok(Rollout { revision, error, failed_agents, is_current, reverted_to, unreverted_agents })
    }

    async fn read_index(&self) -> Result<Index, RequestError> {
        Ok(Index::parse(&self.plan.bundle, &self.store.read_index().await?, &self.plan.trusted))
    }

    async fn choose_id(&self) -> Result<RevisionId, String> {
        let (plan, fields) = (self.plan, self.store.read_index().await?);
        let index = Index::parse(&plan.bundle, &fields, &plan.trusted);
        if let Some(record) = index.unfinished().filter(|_| !plan.replaces_unfinished) {
            return Err(format!(
                "the rollout of {} is unfinished: wait for it, roll it back, or pass --replace",
                record.revision.id
            ));
        }
        if plan.key.is_none()
            && !plan.allows_unsigned
            && index.records.first().is_some_and(|record| record.is_signed)
        {
            return Err(
                "the bundle is signed, so its agents may ignore this revision: pass --sign or --unsigned"
                    .into(),
            );
        }
        if index.fields.len() > FIELDS_MAX && !(plan.stages.is_empty() && self.store.uses_quorum()) {
            return Err(format!(
                "the list of revisions has over {FIELDS_MAX} entries: publish with --keep 1, and without --stages and --w"
            ));
        }
        if !plan.stages.is_empty() {
            self.check_revert_source(&index).await.map_err(|reason| {
                format!("{reason}, so a failed stage could not be reverted: publish once without --stages")
            })?;
        }
        if index.records.is_empty()
            && Index::parse(&plan.bundle, &fields, &[]).records.first().is_some_and(|record| record.is_signed)
        {
            return Err(
                "another key has signed this bundle: to change keys, pass the old one in --trust".into()
            );
        }
        // Agents that trust other keys may have installed a revision whose records are invalid here.
        let named = index.fields.iter().filter_map(|field| field_id(field));
        let named = named.filter(|id| id.time_ms <= plan.clock_ms + INVALID_LEAD_MS_MAX).max();
        let id = RevisionId::next(index.highest_id().max(named).max(plan.after), plan.clock_ms, plan.random);
        let id = id.ok_or("the clock or the highest ID is too far in the future")?;
        for field in index.fields.iter().filter(|field| field_id(field) > Some(id)) {
            self.environment.show_progress(&format!(
                "the invalid field {} of {} lies in the future, and blocks agents: remove it with mangrove delete --field",
                field.escape_ascii(),
                index_key(&plan.bundle)
            ));
        }
        Ok(id)
    }

    async fn check_revert_source(&self, index: &Index) -> Result<(), String> {
        match index.finished().next() {
            Some(record) => Ok(download(self.store, record.revision).await.map(drop)?),
            None if index.fields.iter().any(|field| field.ends_with(b".ffffffff")) => {
                Err("no earlier revision is readable and trusted".into())
            }
            None => Ok(()),
        }
    }

    /// Repeats a request for the revision `id`. Only a revert continues after an interruption.
    async fn retry<T>(
        &self,
        id: RevisionId,
        request: impl AsyncFn() -> Result<T, RequestError>,
    ) -> Result<T, String> {
        let timeout =
            if id.is_revert { self.plan.timeout.max(REVERT_TIMEOUT_MIN) } else { self.plan.timeout };
        let deadline = self.environment.now() + timeout;
        loop {
            if !id.is_revert {
                self.check_interrupt()?;
            }
            match request().await {
                Err(error) if error.is_transient && self.environment.now() < deadline => {
                    self.environment.show_progress(&format!("retrying: {}", error.reason));
                    self.environment.sleep(RETRY_INTERVAL).await;
                }
                result => return Ok(result?),
            }
        }
    }

    fn check_interrupt(&self) -> Result<(), String> {
        if self.environment.is_interrupted() { Err("the publisher was interrupted".into()) } else { Ok(()) }
    }

    /// Each revision has its own parts (R1), which are stored before its first record (R2).
    async fn upload(&self, id: RevisionId, archive: &Archive) -> Result<(), String> {
        for (number, part) in archive.bytes.chunks(PART_BYTES).enumerate() {
            self.retry(id, async || self.store.write_part(id, number, part).await).await?;
        }
        Ok(())
    }

    async fn announce(&self, record: &Record) -> Result<(), String> {
        let (field, value) = (record.field(), record.encode(self.plan.key.as_ref()));
        self.retry(record.revision.id, async || self.store.write_record(&field, &value).await).await
    }

    /// Fails unless every live member answers, because a stage would cover that member's agents without observing them.
    async fn read_all_reports(&self) -> Result<Fleet, RequestError> {
        let transient = |reason| RequestError { reason, is_transient: true };
        let fleet = self.environment.read_reports().await.map_err(transient)?;
        match fleet.unanswered.iter().find(|member| !member.down) {
            Some(member) => {
                Err(transient(format!("cannot read the reports of {}: {}", member.member, member.reason)))
            }
            None => Ok(fleet),
        }
    }

    fn positions<'e>(&self, agents: impl Iterator<Item = &'e ReportEntry>) -> KnownAgents {
        agents.map(|entry| (position(&self.plan.bundle, &entry.agent), entry.agent.clone())).collect()
    }

    /// Writes a record that covers nobody, and returns the agents that respond to it and are healthy or new, and all reports.
    async fn take_census(&self, record: &Record) -> Result<(KnownAgents, Fleet), String> {
        self.environment.show_progress("waiting for the agents to respond");
        self.announce(record).await?;
        let (started_at, field) = (self.environment.now(), Some(record.field()));
        let is_known = |ReportEntry { report, .. }: &&ReportEntry| {
            report.seen >= field && (report.healthy_ms.is_some() || report.state == AgentState::Waiting)
        };
        loop {
            let elapsed = self.environment.now() - started_at;
            let fleet = self.retry(record.revision.id, async || self.read_all_reports().await).await?;
            let known = self.positions(fleet.running().filter(is_known));
            let is_complete = !known.is_empty() && known.len() == fleet.running().count();
            if elapsed >= fleet.spread() + if is_complete { CENSUS_TIME_MIN } else { CENSUS_TIME_MAX } {
                if let Some(name) = fleet.duplicated.first() {
                    self.environment
                        .show_progress(&format!("several agents are named {name}, and count as one"));
                }
                // A stage also covers the unknown agents whose positions lie between those of the known ones.
                let (healthy, total) =
                    (known.len(), fleet.running().filter(|entry| entry.report.seen >= field).count());
                if 2 * healthy < total {
                    return Err(format!(
                        "only {healthy} of {total} agents are healthy, so a stage would reach too many that it cannot test: roll back, or publish without --stages"
                    ));
                }
                let problem =
                    "no healthy agent has responded, so no stage could be tested: see mangrove bundle status";
                return if known.is_empty() { Err(problem.into()) } else { Ok((known, fleet)) };
            }
            self.environment.sleep(POLL_INTERVAL + fleet.spread() / 10).await;
        }
    }

    /// Passes every gate, and then writes the final record.
    async fn run_stages(&self, record: &mut Record, known: &KnownAgents) -> Result<(), Halt> {
        let thresholds = gate::thresholds(known, &self.plan.stages);
        for (threshold, number) in thresholds.iter().zip(1..) {
            let stage = format!("stage {number} of {}", thresholds.len() + 1);
            record.threshold = *threshold;
            self.announce(record).await?;
            let mut gate = Gate::new(record, known, self.plan.tolerate);
            self.wait_at_gate(&mut gate, &stage).await?;
            let verdict = self.environment.run_gate_command(record.revision.id).await;
            verdict.map_err(|reason| format!("{stage} failed: {reason}"))?;
            // An agent may have failed while the command ran.
            self.wait_at_gate(&mut gate, &stage).await?;
            check_newest(&self.retry(record.revision.id, async || self.read_index().await).await?, record)?;
        }
        record.threshold = EVERYONE;
        Ok(self.announce(record).await?)
    }

    async fn wait_at_gate(&self, gate: &mut Gate<'_>, stage: &str) -> Result<(), Halt> {
        let (record, mut spread) = (gate.record, Duration::ZERO);
        let (started_at, has_census) = (self.environment.now(), !self.plan.stages.is_empty());
        let time_limit = Duration::from_millis(record.bake_ms.into()) + self.plan.timeout;
        let mut deadline = started_at + time_limit;
        loop {
            self.check_interrupt()?;
            let asked_at = self.environment.now();
            // While the reports cannot be read, the agents count as silent.
            let fleet = self.environment.read_reports().await.unwrap_or_default();
            spread = spread.max(fleet.spread());
            if !has_census {
                gate.admit(&fleet);
            }
            gate.handle_reports(&fleet);
            // An agent that restarts begins its bake time again.
            if let Some(uptime) = gate.shortest_uptime(&fleet) {
                deadline = (asked_at.saturating_sub(uptime) + time_limit)
                    .clamp(deadline, started_at + GATE_EXTENSION_MAX * time_limit);
            }
            self.environment.show_progress(&format!("{stage}: {}", gate.progress()));
            if let Some(result) = gate.result(asked_at >= deadline + spread)
                && (has_census || result.is_err() || asked_at >= started_at + WAIT_TIME_MIN + spread)
            {
                return result.map_err(|agents| Halt::Failed(format!("{stage} failed"), agents));
            }
            // Once a higher revision is finished, this one has nothing left to observe or to revert.
            if let Ok(index) = self.read_index().await
                && let Some(newer) = index.finished().find(|other| other.revision.id > record.revision.id)
            {
                return Err(Halt::Superseded(newer.revision.id));
            }
            self.environment.sleep(POLL_INTERVAL + spread / 10).await;
        }
    }

    /// Runs after the final record, when a failure only affects the result.
    async fn finish(&self, record: &Record, known: &KnownAgents) -> Result<(), Halt> {
        let index = self.retry(record.revision.id, async || self.read_index().await).await?;
        check_newest(&index, record)?;
        self.prune(&index, record.revision.id).await;
        match known.is_empty() {
            true if self.plan.waits => {
                Err("no agent has reported, so there is none to wait for".to_owned().into())
            }
            true => Ok(()),
            false => {
                let stage = if self.plan.stages.is_empty() { "the rollout" } else { "the last stage" };
                self.wait_at_gate(&mut Gate::new(record, known, self.plan.tolerate), stage).await
            }
        }
    }

    /// Publishes the files of the highest finished revision below the failed one, and returns that revision's ID (R9). If
    /// most agents had failed to install it `before` the rollout, it takes the last one that has not failed (R17).
    async fn revert(&self, failed: &Record, before: &Fleet) -> Result<RevisionId, String> {
        self.environment.show_progress("reverting");
        self.store.require_only_majority();
        let id = RevisionId { is_revert: true, ..failed.revision.id };
        let index = self.retry(id, async || self.read_index().await).await?;
        // A revert would have no effect, and that revision's publisher may have pruned the right files.
        if let Some(newer) = index.finished().find(|record| record.revision.id > id) {
            return Err(format!("another publisher has replaced it with {}", newer.revision.id));
        }
        let mut earlier =
            index.finished().map(|record| record.revision).filter(|other| other.id < failed.revision.id);
        let highest = earlier.next().ok_or("there is no earlier revision")?;
        let failure = before.common_failure().filter(|(id, _)| *id == highest.id);
        let is_usable = |id| failure.is_some_and(|(_, running)| id == running || !index.has_failed(id));
        let source = earlier.find(|other| is_usable(other.id)).unwrap_or(highest);
        let archive = self.retry(id, async || download(self.store, source).await).await?;
        let (revision, withdraws) = (Revision { id, ..source }, Some(failed.revision.content));
        self.upload(revision.id, archive.archive()).await?;
        let message = format!("revert to {}", source.id);
        self.announce(&Record {
            revision,
            threshold: EVERYONE,
            bake_ms: 0,
            message,
            withdraws,
            ..failed.clone()
        })
        .await?;
        if let Ok(index) = self.read_index().await {
            self.prune(&index, revision.id).await;
        }
        Ok(source.id)
    }

    /// Waits until the agents have left the `failed` revision, and returns those that have not done so by the deadline.
    async fn confirm_revert(&self, failed: &Record, known: &KnownAgents) -> Vec<AgentProblem> {
        let (mut confirmation, started_at) = (Confirmation::new(failed, known), self.environment.now());
        loop {
            let elapsed = self.environment.now() - started_at;
            let fleet = self.environment.read_reports().await.unwrap_or_default();
            confirmation.handle_reports(&fleet);
            self.environment.show_progress(&format!("the revert: {}", confirmation.progress()));
            let unconfirmed = confirmation.unconfirmed();
            let is_late = elapsed >= self.plan.timeout + fleet.spread()
                || (elapsed >= INTERRUPTED_WAIT_MAX && self.environment.is_interrupted());
            if unconfirmed.is_empty() || is_late {
                return unconfirmed;
            }
            self.environment.sleep(POLL_INTERVAL + fleet.spread() / 10).await;
        }
    }

    /// Deletes everything below a finished revision that is no higher than `own` (R3, R5). A majority must have the final
    /// record of `own` (R4).
    async fn prune(&self, index: &Index, own: RevisionId) {
        let mut finished = index.finished().map(|record| record.revision.id).filter(|id| *id <= own);
        // With fewer revisions, nothing is deleted. One publish with a wrong key would otherwise erase all the others.
        let cutoff = finished.nth(self.plan.kept_revisions.saturating_sub(1));
        let Some(cutoff) = cutoff.filter(|_| self.store.uses_quorum()) else { return };
        // Reverts repeat the same files, and must not displace the revision that a rollback needs.
        let mut revisions = index.finished().map(|record| record.revision);
        let hash = revisions.find(|revision| revision.id <= own).map(|revision| revision.content.hash);
        let previous =
            revisions.find(|revision| Some(revision.content.hash) != hash && !index.has_failed(revision.id));
        let spared =
            previous.map(|revision| revision.id).filter(|id| *id < cutoff && self.plan.kept_revisions > 1);
        let is_old = |field: &&Bytes| field_id(field).is_none_or(|id| id < cutoff && Some(id) != spared);
        let fields: Vec<Bytes> = index.fields.iter().filter(is_old).cloned().collect();
        if let Err(error) = self.store.prune(&fields, cutoff, spared).await {
            self.environment
                .show_progress(&format!("the old revisions stay until the next publish: {}", error.reason));
        }
    }
}

/// Fails if there is a higher revision, because that one's revert could undo this one (R10).
fn check_newest(index: &Index, record: &Record) -> Result<(), Halt> {
    index.highest_id().filter(|id| *id > record.revision.id).map_or(Ok(()), |id| Err(Halt::Superseded(id)))
}
