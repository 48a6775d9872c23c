//! What clients want of several members: that so many store a write durably, or say what they hold of a key, or that
//! somebody brings what a client has seen elsewhere.
//!
//! A write is sent to some members more than must have it, a read asks as many as must answer: what each costs adds to what the
//! client waits for. Soon after, all that have not answered are asked. What a member holds that is news
//! here is judged and merged like a rumor before the client is answered; a member that held less is sent what it lacks.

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

/// All that have not answered are asked after this time, then after twice as long each time.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The same for a read, which is cheap to ask for.
const READ_RETRY_DELAY: Duration = Duration::from_millis(25);
/// The longest time until then.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// A write is sent to so many more members at first than must have it.
const EXTRA_WRITE_REPLICAS: usize = 2;

impl Core {
    /// Whether this node may speak for what it holds, and take what others do (H27).
    fn can_serve_quorum(&self) -> bool {
        self.can_repair() && self.meta.caught_up
    }

    /// Whether this node holds all that it has ever said it does, as far as it knows. One that has lost records serves again before
    /// all that was in them is back: what it lacks others must say.
    pub(super) fn has_complete_data(&self) -> bool {
        self.can_serve_quorum() && !self.meta.stability.lost_own_writes
    }

    /// A write that is durable here is to be stored by others, too. They are told of it by that.
    pub(super) fn handle_quorum_write(&mut self, write: QuorumWrite, env: Env<'_>) {
        let QuorumWrite { reply, key, entry, quorum, timeout, trace } = write;
        let kind = RequestKind::Write(entry);
        let (request_id, informed) =
            self.start_quorum_request((reply, key.clone(), trace), kind, quorum, timeout, env);
        self.rumors.enqueue(env.now.mono, key, informed);
        self.try_complete_request(request_id, env);
    }

    /// A client wants to read what several members hold.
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

    /// The number of the request, and who was asked. 0: it was refused.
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
        // Who has lost records has to hear from as many others instead.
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

    /// Asks members that have not answered: at first some, then all.
    fn send_key_requests(&mut self, request_id: u64, env: Env<'_>) -> Vec<NodeId> {
        let live = self.live_peers();
        let required = self.progress(request_id).map_or(0, |progress| progress.required);
        let Some(request) = self.quorum_requests.pending.get_mut(&request_id) else { return Vec::new() };
        let mut targets: Vec<NodeId> = live.iter().copied().filter(|id| request.is_awaiting(*id)).collect();
        let initial_count = match request.kind {
            RequestKind::Write(_) => required + EXTRA_WRITE_REPLICAS,
            RequestKind::Read(None) => required,
            // Any of them may be the one that has it.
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
        // The store has stopped, and says so.
        let Some(operation) = operation else { return Vec::new() };
        for peer in &targets {
            self.ensure_membership_sent(*peer);
            // The write is durable; and who only asks claims nothing.
            let key_request =
                KeyRequest { request_id, key: key.clone(), operation: operation.clone(), trace };
            self.send(*peer, Frame::KeyRequest(Box::new(key_request)));
        }
        targets
    }

    /// The digest of what is held under a key, 0 for nothing; none where the store has stopped.
    fn stored_digest(&self, key: &Key, store: &Store) -> Option<u128> {
        let stored_entry = store.get(key).ok()?;
        Some(entry_digest(key, stored_entry.as_ref(), &self.meta.digest_key))
    }

    /// A member has answered.
    pub(super) fn handle_key_response(
        &mut self,
        from: NodeId,
        (request_id, watermark): (u64, Hlc),
        response: KeyResponse,
        env: Env<'_>,
    ) {
        // It may have fallen behind since it asked: then it takes nothing (H27), and what waits is given up. Where its disk may be
        // an old one and the others are further, a session says so in a moment; until then it may hold what was deleted.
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

    /// An entry that is too heavy for a frame comes by a session; then this member is asked again.
    fn acknowledge_or_repair(&mut self, from: NodeId, request_id: u64, is_stored: bool, env: Env<'_>) {
        if is_stored {
            self.record_response(from, request_id, 0, env);
        } else {
            self.request_repair(from, env);
        }
    }

    /// The client has its answer already; what this member holds counts all the same.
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

    /// What a member holds is taken in like a rumor: then that member has answered.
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

    /// What a member has shown is merged.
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

    /// How many others have answered, and how many must. Who was removed meanwhile counts for nothing, and who leaves stores
    /// nothing for anybody (H46).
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

    /// Answers the client if it can have what it wants.
    fn try_complete_request(&mut self, request_id: u64, env: Env<'_>) {
        // Who has fallen behind since the client asked cannot know (H22), nor can who was removed.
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
        // The store has stopped, and says so.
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

    /// Read repair: sends a member what this node holds of a key, where that one said that it holds something else.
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
        // Asked after the entry was read: nothing leaves before it is durable.
        self.send_after(to, Frame::KeyRequest(Box::new(request)), env.store.last_seq());
    }

    /// Whether what is held here has seen all of this.
    fn stored_entry_includes(&self, key: &Key, context: &Context, store: &Store) -> bool {
        store
            .get(key)
            .is_ok_and(|stored_entry| stored_entry.is_some_and(|entry| entry.context().includes(context)))
    }

    /// Gives up what has taken too long, asks again where somebody has not answered, and looks whether what a client has
    /// seen has come.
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

    /// This node stops: whoever waits is told.
    pub(super) fn fail_all_quorum_requests(&mut self) {
        while let Some(request_id) = self.quorum_requests.pending.keys().next().copied() {
            self.fail_quorum_request(request_id);
        }
    }
}

// Answering members that ask about one key for their clients.

impl Core {
    /// A member asks about a key. Who is behind neither takes anything nor speaks for what it holds (H22, H27).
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
            // Who is about to go keeps nothing for anybody: what comes after its last session has begun goes with it.
            KeyOperation::Write { .. } if self.is_leaving() => {
                return self.send_key_response(from, request_id, KeyResponse::Unavailable);
            }
            KeyOperation::Write { entry, informed } => (entry, informed),
        };
        if !env.store.admit_from_peer(&key, &entry) {
            return self.send_key_response(from, request_id, KeyResponse::Unavailable);
        }
        // The write itself is the newest that the entry has seen: one of its values, unless it was a delete.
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
        // The store has stopped, and says so.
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
        // Asked after the entry was read: nothing leaves before it is durable.
        let watermark = self.meta.stability.watermark;
        self.send_after(to, Frame::KeyResponse { request_id, watermark, response }, env.store.last_seq());
    }

