//! The exchange of a *batch*: many writes, reads or digests in one frame, with one response from each replica.
//!
//! A batch is only the fast path. It ends early if replicas refuse some keys, which then continue [by themselves](super::keys).
//!
//! On a thin link, a batch may still be in flight when a retry is due. The retry is therefore a *probe*, an empty batch
//! whose response follows that of the real one. The items are sent again only if an empty response arrives first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::{Hlc, NodeId};

use super::QuorumContext;
use super::counting::should_ignore_response;
use super::keys::{KeyExchange, KeyTask, stored_entry_includes};
use super::request::{RETRY_DELAY, Request};
use super::spares::SparePolicy;
use super::targets::choose_first_targets;
use crate::backoff::Backoff;
use crate::core::local::LocalNode;
use crate::core::rumors::can_exchange_rumors;
use crate::core::{CoreResponse, PendingOp, ingest};
use crate::quorum::{
    BatchEntries, BatchItems, BatchRequest, GROUP_BYTES_MAX, KeyPage, KeyResults, write_bytes,
};
use crate::wire::{Frame, Rumor};

/// The probes of a bulk request queue up behind its backlog, so they become rarer than other retries.
const BULK_RETRY_DELAY_MAX: Duration = Duration::from_secs(4);

#[derive(Debug)]
pub(super) struct Batch {
    pub items: BatchItems,
    timeout: Duration,
    /// The size of the writes.
    bytes: usize,
    /// The replicas to which the items may still be on their way.
    in_flight: BTreeSet<NodeId>,
    /// The replicas that have been sent a probe since their items.
    probed: BTreeSet<NodeId>,
    /// The number of probes that each replica has not answered. Any further empty response is a refusal.
    unanswered_probes: BTreeMap<NodeId, u32>,
    /// The merged responses to a listing.
    page: KeyPage,
    /// The recipients of the first attempt, including the spares.
    recipients: Vec<NodeId>,
    /// The [spares](super::spares) that have not been asked yet.
    spares: Vec<NodeId>,
    ask_spares_at: Duration,
    /// The start of a batch whose duration shows the response time of near replicas.
    timed_since: Option<Duration>,
}

impl Batch {
    pub fn new(items: BatchItems, timeout: Duration) -> Self {
        Self {
            bytes: items.writes().iter().map(|(key, entry)| write_bytes(key, entry)).sum(),
            items,
            timeout,
            in_flight: BTreeSet::new(),
            probed: BTreeSet::new(),
            unanswered_probes: BTreeMap::new(),
            page: KeyPage::default(),
            recipients: Vec::new(),
            spares: Vec::new(),
            ask_spares_at: Duration::MAX,
            timed_since: None,
        }
    }

    pub fn start(
        &mut self,
        request: &mut Request,
        spare_policy: &mut SparePolicy,
        cx: &mut QuorumContext<'_>,
    ) {
        let now = cx.env.now.mono;
        let is_group = matches!(self.items, BatchItems::Writes(_)) && self.bytes <= GROUP_BYTES_MAX;
        if !is_group && !self.items.is_read() {
            request.backoff = Backoff::new(RETRY_DELAY, BULK_RETRY_DELAY_MAX);
        }
        let mut targets = request.awaited_peers(cx);
        choose_first_targets(&mut targets, &request.requirement, /* wants_spares */ true, cx);
        self.recipients.clone_from(&targets);
        // A larger batch has little to gain from one sync less, and must not be sent to a spare twice.
        if is_group && can_exchange_rumors(cx.node) {
            let required = request.requirement.progress([], cx.node).required;
            if let Some(spares) = spare_policy.choose(&targets, required, cx) {
                targets.retain(|peer| !spares.contains(peer));
                self.spares = spares;
                self.ask_spares_at = now + spare_policy.delay().min(self.timeout / 4);
                self.timed_since = Some(now);
            }
        }
        request.schedule_retry(&targets, self.bytes, cx);
        self.send(request, &targets, cx);
        self.spread(cx);
    }

    /// Returns whether the batch is over.
    pub fn handle_response(
        &mut self,
        request: &mut Request,
        from: NodeId,
        replica_watermark: Hlc,
        confirmed: Vec<bool>,
        spare_policy: &mut SparePolicy,
        cx: &mut QuorumContext<'_>,
    ) -> bool {
        let now = cx.env.now.mono;
        self.in_flight.remove(&from);
        // Only items that were lost are sent again soon. A replica that has refused them waits for the backoff.
        if self.probed.remove(&from) && confirmed.is_empty() {
            request.retry_at = request.retry_at.min(now + RETRY_DELAY);
        }
        let is_complete = confirmed.len() == self.items.key_count();
        let counts = is_complete
            && request.requirement.is_eligible(from)
            && !should_ignore_response(replica_watermark, cx.node);
        let is_refusal = !counts || confirmed.contains(&false);
        if is_refusal && self.timed_since.is_some() {
            spare_policy.record_late(from, now);
        }
        if counts {
            request.responses.insert(from, confirmed);
        } else if confirmed.is_empty()
            && let Some(count @ 1..) = self.unanswered_probes.get_mut(&from)
        {
            *count -= 1;
        } else if !is_complete {
            request.availability.record_refusal(from);
        }
        if self.awaits_further_listings(request, cx) {
            return false;
        }
        if (counts && self.is_confirmed(request, cx.node)) || (!counts && request.lacks_majority(cx)) {
            return true;
        }
        if is_refusal || self.in_flight.is_empty() {
            self.ask_spares(request, cx);
        }
        // A replica leaves out the large entries of a read, which the others would do too.
        let is_final = self.in_flight.is_empty() || self.items.is_read();
        counts && request.has_enough_responses(cx.node) && is_final
    }

