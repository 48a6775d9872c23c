//! Passes the direct writes of simulated clients through the [pipeline], as the node's front ends do, and
//! checks each step against the ledger.
//!
//! The check `shown` verifies that a write acts on all that a majority had confirmed before it started.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gossip::quorum::QuorumError;
use gossip::rules::{Rule, Rules};
use model::{Dot, Entry, HowMany, Key, Operation, context_token};
use requests::import::{ImportOptions, import_entry};
use requests::operations::{EntryEditor, OperationError};
use requests::pipeline::{
    self, Arrival, Edit, Edited, Host, QUEUED_BYTES_MAX, Request, Terms, read_level, write_group,
};
use requests::plain_write::{PlainWrite, needs_read};
use requests::{WriteOp, WriteRejection};
use service::{ServiceError, Shortfall};
use storage::{Seq, UpdateOutcome};

use crate::checks::{QuotaObservation, ReadExpectation, ReplicationExpectation};
use crate::client::{
    OpKind, OpRequest, OpResult, ReceivedContextToken, RequestOptions, no_member_running, request_conditions,
    request_timeout,
};
use crate::host::{HostId, Waiter};
use crate::typed::{TypedEdit, TypedOp};
use crate::world::{SimEvent, World};
use crate::write_host::WriteHost;

pub(crate) type Write = pipeline::Write<WriteHost>;

/// What a client asks of one key.
pub(crate) enum Change {
    Plain(WriteOp),
    Typed(TypedOp),
    /// Imports an entry from another cluster's export.
    Import(Entry),
}

/// A [`Change`] that the pipeline can apply.
enum PreparedChange {
    Plain(PlainWrite),
    Operation(Operation),
    Import(Entry),
}

/// What a change has found and done.
struct Effect {
    before: Entry,
    /// That of a put or a delete.
    dot: Option<Dot>,
}

impl PreparedChange {
    fn apply(&self, before: Entry, editor: &EntryEditor<'_>) -> Edit<Effect> {
        let mut entry = before.clone();
        match self {
            Self::Plain(plain) => {
                let (entry, effect) = plain.apply(entry, editor)?;
                Ok((entry, Effect { before, dot: Some(effect.dot) }))
            }
            Self::Operation(operation) => {
                // An operation that fails leaves the entry unchanged.
                let _outcome = editor.try_apply(&mut entry, operation)?;
                Ok((Some(entry), Effect { before, dot: None }))
            }
            Self::Import(exported) => {
                match import_entry(&entry, exported, ImportOptions::default(), editor) {
                    Err(OperationError::NeedsReservation(required)) => {
                        Err(WriteRejection::NeedsReservation(required))
                    }
                    result => {
                        Ok((result.ok().and_then(|imported| imported.entry), Effect { before, dot: None }))
                    }
                }
            }
        }
    }

    fn value_bytes(&self) -> usize {
        if let Self::Plain(plain) = self { plain.value_bytes() } else { 0 }
    }
}

/// A change that the store has accepted.
#[derive(Debug)]
pub(crate) struct AppliedChange {
    key: Key,
    write_id: u64,
    /// `None` for a change that needed no dot.
    dot: Option<Dot>,
    seq: Seq,
    value: Option<Bytes>,
    /// Unset for a local write.
    replication_level: Option<HowMany>,
    /// How many data losses the ledger had recorded at the time of the change.
    data_loss_count: u64,
    /// What the checks need in order to verify that as many disks have the write as the response claims.
    expectation: RefCell<Option<ReplicationExpectation>>,
    /// The context token that the client receives if the write succeeds.
    context_token: Option<ReceivedContextToken>,
}

/// A client's request, from its arrival until its response.
pub(crate) struct ClientWrite(Rc<RequestState>);

