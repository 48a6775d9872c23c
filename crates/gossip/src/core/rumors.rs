//! Sends and receives *rumors*, which push recent writes to other members. [`RumorSpreader`] decides which
//! keys go to which members.
//!
//! A rumor carries a *batch* of entries. The response lists the *duplicates*, which are the entries that the
//! receiver already had. A `Rule` is a safety rule that only the simulator can disable.

use std::time::Duration;

use model::{Entry, Key, NodeId, Patch};
use storage::Store;

use super::local::LocalNode;
use super::patches::PatchSender;
use super::peers::Peers;
use super::zones::choose_gateways;
use super::{Env, PendingOp, ingest};
use crate::neighbours::successor;
use crate::repair::RepairScheduler;
use crate::rules::Rule;
use crate::rumor::{KEYS_PER_RUMOR_MAX, Routes, RumorPush, RumorSpreader};
use crate::wire::{EntryRequest, Frame, RelayRequest, Rumor};

/// The largest entry that is sent in a rumor. Larger entries are left to anti-entropy, which can send them in
/// chunks.
pub(super) const ENTRY_BYTES_MAX: usize = 2 << 20;
/// The approximate size at which a rumor is split into several frames.
const RUMOR_TARGET_BYTES: usize = 256 << 10;

/// The result of reading a key for a rumor.
enum RumorPayload {
    Entry(Entry),
    /// The entry is not held in memory. If it results from an edit, it is read again to make a patch.
    TooLarge {
        is_edited: bool,
    },
    Missing,
}

impl RumorPayload {
    fn read(key: &Key, store: &Store) -> RumorPayload {
        match store.get(key) {
            Ok(Some(entry)) if entry.estimated_size() + key.as_bytes().len() > ENTRY_BYTES_MAX => {
                RumorPayload::TooLarge { is_edited: store.find_edit(key, &entry).is_some() }
            }
            Ok(Some(entry)) => RumorPayload::Entry(entry),
            Ok(None) | Err(_) => RumorPayload::Missing,
        }
    }
}

/// A received rumor whose entries the store has merged. The fields are those of [`PendingOp::Rumor`].
pub(super) struct StoredRumor {
    pub(super) from: NodeId,
    pub(super) batch: u64,
    pub(super) wants_response: bool,
    pub(super) informed_members: Vec<NodeId>,
    pub(super) keys: Vec<Key>,
}

/// Sends this node's pending rumors and forwards those that it receives.
#[derive(Debug)]
pub(super) struct Rumors {
    spreader: RumorSpreader,
    pub(super) patches: PatchSender,
    /// Whether the node is about to stop, and could not answer a request for a whole entry.
    is_last_round: bool,
}

impl Rumors {
    pub(super) fn new(local_id: NodeId, fanout: usize) -> Self {
        Self {
            spreader: RumorSpreader::new(local_id, fanout),
            patches: PatchSender::default(),
            is_last_round: false,
        }
    }

    /// Queues a key whose entry has changed. `informed_members` already have that change.
    pub(super) fn enqueue(
        &mut self,
        now: Duration,
        key: Key,
        informed_members: impl IntoIterator<Item = NodeId>,
    ) {
        self.spreader.enqueue(now, key, informed_members);
    }

    /// Queues a key whose entry a quorum request has sent to `recipients`, and may have failed to deliver to `unreached`.
    pub(super) fn enqueue_sent(
        &mut self,
        now: Duration,
        key: Key,
        recipients: &[NodeId],
        unreached: &[NodeId],
    ) {
        self.spreader.enqueue_sent(now, key, recipients.iter().copied(), unreached);
    }

    /// Like [`Self::enqueue_sent`] for many keys. In a small cluster, the recipients are usually all `neighbours`, and
    /// nothing remains to be queued.
    pub(super) fn enqueue_all(
        &mut self,
        now: Duration,
        keys: impl IntoIterator<Item = Key>,
        recipients: &[NodeId],
        unreached: &[NodeId],
        neighbours: &[NodeId],
    ) {
        if !neighbours.iter().all(|neighbour| recipients.contains(neighbour)) {
            keys.into_iter().for_each(|key| self.enqueue_sent(now, key, recipients, unreached));
        }
    }

