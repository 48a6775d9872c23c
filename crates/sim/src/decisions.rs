//! Simulates the requests that a majority decides. This mirrors `crates/node/src/member/service/decision.rs`.
//!
//! The core applies a request once for each *attempt*. The simulator collects the attempts after every event of the core,
//! and `checks::decisions` follows them into the stores.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use gossip::core::{Decision, DecisionError, DecisionRequest, Event, ReplyId};
use model::{
    ClientContext, ClusterId, Dot, Hlc, HowMany, Key, Operation, Preconditions, Sibling, context_token,
};
use requests::decided::{AttemptResult, DecidedEdit, DecidedEffect, DecidedRequest, needs_votes};
use requests::pipeline::Terms;
use requests::{AccessKind, WriteOp, serving_snapshot};

use crate::checks::{DecidedAttempt, MembersAndLosses, ReadExpectation};
use crate::client::{
    Condition, OpRequest, OpResult, ReceivedContextToken, RequestOptions, no_member_running,
    request_conditions, request_timeout,
};
use crate::host::HostId;
use crate::typed::{TypedEdit, TypedOp};
use crate::world::{SimEvent, World};
use crate::writes::{Write, reported_copies};

/// A request that a majority decides. Its options may add a [`Condition`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecidedOp {
    /// A read with `r=linearizable`.
    Read,
    /// Writes a number, with an optional TTL.
    Put(u64, Option<Duration>),
    /// Deletes the key.
    Delete,
    /// Writes to a counter, hash or set, or updates a TTL.
    Typed(TypedOp),
}

/// What the client of a decided request is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Response {
    /// The request has taken effect with this last dot.
    Written(Dot),
    /// The request was a read, or its condition has failed.
    Unchanged,
    Failed(DecisionError),
}

/// A request that the core has not answered yet.
pub(crate) struct PendingDecision {
    pub(crate) cluster: ClusterId,
    pub(crate) key: Key,
    op: DecidedOp,
    request: Arc<DecidedRequest>,
    /// Unset for a read.
    write: Option<Write>,
    level: HowMany,
    conditions: Preconditions,
    context_token: Option<(ReceivedContextToken, ClientContext)>,
    /// The position that the key's `TypedHistory` has reserved, if the request is an increment.
    increment: Option<usize>,
    pub(crate) attempts: BTreeMap<u64, Rc<DecidedAttempt>>,
    /// The number of the key's decided writes that had taken effect when the request started.
    pub(crate) earlier_write_count: usize,
    /// The writes that a majority had confirmed by then.
    pub(crate) expectation: ReadExpectation,
    pub(crate) start_state: Option<MembersAndLosses>,
}

/// The decided requests of one incarnation.
#[derive(Default)]
pub(crate) struct MemberDecisions {
    pub(crate) pending: BTreeMap<ReplyId, PendingDecision>,
    /// The requests that the core receives together in its next [`Event::Decide`].
    queue: Vec<DecisionRequest>,
}

impl World {
    /// Executes a decided request. A client with [`Condition::IfMatch`] and no context token first reads the key from its
    /// host. If it knows no value, it sends `If-None-Match: *` instead.
    pub(crate) fn decide(&mut self, request: OpRequest<'_>, op: DecidedOp) -> Result<ReplyId, Box<OpResult>> {
        let OpRequest { host, key, .. } = request;
        let mut options = request.options.unwrap_or(RequestOptions::new(HowMany::Default));
        let mut context_token = request.context_token.cloned();
        if let Some(Condition::IfMatch { .. }) = options.condition {
            if context_token.is_none()
                && let OpResult::Read(_, token) = self.get(host, key, /* all_siblings */ true)
            {
                context_token = token;
            }
            if context_token.as_ref().is_none_or(|token| token.etags.is_empty()) {
                context_token = None;
                options.condition = Some(Condition::IfNoneMatch);
            }
        }
        self.stats.requests += 1;
        if let Some(reason) = self.refusal_reason(host, /* is_write */ op != DecidedOp::Read) {
            return Err(Box::new(OpResult::Refused(reason)));
        }
        let request = OpRequest { host, key, context_token: context_token.as_ref(), options: Some(options) };
        let pending = self.admit_decision(request, op)?;
        self.last_reply_id += 1;
        let reply = ReplyId(self.last_reply_id);
        let epoch = self.epoch_of(host);
        let member = self.hosts.get_mut(&host).and_then(|h| h.member_mut()).ok_or_else(no_member_running)?;
        if member.decisions.queue.is_empty() {
            self.event_queue.push(self.now, SimEvent::DecisionsQueued { host, epoch });
        }
        member.decisions.queue.push(DecisionRequest {
            reply,
            key: key.clone(),
            change: pending.request.clone(),
            incarnation: member.incarnation,
            timeout: options.timeout,
        });
        member.decisions.pending.insert(reply, pending);
        Ok(reply)
    }

