//! Keeps a client from repeating a write that may have been stored.
//!
//! Libraries send a whole pipeline again if it gets no reply in time, or if one of its replies is `LOADING`. That is
//! harmless unless the pipeline has an *unrepeatable* write, such as `INCR`. A pipeline consists of the commands that
//! arrive without a pause, and runs in *steps*: a step is a write, a transaction, or a group of writes that wait together.
//!
//! - From the first unrepeatable write on, each step has a deadline, and no reply is `LOADING`.
//! - After a slow step or a `LOADING`, the client may be repeating the pipeline already, so no unrepeatable write starts.
//!   Other writes still run, because a bulk load or a shared connection may not pause for a long time.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use model::{Action, HowMany, Operation};
use tokio::time::{Instant, timeout_at};

use crate::DecisionTimeout;
use crate::error::{CommandError, ErrorPrefix};
use crate::reply::Reply;

/// Returns whether a second run of the operation would change the result, or contradict the first.
pub(crate) fn is_unrepeatable(operation: &Operation) -> bool {
    operation.is_write() && (operation.is_decided || matches!(operation.action, Action::Increment { .. }))
}

/// Returns `None` if `future` has not completed by the deadline.
pub(crate) async fn until<F: Future>(deadline: Option<Instant>, future: Pin<&mut F>) -> Option<F::Output> {
    match deadline {
        Some(deadline) => timeout_at(deadline, future).await.ok(),
        None => Some(future.await),
    }
}

/// Returns the error of a step that has missed its deadline.
pub(crate) fn overdue() -> CommandError {
    CommandError::outcome_unknown(
        "this command has not been confirmed in time; it takes effect once, possibly much later, or never; do not \
         simply repeat it",
    )
}

/// The state of a connection's current pipeline.
pub(crate) struct RetryGuard {
    node_timeout: Arc<DecisionTimeout>,
    /// The node's timeout at the start of the latest step.
    timeout: Duration,
    /// Whether an unrepeatable write may have been stored.
    has_unrepeatable_write: bool,
    /// The consistency level of the step with an unrepeatable write whose replies come next, if there is one.
    unrepeatable_step: Option<HowMany>,
    step_started_at: Instant,
    /// Since when the client has waited for the replies that have not been sent.
    unsent_since: Option<Instant>,
    has_late_replies: bool,
    /// The error for the steps with an unrepeatable write, once they may no longer start.
    refusal: Option<CommandError>,
}

impl RetryGuard {
    pub fn new(node_timeout: Arc<DecisionTimeout>) -> Self {
        Self {
            timeout: node_timeout.get(),
            node_timeout,
            has_unrepeatable_write: false,
            unrepeatable_step: None,
            step_started_at: Instant::now(),
            unsent_since: None,
            has_late_replies: false,
            refusal: None,
        }
    }

    pub fn has_unrepeatable_write(&self) -> bool {
        self.has_unrepeatable_write
    }

    /// Returns the time that a majority has for the decisions of the current step.
    pub fn decision_timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns whether such a write would be refused. It then needs a step of its own, or other writes would fail with it.
    pub fn refuses(&self, is_unrepeatable: bool) -> bool {
        is_unrepeatable && self.refusal.is_some()
    }

    /// Returns the step's deadline, or the error with which it must not start.
    pub fn begin_step(&mut self, is_unrepeatable: bool, w: HowMany) -> Result<Option<Instant>, CommandError> {
        (self.timeout, self.step_started_at) = (self.node_timeout.get(), Instant::now());
        if !is_unrepeatable && !self.has_unrepeatable_write {
            return Ok(None);
        }
        self.record_wait(self.unsent_since.unwrap_or(self.step_started_at));
        if is_unrepeatable {
            if let Some(error) = &self.refusal {
                return Err(error.clone());
            }
            self.unrepeatable_step = Some(w);
        }
        Ok(Some(self.step_deadline()))
    }

    pub fn end_step(&mut self) {
        self.record_wait(self.step_started_at);
    }

    /// Records that the client has waited from `started_at` until now.
    pub fn record_wait(&mut self, started_at: Instant) {
        let now = Instant::now();
        if now - started_at >= self.timeout {
            self.refusal = Some(CommandError::unavailable(
                "an earlier command of this pipeline has taken too long, so nothing was stored for this one",
            ));
        }
        self.has_late_replies = now - *self.unsent_since.get_or_insert(started_at) >= self.timeout / 4;
    }

    /// Returns whether the replies so far should be sent, so that the client sees progress.
    pub fn has_late_replies(&self) -> bool {
        self.has_late_replies
    }

    /// The margin lets a decision end with its own error, which may say that nothing was stored.
    fn step_deadline(&self) -> Instant {
        self.unsent_since.unwrap_or(self.step_started_at) + self.timeout + self.timeout / 8
    }

    /// Returns the deadline for a wait that follows the last step, such as that for its acknowledgement.
    pub fn deadline(&self) -> Option<Instant> {
        self.has_unrepeatable_write.then(|| self.step_deadline().max(Instant::now() + self.timeout / 16))
    }

    /// Notes the replies to the latest commands. Call this before [`Self::replace`].
    pub fn record_replies(&mut self, replies: &[Reply]) {
        let Some(w) = self.unrepeatable_step.take() else { return };
        let may_be_stored = |reply: &Reply| !matches!(reply, Reply::Error(error) if !error.may_be_stored());
        self.has_unrepeatable_write |= replies.iter().any(may_be_stored);
        if w != HowMany::ONE && !replies.iter().any(|reply| matches!(reply, Reply::Error(_))) {
            self.node_timeout.record(self.step_started_at.elapsed());
        }
    }

    /// Returns the reply to send in place of one that would make the client repeat an unrepeatable write.
    pub fn replace(&mut self, reply: &Reply) -> Option<Reply> {
        match reply {
            Reply::Error(error) if is_loading(reply) && self.has_unrepeatable_write => {
                Some(Reply::Error(CommandError { prefix: ErrorPrefix::Unavailable, ..error.clone() }))
            }
            Reply::Error(error) if is_loading(reply) => {
                self.refusal = Some(error.clone());
                None
            }
            Reply::Array(items) if items.iter().any(is_loading) => {
                let items = items.iter().map(|item| self.replace(item).unwrap_or_else(|| item.clone()));
                Some(Reply::Array(items.collect()))
            }
            _ => None,
        }
    }

    pub fn record_release(&mut self) {
        (self.unsent_since, self.has_late_replies) = (None, false);
    }

    pub fn end_pipeline(&mut self) {
        (self.has_unrepeatable_write, self.refusal) = (false, None);
    }
}

fn is_loading(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(CommandError { prefix: ErrorPrefix::Loading, .. }))
}
