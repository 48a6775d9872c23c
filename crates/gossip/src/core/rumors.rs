//! Sends and receives rumors, and merges the entries that peers send.

use std::collections::BTreeSet;

use model::{Entry, Key, NodeId, WriterId};
use storage::Store;

use super::{Action, Core, Env, PendingOp};
use crate::clock::Skew;
use crate::coordinator::WriteLimits;
use crate::rules::Rule;
use crate::rumor::RumorPush;
use crate::session::SessionId;
use crate::stability::{FilteredRumor, filter_rumor};
use crate::wire::{Frame, Rumor};

/// The largest entry that is sent in a rumor. Larger entries are left to anti-entropy, which can send them in
/// chunks.
pub(super) const ENTRY_BYTES_MAX: usize = 2 << 20;
/// The approximate size at which a rumor is split into several frames.
const RUMOR_TARGET_BYTES: usize = 256 << 10;
/// The number of unknown writers whose clock skew is tracked. A write can arrive before its writer has
/// connected to this node.
pub(super) const UNKNOWN_WRITER_SKEWS_MAX: usize = 256;

/// The result of reading a key for a rumor.
enum RumorPayload {
    Entry(Entry),
    TooLarge,
    Missing,
}

impl RumorPayload {
    fn read(key: &Key, store: &Store) -> RumorPayload {
        match store.get(key) {
            Ok(Some(entry)) if entry.estimated_size() + key.as_bytes().len() > ENTRY_BYTES_MAX => {
                RumorPayload::TooLarge
            }
            Ok(Some(entry)) => RumorPayload::Entry(entry),
            Ok(None) | Err(_) => RumorPayload::Missing,
        }
    }
}

impl Core {
    pub(super) fn poll_rumors(&mut self, env: Env<'_>) {
        if !self.can_spread_rumors() {
            return;
        }
        let live = self.live_peers();
        let (mut keys, mut payloads) = (Vec::new(), Vec::new());
        for push in self.rumors.poll_round(env.now.mono, &live, &mut self.rng) {
            // In a small cluster all peers get the same keys, so the entries are read only once.
            if push.keys != keys {
                keys.clone_from(&push.keys);
                payloads = keys.iter().map(|key| RumorPayload::read(key, env.store)).collect();
            }
            self.send_rumor(push, &payloads, env.store);
        }
    }

    /// Sends a rumor with the keys' current entries, which may be newer than the writes that started it.
    fn send_rumor(&mut self, push: RumorPush, payloads: &[RumorPayload], store: &Store) {
        let mut items: Vec<(Key, Entry)> = Vec::new();
        // A response refers to entries by index, so it is requested only if one frame carries the whole
        // batch.
        let mut wants_response = push.wants_response;
        let mut bytes = 0;
        for (key, payload) in push.keys.into_iter().zip(payloads) {
            let RumorPayload::Entry(entry) = payload else {
                wants_response = false;
                if matches!(payload, RumorPayload::TooLarge) {
                    self.repair.schedule(push.to, std::time::Duration::ZERO);
                }
                continue;
            };
            let size = entry.estimated_size() + key.as_bytes().len();
            if bytes + size > RUMOR_TARGET_BYTES && !items.is_empty() {
                wants_response = false;
                let items = std::mem::take(&mut items);
                // A split rumor gets no response, which only makes it spread a little longer.
                let rumor = Rumor {
                    batch: push.batch,
                    wants_response: false,
                    informed: push.informed.clone(),
                    items,
                };
                self.send_after(push.to, Frame::Rumor(rumor), store.last_seq());
                bytes = 0;
            }
            bytes += size;
            items.push((key, entry.clone()));
        }
        if !items.is_empty() {
            let rumor = Rumor { batch: push.batch, wants_response, informed: push.informed, items };
            // Take the sequence number after the reads, so that the entries are durable before they are sent.
            self.send_after(push.to, Frame::Rumor(rumor), store.last_seq());
        }
    }

    pub(super) fn handle_rumor(&mut self, from: NodeId, rumor: Rumor, env: Env<'_>) {
        if !self.can_spread_rumors() {
            return;
        }
        let keys = rumor.items.iter().map(|(key, _)| key.clone()).collect();
        let Rumor { batch, wants_response, informed, items } = rumor;
        let filter = |(key, entry)| {
            let entry = if env.store.admit_from_peer(&key, &entry) { entry } else { Entry::default() };
            self.filter_rumor_entry(key, entry, env)
        };
        let items = items.into_iter().map(filter).collect();
        self.merge_entries(
            from,
            PendingOp::Rumor { from, batch, wants_response, informed, keys },
            items,
            env,
        );
    }

    /// Removes the parts of a rumor's entry that were superseded below the watermark
    /// (`Rule::RejectStaleRumorSiblings`, `Rule::RejectStaleRumorEntries`). A rejected entry is replaced by a
    /// blank one, which preserves the indexes in the batch.
    pub(super) fn filter_rumor_entry(&mut self, key: Key, entry: Entry, env: Env<'_>) -> (Key, Entry) {
        let rules = self.config.rules;
        let unfiltered = (!rules.is_enabled(Rule::RejectStaleRumorSiblings)
            || !rules.is_enabled(Rule::RejectStaleRumorEntries))
        .then(|| entry.clone());
        match filter_rumor(entry, self.meta.stability.watermark, || env.store.get(&key)) {
            Ok(FilteredRumor { entry, refused_siblings: rejected }) => {
                let rule = if entry.is_blank() {
                    Rule::RejectStaleRumorEntries
                } else {
                    Rule::RejectStaleRumorSiblings
                };
                if let Some(unfiltered) = unfiltered.filter(|_| !rules.is_enabled(rule)) {
                    return (key, unfiltered);
                }
                self.gc.resurrections_blocked += rejected as u64;
                self.status_dirty |= rejected > 0;
                (key, entry)
            }
            // A failed store reports the error separately.
            Err(_) => (key, Entry::default()),
        }
    }

