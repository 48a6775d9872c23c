//! The replica side of quorum reads and writes. It has no state apart from its pending store operations.
//!
//! A *rumor* spreads a new write by gossip. A `Rule` is a safety rule that only the simulator can disable.

use model::{Context, Entry, Hlc, Key, Kind, NodeId, Sibling};
use storage::{ListingPage, ListingQuery, ListingRow, Seq};

use super::QuorumContext;
use crate::core::local::LocalNode;
use crate::core::rumors::ENTRY_BYTES_MAX;
use crate::core::{Action, Env, PendingOp, ingest, sessions};
use crate::quorum::{
    BatchEntries, BatchItems, BatchKeys, BatchRequest, KeyBounds, KeyOperation, KeyPage, KeyRequest,
    KeyResponse, context_bytes, entry_digest,
};
use crate::rules::Rule;
use crate::wire::Frame;

/// While more writes than this await a flush, acknowledgements wait outside the send queue, which would drop them
/// once it is half full.
const QUEUED_ACKS_MAX: u64 = 128;
/// The maximum total size of the entries in the response to a batch of reads.
const RESPONSE_BYTES_MAX: usize = 32 << 10;
/// The response to a listing ends at either limit.
const LISTED_KEYS_MAX: usize = 4 * BatchItems::KEYS_MAX;
const LISTED_BYTES_MAX: usize = 128 << 10;

fn has_flush_backlog(env: Env<'_>) -> bool {
    env.store.last_assigned_seq().0.saturating_sub(env.store.durable_seq().0) > QUEUED_ACKS_MAX
}

/// Handles a coordinator's read or write. A node that is *behind* (it may lack data) rejects both. For a
/// read, it could return incomplete data (`Rule::BehindNodeRejectsClients`). For a write, it could mistake a
/// sibling that it lacks for one that was already replaced (`Rule::BehindNodeIgnoresRumors`).
pub(in crate::core) fn handle_key_request(from: NodeId, request: KeyRequest, cx: &mut QuorumContext<'_>) {
    let KeyRequest { request_id, key, operation, trace: _ } = request;
    if !cx.node.can_serve_quorum() {
        return send_key_response(from, request_id, KeyResponse::Unavailable, cx.node);
    }
    let (entry, informed_members) = match operation {
        // A node that lost records can resume serving before it has recovered all of them. Until the recovery
        // is complete, it accepts writes but must not count toward a read quorum.
        KeyOperation::Read { .. } if !cx.node.has_complete_data() => {
            return send_key_response(from, request_id, KeyResponse::Unavailable, cx.node);
        }
        KeyOperation::Read { known_digest } => {
            return serve_read(from, request_id, &key, known_digest, cx.node, cx.env);
        }
        // A leaving node rejects writes. It hands its data to another member in one anti-entropy session.
        // That session may already have started, and would then miss the new write.
        KeyOperation::Write { .. } | KeyOperation::Patch { .. } if cx.node.is_leaving() => {
            return send_key_response(from, request_id, KeyResponse::Unavailable, cx.node);
        }
        KeyOperation::Write { entry, informed_members } => (entry, informed_members),
        KeyOperation::Patch { patch, informed_members, attempt } => {
            match cx.env.store.rebuild_entry(&key, &patch) {
                Ok(Some(entry)) => (entry, informed_members),
                // Even a read repair, which wants no other response, gets this one.
                Ok(None) => {
                    let (watermark, response) =
                        (cx.node.meta.stability.watermark, KeyResponse::NeedsEntry { key, attempt });
                    return cx.node.send(from, Frame::KeyResponse { request_id, watermark, response });
                }
                Err(_) => return send_key_response(from, request_id, KeyResponse::Unavailable, cx.node),
            }
        }
    };
    let Some((entry, is_accepted)) = admit_write(from, &key, entry, cx) else {
        return send_key_response(from, request_id, KeyResponse::Unavailable, cx.node);
    };
    // A request ID of zero suppresses the acknowledgement.
    let request_id = if is_accepted { request_id } else { 0 };
    ingest::merge_entries(
        from,
        PendingOp::ReplicaWrite { from, request_id, informed_members, key: key.clone() },
        vec![(key, entry)],
        cx.node,
        cx.peers,
        cx.env,
    );
}

