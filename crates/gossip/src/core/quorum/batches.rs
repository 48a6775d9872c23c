//! The coordinator side of *batches*: many writes, reads or digests in one frame, with one response from each replica.
//!
//! A batch is only the fast path. It ends early if replicas refuse some keys, and the caller
//! then repeats those keys as single requests, which handle every special case.
//!
//! On a thin link, a batch may still be in flight when a retry is due. The retry is therefore a *probe*, an empty batch
//! whose response follows that of the real one. The items are sent again only if an empty response arrives first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::{Hlc, NodeId};

use super::QuorumContext;
use super::availability::Availability;
use super::coordinator::stored_entry_includes;
use super::counting::{QuorumRequirement, should_ignore_response};
use super::spares::SparePolicy;
use super::targets::{choose_first_targets, network_delay};
use crate::backoff::Backoff;
use crate::core::local::LocalNode;
use crate::core::rumors::can_exchange_rumors;
use crate::core::{CoreResponse, PendingOp, QuorumBatch, ReplyId, ingest};
use crate::quorum::{
    BatchEntries, BatchItems, BatchKeys, BatchRequest, GROUP_BYTES_MAX, KeyPage, QuorumError, write_bytes,
};
use crate::wire::{Frame, Rumor};

/// The delay doubles with each retry, because probes queue up behind a backlog.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(4);
/// A client waits for a group, which must reach a replica that returns shortly before the timeout.
const GROUP_RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// Further batches are rejected.
pub(in crate::core) const PENDING_BATCHES_MAX: usize = 1_024;

#[derive(Debug)]
struct PendingBatch {
    batch: QuorumBatch,
    requirement: QuorumRequirement,
    availability: Availability,
    /// The replicas to which the items may still be on their way.
    in_flight: BTreeSet<NodeId>,
    /// The replicas that have been sent a probe since their items.
    probed: BTreeSet<NodeId>,
    /// The number of probes that each replica has not answered. Any further empty response is a refusal.
    unanswered_probes: BTreeMap<NodeId, u32>,
    responses: BTreeMap<NodeId, Vec<bool>>,
    /// The merged responses to a listing.
    page: KeyPage,
    /// The recipients of the first attempt, including the spares.
    recipients: Vec<NodeId>,
    /// The [spares](super::spares) that have not been asked yet.
    spares: Vec<NodeId>,
    ask_spares_at: Duration,
    /// The start of a batch whose duration shows the response time of near replicas.
    timed_since: Option<Duration>,
    retry_at: Duration,
    backoff: Backoff,
    deadline: Duration,
}

#[derive(Debug)]
pub(in crate::core) struct BatchCoordinator {
    last_id: u64,
    pending: BTreeMap<u64, PendingBatch>,
    /// The next poll time and the ID of each pending batch.
    timers: BTreeSet<(Duration, u64)>,
    spare_policy: SparePolicy,
}

impl BatchCoordinator {
    /// The IDs differ from those of earlier incarnations, whose responses may still arrive. They also differ from the
    /// IDs of single requests, because a replica's trace spans are keyed by them.
    pub(in crate::core) fn new(incarnation_start: Hlc) -> Self {
        Self {
            last_id: incarnation_start.as_u64() ^ (1 << 63),
            pending: BTreeMap::new(),
            timers: BTreeSet::new(),
            spare_policy: SparePolicy::default(),
        }
    }

    pub(in crate::core) fn next_deadline(&self) -> Option<Duration> {
        self.timers.first().map(|(poll_at, _)| *poll_at)
    }

    pub(in crate::core) fn pending_count(&self) -> usize {
        self.pending.len()
    }

    fn insert(&mut self, request_id: u64, pending: PendingBatch) {
        self.timers.insert((pending.poll_at(), request_id));
        self.pending.insert(request_id, pending);
    }

    fn remove(&mut self, request_id: u64) -> Option<PendingBatch> {
        let pending = self.pending.remove(&request_id)?;
        self.timers.remove(&(pending.poll_at(), request_id));
        Some(pending)
    }

    pub(in crate::core) fn cancel(&mut self, reply: ReplyId) {
        if let Some((&request_id, _)) = self.pending.iter().find(|(_, pending)| pending.batch.reply == reply)
        {
            self.remove(request_id);
        }
    }

