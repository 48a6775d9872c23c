//! Tracks when members were last verified in sync, for display to operators.
//!
//! Evidence about a member comes from its own publications, and from the peers that completed a session with
//! it. It is valid for only one incarnation, because a restarted member may have lost records or run on a
//! restored backup. After a restart, the evidence is discarded until the member publishes again. All times
//! are converted to this node's wall clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::NodeId;

use super::GarbageCollector;
use crate::clock::SKEW_MS_MAX;
use crate::core::Env;
use crate::core::local::LocalNode;
use crate::membership::Membership;
use crate::repair::RepairScheduler;
use crate::stability::{ConvergenceReport, MemberSyncState, PAIRWISE_MEMBERS_MAX, Publication, SyncTimes};

/// The approximate time that a publication takes to reach all members. Skew is measured on arrival, so it may
/// be underestimated by this much.
const PROPAGATION_DELAY_MS: u64 = 30_000;
/// The longest delay before the first verification of a peer after a change is persisted. Repeated
/// verifications wait for another write of the member record or for shutdown, so that an idle node does not
/// write to disk. A crash only makes the evidence look older.
const SAVE_DELAY: Duration = Duration::from_secs(15);

/// The valid evidence about the other members.
#[derive(Debug, Default)]
pub(super) struct SyncEvidence {
    /// The state that each member last published in its current incarnation.
    sync_states: BTreeMap<NodeId, MemberSyncState>,
    /// For each member that joined or restarted since this node started, the time at which this node learned
    /// of it.
    incarnation_seen_ms: BTreeMap<NodeId, u64>,
    /// The peers that were verified in sync since the store last changed.
    verified_peers: BTreeSet<NodeId>,
}

impl SyncEvidence {
    pub(super) fn handle_store_changed(&mut self) {
        self.verified_peers.clear();
    }
}

impl GarbageCollector {
    /// Records that a session has verified `peer` in sync as of `at_ms`.
    pub(in crate::core) fn record_verified_in_sync(
        &mut self,
        peer: NodeId,
        at_ms: u64,
        now: Duration,
        node: &mut LocalNode,
    ) {
        node.meta.last_identical_ms.insert(peer, at_ms);
        node.mark_unsaved();
        if self.evidence.verified_peers.insert(peer) {
            node.persist_later(now + SAVE_DELAY);
        }
    }

    /// Returns the time at which this node was last verified in sync with each peer, for publication. Times
    /// before a peer's current incarnation are omitted. The result is empty in a large cluster.
    pub(super) fn local_sync_times(&self, node: &LocalNode) -> SyncTimes {
        let members = &self.members;
        if members.len() > PAIRWISE_MEMBERS_MAX {
            return SyncTimes::default();
        }
        let incarnation_start_ms = |member: NodeId| {
            let contact = node.meta.membership.contact(member).map_or(0, |contact| contact.stamp.millis());
            self.evidence.incarnation_seen_ms.get(&member).copied().unwrap_or(contact)
        };
        // The map also retains former members, because a removed node needs them to find its unreplicated
        // values.
        let identical = node.meta.last_identical_ms.iter().map(|(member, at_ms)| (*member, *at_ms));
        SyncTimes::new(identical.filter(|(member, at_ms)| {
            members.binary_search(member).is_ok() && *at_ms >= incarnation_start_ms(*member)
        }))
    }

    /// Builds the convergence report, and updates the time at which all members last converged. That time
    /// remains valid while a member is down, until [`Self::invalidate_evidence`] resets it.
    pub(in crate::core) fn gather_evidence(
        &mut self,
        node: &mut LocalNode,
        repair: &RepairScheduler,
        env: Env<'_>,
    ) -> ConvergenceReport {
        self.discard_future_times(node, env);
        let local_id = node.meta.node;
        let local_complete_until_ms = self
            .publications
            .get(local_id)
            .map(|publication| to_local_sync_state(publication, env.now.wall_ms).complete_until_ms);
        // Ignore times before the first member was added, because even an empty disk is complete up to then.
        let first_added_ms =
            node.meta.membership.member_additions().map(|(_, add)| add.added_at.millis()).min().unwrap_or(0);
        let state_of = |member: &NodeId| {
            let state = match self.evidence.sync_states.get(member) {
                _ if *member == local_id => MemberSyncState {
                    sync_times: self.local_sync_times(node),
                    complete_until_ms: local_complete_until_ms.unwrap_or(0),
                },
                stored => stored.cloned().unwrap_or_default(),
            };
            MemberSyncState {
                complete_until_ms: Some(state.complete_until_ms)
                    .filter(|at_ms| *at_ms > first_added_ms)
                    .unwrap_or(0),
                ..state
            }
        };
        let states: Vec<(NodeId, MemberSyncState)> =
            self.members.iter().map(|member| (*member, state_of(member))).collect();
        // An idle member publishes rarely, so its times become stale. But two peers that both have this
        // node's current root are in sync with each other.
        let same_root_ms =
            |peer| node.meta.last_identical_ms.get(&peer).copied().filter(|_| repair.is_identical(peer));
        let evidence = ConvergenceReport::from_states(&states, same_root_ms);
        node.meta.converged_ms = node.meta.converged_ms.max(evidence.converged_ms().unwrap_or(0));
        evidence
    }

