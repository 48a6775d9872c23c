//! Decides whether this node has all the data that the other members assume it has.
//!
//! After a start, a node is *unvalidated*, because its disk may be a restored backup. A session with a
//! validated member validates it. A node that is found to lack data is *behind*, and rejects clients until a
//! session has repaired it.
//!
//! The *watermark* is the time up to which every member has every write. A node's *own component* in its
//! summary vector is the time up to which it claims to have all of its own writes. See
//! `docs/internals/forgetting.md`.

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
use crate::rules::Rule;
use crate::session::Session;
use crate::stability::{BehindReason, CatchUpOutcome, MergeMode};

/// The time after which a node that started as the only member considers its disk validated.
///
/// The disk may be a backup from before other members joined, and this delay gives them time to connect.
/// Nodes that it admits meanwhile cannot validate it, because they know the cluster only from that disk.
const SOLO_VALIDATION_DELAY: Duration = Duration::from_secs(600);
/// The time that unvalidated members wait before they validate each other, as after a power failure. It
/// counts from the last discovery of a member.
///
/// If all of them were restored from backups, there may be members that none of them knows. This window gives
/// those members time to connect.
const DISCOVERY_WINDOW: Duration = Duration::from_secs(60);

impl GarbageCollector {
    /// Returns the time at which a node that started as the only member considers its disk validated.
    pub(super) fn solo_validation_deadline(&self) -> Duration {
        self.started_at + SOLO_VALIDATION_DELAY
    }

    /// Returns whether this node's disk may be a backup from when it was the only member.
    pub(super) fn may_be_solo_backup(&self, now: Duration, node: &LocalNode) -> bool {
        node.meta.stability.maybe_solo_since.is_some() && now < self.solo_validation_deadline()
    }

    /// Records that this node is about to admit a member.
    pub(in crate::core) fn record_admission(&mut self, node: &LocalNode) {
        self.admitted_while_unvalidated |= node.meta.stability.unvalidated_limit.is_some();
    }

    /// Returns whether leaving now would strand a member that this node admitted while unvalidated. That
    /// member knows the cluster only from a disk that may be a backup, so any other members must first get
    /// time to connect.
    pub(in crate::core) fn would_strand_new_member(&self, now: Duration, node: &LocalNode) -> bool {
        node.meta.stability.unvalidated_limit.is_some()
            && self.admitted_while_unvalidated
            && self.is_in_discovery_window(now)
    }

    /// Returns whether members that this node does not know may still connect.
    fn is_in_discovery_window(&self, now: Duration) -> bool {
        now < self.last_discovery_at + DISCOVERY_WINDOW
    }

    /// Marks this node as behind if it may lack writes below the watermark. Only a session ends that state.
    pub(in crate::core) fn check_behind(&mut self, node: &mut LocalNode, repair: &mut RepairScheduler) {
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
        self.all_behind_synced.clear();
        repair.set_behind(true);
        node.status_dirty = true;
    }