struct RequestState {
    write_host: Arc<WriteHost>,
    is_queued: bool,
    arrived_at: Duration,
    /// The operation of a plan's request, which the check `quota` follows.
    kind: Option<OpKind>,
    changes: Vec<(Key, Change)>,
    context_token: Option<ReceivedContextToken>,
    options: Option<RequestOptions>,
    /// For each key that is read, the writes that its entry must have afterwards.
    expectations: Vec<(Key, ReadExpectation)>,
    applied: RefCell<Vec<Rc<AppliedChange>>>,
    /// The result of the last change.
    result: RefCell<OpResult>,
}

impl RequestState {
    fn request<'a>(&'a self, key: &'a Key) -> OpRequest<'a> {
        OpRequest {
            host: self.write_host.id,
            key,
            context_token: self.context_token.as_ref(),
            options: self.options,
        }
    }
}

type PreparedRequest = (Vec<PreparedChange>, Option<QuotaObservation>);

impl ClientWrite {
    async fn apply_changes(&self, write: &mut Write) {
        let state = &self.0;
        let host = &state.write_host;
        let _ledger_lock = host.ledger_lock.lock().await;
        let has_read = write.needs_replicas() && !write.shortfall().lacks_read;
        let shared = Rc::clone(state);
        let Some((changes, quotas)) = host.call(move |world| world.prepare_changes(&shared, has_read)).await
        else {
            return;
        };
        let changes = Rc::new(changes);
        let items = Vec::from_iter(state.changes.iter().map(|(key, _)| key).zip(changes.iter()));
        let level = if write.needs_replicas() { state.options.map(|options| options.quorum) } else { None };
        let mut start = 0;
        while let Some(remaining @ [_, ..]) = items.get(start..) {
            let results =
                match write.edit(remaining, |_, change, stored, editor| change.apply(stored, editor)).await {
                    Ok(results) => results,
                    Err(error) => {
                        state.result.replace(OpResult::Refused(error.to_string()));
                        break;
                    }
                };
            for ((key, change), result) in remaining.iter().zip(&results) {
                if let Ok((_, updated)) = result {
                    write.record((*key).clone(), updated.clone(), change.value_bytes());
                }
            }
            let first = start;
            start += results.len();
            let shared = Rc::clone(state);
            let changes = Rc::clone(&changes);
            host.call(move |world| world.record_changes(&shared, &changes, (first..).zip(results), level))
                .await;
        }
        if let Some(before) = quotas {
            host.call(|world| world.check_quotas(before)).await;
        }
    }

    /// Runs the request as a write of its own, whose keys each get their result.
    async fn run_alone(self, terms: Terms) {
        let read = async {
            Write::admit(Arc::clone(&self.0.write_host), terms)?.read(self.keys_to_read().collect()).await
        };
        let mut write = match read.await {
            Ok(write) => write,
            Err(error) => return self.finish(Err(error)),
        };
        self.apply_changes(&mut write).await;
        let mut copies = write.replicate();
        match copies.wait().await {
            Ok(()) => self.respond(|key| copies.result_of([key].into_iter())),
            Err(error) => self.finish(Err(error)),
        }
    }

    fn respond(&self, result_of: impl Fn(&Key) -> Result<Shortfall, ServiceError>) {
        let state = Rc::clone(&self.0);
        let results = Vec::from_iter(state.changes.iter().map(|(key, _)| (key.clone(), result_of(key))));
        self.0.write_host.post(move |world| world.complete_request(&state, results));
    }
}

impl Request<WriteHost> for ClientWrite {
    fn keys(&self) -> impl Iterator<Item = &Key> {
        self.0.changes.iter().map(|(key, _)| key)
    }

    fn keys_to_read(&self) -> impl Iterator<Item = &Key> {
        self.0.expectations.iter().map(|(key, _)| key)
    }

    async fn apply(requests: &mut Vec<Self>, write: &mut Write) {
        for request in requests {
            request.apply_changes(write).await;
        }
    }

    fn finish(self, result: Result<Shortfall, ServiceError>) {
        self.respond(|_| result.clone());
    }
}

