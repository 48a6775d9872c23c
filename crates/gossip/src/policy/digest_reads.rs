//! Digest reads, the fast path of a quorum read.
//!
//! The coordinator sends the digest of its own entry to enough peers to form a quorum. If all of them have
//! the same entry, the coordinator returns that entry. Otherwise it runs a *full read* in the protocol state
//! machine (the *core*). A full read fetches and merges the members' entries. A digest read changes no state,
//! so both sides run it outside the core.

use bytes::Bytes;
use model::{DigestKey, NodeId};
use rand::Rng;
use rand::seq::IteratorRandom;
use storage::{Seq, Store};

use crate::core::{ServingState, Status};
use crate::liveness::LivenessState;
use crate::membership::MembershipVersion;
use crate::quorum::DigestCheck;

/// The coordinator's side of a digest read.
#[derive(Debug)]
pub struct DigestRead {
    /// The membership version from which the size of the quorum was computed.
    membership_version: MembershipVersion,
    pending_peers: Vec<NodeId>,
}

/// The state of a digest read after a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DigestReadProgress {
    /// More responses are needed.
    Waiting,
    /// The coordinator's entry is the result of the read.
    Matched,
    /// The digest read cannot confirm the entry, so the coordinator must run a full read.
    NeedsFullRead,
}

impl DigestRead {
    /// Chooses random live peers, first those of its own zone,
    /// for a quorum of `required_members`, which includes this node. Returns `None`
    /// if the read must be a full read.
    pub fn start(
        status: &Status,
        required_members: usize,
        membership_version: MembershipVersion,
        rng: &mut impl Rng,
    ) -> Option<Self> {
        if !counts_towards_read_quorum(status) {
            return None;
        }
        let peer_count = required_members.saturating_sub(1);
        let live_peers = status
            .members
            .iter()
            .filter(|member| member.state == LivenessState::Alive && member.id != status.node);
        let own_zone =
            status.members.iter().find(|member| member.id == status.node).map(|member| &member.zone);
        let peers = |in_zone| {
            live_peers
                .clone()
                .filter(move |member| (Some(&member.zone) == own_zone) == in_zone)
                .map(|member| member.id)
        };
        let mut pending_peers = peers(true).sample(rng, peer_count);
        pending_peers.extend(peers(false).sample(rng, peer_count - pending_peers.len()));
        (pending_peers.len() == peer_count).then_some(Self { membership_version, pending_peers })
    }

    /// Returns the peers that have not responded yet. The caller sends a [`DigestCheck`] to each of them.
    pub fn pending_peers(&self) -> &[NodeId] {
        &self.pending_peers
    }

    /// Handles a peer's response. `status` must be this node's current status.
    pub fn handle_response(&mut self, from: NodeId, response: &[u8], status: &Status) -> DigestReadProgress {
        let is_match = DigestCheck::decode_response(response);
        if !is_match {
            return DigestReadProgress::NeedsFullRead;
        }
        self.pending_peers.retain(|peer| *peer != from);
        if !self.pending_peers.is_empty() {
            return DigestReadProgress::Waiting;
        }
        // Two things may have changed during the wait. This node may have learned that it lacks data. The
        // membership may have changed, so that the peers that responded no longer form a quorum.
        if counts_towards_read_quorum(status) && status.membership_version == self.membership_version {
            DigestReadProgress::Matched
        } else {
            DigestReadProgress::NeedsFullRead
        }
    }
}

/// The peer's side of a digest read. It holds no reference to the status, so that the caller can release its
/// lock on the status before the store is read.
#[derive(Clone, Copy, Debug)]
pub struct DigestResponder {
    counts_towards_quorum: bool,
}

impl DigestResponder {
    /// Returns `None` if `from` is not a member. Such a request gets no response.
    pub fn for_member(status: &Status, from: NodeId) -> Option<Self> {
        let is_member = status.members.iter().any(|member| member.id == from);
        is_member.then(|| Self { counts_towards_quorum: counts_towards_read_quorum(status) })
    }

    /// Returns the response, and the sequence number up to which the store must be durable before the
    /// response is sent.
    pub fn respond(self, check: &DigestCheck, store: &Store, digest_key: &DigestKey) -> (Bytes, Seq) {
        // A store error counts as a mismatch, which is always safe because it only causes a full read. The
        // store reports its own failure.
        let comparison = self.counts_towards_quorum.then(|| check.matches_store(store, digest_key).ok());
        let (is_match, required_seq) = comparison.flatten().unwrap_or_default();
        (DigestCheck::encode_response(is_match), required_seq)
    }
}

/// Returns whether this node's data can count towards a read quorum. The data does not count if the node is
/// still catching up, has lost records, or has a stopped store.
fn counts_towards_read_quorum(status: &Status) -> bool {
    status.has_complete_data && matches!(status.serving, ServingState::Ready | ServingState::Leaving)
}