    pub(in crate::core) fn start(&mut self, batch: QuorumBatch, cx: &mut QuorumContext<'_>) {
        let (now, is_write) = (cx.env.now.mono, matches!(batch.items, BatchItems::Writes(_)));
        let is_group = is_write && bytes_of(&batch.items) <= GROUP_BYTES_MAX;
        let is_read = batch.items.is_read();
        let mut pending = PendingBatch {
            requirement: QuorumRequirement::new(batch.quorum, is_write, cx),
            availability: Availability::new(batch.quorum, now),
            unanswered_probes: BTreeMap::new(),
            in_flight: BTreeSet::new(),
            probed: BTreeSet::new(),
            responses: BTreeMap::new(),
            page: KeyPage::default(),
            recipients: Vec::new(),
            spares: Vec::new(),
            ask_spares_at: now + self.spare_policy.delay().min(batch.timeout / 4),
            timed_since: None,
            retry_at: now,
            backoff: Backoff::new(
                RETRY_DELAY,
                if is_group || is_read { GROUP_RETRY_DELAY_MAX } else { RETRY_DELAY_MAX },
            ),
            deadline: now + batch.timeout,
            batch,
        };
        let Some(mut targets) =
            pending.awaited_peers(cx).filter(|_| self.pending.len() < PENDING_BATCHES_MAX)
        else {
            return pending.refuse(QuorumError::Unavailable, cx.node);
        };
        if pending.lacks_majority(cx) {
            return pending.respond_without_majority(cx.node);
        }
        choose_first_targets(&mut targets, &pending.requirement, /* wants_spares */ true, cx);
        pending.recipients.clone_from(&targets);
        // A larger batch has little to gain from one sync less, and must not be sent to a spare twice.
        if is_group && can_exchange_rumors(cx.node) {
            let required = pending.requirement.progress([], cx.node).required;
            let spares = self.spare_policy.choose(&targets, required, cx);
            pending.timed_since = spares.as_ref().map(|_| now);
            pending.spares = spares.unwrap_or_default();
            targets.retain(|peer| !pending.spares.contains(peer));
        }
        self.last_id += 1;
        pending.send(self.last_id, &targets, cx);
        pending.spread(cx);
        self.insert(self.last_id, pending);
    }

    pub(in crate::core) fn handle_response(
        &mut self,
        from: NodeId,
        request_id: u64,
        replica_watermark: Hlc,
        confirmed: Vec<bool>,
        cx: &mut QuorumContext<'_>,
    ) {
        let Some(mut pending) = self.remove(request_id) else { return };
        let now = cx.env.now.mono;
        pending.in_flight.remove(&from);
        // Only items that were lost are sent again soon. A replica that has refused them waits for the backoff.
        if pending.probed.remove(&from) && confirmed.is_empty() {
            pending.retry_at = pending.retry_at.min(now + RETRY_DELAY);
        }
        let is_complete = confirmed.len() == pending.batch.items.key_count();
        let counts = is_complete
            && pending.requirement.is_eligible(from)
            && !should_ignore_response(replica_watermark, cx.node);
        let is_refusal = !counts || confirmed.contains(&false);
        if is_refusal && pending.timed_since.is_some() {
            self.spare_policy.record_late(from, now);
        }
        if counts {
            pending.responses.insert(from, confirmed);
        } else if confirmed.is_empty()
            && let Some(count @ 1..) = pending.unanswered_probes.get_mut(&from)
        {
            *count -= 1;
        } else if !is_complete {
            pending.availability.record_refusal(from);
        }
        if pending.awaits_further_listings(cx) {
            return self.insert(request_id, pending);
        }
        if counts && pending.is_confirmed(cx.node) {
            self.record_end(&pending, now);
            return pending.respond(cx.node);
        }
        if !counts && pending.lacks_majority(cx) {
            return pending.respond_without_majority(cx.node);
        }
        if is_refusal || pending.in_flight.is_empty() {
            pending.ask_spares(request_id, cx);
        }
        // A replica leaves out the large entries of a read, which the others would do too.
        let is_final = pending.in_flight.is_empty() || pending.batch.items.is_read();
        if counts && pending.has_enough_responses(cx.node) && is_final {
            return pending.respond(cx.node);
        }
        self.insert(request_id, pending);
    }

