//! The coordinator side of quorum requests, for any number of keys.
//!
//! The keys of a request first travel together, as a [batch](super::batches). A key that the batch cannot settle, because its
//! entry is large or a replica has refused it, continues [by itself](super::keys). The caller gets one final result for each
//! key, as soon as that is known, so a slow key delays no other.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use model::{Hlc, Key, NodeId};

use super::QuorumContext;
use super::batches::Batch;
use super::counting::{QuorumRequirement, should_ignore_response};
use super::keys::{self, KeyExchange, KeyTask, UNSTORED_BYTES_MAX};
use super::request::Request;
use super::spares::SparePolicy;
use crate::core::{QuorumBatch, QuorumRead, ReplyId};
use crate::quorum::{BatchEntries, BatchItems, BatchKeys, KeyResponse, QuorumError, fits_batch};

/// The maximum number of pending requests. Further ones are rejected. The keys that a batch has left over do not count.
pub(in crate::core) const PENDING_REQUESTS_MAX: usize = 4_096;
/// The maximum number of completed reads that still accept late responses.
pub(in crate::core) const LATE_READS_MAX: usize = 1_024;
/// The keys that batches have left over may all have large entries, so only this many are in flight.
const LEFTOVERS_IN_FLIGHT_MAX: usize = 128;
/// Each batch may have this many in flight regardless, so that no caller waits for the keys of another.
const LEFTOVERS_PER_BATCH_MIN: usize = 4;

#[derive(Debug)]
enum Exchange {
    Batch(Batch),
    Key(KeyExchange),
}

/// Whether a request stems from a key that its batch has left over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Caller,
    WaitingLeftover,
    SentLeftover,
}

#[derive(Debug)]
struct PendingRequest {
    request: Request,
    exchange: Exchange,
    origin: Origin,
    poll_at: Duration,
}

impl PendingRequest {
    fn unstored_bytes(&self) -> usize {
        if let Exchange::Key(exchange) = &self.exchange { exchange.unstored_bytes() } else { 0 }
    }
}

#[derive(Debug, Default)]
struct Leftovers {
    /// The IDs of those that have not been sent. Some may have ended.
    waiting: VecDeque<u64>,
    sent_count: usize,
}

/// The quorum requests that await responses from other members.
#[derive(Debug, Default)]
pub(in crate::core) struct QuorumCoordinator {
    last_id: u64,
    pending: BTreeMap<u64, Box<PendingRequest>>,
    /// The next poll time and the ID of each pending request.
    timers: BTreeSet<(Duration, u64)>,
    /// The batches that have unsent leftovers.
    leftovers: BTreeMap<ReplyId, Leftovers>,
    /// The numbers of the pending requests with these origins.
    caller_count: usize,
    sent_leftover_count: usize,
    /// The total size of the entries that pending reads hold.
    unstored_bytes: usize,
    /// The keys of the reads that have completed before all contacted replicas had responded.
    late_reads: BTreeMap<u64, Key>,
    spare_policy: SparePolicy,
}

impl QuorumCoordinator {
    /// Creates a coordinator whose request IDs start at the first timestamp of this incarnation (run of the
    /// node). The IDs thus differ from those of earlier incarnations, whose responses may still arrive.
    pub(in crate::core) fn new(incarnation_start: Hlc) -> Self {
        Self { last_id: incarnation_start.as_u64(), ..Self::default() }
    }

    pub(in crate::core) fn next_deadline(&self) -> Option<Duration> {
        self.timers.first().map(|(deadline, _)| *deadline)
    }

    pub(in crate::core) fn pending_count(&self) -> usize {
        self.caller_count
    }

    pub(in crate::core) fn late_read_count(&self) -> usize {
        self.late_reads.len()
    }

    /// Starts a request for the keys of `batch`. The core answers with `CoreResponse::Batch` or `CoreResponse::Listing`.
    pub(in crate::core) fn start(&mut self, batch: QuorumBatch, cx: &mut QuorumContext<'_>) {
        let QuorumBatch { reply, items, quorum, timeout, trace } = batch;
        let now = cx.env.now.mono;
        let requirement = QuorumRequirement::new(quorum, matches!(items, BatchItems::Writes(_)), cx);
        let exchange = match items.writes() {
            [(key, entry)] if !fits_batch(key, entry, cx.env.store) => {
                Exchange::Key(KeyExchange::new(key.clone(), 0, KeyTask::write(entry.clone())))
            }
            _ => Exchange::Batch(Batch::new(items, timeout)),
        };
        self.admit(Request::new(reply, trace, requirement, now + timeout, now), exchange, cx);
    }