    /// Merges the entries of a response to reads, as those of a rumor. The response counts once they are stored.
    pub fn merge_entries(&self, from: NodeId, response: BatchEntries, cx: &mut QuorumContext<'_>) {
        let BatchEntries { request_id, watermark, mut confirmed, entries, contexts } = response;
        let BatchItems::Reads(reads) = &self.items else { return };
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

    /// Returns whether the batch is a listing.
    pub fn merge_page(&mut self, page: KeyPage) -> bool {
        let is_listing = matches!(self.items, BatchItems::Listing(_));
        if is_listing {
            self.page.merge(page);
        }
        is_listing
    }

    pub fn poll_at(&self) -> Duration {
        if self.spares.is_empty() { Duration::MAX } else { self.ask_spares_at }
    }

    /// Asks the spares or retries, if that is due. Returns whether the batch is over instead.
    pub fn poll(&mut self, request: &mut Request, cx: &mut QuorumContext<'_>) -> bool {
        let now = cx.env.now.mono;
        if now < request.retry_at {
            if now >= self.ask_spares_at {
                self.ask_spares(request, cx);
            }
            return false;
        }
        // If some replicas have refused keys, the others get half of the time to confirm them.
        if request.has_enough_responses(cx.node) {
            let is_abandoned = !self.in_flight.is_empty()
                && !self.in_flight.iter().any(|peer| request.availability.awaits(*peer, cx));
            if is_abandoned
                || now + self.timeout / 2 >= request.deadline
                || self.is_confirmed(request, cx.node)
            {
                return true;
            }
        }
        let targets = request.awaited_peers(cx);
        self.spares.clear();
        request.schedule_retry(&targets, self.bytes, cx);
        self.send(request, &targets, cx);
        false
    }

    pub fn record_end(&self, request: &Request, spare_policy: &mut SparePolicy, now: Duration) {
        let Some(started_at) = self.timed_since else { return };
        if now < request.deadline && !request.responses.is_empty() {
            spare_policy.record_response_time(now.saturating_sub(started_at));
        }
        for peer in &self.in_flight {
            spare_policy.record_late(*peer, now);
        }
    }

    /// Returns the exchange with which the key at `index` can continue. Digests and listings have none.
    pub fn leftover(&self, index: usize) -> Option<KeyExchange> {
        match &self.items {
            BatchItems::Writes(writes) => {
                let (key, entry) = writes.get(index)?;
                Some(KeyExchange::new(key.clone(), index, KeyTask::write(entry.clone())))
            }
            BatchItems::Reads(reads) => {
                Some(KeyExchange::new(reads.get(index)?.0.clone(), index, KeyTask::ReadBeforeWrite))
            }
            BatchItems::Digests(_) | BatchItems::Listing(_) => None,
        }
    }

    pub fn response(&self, results: KeyResults) -> CoreResponse {
        match (&self.items, results.as_slice()) {
            (BatchItems::Listing(_), [(_, result)]) => {
                CoreResponse::Listing(result.map(|()| self.page.clone()))
            }
            _ => CoreResponse::Batch(results),
        }
    }

    /// A listing omits tombstones, so a majority can omit a key whose delete has not reached the others. A listing therefore
    /// waits for all available replicas, until its retry is due.
    fn awaits_further_listings(&self, request: &Request, cx: &QuorumContext<'_>) -> bool {
        matches!(self.items, BatchItems::Listing(_))
            && self.in_flight.iter().any(|peer| request.availability.awaits(*peer, cx))
    }

    fn is_confirmed(&self, request: &Request, node: &LocalNode) -> bool {
        (0..self.items.key_count()).all(|index| request.result(index, node).is_ok())
    }

    fn ask_spares(&mut self, request: &Request, cx: &mut QuorumContext<'_>) {
        let spares = std::mem::take(&mut self.spares);
        self.send(request, &spares, cx);
    }

    fn send(&mut self, request: &Request, targets: &[NodeId], cx: &mut QuorumContext<'_>) {
        for peer in targets {
            let (items, informed_members, trace) = if self.in_flight.insert(*peer) {
                let later_targets = targets.iter().filter(|target| !self.recipients.contains(target));
                let informed = cx.informed_among(self.recipients.iter().chain(later_targets).copied());
                (self.items.clone(), informed, request.trace)
            } else {
                self.probed.insert(*peer);
                *self.unanswered_probes.entry(*peer).or_default() += 1;
                (BatchItems::Writes(Vec::new()), Vec::new(), None)
            };
            request.prepare_to_ask(*peer, cx);
            let frame = BatchRequest { request_id: request.id, items, informed_members, trace };
            cx.node.send(*peer, Frame::BatchRequest(Box::new(frame)));
        }
    }

    /// Sends the writes to the spares as a rumor, and queues them for the members that are no recipients.
    fn spread(&self, cx: &mut QuorumContext<'_>) {
        let now = cx.env.now.mono;
        let writes = self.items.writes();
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
}
