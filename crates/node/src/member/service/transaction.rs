//! Executes a client's transaction: all of its steps under one hold of the store's write lock, or none of them.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use model::{Action, Key, NewTtl, Operation, Outcome};
use requests::WriteCoordinator;
use requests::operations::OperationError;
use requests::transaction::Transaction;
use service::{
    OutcomeCollector, PendingTransaction, Step, TransactionError, TransactionRequest, WriteOptions,
};
use storage::{Seq, StoreError, UpdateError, UpdateOutcome};

use super::MemberService;
use super::decided_transaction::decided_keys;
use super::update::record_removals;
use super::write_host::{Write, WriteHost, time_requests};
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
struct Committed {
    updates: Vec<(Key, UpdateOutcome)>,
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
        let read = self.admit_write(&options)?.read(Vec::from_iter(keys.iter().copied()));
        let mut write = self.abort_on_disk_hang(read).await?;
        if !write.needs_replicas() {
            time_requests(&mut write, 1);
        }
        for step in request.steps {
            if let Step::Apply(key, operation) = step {
                self.check_space_for_operation(key, operation)?;
            }
        }
        let commit = self.commit(&write, request.steps, keys, collector);
        let Committed { updates, seq } = self.abort_on_disk_hang(commit.map(Ok)).await??;
        let member = &write.host().member;
        let writes = updates
            .iter()
            .filter_map(|(key, updated)| Some((key.clone(), member.last_write(&updated.entry)?)))
            .collect();
        updates.into_iter().for_each(|(key, updated)| write.record(key, updated, 0));
        write.depend_on(seq);
        Ok(PendingTransaction { writes, acknowledgement: self.acknowledge(write.replicate()) })
    }

    /// Repeats the transaction until it has the memory and the timestamps that it needs.
    async fn commit<'k>(
        &self,
        write: &Write,
        steps: &'k [Step],
        keys: &BTreeSet<&'k Key>,
        collector: &mut dyn OutcomeCollector,
    ) -> Result<Committed, TransactionError> {
        let host = write.host();
        let mut memory = TransactionMemory::new(&host.member.replica, keys.len());
        loop {
            let attempt = write.change(|coordinator| {
                match self.try_commit(host, coordinator, steps, keys, &mut memory, collector) {
                    Err(UpdateError::Rejected(Rejection::Operation(OperationError::NeedsReservation(
                        required,
                    )))) => {
                        memory.restart();
                        collector.restart();
                        Err(required)
                    }
                    result => Ok(result),
                }
            });
            match attempt.await? {
                Ok(committed) => return Ok(committed),
                Err(UpdateError::Store(StoreError::MemoryRefused { .. })) => memory.wait_to_restart().await?,
                Err(UpdateError::Store(error)) => return Err(host.member.handle_write_error(&error).into()),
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
        WriteHost { member, recorder, .. }: &WriteHost,
        coordinator: &WriteCoordinator<'_>,
        steps: &'k [Step],
        keys: &BTreeSet<&'k Key>,
        memory: &mut TransactionMemory<'_>,
        collector: &mut dyn OutcomeCollector,
    ) -> Result<Committed, UpdateError<Rejection>> {
        let mut applied = AppliedOperations::new();
        let (replaced, updates) =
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
            })?;
        // Both are in the order of the keys.
        for ((key, updated), replaced) in updates.iter().zip(replaced) {
            recorder.record(key, replaced, &updated.entry);
        }
        for (key, operation, number) in applied {
            if let Some(updated) = updates.get(key) {
                record_removals(member, recorder, key, &operation, number, &updated.entry, updated.changed);
            }
        }
        let updates = updates.into_iter().map(|(key, updated)| (key.clone(), updated)).collect();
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
