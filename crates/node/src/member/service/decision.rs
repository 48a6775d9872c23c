//! Has a majority decide a request on one key, and waits for the result. The protocol thread runs the rounds.

use std::sync::Arc;
use std::time::Duration;

use command::test_timeouts::response_timeout;
use futures_util::FutureExt;
use gossip::core::{CoreResponse, Decision, DecisionError, DecisionRequest};
use gossip::quorum::QuorumError;
use model::{HowMany, Key, Preconditions};
use requests::decided::{AttemptResult, DecidedEdit, DecidedRequest, needs_votes};
use requests::{AccessKind, ServingSnapshot};
use service::{MemoryPermit, ServiceError, Shortfall, WriteOptions};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::MemberService;
use super::quorum::{DEFAULT_TIMEOUT, TIMEOUT_MARGIN};
use super::write_host::{Write, WriteHost};
use crate::member::history::Recorder;
use crate::member::state::ActiveMember;

/// The attempt that has taken effect, with the result of copying its entry.
type Outcome = Result<(AttemptResult, Result<(), QuorumError>), DecisionError>;

/// A request that the protocol has received.
struct SubmittedRequest {
    outcome: oneshot::Receiver<Outcome>,
    deadline: Instant,
}

impl SubmittedRequest {
    async fn outcome(self) -> Outcome {
        let outcome = timeout_at(self.deadline + TIMEOUT_MARGIN, self.outcome).await;
        outcome.ok().and_then(Result::ok).unwrap_or(Err(DecisionError::OutcomeUnknown))
    }
}

/// A write that a majority is deciding. It may take effect even if this value is dropped.
pub(super) struct PendingDecision {
    key: Key,
    write: Write,
    submitted: SubmittedRequest,
    memory: Arc<MemoryPermit>,
}

impl PendingDecision {
    /// Returns whether the write holds memory for a large entry, for which a later one may have to wait.
    pub fn is_large(&self) -> bool {
        self.memory.is_some()
    }
}

/// A write that a majority has decided. It is as durable as its options require.
pub(super) struct Decided {
    pub host: Arc<WriteHost>,
    pub result: AttemptResult,
    pub shortfall: Shortfall,
}

impl Decided {
    pub fn fence(&self) -> Option<u64> {
        if self.result.is_changed() { Some(self.result.attempt.fence) } else { None }
    }
}

impl MemberService {
    /// Returns whether the conditions of a write with these options need the votes of other members.
    pub(super) fn needs_votes(&self, options: &WriteOptions) -> bool {
        let needs_votes =
            |member: Arc<ActiveMember>| needs_votes(self.write_level(options), &member.status.borrow());
        !options.checks_locally && self.node_state.member().is_some_and(needs_votes)
    }

    /// Runs `decision`, unless the disk begins to hang. The other members may then complete its proposals.
    pub(super) async fn await_decision<T>(
        &self,
        decision: impl Future<Output = Result<T, ServiceError>>,
    ) -> Result<T, ServiceError> {
        self.abort_on_disk_hang(decision.map(Ok)).await.unwrap_or(Err(ServiceError::OutcomeUnknown))
    }

    /// Submits a write. The writes to one key are applied in the order in which these calls return.
    pub(super) async fn start_decision(
        &self,
        key: &Key,
        options: &WriteOptions,
        build_edit: impl FnOnce(&ActiveMember) -> Result<DecidedEdit, ServiceError>,
    ) -> Result<PendingDecision, ServiceError> {
        let memory = Arc::new(self.reserve_for_decision(key).await?);
        let write = self.admit_write(options)?;
        let edit = build_edit(&write.host().member)?;
        let submitted = submit(
            write.host(),
            write.snapshot(),
            key,
            edit,
            options.conditions.clone(),
            options.timeout,
            Arc::clone(&memory),
        )
        .await?;
        Ok(PendingDecision { key: key.clone(), write, submitted, memory })
    }

    /// Reserves memory for the stored entry, which a decision holds while it waits for other members. A small write can have a
    /// large entry. Call this before the admission, which starts the write's timeout.
    async fn reserve_for_decision(&self, key: &Key) -> Result<MemoryPermit, ServiceError> {
        Box::pin(self.abort_on_disk_hang(self.replica_for_read()?.reserve_for_entry(key))).await
    }

