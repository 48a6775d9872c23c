//! Decides whether this node has all the data that the other members assume it has.
//!
//! After a start, a node is *unvalidated*, because its disk may be a restored backup. An anti-entropy session
//! with a validated member validates the node. A node that is found to lack data is *behind*, and rejects
//! clients until a session has repaired it. A node that is not behind is *caught up*, or *up to date*.
//!
//! The *watermark* is the time up to which every member has every write. A node's *summary vector* has one
//! *component* per member: the time up to which the node has that member's data. Each node periodically
//! gossips a *publication* that summarizes its vector. See `docs/internals/forgetting.md`. A `Rule` is a
//! safety rule that only the simulator can disable.

use std::time::Duration;

use model::{Hlc, NodeId};

use super::GarbageCollector;
use crate::core::Env;
use crate::core::local::LocalNode;
use crate::core::peers::Peers;
use crate::liveness::LivenessState;
use crate::membership::{Membership, Removal};
use crate::meta::Meta;
use crate::repair::RepairScheduler;
use crate::repair::session::Session;
use crate::rules::Rule;
use crate::stability::{BehindReason, CatchUpOutcome, MergeMode};

/// How long a node that started as the only member waits before it considers its disk validated.
///
/// The disk may be a backup from before other members joined, and this delay gives those members time to
/// connect. A member that joins during the delay cannot validate the disk, because that member's own state
/// comes from the same disk.
const SOLE_MEMBER_VALIDATION_DELAY: Duration = Duration::from_secs(600);
/// How long unvalidated members wait before they validate each other, as after a power failure. The wait
/// restarts whenever this node hears from a member for the first time since its start.
///
/// If all of these members were restored from backups, the cluster may have newer members that no backup
/// lists. This window gives the newer members time to connect.
const DISCOVERY_WINDOW: Duration = Duration::from_secs(60);

impl GarbageCollector {
    /// Returns the time at which a node that started as the only member considers its disk validated.
    pub(super) fn sole_member_validation_deadline(&self) -> Duration {
        self.started_at + SOLE_MEMBER_VALIDATION_DELAY
    }

    /// Returns whether this node's disk may be a backup from when it was the only member.
    pub(super) fn may_be_sole_member_backup(&self, now: Duration, node: &LocalNode) -> bool {
        node.meta.stability.sole_member_since.is_some() && now < self.sole_member_validation_deadline()
    }

    /// Records that this node is about to admit a member.
    pub(in crate::core) fn record_admission(&mut self, node: &LocalNode) {
        // `cap_while_unvalidated` is set for as long as this node is unvalidated.
        self.admitted_while_unvalidated |= node.meta.stability.cap_while_unvalidated.is_some();
    }

    /// Returns whether this node must delay leaving because it admitted a member while unvalidated. The new
    /// member copied its member list from this node's disk, which may be an old backup. If the backup omits
    /// any members, they must first get time to connect.
    pub(in crate::core) fn must_delay_leave_for_new_member(&self, now: Duration, node: &LocalNode) -> bool {
        node.meta.stability.cap_while_unvalidated.is_some()
            && self.admitted_while_unvalidated
            && self.is_in_discovery_window(now)
    }

    /// Returns whether members that this node does not know may still connect.
    fn is_in_discovery_window(&self, now: Duration) -> bool {
        now < self.last_discovery_at + DISCOVERY_WINDOW
    }

    /// Marks this node as behind if it may lack writes below the watermark. The node then stays behind until
    /// a session has repaired it.
    pub(in crate::core) fn mark_behind_if_below_watermark(
        &mut self,
        node: &mut LocalNode,
        repair: &mut RepairScheduler,
    ) {
        let local_id = node.meta.node;
        if node.meta.caught_up && node.meta.stability.lags_watermark(local_id, &node.meta.membership) {
            tracing::warn!(
                watermark = %node.meta.stability.watermark,
                stable = %node.meta.stability.stable_time(local_id, &node.meta.membership),
                "this node lacks data that the other members assume it has, as after restoring a backup; it is \
                 behind until it completes a session with an up-to-date member"
            );
            self.mark_restored(node, repair);
        }
    }