    fn admit_decision(
        &mut self,
        request: OpRequest<'_>,
        op: DecidedOp,
    ) -> Result<PendingDecision, Box<OpResult>> {
        let OpRequest { host, key, options, .. } = request;
        let level = options.map_or(HowMany::Default, |options| options.quorum);
        let mut write = None;
        if op != DecidedOp::Read {
            let terms = Terms { level, skips_read: false, timeout: request_timeout(options), trace: None };
            let admitted = Write::admit(self.write_host(host).ok_or_else(no_member_running)?, terms);
            write = Some(admitted.map_err(|error| OpResult::Refused(error.to_string()))?);
        }
        let member = self.hosts.get(&host).and_then(|h| h.member()).ok_or_else(no_member_running)?;
        let status = member.status.as_ref().ok_or_else(no_member_running)?;
        if !needs_votes(HowMany::Default, status) {
            // The requests of the other modes cover that check.
            return Err(Box::new(OpResult::Refused("a sole member checks conditions by itself".into())));
        }
        let access_kind = if op == DecidedOp::Read { AccessKind::Read } else { AccessKind::Write };
        let snapshot =
            serving_snapshot(status, access_kind, self.limits.rules).ok_or_else(no_member_running)?;
        let snapshot = snapshot.for_decision(status);
        let majority = HowMany::Quorum.of(status.members.len());
        let quotas =
            member.quotas.current(&member.store).map_err(|error| OpResult::Refused(error.to_string()))?;
        let cluster = member.cluster;
        let mut context_token = None;
        if let (DecidedOp::Put(..) | DecidedOp::Delete, Some(token)) = (op, request.sent_context_token()) {
            let context = context_token::verify(&member.context_token_key, &cluster, key, &token.encoded)
                .map_err(|error| OpResult::Refused(error.to_string()))?;
            context_token = Some((token.clone(), context));
        }
        let client_context = context_token.as_ref().map(|(_, context)| context.clone());
        let mut increment = None;
        let edit = match op {
            DecidedOp::Read => DecidedEdit::read(),
            DecidedOp::Put(number, ttl) => {
                let value = number.to_string().into();
                let put = WriteOp::Put { value, content_type: None, ttl, add_as_sibling: false };
                DecidedEdit::Plain(put, client_context)
            }
            DecidedOp::Delete => DecidedEdit::Plain(WriteOp::Delete, client_context),
            DecidedOp::Typed(op) => {
                let edit = self.typed_edit(cluster, key, op)?;
                if let TypedOp::Increment(_) = op {
                    let history = self.ledger.typed_histories.entry((cluster, key.clone())).or_default();
                    increment = Some(history.reserve_increment());
                }
                match edit {
                    TypedEdit::Plain(write_op) => DecidedEdit::Plain(write_op, None),
                    TypedEdit::Action(action) => {
                        DecidedEdit::Operations(vec![Operation::from(action).decided()])
                    }
                }
            }
        };
        let conditions = request_conditions(request);
        let decided =
            DecidedRequest::new(key.clone(), edit, conditions.clone(), self.limits, snapshot, quotas);
        Ok(PendingDecision {
            cluster,
            key: key.clone(),
            op,
            request: Arc::new(decided),
            write,
            level,
            conditions,
            context_token,
            increment,
            attempts: BTreeMap::new(),
            earlier_write_count: self.record_decided_request(cluster, key),
            expectation: self.read_expectation(host, key, majority),
            start_state: self.capture_members_and_losses(host),
        })
    }

    pub(crate) fn submit_queued_decisions(&mut self, host: HostId) {
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
        let requests = std::mem::take(&mut member.decisions.queue);
        self.handle_core_event(host, Event::Decide(requests));
    }

