//! Range queries, which show operators where in the hash space two members differ. An anti-entropy session
//! also finds the differing ranges, but it usually ends within milliseconds and keeps no result.
//!
//! An operator sends a *query* to this node, which then sends a *request* to the peer. As with quorum reads,
//! a node takes part only if it is an active, up-to-date member (`can_serve_quorum`).

use std::collections::BTreeMap;

use merkle::TokenPrefix;
use model::NodeId;
use storage::Store;

use crate::core::local::LocalNode;
use crate::core::peers::Peers;
use crate::core::{Action, CoreResponse, Env, RangeQuery, ReplyId};
use crate::ranges::{LISTED_ENTRIES_MAX, RangeRequest, RangeSummary, effective_entry_limit, summarize};
use crate::wire::Frame;

/// The maximum number of pending range requests. Above this limit, the oldest request is dropped and its
/// caller times out.
pub(in crate::core) const PENDING_RANGES_MAX: usize = 64;

/// The range requests that await a peer's response.
#[derive(Debug, Default)]
pub(in crate::core) struct RangeRequests {
    last_id: u64,
    pending: BTreeMap<u64, (NodeId, ReplyId)>,
}

impl RangeRequests {
    /// Creates an empty table whose request IDs start above `last_id`. The IDs must not repeat after a
    /// restart, because responses to requests from before the restart may still arrive.
    pub(in crate::core) fn new(last_id: u64) -> Self {
        Self { last_id, pending: BTreeMap::new() }
    }

    pub(in crate::core) fn pending_count(&self) -> usize {
        self.pending.len()
    }

    pub(in crate::core) fn cancel(&mut self, reply: ReplyId) {
        self.pending.retain(|_, (_, pending_reply)| *pending_reply != reply);
    }

    /// Sends an operator's query to the peer that it names.
    pub(in crate::core) fn handle_query(
        &mut self,
        query: RangeQuery,
        node: &mut LocalNode,
        peers: &mut Peers,
    ) {
        let RangeQuery { reply, peer, prefix } = query;
        if !node.can_serve_quorum() || !node.are_self_and_peer_members(peer) {
            return node.emit(Action::Respond { reply, response: CoreResponse::Range(None) });
        }
        self.last_id += 1;
        let request_id = self.last_id;
        self.pending.insert(request_id, (peer, reply));
        while self.pending.len() > PENDING_RANGES_MAX {
            self.pending.pop_first();
        }
        peers.ensure_membership_sent(peer, node);
        node.send(peer, Frame::RangeRequest(RangeRequest { request_id, prefix }));
    }

    pub(in crate::core) fn handle_response(
        &mut self,
        from: NodeId,
        request_id: u64,
        summary: Option<Box<RangeSummary>>,
        node: &mut LocalNode,
    ) {
        if self.pending.get(&request_id).is_some_and(|(peer, _)| *peer == from)
            && let Some((_, reply)) = self.pending.remove(&request_id)
        {
            node.emit(Action::Respond { reply, response: CoreResponse::Range(summary) });
        }
    }
}

/// Responds to a peer's request with a summary of the range in this node's store.
pub(in crate::core) fn handle_range_request(
    from: NodeId,
    request: RangeRequest,
    node: &mut LocalNode,
    env: Env<'_>,
) {
    let summary = node.can_serve_quorum().then(|| summarize_range(env.store, request.prefix)).flatten();
    let response = Frame::RangeResponse { request_id: request.request_id, summary: summary.map(Box::new) };
    // The summary must not describe data that a crash could still lose. So read the store's sequence number
    // after the summary, and delay the frame until all writes up to that number are durable.
    node.send_when_durable(from, response, env.store.last_seq());
}

/// Summarizes a range of tokens (key hashes). Returns `None` if the store has failed or cannot provide a
/// snapshot.
fn summarize_range(store: &Store, range: TokenPrefix) -> Option<RangeSummary> {
    let (snapshot, _) = store.take_snapshot().ok()?;
    let summary =
        summarize(&store.snapshot(snapshot), range, effective_entry_limit(store, range, LISTED_ENTRIES_MAX));
    store.release_snapshot(snapshot);
    summary.ok()
}