    /// Marks this node as behind because its disk is a restored backup.
    pub(in crate::core) fn mark_restored(&mut self, node: &mut LocalNode, repair: &mut RepairScheduler) {
        node.meta.caught_up = false;
        node.meta.stability.behind_reason = Some(BehindReason::Restored);
        self.synced_while_all_behind.clear();
        repair.set_behind(true);
        node.status_dirty = true;
    }

    /// Removes *late additions*: members that this node learns of only after its watermark has passed the
    /// time of their addition (`Rule::RemoveLateAdditions`).
    ///
    /// The writes of such a member may be below the watermark too. Tombstones below the watermark may have
    /// been garbage-collected, so no member can tell whether those writes were superseded.
    ///
    /// There is one exception. If the addition names this node as the admitting member, this node should
    /// already have known of it, so this node's disk is a restored backup. This node then marks itself as
    /// behind and removes no member.
    pub(in crate::core) fn remove_late_additions(
        &mut self,
        previous: &Membership,
        node: &mut LocalNode,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        if !node.config.rules.is_enabled(Rule::RemoveLateAdditions) {
            return;
        }
        let (local_id, watermark) = (node.meta.node, node.meta.stability.watermark);
        // Two members can both admit the same node, and the earlier addition wins. A known member can
        // therefore become a late addition when this node learns of the earlier one.
        let has_become_late = |id: &NodeId| {
            let was_late = previous.addition(*id).is_some_and(|add| add.added_at <= watermark);
            let is_late = node.meta.membership.addition(*id).is_some_and(|add| add.added_at <= watermark);
            *id != local_id && is_late && !was_late
        };
        let late_members: Vec<NodeId> = node.meta.membership.members().filter(has_become_late).collect();
        let was_admitted_by_this_node =
            |id: &&NodeId| node.meta.membership.addition(**id).is_some_and(|add| add.introducer == local_id);
        if let Some(member) = late_members.iter().find(was_admitted_by_this_node).copied() {
            tracing::error!(member = %node.meta.membership.display_name(member),
                "this node admitted the member but has no record of it, so its disk is older than its watermark, as \
                 after restoring a backup; it is behind until it completes a session with an up-to-date member");
            return self.mark_restored(node, repair);
        }
        for member in late_members {
            let timestamp = env.clock.tick(env.now.wall_ms).unwrap_or(watermark);
            tracing::warn!(member = %node.meta.membership.display_name(member),
                "removing a member because the node that admitted it was partitioned for too long; the \
                 removed member must join again");
            if let Err(error) =
                node.meta.membership.remove(member, Removal { removed_at: timestamp, removed_by: local_id })
            {
                tracing::warn!(%error, "failed to remove a member");
            }
        }
    }

    /// Records that `member` has started a new incarnation (run), so earlier sessions with it no longer
    /// count. Only the first incarnation that this node sees extends the discovery window, so that a crash
    /// loop cannot keep the window open.
    pub(in crate::core) fn record_incarnation(&mut self, member: NodeId, now: Duration) {
        self.synced_while_all_behind.remove(&member);
        self.peers_with_completed_session.remove(&member);
        if self.discovered_members.insert(member) {
            self.last_discovery_at = now;
        }
    }

    /// Returns the members that this node must still sync with when the whole cluster may be behind.
    ///
    /// The result is empty unless all of the following hold:
    ///
    /// * This node is behind.
    /// * At least one peer is live, and every live peer has reported that it is behind.
    /// * No member that is down is known to be up to date.
    ///
    /// The result omits any member with which a session has completed while all members were behind.
    pub(super) fn members_left_to_sync_with(&self, node: &LocalNode, peers: &Peers) -> Vec<NodeId> {
        if node.meta.caught_up {
            return Vec::new();
        }
        let is_down = |id: NodeId| peers.liveness().state(id) == LivenessState::Down;
        let is_behind = |id| peers.reported_behind(id) == Some(true);
        let may_be_behind = |id| is_behind(id) || (peers.reported_behind(id).is_none() && is_down(id));
        let whole_cluster_may_be_behind = node.other_members().any(|id| is_behind(id) && !is_down(id))
            && node.other_members().all(may_be_behind);
        let awaited = node
            .other_members()
            .filter(|id| whole_cluster_may_be_behind && !self.synced_while_all_behind.contains(id));
        let awaited: Vec<NodeId> = awaited.collect();
        let down: Vec<NodeId> = awaited.iter().copied().filter(|id| is_down(*id)).collect();
        // If any awaited members are down, report only those. The recovery cannot finish until they return.
        if down.is_empty() { awaited } else { down }
    }