    /// Merges the entries of a response to reads, as those of a rumor. The response counts once they are stored.
    pub(in crate::core) fn handle_entries(
        &mut self,
        from: NodeId,
        response: BatchEntries,
        cx: &mut QuorumContext<'_>,
    ) {
        let BatchEntries { request_id, watermark, mut confirmed, entries, contexts } = response;
        let Some(BatchItems::Reads(reads)) =
            self.pending.get(&request_id).map(|pending| &pending.batch.items)
        else {
            return;
        };
        if should_ignore_response(watermark, cx.node) {
            return self.handle_response(from, request_id, watermark, confirmed, cx);
        }
        for (index, context) in contexts {
            let index = index as usize;
            let Some(((key, _), is_confirmed)) = reads.get(index).zip(confirmed.get_mut(index)) else {
                return;
            };
            *is_confirmed = stored_entry_includes(key, &context, cx.env.store);
        }
        let mut admitted = Vec::with_capacity(entries.len());
        for (index, entry) in entries {
            let index = index as usize;
            let Some(((key, _), is_confirmed)) = reads.get(index).zip(confirmed.get_mut(index)) else {
                return;
            };
            let has_space = cx.env.store.admit_from_peer(key, &entry);
            match ingest::filter_rumor_entry(key, entry, cx.node, cx.env) {
                Some(entry) if has_space => admitted.push((key.clone(), entry)),
                _ => *is_confirmed = false,
            }
        }
        let keys = admitted.iter().map(|(key, _)| key.clone()).collect();
        let op = PendingOp::BatchEntries { from, request_id, watermark, keys, confirmed };
        ingest::merge_entries(from, op, admitted, cx.node, cx.peers, cx.env);
    }

    pub(in crate::core) fn handle_keys(
        &mut self,
        from: NodeId,
        response: BatchKeys,
        cx: &mut QuorumContext<'_>,
    ) {
        let BatchKeys { request_id, watermark, page } = response;
        if let Some(pending) = self.pending.get_mut(&request_id)
            && matches!(pending.batch.items, BatchItems::Listing(_))
        {
            pending.page.merge(page);
            self.handle_response(from, request_id, watermark, vec![true], cx);
        }
    }

    fn record_end(&mut self, pending: &PendingBatch, now: Duration) {
        let Some(started_at) = pending.timed_since else { return };
        if now < pending.deadline {
            self.spare_policy.record_response_time(now.saturating_sub(started_at));
        }
        for peer in &pending.in_flight {
            self.spare_policy.record_late(*peer, now);
        }
    }

    pub(in crate::core) fn poll(&mut self, cx: &mut QuorumContext<'_>) {
        let now = cx.env.now.mono;
        while let Some(&(poll_at, request_id)) = self.timers.first()
            && poll_at <= now
            && let Some(mut pending) = self.remove(request_id)
        {
            pending.availability.check(cx);
            if pending.lacks_majority(cx) {
                pending.respond_without_majority(cx.node);
                continue;
            }
            if now < pending.retry_at {
                if now >= pending.ask_spares_at {
                    pending.ask_spares(request_id, cx);
                }
            } else if let Some(targets) = pending.retry_targets(cx) {
                pending.spares.clear();
                pending.send(request_id, &targets, cx);
            } else {
                self.record_end(&pending, now);
                pending.respond(cx.node);
                continue;
            }
            self.insert(request_id, pending);
        }
    }

    /// Ends all batches because this node is stopping.
    pub(in crate::core) fn finish_all(&mut self, node: &mut LocalNode) {
        self.timers.clear();
        std::mem::take(&mut self.pending).values().for_each(|pending| pending.respond(node));
    }
}

fn bytes_of(items: &BatchItems) -> usize {
    items.writes().iter().map(|(key, entry)| write_bytes(key, entry)).sum()
}

impl PendingBatch {
    /// Returns the live replicas that have not responded, or `None` if the batch cannot continue.
    fn awaited_peers(&self, cx: &QuorumContext<'_>) -> Option<Vec<NodeId>> {
        let is_awaited =
            |peer: &NodeId| self.requirement.is_eligible(*peer) && !self.responses.contains_key(peer);
        if !cx.node.can_serve_quorum() {
            return None;
        }
        Some(self.availability.candidates(cx).iter().copied().filter(is_awaited).collect())
    }

    fn poll_at(&self) -> Duration {
        let poll_at = self.retry_at.min(self.availability.next_check());
        if self.spares.is_empty() { poll_at } else { poll_at.min(self.ask_spares_at) }
    }

    fn lacks_majority(&self, cx: &QuorumContext<'_>) -> bool {
        self.availability.lacks_majority(&self.requirement, self.responses.keys(), cx)
    }

    /// A listing omits tombstones, so a majority can omit a key whose delete has not reached the others. A listing therefore
    /// waits for all available replicas, until its retry is due.
    fn awaits_further_listings(&self, cx: &QuorumContext<'_>) -> bool {
        matches!(self.batch.items, BatchItems::Listing(_))
            && self.in_flight.iter().any(|peer| self.availability.awaits(*peer, cx))
    }

