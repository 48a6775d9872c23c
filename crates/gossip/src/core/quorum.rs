//! Quorum reads and writes, on both the coordinator and the replicas.
//!
//! A write completes when enough members have stored it durably. A read completes when enough members have
//! responded and the result includes every write in the client's context token.
//!
//! Each request to a replica adds latency. A write therefore first goes to only a few more members than it
//! needs, and a read to exactly as many. After a short delay, the coordinator retries with all members that
//! have not responded. Entries in read responses are filtered and merged like rumors before the client gets
//! its response. Replicas with older data then get a read repair.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use merkle::TokenPrefix;
use model::{ClientContext, Context, Entry, Hlc, HowMany, Key, NodeId, Sibling, SpanRef};
use rand::seq::IndexedRandom;
use storage::Store;

use super::event::{CoreResponse, QuorumRead, QuorumWrite};
use super::rumors::ENTRY_BYTES_MAX;
use super::{Action, Core, Env, PendingOp, ReplyId};
use crate::quorum::{KeyOperation, KeyRequest, KeyResponse, QuorumError, entry_digest};
use crate::ranges::{LISTED_ENTRIES_MAX, RangeQuery, RangeRequest, RangeSummary, entry_limit, summarize};
use crate::rules::Rule;
use crate::wire::Frame;

/// The delay before a write is first retried with all members that have not responded. It doubles with each
/// retry.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The initial retry delay of a read. It is shorter because reads are cheap.
const READ_RETRY_DELAY: Duration = Duration::from_millis(25);
/// The upper limit of the retry delay.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// The number of members beyond the quorum that receive the first attempt of a write.
const EXTRA_WRITE_REPLICAS: usize = 2;

impl Core {
    /// Returns whether this node may take part in quorum requests. A node that is behind may not
    /// (`Rule::BehindNodeIgnoresRumors`).
    fn can_serve_quorum(&self) -> bool {
        self.can_repair() && self.meta.caught_up
    }

    /// Returns whether this node, as far as it knows, still has all data that it ever acknowledged. A node
    /// that has lost records serves again before it has recovered all of them, and its reads must rely on
    /// other members until then.
    pub(super) fn has_complete_data(&self) -> bool {
        self.can_serve_quorum() && !self.meta.stability.lost_own_writes
    }

    /// Replicates a locally durable write to a quorum. The contacted members are excluded from the write's
    /// rumor.
    pub(super) fn handle_quorum_write(&mut self, write: QuorumWrite, env: Env<'_>) {
        let QuorumWrite { reply, key, entry, quorum, timeout, trace } = write;
        let kind = RequestKind::Write(entry);
        let (request_id, informed) =
            self.start_quorum_request((reply, key.clone(), trace), kind, quorum, timeout, env);
        self.rumors.enqueue(env.now.mono, key, informed);
        self.try_complete_request(request_id, env);
    }

    pub(super) fn handle_quorum_read(&mut self, read: QuorumRead, env: Env<'_>) {
        let QuorumRead { reply, key, client_context, quorum, timeout, trace } = read;
        let (request_id, _) = self.start_quorum_request(
            (reply, key, trace),
            RequestKind::Read(client_context),
            quorum,
            timeout,
            env,
        );
        self.try_complete_request(request_id, env);
    }

    /// Starts a quorum request, and returns its ID and the members that were contacted. The ID is zero if the
    /// request was rejected.
    fn start_quorum_request(
        &mut self,
        (reply, key, trace): (ReplyId, Key, Option<SpanRef>),
        kind: RequestKind,
        quorum: HowMany,
        timeout: Duration,
        env: Env<'_>,
    ) -> (u64, Vec<NodeId>) {
        if !self.can_serve_quorum() || self.quorum_requests.pending.len() >= PENDING_REQUESTS_MAX {
            self.respond_with_quorum_error(reply, &kind, QuorumError::Unavailable);
            return (0, Vec::new());
        }
        let now = env.now.mono;
        let retry_delay = if let RequestKind::Write(_) = kind { WRITE_RETRY_DELAY } else { READ_RETRY_DELAY };
        let voters: BTreeSet<NodeId> = self.other_members().collect();
        // A node that has lost records does not count toward a read quorum, so it needs one more response.
        let counts_self = matches!(kind, RequestKind::Write(_))
            || quorum.of(voters.len() + 1) == 1
            || self.has_complete_data();
        self.quorum_requests.last_id += 1;
        let request_id = self.quorum_requests.last_id;
        let request = PendingRequest {
            reply,
            key,
            trace,
            kind,
            voters,
            quorum,
            counts_self,
            responses: BTreeMap::new(),
            contacted: 0,
            poll_at: now,
            retry_at: now,
            retry_delay,
            deadline: now + timeout,
        };
        self.quorum_requests.pending.insert(request_id, request);
        (request_id, self.send_key_requests(request_id, env))
    }