impl World {
    /// Starts a request. One with a `kind` is part of a plan, and has the default behaviour. Any other neither reads first nor
    /// waits for company, so it is applied before this returns.
    pub(crate) fn start_write(
        &mut self,
        request: OpRequest<'_>,
        kind: Option<OpKind>,
        changes: Vec<(Key, Change)>,
    ) -> OpResult {
        let OpRequest { host, options, .. } = request;
        self.stats.requests += 1;
        if let Some(reason) = self.refusal_reason(host, /* is_write */ true) {
            return OpResult::Refused(reason);
        }
        let Some(write_host) = self.write_host(host) else { return no_member_running() };
        let level = options.map_or(HowMany::ONE, |options| options.quorum);
        let terms =
            Terms { level, skips_read: kind.is_none(), timeout: request_timeout(options), trace: None };
        let member_count = write_host.with_status(|status| status.members.len());
        let needs_others = !terms.skips_read && level != HowMany::ONE && member_count > 1;
        let promised_count = read_level(level, member_count, Rules::default()).of(member_count);
        let mut expectations = Vec::new();
        let mut bytes = 0;
        for (key, change) in &changes {
            if let Change::Plain(WriteOp::Put { value, .. }) = change {
                bytes += value.len();
            }
            let has_context = matches!(change, Change::Plain(_)) && request.sent_context_token().is_some();
            if needs_others && needs_read(has_context, /* adds_sibling */ false) {
                expectations.push((key.clone(), self.read_expectation(host, key, promised_count)));
            }
        }
        let state = Rc::new(RequestState {
            write_host: Arc::clone(&write_host),
            is_queued: needs_others && changes.len() == 1 && bytes <= QUEUED_BYTES_MAX,
            arrived_at: write_host.now(),
            kind,
            changes,
            context_token: request.context_token.cloned(),
            options,
            expectations,
            applied: RefCell::default(),
            result: RefCell::new(OpResult::Pending),
        });
        let write = ClientWrite(Rc::clone(&state));
        if !state.is_queued {
            self.queue_write_task(host, write.run_alone(terms));
            self.run_woken_tasks();
        } else if let Some(member) = self.hosts.get_mut(&host).and_then(|host| host.member_mut()) {
            member.writes.has_queued_requests = true;
            if member.writes.queue.push(terms, write, bytes, write_host.now()) != Arrival::Other {
                self.event_queue.push(self.now, SimEvent::WritesQueued { host, epoch: self.epoch_of(host) });
            }
        }
        state.result.borrow().clone()
    }

    pub(crate) fn start_queued_writes(&mut self, host: HostId) {
        let Some(write_host) = self.write_host(host) else { return };
        let Some(member) = self.hosts.get_mut(&host).and_then(|host| host.member_mut()) else { return };
        if !member.writes.has_queued_requests {
            return;
        }
        match member.writes.queue.take(write_host.now()) {
            Ok(groups) => {
                member.writes.has_queued_requests = false;
                for group in groups {
                    self.queue_write_task(host, write_group(Arc::clone(&write_host), group));
                }
            }
            Err(due_at) => {
                let at = member.started_at + due_at;
                self.event_queue.push(at, SimEvent::WritesQueued { host, epoch: self.epoch_of(host) });
            }
        }
    }

    /// Checks the reads. Returns `None` if the request is refused.
    fn prepare_changes(&mut self, state: &RequestState, has_read: bool) -> Option<PreparedRequest> {
        let host = state.write_host.id;
        for (key, expectation) in &state.expectations {
            if has_read && let Ok(entry) = state.write_host.store().get(key) {
                self.check_quorum_read(host, key, expectation, entry.as_ref());
            }
        }
        let (first_key, _) = state.changes.first()?;
        let quotas = state.kind.and_then(|kind| self.observe_quotas(host, kind, first_key));
        let changes =
            state.changes.iter().map(|(key, change)| self.prepare_change(state.request(key), change));
        match changes.collect() {
            Ok(changes) => Some((changes, quotas)),
            Err(refusal) => {
                state.result.replace(*refusal);
                None
            }
        }
    }

