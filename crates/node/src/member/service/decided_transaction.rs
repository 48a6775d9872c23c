//! Executes a transaction with operations that a majority decides.
//!
//! All steps on a key that has such an operation form one decision, so they are atomic on that key across the cluster. The
//! other steps follow as a local transaction. The parts are not atomic with each other, so once one has taken effect, the
//! failure of another becomes the result of its steps.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use futures_util::FutureExt;
use futures_util::future::join_all;
use model::{Dot, Key, Operation, Outcome};
use requests::decided::{DecidedEdit, DecidedEffect};
use service::{
    OutcomeCollector, PendingTransaction, ServiceError, Shortfall, Step, TransactionError,
    TransactionRequest, WriteOptions,
};

use super::MemberService;
use super::decided_writes::unexpected_outcome;
use super::decision::Decided;
use super::edit::rejection_error;
use super::update::record_removals;
use crate::replica::errors::operation_error;

/// The protocol thread applies the steps of a decided key, so there may be only this many in a transaction.
const DECIDED_STEPS_MAX: usize = 1_024;

type StepResult = Result<Outcome, ServiceError>;

/// Returns the keys that have an operation which a majority decides.
pub(super) fn decided_keys(steps: &[Step]) -> BTreeSet<&Key> {
    let is_decided = |step: &&Step| matches!(step, Step::Apply(_, operation) if operation.is_decided);
    steps.iter().filter(is_decided).flat_map(Step::keys).collect()
}

/// The results of the decided keys.
#[derive(Default)]
struct DecidedPart<'k> {
    results: BTreeMap<&'k Key, VecDeque<StepResult>>,
    writes: Vec<(Key, Dot)>,
    shortfall: Shortfall,
}

/// Passes the results of the local steps on to `inner`, with those of the decided steps in their places.
struct Interleaver<'a> {
    inner: &'a mut dyn OutcomeCollector,
    /// One item for each step, which is `None` for a local one.
    decided: Vec<Option<StepResult>>,
    next: usize,
}

impl Interleaver<'_> {
    /// Passes on the decided results up to the next local step.
    fn collect_decided(&mut self) -> bool {
        while let Some(Some(result)) = self.decided.get(self.next) {
            self.next += 1;
            if !self.inner.collect(result.clone()) {
                return false;
            }
        }
        true
    }
}

impl OutcomeCollector for Interleaver<'_> {
    fn collect(&mut self, result: StepResult) -> bool {
        let is_accepted = self.collect_decided() && self.inner.collect(result);
        self.next += 1;
        is_accepted && self.collect_decided()
    }

    fn restart(&mut self) {
        self.next = 0;
        self.inner.restart();
    }
}

impl MemberService {
    /// Returns `None` if this node must run the whole transaction by itself.
    pub(super) async fn decide_transaction(
        &self,
        request: &TransactionRequest<'_>,
        options: &WriteOptions,
        decided_keys: &BTreeSet<&Key>,
        collector: &mut dyn OutcomeCollector,
    ) -> Result<Option<PendingTransaction>, TransactionError> {
        let mut operations: BTreeMap<&Key, Vec<Operation>> = BTreeMap::new();
        let mut local_steps = Vec::new();
        for step in request.steps {
            match step {
                _ if !step.keys().any(|key| decided_keys.contains(key)) => local_steps.push(step.clone()),
                Step::Apply(key, operation) => operations.entry(key).or_default().push(operation.clone()),
                // The front end refuses this with a better message.
                Step::Rename { .. } => return Err(TransactionError::Declined),
            }
            if let Step::Apply(key, operation) = step {
                self.check_space_for_operation(key, operation)?;
            }
        }
        if request.steps.len() - local_steps.len() > DECIDED_STEPS_MAX {
            return Err(TransactionError::TooLarge);
        }
        let decision = self.await_decision(self.decide_keys(operations, options));
        let Some(DecidedPart { mut results, writes, shortfall }) = decision.await? else { return Ok(None) };
        let decided =
            request.steps.iter().map(|step| step.keys().find_map(|key| results.get_mut(key)?.pop_front()));
        let mut collector = Interleaver { inner: collector, decided: decided.collect(), next: 0 };
        let local = TransactionRequest { steps: &local_steps, ..request.clone() };
        let mut pending = match self.run_local_part(local, &mut collector).await {
            Some(pending) => pending,
            // The decided part may have taken effect, but its results cannot be sent.
            None => return Err(ServiceError::OutcomeUnknown.into()),
        };
        pending.writes.extend(writes);
        let shortfall = self.record_shortfall(shortfall);
        let local_acknowledgement = pending.acknowledgement.take();
        let acknowledgement = async move {
            let Some(acknowledgement) = local_acknowledgement else { return Ok(shortfall) };
            Ok(shortfall.and(acknowledgement.await?))
        };
        Ok(Some(PendingTransaction { acknowledgement: Some(acknowledgement.boxed()), ..pending }))
    }