    /// Sends the request to members that have not responded, and returns them. The first attempt uses a
    /// random subset, and retries use all.
    fn send_key_requests(&mut self, request_id: u64, env: Env<'_>) -> Vec<NodeId> {
        let live = self.live_peers();
        let required = self.progress(request_id).map_or(0, |progress| progress.required);
        let Some(request) = self.quorum_requests.pending.get_mut(&request_id) else { return Vec::new() };
        let mut targets: Vec<NodeId> = live.iter().copied().filter(|id| request.is_awaiting(*id)).collect();
        let initial_count = match request.kind {
            RequestKind::Write(_) => required + EXTRA_WRITE_REPLICAS,
            RequestKind::Read(None) => required,
            // Any member may be the only one that has the writes in the client's context.
            RequestKind::Read(Some(_)) => usize::MAX,
        };
        if request.contacted == 0 && targets.len() > initial_count {
            targets = targets.sample(&mut self.rng, initial_count).copied().collect();
        }
        request.contacted = request.contacted.max(targets.len());
        request.retry_at = env.now.mono + request.retry_delay;
        request.retry_delay = (request.retry_delay * 2).min(RETRY_DELAY_MAX);
        let (key, trace) = (request.key.clone(), request.trace);
        let operation = match &request.kind {
            RequestKind::Write(entry) if entry.estimated_size() <= ENTRY_BYTES_MAX => {
                let informed = targets.iter().copied().chain([self.meta.node]).collect();
                Some(KeyOperation::Write { entry: entry.clone(), informed })
            }
            RequestKind::Write(entry) => {
                Some(KeyOperation::Read { known_digest: entry.digest(&key, &self.meta.digest_key) })
            }
            RequestKind::Read(_) => {
                self.stored_digest(&key, env.store).map(|known_digest| KeyOperation::Read { known_digest })
            }
        };
        self.quorum_requests.schedule(request_id, env.now.mono);
        // A failed store reports the error separately.
        let Some(operation) = operation else { return Vec::new() };
        for peer in &targets {
            self.ensure_membership_sent(*peer);
            // The frame need not wait for a flush: a write is already durable, and a read request promises
            // nothing.
            let key_request =
                KeyRequest { request_id, key: key.clone(), operation: operation.clone(), trace };
            self.send(*peer, Frame::KeyRequest(Box::new(key_request)));
        }
        targets
    }

    /// Returns the digest of the stored entry, which is zero if the key is absent. Returns `None` if the
    /// store has failed.
    fn stored_digest(&self, key: &Key, store: &Store) -> Option<u128> {
        let stored_entry = store.get(key).ok()?;
        Some(entry_digest(key, stored_entry.as_ref(), &self.meta.digest_key))
    }

