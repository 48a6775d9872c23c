//! Applies the requests that a majority decides. The core runs the rounds, and calls a [`DecidedRequest`] for each attempt.

use std::fmt;
use std::sync::Arc;

use gossip::clock::ReservationRequired;
use gossip::core::{Attempt, Change, Env, Status};
use gossip::decisions::PROPOSAL_BYTES_MAX;
use model::{Action, ClientContext, Entry, HowMany, Key, Operation, Outcome, Preconditions};
use parking_lot::Mutex;

use crate::coordinator::{Visibility, WriteLimitError, WriteLimits};
use crate::import::ImportOptions;
use crate::operations::{self, EntryEditor, OperationError};
use crate::quotas::{QuotaReservation, QuotaTable, QuotaTransaction};
use crate::{PlainWriteEffect, ServingSnapshot, WriteOp, WriteRejection};

/// Returns whether the conditions of a write with the level `w` need the votes of other members.
pub fn needs_votes(w: HowMany, status: &Status) -> bool {
    w != HowMany::ONE && !status.decisions.is_sole_voter
}

/// What a request does to its key if the preconditions hold.
#[derive(Clone, Debug)]
pub enum DecidedEdit {
    Plain(WriteOp, Option<ClientContext>),
    /// The operations run in order. One that fails does not stop the others.
    Operations(Vec<Operation>),
    /// See [`EntryEditor::import_if_absent`]. The effect is an empty list of operations.
    ImportIfAbsent(Arc<Entry>, ImportOptions),
}

impl DecidedEdit {
    /// Returns the edit of a linearizable read.
    pub fn read() -> Self {
        Self::Operations(Vec::new())
    }
}

/// What a [`DecidedEdit`] has done.
#[derive(Debug)]
pub enum DecidedEffect {
    Plain(PlainWriteEffect),
    Operations(Vec<Result<Outcome, OperationError>>),
}

/// The result of one attempt.
#[derive(Debug)]
pub struct AttemptResult {
    pub attempt: Attempt,
    pub before: Entry,
    /// It equals `before` after a rejection.
    pub after: Entry,
    /// The rejection is never [`WriteRejection::NeedsReservation`].
    pub effect: Result<DecidedEffect, WriteRejection>,
}

impl AttemptResult {
    pub fn is_changed(&self) -> bool {
        self.after.context() != self.before.context()
    }
}

/// A conditional write or a linearizable read, with the node state that was captured when it was admitted.
pub struct DecidedRequest {
    key: Key,
    edit: DecidedEdit,
    conditions: Preconditions,
    limits: WriteLimits,
    snapshot: ServingSnapshot,
    quotas: Arc<QuotaTable>,
    results: Mutex<Vec<AttemptResult>>,
    /// The growth of the last attempt, which no tally shows until it is stored.
    reservation: Mutex<Option<QuotaReservation>>,
}

impl fmt::Debug for DecidedRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} if {:?}", self.edit, self.conditions)
    }
}

impl DecidedRequest {
    pub fn new(
        key: Key,
        edit: DecidedEdit,
        conditions: Preconditions,
        limits: WriteLimits,
        snapshot: ServingSnapshot,
        quotas: Arc<QuotaTable>,
    ) -> Self {
        Self {
            key,
            edit,
            conditions,
            limits,
            snapshot,
            quotas,
            results: Mutex::default(),
            reservation: Mutex::default(),
        }
    }

    pub fn edit(&self) -> &DecidedEdit {
        &self.edit
    }

    /// Removes and returns the results of the attempts so far. A [`gossip::core::Decision`] names the one that counts.
    pub fn take_results(&self) -> Vec<AttemptResult> {
        std::mem::take(&mut self.results.lock())
    }

    fn visibility(&self, env: Env<'_>) -> Visibility {
        let horizon = env.store.gc_bounds().horizon;
        let now_ms = env.clock.read_expiry_clock(horizon, env.now, self.limits.rules).now_ms;
        Visibility { now_ms, adoption: self.limits.rules.ttl_adoption() }
    }