    /// Starts a client's read, which the core answers with the entry.
    pub(in crate::core) fn start_read(&mut self, read: QuorumRead, cx: &mut QuorumContext<'_>) {
        let QuorumRead { reply, key, client_context, quorum, timeout, trace } = read;
        let now = cx.env.now.mono;
        let requirement = QuorumRequirement::new(quorum, /* is_write */ false, cx);
        let exchange = Exchange::Key(KeyExchange::new(key, 0, KeyTask::Read(client_context)));
        self.admit(Request::new(reply, trace, requirement, now + timeout, now), exchange, cx);
    }

    fn admit(&mut self, request: Request, exchange: Exchange, cx: &mut QuorumContext<'_>) {
        let pending = self.assign_id(request, exchange, Origin::Caller);
        if cx.node.can_serve_quorum() && self.caller_count < PENDING_REQUESTS_MAX {
            return self.send_first_attempt(pending, cx);
        }
        let response = match &pending.exchange {
            Exchange::Batch(batch) => batch.response(Vec::from_iter(
                (0..batch.items.key_count()).map(|index| (index, Err(QuorumError::Unavailable))),
            )),
            Exchange::Key(exchange) => exchange.failure(QuorumError::Unavailable),
        };
        cx.node.respond(pending.request.reply, response);
    }

    fn assign_id(&mut self, request: Request, exchange: Exchange, origin: Origin) -> Box<PendingRequest> {
        self.last_id += 1;
        let request = Request { id: self.last_id, ..request };
        Box::new(PendingRequest { request, exchange, origin, poll_at: Duration::ZERO })
    }

    fn send_first_attempt(&mut self, mut pending: Box<PendingRequest>, cx: &mut QuorumContext<'_>) {
        let PendingRequest { request, exchange, .. } = &mut *pending;
        if !cx.node.can_serve_quorum() || request.lacks_majority(cx) {
            return self.end(*pending, cx);
        }
        match exchange {
            Exchange::Batch(batch) => batch.start(request, &mut self.spare_policy, cx),
            Exchange::Key(exchange) => exchange.start(request, cx),
        }
        self.proceed(pending, /* is_over */ false, cx);
    }

    /// Ends a request that has its result, and otherwise lets it wait.
    fn proceed(&mut self, mut pending: Box<PendingRequest>, is_over: bool, cx: &mut QuorumContext<'_>) {
        let PendingRequest { request, exchange, .. } = &mut *pending;
        if let Exchange::Key(exchange) = exchange
            && let Some(response) = exchange.try_complete(request, cx)
        {
            cx.node.respond(request.reply, response);
            if let Some(key) = exchange.repair_replicas(cx) {
                self.track_late_responses(request.id, key);
            }
        } else if is_over {
            self.end(*pending, cx);
        } else {
            self.insert(pending, cx.env.now.mono);
        }
    }

    /// Reports the result of each key, except for those of a batch that can still succeed by themselves.
    fn end(&mut self, pending: PendingRequest, cx: &mut QuorumContext<'_>) {
        let PendingRequest { request, exchange, .. } = pending;
        let now = cx.env.now.mono;
        let lacks_majority = request.lacks_majority(cx);
        let result_of = |index| match request.result(index, cx.node) {
            Err(error) if lacks_majority => Err(error.without_majority()),
            result => result,
        };
        let batch = match exchange {
            Exchange::Batch(batch) => batch,
            Exchange::Key(exchange) => {
                // If the quorum was reached, a read was still waiting for the writes in the client's context.
                let error = result_of(0).err().unwrap_or(QuorumError::ContextNotReplicated);
                return cx.node.respond(request.reply, exchange.failure(error));
            }
        };
        batch.record_end(&request, &mut self.spare_policy, now);
        let may_continue = now < request.deadline && cx.node.can_serve_quorum();
        let mut results = Vec::with_capacity(batch.items.key_count());
        for index in 0..batch.items.key_count() {
            let result = result_of(index);
            if may_continue
                && matches!(result, Err(QuorumError::TooFewResponses(_)))
                && let Some(exchange) = batch.leftover(index)
            {
                self.queue_leftover(&request, exchange, now);
            } else {
                results.push((index, result));
            }
        }
        if !results.is_empty() {
            cx.node.respond(request.reply, batch.response(results));
        }
    }