    /// What a member has sent is in the store: it is answered once that is durable.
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

// What another member holds in a range of tokens, asked for people who want to see where the two differ. Sessions know that
// only while they run, which most do for some milliseconds.

/// Questions that wait for an answer at a time; the oldest gives way, and its asker gives up by itself.
pub(super) const PENDING_RANGES_MAX: usize = 64;

/// Who waits for what.
#[derive(Debug, Default)]
pub(super) struct RangeRequests {
    last_id: u64,
    pending: BTreeMap<u64, (NodeId, ReplyId)>,
}

impl RangeRequests {
    /// Numbers begin above `at`: answers to those of an earlier incarnation may still come.
    pub(super) fn new(last_id: u64) -> Self {
        Self { last_id, pending: BTreeMap::new() }
    }

    pub(super) fn pending_count(&self) -> usize {
        self.pending.len()
    }

    /// Nobody waits for this any more.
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
        // Asked after it was read: nothing leaves before it is durable.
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

/// None where the store has stopped, or has no view to give.
fn summarize_range(store: &Store, range: TokenPrefix) -> Option<RangeSummary> {
    let (snapshot, _) = store.take_snapshot().ok()?;
    let summary = summarize(&store.snapshot(snapshot), range, entry_limit(store, range, LISTED_ENTRIES_MAX));
    store.release_snapshot(snapshot);
    summary.ok()
}

// Clients' requests that wait for other members.

/// Requests that wait for members at a time; one more is refused.
pub(super) const PENDING_REQUESTS_MAX: usize = 4_096;
/// Reads that were answered, of which a member's answer may still come.
pub(super) const LATE_READS_MAX: usize = 1_024;
/// What a client has seen and this node lacks may come by another road: it is looked for this often.
const CONTEXT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The requests that wait for other members.
#[derive(Debug, Default)]
pub(super) struct QuorumRequests {
    last_id: u64,
    pending: BTreeMap<u64, PendingRequest>,
    /// When to look at which.
    timers: BTreeSet<(Duration, u64)>,
    /// Keys of reads that were answered before all who were asked had said what they hold.
    late_reads: BTreeMap<u64, Key>,
}

#[derive(Debug)]
struct PendingRequest {
    reply: ReplyId,
    key: Key,
    trace: Option<SpanRef>,
    kind: RequestKind,
    /// The other members as this began, of which so many must answer. Whoever joins meanwhile counts for nothing: a majority of the
    /// members then may have nobody in common with one of those before.
    voters: BTreeSet<NodeId>,
    /// Of those, and this node, so many are to take part.
    quorum: HowMany,
    /// Whether this node is one of them.
    counts_self: bool,
    /// Who has, and the digest of what it held.
    responses: BTreeMap<NodeId, u128>,
    contacted: usize,
    poll_at: Duration,
    retry_at: Duration,
    retry_delay: Duration,
    deadline: Duration,
}

#[derive(Debug)]
enum RequestKind {
    /// This to be stored.
    Write(Entry),
    /// To be shown what they hold, and all that this client has seen.
    Read(Option<ClientContext>),
}

/// How a request stands.
#[derive(Clone, Copy, Debug)]
struct QuorumProgress {
    /// So many others have answered,
    responded: usize,
    /// ... and so many must.
    required: usize,
    /// 1 where this member is one more.
    local: usize,
}

impl PendingRequest {
    /// Whether this member counts, and has not answered.
    fn is_awaiting(&self, id: NodeId) -> bool {
        self.voters.contains(&id) && !self.responses.contains_key(&id)
    }

    /// How many others have answered, and how many must, of those that count and still belong. Who leaves takes along what it has
    /// stored, this member (`own`) as well.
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
    /// Of an incarnation that begins with this timestamp: its questions have other numbers than those of incarnations before,
    /// whose answers may still come.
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

    /// Nobody waits for this any more.
    pub(super) fn cancel(&mut self, reply: ReplyId) {
        let request_id = self
            .pending
            .iter()
            .find(|(_, request)| request.reply == reply)
            .map(|(request_id, _)| *request_id);
        request_id.and_then(|request_id| self.remove(request_id));
    }

    /// Says when to look at a request next.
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