    /// Returns whether a peer that is itself unvalidated may validate this node. It may if the discovery
    /// window has passed and every other member reports being unvalidated, as after a power failure. Only
    /// publications under the current membership version count.
    fn can_unvalidated_peer_validate(&self, now: Duration, node: &LocalNode) -> bool {
        if self.is_in_discovery_window(now) {
            return false;
        }
        let publication_of = |id| self.publications.get_for_version(node.membership_version, id);
        node.other_members().all(|id| publication_of(id).is_some_and(|publication| publication.unvalidated))
    }

    /// Remembers whether a session has run while every member was behind.
    pub(in crate::core) fn record_whether_all_members_were_behind(&mut self, mode: MergeMode) {
        self.saw_all_behind |= mode == MergeMode::AllBehind;
    }

    pub(in crate::core) fn has_recovered_from_all_behind(&self) -> bool {
        self.recovered_from_all_behind
    }

    /// Records a session that completed while every member was behind. Returns whether this node has now
    /// synced with all other members.
    ///
    /// A node must sync with all of them before it serves again. Suppose that it served after one session. A
    /// third member would then treat this node as up to date, and would discard any of its own data that this
    /// node lacks. A session that started under another membership does not count, because it may reflect an
    /// outdated state.
    fn record_all_behind_session(&mut self, session: &Session, node: &LocalNode) -> bool {
        if !uses_current_membership(session, node) {
            return false;
        }
        self.synced_while_all_behind.insert(session.peer());
        node.other_members().all(|id| self.synced_while_all_behind.contains(&id))
    }

    /// Records a completed session. Returns false if this node has lost some of its own writes and must still
    /// sync with other members to recover them. `peer_component` is the time up to which the peer had this
    /// node's writes.
    ///
    /// Each member may have a different part of the lost writes, so the node needs a session with every
    /// member. If it stopped after one session, its vector would claim writes that it still lacks. A backup
    /// taken at that point would preserve the false claim.
    fn track_recovery_of_own_writes(
        &mut self,
        session: &Session,
        peer_component: Hlc,
        node: &mut LocalNode,
    ) -> bool {
        if uses_current_membership(session, node) {
            self.peers_with_completed_session.insert(session.peer());
        }
        node.meta.stability.detect_lost_own_writes(node.meta.node, &node.meta.membership, peer_component);
        !node.meta.stability.lost_own_writes
            || node.other_members().all(|id| self.peers_with_completed_session.contains(&id))
    }

    /// Merges the peer's summary vector after a complete session. At that point, this node has durably stored
    /// everything that the peer had.
    pub(in crate::core) fn merge_peer_summary_vector(
        &mut self,
        session: &Session,
        node: &mut LocalNode,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        // `membership_version` also changes whenever a member restarts. A vector from another version may
        // therefore refer to incarnations that have ended.
        let peer_vector = session.peer_vector().filter(|_| uses_current_membership(session, node));
        if let Some(peer_vector) = peer_vector {
            node.meta.stability.vector.merge(peer_vector, &node.meta.membership);
        }
        self.merged_vectors.extend(self.offered_vectors.remove_entry(&session.peer()));
        // Only the vector shows whether the peer has writes that this node has lost.
        if session.is_peer_vector_withheld() {
            return;
        }
        // A session can validate this node only if the peer was up to date, or if every member was behind
        // (`AllBehind`). The peer is up to date in `UpToDate`, and also in `Behind`, which means that only
        // this node is behind.
        if matches!(session.merge_mode(), MergeMode::UpToDate | MergeMode::AllBehind | MergeMode::Behind) {
            let peer_component = peer_vector.map_or(Hlc::ZERO, |peer_vector| peer_vector.get(node.meta.node));
            self.validate_after_session(session, peer_component, env.now.mono, node, repair);
        } else if !node.meta.caught_up && !node.config.rules.is_enabled(Rule::WithholdUndecidableEntries) {
            // With the rule disabled (only in the simulator), any completed session counts as catching up.
            (node.meta.caught_up, node.meta.stability.behind_reason) = (true, None);
        }
        self.request_early_publication(node, env);
    }

