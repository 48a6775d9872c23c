//! The coordinator side of *batches*: many writes or digests in one frame, with one response from each replica.
//!
//! A batch is only the fast path. It ends early if replicas refuse some keys or run an older version, and the caller
//! then repeats those keys as single requests, which handle every special case.
//!
//! On a thin link, a batch may still be in flight when a retry is due. The retry is therefore a *probe*, an empty batch
//! whose response follows that of the real one. The items are sent again only if an empty response arrives first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::{Hlc, NodeId};

use super::QuorumContext;
use super::counting::{QuorumRequirement, should_ignore_response};
use super::targets::{choose_first_targets, network_delay};
use crate::backoff::Backoff;
use crate::capabilities::Capabilities;
use crate::core::local::LocalNode;
use crate::core::{Action, CoreResponse, QuorumBatch, ReplyId};
use crate::quorum::{BatchItems, BatchRequest, QuorumError};
use crate::wire::Frame;

/// The delay doubles with each retry, because probes queue up behind a backlog.
const RETRY_DELAY: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(4);
/// Further batches are rejected.
const PENDING_BATCHES_MAX: usize = 1_024;

#[derive(Debug)]
struct PendingBatch {
    batch: QuorumBatch,
    requirement: QuorumRequirement,
    /// The replicas to which the items may still be on their way.
    in_flight: BTreeSet<NodeId>,
    responses: BTreeMap<NodeId, Vec<bool>>,
    retry_at: Duration,
    backoff: Backoff,
    deadline: Duration,
}

#[derive(Debug)]
pub(in crate::core) struct BatchCoordinator {
    last_id: u64,
    pending: BTreeMap<u64, PendingBatch>,
}

impl BatchCoordinator {
    /// The IDs differ from those of earlier incarnations, whose responses may still arrive. They also differ from the
    /// IDs of single requests, because a replica's trace spans are keyed by them.
    pub(in crate::core) fn new(incarnation_start: Hlc) -> Self {
        Self { last_id: incarnation_start.as_u64() ^ (1 << 63), pending: BTreeMap::new() }
    }

    pub(in crate::core) fn next_deadline(&self) -> Option<Duration> {
        self.pending.values().map(|pending| pending.retry_at).min()
    }

    pub(in crate::core) fn cancel(&mut self, reply: ReplyId) {
        self.pending.retain(|_, pending| pending.batch.reply != reply);
    }

    pub(in crate::core) fn start(&mut self, batch: QuorumBatch, cx: &mut QuorumContext<'_>) {
        let (now, is_write) = (cx.env.now.mono, matches!(batch.items, BatchItems::Writes(_)));
        let mut pending = PendingBatch {
            requirement: QuorumRequirement::new(batch.quorum, is_write, cx.node),
            in_flight: BTreeSet::new(),
            responses: BTreeMap::new(),
            retry_at: now,
            backoff: Backoff::new(RETRY_DELAY, RETRY_DELAY_MAX),
            deadline: now + batch.timeout,
            batch,
        };
        let Some(mut targets) =
            pending.awaited_peers(cx).filter(|_| self.pending.len() < PENDING_BATCHES_MAX)
        else {
            let response =
                CoreResponse::Batch(vec![Err(QuorumError::Unavailable); pending.batch.items.key_count()]);
            return cx.node.emit(Action::Respond { reply: pending.batch.reply, response });
        };
        choose_first_targets(&mut targets, &pending.requirement, /* wants_spares */ true, cx);
        self.last_id += 1;
        pending.send(self.last_id, &targets, cx);
        if let BatchItems::Writes(writes) = &pending.batch.items {
            let unreached = cx.peers.unreached(&targets, now);
            writes.iter().for_each(|(key, _)| cx.rumors.enqueue_sent(now, key.clone(), &targets, &unreached));
        }
        self.pending.insert(self.last_id, pending);
    }

