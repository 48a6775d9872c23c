//! The publisher. It advances the stages itself, so the cluster needs no leader.
//!
//! Its steps are sequential, so the state machine is written as `async` functions. They use no runtime: every request,
//! pause and reading of a clock goes through [`Environment`], and the seeded tests poll them one step at a time.

mod census;
mod claim;
mod confirmation;
mod gate;

use std::collections::BTreeSet;
use std::time::Duration;

use api::reports::index_key;
use bytes::Bytes;

use self::census::Census;
use self::claim::Claim;
use self::confirmation::Confirmation;
use self::gate::Gate;
pub use self::gate::{AgentProblem, Amount};
use crate::archive::{Archive, Content, PART_BYTES, VerifiedArchive};
use crate::fleet::Fleet;
use crate::index::{Fields, Index, field_id};
use crate::record::{EVERYONE, FORMAT, Record, Revision, RevisionId};
use crate::signature::{PublicKey, SigningKey};

/// Beyond half of the fields that a hash may have, only publishes that prune are allowed, so a rollback always fits.
const FIELDS_MAX: usize = 512;
/// A new ID overtakes an invalid record only up to this far ahead of the clock, so a forged one cannot use up the IDs.
const INVALID_LEAD_MS_MAX: u64 = 24 * 60 * 60 * 1_000;
/// Restarts of agents extend the time limit of a gate by up to this factor.
const GATE_EXTENSION_MAX: u32 = 4;
/// How often a stage replaces agents that have left. A revision that shuts its servers down must not reach them all.
const REPLACEMENTS_MAX: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A revert outlasts a request to a member that hangs, even if the plan has a shorter timeout.
const REVERT_TIMEOUT_MIN: Duration = Duration::from_secs(60);
/// The bounds of the wait for agents to answer a census. A restarted member does not know whom to expect.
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
    /// Whether the request was a write that may have been stored.
    pub is_unconfirmed: bool,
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
    /// Writes a record unless `find_rival` returns a revision for the index, and returns that revision. A majority decides
    /// that the index has not changed between the test and the write.
    fn write_record_unless(
        &self,
        field: &str,
        value: &str,
        find_rival: impl Fn(&Fields) -> Option<RevisionId>,
    ) -> impl Future<Output = Result<Option<RevisionId>, RequestError>>;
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
    /// The last good revision, if this one is current after an error.
    pub last_good: Option<RevisionId>,
    /// The revision whose files were published again after the error.
    pub reverted_to: Option<RevisionId>,
    /// The agents that have not confirmed the revert.
    pub unreverted_agents: Vec<AgentProblem>,
}

/// The reason why a rollout ends early.
enum Halt {
    Failed(String, Vec<AgentProblem>),
    Superseded(RevisionId),
    /// Another revision has come first, so this one has covered no agent.
    Preempted(RevisionId),
}

impl Halt {
    fn describe(self) -> (String, Vec<AgentProblem>) {
        match self {
            Self::Failed(reason, agents) => (reason, agents),
            Self::Superseded(id) => {
                (format!("another publisher has replaced this revision with {id}"), Vec::new())
            }
            Self::Preempted(id) => {
                (format!("another publisher has come first, with the revision {id}"), Vec::new())
            }
        }
    }
}

impl From<String> for Halt {
    fn from(reason: String) -> Self {
        Self::Failed(reason, Vec::new())
    }
}

