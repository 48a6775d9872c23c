//! The exchange of a single key, which handles every case that a [batch](super::batches) cannot: patches, entries that need a
//! session, a full disk, and read repair.
//!
//! A read can carry a *client context*, which lists the writes that the client has already seen. The read
//! then also waits until this node has those writes.

use std::time::Duration;

use model::{ClientContext, Context, Entry, Key, NodeId};
use storage::Store;

use super::QuorumContext;
use super::delivery::Deliveries;
use super::request::Request;
use super::targets::choose_first_targets;
use crate::core::patches::fits_frame;
use crate::core::rumors::ENTRY_BYTES_MAX;
use crate::core::{CoreResponse, PendingOp, ingest, sessions};
use crate::quorum::{KeyOperation, KeyRequest, KeyResponse, QuorumError, entry_digest};
use crate::rules::Rule;
use crate::wire::Frame;

/// The size of the largest entry that the response to a read carries, if the store has it.
const RESPONSE_ENTRY_BYTES_MAX: usize = 16 << 10;
/// The maximum total size of the entries that pending reads hold because the disk has no space for them.
pub(super) const UNSTORED_BYTES_MAX: usize = 4 * ENTRY_BYTES_MAX;
/// The first retry of a read comes sooner than that of a write, because reads are cheap.
const READ_RETRY_DELAY: Duration = Duration::from_millis(25);
/// How often a read checks whether the writes in the client's context have arrived by rumor or session.
const CONTEXT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The placeholder digest for the response to a write. Only reads compare the recorded digests.
const NO_DIGEST: u128 = 0;

#[derive(Debug)]
pub(super) enum KeyTask {
    Write(Entry, Deliveries),
    /// A read that succeeds only if the store has the replicas' entries afterwards.
    ReadBeforeWrite,
    /// A read that returns the entry, which must cover the client's context if there is one.
    Read(Option<ClientContext>),
}

impl KeyTask {
    pub fn write(entry: Entry) -> Self {
        Self::Write(entry, Deliveries::default())
    }
}

#[derive(Debug)]
pub(super) struct KeyExchange {
    key: Key,
    /// The position of the key in the caller's batch.
    index: usize,
    task: KeyTask,
    /// The digest of each replica that has responded.
    digests: Vec<(NodeId, u128)>,
    /// The entries of a read's responses for which the disk had no space. They are merged only into the result.
    unstored: Vec<Entry>,
    /// The largest number of members that any attempt was sent to.
    contacted_count: usize,
}

impl KeyExchange {
    pub fn new(key: Key, index: usize, task: KeyTask) -> Self {
        Self { key, index, task, digests: Vec::new(), unstored: Vec::new(), contacted_count: 0 }
    }

    pub fn unstored_bytes(&self) -> usize {
        self.unstored.iter().map(Entry::estimated_size).sum()
    }

    /// A write also spreads as a rumor, which skips the members that this attempt contacts.
    pub fn start(&mut self, request: &mut Request, cx: &mut QuorumContext<'_>) {
        let now = cx.env.now.mono;
        if !matches!(self.task, KeyTask::Write(..)) {
            request.set_first_retry_delay(READ_RETRY_DELAY);
            self.send(request, cx);
            return;
        }
        let contacted = self.send(request, cx);
        cx.rumors.enqueue_sent(now, self.key.clone(), &contacted, &cx.peers.unreached(&contacted, now));
    }

    pub fn poll_at(&self, now: Duration) -> Duration {
        if let KeyTask::Read(Some(_)) = self.task { now + CONTEXT_POLL_INTERVAL } else { Duration::MAX }
    }

    pub fn poll(&mut self, request: &mut Request, cx: &mut QuorumContext<'_>) {
        if cx.env.now.mono >= request.retry_at {
            self.send(request, cx);
        }
    }

