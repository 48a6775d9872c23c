//! The coordinator side of quorum reads and writes.
//!
//! A read can carry a *client context*, which lists the writes that the client has already seen. The read
//! then also waits until this node has those writes. A node is *behind* if it may lack data that the other
//! members assume it has. Such a node takes no part in quorum requests.
//!
//! A *rumor* spreads a new write by gossip, and a *session* is one anti-entropy exchange with a peer. A
//! `Rule` is a safety rule that only the simulator can disable.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::{ClientContext, Context, Entry, Hlc, HowMany, Key, NodeId, SpanRef};
use storage::Store;

use super::QuorumContext;
use super::availability::Availability;
use super::counting::{QuorumProgress, QuorumRequirement, should_ignore_response};
use super::delivery::Deliveries;
use super::targets::{choose_first_targets, network_delay};
use crate::core::local::LocalNode;
use crate::core::patches::fits_frame;
use crate::core::rumors::ENTRY_BYTES_MAX;
use crate::core::{Action, CoreResponse, PendingOp, QuorumRead, QuorumWrite, ReplyId, ingest, sessions};
use crate::quorum::{KeyOperation, KeyRequest, KeyResponse, QuorumError, entry_digest};
use crate::rules::Rule;
use crate::wire::Frame;

/// The size of the largest entry that the response to a read carries, if the store has it.
const RESPONSE_ENTRY_BYTES_MAX: usize = 16 << 10;
/// The maximum total size of the entries that pending reads hold because the disk has no space for them.
const UNSTORED_BYTES_MAX: usize = 4 * ENTRY_BYTES_MAX;

/// How long a write waits before its first retry, beyond the round trip. A retry goes to all members that have
/// not responded. The delay doubles with each retry.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The initial retry delay of a read. It is shorter because reads are cheap.
const READ_RETRY_DELAY: Duration = Duration::from_millis(25);
/// The upper limit of the retry delay.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// The maximum number of pending quorum requests. Further requests are rejected.
pub(in crate::core) const PENDING_REQUESTS_MAX: usize = 4_096;
/// The maximum number of completed reads that still accept late responses.
pub(in crate::core) const LATE_READS_MAX: usize = 1_024;
/// How often a read checks whether the writes in the client's context have arrived by rumor or session.
const CONTEXT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The placeholder digest for the response to a write. Only reads compare the recorded digests.
const NO_DIGEST: u128 = 0;

/// A client's read or write that has not started yet.
struct NewRequest {
    reply: ReplyId,
    key: Key,
    trace: Option<SpanRef>,
    kind: RequestKind,
    /// The number of replicas that must respond, such as a majority or all.
    quorum: HowMany,
    timeout: Duration,
}

#[derive(Debug)]
enum RequestKind {
    /// A write of this entry.
    Write(Entry),
    /// A read whose result must cover the client's context, if there is one.
    Read(Option<ClientContext>),
}

#[derive(Debug)]
struct PendingRequest {
    reply: ReplyId,
    key: Key,
    trace: Option<SpanRef>,
    kind: RequestKind,
    requirement: QuorumRequirement,
    availability: Availability,
    /// The replicas that have responded, each with the digest of its entry (`NO_DIGEST` for a write).
    responses: BTreeMap<NodeId, u128>,
    /// The entries of a read's responses for which the disk had no space. They are merged only into the result.
    unstored: Vec<Entry>,
    /// The largest number of members that any attempt was sent to.
    contacted_count: usize,
    deliveries: Deliveries,
    poll_at: Duration,
    retry_at: Duration,
    retry_delay: Duration,
    deadline: Duration,
}

impl PendingRequest {
    /// Returns whether `id` is an eligible peer that has not responded yet.
    fn is_awaiting(&self, id: NodeId) -> bool {
        self.requirement.is_eligible(id) && !self.responses.contains_key(&id)
    }
}