    /// Moves siblings from the store to the quarantine file. A session has found that this node, which is
    /// behind, has them while the up-to-date peer does not.
    pub(super) fn quarantine(&mut self, peer: NodeId, id: SessionId, entries: Vec<(Key, Entry)>) {
        let siblings: usize = entries.iter().map(|(_, entry)| entry.siblings().len()).sum();
        tracing::warn!(peer = %self.meta.membership.display_name(peer), siblings,
            "quarantining values that only this node still had");
        self.gc.quarantined += siblings as u64;
        let op = self.register_op(PendingOp::Session(id));
        self.actions.push_back(Action::Quarantine { op, entries });
    }

    /// Forwards the entries that changed the store, and reports the rest as duplicates if the sender wants a
    /// response.
    pub(super) fn handle_rumor_stored(
        &mut self,
        (from, batch, wants_response): (NodeId, u64, bool),
        informed: Vec<NodeId>,
        keys: Vec<Key>,
        changed: &[bool],
        env: Env<'_>,
    ) {
        let mut duplicates = Vec::new();
        for (index, key) in keys.into_iter().enumerate() {
            if changed.get(index).copied().unwrap_or(false) {
                let informed = informed.iter().copied().chain([from]);
                self.rumors.enqueue(env.now.mono, key, informed);
            } else {
                duplicates.push(index as u32);
            }
        }
        if wants_response && !duplicates.is_empty() {
            self.send(from, Frame::RumorResponse { batch, duplicates });
        }
    }

    /// Issues an action that merges a peer's entries. `op` identifies the operation to continue afterwards.
    pub(super) fn merge_entries(
        &mut self,
        from: NodeId,
        op: PendingOp,
        mut entries: Vec<(Key, Entry)>,
        env: Env<'_>,
    ) {
        self.record_handover_from(from, env);
        for (_, entry) in &mut entries {
            let too_far_ahead = self.observe_timestamps(from, entry, env);
            if self.should_drop_entry(entry, too_far_ahead) {
                *entry = Entry::default();
            }
        }
        let concurrent = matches!(op, PendingOp::Session(_));
        let op = self.register_op(op);
        self.actions.push_back(Action::Merge { op, entries, concurrent });
    }

    /// Updates the clock with an entry's newest timestamp, and returns whether that timestamp is too far
    /// ahead. Such a timestamp does not move the clock. Its skew is attributed to the writer, because the
    /// peer may only have relayed it.
    fn observe_timestamps(&mut self, from: NodeId, entry: &Entry, env: Env<'_>) -> bool {
        let newest = entry.context().max_timestamp();
        let Skew { ahead_ms, too_far_ahead } = env.clock.observe(newest, env.now.wall_ms);
        if !too_far_ahead {
            return false;
        }
        let writer =
            entry.context().versions().iter().find(|(_, timestamp)| **timestamp == newest).map(|(id, _)| *id);
        if writer.is_some_and(|writer| self.skews_ms.insert(writer, ahead_ms).is_some()) {
            return true;
        }
        let member = self.peers.iter().find(|(_, peer)| writer.is_some() && peer.incarnation == writer);
        if let Some((member, _)) = member {
            self.warn_of_skew(*member, ahead_ms);
        } else if !std::mem::replace(&mut self.peers.entry(from).or_default().relayed_skew_logged, true) {
            tracing::warn!(via = %self.meta.membership.display_name(from), ahead_ms,
                "timestamps from an unknown writer are far ahead of this node's clock; check the clocks");
        }
        self.trim_skews();
        true
    }

    pub(super) fn warn_of_skew(&self, member: NodeId, ahead_ms: u64) {
        tracing::warn!(peer = %self.meta.membership.display_name(member), ahead_ms,
            "timestamps far ahead of this node's clock; check both clocks");
    }

    /// Drops the skews of all writers except the peers' current incarnations if too many are tracked.
    pub(super) fn trim_skews(&mut self) {
        if self.skews_ms.len() > self.peers.len() + UNKNOWN_WRITER_SKEWS_MAX {
            let incarnations: BTreeSet<WriterId> =
                self.peers.values().filter_map(|peer| peer.incarnation).collect();
            self.skews_ms.retain(|writer, _| incarnations.contains(writer));
        }
    }

    /// Returns whether to drop a received entry. This is always false unless the simulator has disabled a
    /// rule.
    fn should_drop_entry(&self, entry: &Entry, too_far_ahead: bool) -> bool {
        let rules = self.config.rules;
        let over_limit = entry.siblings().len() > WriteLimits::default().siblings_max;
        (over_limit && !rules.is_enabled(Rule::NoLimitsOnMerge))
            || (too_far_ahead && !rules.is_enabled(Rule::SkewNeverRejectsData))
    }
}