    pub(super) fn handle_key_response(
        &mut self,
        from: NodeId,
        (request_id, watermark): (u64, Hlc),
        response: KeyResponse,
        env: Env<'_>,
    ) {
        // Ignore the response if this node has fallen behind since the request
        // (`Rule::BehindNodeIgnoresRumors`); the pending request then fails. Also ignore it if this node is
        // unvalidated and the replica has a higher watermark. The disk may then be a restored backup with
        // deleted values, which a session will soon determine.
        let stability = &self.meta.stability;
        if !self.can_serve_quorum()
            || (stability.unvalidated_limit.is_some() && stability.watermark < watermark)
        {
            return;
        }
        let Some(request) = self.quorum_requests.pending.get(&request_id) else {
            return self.handle_late_key_response(from, request_id, response, env);
        };
        let key = request.key.clone();
        match (&request.kind, response) {
            (_, KeyResponse::Unavailable) | (RequestKind::Read(_), KeyResponse::Stored) => {}
            (RequestKind::Write(_), KeyResponse::Stored) => self.record_response(from, request_id, 0, env),
            (RequestKind::Write(entry), KeyResponse::Value { digest, entry: remote_entry }) => {
                let is_same = digest == entry.digest(&key, &self.meta.digest_key);
                let is_newer =
                    remote_entry.is_some_and(|remote_entry| remote_entry.context().includes(entry.context()));
                self.acknowledge_or_repair(from, request_id, is_same || is_newer, env);
            }
            (RequestKind::Write(entry), KeyResponse::TooLarge { context, .. }) => {
                let is_newer = context.includes(entry.context());
                self.acknowledge_or_repair(from, request_id, is_newer, env);
            }
            (RequestKind::Read(_), KeyResponse::Value { digest, entry: None }) => {
                self.record_response(from, request_id, digest, env);
            }
            (RequestKind::Read(_), KeyResponse::Value { digest, entry: Some(entry) }) => {
                self.merge_read_response(from, (request_id, digest), key, entry, env);
            }
            (RequestKind::Read(_), KeyResponse::TooLarge { digest, context }) => {
                if self.stored_entry_includes(&key, &context, env.store) {
                    self.record_response(from, request_id, digest, env);
                } else {
                    self.request_repair(from, env);
                }
            }
        }
    }

    /// Counts a replica's acknowledgement of a write that is too large for a frame. If the replica lacks the
    /// write, requests a session to transfer it; a later retry checks again.
    fn acknowledge_or_repair(&mut self, from: NodeId, request_id: u64, is_stored: bool, env: Env<'_>) {
        if is_stored {
            self.record_response(from, request_id, 0, env);
        } else {
            self.request_repair(from, env);
        }
    }

    /// Handles a response to a read that has already completed. The response is still merged and can trigger
    /// a read repair.
    fn handle_late_key_response(
        &mut self,
        from: NodeId,
        request_id: u64,
        response: KeyResponse,
        env: Env<'_>,
    ) {
        let Some(key) = self.quorum_requests.late_reads.get(&request_id).cloned() else { return };
        match response {
            KeyResponse::Value { digest, entry: Some(entry) } => {
                self.merge_read_response(from, (request_id, digest), key, entry, env);
            }
            KeyResponse::Value { digest, entry: None } => self.read_repair(from, &key, digest, env),
            KeyResponse::Unavailable | KeyResponse::Stored | KeyResponse::TooLarge { .. } => {}
        }
    }

    /// Filters and merges a replica's entry like a rumor. The response counts toward the quorum once the
    /// merge has completed.
    fn merge_read_response(
        &mut self,
        from: NodeId,
        (request_id, digest): (u64, u128),
        key: Key,
        entry: Entry,
        env: Env<'_>,
    ) {
        if !self.config.rules.is_enabled(Rule::MergeBeforeReadQuorum) {
            return self.record_response(from, request_id, digest, env);
        }
        if !env.store.admit_from_peer(&key, &entry) {
            return;
        }
        let (key, entry) = self.filter_rumor_entry(key, entry, env);
        let op = PendingOp::ReadResponse { from, request_id, digest, key: key.clone() };
        self.merge_entries(from, op, vec![(key, entry)], env);
    }

    /// Counts a read response whose entry has been merged.
    pub(super) fn handle_read_response_stored(
        &mut self,
        (from, request_id, digest): (NodeId, u64, u128),
        key: Key,
        changed: bool,
        env: Env<'_>,
    ) {
        if changed {
            self.rumors.enqueue(env.now.mono, key.clone(), [from]);
        }
        if !self.can_serve_quorum() {
            return;
        }
        if self.quorum_requests.pending.contains_key(&request_id) {
            self.record_response(from, request_id, digest, env);
        } else {
            self.read_repair(from, &key, digest, env);
        }
    }

    fn record_response(&mut self, from: NodeId, request_id: u64, digest: u128, env: Env<'_>) {
        if let Some(request) =
            self.quorum_requests.pending.get_mut(&request_id).filter(|request| request.is_awaiting(from))
        {
            request.responses.insert(from, digest);
            self.try_complete_request(request_id, env);
        }
    }

    /// Returns how many replicas have responded and how many must. Removed members do not count, and leaving
    /// members do not count for writes (`Rule::IgnoreAcksOfRemovedMembers`).
    fn progress(&self, request_id: u64) -> Option<QuorumProgress> {
        let (is_rule_enabled, membership) =
            (self.config.rules.is_enabled(Rule::IgnoreAcksOfRemovedMembers), &self.meta.membership);
        let request = self.quorum_requests.pending.get(&request_id)?;
        Some(request.progress(
            self.meta.node,
            |id| !is_rule_enabled || membership.contains(id),
            |id| is_rule_enabled && membership.is_leaving(id),
        ))
    }

