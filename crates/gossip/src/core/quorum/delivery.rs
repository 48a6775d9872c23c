//! Chooses the form in which each attempt of a quorum write carries its entry.
//!
//! A replica first receives a patch if there is one, and otherwise the whole entry. On a thin link, a large entry may
//! still be in flight when a retry is due. A retry is therefore a patch without changes, which the replica can apply only
//! if it has the entry. It asks for the entry if the earlier frame was lost.

use std::collections::{BTreeMap, BTreeSet};

use model::{Entry, Key, NodeId, Patch};

use super::QuorumContext;
use crate::core::rumors::ENTRY_BYTES_MAX;
use crate::quorum::KeyOperation;

/// What one quorum write has sent to the replicas that accept patches. It stays empty for a small entry.
#[derive(Debug, Default)]
pub(super) struct Deliveries(BTreeMap<NodeId, Delivery>);

#[derive(Debug, Default)]
struct Delivery {
    attempts: u32,
    /// The number of attempts after which the whole entry was last sent on request.
    answered_attempts: u32,
}

impl Deliveries {
    /// Returns the operation of the next attempt to `peer`.
    pub(super) fn next_operation(
        &mut self,
        peer: NodeId,
        key: &Key,
        entry: &Entry,
        informed_members: Vec<NodeId>,
        cx: &mut QuorumContext<'_>,
    ) -> KeyOperation {
        let size = entry.estimated_size();
        if size >= Patch::ENTRY_BYTES_MIN && cx.peers.has_connected(peer) {
            let delivery = self.0.entry(peer).or_default();
            let attempt = delivery.attempts;
            delivery.attempts += 1;
            let patch = match attempt {
                0 => cx.rumors.patches.patch_for(peer, key, entry, cx.peers, cx.env.store),
                _ if size > ENTRY_BYTES_MAX => None,
                _ => Patch::new(entry, entry.digest(key, &cx.node.meta.digest_key), &BTreeSet::new()),
            };
            if let Some(patch) = patch {
                return KeyOperation::Patch { patch, informed_members, attempt };
            }
        }
        if size <= ENTRY_BYTES_MAX {
            return KeyOperation::Write { entry: entry.clone(), informed_members };
        }
        // The entry is too large for a frame, so a session must transfer it. Ask the replica whether it has the entry yet.
        KeyOperation::Read { known_digest: entry.digest(key, &cx.node.meta.digest_key) }
    }

    /// Returns whether to send the whole entry because the patch of `attempt` did not apply. One entry answers all attempts
    /// that were in flight.
    pub(super) fn should_send_whole(&mut self, peer: NodeId, attempt: u32) -> bool {
        let Some(delivery) = self.0.get_mut(&peer) else { return false };
        let is_unanswered = (delivery.answered_attempts..delivery.attempts).contains(&attempt);
        if is_unanswered {
            delivery.answered_attempts = delivery.attempts;
        }
        is_unanswered
    }

    pub(super) fn recipients(&self) -> Vec<NodeId> {
        self.0.keys().copied().collect()
    }
}
