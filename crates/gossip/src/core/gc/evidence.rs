//! Tracks when members were last verified in sync, for display to operators.
//!
//! This information is called *evidence*. It comes from *publications*, the status reports that members
//! gossip periodically. Each publication contains the time up to which its sender has the data of all
//! members. It also says when the sender last completed an anti-entropy session with each peer.
//!
//! Evidence about a member is valid only for one *incarnation*, that is, until the member restarts. A
//! restarted member may have lost records or been restored from a backup, so there is no evidence until it
//! publishes again. All times are converted to this node's wall clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::NodeId;

use super::GarbageCollector;
use crate::clock::{Now, SKEW_MS_MAX};
use crate::core::Env;
use crate::core::local::LocalNode;
use crate::core::verifications::Verifications;
use crate::membership::Membership;
use crate::repair::RepairScheduler;
use crate::repair::session::Session;
use crate::stability::{ConvergenceReport, MemberSyncState, PAIRWISE_MEMBERS_MAX, Publication, SyncTimes};

/// Roughly how long a publication takes to reach all members. Clock skew is measured when a publication
/// arrives, so the skew may be underestimated by this much.
const PROPAGATION_DELAY_MS: u64 = 30_000;
/// The maximum delay before a new sync time is saved to disk.
///
/// After the data changes, only the first verification of each peer triggers a save. An idle node therefore
/// does not write to disk. Later sync times are saved with the node's other state, or at shutdown. A crash
/// only makes the evidence look older.
const SAVE_DELAY: Duration = Duration::from_secs(15);

/// The valid evidence about the other members.
#[derive(Debug, Default)]
pub(super) struct SyncEvidence {
    /// The state that each member last published in its current incarnation.
    sync_states: BTreeMap<NodeId, MemberSyncState>,
    /// How far each member's clock was ahead of this node's when its last publication arrived.
    skews_ms: BTreeMap<NodeId, u64>,
    /// For each member, when this node learned of its latest join or restart. Joins and restarts from before
    /// this node started are not included.
    incarnation_first_seen_ms: BTreeMap<NodeId, u64>,
    /// The times in `last_identical_ms` that this incarnation has recorded, together with their monotonic times.
    verified_at: BTreeMap<NodeId, Now>,
    /// The peers that were verified in sync since the store last changed.
    peers_verified_since_change: BTreeSet<NodeId>,
}

impl SyncEvidence {
    pub(super) fn handle_store_changed(&mut self) {
        self.peers_verified_since_change.clear();
    }
}

impl GarbageCollector {
    /// Records that a session has verified its peer in sync. `last_identical_ms` holds the time for each peer.
    pub(in crate::core) fn record_verified_in_sync(
        &mut self,
        session: &Session,
        now: Now,
        node: &mut LocalNode,
    ) {
        let peer = session.peer();
        node.mark_unsaved();
        let Some(as_of) = session.time_before_both_snapshots() else { return };
        self.sync_evidence.verified_at.insert(peer, as_of);
        node.meta.last_identical_ms.insert(peer, as_of.wall_ms_seen_from(now));
        if self.sync_evidence.peers_verified_since_change.insert(peer) {
            node.persist_later(now.mono + SAVE_DELAY);
        }
    }

    /// Returns when this node was last verified in sync with each peer, for this node's next publication.
    /// Omits times from before the peer's last restart. A large cluster does not track sync times per pair of
    /// members, so the result is then empty.
    pub(super) fn local_sync_times(&self, node: &LocalNode) -> SyncTimes {
        let members = &self.members;
        if members.len() > PAIRWISE_MEMBERS_MAX {
            return SyncTimes::default();
        }
        let incarnation_start_ms = |member: NodeId| {
            // In a small cluster, a member updates its contact record (its addresses) when it starts. If this
            // node did not observe the start, use the timestamp of that record.
            let contact_stamp_ms =
                node.meta.membership.contact(member).map_or(0, |contact| contact.stamp.millis());
            self.sync_evidence.incarnation_first_seen_ms.get(&member).copied().unwrap_or(contact_stamp_ms)
        };
        // Skip former members. `last_identical_ms` retains their times for another purpose: if this node is
        // removed from the cluster, it uses those times to find the values that it never replicated.
        let sync_times = node.meta.last_identical_ms.iter().map(|(member, at_ms)| (*member, *at_ms));
        SyncTimes::new(sync_times.filter(|(member, at_ms)| {
            members.binary_search(member).is_ok() && *at_ms >= incarnation_start_ms(*member)
        }))
    }

