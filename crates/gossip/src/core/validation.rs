//! Whether this node holds what the others count on: a disk that may be an old one is proven by whoever was there all along,
//! and a node that is behind is so until a session has filled it.

use std::time::Duration;

use model::{Hlc, NodeId};

use super::{Core, Env};
use crate::liveness::LivenessState;
use crate::rules::Rule;
use crate::session::Session;
use crate::stability::{BehindReason, MergeMode};

/// A node that began an incarnation on data that name nobody but itself takes its disk for the newest after so long. Before, it
/// may be a backup from when it was alone: then the others call. Whom it lets in meanwhile knows no more of them.
const SOLO_VALIDATION_DELAY: Duration = Duration::from_secs(600);
/// Where nobody is known that was there all along, as after a power cut, the disks are taken for the newest so long after the
/// last one that started was heard of. Before, there may be members that none of these disks names, since they were put back:
/// they call meanwhile.
const DISCOVERY_WINDOW: Duration = Duration::from_secs(60);

impl Core {
    /// When a disk that may be old is taken for the newest.
    pub(super) fn solo_validation_deadline(&self) -> Duration {
        self.gc.started_at + SOLO_VALIDATION_DELAY
    }

    /// Whether this node's disk may be a backup from when it was alone.
    pub(super) fn may_be_solo_backup(&self, now: Duration) -> bool {
        self.meta.stability.maybe_solo_since.is_some() && now < self.solo_validation_deadline()
    }

    /// Whether a member was let in by this node since its disk may have been put back, or by one that was: what it knows of
    /// the cluster it has from here.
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

    /// Whether this node has let somebody in while its disk may be an old one: the newcomer knows the cluster from that disk
    /// alone, and must not be left with it before those who know better have had time to call.
    pub(super) fn would_strand_new_member(&self, now: Duration) -> bool {
        self.meta.stability.unvalidated_limit.is_some()
            && self.gc.admitted_while_unvalidated
            && self.is_in_discovery_window(now)
    }

    /// Whether members that this disk does not name may call yet.
    fn is_in_discovery_window(&self, now: Duration) -> bool {
        now < self.gc.last_discovery_at + DISCOVERY_WINDOW
    }

    /// Whoever is the only member has nobody to be behind of; where it surely is, it has nobody to be proven by either.
    pub(super) fn catch_up_if_sole_member(&mut self, is_certain: bool) {
        if self.is_member() && self.meta.membership.len() == 1 {
            if is_certain {
                self.meta.stability.mark_validated();
            }
            self.meta.stability.behind_reason = None;
            if !std::mem::replace(&mut self.meta.caught_up, true) {
                tracing::warn!("this node is the only member left; going on with what it holds");
                self.repair.set_behind(false);
            }
        }
    }

    /// Whether the node holds as much as it should; once it is behind only a session ends that.
    pub(super) fn check_behind(&mut self) {
        let local_id = self.meta.node;
        if self.meta.caught_up && self.meta.stability.lags_watermark(local_id, &self.meta.membership) {
            tracing::warn!(
                watermark = %self.meta.stability.watermark,
                stable = %self.meta.stability.stable_time(local_id, &self.meta.membership),
                "this node holds less than the others count on, as after a restored backup: it is behind until a \
                 session with a member that is not has completed"
            );
            self.mark_restored();
        }
    }

    /// The disk is older than what others count on.
    pub(super) fn mark_restored(&mut self) {
        self.meta.caught_up = false;
        self.meta.stability.behind_reason = Some(BehindReason::Restored);
        self.gc.all_behind_synced.clear();
        self.repair.set_behind(true);
        self.status_dirty = true;
    }

    /// A member has begun an incarnation. Who has not been met in it was not met; and of each the first that is heard of counts
    /// for the time in which others call, not all of one that starts again and again.
    pub(super) fn record_incarnation(&mut self, member: NodeId, now: Duration) {
        self.gc.all_behind_synced.remove(&member);
        self.gc.completed_peers.remove(&member);
        if self.gc.discovered_members.insert(member) {
            self.gc.last_discovery_at = now;
        }
    }