    pub(in crate::core) fn handle_response(
        &mut self,
        from: NodeId,
        request_id: u64,
        replica_watermark: Hlc,
        confirmed: Vec<bool>,
        cx: &mut QuorumContext<'_>,
    ) {
        let Some(pending) = self.pending.get_mut(&request_id) else { return };
        if pending.in_flight.remove(&from) && confirmed.is_empty() {
            pending.retry_at = pending.retry_at.min(cx.env.now.mono + RETRY_DELAY);
        }
        if confirmed.len() != pending.batch.items.key_count()
            || !pending.requirement.is_eligible(from)
            || should_ignore_response(replica_watermark, cx.node)
        {
            return;
        }
        pending.responses.insert(from, confirmed);
        if pending.has_enough_responses(cx.node)
            && (pending.in_flight.is_empty() || pending.is_confirmed(cx.node))
        {
            pending.respond(cx.node);
            self.pending.remove(&request_id);
        }
    }

    pub(in crate::core) fn poll(&mut self, cx: &mut QuorumContext<'_>) {
        let now = cx.env.now.mono;
        self.pending.retain(|request_id, pending| {
            if now < pending.retry_at {
                return true;
            }
            // If some replicas have refused keys, the others get half of the time to confirm them.
            let reserve = if pending.has_enough_responses(cx.node) {
                pending.batch.timeout / 2
            } else {
                Duration::ZERO
            };
            let targets = pending
                .awaited_peers(cx)
                .filter(|_| now + reserve < pending.deadline && !pending.is_confirmed(cx.node));
            match &targets {
                Some(targets) => pending.send(*request_id, targets, cx),
                None => pending.respond(cx.node),
            }
            targets.is_some()
        });
    }

    /// Ends all batches because this node is stopping.
    pub(in crate::core) fn finish_all(&mut self, node: &mut LocalNode) {
        std::mem::take(&mut self.pending).values().for_each(|pending| pending.respond(node));
    }
}

impl PendingBatch {
    /// Returns the live replicas that have not responded, or `None` if the batch cannot continue.
    fn awaited_peers(&self, cx: &QuorumContext<'_>) -> Option<Vec<NodeId>> {
        let is_awaited =
            |peer: &NodeId| self.requirement.is_eligible(*peer) && !self.responses.contains_key(peer);
        let peers: Vec<NodeId> = cx.peers.live_peers(cx.node).iter().copied().filter(is_awaited).collect();
        let accepts_batches = |peer: &NodeId| !cx.peers.is_known_to_lack(*peer, Capabilities::BATCHES);
        (cx.node.can_serve_quorum() && peers.iter().all(accepts_batches)).then_some(peers)
    }

    fn send(&mut self, request_id: u64, targets: &[NodeId], cx: &mut QuorumContext<'_>) {
        let bytes = match &self.batch.items {
            BatchItems::Writes(writes) => writes.iter().map(|(_, entry)| entry.estimated_size()).sum(),
            BatchItems::Digests(_) => 0,
        };
        let delay =
            self.backoff.next_delay(/* jitter */ 1.0) + network_delay(targets, bytes, &self.requirement, cx);
        self.retry_at = self.deadline.min(cx.env.now.mono + delay);
        for peer in targets {
            let (items, informed_members, trace) = match self.in_flight.insert(*peer) {
                true => {
                    (self.batch.items.clone(), cx.informed_among(targets.iter().copied()), self.batch.trace)
                }
                false => (BatchItems::Writes(Vec::new()), Vec::new(), None),
            };
            cx.peers.ensure_membership_sent(*peer, cx.node);
            let request = BatchRequest { request_id, items, informed_members, trace };
            cx.node.send(*peer, Frame::BatchRequest(Box::new(request)));
        }
    }

    fn has_enough_responses(&self, node: &LocalNode) -> bool {
        self.requirement.progress(self.responses.keys(), node).check().is_ok()
    }

    fn is_confirmed(&self, node: &LocalNode) -> bool {
        self.results(node).all(|result| result.is_ok())
    }

    fn results(&self, node: &LocalNode) -> impl Iterator<Item = Result<(), QuorumError>> {
        (0..self.batch.items.key_count()).map(move |index| {
            let confirmers =
                self.responses.iter().filter(|(_, confirmed)| confirmed.get(index) == Some(&true));
            self.requirement.progress(confirmers.map(|(peer, _)| peer), node).check()?;
            if node.can_serve_quorum() { Ok(()) } else { Err(QuorumError::Unavailable) }
        })
    }

    fn respond(&self, node: &mut LocalNode) {
        let response = CoreResponse::Batch(self.results(node).collect());
        node.emit(Action::Respond { reply: self.batch.reply, response });
    }
}