    /// Responds to the client if the request has its quorum and, for a read, the result covers the client's
    /// context.
    fn try_complete_request(&mut self, request_id: u64, env: Env<'_>) {
        // This node must not respond if it was removed or has fallen behind since the request started
        // (`Rule::BehindNodeRejectsClients`).
        let has_quorum =
            self.progress(request_id).is_some_and(|progress| progress.responded >= progress.required);
        if !has_quorum || !self.can_serve_quorum() {
            return;
        }
        let Some(request) = self.quorum_requests.pending.get(&request_id) else { return };
        let RequestKind::Read(client_context) = &request.kind else {
            let reply = request.reply;
            self.quorum_requests.remove(request_id);
            return self.actions.push_back(Action::Respond { reply, response: CoreResponse::Write(Ok(())) });
        };
        // A failed store reports the error separately.
        let Ok(stored_entry) = env.store.get(&request.key) else { return };
        let gc_bounds = self.meta.stability.gc_bounds();
        let client_context =
            client_context.as_ref().filter(|_| self.config.rules.is_enabled(Rule::ReadWaitsForContext));
        let now_ms = env.clock.expiry_time(gc_bounds.horizon, env.now, self.config.rules).now_ms;
        let is_covered = |client_context: &ClientContext| {
            client_context.is_satisfied_by(
                stored_entry.as_ref(),
                gc_bounds.watermark,
                gc_bounds.horizon,
                now_ms,
            )
        };
        if !client_context.is_none_or(is_covered) {
            return;
        }
        let Some(request) = self.quorum_requests.remove(request_id) else { return };
        let response = CoreResponse::Read(Ok(stored_entry));
        self.actions.push_back(Action::Respond { reply: request.reply, response });
        if request.responses.len() < request.contacted {
            self.quorum_requests.track_late_responses(request_id, request.key.clone());
        }
        for (from, digest) in request.responses {
            self.read_repair(from, &request.key, digest, env);
        }
    }

    /// Sends the local entry to a replica if the digest that the replica reported differs.
    fn read_repair(&mut self, to: NodeId, key: &Key, digest: u128, env: Env<'_>) {
        let Ok(Some(entry)) = env.store.get(key) else { return };
        if entry.digest(key, &self.meta.digest_key) == digest {
            return;
        }
        if entry.estimated_size() > ENTRY_BYTES_MAX {
            return self.request_repair(to, env);
        }
        let operation = KeyOperation::Write { entry, informed: vec![self.meta.node] };
        let request = KeyRequest { request_id: 0, key: key.clone(), operation, trace: None };
        // Take the sequence number after the read, so that the entry is durable before it is sent.
        self.send_after(to, Frame::KeyRequest(Box::new(request)), env.store.last_seq());
    }

    /// Returns whether the context of the stored entry includes `context`.
    fn stored_entry_includes(&self, key: &Key, context: &Context, store: &Store) -> bool {
        store
            .get(key)
            .is_ok_and(|stored_entry| stored_entry.is_some_and(|entry| entry.context().includes(context)))
    }

    /// Processes the requests whose timers are due: completes reads whose context has arrived, fails requests
    /// that have timed out, and retries the rest.
    pub(super) fn poll_quorum_requests(&mut self, env: Env<'_>) {
        let now = env.now.mono;
        while let Some((_, request_id)) =
            self.quorum_requests.timers.first().copied().filter(|(deadline, _)| *deadline <= now)
        {
            self.quorum_requests.schedule(request_id, now);
            self.try_complete_request(request_id, env);
            let Some(request) = self.quorum_requests.pending.get(&request_id) else { continue };
            if now >= request.deadline || !self.can_serve_quorum() {
                self.fail_quorum_request(request_id);
            } else if now >= request.retry_at {
                self.send_key_requests(request_id, env);
            }
        }
    }

    fn fail_quorum_request(&mut self, request_id: u64) {
        let Some(QuorumProgress { responded, required, local }) = self.progress(request_id) else { return };
        let Some(request) = self.quorum_requests.remove(request_id) else { return };
        let error = if responded >= required {
            QuorumError::ContextNotReplicated
        } else {
            QuorumError::TooFewResponses(responded + local)
        };
        self.respond_with_quorum_error(request.reply, &request.kind, error);
    }