    /// Builds the convergence report, and updates `converged_ms`, the time at which all members were last in
    /// sync. That time stays valid while a member is down. [`Self::discard_evidence_after_membership_change`]
    /// resets it when a member joins or restarts.
    pub(in crate::core) fn build_convergence_report(
        &mut self,
        node: &mut LocalNode,
        repair: &RepairScheduler,
        verifications: &Verifications,
        env: Env<'_>,
    ) -> ConvergenceReport {
        self.correct_for_clock_set_back(node, env);
        let local_id = node.meta.node;
        // A component is a time of its member's clock. If that clock is ahead, this node's clock reaches the
        // component only later, and the component would look recent although it has stopped advancing.
        let skewed_members = self.sync_evidence.skews_ms.iter().filter(|(_, skew_ms)| **skew_ms > 0);
        let skewed_components_ms = skewed_members.map(|(member, skew_ms)| {
            node.meta
                .stability
                .vector
                .effective_component(*member, &node.meta.membership)
                .millis()
                .saturating_sub(*skew_ms)
        });
        let local_complete_until_ms = self.publications.get(local_id).map(|publication| {
            skewed_components_ms
                .fold(to_local_sync_state(publication, env.now.wall_ms).complete_until_ms, u64::min)
        });
        // `complete_until_ms` is the time up to which a member has the data of all members. No data existed
        // before the first member was added, so even an empty disk is complete up to then. Such an early time
        // proves nothing, and is replaced by 0 (no evidence).
        let first_added_ms = node
            .meta
            .membership
            .member_additions()
            .map(|(_, addition)| addition.added_at.millis())
            .min()
            .unwrap_or(0);
        let sync_state_of = |member: &NodeId| {
            let state = match self.sync_evidence.sync_states.get(member) {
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
            self.members.iter().map(|member| (*member, sync_state_of(member))).collect();
        // An idle member publishes rarely, so its published times become stale. This node can supply newer
        // times: if two peers both have this node's current Merkle root, they are also in sync with each
        // other.
        let root = env.store.root();
        let verified_at_ms_if_same_root = |member| {
            let direct_ms =
                node.meta.last_identical_ms.get(&member).copied().filter(|_| repair.is_identical(member));
            let first_seen_ms = self.sync_evidence.incarnation_first_seen_ms.get(&member).copied();
            let relayed = verifications.get(member).filter(|verification| verification.root == Some(root));
            let relayed_ms = relayed.map(|verification| verification.at.wall_ms_seen_from(env.now));
            let own_ms = (member == local_id).then_some(env.now.wall_ms);
            direct_ms.max(relayed_ms.filter(|at_ms| Some(*at_ms) >= first_seen_ms)).max(own_ms)
        };
        let report = ConvergenceReport::from_states(&states, verified_at_ms_if_same_root);
        node.meta.converged_ms = node.meta.converged_ms.max(report.converged_ms().unwrap_or(0));
        report
    }

    /// Records the evidence in a member's publication. `has_restarted` means that the member has restarted
    /// since its previous publication. In a small cluster, a restart also updates the member's contact record
    /// in the membership. In a large cluster, this flag is the only sign of a restart.
    pub(super) fn record_sync_state(
        &mut self,
        member: NodeId,
        publication: &Publication,
        has_restarted: bool,
        now_ms: u64,
        node: &mut LocalNode,
    ) {
        self.sync_evidence.sync_states.insert(member, to_local_sync_state(publication, now_ms));
        self.sync_evidence.skews_ms.insert(member, publisher_skew_ms(publication, now_ms));
        if has_restarted {
            node.meta.converged_ms = 0;
        }
    }

    /// Discards the evidence about new and restarted members after a membership change. A new member has no
    /// data yet, and a restarted member may have lost some. Convergence is reported again once those members
    /// have published.
    pub(in crate::core) fn discard_evidence_after_membership_change(
        &mut self,
        previous: &Membership,
        node: &mut LocalNode,
        env: Env<'_>,
    ) {
        let membership = &node.meta.membership;
        let contact_stamp =
            |membership: &Membership, member| membership.contact(member).map(|contact| contact.stamp);
        let is_new_or_restarted = |member: &NodeId| {
            !previous.contains(*member)
                || contact_stamp(previous, *member) < contact_stamp(membership, *member)
        };
        let new_or_restarted: BTreeSet<NodeId> = node.other_members().filter(is_new_or_restarted).collect();
        self.sync_evidence
            .sync_states
            .retain(|member, _| membership.contains(*member) && !new_or_restarted.contains(member));
        self.sync_evidence.incarnation_first_seen_ms.retain(|member, _| membership.contains(*member));
        self.sync_evidence.skews_ms.retain(|member, _| membership.contains(*member));
        self.sync_evidence.verified_at.retain(|member, _| membership.contains(*member));
        self.sync_evidence.peers_verified_since_change.clear();
        if new_or_restarted.is_empty() {
            return;
        }
        for state in self.sync_evidence.sync_states.values_mut() {
            state.sync_times.retain(|member, _| !new_or_restarted.contains(&member));
        }
        self.sync_evidence
            .incarnation_first_seen_ms
            .extend(new_or_restarted.into_iter().map(|member| (member, env.now.wall_ms)));
        node.meta.converged_ms = 0;
    }

    /// Corrects the recorded times if the clock was set back. A time whose monotonic age is known moves back with the
    /// clock. Other times are discarded if they are in the future, because they would look like fresh evidence once
    /// the clock reached them.
    fn correct_for_clock_set_back(&mut self, node: &mut LocalNode, env: Env<'_>) {
        let now_ms = env.now.wall_ms;
        for (peer, verified_at) in &self.sync_evidence.verified_at {
            if let Some(at_ms) = node.meta.last_identical_ms.get_mut(peer) {
                *at_ms = verified_at.wall_ms_seen_from(env.now).min(*at_ms);
            }
        }
        let count_before = node.meta.last_identical_ms.len();
        node.meta.last_identical_ms.retain(|_, at_ms| *at_ms <= now_ms);
        if node.meta.last_identical_ms.len() != count_before || node.meta.converged_ms > now_ms {
            node.persist_later(env.now.mono + SAVE_DELAY);
        }
        if node.meta.converged_ms > now_ms {
            node.meta.converged_ms = 0;
        }
        self.sync_evidence
            .incarnation_first_seen_ms
            .values_mut()
            .for_each(|at_ms| *at_ms = now_ms.min(*at_ms));
        for state in self.sync_evidence.sync_states.values_mut() {
            state.sync_times.retain(|_, at_ms| at_ms <= now_ms);
            if state.complete_until_ms > now_ms {
                state.complete_until_ms = 0;
            }
        }
    }
}

/// Converts the times in a publication to this node's clock. If the publication is dated in the future, the
/// publisher's clock is fast, so the skew is subtracted from all times. The evidence may then look older than
/// it is, but never newer.
fn to_local_sync_state(publication: &Publication, now_ms: u64) -> MemberSyncState {
    let skew_ms = publisher_skew_ms(publication, now_ms);
    MemberSyncState {
        sync_times: publication.sync_times.shifted_back(skew_ms),
        // `min_component` is the time up to which the publisher has the data of all members.
        complete_until_ms: publication.min_component.millis().saturating_sub(skew_ms),
    }
}

/// Estimates how far the clock of a publication that has just arrived is ahead of this node's clock.
fn publisher_skew_ms(publication: &Publication, now_ms: u64) -> u64 {
    let skew_ms = publication.published_at.millis().saturating_sub(now_ms);
    // If the publisher's clock is clearly fast, allow for the time that the publication took to arrive.
    if skew_ms > SKEW_MS_MAX { skew_ms + PROPAGATION_DELAY_MS } else { skew_ms }
}