    pub(super) fn handle_response(&mut self, batch: u64, duplicates: &[u32]) {
        self.spreader.handle_response(batch, duplicates);
    }

    pub(super) fn pending_count(&self) -> usize {
        self.spreader.pending_count()
    }

    pub(super) fn awaited_response_count(&self) -> usize {
        self.spreader.awaited_response_count()
    }

    pub(super) fn next_deadline(&self, node: &LocalNode) -> Option<Duration> {
        self.spreader.next_deadline().filter(|_| can_exchange_rumors(node))
    }

    pub(super) fn poll(
        &mut self,
        node: &mut LocalNode,
        peers: &Peers,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        if self.next_deadline(node).is_none_or(|deadline| deadline > env.now.mono) {
            return;
        }
        let now = env.now.mono;
        let neighbours = peers.neighbours(node);
        let (distant, local): (Vec<NodeId>, Vec<NodeId>) =
            neighbours.iter().partition(|peer| node.zones.of_distant(**peer).is_some());
        let working = local.iter().copied().filter(|peer| !peers.link_state(*peer, now).is_failing());
        let routes = Routes {
            local: &local,
            successor: successor(node.meta.node, working),
            unreached: &peers.unreached(&neighbours, now),
            gateways: &choose_gateways(distant, node, peers, repair, now),
            zones: &node.zones,
            round_trip: &|peer| peers.liveness().round_trip(peer),
        };
        let (mut keys, mut payloads) = (Vec::new(), Vec::new());
        let pushes = self.spreader.poll_routed_round(env.now.mono, routes, &mut node.rng);
        let relay_requests = build_relay_requests(&pushes, &local, peers, now);
        for push in pushes {
            // In a small cluster all peers get the same keys, so the entries are read only once.
            if push.keys != keys {
                keys.clone_from(&push.keys);
                payloads = keys.iter().map(|key| RumorPayload::read(key, env.store)).collect();
            }
            let to = push.to;
            let make_patch = |key: &Key, entry: &Entry| {
                self.patches.patch_for(to, key, entry, peers, env.store).filter(|_| !self.is_last_round)
            };
            send_rumor(push, &payloads, make_patch, env.store, node, repair);
        }
        for (relay, request) in relay_requests {
            node.send(relay, Frame::RelayRequest(request));
        }
    }

    /// Sends the whole entries for the patches that a peer could not apply.
    pub(super) fn handle_entry_request(
        &mut self,
        from: NodeId,
        request: EntryRequest,
        node: &mut LocalNode,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        if !can_exchange_rumors(node) {
            return;
        }
        let EntryRequest { batch, already_sent_to: informed, mut keys } = request;
        keys.truncate(KEYS_PER_RUMOR_MAX);
        keys.retain(|key| {
            self.patches.should_send_whole(from, key, batch, self.spreader.last_batch_number())
        });
        let push = RumorPush { to: from, batch, wants_response: false, informed, keys };
        send_requested_rumor(push, node, repair, env.store);
    }

    /// Pushes the pending rumors before shutdown. The last writes would otherwise stay only on this disk
    /// until the node returns.
    pub(super) fn flush(
        &mut self,
        node: &mut LocalNode,
        peers: &Peers,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        self.is_last_round = true;
        self.spreader.expedite(env.now.mono);
        self.poll(node, peers, repair, env);
    }

    /// Forwards the entries that changed the store, and reports the rest as duplicates if the sender wants a
    /// response.
    pub(super) fn handle_stored_rumor(
        &mut self,
        rumor: StoredRumor,
        changed: &[bool],
        node: &mut LocalNode,
        peers: &Peers,
        env: Env<'_>,
    ) {
        let StoredRumor { from, batch, wants_response, mut informed_members, keys } = rumor;
        let duplicates: Vec<u32> =
            (0..keys.len() as u32).filter(|index| changed.get(*index as usize) != Some(&true)).collect();
        informed_members.push(from);
        self.enqueue_all(
            env.now.mono,
            changed_keys(keys, changed),
            &informed_members,
            &[],
            &peers.neighbours(node),
        );
        if wants_response && !duplicates.is_empty() {
            node.send(from, Frame::RumorResponse { batch, duplicates });
        }
    }
}