    fn respond_with_quorum_error(&mut self, reply: ReplyId, kind: &RequestKind, error: QuorumError) {
        let response = match kind {
            RequestKind::Write(_) => CoreResponse::Write(Err(error)),
            RequestKind::Read(_) => CoreResponse::Read(Err(error)),
        };
        self.actions.push_back(Action::Respond { reply, response });
    }

    /// Fails all pending requests because this node is stopping.
    pub(super) fn fail_all_quorum_requests(&mut self) {
        while let Some(request_id) = self.quorum_requests.pending.keys().next().copied() {
            self.fail_quorum_request(request_id);
        }
    }
}

// The replica side of quorum requests.

impl Core {
    /// Handles a coordinator's read or write. A node that is behind rejects both
    /// (`Rule::BehindNodeRejectsClients`, `Rule::BehindNodeIgnoresRumors`).
    pub(super) fn handle_key_request(&mut self, from: NodeId, request: KeyRequest, env: Env<'_>) {
        let KeyRequest { request_id, key, operation, trace: _ } = request;
        if !self.can_serve_quorum() {
            return self.send_key_response(from, request_id, KeyResponse::Unavailable);
        }
        let (entry, informed) = match operation {
            KeyOperation::Read { .. } if !self.has_complete_data() => {
                return self.send_key_response(from, request_id, KeyResponse::Unavailable);
            }
            KeyOperation::Read { known_digest } => {
                return self.serve_replica_read(from, request_id, &key, known_digest, env);
            }
            // A leaving node rejects writes, because it would not hand over those that arrive after its last
            // session has started.
            KeyOperation::Write { .. } if self.is_leaving() => {
                return self.send_key_response(from, request_id, KeyResponse::Unavailable);
            }
            KeyOperation::Write { entry, informed } => (entry, informed),
        };
        if !env.store.admit_from_peer(&key, &entry) {
            return self.send_key_response(from, request_id, KeyResponse::Unavailable);
        }
        // The write is the entry's newest dot, which belongs to a sibling unless the write was a delete. If
        // the filter drops that sibling, the write must not be acknowledged.
        let newest = entry.context().max_timestamp();
        let written_dot = entry.winner().map(Sibling::dot).filter(|dot| dot.hlc == newest);
        let (key, entry) = self.filter_rumor_entry(key, entry, env);
        let is_accepted =
            written_dot.is_none_or(|dot| entry.siblings().iter().any(|sibling| sibling.dot() == dot));
        let request_id = if is_accepted { request_id } else { 0 };
        self.merge_entries(
            from,
            PendingOp::ReplicaWrite { from, request_id, informed, key: key.clone() },
            vec![(key, entry)],
            env,
        );
    }

    fn serve_replica_read(
        &mut self,
        to: NodeId,
        request_id: u64,
        key: &Key,
        known_digest: u128,
        env: Env<'_>,
    ) {
        // A failed store reports the error separately.
        let Ok(stored_entry) = env.store.get(key) else {
            return self.send_key_response(to, request_id, KeyResponse::Unavailable);
        };
        let digest = entry_digest(key, stored_entry.as_ref(), &self.meta.digest_key);
        let response = match stored_entry.filter(|_| digest != known_digest) {
            Some(entry) if entry.estimated_size() > ENTRY_BYTES_MAX => {
                KeyResponse::TooLarge { digest, context: entry.context().clone() }
            }
            entry => KeyResponse::Value { digest, entry },
        };
        // Take the sequence number after the read, so that the entry is durable before it is sent.
        let watermark = self.meta.stability.watermark;
        self.send_after(to, Frame::KeyResponse { request_id, watermark, response }, env.store.last_seq());
    }

    /// Continues a replica write after its merge. The acknowledgement is sent once the write is durable.
    pub(super) fn handle_replica_write_stored(
        &mut self,
        (from, request_id): (NodeId, u64),
        informed: Vec<NodeId>,
        key: Key,
        changed: bool,
        env: Env<'_>,
    ) {
        if changed {
            self.rumors.enqueue(env.now.mono, key, informed.into_iter().chain([from]));
        }
        if !self.config.rules.is_enabled(Rule::AckWriteOnlyDurable) {
            self.send_key_response(from, request_id, KeyResponse::Stored);
        } else if request_id != 0 {
            let op = self.register_op(PendingOp::ReplicaWriteFlush { from, request_id });
            self.actions.push_back(Action::AwaitDurable { op, seq: env.store.last_assigned_seq() });
        }
    }