    /// Returns `None` if the collector has declined the results.
    async fn run_local_part(
        &self,
        request: TransactionRequest<'_>,
        collector: &mut Interleaver<'_>,
    ) -> Option<PendingTransaction> {
        let step_count = request.steps.len();
        if step_count == 0 {
            return collector.collect_decided().then(PendingTransaction::default);
        }
        let error = match self.start_local_transaction(request.clone(), &request.keys(), collector).await {
            Ok(pending) => return Some(pending),
            Err(TransactionError::Service(error)) => error,
            Err(TransactionError::TooLarge | TransactionError::Declined) => ServiceError::Overloaded,
        };
        collector.restart();
        (0..step_count).all(|_| collector.collect(Err(error.clone()))).then(PendingTransaction::default)
    }

    /// Fails as a whole only if no key has been decided.
    async fn decide_keys<'k>(
        &self,
        operations: BTreeMap<&'k Key, Vec<Operation>>,
        options: &WriteOptions,
    ) -> Result<Option<DecidedPart<'k>>, ServiceError> {
        let decide = |(key, operations): (&'k Key, Vec<Operation>)| async move {
            let pending =
                self.start_decision(key, options, |_| Ok(DecidedEdit::Operations(operations.clone()))).await;
            let decided = async { self.finish_decision(pending?).await }.await;
            (key, operations, decided)
        };
        let finished = join_all(Vec::from_iter(operations.into_iter().map(decide))).await;
        if finished.iter().all(|(.., decided)| matches!(decided, Ok(None))) {
            return Ok(None);
        }
        let errors: Vec<&ServiceError> =
            finished.iter().filter_map(|(.., decided)| decided.as_ref().err()).collect();
        if let [first, ..] = errors[..]
            && errors.len() == finished.len()
            && errors.iter().all(|error| *error == first)
        {
            return Err(first.clone());
        }
        let mut part = DecidedPart::default();
        for (key, operations, decided) in finished {
            let decided = decided.and_then(|decided| decided.ok_or(ServiceError::Undecided));
            let results = decided.and_then(|decided| part.record(key, &operations, decided));
            part.results
                .insert(key, results.unwrap_or_else(|error| vec![Err(error); operations.len()].into()));
        }
        Ok(Some(part))
    }
}

impl DecidedPart<'_> {
    /// Returns the result of each operation on `key`.
    fn record(
        &mut self,
        key: &Key,
        operations: &[Operation],
        decided: Decided,
    ) -> Result<VecDeque<StepResult>, ServiceError> {
        let is_changed = decided.result.is_changed();
        let Decided { host, result, shortfall } = decided;
        let effect = result.effect.map_err(|rejection| rejection_error(&host.member, key, rejection))?;
        let DecidedEffect::Operations(outcomes) = effect else { return Err(unexpected_outcome()) };
        for (operation, outcome) in operations.iter().zip(&outcomes) {
            if let Ok(outcome) = outcome {
                record_removals(
                    &host.member,
                    &host.recorder,
                    key,
                    operation,
                    outcome.number,
                    &result.after,
                    is_changed,
                );
            }
        }
        self.writes.extend(host.member.last_write(&result.after).map(|dot| (key.clone(), dot)));
        self.shortfall = self.shortfall.and(shortfall);
        Ok(outcomes.into_iter().map(|outcome| outcome.map_err(operation_error)).collect())
    }
}
