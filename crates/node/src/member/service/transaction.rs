//! Executes a client's transaction: all of its steps under one hold of the store's write lock, or none of them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use model::{Action, Key, NewTtl, Operation, Outcome};
use requests::operations::OperationError;
use requests::transaction::Transaction;
use service::{
    OutcomeCollector, PendingTransaction, Step, TransactionError, TransactionRequest, WriteOptions,
};
use storage::{Seq, StoreError, UpdateError, UpdateOutcome};

use super::decided_transaction::decided_keys;
use super::edit::{reserve_clock, with_coordinator};
use super::update::record_removals;
use super::{MemberService, ServingMember};
use crate::replica::errors::operation_error;
use crate::replica::transaction::{self, TransactionMemory};

/// A transaction whose steps take longer is refused, because all other writes and the protocol wait for it.
const LOCK_TIME_MAX: Duration = Duration::from_secs(2);
/// This many steps run however long they take, so that a stall of the machine refuses no ordinary transaction.
const UNTIMED_STEPS_MAX: usize = 128;

/// The reason why an attempt has stored nothing.
enum Rejection {
    Operation(OperationError),
    Transaction(TransactionError),
}

impl From<OperationError> for Rejection {
    fn from(error: OperationError) -> Self {
        Self::Operation(error)
    }
}

fn reject(error: impl Into<TransactionError>) -> UpdateError<Rejection> {
    UpdateError::Rejected(Rejection::Transaction(error.into()))
}

/// The successful writes of an attempt, each with the number of its outcome.
type AppliedOperations<'k> = Vec<(&'k Key, Cow<'k, Operation>, i64)>;
type StepResult = Result<Result<Outcome, OperationError>, UpdateError<Rejection>>;

/// A transaction that the store has accepted.
struct Committed<'k> {
    updates: BTreeMap<&'k Key, UpdateOutcome>,
    seq: Seq,
}

impl MemberService {
    pub async fn start_transaction(
        &self,
        request: TransactionRequest<'_>,
        keys: &BTreeSet<&Key>,
        collector: &mut dyn OutcomeCollector,
    ) -> Result<PendingTransaction, TransactionError> {
        let decided_keys = decided_keys(request.steps);
        if !decided_keys.is_empty() {
            let options = WriteOptions {
                author: request.author.clone(),
                w: request.w,
                timeout: Some(request.decision_timeout),
                ..WriteOptions::default()
            };
            if self.needs_votes(&options)
                && let Some(pending) =
                    Box::pin(self.decide_transaction(&request, &options, &decided_keys, collector)).await?
            {
                return Ok(pending);
            }
        }
        self.start_local_transaction(request, keys, collector).await
    }

    /// Like [`Self::start_transaction`], but this node's entries determine all outcomes.
    pub(super) async fn start_local_transaction(
        &self,
        request: TransactionRequest<'_>,
        keys: &BTreeSet<&Key>,
        collector: &mut dyn OutcomeCollector,
    ) -> Result<PendingTransaction, TransactionError> {
        if !request.is_write() {
            let _timer = self.node_state.latency.start_timer();
            return transaction::read(&self.member_for_read()?.replica, request.steps, keys, collector).await;
        }
        let options = WriteOptions { author: request.author, w: request.w, ..WriteOptions::default() };
        let write = self
            .abort_on_disk_hang(self.read_and_admit(&options, Vec::from_iter(keys.iter().copied())))
            .await?;
        for step in request.steps {
            if let Step::Apply(key, operation) = step {
                self.check_space_for_operation(key, operation)?;
            }
        }
        let commit = self.commit(&write.serving, request.steps, keys, collector);
        let Committed { updates, seq } = self.abort_on_disk_hang(commit.map(Ok)).await??;
        let member = &write.serving.member;
        let writes = updates
            .iter()
            .filter_map(|(&key, updated)| Some((key.clone(), member.last_write(&updated.entry)?)))
            .collect();
        if !write.is_local_only() {
            let mut write = write.for_many_keys();
            updates.into_iter().for_each(|(key, updated)| write.record_within_budget(key.clone(), updated));
            write.depend_on(seq);
            return Ok(PendingTransaction { writes, acknowledgement: Some(self.acknowledge_all(write)) });
        }
        let changed_keys = updates.iter().filter(|(_, updated)| updated.changed).map(|(&key, _)| key.clone());
        member.written_keys.push(Vec::from_iter(changed_keys));
        let acknowledgement = (!write.is_acknowledgeable()).then(|| {
            let service = self.clone();
            async move { service.abort_on_disk_hang(write.acknowledge_locally(seq)).await }.boxed()
        });
        Ok(PendingTransaction { writes, acknowledgement })
    }