/// Returns the keys whose flags in `changed` are set.
pub(super) fn changed_keys(keys: Vec<Key>, changed: &[bool]) -> impl Iterator<Item = Key> {
    keys.into_iter().zip(changed).filter_map(|(key, changed)| changed.then_some(key))
}

/// Returns the requests with which members of other zones take over the pushes to `local` peers that this node cannot
/// reach. They would not do so unasked, because a rumor enters a zone only once. A local recipient needs no request.
fn build_relay_requests(
    pushes: &[RumorPush],
    local: &[NodeId],
    peers: &Peers,
    now: Duration,
) -> Vec<(NodeId, RelayRequest)> {
    if local.iter().any(|peer| !peers.link_state(*peer, now).is_failing()) {
        return Vec::new();
    }
    let build_request = |push: &RumorPush| {
        let relay = push.informed.iter().find(|member| peers.link_state(**member, now).delivers())?;
        Some((
            *relay,
            RelayRequest { to: push.to, already_sent_to: push.informed.clone(), keys: push.keys.clone() },
        ))
    };
    pushes.iter().filter(|push| local.contains(&push.to)).filter_map(build_request).collect()
}

pub(super) fn handle_relay_request(
    request: RelayRequest,
    node: &mut LocalNode,
    repair: &mut RepairScheduler,
    env: Env<'_>,
) {
    let RelayRequest { to, already_sent_to: informed, mut keys } = request;
    if can_exchange_rumors(node) && to != node.meta.node && node.meta.membership.contains(to) {
        keys.truncate(KEYS_PER_RUMOR_MAX);
        send_requested_rumor(
            RumorPush { to, batch: 0, wants_response: false, informed, keys },
            node,
            repair,
            env.store,
        );
    }
}

/// Sends whole entries at a peer's request. A session carries those that exceed the limit for one request.
fn send_requested_rumor(push: RumorPush, node: &mut LocalNode, repair: &mut RepairScheduler, store: &Store) {
    let mut bytes = 0;
    let read = |key: &Key| {
        if bytes > ENTRY_BYTES_MAX {
            return RumorPayload::TooLarge { is_edited: false };
        }
        let payload = RumorPayload::read(key, store);
        bytes += match &payload {
            RumorPayload::Entry(entry) => entry.estimated_size(),
            RumorPayload::TooLarge { .. } => ENTRY_BYTES_MAX,
            RumorPayload::Missing => 0,
        };
        payload
    };
    let payloads: Vec<_> = push.keys.iter().map(read).collect();
    send_rumor(push, &payloads, |_, _| None, store, node, repair);
}

/// Rebuilds the entries of a rumor's patches, and asks for those that it cannot rebuild.
pub(super) fn handle_patched_rumor(
    from: NodeId,
    mut rumor: Rumor,
    patches: Vec<(u32, Patch)>,
    node: &mut LocalNode,
    peers: &mut Peers,
    env: Env<'_>,
) {
    if !can_exchange_rumors(node) {
        return;
    }
    let (mut keys, mut rebuilt_bytes) = (Vec::new(), 0);
    for (index, patch) in patches.into_iter().take(KEYS_PER_RUMOR_MAX) {
        let Some((key, entry)) = rumor.items.get_mut(index as usize) else { continue };
        // A sender splits rumors by the size of their whole entries, so only a faulty one reaches this limit.
        match (rebuilt_bytes <= ENTRY_BYTES_MAX).then(|| env.store.rebuild_entry(key, &patch)) {
            Some(Ok(Some(rebuilt))) => {
                rebuilt_bytes += rebuilt.estimated_size();
                *entry = rebuilt;
            }
            _ => keys.push(key.clone()),
        }
    }
    if !keys.is_empty() {
        // The response would report the blank entries as duplicates.
        rumor.wants_response = false;
        let request =
            EntryRequest { batch: rumor.batch, already_sent_to: rumor.already_sent_to.clone(), keys };
        node.send(from, Frame::EntryRequest(request));
    }
    handle_rumor(from, rumor, node, peers, env);
}