    fn prepare_change(
        &mut self,
        request: OpRequest<'_>,
        change: &Change,
    ) -> Result<PreparedChange, Box<OpResult>> {
        let OpRequest { host, key, .. } = request;
        let member = self.hosts.get(&host).and_then(|h| h.member()).ok_or_else(no_member_running)?;
        let cluster = member.cluster;
        #[cfg(test)]
        crate::cases::Case::FloorAheadOfClock.mark_if(|| {
            let wall_ms = self.hosts[&host].wall_clock.unix_ms(self.now);
            let floor = member.store.get(key).ok().flatten().unwrap_or_default().context().floor();
            member.clock.peek_next(wall_ms).is_some_and(|next| next <= floor)
        });
        Ok(match change {
            Change::Plain(op) => {
                let verify = |token: &ReceivedContextToken| {
                    context_token::verify(&member.context_token_key, &cluster, key, &token.encoded)
                };
                let client_context = request.sent_context_token().map(verify).transpose();
                PreparedChange::Plain(PlainWrite {
                    client_context: client_context.map_err(|error| OpResult::Refused(error.to_string()))?,
                    conditions: request_conditions(request),
                    ..PlainWrite::new(op.clone())
                })
            }
            Change::Typed(op) => match self.typed_edit(cluster, key, *op)? {
                TypedEdit::Plain(op) => PreparedChange::Plain(PlainWrite::new(op)),
                TypedEdit::Action(action) => PreparedChange::Operation(action.into()),
            },
            Change::Import(exported) => PreparedChange::Import(exported.clone()),
        })
    }

    /// Adds the results of one transaction to the ledger. Each comes with the position of its change.
    fn record_changes(
        &mut self,
        state: &RequestState,
        prepared: &[PreparedChange],
        results: impl Iterator<Item = (usize, Edited<Effect>)>,
        replication_level: Option<HowMany>,
    ) {
        let host = state.write_host.id;
        for (index, result) in results {
            let Some(((key, change), prepared)) = state.changes.get(index).zip(prepared.get(index)) else {
                continue;
            };
            let request = state.request(key);
            let result = match result {
                Ok((effect, updated)) => {
                    let applied = self.record_change(request, change, prepared, &effect, &updated);
                    let applied = Rc::new(AppliedChange { replication_level, ..applied });
                    if replication_level.is_some() {
                        self.await_durable(host, updated.seq, Waiter::Change(Rc::clone(&applied)));
                    }
                    state.applied.borrow_mut().push(Rc::clone(&applied));
                    OpResult::Written(applied.dot)
                }
                Err(WriteRejection::ConditionFailed(_)) => {
                    self.reject(request, change, "precondition failed".into())
                }
                Err(WriteRejection::LimitExceeded(error)) => OpResult::Refused(error.to_string()),
                Err(rejection) => OpResult::Refused(format!("{rejection:?}")),
            };
            self.trace.log(self.now, || format!("{host} applies a write of {key}: {result}"));
            state.result.replace(result);
        }
        self.check_root(host);
    }

    fn record_change(
        &mut self,
        request: OpRequest<'_>,
        change: &Change,
        prepared: &PreparedChange,
        Effect { before, dot }: &Effect,
        updated: &UpdateOutcome,
    ) -> AppliedChange {
        let OpRequest { host, key, .. } = request;
        self.last_write_id += 1;
        let mut context_token = None;
        let mut value = None;
        let dot = match (change, prepared, *dot) {
            (Change::Plain(op), PreparedChange::Plain(plain), Some(dot)) => {
                context_token = self.token_after_write(host, key, op, dot, &updated.entry);
                if let WriteOp::Put { value: bytes, .. } = op {
                    value = Some(bytes.clone());
                }
                self.record_plain_write(request, plain, before, updated, dot)
            }
            _ if !updated.changed => None,
            (Change::Typed(op), ..) => self.record_typed_write(host, key, Some(*op), before, &updated.entry),
            _ => self.record_typed_write(host, key, None, before, &updated.entry),
        };
        AppliedChange {
            key: key.clone(),
            write_id: self.last_write_id,
            dot,
            seq: updated.seq,
            value,
            replication_level: None,
            data_loss_count: self.ledger.data_loss_count,
            expectation: RefCell::new(None),
            context_token,
        }
    }