/// Returns the entry to merge, if any, and whether its write may be acknowledged.
fn admit_write(from: NodeId, key: &Key, entry: Entry, cx: &mut QuorumContext<'_>) -> Option<(Entry, bool)> {
    // Reject the write if it exceeds the store's disk budget for data from peers.
    if !cx.env.store.admit_from_peer(key, &entry) {
        return None;
    }
    // Find the dot (ID) of the client's write, which is the newest write in the entry. Unless the write was a
    // delete, it created the newest sibling (the `winner`). `filter_rumor_entry` drops siblings that appear
    // to have been replaced or deleted. If the filter drops the new sibling, the write must not be
    // acknowledged.
    let newest_timestamp = entry.context().max_timestamp();
    // A write that changes nothing copies its key's entry, whose marker or expired value may be collected here already.
    let horizon = cx.env.store.gc_bounds().horizon;
    let is_value =
        |sibling: &&Sibling| sibling.kind() != Kind::ResetMarker && !sibling.expiry().is_expired_at(horizon);
    let written_dot =
        entry.winner().filter(is_value).map(Sibling::dot).filter(|dot| dot.hlc == newest_timestamp);
    let Some(entry) = ingest::filter_rumor_entry(key, entry, cx.node, cx.env) else {
        sessions::request_repair(from, cx.node, cx.repair, cx.env);
        return None;
    };
    let is_accepted =
        written_dot.is_none_or(|dot| entry.siblings().iter().any(|sibling| sibling.dot() == dot));
    Some((entry, is_accepted))
}

/// Handles a batch under the same conditions as single requests.
pub(in crate::core) fn handle_batch_request(from: NodeId, request: BatchRequest, cx: &mut QuorumContext<'_>) {
    let BatchRequest { request_id, items, informed_members, trace: _ } = request;
    let can_serve = cx.node.can_serve_quorum() && items.key_count() <= BatchItems::KEYS_MAX;
    let confirmed = match items {
        // A probe takes this path too, so that its response follows those of earlier writes.
        BatchItems::Writes(writes) if can_serve && !cx.node.is_leaving() => {
            let mut entries = Vec::with_capacity(writes.len());
            let mut confirmed = Vec::with_capacity(writes.len());
            for (key, entry) in writes {
                let admitted = admit_write(from, &key, entry, cx);
                confirmed.push(matches!(admitted, Some((_, true))));
                entries.extend(admitted.map(|(entry, _)| (key, entry)));
            }
            let keys = entries.iter().map(|(key, _)| key.clone()).collect();
            let op = PendingOp::ReplicaBatch { from, request_id, informed_members, keys, confirmed };
            return ingest::merge_entries(from, op, entries, cx.node, cx.peers, cx.env);
        }
        BatchItems::Digests(digests) if can_serve && cx.node.has_complete_data() => {
            // Many large entries would stall the protocol, so they are left to single requests.
            let mut bytes = 0;
            let matches = |(key, digest): &(Key, u128)| {
                bytes <= 2 * ENTRY_BYTES_MAX
                    && cx.env.store.get(key).is_ok_and(|entry| {
                        bytes += entry.as_ref().map_or(0, Entry::estimated_size);
                        entry_digest(key, entry.as_ref(), &cx.node.meta.digest_key) == *digest
                    })
            };
            digests.iter().map(matches).collect()
        }
        BatchItems::Reads(reads) if can_serve && cx.node.has_complete_data() => {
            return serve_reads(from, request_id, &reads, cx.node, cx.env);
        }
        BatchItems::Listing(bounds) if can_serve && cx.node.has_complete_data() => {
            return serve_listing(from, request_id, bounds, cx.node, cx.env);
        }
        BatchItems::Writes(_) | BatchItems::Digests(_) | BatchItems::Reads(_) | BatchItems::Listing(_) => {
            Vec::new()
        }
    };
    send_batch_response(from, request_id, confirmed, cx.node, cx.env);
}

/// Responds with the entries that have writes which the coordinator lacks. If there are none, the response says nothing about
/// this node's data, so it waits for no flush.
fn serve_reads(to: NodeId, request_id: u64, reads: &[(Key, Context)], node: &mut LocalNode, env: Env<'_>) {
    let mut confirmed = vec![false; reads.len()];
    let mut entries = Vec::new();
    let mut contexts = Vec::new();
    let mut read_bytes = 0;
    let mut response_bytes = 0;
    for (index, ((key, known), is_confirmed)) in (0..).zip(reads.iter().zip(&mut confirmed)) {
        // Many large entries would stall the protocol, so they are left to single requests.
        if read_bytes > 2 * ENTRY_BYTES_MAX {
            break;
        }
        let Ok(entry) = env.store.get(key) else { continue };
        let entry = entry.unwrap_or_default();
        let size = entry.estimated_size();
        let context_size = context_bytes(key, entry.context());
        read_bytes += size;
        if known.includes(entry.context()) {
            *is_confirmed = true;
        } else if response_bytes + size <= RESPONSE_BYTES_MAX {
            *is_confirmed = true;
            response_bytes += size;
            entries.push((index, entry));
        } else if response_bytes + context_size <= RESPONSE_BYTES_MAX {
            response_bytes += context_size;
            contexts.push((index, entry.context().clone()));
        }
    }
    let watermark = node.meta.stability.watermark;
    if entries.is_empty() && contexts.is_empty() {
        return node.send(to, Frame::BatchResponse { request_id, watermark, confirmed });
    }
    let response = BatchEntries { request_id, watermark, confirmed, entries, contexts };
    node.send_when_durable(to, Frame::BatchEntries(Box::new(response)), env.store.last_seq());
}