/// The quorum requests that await responses from other members.
#[derive(Debug, Default)]
pub(in crate::core) struct QuorumCoordinator {
    last_id: u64,
    pending: BTreeMap<u64, PendingRequest>,
    /// The next poll time and the ID of each pending request.
    timers: BTreeSet<(Duration, u64)>,
    /// The reads that completed before all contacted replicas had responded. Maps each request ID to the key
    /// that was read.
    late_reads: BTreeMap<u64, Key>,
    /// The total size of `unstored` in the pending requests.
    unstored_bytes: usize,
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
        self.pending.len()
    }

    pub(in crate::core) fn late_read_count(&self) -> usize {
        self.late_reads.len()
    }

    fn remove(&mut self, request_id: u64) -> Option<PendingRequest> {
        let request = self.pending.remove(&request_id)?;
        self.timers.remove(&(request.poll_at, request_id));
        self.unstored_bytes -= request.unstored.iter().map(Entry::estimated_size).sum::<usize>();
        Some(request)
    }

    pub(in crate::core) fn cancel(&mut self, reply: ReplyId) {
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
        request.poll_at = request.retry_at.min(request.deadline).min(request.availability.next_check());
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

    /// Replicates a write to a quorum. The write is already durable on this node. The write also spreads as a
    /// rumor, which skips the members that this request contacts.
    pub(in crate::core) fn handle_write(&mut self, write: QuorumWrite, cx: &mut QuorumContext<'_>) {
        let QuorumWrite { reply, key, entry, quorum, timeout, trace } = write;
        let kind = RequestKind::Write(entry);
        let (request_id, contacted_members) =
            self.start_request(NewRequest { reply, key: key.clone(), trace, kind, quorum, timeout }, cx);
        let unreached = cx.peers.unreached(&contacted_members, cx.env.now.mono);
        cx.rumors.enqueue_sent(cx.env.now.mono, key, &contacted_members, &unreached);
        self.try_complete_request(request_id, cx);
    }

    pub(in crate::core) fn handle_read(&mut self, read: QuorumRead, cx: &mut QuorumContext<'_>) {
        let QuorumRead { reply, key, client_context, quorum, timeout, trace } = read;
        let kind = RequestKind::Read(client_context);
        let (request_id, _) = self.start_request(NewRequest { reply, key, trace, kind, quorum, timeout }, cx);
        self.try_complete_request(request_id, cx);
    }

    /// Starts a quorum request, and returns its ID and the members that were contacted. The ID is zero if the
    /// request was rejected.
    fn start_request(&mut self, request: NewRequest, cx: &mut QuorumContext<'_>) -> (u64, Vec<NodeId>) {
        let NewRequest { reply, key, trace, kind, quorum, timeout } = request;
        if !cx.node.can_serve_quorum() || self.pending.len() >= PENDING_REQUESTS_MAX {
            respond_with_quorum_error(reply, &kind, QuorumError::Unavailable, cx.node);
            return (0, Vec::new());
        }
        let now = cx.env.now.mono;
        let retry_delay = if let RequestKind::Write(_) = kind { WRITE_RETRY_DELAY } else { READ_RETRY_DELAY };
        let requirement = QuorumRequirement::new(quorum, matches!(kind, RequestKind::Write(_)), cx);
        let availability = Availability::new(quorum, now);
        if availability.lacks_majority(&requirement, [].iter(), cx) {
            respond_with_quorum_error(reply, &kind, QuorumError::NoMajority(1), cx.node);
            return (0, Vec::new());
        }
        self.last_id += 1;
        let request_id = self.last_id;
        let request = PendingRequest {
            reply,
            key,
            trace,
            kind,
            requirement,
            availability,
            responses: BTreeMap::new(),
            unstored: Vec::new(),
            contacted_count: 0,
            deliveries: Deliveries::default(),
            poll_at: now,
            retry_at: now,
            retry_delay,
            deadline: now + timeout,
        };
        self.pending.insert(request_id, request);
        (request_id, self.send_key_requests(request_id, cx))
    }

    /// Sends the request to live members that have not responded, and returns those members. The first
    /// attempt goes to some of the nearest, and retries go to all.
    fn send_key_requests(&mut self, request_id: u64, cx: &mut QuorumContext<'_>) -> Vec<NodeId> {
        let Some(request) = self.pending.get_mut(&request_id) else { return Vec::new() };
        let live = request.availability.candidates(cx);
        let mut targets: Vec<NodeId> = live.iter().copied().filter(|id| request.is_awaiting(*id)).collect();
        // Any member may be the only one that has the writes in the client's context.
        if request.contacted_count == 0 && !matches!(request.kind, RequestKind::Read(Some(_))) {
            let is_write = matches!(request.kind, RequestKind::Write(_));
            choose_first_targets(&mut targets, &request.requirement, is_write, cx);
        }
        targets.iter().for_each(|peer| request.availability.record_request(*peer, cx));
        request.contacted_count = request.contacted_count.max(targets.len());
        let bytes = if let RequestKind::Write(entry) = &request.kind { entry.estimated_size() } else { 0 };
        request.retry_at =
            cx.env.now.mono + request.retry_delay + network_delay(&targets, bytes, &request.requirement, cx);
        request.retry_delay = (request.retry_delay * 2).min(RETRY_DELAY_MAX);
        self.schedule(request_id, cx.env.now.mono);
        let Some(PendingRequest { key, trace, kind, deliveries, .. }) = self.pending.get_mut(&request_id)
        else {
            return Vec::new();
        };
        let known_digest = match kind {
            RequestKind::Write(_) => Some(NO_DIGEST),
            RequestKind::Read(_) => stored_digest(key, cx.env.store, cx.node),
        };
        // The digest is `None` if the store has failed. The store reports that failure itself.
        let Some(known_digest) = known_digest else { return Vec::new() };
        for peer in &targets {
            cx.peers.ensure_membership_sent(*peer, cx.node);
            let operation = match kind {
                RequestKind::Write(entry) => {
                    let informed = cx.informed_among(targets.iter().copied().chain([cx.node.meta.node]));
                    deliveries.next_operation(*peer, key, entry, informed, cx)
                }
                RequestKind::Read(_) => KeyOperation::Read { known_digest },
            };
            // The frame need not wait for a flush. A write is already durable, and a read request contains no
            // data.
            let key_request = KeyRequest { request_id, key: key.clone(), operation, trace: *trace };
            cx.node.send(*peer, Frame::KeyRequest(Box::new(key_request)));
        }
        targets
    }

    /// Sends the whole entry of a pending write to a replica that could not apply the patch of `attempt`.
    fn send_whole_entry(&mut self, to: NodeId, request_id: u64, attempt: u32, cx: &mut QuorumContext<'_>) {
        let request = self.pending.get_mut(&request_id).filter(|request| request.is_awaiting(to));
        let Some(PendingRequest { key, trace, kind: RequestKind::Write(entry), deliveries, .. }) = request
        else {
            return;
        };
        if entry.estimated_size() > ENTRY_BYTES_MAX {
            sessions::request_repair(to, cx.node, cx.repair, cx.env);
        } else if deliveries.should_send_whole(to, attempt) {
            let operation = KeyOperation::Write {
                entry: entry.clone(),
                informed_members: cx.informed_among(deliveries.recipients()),
            };
            let key_request = KeyRequest { request_id, key: key.clone(), operation, trace: *trace };
            cx.node.send(to, Frame::KeyRequest(Box::new(key_request)));
        }
    }

    pub(in crate::core) fn handle_response(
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
        let Some(request) = self.pending.get(&request_id) else {
            return self.handle_late_response(from, request_id, response, cx);
        };
        let key = request.key.clone();
        match (&request.kind, response) {
            (_, KeyResponse::Unavailable) => self.record_refusal(from, request_id, cx),
            (RequestKind::Read(_), KeyResponse::Stored) => {}
            (_, KeyResponse::NeedsEntry { attempt, .. }) => {
                self.send_whole_entry(from, request_id, attempt, cx)
            }
            (RequestKind::Write(_), KeyResponse::Stored) => {
                self.record_response(from, request_id, NO_DIGEST, cx);
            }
            (RequestKind::Write(entry), KeyResponse::Value { digest, entry: remote_entry }) => {
                let is_same = digest == entry.digest(&key, &cx.node.meta.digest_key);
                let includes_write =
                    remote_entry.is_some_and(|remote_entry| remote_entry.context().includes(entry.context()));
                self.count_ack_or_request_repair(from, request_id, is_same || includes_write, cx);
            }
            (RequestKind::Write(entry), KeyResponse::TooLarge { context, .. }) => {
                let includes_write = context.includes(entry.context());
                self.count_ack_or_request_repair(from, request_id, includes_write, cx);
            }
            // The replica has no entry or has the same entry as this node, so there is nothing to merge.
            (RequestKind::Read(_), KeyResponse::Value { digest, entry: None }) => {
                self.record_response(from, request_id, digest, cx);
            }
            (RequestKind::Read(_), KeyResponse::Value { digest, entry: Some(entry) }) => {
                self.merge_read_response(from, request_id, digest, key, entry, cx);
            }
            (RequestKind::Read(_), KeyResponse::TooLarge { digest, context }) => {
                if stored_entry_includes(&key, &context, cx.env.store) {
                    self.record_response(from, request_id, digest, cx);
                } else {
                    sessions::request_repair(from, cx.node, cx.repair, cx.env);
                }
            }
        }
    }

    /// Handles a replica's response to a write that is too large for a frame. Counts the response if the
    /// replica has the write. Otherwise requests a session to transfer the write, and a later retry checks
    /// again.
    fn count_ack_or_request_repair(
        &mut self,
        from: NodeId,
        request_id: u64,
        replica_has_write: bool,
        cx: &mut QuorumContext<'_>,
    ) {
        if replica_has_write {
            self.record_response(from, request_id, NO_DIGEST, cx);
        } else {
            sessions::request_repair(from, cx.node, cx.repair, cx.env);
        }
    }

    /// Handles a response to a request that has already completed. The response to a read is still merged and
    /// can trigger a read repair.
    fn handle_late_response(
        &mut self,
        from: NodeId,
        request_id: u64,
        response: KeyResponse,
        cx: &mut QuorumContext<'_>,
    ) {
        // The rumor of a write skips this replica. Only its first attempt is answered, so the entry is sent once.
        if let KeyResponse::NeedsEntry { key, attempt: 0 } = &response {
            return read_repair(from, key, NO_DIGEST, cx);
        }
        let Some(key) = self.late_reads.get(&request_id).cloned() else { return };
        match response {
            KeyResponse::Value { digest, entry: Some(entry) } => {
                self.merge_read_response(from, request_id, digest, key, entry, cx);
            }
            KeyResponse::Value { digest, entry: None } => read_repair(from, &key, digest, cx),
            KeyResponse::Unavailable
            | KeyResponse::Stored
            | KeyResponse::TooLarge { .. }
            | KeyResponse::NeedsEntry { .. } => {}
        }
    }

    /// Merges a replica's entry. As with a rumor, values known to be replaced or deleted are removed first.
    /// The response counts toward the quorum once the merge has completed.
    fn merge_read_response(
        &mut self,
        from: NodeId,
        request_id: u64,
        digest: u128,
        key: Key,
        entry: Entry,
        cx: &mut QuorumContext<'_>,
    ) {
        if !cx.node.config.rules.is_enabled(Rule::MergeBeforeReadQuorum) {
            return self.record_response(from, request_id, digest, cx);
        }
        let has_space = cx.env.store.admit_from_peer(&key, &entry);
        let Some(entry) = ingest::filter_rumor_entry(&key, entry, cx.node, cx.env) else {
            return sessions::request_repair(from, cx.node, cx.repair, cx.env);
        };
        if !has_space {
            return self.record_unstored_response(from, request_id, digest, entry, cx);
        }
        let op = PendingOp::ReadResponse { from, request_id, digest, key: key.clone() };
        ingest::merge_entries(from, op, vec![(key, entry)], cx.node, cx.peers, cx.env);
    }

    /// Counts a read response whose entry does not fit on the disk. If it does not fit in memory either, a
    /// retry fetches it again.
    fn record_unstored_response(
        &mut self,
        from: NodeId,
        request_id: u64,
        digest: u128,
        entry: Entry,
        cx: &mut QuorumContext<'_>,
    ) {
        let total_bytes = self.unstored_bytes + entry.estimated_size();
        if let Some(request) = self.pending.get_mut(&request_id)
            && request.is_awaiting(from)
            && total_bytes <= UNSTORED_BYTES_MAX
        {
            request.unstored.push(entry);
            self.unstored_bytes = total_bytes;
            self.record_response(from, request_id, digest, cx);
        }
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
        if self.pending.contains_key(&request_id) {
            self.record_response(from, request_id, digest, cx);
        } else {
            read_repair(from, &key, digest, cx);
        }
    }

    fn record_response(&mut self, from: NodeId, request_id: u64, digest: u128, cx: &mut QuorumContext<'_>) {
        if let Some(request) = self.pending.get_mut(&request_id).filter(|request| request.is_awaiting(from)) {
            request.responses.insert(from, digest);
            self.try_complete_request(request_id, cx);
        }
    }

    fn record_refusal(&mut self, from: NodeId, request_id: u64, cx: &mut QuorumContext<'_>) {
        if let Some(request) = self.pending.get_mut(&request_id) {
            request.availability.record_refusal(from);
            self.stop_without_majority(request_id, cx);
        }
    }

    /// Ends a request that has nothing left to wait for.
    fn stop_without_majority(&mut self, request_id: u64, cx: &mut QuorumContext<'_>) {
        let Some(request) = self.pending.get(&request_id) else { return };
        if request.availability.lacks_majority(&request.requirement, request.responses.keys(), cx)
            && let Err(error) = request.requirement.progress(request.responses.keys(), cx.node).check()
            && let Some(request) = self.remove(request_id)
        {
            respond_with_quorum_error(request.reply, &request.kind, error.without_majority(), cx.node);
        }
    }

    fn progress(&self, request_id: u64, node: &LocalNode) -> Option<QuorumProgress> {
        let request = self.pending.get(&request_id)?;
        Some(request.requirement.progress(request.responses.keys(), node))
    }

    /// Responds to the client if the request has its quorum and, for a read, the result covers the client's
    /// context.
    fn try_complete_request(&mut self, request_id: u64, cx: &mut QuorumContext<'_>) {
        let has_quorum = self.progress(request_id, cx.node).is_some_and(|progress| progress.check().is_ok());
        // Even with a quorum, this node must not respond if it was removed or has become behind since the
        // request started (`Rule::BehindNodeRejectsClients`).
        if !has_quorum || !cx.node.can_serve_quorum() {
            return;
        }
        let Some(request) = self.pending.get(&request_id) else { return };
        let RequestKind::Read(client_context) = &request.kind else {
            let reply = request.reply;
            self.remove(request_id);
            return cx.node.emit(Action::Respond { reply, response: CoreResponse::Write(Ok(())) });
        };
        // If the store has failed, it reports that failure itself.
        let Ok(mut result) = cx.env.store.get(&request.key) else { return };
        for entry in request.unstored.iter().filter(|entry| !entry.is_blank()) {
            result.get_or_insert_default().merge(entry);
        }
        // The watermark is the time up to which every member has every write. The horizon is the time up to
        // which expired values are removed.
        let gc_bounds = cx.node.meta.stability.gc_bounds();
        let client_context =
            client_context.as_ref().filter(|_| cx.node.config.rules.is_enabled(Rule::ReadWaitsForContext));
        let now_ms =
            cx.env.clock.read_expiry_clock(gc_bounds.horizon, cx.env.now, cx.node.config.rules).now_ms;
        let is_covered = |client_context: &ClientContext| {
            client_context.is_satisfied_by(result.as_ref(), gc_bounds.watermark, gc_bounds.horizon, now_ms)
        };
        if !client_context.is_none_or(is_covered) {
            return;
        }
        let Some(request) = self.remove(request_id) else { return };
        let response = match result {
            Some(entry)
                if request.unstored.is_empty() && entry.estimated_size() > RESPONSE_ENTRY_BYTES_MAX =>
            {
                CoreResponse::ReadLargeEntry
            }
            entry => CoreResponse::Read(Ok(entry)),
        };
        cx.node.emit(Action::Respond { reply: request.reply, response });
        if request.responses.len() < request.contacted_count {
            self.track_late_responses(request_id, request.key.clone());
        }
        for (from, digest) in request.responses {
            read_repair(from, &request.key, digest, cx);
        }
    }

    /// Processes the requests whose timers are due. Completes a read if the writes in the client's context
    /// have arrived, fails requests that have timed out, and retries the rest.
    pub(in crate::core) fn poll(&mut self, cx: &mut QuorumContext<'_>) {
        let now = cx.env.now.mono;
        while let Some((_, request_id)) =
            self.timers.first().copied().filter(|(deadline, _)| *deadline <= now)
        {
            if let Some(request) = self.pending.get_mut(&request_id) {
                request.availability.check(cx);
            }
            self.schedule(request_id, now);
            self.try_complete_request(request_id, cx);
            self.stop_without_majority(request_id, cx);
            let Some(request) = self.pending.get(&request_id) else { continue };
            if now >= request.deadline || !cx.node.can_serve_quorum() {
                self.fail_request(request_id, cx.node);
            } else if now >= request.retry_at {
                self.send_key_requests(request_id, cx);
            }
        }
    }

    fn fail_request(&mut self, request_id: u64, node: &mut LocalNode) {
        let Some(progress) = self.progress(request_id, node) else {
            return;
        };
        let Some(request) = self.remove(request_id) else { return };
        // If the quorum was reached, the read was still waiting for the writes in the client's context.
        let error = progress.check().err().unwrap_or(QuorumError::ContextNotReplicated);
        respond_with_quorum_error(request.reply, &request.kind, error, node);
    }

    /// Fails all pending requests because this node is stopping.
    pub(in crate::core) fn fail_all(&mut self, node: &mut LocalNode) {
        while let Some(request_id) = self.pending.keys().next().copied() {
            self.fail_request(request_id, node);
        }
    }
}