    /// Removes new members whose addition is at or below the watermark (`Rule::RemoveLateAdditions`).
    ///
    /// Such a member's writes may also be below the watermark, where no member can tell whether they were
    /// superseded. If this node itself admitted the member but has no record of it, this node's disk is a
    /// restored backup. It then marks itself as behind and removes no member.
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
        // If a node was added twice, the earlier addition wins. A known member can therefore become late too.
        let is_late = |id: &NodeId| {
            let was_late = previous.addition(*id).is_some_and(|add| add.added_at <= watermark);
            let is_late = node.meta.membership.addition(*id).is_some_and(|add| add.added_at <= watermark);
            *id != local_id && is_late && !was_late
        };
        let late_members: Vec<NodeId> = node.meta.membership.members().filter(is_late).collect();
        let is_admitted_locally =
            |id: &&NodeId| node.meta.membership.addition(**id).is_some_and(|add| add.introducer == local_id);
        if let Some(member) = late_members.iter().find(is_admitted_locally).copied() {
            tracing::error!(member = %node.meta.membership.display_name(member),
                "this node admitted the member but has no record of it, so its disk is older than its watermark, as \
                 after restoring a backup; it is behind until it completes a session with an up-to-date member");
            return self.mark_restored(node, repair);
        }
        for member in late_members {
            let timestamp = env.clock.tick(env.now.wall_ms).unwrap_or(watermark);
            tracing::warn!(member = %node.meta.membership.display_name(member),
                "removing a member that was admitted by a node that was partitioned for too long; it must join again");
            if let Err(error) =
                node.meta.membership.remove(member, Removal { removed_at: timestamp, removed_by: local_id })
            {
                tracing::warn!(%error, "failed to remove a member");
            }
        }
    }

    /// Records that `member` has started a new incarnation, so earlier sessions with it no longer count. Only
    /// a member's first incarnation extends the discovery window, so that a crash loop cannot keep it open.
    pub(in crate::core) fn record_incarnation(&mut self, member: NodeId, now: Duration) {
        self.all_behind_synced.remove(&member);
        self.completed_peers.remove(&member);
        if self.discovered_members.insert(member) {
            self.last_discovery_at = now;
        }
    }

    /// Returns the members that this node is waiting for if it is behind and no member is known to be up to
    /// date.
    ///
    /// That requires at least one live peer, and all live peers must be behind. This node then waits for each
    /// member with which it has not synced since all were known to be behind.
    pub(super) fn awaited_members(&self, node: &LocalNode, peers: &Peers) -> Vec<NodeId> {
        if node.meta.caught_up {
            return Vec::new();
        }
        let is_down = |id: NodeId| peers.liveness().state(id) == LivenessState::Down;
        let is_behind = |id| peers.reported_behind(id) == Some(true);
        let may_be_behind = |id| is_behind(id) || (peers.reported_behind(id).is_none() && is_down(id));
        let none_up_to_date = node.other_members().any(|id| is_behind(id) && !is_down(id))
            && node.other_members().all(may_be_behind);
        let awaited =
            node.other_members().filter(|id| none_up_to_date && !self.all_behind_synced.contains(id));
        let awaited: Vec<NodeId> = awaited.collect();
        let down: Vec<NodeId> = awaited.iter().copied().filter(|id| is_down(*id)).collect();
        // If any are down, report only those. Sessions with the rest follow as soon as they return.
        if down.is_empty() { awaited } else { down }
    }

    /// Returns whether every other member has published as unvalidated under the current membership version,
    /// as after a power failure, and the discovery window has passed.
    fn all_unvalidated(&self, now: Duration, node: &LocalNode) -> bool {
        if self.is_in_discovery_window(now) {
            return false;
        }
        let publication_of = |id| self.publications.get_for_version(node.membership_version, id);
        node.other_members().all(|id| publication_of(id).is_some_and(|publication| publication.unvalidated))
    }

    pub(in crate::core) fn record_merge_mode(&mut self, mode: MergeMode) {
        self.saw_all_behind |= mode == MergeMode::AllBehind;
    }

    pub(in crate::core) fn has_recovered_from_all_behind(&self) -> bool {
        self.recovered_from_all_behind
    }

    /// Records a session that completed while every member was behind. Returns whether this node has now
    /// synced with all other members.
    ///
    /// A node must sync with all of them before it serves again. After only one session, a third member would
    /// treat it as authoritative, although that member may have data that the other two lack. A session that
    /// started under another membership does not count, because it may reflect an outdated state.
    fn record_all_behind_session(&mut self, session: &Session, node: &LocalNode) -> bool {
        if !uses_current_membership(session, node) {
            return false;
        }
        self.all_behind_synced.insert(session.peer());
        node.other_members().all(|id| self.all_behind_synced.contains(&id))
    }

    /// Records a completed session, and returns whether this node has recovered as many of its own lost
    /// writes as the other members have.
    ///
    /// Each member may have different writes, so a node that lost any needs a session with every member. If
    /// one session sufficed, a backup taken after it would claim writes that it never had.
    fn check_own_writes_recovered(
        &mut self,
        session: &Session,
        peer_component: Hlc,
        node: &mut LocalNode,
    ) -> bool {
        if uses_current_membership(session, node) {
            self.completed_peers.insert(session.peer());
        }
        node.meta.stability.check_peer_component(node.meta.node, &node.meta.membership, peer_component);
        !node.meta.stability.lost_own_writes
            || node.other_members().all(|id| self.completed_peers.contains(&id))
    }

    /// Merges the peer's summary vector after a complete session, which means that this node durably has
    /// everything that the peer had.
    pub(in crate::core) fn merge_peer_vector(
        &mut self,
        session: &Session,
        node: &mut LocalNode,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        // A vector from another membership version may refer to incarnations that have ended.
        let peer_vector = session.peer_vector().filter(|_| uses_current_membership(session, node));
        if let Some(peer_vector) = peer_vector {
            node.meta.stability.vector.merge(peer_vector, &node.meta.membership);
        }
        if matches!(session.merge_mode(), MergeMode::UpToDate | MergeMode::AllBehind | MergeMode::Behind) {
            let peer_component = peer_vector.map_or(Hlc::ZERO, |peer_vector| peer_vector.get(node.meta.node));
            self.validate_after_session(session, peer_component, env.now.mono, node, repair);
        } else if !node.meta.caught_up && !node.config.rules.is_enabled(Rule::WithholdUndecidableEntries) {
            // Without the rule, any completed session counts as catching up.
            (node.meta.caught_up, node.meta.stability.behind_reason) = (true, None);
        }
        self.publish_early(node, env);
    }

    /// Updates the validated and behind states after a complete session in which the peer was up to date or
    /// every member was behind. `peer_component` is the time up to which the peer had this node's writes.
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
                stability.unvalidated_limit.is_some(),
                stability.published_at,
                stability.lost_own_writes,
            )
        };
        let previous = validation_state(&node.meta);
        let has_own_writes = self.check_own_writes_recovered(session, peer_component, node);
        if session.merge_mode() == MergeMode::AllBehind && !self.record_all_behind_session(session, node) {
            return;
        }
        let peer_can_validate = !session.is_peer_unvalidated() || self.all_unvalidated(now, node);
        // If every member is behind, there is no better source to wait for.
        let validates = session.merge_mode() == MergeMode::AllBehind
            || (peer_can_validate && has_own_writes && !was_admitted_through_self(session.peer(), node));
        let outcome = node.meta.stability.handle_session_completed(
            node.meta.node,
            &node.meta.membership,
            validates,
            peer_component,
        );
        let behind = outcome == CatchUpOutcome::StillBehind;
        if behind == node.meta.caught_up {
            node.meta.caught_up = !behind;
            repair.set_behind(behind);
        }
        if node.meta.caught_up && !previous.0 {
            self.restart_purge_grace(now);
            self.recovered_from_all_behind = std::mem::take(&mut self.saw_all_behind);
            if self.recovered_from_all_behind {
                tracing::warn!(
                    "every member is behind; continuing with their merged data. Deleted keys may reappear"
                );
            }
            tracing::info!(peer = %node.meta.membership.display_name(session.peer()), "caught up; serving");
        }
        // Other changes have no effect yet, so they can wait for the next write of the member record.
        if validation_state(&node.meta) != previous {
            self.publish_timer.request(Duration::ZERO);
            node.persist();
        }
    }
}