    /// Updates whether this node is validated and whether it is behind, after a complete session. The peer
    /// must have been up to date, unless every member was behind. `peer_component` is the time up to which
    /// the peer had this node's writes.
    fn validate_after_session(
        &mut self,
        session: &Session,
        peer_component: Hlc,
        now: Duration,
        node: &mut LocalNode,
        repair: &mut RepairScheduler,
    ) {
        let validation_state = |meta: &Meta| {
            let stability = &meta.stability;
            (
                meta.caught_up,
                stability.cap_while_unvalidated.is_some(),
                stability.published_at,
                stability.lost_own_writes,
            )
        };
        let previous_state = validation_state(&node.meta);
        let was_caught_up = node.meta.caught_up;
        let has_recovered_own_writes = self.track_recovery_of_own_writes(session, peer_component, node);
        if session.merge_mode() == MergeMode::AllBehind && !self.record_all_behind_session(session, node) {
            return;
        }
        let peer_can_validate =
            !session.is_peer_unvalidated() || self.can_unvalidated_peer_validate(now, node);
        // If every member is behind, there is no better source to wait for.
        let validates_disk = session.merge_mode() == MergeMode::AllBehind
            || (peer_can_validate
                && has_recovered_own_writes
                && !was_admitted_from_sole_member_disk(session.peer(), node));
        let outcome = node.meta.stability.handle_session_completed(
            node.meta.node,
            &node.meta.membership,
            validates_disk,
            peer_component,
        );
        let is_caught_up = outcome != CatchUpOutcome::StillBehind;
        if is_caught_up != node.meta.caught_up {
            node.meta.caught_up = is_caught_up;
            repair.set_behind(!is_caught_up);
        }
        if is_caught_up && !was_caught_up {
            // While catching up, this node may have received tombstones that are already below the watermark.
            // Give them the full grace period before they are purged (deleted from disk).
            self.restart_purge_grace(now);
            self.recovered_from_all_behind = std::mem::take(&mut self.saw_all_behind);
            if self.recovered_from_all_behind {
                tracing::warn!(
                    "every member is behind; continuing with their merged data. Deleted keys may reappear"
                );
            }
            tracing::info!(peer = %node.meta.membership.display_name(session.peer()), "caught up; serving");
        }
        // Persist now only if the validation state changed. Other changes can wait until `meta` is next
        // persisted.
        if validation_state(&node.meta) != previous_state {
            self.publish_timer.request(Duration::ZERO);
            node.persist();
        }
    }
}

/// Returns whether this node admitted `member`, directly or through a chain of admissions, while its disk may
/// have been a backup of a one-member cluster. Such a member got its state from that disk, so it cannot
/// validate the disk.
fn was_admitted_from_sole_member_disk(member: NodeId, node: &LocalNode) -> bool {
    let (local_id, membership) = (node.meta.node, &node.meta.membership);
    let Some(sole_member_since) = node.meta.stability.sole_member_since else { return false };
    let mut id = member;
    for _ in 0..membership.id_count() {
        match membership.addition(id).filter(|add| add.added_at > sole_member_since) {
            Some(add) if add.introducer == local_id => return true,
            Some(add) if add.introducer != id => id = add.introducer,
            _ => return false,
        }
    }
    false
}

/// Ends the behind state if this node is the only member, because no peer can repair it. Also validates the
/// node if `knows_all_members` is set, which means that no unknown member can exist.
pub(super) fn catch_up_if_sole_member(
    knows_all_members: bool,
    node: &mut LocalNode,
    repair: &mut RepairScheduler,
) {
    if node.is_member() && node.meta.membership.len() == 1 {
        if knows_all_members {
            node.meta.stability.mark_validated();
        }
        node.meta.stability.behind_reason = None;
        if !std::mem::replace(&mut node.meta.caught_up, true) {
            tracing::warn!("this node is the only member left; continuing with the data that it has");
            repair.set_behind(false);
        }
    }
}

/// Returns whether every member, including this node, is known to be behind (`Rule::MergeWhenAllBehind`).
pub(super) fn are_all_members_behind(node: &LocalNode, peers: &Peers) -> bool {
    let is_behind = |id| peers.reported_behind(id) == Some(true);
    node.config.rules.is_enabled(Rule::MergeWhenAllBehind)
        && !node.meta.caught_up
        && node.other_members().all(is_behind)
}

fn uses_current_membership(session: &Session, node: &LocalNode) -> bool {
    session.membership_version() == node.membership_version
}