    /// Returns `None` if this node must check the conditions by itself.
    pub(super) async fn finish_decision(
        &self,
        pending: PendingDecision,
    ) -> Result<Option<Decided>, ServiceError> {
        let PendingDecision { key, write, submitted, memory: _memory } = pending;
        let (result, copies) = match submitted.outcome().await {
            Ok(outcome) => outcome,
            Err(DecisionError::NoVoters) => return Ok(None),
            Err(DecisionError::OutcomeUnknown) => return Err(ServiceError::OutcomeUnknown),
            Err(DecisionError::NoMajority) => return Err(write.host().member.undecided_error()),
        };
        let host = Arc::clone(write.host());
        let shortfall = if result.is_changed() {
            write.replicate_decided(&key, &result.after, copies).await?
        } else {
            Shortfall::default()
        };
        Ok(Some(Decided { host, result, shortfall }))
    }

    /// Waits until the store has every conditional write to `key` that any earlier request has seen. Returns the level of the
    /// read that must follow.
    pub(super) async fn settle_for_read(
        &self,
        key: &Key,
        timeout: Option<Duration>,
    ) -> Result<HowMany, ServiceError> {
        let snapshot = self.member_for_access(AccessKind::Read)?.snapshot;
        let host = self.write_host(Recorder::default())?;
        if !needs_votes(HowMany::Linearizable, &host.member.status.borrow()) {
            return Ok(HowMany::Quorum);
        }
        // The protocol thread blocks if the disk hangs.
        if let Some(reason) = self.node_state.watchdog.hang_reason() {
            return Err(ServiceError::NotReady { reason });
        }
        match submit(
            &host,
            snapshot,
            key,
            DecidedEdit::read(),
            Preconditions::default(),
            timeout,
            Arc::default(),
        )
        .await?
        .outcome()
        .await
        {
            Ok(_) => Ok(HowMany::ONE),
            Err(DecisionError::NoVoters) => Ok(HowMany::Quorum),
            Err(DecisionError::NoMajority | DecisionError::OutcomeUnknown) => {
                Err(host.member.undecided_error())
            }
        }
    }
}

/// The protocol holds `memory` until it has finished, even if the client has gone.
async fn submit(
    WriteHost { member, recorder, .. }: &WriteHost,
    snapshot: ServingSnapshot,
    key: &Key,
    edit: DecidedEdit,
    conditions: Preconditions,
    timeout: Option<Duration>,
    memory: Arc<MemoryPermit>,
) -> Result<SubmittedRequest, ServiceError> {
    let deadline = Instant::now() + timeout.unwrap_or_else(|| response_timeout(DEFAULT_TIMEOUT));
    let permit = timeout_at(deadline, member.decisions.acquire())
        .await
        .ok()
        .flatten()
        .ok_or(ServiceError::Overloaded)?;
    let quotas = member.replica.blocking_limiter.run(|| member.quotas.current(&member.replica.store)).await;
    let quotas = quotas.map_err(|error| member.handle_write_error(&error))?;
    let snapshot = snapshot.for_decision(&member.status.borrow());
    let request =
        Arc::new(DecidedRequest::new(key.clone(), edit, conditions, member.limits, snapshot, quotas));
    let (outcome_tx, outcome) = oneshot::channel();
    // The protocol thread records the change, so the history has it in order, and also if the client has gone.
    let respond = {
        let request = Arc::clone(&request);
        let recorder = recorder.clone();
        let key = key.clone();
        move |response| {
            let outcome = to_outcome(response, &request);
            if let Ok((result, _)) = &outcome
                && result.is_changed()
            {
                recorder.record(&key, recorder.observe(&key, &result.before), &result.after);
            }
            drop((permit, memory, request));
            let _ = outcome_tx.send(outcome);
        }
    };
    member.decisions.push(DecisionRequest {
        reply: member.pending_requests.register(respond).ok_or(ServiceError::Overloaded)?,
        key: key.clone(),
        change: request,
        incarnation: member.incarnation,
        timeout: deadline.saturating_duration_since(Instant::now()),
    });
    Ok(SubmittedRequest { outcome, deadline })
}

fn to_outcome(response: CoreResponse, request: &DecidedRequest) -> Outcome {
    let CoreResponse::Decision(decision) = response else { return Err(DecisionError::OutcomeUnknown) };
    let Decision { attempt, copies } = decision?;
    let result = request.take_results().into_iter().find(|result| result.attempt.number == attempt);
    Ok((result.ok_or(DecisionError::OutcomeUnknown)?, copies))
}

impl ActiveMember {
    /// Returns the error of a request that was not decided and has stored nothing.
    fn undecided_error(&self) -> ServiceError {
        match self.replica.store.stop_reason() {
            Some(reason) => ServiceError::NotReady { reason: format!("its store has stopped: {reason}") },
            None => ServiceError::Undecided,
        }
    }
}