    /// Whether every member is known to be behind, this one too (H29).
    pub(super) fn all_behind(&self) -> bool {
        let is_behind = |id| self.peer_reported_behind(id) == Some(true);
        self.config.rules.is_enabled(Rule::MergeWhenAllBehind)
            && !self.meta.caught_up
            && self.other_members().all(is_behind)
    }

    /// Whether a member has said that it is behind; none before it has said anything.
    pub(super) fn peer_reported_behind(&self, id: NodeId) -> Option<bool> {
        self.peers.get(&id).and_then(|peer| peer.behind)
    }

    /// Where every member that answers is behind, and some do, and nobody is known who is not: whom this node waits for. Those of
    /// whom nothing is known, and those that it has not met since all are known to be behind.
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
        // The others are met as soon as these are here.
        if down.is_empty() { awaited } else { down }
    }

    /// Whether no member has heard of anybody since its start who had been there all along, as after a power cut: as far as
    /// known here, and under this membership, in which each one's incarnation is; and nobody else has called meanwhile.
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

    /// Where every member is behind each holds what it has with all others before it goes on: whoever went on after one
    /// session would be taken for the one that knows, by a third that holds what neither of the two has. A session that began
    /// under another membership may end now with what was so then.
    fn record_all_behind_session(&mut self, session: &Session) -> bool {
        if !self.uses_current_membership(session) {
            return false;
        }
        self.gc.all_behind_synced.insert(session.peer());
        self.other_members().all(|id| self.gc.all_behind_synced.contains(&id))
    }

    /// Whether all that this node had written, and its disk is known to lack, is here again as far as others had it. What one
    /// of them held of it another may lack: a session with each is waited for. Were one
    /// enough, a backup that is taken before the others were met would vouch for what it never held.
    fn check_own_writes_recovered(&mut self, session: &Session, peer_component: Hlc) -> bool {
        if self.uses_current_membership(session) {
            self.gc.completed_peers.insert(session.peer());
        }
        self.meta.stability.check_peer_component(self.meta.node, &self.meta.membership, peer_component);
        !self.meta.stability.lost_own_writes
            || self.other_members().all(|id| self.gc.completed_peers.contains(&id))
    }

    /// A session has completed in which nothing was left out: all that the peer held is durably held here.
    pub(super) fn merge_peer_vector(&mut self, session: &Session, env: Env<'_>) {
        // What was published under another membership may speak of incarnations that are over.
        let peer_vector = session.peer_vector().filter(|_| self.uses_current_membership(session));
        if let Some(peer_vector) = peer_vector {
            self.meta.stability.vector.merge(peer_vector, &self.meta.membership);
        }
        if matches!(session.merge_mode(), MergeMode::UpToDate | MergeMode::AllBehind | MergeMode::Behind) {
            let peer_component = peer_vector.map_or(Hlc::ZERO, |peer_vector| peer_vector.get(self.meta.node));
            self.validate_after_session(session, peer_component, env.now.mono);
        } else if !self.meta.caught_up && !self.config.rules.is_enabled(Rule::WithholdUndecidableEntries) {
            // As if any session ended it.
            (self.meta.caught_up, self.meta.stability.behind_reason) = (true, None);
        }
        self.publish_early(env);
    }

    /// Ends the sessions that began before this node fell behind or caught up. They judge entries by a state that no longer holds: one
    /// that trusts a restored peer could deliver a deleted value after the refill that would have removed it.
    pub(super) fn end_outdated_sessions(&mut self, env: Env<'_>) {
        let is_outdated = |session: &&Session| session.is_behind() == self.meta.caught_up;
        for id in self.repair.sessions().filter(is_outdated).map(Session::id).collect::<Vec<_>>() {
            self.abort_as_busy(id, env);
        }
    }

    /// ... with a member that is not behind, or one of a cluster in which all are. It held what this node did at `held`.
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
        // Where everyone is behind there is nobody to wait for.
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
                    "every member is behind; going on with what they hold together. Deletes may return"
                );
            }
            tracing::info!(peer = %self.meta.membership.display_name(session.peer()), "caught up; serving");
        }
        // What is known better, and changes nothing yet, is on disk with the next record.
        if validation_state(self) != previous {
            self.gc.publish_timer.request(Duration::ZERO);
            self.persist();
        }
    }
}