/// Lists the keys with expired values too, because those may still be visible on other members.
fn serve_listing(to: NodeId, request_id: u64, bounds: KeyBounds, node: &mut LocalNode, env: Env<'_>) {
    let KeyBounds { prefix, start, end } = bounds;
    let query = ListingQuery { prefix, start, end, now: Hlc::ZERO, ..ListingQuery::default() };
    let Ok(ListingPage { rows, next }) = env.store.list(&query, LISTED_KEYS_MAX, LISTED_BYTES_MAX) else {
        return send_batch_response(to, request_id, Vec::new(), node, env);
    };
    let keys =
        rows.into_iter().map(|(ListingRow::Key(key, _) | ListingRow::CommonPrefix(key))| key).collect();
    let response =
        BatchKeys { request_id, watermark: node.meta.stability.watermark, page: KeyPage { keys, next } };
    node.send(to, Frame::BatchKeys(Box::new(response)));
}

/// Sends a response once everything that it confirms is durable.
pub(in crate::core) fn send_batch_response(
    to: NodeId,
    request_id: u64,
    confirmed: Vec<bool>,
    node: &mut LocalNode,
    env: Env<'_>,
) {
    let acks_only_durable = node.config.rules.is_enabled(Rule::AckWriteOnlyDurable);
    // The response to a probe waits here too, so that it does not overtake that to the items.
    if acks_only_durable && node.can_serve_quorum() && has_flush_backlog(env) {
        let op = node.register_op(PendingOp::ReplicaBatchFlush { from: to, request_id, confirmed });
        return node.emit(Action::AwaitDurable { op, seq: env.store.last_seq() });
    }
    let waits_for_flush = acks_only_durable && confirmed.contains(&true);
    let seq = if waits_for_flush { env.store.last_seq() } else { Seq::default() };
    let watermark = node.meta.stability.watermark;
    node.send_when_durable(to, Frame::BatchResponse { request_id, watermark, confirmed }, seq);
}

/// Responds with the digest of the local entry. Also sends the entry, unless its digest equals
/// `known_digest`, the digest of the coordinator's entry.
fn serve_read(
    to: NodeId,
    request_id: u64,
    key: &Key,
    known_digest: u128,
    node: &mut LocalNode,
    env: Env<'_>,
) {
    // The error can be discarded here, because the store reports its own failures.
    let Ok(stored_entry) = env.store.get(key) else {
        return send_key_response(to, request_id, KeyResponse::Unavailable, node);
    };
    let digest = entry_digest(key, stored_entry.as_ref(), &node.meta.digest_key);
    let response = match stored_entry.filter(|_| digest != known_digest) {
        Some(entry) if entry.estimated_size() > ENTRY_BYTES_MAX => {
            KeyResponse::TooLarge { digest, context: entry.context().clone() }
        }
        entry => KeyResponse::Value { digest, entry },
    };
    // The entry must be durable before it is sent, so the frame waits until the store has flushed all writes
    // up to `last_seq`. That number is taken after the read, so it covers the entry.
    //
    // Each response also carries this node's watermark: the time up to which every member has every write.
    let watermark = node.meta.stability.watermark;
    node.send_when_durable(to, Frame::KeyResponse { request_id, watermark, response }, env.store.last_seq());
}

/// Continues a replica write after its merge. The acknowledgement is sent once the write is durable.
pub(in crate::core) fn handle_write_stored(
    from: NodeId,
    request_id: u64,
    informed_members: Vec<NodeId>,
    key: Key,
    changed: bool,
    cx: &mut QuorumContext<'_>,
) {
    if changed {
        // Spread the write as a rumor, but skip the members that already have it.
        cx.rumors.enqueue(cx.env.now.mono, key, informed_members.into_iter().chain([from]));
    }
    if request_id == 0 {
        return;
    }
    let waits_for_flush = cx.node.config.rules.is_enabled(Rule::AckWriteOnlyDurable);
    let seq = if waits_for_flush { cx.env.store.last_assigned_seq() } else { Seq::default() };
    if waits_for_flush && has_flush_backlog(cx.env) {
        let op = cx.node.register_op(PendingOp::ReplicaWriteFlush { from, request_id });
        return cx.node.emit(Action::AwaitDurable { op, seq });
    }
    // The acknowledgement waits in the send queue, so the flush releases it without waking this thread.
    let (watermark, response) = (cx.node.meta.stability.watermark, KeyResponse::Stored);
    cx.node.send_when_durable(from, Frame::KeyResponse { request_id, watermark, response }, seq);
}

/// Sends a response, unless `request_id` is zero, which means that no response is wanted.
pub(in crate::core) fn send_key_response(
    to: NodeId,
    request_id: u64,
    response: KeyResponse,
    node: &mut LocalNode,
) {
    if request_id != 0 {
        let watermark = node.meta.stability.watermark;
        node.send(to, Frame::KeyResponse { request_id, watermark, response });
    }
}