    /// Sends the request to live members that have not responded, and returns those members. The first
    /// attempt goes to some of the nearest, and retries go to all.
    fn send(&mut self, request: &mut Request, cx: &mut QuorumContext<'_>) -> Vec<NodeId> {
        let Self { key, task, .. } = self;
        let mut targets = request.awaited_peers(cx);
        // Any member may be the only one that has the writes in the client's context.
        if self.contacted_count == 0 && !matches!(task, KeyTask::Read(Some(_))) {
            choose_first_targets(&mut targets, &request.requirement, matches!(task, KeyTask::Write(..)), cx);
        }
        self.contacted_count = self.contacted_count.max(targets.len());
        let bytes = if let KeyTask::Write(entry, _) = task { entry.estimated_size() } else { 0 };
        request.schedule_retry(&targets, bytes, cx);
        let known_digest = match task {
            KeyTask::Write(..) => NO_DIGEST,
            KeyTask::ReadBeforeWrite | KeyTask::Read(_) => {
                // The store reports its own failure.
                let Ok(stored) = cx.env.store.get(key) else { return Vec::new() };
                entry_digest(key, stored.as_ref(), &cx.node.meta.digest_key)
            }
        };
        for peer in &targets {
            request.prepare_to_ask(*peer, cx);
            let operation = match task {
                KeyTask::Write(entry, deliveries) => {
                    let informed = cx.informed_among(targets.iter().copied().chain([cx.node.meta.node]));
                    deliveries.next_operation(*peer, key, entry, informed, cx)
                }
                KeyTask::ReadBeforeWrite | KeyTask::Read(_) => KeyOperation::Read { known_digest },
            };
            // The frame need not wait for a flush. A write is already durable, and a read request contains no data.
            let frame =
                KeyRequest { request_id: request.id, key: key.clone(), operation, trace: request.trace };
            cx.node.send(*peer, Frame::KeyRequest(Box::new(frame)));
        }
        targets
    }

    /// Sends the whole entry of a write to a replica that could not apply the patch of `attempt`.
    fn send_whole_entry(&mut self, request: &Request, to: NodeId, attempt: u32, cx: &mut QuorumContext<'_>) {
        let KeyTask::Write(entry, deliveries) = &mut self.task else { return };
        if entry.estimated_size() > ENTRY_BYTES_MAX {
            sessions::request_repair(to, cx.node, cx.repair, cx.env);
        } else if deliveries.should_send_whole(to, attempt) {
            let informed_members = cx.informed_among(deliveries.recipients());
            let operation = KeyOperation::Write { entry: entry.clone(), informed_members };
            let frame =
                KeyRequest { request_id: request.id, key: self.key.clone(), operation, trace: request.trace };
            cx.node.send(to, Frame::KeyRequest(Box::new(frame)));
        }
    }

    /// `spare_bytes` is the memory that is left for an entry which does not fit on the disk. If it does not fit there either,
    /// a retry fetches it again.
    pub fn handle_response(
        &mut self,
        request: &mut Request,
        from: NodeId,
        response: KeyResponse,
        spare_bytes: usize,
        cx: &mut QuorumContext<'_>,
    ) {
        let Self { key, task, .. } = &*self;
        // An entry that is too large for a frame needs a session, after which a retry checks again.
        let (digest, is_transferred) = match (task, response) {
            (_, KeyResponse::Unavailable) => return request.availability.record_refusal(from),
            (_, KeyResponse::NeedsEntry { attempt, .. }) => {
                if request.is_awaiting(from) {
                    self.send_whole_entry(request, from, attempt, cx);
                }
                return;
            }
            (KeyTask::Write(..), KeyResponse::Stored) => (NO_DIGEST, true),
            (KeyTask::Write(entry, _), KeyResponse::Value { digest, entry: remote_entry }) => {
                let is_same = digest == entry.digest(key, &cx.node.meta.digest_key);
                let includes_write =
                    remote_entry.is_some_and(|remote| remote.context().includes(entry.context()));
                (NO_DIGEST, is_same || includes_write)
            }
            (KeyTask::Write(entry, _), KeyResponse::TooLarge { context, .. }) => {
                (NO_DIGEST, context.includes(entry.context()))
            }
            (_, KeyResponse::Stored) => return,
            (_, KeyResponse::Value { digest, entry: Some(entry) })
                if cx.node.config.rules.is_enabled(Rule::MergeBeforeReadQuorum) =>
            {
                let Some(unstored) = merge_read_response(from, request.id, digest, key, entry, cx) else {
                    return;
                };
                if !request.is_awaiting(from) || unstored.estimated_size() > spare_bytes {
                    return;
                }
                self.unstored.push(unstored);
                (digest, true)
            }
            // The replica has no entry or has the same entry as this node, so there is nothing to merge.
            (_, KeyResponse::Value { digest, .. }) => (digest, true),
            (_, KeyResponse::TooLarge { digest, context }) => {
                (digest, stored_entry_includes(key, &context, cx.env.store))
            }
        };
        if is_transferred {
            self.record_response(request, from, digest);
        } else {
            sessions::request_repair(from, cx.node, cx.repair, cx.env);
        }
    }

    pub fn record_response(&mut self, request: &mut Request, from: NodeId, digest: u128) {
        if request.is_awaiting(from) {
            request.responses.insert(from, vec![true]);
            self.digests.push((from, digest));
        }
    }