/// Returns a command that restores a revision, and is safe to repeat.
pub fn rollback_command(bundle: &str, id: RevisionId) -> String {
    format!("mangrove bundle rollback {bundle} --to {id}")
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
        is_unconfirmed: false,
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
        let claim = self.choose_id().await?;
        let revision = Revision { id: claim.id, content: archive.content };
        let fleet = if is_staged || plan.waits { self.read_all_reports().await? } else { Fleet::default() };
        self.upload(revision.id, archive).await?;
        let record = Record {
            format: FORMAT,
            bundle: plan.bundle.clone(),
            revision,
            threshold: 0,
            bake_ms: plan.bake_ms,
            author: plan.author.clone(),
            message: plan.message.clone(),
            withdraws: plan.withdraws,
            fixes: fleet.common_failure().or(plan.fixes).filter(|_| plan.withdraws.is_none()),
            is_signed: plan.key.is_some(),
        };
        let mut gate = Gate::new(record, self.store.uses_quorum().then_some(claim), plan.tolerate);
        let mut census = Census::default();
        if is_staged {
            census = self.take_census(&mut gate, &census).await.map_err(|halt| halt.describe().0)?;
            census.obstacle.take().map_or(Ok(()), Err)?;
            gate.record.fixes = census.common_failure;
        } else {
            gate.admit(fleet.running().map(|entry| &entry.agent));
        }
        self.check_interrupt()?;
        let mut result = self.run_stages(&mut gate, census).await;
        let (is_finished, mut reverted_to) = (result.is_ok(), None);
        match &mut result {
            Ok(()) => result = self.finish(&mut gate).await,
            Err(Halt::Failed(reason, _)) if is_staged => match self.revert(&gate.record).await {
                Ok(id) => reverted_to = Some(id),
                Err(cause) => *reason += &format!("; the rollout was not reverted: {cause}"),
            },
            Err(Halt::Preempted(id)) => return Err(Halt::Preempted(*id).describe().0),
            Err(_) => {}
        }
        let unreverted_agents =
            if reverted_to.is_some() { self.confirm_revert(&gate).await } else { Vec::new() };
        let is_current = is_finished && !matches!(result, Err(Halt::Superseded(_)));
        let (error, failed_agents) = result.err().map(Halt::describe).unzip();
        let failed_agents = failed_agents.unwrap_or_default();
        let index = if is_current && error.is_some() { self.read_index().await.ok() } else { None };
        let last_good = index.and_then(|index| Some(index.last_good(&gate.record)?.revision.id));
        Ok(Rollout { revision, error, failed_agents, is_current, last_good, reverted_to, unreverted_agents })
    }

    async fn read_index(&self) -> Result<Index, RequestError> {
        Ok(Index::parse(&self.plan.bundle, &self.store.read_index().await?, &self.plan.trusted))
    }

    async fn choose_id(&self) -> Result<Claim, String> {
        let (plan, fields) = (self.plan, self.store.read_index().await?);
        let index = Index::parse(&plan.bundle, &fields, &plan.trusted);
        if let Some(record) = index.unfinished().filter(|_| !plan.replaces_unfinished) {
            let command =
                index.last_good(record).map(|good| rollback_command(&plan.bundle, good.revision.id));
            return Err(format!(
                "the rollout of {} is unfinished: wait for it, or pass --replace{}",
                record.revision.id,
                command.map(|command| format!(", or run {command}")).unwrap_or_default()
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
        Ok(Claim { id, baseline: index, replaces_unfinished: plan.replaces_unfinished })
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
        let mut has_unconfirmed_write = false;
        let reason = loop {
            if !id.is_revert
                && let Err(reason) = self.check_interrupt()
            {
                break reason;
            }
            match request().await {
                Ok(result) => return Ok(result),
                Err(error) if error.is_transient && self.environment.now() < deadline => {
                    has_unconfirmed_write |= error.is_unconfirmed;
                    self.environment.show_progress(&format!("retrying: {}", error.reason));
                    self.environment.sleep(RETRY_INTERVAL).await;
                }
                Err(error) => break error.reason,
            }
        };
        if has_unconfirmed_write {
            return Err(format!("{reason} (but an earlier attempt may have been stored)"));
        }
        Err(reason)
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

    /// Writes the gate's record, under its claim if it still has one (R21).
    async fn announce_stage(&self, gate: &mut Gate) -> Result<(), Halt> {
        let Some(claim) = &gate.claim else { return Ok(self.announce(&gate.record).await?) };
        let field = gate.record.field();
        let value = gate.record.encode(self.plan.key.as_ref());
        let find_rival =
            |fields: &Fields| claim.find_rival(&Index::parse(&self.plan.bundle, fields, &self.plan.trusted));
        let write = async || self.store.write_record_unless(&field, &value, find_rival).await;
        if let Some(rival) = self.retry(claim.id, write).await? {
            return Err(Halt::Preempted(rival));
        }
        if gate.record.threshold > 0 {
            gate.claim = None;
        }
        Ok(())
    }

    /// Fails unless every live member answers, because a stage would cover that member's agents without observing them.
    async fn read_all_reports(&self) -> Result<Fleet, RequestError> {
        let transient = |reason| RequestError { reason, is_transient: true, is_unconfirmed: false };
        let fleet = self.environment.read_reports().await.map_err(transient)?;
        match fleet.unanswered.iter().find(|member| !member.down) {
            Some(member) => {
                Err(transient(format!("cannot read the reports of {}: {}", member.member, member.reason)))
            }
            None => Ok(fleet),
        }
    }

    /// Writes the gate's record, which must cover no further agent, and waits for the answers (R20).
    async fn take_census(&self, gate: &mut Gate, previous: &Census) -> Result<Census, Halt> {
        self.environment.show_progress("waiting for the agents to respond");
        self.announce_stage(gate).await?;
        let (started_at, is_first) = (self.environment.now(), gate.record.threshold == 0);
        loop {
            let elapsed = self.environment.now() - started_at;
            let fleet = self.retry(gate.record.revision.id, async || self.read_all_reports().await).await?;
            gate.handle_reports(&fleet);
            let census = Census::new(&fleet, gate, previous);
            if matches!(gate.result(false), Some(Err(_))) {
                return Ok(census);
            }
            let is_complete =
                census.is_complete(fleet.running().map(|entry| &entry.agent).filter(|_| is_first));
            let wait = match (is_first, is_complete) {
                (true, true) => fleet.spread() + CENSUS_TIME_MIN,
                (false, true) => Duration::ZERO,
                // A short outage of the reports must not revert a rollout.
                (false, false) if census.check_health().is_err() => {
                    fleet.spread() + CENSUS_TIME_MAX.max(self.plan.timeout)
                }
                (_, false) => fleet.spread() + CENSUS_TIME_MAX,
            };
            if elapsed >= wait {
                census.check_health()?;
                census.describe_absent().inspect(|text| self.environment.show_progress(text));
                return Ok(census);
            }
            self.environment.sleep(POLL_INTERVAL + fleet.spread() / 10).await;
        }
    }

    /// Passes every stage, and then writes the final record.
    async fn run_stages(&self, gate: &mut Gate, mut census: Census) -> Result<(), Halt> {
        let (id, total) = (gate.record.revision.id, census.candidates.len());
        let sizes =
            BTreeSet::from_iter(self.plan.stages.iter().map(|stage| stage.of(total).min(total).max(1)));
        for (size, number) in sizes.iter().zip(1..) {
            let stage = format!("stage {number} of {}", sizes.len() + 1);
            for replacements in 0.. {
                census.obstacle.take().map_or(Ok(()), Err)?;
                // Each stage adds an agent if there is one (R13).
                let count = size.saturating_sub(gate.observed().count()).max(1);
                let added = || census.candidates.iter().take(count);
                gate.advance(added().next_back().map_or(gate.record.threshold, |(position, _)| position + 1));
                gate.admit(added().map(|(_, name)| name));
                let can_replace = replacements < REPLACEMENTS_MAX && count < census.candidates.len();
                let has_passed = self.run_stage(gate, &stage, can_replace).await?;
                gate.record.threshold = (gate.record.threshold + 1).min(EVERYONE - 1);
                census = self.take_census(gate, &census).await?;
                if let Some(Err(agents)) = gate.result(false) {
                    return Err(Halt::Failed(format!("{stage} failed"), agents));
                }
                check_newest(&self.retry(id, async || self.read_index().await).await?, &gate.record)?;
                if has_passed {
                    break;
                }
                self.environment.show_progress(&format!("{stage}: replacing the agents that have left"));
            }
        }
        gate.advance(EVERYONE);
        gate.admit(&census.answered);
        self.announce_stage(gate).await
    }

    /// Returns `false` if the stage must be repeated with further agents.
    async fn run_stage(&self, gate: &mut Gate, stage: &str, can_replace: bool) -> Result<bool, Halt> {
        self.announce_stage(gate).await?;
        if !self.wait_at_gate(gate, stage, can_replace).await? {
            return Ok(false);
        }
        let verdict = self.environment.run_gate_command(gate.record.revision.id).await;
        verdict.map_err(|reason| format!("{stage} failed: {reason}"))?;
        // An agent may have failed while the command ran.
        self.wait_at_gate(gate, stage, can_replace).await
    }

    async fn wait_at_gate(&self, gate: &mut Gate, stage: &str, can_replace: bool) -> Result<bool, Halt> {
        let (record, mut spread) = (gate.record.clone(), Duration::ZERO);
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
                gate.admit(fleet.running().map(|entry| &entry.agent));
            }
            gate.handle_reports(&fleet);
            // An agent that restarts begins its bake time again.
            if let Some(uptime) = gate.shortest_uptime(&fleet) {
                deadline = (asked_at.saturating_sub(uptime) + time_limit)
                    .clamp(deadline, started_at + GATE_EXTENSION_MAX * time_limit);
            }
            self.environment.show_progress(&format!("{stage}: {}", gate.progress()));
            match gate.result(asked_at >= deadline + spread) {
                Some(Err(agents)) => return Err(Halt::Failed(format!("{stage} failed"), agents)),
                _ if can_replace && gate.needs_replacements() => return Ok(false),
                Some(Ok(())) if has_census || asked_at >= started_at + WAIT_TIME_MIN + spread => {
                    return Ok(true);
                }
                _ => {}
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
    async fn finish(&self, gate: &mut Gate) -> Result<(), Halt> {
        let record = &gate.record;
        let index = self.retry(record.revision.id, async || self.read_index().await).await?;
        check_newest(&index, record)?;
        self.prune(&index, record.revision.id).await;
        match gate.observed().count() == 0 {
            true if self.plan.waits => {
                Err("no agent has reported, so there is none to wait for".to_owned().into())
            }
            true => Ok(()),
            false => {
                let stage = if self.plan.stages.is_empty() { "the rollout" } else { "the last stage" };
                self.wait_at_gate(gate, stage, false).await.map(drop)
            }
        }
    }

    /// Publishes the files of the last good revision, and returns its ID (R9, R17).
    async fn revert(&self, failed: &Record) -> Result<RevisionId, String> {
        self.environment.show_progress("reverting");
        self.store.require_only_majority();
        let id = RevisionId { is_revert: true, ..failed.revision.id };
        let index = self.retry(id, async || self.read_index().await).await?;
        // A revert would have no effect, and that revision's publisher may have pruned the right files.
        if let Some(newer) = index.finished().find(|record| record.revision.id > id) {
            return Err(format!("another publisher has replaced it with {}", newer.revision.id));
        }
        // Even if the write of the final record was begun, the revision counts as unfinished.
        let good = index.last_good(&Record { threshold: 0, ..failed.clone() });
        let highest = index.finished().find(|other| other.revision.id < failed.revision.id);
        let source = good.or(highest).ok_or("there is no earlier revision")?.revision;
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

    /// Waits until the agents have left the failed revision, and returns those that have not done so by the deadline.
    async fn confirm_revert(&self, gate: &Gate) -> Vec<AgentProblem> {
        let (mut confirmation, started_at) = (Confirmation::new(gate), self.environment.now());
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
        // Reverts repeat the same files, and must not displace the revision that a rollback needs.
        let good =
            index.finished().find(|record| record.revision.id <= own).and_then(|own| index.last_good(own));
        let spared = good
            .map(|record| record.revision.id)
            .filter(|id| Some(*id) < cutoff && self.plan.kept_revisions > 1);
        // Only the last record of an earlier revision is still of use.
        let stages = index
            .records
            .chunk_by(|a, b| a.revision.id == b.revision.id)
            .flat_map(|records| records.iter().skip(1));
        let stages = BTreeSet::from_iter(
            stages.filter(|record| record.revision.id < own).map(|record| Bytes::from(record.field())),
        );
        let is_old = |field: &&Bytes| {
            let id = field_id(field);
            stages.contains(*field) || (id < cutoff && (id.is_none() || id != spared))
        };
        let fields: Vec<Bytes> = index.fields.iter().filter(is_old).cloned().collect();
        if !self.store.uses_quorum() || (cutoff.is_none() && fields.is_empty()) {
            return;
        }
        let cutoff = cutoff.unwrap_or(RevisionId { time_ms: 0, random: 0, is_revert: false });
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