    /// Repeats the transaction until it has the memory and the timestamps that it needs.
    async fn commit<'k>(
        &self,
        serving: &ServingMember,
        steps: &'k [Step],
        keys: &BTreeSet<&'k Key>,
        collector: &mut dyn OutcomeCollector,
    ) -> Result<Committed<'k>, TransactionError> {
        let member = &serving.member;
        let mut memory = TransactionMemory::new(&member.replica, keys.len());
        loop {
            member.wait_for_write_capacity().await;
            let attempt = || self.try_commit(serving, steps, keys, &mut memory, collector);
            match member.replica.blocking_limiter.run_write(attempt).await {
                Ok(committed) => return Ok(committed),
                Err(UpdateError::Store(StoreError::MemoryRefused { .. })) => memory.wait_to_restart().await?,
                Err(UpdateError::Store(error)) => return Err(member.handle_write_error(&error).into()),
                Err(UpdateError::Rejected(Rejection::Operation(OperationError::NeedsReservation(
                    required,
                )))) => {
                    memory.restart();
                    reserve_clock(member, required).await?;
                }
                Err(UpdateError::Rejected(Rejection::Operation(error))) => {
                    return Err(operation_error(error).into());
                }
                Err(UpdateError::Rejected(Rejection::Transaction(error))) => return Err(error),
            }
            collector.restart();
        }
    }

    /// Stores the transaction, and records its changes.
    fn try_commit<'k>(
        &self,
        serving: &ServingMember,
        steps: &'k [Step],
        keys: &BTreeSet<&'k Key>,
        memory: &mut TransactionMemory<'_>,
        collector: &mut dyn OutcomeCollector,
    ) -> Result<Committed<'k>, UpdateError<Rejection>> {
        let ServingMember { member, recorder, .. } = serving;
        let mut applied = AppliedOperations::new();
        let (replaced, updates) = with_coordinator(serving, |coordinator| {
            coordinator.transact(keys, &mut |bytes| memory.try_add(bytes), |transaction| {
                let started_at = Instant::now();
                for (index, step) in steps.iter().enumerate() {
                    if index >= UNTIMED_STEPS_MAX && started_at.elapsed() > LOCK_TIME_MAX {
                        return Err(reject(TransactionError::TooLarge));
                    }
                    let result = match step {
                        Step::Apply(key, operation) => {
                            apply(transaction, key, Cow::Borrowed(operation), &mut applied)
                        }
                        Step::Rename { from, to } => self.rename(transaction, from, to, &mut applied),
                    };
                    if !collector.collect(result?.map_err(operation_error)) {
                        return Err(reject(TransactionError::Declined));
                    }
                }
                let replaced =
                    transaction.replaced_entries().map(|(key, stored)| recorder.observe(key, stored));
                Ok(Vec::from_iter(replaced))
            })
        })?;
        // Both are in the order of the keys.
        for ((key, updated), replaced) in updates.iter().zip(replaced) {
            recorder.record(key, replaced, &updated.entry);
        }
        for (key, operation, number) in applied {
            if let Some(updated) = updates.get(key) {
                record_removals(serving, key, &operation, number, &updated.entry, updated.changed);
            }
        }
        // A transaction that wrote nothing may still have read writes that are not durable yet.
        Ok(Committed { updates, seq: member.replica.store.last_assigned_seq() })
    }

    fn rename<'k>(
        &self,
        transaction: &mut Transaction<'_, '_, 'k>,
        from: &'k Key,
        to: &'k Key,
        applied: &mut AppliedOperations<'k>,
    ) -> StepResult {
        let source = transaction.apply::<Rejection>(from, &Action::Read.into())?;
        let Ok(Outcome { previous: Some(value), previous_ttl, .. }) = source else { return Ok(source) };
        if from == to {
            return Ok(Ok(Outcome { number: 1, ..Outcome::default() }));
        }
        let ttl = previous_ttl.map_or(NewTtl::None, |ttl| NewTtl::After(ttl.max(Duration::from_millis(1))));
        let copy = Operation::from(Action::Replace { contents: value.contents, ttl });
        self.check_space_for_operation(to, &copy).map_err(reject)?;
        if let Err(error) = apply(transaction, to, Cow::Owned(copy), applied)? {
            return Ok(Err(error));
        }
        apply(transaction, from, Cow::Owned(Action::Delete.into()), applied)
    }
}

fn apply<'k>(
    transaction: &mut Transaction<'_, '_, 'k>,
    key: &'k Key,
    operation: Cow<'k, Operation>,
    applied: &mut AppliedOperations<'k>,
) -> StepResult {
    let result = transaction.apply::<Rejection>(key, &operation)?;
    if let Ok(outcome) = &result
        && operation.is_write()
    {
        applied.push((key, operation, outcome.number));
    }
    Ok(result)
}