    fn run(
        &self,
        entry: Entry,
        editor: &EntryEditor<'_>,
    ) -> Result<(Option<Entry>, DecidedEffect), WriteRejection> {
        let editor = EntryEditor { spared_dots: &editor.unmatched_dots(&self.conditions, &entry), ..*editor };
        let mut entry = editor.require(&self.conditions, entry)?;
        let (edited, effect) = match &self.edit {
            DecidedEdit::Plain(op, client_context) => {
                let (edited, effect) = editor.apply_plain(entry, op, client_context.as_ref())?;
                (edited, DecidedEffect::Plain(effect))
            }
            DecidedEdit::ImportIfAbsent(earlier, options) => {
                (editor.import_if_absent(entry, earlier, *options)?, DecidedEffect::Operations(Vec::new()))
            }
            DecidedEdit::Operations(operations) => {
                let context_before = entry.context().clone();
                let outcomes = operations.iter().map(|operation| match operation.is_write() {
                    true => match editor.try_apply(&mut entry, operation)? {
                        // As in a local transaction, a limit refuses all operations, so that no earlier one loses data.
                        Err(OperationError::LimitExceeded(error)) if operations.len() > 1 => {
                            Err(WriteRejection::LimitExceeded(error))
                        }
                        outcome => Ok(outcome),
                    },
                    false => Ok(operations::read(&entry, operation, editor.visibility())),
                });
                let effect = DecidedEffect::Operations(outcomes.collect::<Result<_, _>>()?);
                (if *entry.context() == context_before { None } else { Some(entry) }, effect)
            }
        };
        let bytes = edited.as_ref().map_or(0, Entry::estimated_size);
        if bytes > PROPOSAL_BYTES_MAX {
            return Err(WriteRejection::LimitExceeded(WriteLimitError::TooLargeToDecide));
        }
        Ok((edited, effect))
    }
}

impl Change for DecidedRequest {
    fn may_change(&self, entry: &Entry, env: Env<'_>) -> bool {
        let visibility = self.visibility(env);
        let values = visibility.values(entry);
        let may_change = |operation: &Operation| match operation.action {
            Action::Read => false,
            Action::Delete if !entry.is_live() => false,
            _ => operation.condition.is_met_by(values.last(), visibility.now_ms),
        };
        self.conditions.are_met_by(&values)
            && match &self.edit {
                DecidedEdit::Plain(..) => true,
                DecidedEdit::ImportIfAbsent(..) => values.is_empty(),
                DecidedEdit::Operations(operations) => operations.iter().any(may_change),
            }
    }

    fn needs_space(&self) -> bool {
        match &self.edit {
            DecidedEdit::Plain(op, _) => !matches!(op, WriteOp::Delete),
            DecidedEdit::ImportIfAbsent(..) => true,
            DecidedEdit::Operations(operations) => {
                operations.iter().any(|operation| !matches!(operation.action, Action::Read | Action::Delete))
            }
        }
    }

    fn apply(&self, entry: &mut Entry, attempt: Attempt, env: Env<'_>) -> Result<bool, ReservationRequired> {
        let mut reservation = self.reservation.lock();
        *reservation = None;
        let (now_ms, horizon) = (self.visibility(env).now_ms, env.store.gc_bounds().horizon);
        let quotas = QuotaTransaction::new(Arc::clone(&self.quotas), &self.limits, now_ms, horizon);
        let editor = EntryEditor {
            limits: &self.limits,
            snapshot: ServingSnapshot { is_sole_voter: false, ..self.snapshot },
            incarnation: attempt.writer,
            clock: env.clock,
            wall_ms: env.now.wall_ms,
            now_ms,
            horizon,
            quotas: quotas.check_for(&self.key),
            spared_dots: &[],
        };
        let before = entry.clone();
        let effect = match self.run(before.clone(), &editor) {
            Ok((edited, effect)) => {
                if let Some(edited) = edited {
                    *entry = edited;
                    *reservation = Some(quotas.into_reservation());
                }
                Ok(effect)
            }
            Err(WriteRejection::NeedsReservation(required)) => return Err(required),
            Err(rejection) => Err(rejection),
        };
        let result = AttemptResult { attempt, before, after: entry.clone(), effect };
        let is_changed = result.is_changed();
        let mut results = self.results.lock();
        results.retain(|earlier| earlier.attempt.number >= attempt.oldest_open);
        results.push(result);
        Ok(is_changed)
    }
}