    fn queue_leftover(&mut self, batch: &Request, exchange: KeyExchange, now: Duration) {
        let request = Request::new(batch.reply, batch.trace, batch.requirement.clone(), batch.deadline, now);
        let pending = self.assign_id(request, Exchange::Key(exchange), Origin::WaitingLeftover);
        self.leftovers.entry(batch.reply).or_default().waiting.push_back(pending.request.id);
        self.insert(pending, now);
    }

    fn send_leftovers(&mut self, cx: &mut QuorumContext<'_>) {
        for reply in Vec::from_iter(self.leftovers.keys().copied()) {
            while let Some(leftovers) = self.leftovers.get_mut(&reply)
                && (leftovers.sent_count < LEFTOVERS_PER_BATCH_MIN
                    || self.sent_leftover_count < LEFTOVERS_IN_FLIGHT_MAX)
            {
                let Some(id) = leftovers.waiting.pop_front() else {
                    self.leftovers.remove(&reply);
                    break;
                };
                if let Some(mut pending) = self.remove(id) {
                    pending.origin = Origin::SentLeftover;
                    self.send_first_attempt(pending, cx);
                }
            }
        }
    }

    fn insert(&mut self, mut pending: Box<PendingRequest>, now: Duration) {
        pending.poll_at = pending.request.poll_at().min(match &pending.exchange {
            Exchange::Batch(batch) => batch.poll_at(),
            Exchange::Key(exchange) => exchange.poll_at(now),
        });
        self.timers.insert((pending.poll_at, pending.request.id));
        self.caller_count += usize::from(pending.origin == Origin::Caller);
        if pending.origin == Origin::SentLeftover {
            self.sent_leftover_count += 1;
            self.leftovers.entry(pending.request.reply).and_modify(|leftovers| leftovers.sent_count += 1);
        }
        self.unstored_bytes += pending.unstored_bytes();
        self.pending.insert(pending.request.id, pending);
    }

    fn remove(&mut self, id: u64) -> Option<Box<PendingRequest>> {
        let pending = self.pending.remove(&id)?;
        self.timers.remove(&(pending.poll_at, id));
        self.caller_count -= usize::from(pending.origin == Origin::Caller);
        if pending.origin == Origin::SentLeftover {
            self.sent_leftover_count -= 1;
            self.leftovers.entry(pending.request.reply).and_modify(|leftovers| leftovers.sent_count -= 1);
        }
        self.unstored_bytes -= pending.unstored_bytes();
        Some(pending)
    }