    /// Records the evidence in a member's publication. `has_restarted` means that the member has restarted
    /// since its previous publication, which the membership does not show in a large cluster.
    pub(super) fn record_sync_state(
        &mut self,
        member: NodeId,
        publication: &Publication,
        has_restarted: bool,
        now_ms: u64,
        node: &mut LocalNode,
    ) {
        self.evidence.sync_states.insert(member, to_local_sync_state(publication, now_ms));
        if has_restarted {
            node.meta.converged_ms = 0;
        }
    }

    /// Discards evidence after a membership change. A new member has no data yet, and a restarted member may
    /// have lost some. Convergence is reported again once they have published.
    pub(in crate::core) fn invalidate_evidence(
        &mut self,
        previous: &Membership,
        node: &mut LocalNode,
        env: Env<'_>,
    ) {
        let membership = &node.meta.membership;
        let incarnation =
            |membership: &Membership, member| membership.contact(member).map(|contact| contact.stamp);
        let is_new_or_restarted = |member: &NodeId| {
            !previous.contains(*member) || incarnation(previous, *member) < incarnation(membership, *member)
        };
        let new_or_restarted: BTreeSet<NodeId> = node.other_members().filter(is_new_or_restarted).collect();
        self.evidence
            .sync_states
            .retain(|member, _| membership.contains(*member) && !new_or_restarted.contains(member));
        self.evidence.incarnation_seen_ms.retain(|member, _| membership.contains(*member));
        self.evidence.verified_peers.clear();
        if new_or_restarted.is_empty() {
            return;
        }
        for state in self.evidence.sync_states.values_mut() {
            state.sync_times.retain(|member, _| !new_or_restarted.contains(&member));
        }
        self.evidence
            .incarnation_seen_ms
            .extend(new_or_restarted.into_iter().map(|member| (member, env.now.wall_ms)));
        node.meta.converged_ms = 0;
    }

    /// Discards times that are in the future because the clock was set back. Their age is unknown, and they
    /// would look like fresh evidence once the clock reached them.
    fn discard_future_times(&mut self, node: &mut LocalNode, env: Env<'_>) {
        let now_ms = env.now.wall_ms;
        let count_before = node.meta.last_identical_ms.len();
        node.meta.last_identical_ms.retain(|_, at_ms| *at_ms <= now_ms);
        if node.meta.last_identical_ms.len() != count_before || node.meta.converged_ms > now_ms {
            node.persist_later(env.now.mono + SAVE_DELAY);
        }
        if node.meta.converged_ms > now_ms {
            node.meta.converged_ms = 0;
        }
        self.evidence.incarnation_seen_ms.values_mut().for_each(|at_ms| *at_ms = now_ms.min(*at_ms));
        for state in self.evidence.sync_states.values_mut() {
            state.sync_times.retain(|_, at_ms| at_ms <= now_ms);
            if state.complete_until_ms > now_ms {
                state.complete_until_ms = 0;
            }
        }
    }
}

/// Converts the times in a publication to this node's clock. A publication from the future reveals clock
/// skew, which is subtracted. The evidence may then look older than it is, but never newer.
fn to_local_sync_state(publication: &Publication, now_ms: u64) -> MemberSyncState {
    let ahead_ms = publication.published_at.millis().saturating_sub(now_ms);
    let ahead_ms = if ahead_ms > SKEW_MS_MAX { ahead_ms + PROPAGATION_DELAY_MS } else { ahead_ms };
    MemberSyncState {
        sync_times: publication.sync_times.shifted_back(ahead_ms),
        complete_until_ms: publication.min_component.millis().saturating_sub(ahead_ms),
    }
}
