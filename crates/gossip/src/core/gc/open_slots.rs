//! Holds a publication back until the proposals that were open at its start are settled.
//!
//! A publication states that this node has all of its writes up to a time. A [proposal](crate::decisions::Proposal) has its
//! dots before any store has it, so the watermark must not pass them until it is stored or has lost
//! (`Rule::PublicationWaitsForSlots`). Voters wait too, because the coordinator may lose its slot.

use model::{Hlc, Key};

use super::GarbageCollector;
use crate::core::Env;
use crate::core::decisions::read_entry;
use crate::core::local::LocalNode;
use crate::rules::Rule;
use crate::stability::Publication;

#[derive(Debug)]
pub(super) struct BlockedPublication {
    timestamp: Hlc,
    /// The ballots, and not the slots, because the slot of a busy key is always open.
    open_ballots: Vec<(Key, Hlc)>,
}

impl GarbageCollector {
    /// Returns whether the publication for `timestamp` must wait. It replaces any earlier one that still does.
    pub(super) fn block_if_slots_are_open(&mut self, timestamp: Hlc, node: &mut LocalNode) -> bool {
        node.last_publication_start = timestamp;
        let open_ballots: Vec<(Key, Hlc)> = node
            .slots
            .iter()
            .filter_map(|(key, slot, _)| Some((key.clone(), slot.accepted.as_ref()?.ballot)))
            .collect();
        if open_ballots.is_empty() || !node.config.rules.is_enabled(Rule::PublicationWaitsForSlots) {
            self.blocked_publication = None;
            return false;
        }
        self.blocked_publication = Some(BlockedPublication { timestamp, open_ballots });
        self.is_publishing = true;
        // The horizon of a sole survivor advances with its publications.
        self.needs_recompute = true;
        if !self.has_current_publication(node.meta.node, node) {
            self.repeat_without_effect(node);
        }
        true
    }

    /// Repeats the last publication in a form that cannot raise the watermark. A member that is behind needs a publication
    /// in order to catch up, and the open proposal may need that member's vote.
    fn repeat_without_effect(&mut self, node: &LocalNode) {
        let publication = Publication {
            reconfigured_at: Hlc::ZERO,
            reconfiguration_times_hash: None,
            ..self.publication_at(node.meta.stability.published_at, node)
        };
        self.publications.insert(node.meta.node, publication, node.meta.node);
    }

    /// Returns the timestamp of the blocked publication once it may continue.
    pub(super) fn take_unblocked_publication(&mut self, node: &LocalNode, env: Env<'_>) -> Option<Hlc> {
        let blocked = self.blocked_publication.as_mut()?;
        let is_settled = |(key, ballot): &mut (Key, Hlc)| {
            read_entry(key, node, env).is_some_and(|(_, settled)| *ballot <= settled)
        };
        while blocked.open_ballots.pop_if(is_settled).is_some() {}
        self.blocked_publication
            .take_if(|blocked| blocked.open_ballots.is_empty())
            .map(|blocked| blocked.timestamp)
    }
}
