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

use super::{Core, Env};
use crate::liveness::LivenessState;
use crate::rules::Rule;
use crate::session::Session;
use crate::stability::{BehindReason, MergeMode};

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

impl Core {
    /// Returns the time at which a node that started as the only member considers its disk validated.
    pub(super) fn solo_validation_deadline(&self) -> Duration {
        self.gc.started_at + SOLO_VALIDATION_DELAY
    }

    /// Returns whether this node's disk may be a backup from when it was the only member.
    pub(super) fn may_be_solo_backup(&self, now: Duration) -> bool {
        self.meta.stability.maybe_solo_since.is_some() && now < self.solo_validation_deadline()
    }

    /// Returns whether `member` was admitted, directly or transitively, by this node while its disk may have
    /// been a backup. Such a member knows the cluster only from that disk.
    fn was_admitted_through_self(&self, member: NodeId) -> bool {
        let (local_id, membership) = (self.meta.node, &self.meta.membership);
        let Some(since) = self.meta.stability.maybe_solo_since else { return false };
        let mut id = member;
        for _ in 0..membership.id_count() {
            match membership.addition(id).filter(|add| add.at > since) {
                Some(add) if add.introducer == local_id => return true,
                Some(add) if add.introducer != id => id = add.introducer,
                _ => return false,
            }
        }
        false
    }

    /// Returns whether leaving now would strand a member that this node admitted while unvalidated. That
    /// member knows the cluster only from a disk that may be a backup, so any other members must first get
    /// time to connect.
    pub(super) fn would_strand_new_member(&self, now: Duration) -> bool {
        self.meta.stability.unvalidated_limit.is_some()
            && self.gc.admitted_while_unvalidated
            && self.is_in_discovery_window(now)
    }

    /// Returns whether members that this node does not know may still connect.
    fn is_in_discovery_window(&self, now: Duration) -> bool {
        now < self.gc.last_discovery_at + DISCOVERY_WINDOW
    }

    /// Marks this node as caught up if it is the only member, because no peer can repair it. Also validates
    /// it if `is_certain`, that is, if no unknown member can exist.
    pub(super) fn catch_up_if_sole_member(&mut self, is_certain: bool) {
        if self.is_member() && self.meta.membership.len() == 1 {
            if is_certain {
                self.meta.stability.mark_validated();
            }
            self.meta.stability.behind_reason = None;
            if !std::mem::replace(&mut self.meta.caught_up, true) {
                tracing::warn!("this node is the only member left; continuing with the data that it has");
                self.repair.set_behind(false);
            }
        }
    }

    /// Marks this node as behind if it may lack writes below the watermark. Only a session ends that state.
    pub(super) fn check_behind(&mut self) {
        let local_id = self.meta.node;
        if self.meta.caught_up && self.meta.stability.lags_watermark(local_id, &self.meta.membership) {
            tracing::warn!(
                watermark = %self.meta.stability.watermark,
                stable = %self.meta.stability.stable_time(local_id, &self.meta.membership),
                "this node lacks data that the other members assume it has, as after restoring a backup; it is \
                 behind until it completes a session with an up-to-date member"
            );
            self.mark_restored();
        }
    }

    /// Marks this node as behind because its disk is a restored backup.
    pub(super) fn mark_restored(&mut self) {
        self.meta.caught_up = false;
        self.meta.stability.behind_reason = Some(BehindReason::Restored);
        self.gc.all_behind_synced.clear();
        self.repair.set_behind(true);
        self.status_dirty = true;
    }

    /// Records that `member` has started a new incarnation, so earlier sessions with it no longer count. Only
    /// a member's first incarnation extends the discovery window, so that a crash loop cannot keep it open.
    pub(super) fn record_incarnation(&mut self, member: NodeId, now: Duration) {
        self.gc.all_behind_synced.remove(&member);
        self.gc.completed_peers.remove(&member);
        if self.gc.discovered_members.insert(member) {
            self.gc.last_discovery_at = now;
        }
    }

    /// Returns whether every member, including this node, is known to be behind (`Rule::MergeWhenAllBehind`).
    pub(super) fn all_behind(&self) -> bool {
        let is_behind = |id| self.peer_reported_behind(id) == Some(true);
        self.config.rules.is_enabled(Rule::MergeWhenAllBehind)
            && !self.meta.caught_up
            && self.other_members().all(is_behind)
    }

    /// Returns whether a member last reported being behind, or `None` if it has not reported yet.
    pub(super) fn peer_reported_behind(&self, id: NodeId) -> Option<bool> {
        self.peers.get(&id).and_then(|peer| peer.behind)
    }

    /// Returns the members that this node is waiting for if it is behind and no member is known to be up to
    /// date.
    ///
    /// That requires at least one live peer, and all live peers must be behind. This node then waits for each
    /// member with which it has not synced since all were known to be behind.
    pub(super) fn awaited_members(&self) -> Vec<NodeId> {
        if self.meta.caught_up {
            return Vec::new();
        }
        let is_down = |id: NodeId| self.liveness.state(id) == LivenessState::Down;
        let is_behind = |id| self.peer_reported_behind(id) == Some(true);
        let may_be_behind = |id| is_behind(id) || (self.peer_reported_behind(id).is_none() && is_down(id));
        let none_up_to_date = self.other_members().any(|id| is_behind(id) && !is_down(id))
            && self.other_members().all(may_be_behind);
        let awaited =
            self.other_members().filter(|id| none_up_to_date && !self.gc.all_behind_synced.contains(id));
        let awaited: Vec<NodeId> = awaited.collect();
        let down: Vec<NodeId> = awaited.iter().copied().filter(|id| is_down(*id)).collect();
        // If any are down, report only those. Sessions with the rest follow as soon as they return.
        if down.is_empty() { awaited } else { down }
    }