pub(super) fn handle_rumor(
    from: NodeId,
    rumor: Rumor,
    node: &mut LocalNode,
    peers: &mut Peers,
    env: Env<'_>,
) {
    if !can_exchange_rumors(node) {
        return;
    }
    let keys = rumor.items.iter().map(|(key, _)| key.clone()).collect();
    let Rumor { batch, wants_response, already_sent_to: informed_members, items } = rumor;
    let filter_item = |(key, entry)| {
        // If an entry exceeds the store's disk budget for data from peers, replace it with an empty entry.
        // Removing it would shift the indexes by which the response refers to entries.
        let entry = if env.store.admit_from_peer(&key, &entry) { entry } else { Entry::default() };
        let entry = ingest::filter_rumor_entry(&key, entry, node, env).unwrap_or_default();
        (key, entry)
    };
    let items = items.into_iter().map(filter_item).collect();
    ingest::merge_entries(
        from,
        PendingOp::Rumor { from, batch, wants_response, informed_members, keys },
        items,
        node,
        peers,
        env,
    );
}

/// Returns whether this node may send and accept rumors.
///
/// A rumor can bring a value from before the watermark (the time up to which every member has every write). A
/// receiver that lacks the value concludes that it was replaced or deleted. That conclusion is unsafe on a
/// node that is *behind* (not `caught_up`), which may never have received the value. Such a node therefore
/// ignores rumors (`Rule::BehindNodeIgnoresRumors`).
pub(super) fn can_exchange_rumors(node: &LocalNode) -> bool {
    let is_caught_up = node.meta.caught_up || !node.config.rules.is_enabled(Rule::BehindNodeIgnoresRumors);
    node.is_active_member() && is_caught_up && node.config.fanout > 0
}

/// Sends a rumor with the keys' current entries, which may be newer than the writes that started the rumor.
fn send_rumor(
    push: RumorPush,
    payloads: &[RumorPayload],
    mut make_patch: impl FnMut(&Key, &Entry) -> Option<Patch>,
    store: &Store,
    node: &mut LocalNode,
    repair: &mut RepairScheduler,
) {
    let mut items: Vec<(Key, Entry)> = Vec::new();
    let mut patches = Vec::new();
    let to_frame = |rumor, patches: Vec<(u32, Patch)>| match patches.is_empty() {
        true => Frame::Rumor(rumor),
        false => Frame::PatchedRumor { rumor, patches },
    };
    // A response refers to entries by index, so it is requested only if one frame carries the whole
    // batch.
    let mut wants_response = push.wants_response;
    let mut bytes = 0;
    for (key, payload) in push.keys.into_iter().zip(payloads) {
        let mut patched =
            |entry: &Entry| Some((entry.estimated_size(), Entry::default(), Some(make_patch(&key, entry)?)));
        let item = match payload {
            RumorPayload::Entry(entry) => {
                patched(entry).or_else(|| Some((entry.estimated_size(), entry.clone(), None)))
            }
            RumorPayload::TooLarge { is_edited: true } => {
                store.get(&key).ok().flatten().as_ref().and_then(patched)
            }
            RumorPayload::TooLarge { is_edited: false } | RumorPayload::Missing => None,
        };
        let Some((entry_bytes, entry, patch)) = item else {
            wants_response = false;
            if matches!(payload, RumorPayload::TooLarge { .. }) {
                repair.schedule_session(push.to, Duration::ZERO);
            }
            continue;
        };
        let size = entry_bytes + key.as_bytes().len();
        if bytes + size > RUMOR_TARGET_BYTES && !items.is_empty() {
            wants_response = false;
            let items = std::mem::take(&mut items);
            // A split rumor gets no response, so this node does not learn which entries the peer already had.
            // The only cost is that it spreads those keys a little longer.
            let rumor = Rumor {
                batch: push.batch,
                wants_response: false,
                already_sent_to: push.informed.clone(),
                items,
            };
            node.send_when_durable(push.to, to_frame(rumor, std::mem::take(&mut patches)), store.last_seq());
            bytes = 0;
        }
        bytes += size;
        patches.extend(patch.map(|patch| (items.len() as u32, patch)));
        items.push((key, entry));
    }
    if !items.is_empty() {
        let rumor = Rumor { batch: push.batch, wants_response, already_sent_to: push.informed, items };
        // Get the store's sequence number after the reads. The frame waits until all writes up to that number
        // are durable, so the entries are durable before they are sent.
        node.send_when_durable(push.to, to_frame(rumor, patches), store.last_seq());
    }
}
