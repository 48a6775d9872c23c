//! Executes the puts, deletes and updates that a majority decides, whether they come alone, in a batch or in a pipeline.

use requests::WriteOp;
use requests::decided::{DecidedEdit, DecidedEffect};
use service::{
    BatchOperation, BatchOutcome, DeleteRequest, DeleteResponse, KeyState, PutRequest, PutResponse,
    ServiceError, Shortfall, UpdateRequest, UpdateResponse, WriteOptions,
};

use super::MemberService;
use super::decision::{Decided, PendingDecision};
use super::edit::rejection_error;
use super::update::record_removals;
use super::write_group::{record_delete, to_put_op};
use super::write_host::WriteHost;
use crate::replica::errors::operation_error;

/// One request has at most this many writes in flight.
const CONCURRENT_WRITES_MAX: usize = 512;

type WriteResult = Result<(BatchOutcome, Shortfall), ServiceError>;

/// Returns whether an operation is one that a majority decides, unless its level is local.
pub(super) fn is_conditional(operation: &BatchOperation) -> bool {
    match operation {
        BatchOperation::Put(request) => !request.options.conditions.is_empty(),
        BatchOperation::Delete(request) => !request.options.conditions.is_empty(),
        BatchOperation::Update(request) => request.is_conditional(),
        BatchOperation::Get(..) => false,
    }
}

pub(super) fn options_of(operation: &mut BatchOperation) -> Option<&mut WriteOptions> {
    match operation {
        BatchOperation::Put(request) => Some(&mut request.options),
        BatchOperation::Delete(request) => Some(&mut request.options),
        BatchOperation::Update(request) => Some(&mut request.options),
        BatchOperation::Get(..) => None,
    }
}

pub(super) fn unexpected_outcome() -> ServiceError {
    ServiceError::Internal { reason: "a write has the outcome of another kind".into() }
}

/// Decides the conditional writes of one batch or pipeline.
pub(super) struct DecidedWrites<'a> {
    service: &'a MemberService,
    /// The options of all writes, apart from their conditions.
    options: &'a WriteOptions,
    /// The error with which the later writes fail at once after one has timed out, so that their timeouts do not add up.
    failure: Option<ServiceError>,
    pub shortfall: Shortfall,
}

impl<'a> DecidedWrites<'a> {
    pub fn new(service: &'a MemberService, options: &'a WriteOptions) -> Self {
        Self { service, options, failure: None, shortfall: Shortfall::default() }
    }

    /// Decides consecutive writes together. Those of one key take effect in order.
    pub async fn run(&mut self, operations: Vec<BatchOperation>) -> Vec<Result<BatchOutcome, ServiceError>> {
        let mut outcomes = Vec::with_capacity(operations.len());
        let mut operations = operations.into_iter().peekable();
        while operations.peek().is_some() {
            for (operation, pending) in self.start_some(&mut operations).await {
                outcomes.push(self.finish(operation, pending).await);
            }
        }
        outcomes
    }

    /// Starts the next writes, as far as their entries can be held together.
    async fn start_some(
        &self,
        operations: &mut impl Iterator<Item = BatchOperation>,
    ) -> Vec<(BatchOperation, Result<PendingDecision, ServiceError>)> {
        let mut started = Vec::new();
        for mut operation in operations.take(CONCURRENT_WRITES_MAX) {
            if let Some(options) = options_of(&mut operation) {
                *options = WriteOptions {
                    conditions: std::mem::take(&mut options.conditions),
                    ..self.options.clone()
                };
            }
            let pending = match &self.failure {
                Some(error) => Err(error.clone()),
                None => self.service.start_decided_write(&operation).await,
            };
            let is_last = pending
                .as_ref()
                .map_or_else(|error| *error == ServiceError::Overloaded, PendingDecision::is_large);
            started.push((operation, pending));
            if is_last {
                break;
            }
        }
        started
    }