/// Returns the digest of the stored entry, which is zero if the key is absent. Returns `None` if the
/// store has failed.
fn stored_digest(key: &Key, store: &Store, node: &LocalNode) -> Option<u128> {
    let stored_entry = store.get(key).ok()?;
    Some(entry_digest(key, stored_entry.as_ref(), &node.meta.digest_key))
}

/// Returns whether the stored entry has seen all writes in `context` (a version vector).
pub(super) fn stored_entry_includes(key: &Key, context: &Context, store: &Store) -> bool {
    store
        .get(key)
        .is_ok_and(|stored_entry| stored_entry.is_some_and(|entry| entry.context().includes(context)))
}

/// Sends the local entry to a replica if the digest that the replica reported differs.
fn read_repair(to: NodeId, key: &Key, replica_digest: u128, cx: &mut QuorumContext<'_>) {
    let Ok(Some(entry)) = cx.env.store.get(key) else { return };
    if entry.digest(key, &cx.node.meta.digest_key) == replica_digest {
        return;
    }
    let edited = cx.env.store.find_edit(key, &entry).filter(|_| cx.peers.has_connected(to));
    let informed_members = vec![cx.node.meta.node];
    let operation = match edited.and_then(|edited| edited.patch_from(replica_digest)).filter(fits_frame) {
        Some(patch) => KeyOperation::Patch { patch, informed_members, attempt: 0 },
        None if entry.estimated_size() <= ENTRY_BYTES_MAX => KeyOperation::Write { entry, informed_members },
        None => return sessions::request_repair(to, cx.node, cx.repair, cx.env),
    };
    // A request ID of zero means that no response is wanted.
    let request = KeyRequest { request_id: 0, key: key.clone(), operation, trace: None };
    // Get the store's sequence number after the read. The frame waits until all writes up to that number are
    // durable, so the entry is durable before it is sent.
    cx.node.send_when_durable(to, Frame::KeyRequest(Box::new(request)), cx.env.store.last_seq());
}

fn respond_with_quorum_error(reply: ReplyId, kind: &RequestKind, error: QuorumError, node: &mut LocalNode) {
    let response = match kind {
        RequestKind::Write(_) => CoreResponse::Write(Err(error)),
        RequestKind::Read(_) => CoreResponse::Read(Err(error)),
    };
    node.emit(Action::Respond { reply, response });
}