    /// Returns whether every other member has published as unvalidated under the current membership version,
    /// as after a power failure, and the discovery window has passed.
    fn all_unvalidated(&self, now: Duration) -> bool {
        if self.is_in_discovery_window(now) {
            return false;
        }
        let publication_of = |id| self.gc.publications.get_for_version(self.gc.membership_version, id);
        self.other_members().all(|id| publication_of(id).is_some_and(|publication| publication.unvalidated))
    }

    fn uses_current_membership(&self, session: &Session) -> bool {
        session.membership_version() == self.gc.membership_version
    }

    /// Records a session that completed while every member was behind. Returns whether this node has now
    /// synced with all other members.
    ///
    /// A node must sync with all of them before it serves again. After only one session, a third member would
    /// treat it as authoritative, although that member may have data that the other two lack. A session that
    /// started under another membership does not count, because it may reflect an outdated state.
    fn record_all_behind_session(&mut self, session: &Session) -> bool {
        if !self.uses_current_membership(session) {
            return false;
        }
        self.gc.all_behind_synced.insert(session.peer());
        self.other_members().all(|id| self.gc.all_behind_synced.contains(&id))
    }

    /// Records a completed session, and returns whether this node has recovered as many of its own lost
    /// writes as the other members have.
    ///
    /// Each member may have different writes, so a node that lost any needs a session with every member. If
    /// one session sufficed, a backup taken after it would claim writes that it never had.
    fn check_own_writes_recovered(&mut self, session: &Session, peer_component: Hlc) -> bool {
        if self.uses_current_membership(session) {
            self.gc.completed_peers.insert(session.peer());
        }
        self.meta.stability.check_peer_component(self.meta.node, &self.meta.membership, peer_component);
        !self.meta.stability.lost_own_writes
            || self.other_members().all(|id| self.gc.completed_peers.contains(&id))
    }

    /// Merges the peer's summary vector after a complete session, which means that this node durably has
    /// everything that the peer had.
    pub(super) fn merge_peer_vector(&mut self, session: &Session, env: Env<'_>) {
        // A vector from another membership version may refer to incarnations that have ended.
        let peer_vector = session.peer_vector().filter(|_| self.uses_current_membership(session));
        if let Some(peer_vector) = peer_vector {
            self.meta.stability.vector.merge(peer_vector, &self.meta.membership);
        }
        if matches!(session.merge_mode(), MergeMode::UpToDate | MergeMode::AllBehind | MergeMode::Behind) {
            let peer_component = peer_vector.map_or(Hlc::ZERO, |peer_vector| peer_vector.get(self.meta.node));
            self.validate_after_session(session, peer_component, env.now.mono);
        } else if !self.meta.caught_up && !self.config.rules.is_enabled(Rule::WithholdUndecidableEntries) {
            // Without the rule, any completed session counts as catching up.
            (self.meta.caught_up, self.meta.stability.behind_reason) = (true, None);
        }
        self.publish_early(env);
    }

    /// Aborts the sessions that started before this node fell behind or caught up, because their merge mode
    /// is outdated. For example, a session that still trusts a restored peer could deliver a deleted value
    /// after the repair that would have removed it.
    pub(super) fn end_outdated_sessions(&mut self, env: Env<'_>) {
        let is_outdated = |session: &&Session| session.is_behind() == self.meta.caught_up;
        for id in self.repair.sessions().filter(is_outdated).map(Session::id).collect::<Vec<_>>() {
            self.abort_as_busy(id, env);
        }
    }

    /// Updates the validated and behind states after a complete session in which the peer was up to date or
    /// every member was behind. `peer_component` is the time up to which the peer had this node's writes.
    fn validate_after_session(&mut self, session: &Session, peer_component: Hlc, now: Duration) {
        let validation_state = |core: &Self| {
            let stability = &core.meta.stability;
            (
                core.meta.caught_up,
                stability.unvalidated_limit.is_some(),
                stability.published_at,
                stability.lost_own_writes,
            )
        };
        let previous = validation_state(self);
        let has_own_writes = self.check_own_writes_recovered(session, peer_component);
        if session.merge_mode() == MergeMode::AllBehind && !self.record_all_behind_session(session) {
            return;
        }
        let peer_can_validate = !session.is_peer_unvalidated() || self.all_unvalidated(now);
        // If every member is behind, there is no better source to wait for.
        let validates = session.merge_mode() == MergeMode::AllBehind
            || (peer_can_validate && has_own_writes && !self.was_admitted_through_self(session.peer()));
        let behind = self.meta.stability.handle_session_completed(
            self.meta.node,
            &self.meta.membership,
            validates,
            peer_component,
        );
        if behind == self.meta.caught_up {
            self.meta.caught_up = !behind;
            self.repair.set_behind(behind);
        }
        if self.meta.caught_up && !previous.0 {
            self.restart_purge_grace(now);
            self.gc.recovered_from_all_behind = std::mem::take(&mut self.gc.saw_all_behind);
            if self.gc.recovered_from_all_behind {
                tracing::warn!(
                    "every member is behind; continuing with their merged data. Deleted keys may reappear"
                );
            }
            tracing::info!(peer = %self.meta.membership.display_name(session.peer()), "caught up; serving");
        }
        // Other changes have no effect yet, so they can wait for the next write of the member record.
        if validation_state(self) != previous {
            self.gc.publish_timer.request(Duration::ZERO);
            self.persist();
        }
    }
}