    pub(super) fn send_key_response(&mut self, to: NodeId, request_id: u64, response: KeyResponse) {
        if request_id != 0 {
            let watermark = self.meta.stability.watermark;
            self.send(to, Frame::KeyResponse { request_id, watermark, response });
        }
    }
}

// Range queries, with which operators find where two members differ. Sessions know that only while they run,
// which is usually a few milliseconds.

/// The most range requests that can be pending. Beyond that the oldest is dropped, and its caller times out.
pub(super) const PENDING_RANGES_MAX: usize = 64;

/// The range requests that await a peer's response.
#[derive(Debug, Default)]
pub(super) struct RangeRequests {
    last_id: u64,
    pending: BTreeMap<u64, (NodeId, ReplyId)>,
}

impl RangeRequests {
    /// Creates an empty table whose IDs start above `last_id`, because responses to an earlier incarnation's
    /// requests may still arrive.
    pub(super) fn new(last_id: u64) -> Self {
        Self { last_id, pending: BTreeMap::new() }
    }

    pub(super) fn pending_count(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn cancel(&mut self, reply: ReplyId) {
        self.pending.retain(|_, (_, pending_reply)| *pending_reply != reply);
    }
}

impl Core {
    pub(super) fn handle_range_query(&mut self, query: RangeQuery) {
        let RangeQuery { reply, peer, prefix } = query;
        if !self.can_serve_quorum() || !self.are_both_members(peer) {
            return self.actions.push_back(Action::Respond { reply, response: CoreResponse::Range(None) });
        }
        self.range_requests.last_id += 1;
        let request_id = self.range_requests.last_id;
        self.range_requests.pending.insert(request_id, (peer, reply));
        while self.range_requests.pending.len() > PENDING_RANGES_MAX {
            self.range_requests.pending.pop_first();
        }
        self.ensure_membership_sent(peer);
        self.send(peer, Frame::RangeRequest(RangeRequest { request_id, prefix }));
    }

    pub(super) fn handle_range_request(&mut self, from: NodeId, request: RangeRequest, env: Env<'_>) {
        let summary = self.can_serve_quorum().then(|| summarize_range(env.store, request.prefix)).flatten();
        let response =
            Frame::RangeResponse { request_id: request.request_id, summary: summary.map(Box::new) };
        // Take the sequence number after the read, so that the summarized data is durable before it is sent.
        self.send_after(from, response, env.store.last_seq());
    }