/// Returns whether `member` was admitted, directly or transitively, by this node while its disk may have
/// been a backup. Such a member knows the cluster only from that disk.
fn was_admitted_through_self(member: NodeId, node: &LocalNode) -> bool {
    let (local_id, membership) = (node.meta.node, &node.meta.membership);
    let Some(since) = node.meta.stability.maybe_solo_since else { return false };
    let mut id = member;
    for _ in 0..membership.id_count() {
        match membership.addition(id).filter(|add| add.added_at > since) {
            Some(add) if add.introducer == local_id => return true,
            Some(add) if add.introducer != id => id = add.introducer,
            _ => return false,
        }
    }
    false
}

/// Marks this node as caught up if it is the only member, because no peer can repair it. Also validates
/// it if `is_certain`, that is, if no unknown member can exist.
pub(super) fn catch_up_if_sole_member(is_certain: bool, node: &mut LocalNode, repair: &mut RepairScheduler) {
    if node.is_member() && node.meta.membership.len() == 1 {
        if is_certain {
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
pub(super) fn all_behind(node: &LocalNode, peers: &Peers) -> bool {
    let is_behind = |id| peers.reported_behind(id) == Some(true);
    node.config.rules.is_enabled(Rule::MergeWhenAllBehind)
        && !node.meta.caught_up
        && node.other_members().all(is_behind)
}

fn uses_current_membership(session: &Session, node: &LocalNode) -> bool {
    session.membership_version() == node.membership_version
}