    /// Records that a request has stored nothing, so that no node may ever show its value.
    fn reject(&mut self, request: OpRequest<'_>, change: &Change, reason: String) -> OpResult {
        if let Change::Plain(WriteOp::Put { value, .. }) = change {
            self.record_rejected_value(request, value.clone());
        }
        OpResult::RequirementUnmet(reason)
    }

    /// The checks hold a replicated write to the promises of an acknowledged one from the moment at which it may be sent.
    pub(crate) fn handle_durable_change(&mut self, host: HostId, change: &AppliedChange) {
        self.acknowledge(host, change.write_id, change.dot);
        if let Some((dot, level)) = change.dot.zip(change.replication_level) {
            change.expectation.replace(self.replication_expectation(
                host,
                dot,
                level,
                change.data_loss_count,
            ));
        }
    }

    fn complete_request(
        &mut self,
        state: &RequestState,
        results: Vec<(Key, Result<Shortfall, ServiceError>)>,
    ) {
        let host = state.write_host.id;
        if state.is_queued
            && let Some(member) = self.hosts.get_mut(&host).and_then(|host| host.member_mut())
        {
            member.writes.queue.record_end(state.arrived_at, state.write_host.now());
        }
        let applied = state.applied.take();
        let is_unapplied = matches!(*state.result.borrow(), OpResult::Pending);
        for ((key, result), (_, change)) in results.into_iter().zip(&state.changes) {
            self.trace.log(self.now, || format!("{host} answers a write of {key}: {result:?}"));
            if let Some(applied) = applied.iter().find(|applied| applied.key == key) {
                self.complete_change(host, applied, &result);
            } else if let Err(error) = result
                && is_unapplied
            {
                state.result.replace(self.reject(state.request(&key), change, error.to_string()));
            }
        }
    }

    fn complete_change(
        &mut self,
        host: HostId,
        change: &AppliedChange,
        result: &Result<Shortfall, ServiceError>,
    ) {
        let Some(copies) = reported_copies(result) else { return };
        if !self.hosts.get(&host).and_then(|h| h.member()).is_some_and(|member| member.is_durable(change.seq))
        {
            self.record_check(
                "copies",
                Err(format!("{host} reports {} as stored before its flush", change.key)),
            );
        }
        if change.replication_level.is_none() {
            self.acknowledge(host, change.write_id, change.dot);
        }
        if copies.is_err()
            && !self.core_config.rules.is_enabled(Rule::ApplyWriteOnce)
            && let Some(value) = &change.value
        {
            self.put(host, &change.key, value.clone(), None);
        }
        if let Ok(shortfall) = result {
            change.context_token.iter().for_each(|token| self.remember_context_token(token.clone()));
            if self.expects_majorities && !shortfall.is_empty() {
                let reason =
                    format!("{host} has stopped waiting for a majority, although all members answer");
                self.record_check("copies", Err(reason));
            }
        }
        if let Some(expectation) = change.expectation.take() {
            self.check_reported_replica_count(host, &change.key, &expectation, copies);
        }
    }
}

/// Returns what a response claims about the copies of a write, or `None` if it does not report the write as stored.
pub(crate) fn reported_copies(result: &Result<Shortfall, ServiceError>) -> Option<Result<(), QuorumError>> {
    match result {
        Ok(Shortfall { copies: None, .. }) => Some(Ok(())),
        Ok(Shortfall { copies: Some(count), .. }) => Some(Err(QuorumError::NoMajority(*count))),
        Err(ServiceError::TooFewCopies { stored, .. }) => Some(Err(QuorumError::TooFewResponses(*stored))),
        Err(_) => None,
    }
}