    pub(super) fn handle_range_response(
        &mut self,
        from: NodeId,
        request_id: u64,
        summary: Option<Box<RangeSummary>>,
    ) {
        if self.range_requests.pending.get(&request_id).is_some_and(|(peer, _)| *peer == from)
            && let Some((_, reply)) = self.range_requests.pending.remove(&request_id)
        {
            self.actions.push_back(Action::Respond { reply, response: CoreResponse::Range(summary) });
        }
    }
}

/// Summarizes a token range. Returns `None` if the store has failed or cannot provide a snapshot.
fn summarize_range(store: &Store, range: TokenPrefix) -> Option<RangeSummary> {
    let (snapshot, _) = store.take_snapshot().ok()?;
    let summary = summarize(&store.snapshot(snapshot), range, entry_limit(store, range, LISTED_ENTRIES_MAX));
    store.release_snapshot(snapshot);
    summary.ok()
}

// The table of pending quorum requests.

/// The most quorum requests that can be pending. Further requests are rejected.
pub(super) const PENDING_REQUESTS_MAX: usize = 4_096;
/// The most completed reads for which late responses are still processed.
pub(super) const LATE_READS_MAX: usize = 1_024;
/// The interval at which a read checks whether the writes in the client's context have arrived by rumor or
/// session.
const CONTEXT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The quorum requests that await responses from other members.
#[derive(Debug, Default)]
pub(super) struct QuorumRequests {
    last_id: u64,
    pending: BTreeMap<u64, PendingRequest>,
    /// The next poll time and the ID of each pending request.
    timers: BTreeSet<(Duration, u64)>,
    /// The keys of reads that completed before all contacted replicas had responded.
    late_reads: BTreeMap<u64, Key>,
}

#[derive(Debug)]
struct PendingRequest {
    reply: ReplyId,
    key: Key,
    trace: Option<SpanRef>,
    kind: RequestKind,
    /// The other members at the start of the request. Members that join later do not count, because a
    /// majority of the new membership need not intersect a majority of the old one.
    voters: BTreeSet<NodeId>,
    /// The quorum size, relative to the voters plus this node.
    quorum: HowMany,
    /// Whether this node counts toward the quorum.
    counts_self: bool,
    /// The replicas that have responded. For a read, each has the digest of its entry.
    responses: BTreeMap<NodeId, u128>,
    contacted: usize,
    poll_at: Duration,
    retry_at: Duration,
    retry_delay: Duration,
    deadline: Duration,
}

#[derive(Debug)]
enum RequestKind {
    /// A write of this entry.
    Write(Entry),
    /// A read whose result must cover the client's context, if there is one.
    Read(Option<ClientContext>),
}

/// The progress of a request toward its quorum.
#[derive(Clone, Copy, Debug)]
struct QuorumProgress {
    /// The number of other members that have responded.
    responded: usize,
    /// The number of other members that must respond.
    required: usize,
    /// This node's contribution to the count in an error message: 0 for a write while it is leaving, and 1
    /// otherwise.
    local: usize,
}

impl PendingRequest {
    /// Returns whether `id` is a voter that has not responded yet.
    fn is_awaiting(&self, id: NodeId) -> bool {
        self.voters.contains(&id) && !self.responses.contains_key(&id)
    }

    /// Counts the received and required responses among the voters that are still members. A leaving member
    /// does not count for a write, because it may leave with its copy. That applies to this node too.
    fn progress(
        &self,
        local_id: NodeId,
        is_member: impl Fn(NodeId) -> bool,
        is_leaving: impl Fn(NodeId) -> bool,
    ) -> QuorumProgress {
        let loses_write = |id| matches!(self.kind, RequestKind::Write(_)) && is_leaving(id);
        let counts = |id| is_member(id) && !loses_write(id);
        let responded = self.responses.keys().filter(|id| counts(**id)).count();
        let voter_count = self.voters.iter().filter(|id| is_member(**id)).count();
        let counts_self = usize::from(self.counts_self && !loses_write(local_id));
        QuorumProgress {
            responded,
            required: self.quorum.of(voter_count + 1) - counts_self,
            local: usize::from(!loses_write(local_id)),
        }
    }
}

impl QuorumRequests {
    /// Creates an empty table whose IDs start at the incarnation's first timestamp. They differ from the IDs
    /// of earlier incarnations, whose responses may still arrive.
    pub(super) fn new(incarnation_start: Hlc) -> Self {
        Self { last_id: incarnation_start.as_u64(), ..Self::default() }
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.timers.first().map(|(deadline, _)| *deadline)
    }

    pub(super) fn pending_count(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn late_read_count(&self) -> usize {
        self.late_reads.len()
    }

    fn remove(&mut self, request_id: u64) -> Option<PendingRequest> {
        let request = self.pending.remove(&request_id)?;
        self.timers.remove(&(request.poll_at, request_id));
        Some(request)
    }

    pub(super) fn cancel(&mut self, reply: ReplyId) {
        let request_id = self
            .pending
            .iter()
            .find(|(_, request)| request.reply == reply)
            .map(|(request_id, _)| *request_id);
        request_id.and_then(|request_id| self.remove(request_id));
    }

    /// Sets the time at which a request is polled next.
    fn schedule(&mut self, request_id: u64, now: Duration) {
        let Some(request) = self.pending.get_mut(&request_id) else { return };
        self.timers.remove(&(request.poll_at, request_id));
        request.poll_at = request.retry_at.min(request.deadline);
        if let RequestKind::Read(Some(_)) = request.kind {
            request.poll_at = request.poll_at.min(now + CONTEXT_POLL_INTERVAL);
        }
        self.timers.insert((request.poll_at, request_id));
    }

    fn track_late_responses(&mut self, request_id: u64, key: Key) {
        self.late_reads.insert(request_id, key);
        while self.late_reads.len() > LATE_READS_MAX {
            self.late_reads.pop_first();
        }
    }
}