    async fn finish(
        &mut self,
        operation: BatchOperation,
        pending: Result<PendingDecision, ServiceError>,
    ) -> Result<BatchOutcome, ServiceError> {
        let result = async { self.service.finish_decided_write(operation, pending?).await }.await;
        match &result {
            Ok((_, shortfall)) => self.shortfall = self.shortfall.and(*shortfall),
            Err(ServiceError::Undecided | ServiceError::OutcomeUnknown) => {
                self.failure = Some(ServiceError::Undecided)
            }
            Err(ServiceError::Overloaded) => self.failure = Some(ServiceError::Overloaded),
            Err(_) => {}
        }
        result.map(|(outcome, _)| outcome)
    }
}

impl MemberService {
    /// Decides a single write.
    pub(super) async fn decide_write(&self, operation: BatchOperation) -> WriteResult {
        // This future is large, so boxing it keeps the future of a plain write small.
        let decision = Box::pin(async {
            let pending = self.start_decided_write(&operation).await?;
            self.finish_decided_write(operation, pending).await
        });
        let (outcome, shortfall) = self.await_decision(decision).await?;
        Ok((outcome, self.record_shortfall(shortfall)))
    }

    async fn start_decided_write(&self, operation: &BatchOperation) -> Result<PendingDecision, ServiceError> {
        let (key, op, context_token, options) = match operation {
            BatchOperation::Put(request) => {
                self.check_space_for_put(request)?;
                (&request.key, to_put_op(request.clone()), &request.context, &request.options)
            }
            BatchOperation::Delete(request) => {
                (&request.key, WriteOp::Delete, &request.context, &request.options)
            }
            BatchOperation::Update(request) => {
                self.check_space_for_operation(&request.key, &request.operation)?;
                let edit = DecidedEdit::Operations(vec![request.operation.clone()]);
                return self.start_decision(&request.key, &request.options, |_| Ok(edit)).await;
            }
            BatchOperation::Get(..) => return Err(unexpected_outcome()),
        };
        self.start_decision(key, options, |member| {
            let decode = |text: &String| member.replica.decode_context_token(key, text);
            Ok(DecidedEdit::Plain(op, context_token.as_ref().map(decode).transpose()?))
        })
        .await
    }

    async fn finish_decided_write(&self, operation: BatchOperation, pending: PendingDecision) -> WriteResult {
        match self.finish_decision(pending).await? {
            Some(decided) => to_response(&operation, decided),
            // Its shortfall is counted twice, which happens only while the members change.
            None => Box::pin(self.write_directly(operation)).await,
        }
    }
}

fn to_response(operation: &BatchOperation, decided: Decided) -> WriteResult {
    let fence = decided.fence();
    let is_changed = decided.result.is_changed();
    let Decided { host, result, shortfall } = decided;
    let WriteHost { member, recorder, .. } = &*host;
    let entry = &result.after;
    let outcome = match (operation, result.effect) {
        (
            BatchOperation::Put(PutRequest { key, .. })
            | BatchOperation::Delete(DeleteRequest { key, .. })
            | BatchOperation::Update(UpdateRequest { key, .. }),
            Err(rejection),
        ) => return Err(rejection_error(member, key, rejection)),
        (BatchOperation::Put(request), Ok(DecidedEffect::Plain(effect))) => BatchOutcome::Put(PutResponse {
            fence,
            ..member.build_put_response(&request.key, effect.created, entry)
        }),
        (BatchOperation::Delete(request), Ok(DecidedEffect::Plain(effect))) => {
            record_delete(recorder, &request.key, &WriteOp::Delete, effect);
            BatchOutcome::Delete(DeleteResponse {
                fence,
                ..member.build_delete_response(&request.key, entry)
            })
        }
        (BatchOperation::Update(request), Ok(DecidedEffect::Operations(mut outcomes))) => {
            let outcome = outcomes.pop().ok_or_else(unexpected_outcome)?.map_err(operation_error);
            if let Ok(outcome) = &outcome {
                record_removals(
                    member,
                    recorder,
                    &request.key,
                    &request.operation,
                    outcome.number,
                    entry,
                    is_changed,
                );
            }
            BatchOutcome::Update(UpdateResponse {
                outcome,
                key_state: KeyState { fence, ..member.describe_key(request, entry) },
            })
        }
        _ => return Err(unexpected_outcome()),
    };
    Ok((outcome, shortfall))
}
