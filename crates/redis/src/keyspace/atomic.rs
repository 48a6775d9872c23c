//! Runs commands on any keys as one transaction of the node.

use model::{Action, Outcome};
use service::{OutcomeCollector, Service, ServiceError, Step, TransactionError};

use super::Keyspace;
use crate::commands::{AtomicCommand, Combine, ToReply};
use crate::error::{CommandError, TRANSACTIONS_UPGRADE_STEP};
use crate::output::Output;
use crate::reply::Reply;

/// A step and its reply need several times the memory of their key in the request.
const STEP_OVERHEAD_BYTES: usize = size_of::<(Step, ToReply, Reply)>();
/// Steps that are too large for one transaction continue in parts that are this many times smaller.
const PART_DIVISOR: usize = 16;

/// Builds the replies while the transaction runs. It declines the transaction if one cannot be sent, because the client
/// would otherwise lose a value that a later step deletes.
struct ReplyCollector<'a> {
    converters: &'a [ToReply],
    output: &'a mut Output,
    /// The reply to each step so far, and the number of its outcome if it has one.
    replies: Vec<(Reply, Option<i64>)>,
    /// The number of steps that earlier transactions have run.
    finished_count: usize,
    refusal: Option<CommandError>,
}

impl OutcomeCollector for ReplyCollector<'_> {
    fn collect(&mut self, result: Result<Outcome, ServiceError>) -> bool {
        let Some(to_reply) = self.converters.get(self.replies.len()) else { return false };
        let number = result.as_ref().ok().map(|outcome| outcome.number);
        match self.output.admit(result.map(to_reply).map_err(CommandError::from).into()) {
            Ok(reply) => self.replies.push((reply, number)),
            Err(error) => self.refusal = Some(error),
        }
        self.refusal.is_none()
    }

    fn restart(&mut self) {
        for (reply, _) in self.replies.drain(self.finished_count..) {
            self.output.withdraw(&reply);
        }
    }
}

impl<S: Service> Keyspace<'_, S> {
    /// Returns the reply to each command. After an error, none of them has changed anything, unless the error says otherwise.
    pub(super) async fn run_atomically(
        &mut self,
        commands: Vec<AtomicCommand>,
    ) -> Result<Vec<Reply>, CommandError> {
        let shapes = Vec::from_iter(commands.iter().map(|command| (command.steps.len(), command.combine)));
        let step_count: usize = shapes.iter().map(|(step_count, _)| step_count).sum();
        let _memory = self.charge_request(step_count * STEP_OVERHEAD_BYTES)?;
        let (steps, converters): (Vec<_>, Vec<_>) =
            commands.into_iter().flat_map(|command| command.steps).unzip();
        if let Some(forwarding) =
            self.forwarding.as_mut().filter(|forwarding| forwarding.has_overdue_writes())
        {
            let deadline = self.output.retry_guard.deadline();
            for key in steps.iter().flat_map(Step::keys) {
                forwarding.check_readable(key, deadline).await?;
            }
        }
        let replies = self.run_steps(&steps, &converters).await?;
        for (step, (_, number)) in steps.iter().zip(&replies) {
            if let Some(number) = number.filter(|_| !step.is_write()) {
                self.server.options.metrics.record_read(number == 1);
            }
        }
        let mut replies = replies.into_iter().map(|(reply, _)| reply);
        Ok(shapes
            .into_iter()
            .map(|(step_count, combine)| {
                to_command_reply(replies.by_ref().take(step_count).collect(), combine)
            })
            .collect())
    }

    /// Libraries read or clear a cache with one command for all of its keys, so steps that only read or only delete are never
    /// too large. They run in as many transactions as they need.
    async fn run_steps(
        &mut self,
        steps: &[Step],
        converters: &[ToReply],
    ) -> Result<Vec<(Reply, Option<i64>)>, CommandError> {
        let timeout = self.output.retry_guard.decision_timeout();
        let mut collector = ReplyCollector {
            converters,
            output: self.output,
            replies: Vec::new(),
            finished_count: 0,
            refusal: None,
        };
        let (mut remaining, mut part_len_max) = (steps, steps.len());
        while !remaining.is_empty() {
            let (part, rest) = remaining.split_at(part_len_max.min(remaining.len()));
            let pending = match self
                .server
                .service
                .start_transaction(self.access, self.w, timeout, part, &mut collector)
                .await
            {
                Ok(pending) => pending,
                Err(TransactionError::TooLarge) if part.len() > 1 && can_split(steps) => {
                    collector.restart();
                    part_len_max = part.len().div_ceil(PART_DIVISOR);
                    continue;
                }
                Err(TransactionError::TooLarge) => return Err(too_large()),
                Err(TransactionError::Declined) => {
                    return Err(collector.refusal.unwrap_or_else(CommandError::overloaded));
                }
                Err(TransactionError::Service(error)) => return Err(error.into()),
            };
            collector.output.hold_for(pending.acknowledgement);
            if let Some(report) = &mut self.write_report {
                pending.writes.into_iter().for_each(|(key, dot)| report.record_write(key, dot));
            }
            collector.finished_count = collector.replies.len();
            remaining = rest;
        }
        Ok(collector.replies)
    }
}

/// The steps of `MSET` or `DEL` can fail separately if their transaction has a decided key. The reply must not hide that.
fn to_command_reply(replies: Vec<Reply>, combine: Combine) -> Reply {
    match replies.iter().find(|reply| matches!(reply, Reply::Error(_))) {
        Some(error) => error.clone(),
        None => combine(replies),
    }
}

fn can_split(steps: &[Step]) -> bool {
    steps.iter().all(is_plain_delete) || !steps.iter().any(Step::is_write)
}

fn is_plain_delete(step: &Step) -> bool {
    matches!(step, Step::Apply(_, operation) if operation.action == Action::Delete && !operation.returns_previous && !operation.is_decided)
}

fn too_large() -> CommandError {
    CommandError::refused(format!(
        "these commands or their keys are too many or too large for one atomic step, and nothing was stored; send fewer at a time, or use a \
         pipeline without MULTI ({TRANSACTIONS_UPGRADE_STEP})"
    ))
}