    /// Returns the response if the request has its quorum and, for a read, the result covers the client's context.
    pub fn try_complete(&self, request: &Request, cx: &QuorumContext<'_>) -> Option<CoreResponse> {
        request.result(0, cx.node).ok()?;
        let client_context = match &self.task {
            KeyTask::Read(client_context) => client_context,
            KeyTask::Write(..) | KeyTask::ReadBeforeWrite => {
                let is_stored = |entry: &Entry| {
                    entry.is_blank() || stored_entry_includes(&self.key, entry.context(), cx.env.store)
                };
                let result = self.unstored.iter().all(is_stored).ok_or(QuorumError::NoSpace);
                return Some(CoreResponse::Batch(vec![(self.index, result)]));
            }
        };
        // If the store has failed, it reports that failure itself.
        let mut result = cx.env.store.get(&self.key).ok()?;
        for entry in self.unstored.iter().filter(|entry| !entry.is_blank()) {
            result.get_or_insert_default().merge(entry);
        }
        let bounds = cx.node.meta.stability.gc_bounds();
        let rules = cx.node.config.rules;
        let now_ms = cx.env.clock.read_expiry_clock(bounds.horizon, cx.env.now, rules).now_ms;
        if let Some(context) = client_context
            && rules.is_enabled(Rule::ReadWaitsForContext)
            && !context.is_satisfied_by(result.as_ref(), bounds.watermark, bounds.horizon, now_ms)
        {
            return None;
        }
        Some(match result {
            Some(entry) if self.unstored.is_empty() && entry.estimated_size() > RESPONSE_ENTRY_BYTES_MAX => {
                CoreResponse::ReadLargeEntry
            }
            entry => CoreResponse::Read(Ok(entry)),
        })
    }

    pub fn failure(&self, error: QuorumError) -> CoreResponse {
        match self.task {
            KeyTask::Read(_) => CoreResponse::Read(Err(error)),
            KeyTask::Write(..) | KeyTask::ReadBeforeWrite => {
                CoreResponse::Batch(vec![(self.index, Err(error))])
            }
        }
    }

    /// Repairs the replicas that have answered a completed read. Returns the key if others may still answer it.
    pub fn repair_replicas(&self, cx: &mut QuorumContext<'_>) -> Option<Key> {
        if let KeyTask::Write(..) = self.task {
            return None;
        }
        for (replica, digest) in &self.digests {
            read_repair(*replica, &self.key, *digest, cx);
        }
        if self.digests.len() < self.contacted_count { Some(self.key.clone()) } else { None }
    }
}

/// Handles a response to a request that has already ended. The response to a read of `read_key` is still merged, and can
/// trigger a read repair.
pub(super) fn handle_late_response(
    from: NodeId,
    request_id: u64,
    read_key: Option<&Key>,
    response: KeyResponse,
    cx: &mut QuorumContext<'_>,
) {
    match (response, read_key) {
        // The rumor of a write skips this replica. Only its first attempt is answered, so the entry is sent once.
        (KeyResponse::NeedsEntry { key, attempt: 0 }, _) => read_repair(from, &key, NO_DIGEST, cx),
        (KeyResponse::Value { digest, entry: Some(entry) }, Some(key)) => {
            merge_read_response(from, request_id, digest, key, entry, cx);
        }
        (KeyResponse::Value { digest, entry: None }, Some(key)) => read_repair(from, key, digest, cx),
        _ => {}
    }
}

/// Merges a replica's entry. As with a rumor, values known to be replaced or deleted are removed first. The response counts
/// toward the quorum once the merge has completed. Returns the entry instead if the disk has no space for it.
fn merge_read_response(
    from: NodeId,
    request_id: u64,
    digest: u128,
    key: &Key,
    entry: Entry,
    cx: &mut QuorumContext<'_>,
) -> Option<Entry> {
    let has_space = cx.env.store.admit_from_peer(key, &entry);
    let Some(entry) = ingest::filter_rumor_entry(key, entry, cx.node, cx.env) else {
        sessions::request_repair(from, cx.node, cx.repair, cx.env);
        return None;
    };
    if !has_space {
        return Some(entry);
    }
    let op = PendingOp::ReadResponse { from, request_id, digest, key: key.clone() };
    ingest::merge_entries(from, op, vec![(key.clone(), entry)], cx.node, cx.peers, cx.env);
    None
}

/// Returns whether the stored entry has seen all writes in `context` (a version vector).
pub(super) fn stored_entry_includes(key: &Key, context: &Context, store: &Store) -> bool {
    store
        .get(key)
        .is_ok_and(|stored_entry| stored_entry.is_some_and(|entry| entry.context().includes(context)))
}

/// Sends the local entry to a replica if the digest that the replica reported differs.
pub(super) fn read_repair(to: NodeId, key: &Key, replica_digest: u128, cx: &mut QuorumContext<'_>) {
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