    /// Passes a pending request to `step`, which returns whether the request is over.
    fn advance(
        &mut self,
        id: u64,
        cx: &mut QuorumContext<'_>,
        step: impl FnOnce(&mut Request, &mut Exchange, &mut SparePolicy, &mut QuorumContext<'_>) -> bool,
    ) {
        if let Some(mut pending) = self.remove(id) {
            let is_over = step(&mut pending.request, &mut pending.exchange, &mut self.spare_policy, cx);
            self.proceed(pending, is_over, cx);
        }
        self.send_leftovers(cx);
    }

    fn advance_batch(
        &mut self,
        id: u64,
        cx: &mut QuorumContext<'_>,
        step: impl FnOnce(&mut Request, &mut Batch, &mut SparePolicy, &mut QuorumContext<'_>) -> bool,
    ) {
        self.advance(id, cx, |request, exchange, spare_policy, cx| match exchange {
            Exchange::Batch(batch) => step(request, batch, spare_policy, cx),
            Exchange::Key(_) => false,
        });
    }

    pub(in crate::core) fn handle_batch_response(
        &mut self,
        from: NodeId,
        request_id: u64,
        replica_watermark: Hlc,
        confirmed: Vec<bool>,
        cx: &mut QuorumContext<'_>,
    ) {
        self.advance_batch(request_id, cx, |request, batch, spare_policy, cx| {
            batch.handle_response(request, from, replica_watermark, confirmed, spare_policy, cx)
        });
    }

    pub(in crate::core) fn handle_batch_entries(
        &mut self,
        from: NodeId,
        response: BatchEntries,
        cx: &mut QuorumContext<'_>,
    ) {
        let BatchEntries { request_id, watermark, .. } = response;
        if should_ignore_response(watermark, cx.node) {
            return self.handle_batch_response(from, request_id, watermark, response.confirmed, cx);
        }
        if let Some(PendingRequest { exchange: Exchange::Batch(batch), .. }) =
            self.pending.get(&request_id).map(Box::as_ref)
        {
            batch.merge_entries(from, response, cx);
        }
    }

    pub(in crate::core) fn handle_batch_keys(
        &mut self,
        from: NodeId,
        BatchKeys { request_id, watermark, page }: BatchKeys,
        cx: &mut QuorumContext<'_>,
    ) {
        self.advance_batch(request_id, cx, |request, batch, spare_policy, cx| {
            batch.merge_page(page)
                && batch.handle_response(request, from, watermark, vec![true], spare_policy, cx)
        });
    }

    pub(in crate::core) fn handle_key_response(
        &mut self,
        from: NodeId,
        request_id: u64,
        replica_watermark: Hlc,
        response: KeyResponse,
        cx: &mut QuorumContext<'_>,
    ) {
        if should_ignore_response(replica_watermark, cx.node) {
            return;
        }
        if !self.pending.contains_key(&request_id) {
            let read_key = self.late_reads.get(&request_id);
            return keys::handle_late_response(from, request_id, read_key, response, cx);
        }
        let spare_bytes = UNSTORED_BYTES_MAX.saturating_sub(self.unstored_bytes);
        self.advance(request_id, cx, |request, exchange, _, cx| {
            let Exchange::Key(exchange) = exchange else { return false };
            let is_refusal = response == KeyResponse::Unavailable;
            exchange.handle_response(request, from, response, spare_bytes, cx);
            is_refusal && request.lacks_majority(cx)
        });
    }

    /// Counts a read response whose entry has been merged. `changed` is whether the merge changed the local
    /// entry.
    pub(in crate::core) fn handle_read_response_stored(
        &mut self,
        from: NodeId,
        request_id: u64,
        digest: u128,
        key: Key,
        changed: bool,
        cx: &mut QuorumContext<'_>,
    ) {
        if changed {
            cx.rumors.enqueue(cx.env.now.mono, key.clone(), [from]);
        }
        if !cx.node.can_serve_quorum() {
            return;
        }
        if !self.pending.contains_key(&request_id) {
            return keys::read_repair(from, &key, digest, cx);
        }
        self.advance(request_id, cx, |request, exchange, _, _| {
            if let Exchange::Key(exchange) = exchange {
                exchange.record_response(request, from, digest);
            }
            false
        });
    }

    fn track_late_responses(&mut self, request_id: u64, key: Key) {
        self.late_reads.insert(request_id, key);
        while self.late_reads.len() > LATE_READS_MAX {
            self.late_reads.pop_first();
        }
    }

    /// Ends the requests that have timed out or have nobody left to wait for, and retries those that are due.
    pub(in crate::core) fn poll(&mut self, cx: &mut QuorumContext<'_>) {
        let now = cx.env.now.mono;
        while let Some(&(poll_at, id)) = self.timers.first()
            && poll_at <= now
        {
            self.advance(id, cx, |request, exchange, _, cx| {
                request.availability.check(cx);
                if now >= request.deadline || !cx.node.can_serve_quorum() || request.lacks_majority(cx) {
                    return true;
                }
                match exchange {
                    Exchange::Batch(batch) => batch.poll(request, cx),
                    Exchange::Key(exchange) => {
                        exchange.poll(request, cx);
                        false
                    }
                }
            });
        }
    }

    pub(in crate::core) fn cancel(&mut self, reply: ReplyId) {
        let cancelled = self.pending.iter().filter(|(_, pending)| pending.request.reply == reply);
        for id in Vec::from_iter(cancelled.map(|(id, _)| *id)) {
            self.remove(id);
        }
        self.leftovers.remove(&reply);
    }

    /// Ends all requests because this node is stopping.
    pub(in crate::core) fn end_all(&mut self, cx: &mut QuorumContext<'_>) {
        while let Some(mut pending) = self.pending.keys().next().copied().and_then(|id| self.remove(id)) {
            pending.request.deadline = Duration::ZERO;
            self.end(*pending, cx);
        }
        self.leftovers.clear();
    }
}
