//! Detects writers whose clocks are far ahead of this node's clock. A *writer* is one incarnation (run) of a
//! node.

use std::collections::BTreeSet;

use model::{Entry, NodeId, WriterId};

use super::Peers;
use crate::clock::Skew;
use crate::core::Env;
use crate::core::local::LocalNode;

/// The maximum number of unknown writers whose clock skew is tracked. A writer is unknown until it connects
/// to this node, and its writes can arrive before that.
pub(in crate::core) const UNKNOWN_WRITER_SKEWS_MAX: usize = 256;

impl Peers {
    /// Advances the clock to an entry's newest timestamp, unless that timestamp is too far ahead. Returns
    /// whether it was too far ahead. The skew is attributed to the writer and not to the peer `from`, which
    /// may only have relayed the entry.
    pub(in crate::core) fn observe_timestamps(
        &mut self,
        from: NodeId,
        entry: &Entry,
        node: &LocalNode,
        env: Env<'_>,
    ) -> bool {
        let newest = entry.context().max_timestamp();
        let Skew { ahead_ms, too_far_ahead } = env.clock.observe(newest, env.now.wall_ms);
        if !too_far_ahead {
            return false;
        }
        let writer = entry.context().latest_dots().find(|dot| dot.hlc == newest).map(|dot| dot.writer);
        // Warn only the first time that a writer's skew is recorded.
        if writer.is_some_and(|writer| self.skews_ms.insert(writer, ahead_ms).is_some()) {
            return true;
        }
        let member = self.peer_states.iter().find(|(_, peer)| {
            peer.incarnation.zip(writer).is_some_and(|(run, writer)| run.is_same_run(writer))
        });
        if let Some((member, _)) = member {
            log_skew_warning(*member, ahead_ms, node);
        } else if !std::mem::replace(&mut self.peer_states.entry(from).or_default().relayed_skew_logged, true)
        {
            tracing::warn!(via = %node.meta.membership.display_name(from), ahead_ms,
                "timestamps from an unknown writer are far ahead of this node's clock; check the clocks");
        }
        self.trim_skews();
        true
    }

    /// If too many skews are tracked, keeps only those of the peers' current incarnations.
    pub(super) fn trim_skews(&mut self) {
        if self.skews_ms.len() > self.peer_states.len() + UNKNOWN_WRITER_SKEWS_MAX {
            let incarnations: BTreeSet<WriterId> =
                self.peer_states.values().filter_map(|peer| peer.incarnation).collect();
            self.skews_ms.retain(|writer, _| incarnations.contains(writer));
        }
    }

    /// Returns how far the timestamps of `peer` were ahead when skew was last detected.
    pub(in crate::core) fn skew_ms(&self, peer: NodeId) -> Option<u64> {
        self.skews_ms.get(&self.peer_states.get(&peer)?.incarnation?).copied()
    }

    pub(in crate::core) fn skew_count(&self) -> usize {
        self.skews_ms.len()
    }
}

pub(super) fn log_skew_warning(member: NodeId, ahead_ms: u64, node: &LocalNode) {
    tracing::warn!(peer = %node.meta.membership.display_name(member), ahead_ms,
        "timestamps far ahead of this node's clock; check both clocks");
}
