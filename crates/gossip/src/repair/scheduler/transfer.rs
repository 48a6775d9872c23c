//! Chooses the optional features of a repair, from earlier outcomes.

use std::collections::BTreeSet;

use model::NodeId;

use crate::repair::session::{AbortReason, Session, SessionError, SessionOutcome, TransferOptions};

/// What this node has learned from its earlier repairs.
#[derive(Debug, Default)]
pub(super) struct TransferPolicy {
    /// Whether a peer has rejected a session in which this node sent unverified records. One of them may be damaged,
    /// so this node verifies what it sends from then on, which finds the damage.
    must_verify_records: bool,
    /// The peers whose last repair resumed a bulk transfer. That covers only a part of the token range, so the next
    /// repair with such a peer compares everything, even if the transfer has stored nothing.
    resumed_peers: BTreeSet<NodeId>,
}

impl TransferPolicy {
    pub(super) fn options(&self, peer: NodeId) -> TransferOptions {
        TransferOptions {
            sends_records: !self.must_verify_records,
            may_resume_load: !self.resumed_peers.contains(&peer),
            ..TransferOptions::default()
        }
    }

    pub(super) fn record_outcome(&mut self, peer: NodeId, session: &Session, outcome: &SessionOutcome) {
        self.must_verify_records |= matches!(outcome, SessionOutcome::Aborted(AbortReason::Protocol))
            && session.counters().unverified_entries_sent > 0;
        let was_interrupted = matches!(
            outcome,
            SessionOutcome::Busy
                | SessionOutcome::Aborted(AbortReason::Busy)
                | SessionOutcome::Failed(SessionError::PeerGone)
        );
        if !was_interrupted && !session.has_only_compared_roots() {
            match session.is_resumed_load() {
                true => self.resumed_peers.insert(peer),
                false => self.resumed_peers.remove(&peer),
            };
        }
    }
}