    /// Returns the recipients of a retry, or `None` if the batch must end.
    fn retry_targets(&self, cx: &QuorumContext<'_>) -> Option<Vec<NodeId>> {
        // If some replicas have refused keys, the others get half of the time to confirm them.
        let mut reserve = Duration::ZERO;
        if self.has_enough_responses(cx.node) {
            reserve = self.batch.timeout / 2;
            if !self.in_flight.is_empty()
                && !self.in_flight.iter().any(|peer| self.availability.awaits(*peer, cx))
            {
                return None;
            }
        }
        if cx.env.now.mono + reserve >= self.deadline || self.is_confirmed(cx.node) {
            return None;
        }
        self.awaited_peers(cx)
    }

    /// Sends an attempt, and schedules the next one.
    fn send(&mut self, request_id: u64, targets: &[NodeId], cx: &mut QuorumContext<'_>) {
        let delay = self.backoff.next_delay(/* jitter */ 1.0)
            + network_delay(targets, bytes_of(&self.batch.items), &self.requirement, cx);
        self.retry_at = self.deadline.min(cx.env.now.mono + delay);
        self.send_requests(request_id, targets, cx);
    }

    fn ask_spares(&mut self, request_id: u64, cx: &mut QuorumContext<'_>) {
        let spares = std::mem::take(&mut self.spares);
        self.send_requests(request_id, &spares, cx);
    }

    fn send_requests(&mut self, request_id: u64, targets: &[NodeId], cx: &mut QuorumContext<'_>) {
        for peer in targets {
            let (items, informed_members, trace) = match self.in_flight.insert(*peer) {
                true => {
                    let later_targets = targets.iter().filter(|target| !self.recipients.contains(target));
                    let informed = cx.informed_among(self.recipients.iter().chain(later_targets).copied());
                    (self.batch.items.clone(), informed, self.batch.trace)
                }
                false => {
                    self.probed.insert(*peer);
                    *self.unanswered_probes.entry(*peer).or_default() += 1;
                    (BatchItems::Writes(Vec::new()), Vec::new(), None)
                }
            };
            cx.peers.ensure_membership_sent(*peer, cx.node);
            self.availability.record_request(*peer, cx);
            let request = BatchRequest { request_id, items, informed_members, trace };
            cx.node.send(*peer, Frame::BatchRequest(Box::new(request)));
        }
    }

    /// Sends the writes to the spares as a rumor, and queues them for the members that are no recipients.
    fn spread(&self, cx: &mut QuorumContext<'_>) {
        let now = cx.env.now.mono;
        let writes = self.batch.items.writes();
        for spare in &self.spares {
            let mut already_sent_to = cx.informed_among(self.recipients.iter().copied());
            already_sent_to.sort_unstable();
            let rumor = Rumor { batch: 0, wants_response: false, already_sent_to, items: writes.to_vec() };
            cx.node.send(*spare, Frame::Rumor(rumor));
        }
        let keys = writes.iter().map(|(key, _)| key.clone());
        let unreached = cx.peers.unreached(&self.recipients, now);
        cx.rumors.enqueue_all(now, keys, &self.recipients, &unreached, &cx.peers.neighbours(cx.node));
    }

    fn has_enough_responses(&self, node: &LocalNode) -> bool {
        self.requirement.progress(self.responses.keys(), node).check().is_ok()
    }

    fn is_confirmed(&self, node: &LocalNode) -> bool {
        self.has_enough_responses(node) && self.results(node).all(|result| result.is_ok())
    }

    fn results(&self, node: &LocalNode) -> impl Iterator<Item = Result<(), QuorumError>> {
        (0..self.batch.items.key_count()).map(move |index| {
            let confirmers =
                self.responses.iter().filter(|(_, confirmed)| confirmed.get(index) == Some(&true));
            self.requirement.progress(confirmers.map(|(peer, _)| peer), node).check()?;
            if node.can_serve_quorum() { Ok(()) } else { Err(QuorumError::Unavailable) }
        })
    }

    fn refuse(&self, error: QuorumError, node: &mut LocalNode) {
        self.respond_with(vec![Err(error); self.batch.items.key_count()], node);
    }

    fn respond(&self, node: &mut LocalNode) {
        self.respond_with(self.results(node).collect(), node);
    }

    fn respond_without_majority(&self, node: &mut LocalNode) {
        let results = self.results(node).map(|result| result.map_err(QuorumError::without_majority));
        self.respond_with(results.collect(), node);
    }

    fn respond_with(&self, results: Vec<Result<(), QuorumError>>, node: &mut LocalNode) {
        let response = match (&self.batch.items, results.as_slice()) {
            (BatchItems::Listing(_), [result]) => CoreResponse::Listing(result.map(|()| self.page.clone())),
            _ => CoreResponse::Batch(results),
        };
        node.respond(self.batch.reply, response);
    }
}
