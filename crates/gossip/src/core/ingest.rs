//! Filters and merges the entries that peers send in rumors (gossiped writes), quorum requests and
//! anti-entropy sessions.
//!
//! The *watermark* is the time up to which every member has every write. This node has therefore received
//! every value from before the watermark. If this node no longer stores such a value, the value was replaced
//! or deleted, and the filter rejects it.
//!
//! A `Rule` is a safety rule that only the simulator can disable.

use model::{Entry, Key, NodeId};

use super::local::LocalNode;
use super::peers::Peers;
use super::{Action, Env, PendingOp};
use crate::limits::SIBLINGS_MAX;
use crate::repair::session::{LoadInput, SessionId};
use crate::rules::Rule;
use crate::stability::{FilteredRumor, filter_rumor, needs_repair};

/// Removes replaced and deleted values from a rumor's entry, so that they are not resurrected
/// (`Rule::RejectStaleRumorSiblings`, `Rule::RejectStaleRumorEntries`). The result is blank if the whole
/// entry is obsolete. It is `None` if the entry must be left to a session, or if the store cannot be read.
pub(super) fn filter_rumor_entry(
    key: &Key,
    entry: Entry,
    node: &mut LocalNode,
    env: Env<'_>,
) -> Option<Entry> {
    let (rules, watermark) = (node.config.rules, node.meta.stability.watermark);
    // The store reports its failures separately.
    if rules.is_enabled(Rule::LeaveUnknownExtendedToRepair)
        && needs_repair(&entry, watermark, || env.store.get(key)).ok()?
    {
        return None;
    }
    // The unfiltered entry is needed only if the simulator has disabled one of the rules.
    let unfiltered = (!rules.is_enabled(Rule::RejectStaleRumorSiblings)
        || !rules.is_enabled(Rule::RejectStaleRumorEntries))
    .then(|| entry.clone());
    let FilteredRumor { entry, obsolete_siblings } =
        filter_rumor(entry, watermark, || env.store.get(key)).ok()?;
    let rule = if entry.is_blank() { Rule::RejectStaleRumorEntries } else { Rule::RejectStaleRumorSiblings };
    if let Some(unfiltered) = unfiltered.filter(|_| !rules.is_enabled(rule)) {
        return Some(unfiltered);
    }
    node.counters.resurrections_blocked += obsolete_siblings as u64;
    node.status_dirty |= obsolete_siblings > 0;
    Some(entry)
}

/// Issues an action that merges a peer's entries. `op` tells the core what to do once the merge has
/// completed.
pub(super) fn merge_entries(
    from: NodeId,
    op: PendingOp,
    mut entries: Vec<(Key, Entry)>,
    node: &mut LocalNode,
    peers: &mut Peers,
    env: Env<'_>,
) {
    record_handover_if_leaving(from, node, env);
    observe_entries(from, &mut entries, node, peers, env);
    let is_awaited = !matches!(op, PendingOp::Rumor { .. });
    let op = node.register_op(op);
    node.emit(Action::Merge { op, entries, is_awaited });
}

/// Issues an action that loads the entries of a session.
pub(super) fn load(
    from: NodeId,
    session_id: SessionId,
    input: LoadInput,
    node: &mut LocalNode,
    peers: &mut Peers,
    env: Env<'_>,
) {
    record_handover_if_leaving(from, node, env);
    let input = match input {
        // If the clock accepts the newest timestamp, the entries need not be examined one by one.
        LoadInput::Records(batch)
            if node.config.rules.is_enabled(Rule::MergeAcceptsAnySize)
                && !env.clock.observe(batch.newest_timestamp(), env.now.wall_ms).too_far_ahead =>
        {
            LoadInput::Records(batch)
        }
        input => {
            let mut entries = input.into_entries();
            observe_entries(from, &mut entries, node, peers, env);
            LoadInput::Entries(entries)
        }
    };
    let op = node.register_op(PendingOp::Session(session_id));
    node.emit(Action::Load { op, input });
}

/// Advances the clock to the entries' timestamps, and records any skew.
fn observe_entries(
    from: NodeId,
    entries: &mut [(Key, Entry)],
    node: &LocalNode,
    peers: &mut Peers,
    env: Env<'_>,
) {
    for (_, entry) in entries {
        let too_far_ahead = peers.observe_timestamps(from, entry, node, env);
        if should_drop_entry(entry, too_far_ahead, node) {
            *entry = Entry::default();
        }
        if !node.config.rules.is_enabled(Rule::MergeBeforeRemovingExpired) {
            entry.remove_expired(node.meta.stability.horizon);
        }
    }
}

/// If the sender `from` is leaving the cluster, records that this node has just received data from a leaving
/// member (a *handover*). Once the sender has left, this node may have the only copy of that data.
fn record_handover_if_leaving(from: NodeId, node: &mut LocalNode, env: Env<'_>) {
    if node.meta.membership.is_leaving(from) && node.meta.stability.last_handover_ms < env.now.wall_ms {
        node.meta.stability.last_handover_ms = env.now.wall_ms;
        node.persist();
    }
}

/// Returns whether to drop a received entry because it has too many siblings or its timestamp is too far
/// ahead of the local clock. This returns true only if the simulator has disabled a safety rule.
fn should_drop_entry(entry: &Entry, too_far_ahead: bool, node: &LocalNode) -> bool {
    let rules = node.config.rules;
    let exceeds_sibling_limit = entry.siblings().len() > SIBLINGS_MAX;
    (exceeds_sibling_limit && !rules.is_enabled(Rule::MergeAcceptsAnySize))
        || (too_far_ahead && !rules.is_enabled(Rule::SkewNeverRejectsData))
}

/// Moves siblings from the store to the quarantine file, where an operator can inspect them. This happens
/// only while this node is *behind* (it may lack data). A session has found these siblings on this node but
/// not on an up-to-date peer, so the cluster may have deleted them.
pub(super) fn quarantine(
    peer: NodeId,
    session_id: SessionId,
    entries: Vec<(Key, Entry)>,
    node: &mut LocalNode,
) {
    let siblings: usize = entries.iter().map(|(_, entry)| entry.siblings().len()).sum();
    tracing::warn!(peer = %node.meta.membership.display_name(peer), siblings,
        "quarantining values that only this node still had");
    node.counters.quarantined += siblings as u64;
    let op = node.register_op(PendingOp::Session(session_id));
    node.emit(Action::Quarantine { op, entries });
}
