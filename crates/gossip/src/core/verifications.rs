//! Tracks how recent this node's copy of each member's data is, without a session with each member.
//!
//! A session that this node has initiated and completed *verifies* its peer: this node then has all data that the peer had
//! when the session started. It also has all data that the peer had verified. A node that has no sessions with some members
//! therefore asks the peer for the age of its verifications, and they spread through the cluster from session to session.
//! Unlike the times in a summary vector, ages do not depend on the clocks of other members.

use std::collections::BTreeMap;
use std::time::Duration;

use merkle::RangeDigest;
use model::NodeId;

use super::Env;
use super::local::LocalNode;
use crate::clock::Now;
use crate::repair::session::Session;
use crate::wire::{Frame, VerificationAges};

/// This node has all data that a member had at the time `at`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Verification {
    pub(super) at: Now,
    /// The root that the member had then or later, if this node has had the same one.
    pub(super) root: Option<RangeDigest>,
}

#[derive(Debug, Default)]
pub(super) struct Verifications {
    by_member: BTreeMap<NodeId, Verification>,
    /// The ages that each peer has sent for its running session. They count once that session completes.
    offered: BTreeMap<NodeId, VerificationAges>,
}

impl Verifications {
    pub(super) fn get(&self, member: NodeId) -> Option<Verification> {
        self.by_member.get(&member).copied()
    }

    /// Returns the latest time as of which this node has the data of a majority of the members.
    pub(super) fn majority_time(&self, node: &LocalNode) -> Option<Now> {
        let mut times: Vec<Now> = self.by_member.values().map(|verification| verification.at).collect();
        times.sort_unstable_by_key(|time| std::cmp::Reverse(time.mono));
        times.get((node.meta.membership.len() / 2).checked_sub(1)?).copied()
    }

    /// Answers a request from `peer`. A node that may have lost data vouches for no other member.
    pub(super) fn send_ages(&self, peer: NodeId, session_number: u64, node: &mut LocalNode, env: Env<'_>) {
        if !node.has_complete_data() {
            return;
        }
        let root = env.store.root();
        let ages = third_members(peer, node).map(|member| encode(self.get(member), root, env.now)).collect();
        let ages =
            VerificationAges { session_number, membership_version: node.membership_version, root, ages };
        node.send(peer, Frame::VerificationAges(Box::new(ages)));
    }

    /// Keeps the ages for a session. They were sent after its start, and before the peer's snapshot.
    pub(super) fn handle_ages(&mut self, ages: VerificationAges, session: &Session, node: &LocalNode) {
        if session.id().number == ages.session_number
            && ages.ages.len() == third_members(session.peer(), node).count()
        {
            self.offered.insert(session.peer(), ages);
        }
    }

    /// Records the end of a session. `is_verified` means that the two sides were in sync.
    pub(super) fn handle_session_end(&mut self, session: &Session, is_verified: bool, node: &LocalNode) {
        let offered = self.offered.remove(&session.peer());
        let started_at = session.time_before_both_snapshots();
        let Some(started_at) = started_at.filter(|_| is_verified && !session.is_peer_behind()) else {
            return;
        };
        let root = session.has_only_compared_roots().then(|| session.local_root());
        self.record(session.peer(), Verification { at: started_at, root });
        // The position of an age identifies its member only under the sender's membership.
        let Some(offered) = offered.filter(|offered| offered.membership_version == node.membership_version)
        else {
            return;
        };
        let root = root.filter(|root| *root == offered.root);
        for (member, encoded) in third_members(session.peer(), node).zip(offered.ages) {
            let age = (encoded / 2).checked_sub(1).map(|seconds| Duration::from_secs(seconds.into()));
            if let Some(at) = age.and_then(|age| started_at.checked_sub(age)) {
                self.record(member, Verification { at, root: root.filter(|_| encoded % 2 == 1) });
            }
        }
    }

    fn record(&mut self, member: NodeId, verification: Verification) {
        if self.get(member).is_none_or(|known| known.at.mono < verification.at.mono) {
            self.by_member.insert(member, verification);
        }
    }

    pub(super) fn remove(&mut self, member: NodeId) {
        self.by_member.remove(&member);
    }
}

/// Returns the members other than this node and `peer`, in ascending order.
fn third_members(peer: NodeId, node: &LocalNode) -> impl Iterator<Item = NodeId> {
    node.other_members().filter(move |member| *member != peer)
}

/// Returns an element of [`VerificationAges::ages`]. The age is rounded up, and includes any time that the machine slept.
fn encode(verification: Option<Verification>, own_root: RangeDigest, now: Now) -> u32 {
    let Some(Verification { at, root }) = verification else { return 0 };
    let age_seconds = now.wall_ms.saturating_sub(at.wall_ms_seen_from(now)).div_ceil(1_000);
    u32::try_from(2 * (age_seconds + 1) + u64::from(root == Some(own_root))).unwrap_or(0)
}