    /// Records the attempts that the host's core has made during its last event.
    pub(crate) fn collect_attempts(&mut self, host: HostId) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        let mut results = Vec::new();
        for (reply, pending) in &member.decisions.pending {
            results.extend(pending.request.take_results().into_iter().map(|result| (*reply, result)));
        }
        // The clock has issued the dots in this order, and a request sees those before it in its proposal.
        results.sort_by_key(|(_, result)| (last_dot(result).is_none(), last_dot(result)));
        for (reply, result) in results {
            let number = result.attempt.number;
            let Some(attempt) = self.describe_attempt(host, reply, result).map(Rc::new) else { continue };
            self.record_attempt(&attempt);
            let member = self.hosts.get_mut(&host).and_then(|h| h.member_mut());
            if let Some(pending) = member.and_then(|member| member.decisions.pending.get_mut(&reply)) {
                pending.attempts.insert(number, attempt);
            }
        }
    }

    fn describe_attempt(
        &self,
        host: HostId,
        reply: ReplyId,
        result: AttemptResult,
    ) -> Option<DecidedAttempt> {
        let member = self.hosts.get(&host)?.member()?;
        let pending = member.decisions.pending.get(&reply)?;
        let (cluster, key) = (pending.cluster, &pending.key);
        let dot = last_dot(&result);
        let AttemptResult { attempt, before, after, effect } = result;
        let replaced_dots = match &pending.context_token {
            Some((token, context)) => {
                let mut dots = token.returned_dots.clone();
                dots.extend(self.unread_dots_replaced_by_context(
                    host,
                    (cluster, key),
                    &before,
                    Some(context),
                ));
                dots
            }
            None => self.dots_replaced_without_token(host, &before, &pending.conditions),
        };
        let number = match effect {
            Ok(DecidedEffect::Operations(outcomes)) => {
                outcomes.into_iter().flatten().next().map(|one| one.number)
            }
            _ => None,
        };
        let history = self.ledger.decided_histories.get(&(cluster, key.clone()))?;
        Some(DecidedAttempt {
            reply,
            host,
            node: member.node,
            cluster,
            key: key.clone(),
            op: pending.op,
            increment: pending.increment,
            fence: attempt.fence,
            dot,
            number,
            now: Hlc::end_of_millisecond(self.expiry_now_ms(host)),
            replaced_dots,
            seen_count: history.count_reflected_writes(&before, member.core.meta().stability.watermark),
            open_predecessors: history.open_attempts_in(&before),
            before,
            after,
        })
    }

    /// Completes the decided request `reply`.
    pub(crate) fn handle_decision(
        &mut self,
        host: HostId,
        reply: ReplyId,
        result: Result<Decision, DecisionError>,
    ) {
        let member = self.hosts.get_mut(&host).and_then(|h| h.member_mut());
        let Some(pending) = member.and_then(|member| member.decisions.pending.remove(&reply)) else { return };
        self.check_decision(host, reply, &pending, result);
        let PendingDecision { key, write: Some(write), level, mut attempts, start_state, .. } = pending
        else {
            return;
        };
        let Ok(Decision { attempt, copies }) = result else { return };
        let Some(attempt) = attempts.remove(&attempt) else { return };
        let Some(dot) = attempt.dot else { return };
        let is_exempt = self
            .ledger
            .decided_histories
            .get(&(attempt.cluster, key.clone()))
            .is_none_or(|history| history.exemption.is_some());
        let write_host = Arc::clone(write.host());
        self.queue_write_task(host, async move {
            let result = write.replicate_decided(&key, &attempt.after, copies).await;
            write_host.post(move |world| {
                // The core may have started the copies with any membership since the request.
                if !is_exempt
                    && world.capture_members_and_losses(host) == start_state
                    && let Some(copies) = reported_copies(&result)
                    && let Some(expectation) =
                        world.replication_expectation(host, dot, level, world.ledger.data_loss_count)
                {
                    world.check_reported_replica_count(host, &key, &expectation, copies);
                }
            });
        });
    }
}

/// Returns the last dot of an attempt that has changed its entry.
fn last_dot(result: &AttemptResult) -> Option<Dot> {
    result.after.context().latest_dot_of(result.attempt.writer).filter(|_| result.is_changed())
}

/// Returns the dots that an entry names, as opposed to those that it only covers.
pub(crate) fn named_dots(entry: &model::Entry) -> BTreeSet<Dot> {
    entry.context().latest_writes().chain(entry.siblings().iter().map(Sibling::dot)).collect()
}
