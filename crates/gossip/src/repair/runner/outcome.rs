//! Handles the end of an anti-entropy session: records that the peer is in sync, or retries, or backs off.
//! The outcome `Identical` means that both sides ended up in sync, whether or not a repair was needed.
//!
//! Sessions also carry the inputs of tombstone garbage collection (GC):
//!
//! * A node's *summary vector* lists, for each member, the time up to which the vector's owner has all of
//!   that member's writes.
//! * A *publication* is a gossiped extract of a summary vector.
//! * The *GC bounds* are the times up to which tombstones and expired values are collected.
//!
//! A node is *behind* if it may lack data that the other members assume it has.

use std::time::Duration;

use model::NodeId;
use rand::RngExt;

use super::SessionRunner;
use crate::liveness::LivenessState;
use crate::membership::Membership;
use crate::repair::host::SessionHost;
use crate::repair::session::{AbortReason, Session, SessionError, SessionId, SessionOutcome};

/// A repair is logged only if more than this many keys differed. The first repair after a peer comes up is
/// logged if any key differed.
const LOG_KEYS_THRESHOLD: u64 = 16;
/// The delay before a session is retried after a mismatch of GC bounds. It gives the store time to apply the
/// new bounds.
const GC_BOUNDS_RETRY_DELAY: Duration = Duration::from_millis(5);
/// The delay before a session is retried after repeated membership mismatches in a small cluster.
const SMALL_CLUSTER_MEMBERSHIP_RETRY_DELAY: Duration = Duration::from_millis(250);
/// The delay before a session is retried after a membership mismatch, if changes spread in batches.
const SAMPLING_MEMBERSHIP_RETRY_DELAY: Duration = Duration::from_secs(1);

impl<H: SessionHost> SessionRunner<'_, H> {
    pub(super) fn end_session(&mut self, id: SessionId, outcome: SessionOutcome) {
        let may_have_send_backlog = self.host.scheduler().is_slow_upload(id);
        let Some(session) = self.host.scheduler_mut().remove(id, self.now.mono) else { return };
        session.release_snapshot(self.store);
        let outcome = &self.host.scheduler_mut().check_progress(&session, outcome);
        self.host.record_session_end(&session, outcome);
        let peer = session.peer();
        // Resend this session's publications, unless the outcome shows that the peer received them.
        if !matches!(
            outcome,
            SessionOutcome::Identical
                | SessionOutcome::Partial
                | SessionOutcome::EntriesUnmerged
                | SessionOutcome::GcBoundsMismatch
        ) {
            self.host.resend_all_publications(peer);
        }
        if let Some(root) = session.peer_root() {
            self.host.record_root(peer, session.is_peer_behind(), root);
        }
        let is_busy = matches!(outcome, SessionOutcome::Busy | SessionOutcome::Aborted(AbortReason::Busy));
        let was_already_in_sync = matches!(outcome, SessionOutcome::Identical)
            && session.has_only_compared_roots()
            && !session.is_peer_behind();
        // Sessions become less frequent while they find no differences. Any sign of a change restores the
        // configured interval.
        if was_already_in_sync && session.is_initiator() && session.peer_root() == Some(self.store.root()) {
            self.host.scheduler_mut().record_identical(peer);
        } else if !was_already_in_sync && !is_busy && !matches!(outcome, SessionOutcome::GcBoundsMismatch) {
            let (scheduler, rng) = self.host.scheduler_and_rng();
            scheduler.reset_session_interval(self.now.mono, rng);
        }
        self.handle_session_outcome(&session, outcome);
        self.host.scheduler_mut().record_outcome(&session, outcome, self.now.mono);
        if matches!(outcome, SessionOutcome::Identical) {
            self.host.leave_if_handed_over(&session);
        }
        if self.host.scheduler().claims.has_claimed(id) {
            self.pass_download_on();
        }
        self.host.finish_transfer(peer);
        // If the session timed out and the peer's heartbeats have stopped too, close the connection. The peer
        // may still count as alive, but only because that connection is open (`connection_only_since`).
        let timed_out =
            matches!(outcome, SessionOutcome::Failed(SessionError::TimedOut | SessionError::TooSlow));
        let is_down = self.host.liveness().state(peer) == LivenessState::Down;
        let is_unreachable =
            timed_out && (is_down || self.host.liveness().connection_only_since(peer).is_some());
        // A slow upload that ends because one side is busy may leave megabytes of data in the send queue.
        // Only closing the connection discards that data.
        if self.host.take_deferred_disconnect(peer) || is_unreachable || (is_busy && may_have_send_backlog) {
            self.host.disconnect(peer);
        }
    }

    /// Logs how a session ended, and schedules what follows.
    fn handle_session_outcome(&mut self, session: &Session, outcome: &SessionOutcome) {
        let (peer, counters) = (session.peer(), session.counters());
        let elapsed_ms = (self.now.mono.saturating_sub(session.started_at().mono)).as_millis() as u64;
        match outcome {
            SessionOutcome::Identical => {
                // When a repair starts, the store sizes its Merkle tree for the entries that it expects to
                // receive. The nodes are now in sync, so clear that estimate, which may be left over from an
                // interrupted repair.
                self.store.set_expected_entries(0);
                // A few differing keys are normally just writes that were in flight when the snapshots were
                // taken. They are worth logging only if the peer has just come back.
                let is_first_session = self.host.take_first_session_flag(peer);
                let log_threshold = if is_first_session { 0 } else { LOG_KEYS_THRESHOLD };
                if counters.differing_keys > log_threshold {
                    // In these log lines, `named` is the number of differing keys.
                    tracing::info!(peer = %self.host.meta().membership.display_name(peer), named = counters.differing_keys, sent = counters.entries_sent, received = counters.entries_received, ms = elapsed_ms, "repaired");
                }
                self.handle_verified_in_sync(session);
            }
            // The session covered only some of the differing keys, because they were too many, because it
            // resumed a bulk transfer, or because it delivered hints. The scheduler starts another session immediately.
            SessionOutcome::Partial => {
                tracing::info!(peer = %self.host.meta().membership.display_name(peer), named = counters.differing_keys, sent = counters.entries_sent, received = counters.entries_received, ms = elapsed_ms, "repaired in part, going on");
            }
            SessionOutcome::EntriesUnmerged if counters.disk_full_keys > 0 => {
                tracing::warn!(peer = %self.host.meta().membership.display_name(peer), keys = counters.disk_full_keys, "repaired in part: the disk has no space for values");
                self.host.scheduler_mut().back_off_for_full_disk(session, self.now.mono);
                if self.host.zones().is_near(peer) {
                    self.host.scheduler_mut().back_off_from_other_zones(self.now.mono);
                }
            }
            SessionOutcome::EntriesUnmerged => {
                tracing::info!(peer = %self.host.meta().membership.display_name(peer), named = counters.differing_keys, received = counters.entries_received, ms = elapsed_ms,
                    "repaired in part: neither side can determine whether some entries were superseded");
            }
            SessionOutcome::MembershipMismatch(membership) => {
                self.handle_membership_mismatch(peer, membership)
            }
            SessionOutcome::GcBoundsMismatch => self.handle_gc_bounds_mismatch(peer),
            SessionOutcome::Busy | SessionOutcome::Aborted(AbortReason::Busy) => {
                self.schedule_retry_after_busy(peer)
            }
            SessionOutcome::Aborted(reason) => {
                tracing::info!(peer = %self.host.meta().membership.display_name(peer), %reason, "the peer ended the session");
                self.handle_peer_abort(peer, *reason);
            }
            SessionOutcome::Failed(
                failure @ (SessionError::PeerGone | SessionError::Replaced | SessionError::Stopping),
            ) => {
                tracing::debug!(peer = %self.host.meta().membership.display_name(peer), %failure, "session ended");
            }
            SessionOutcome::Failed(failure) => {
                tracing::warn!(peer = %self.host.meta().membership.display_name(peer), %failure, ms = elapsed_ms, "session ended");
                match failure {
                    SessionError::TooSlow => self.host.scheduler_mut().schedule_session(peer, self.now.mono),
                    // These failures are local, so the peer is not at fault and its backoff does not grow.
                    SessionError::SnapshotLost
                    | SessionError::Diff(merkle::DiffError::Snapshot(_))
                    | SessionError::Store(_) => {
                        self.host.scheduler_mut().back_off(peer, self.now.mono, false);
                    }
                    _ => self.host.scheduler_mut().back_off(peer, self.now.mono, true),
                }
            }
        }
    }

    /// Schedules a retry because the peer or this node is busy with another repair.
    fn schedule_retry_after_busy(&mut self, peer: NodeId) {
        // A node that is behind retries without a growing backoff.
        let is_behind = !self.host.meta().caught_up;
        let (scheduler, rng) = self.host.scheduler_and_rng();
        scheduler.retry_after_busy(peer, is_behind, self.now.mono, rng);
    }

    fn handle_peer_abort(&mut self, peer: NodeId, reason: AbortReason) {
        match reason {
            AbortReason::NotMember => self.host.send_membership(peer),
            AbortReason::Busy => self.schedule_retry_after_busy(peer),
            AbortReason::TooSlow => self.host.scheduler_mut().schedule_session(peer, self.now.mono),
            // A lost snapshot does not count as the peer's fault, so its backoff does not grow.
            AbortReason::SnapshotLost => self.host.scheduler_mut().back_off(peer, self.now.mono, false),
            // These aborts count as the peer's fault, so its backoff grows. A restart of the peer resets the
            // backoff.
            AbortReason::Stopped
            | AbortReason::Protocol
            | AbortReason::TimedOut
            | AbortReason::DiffMissedKeys => {
                self.host.scheduler_mut().back_off(peer, self.now.mono, true);
            }
        }
    }

    /// Records that this node and the peer had the same data in their snapshots.
    fn handle_verified_in_sync(&mut self, session: &Session) {
        let peer = session.peer();
        self.host.record_verified_in_sync(session);
        // A responder gets no time from the session. It initiates one now, so that its status does not go on to
        // report that a new member was never in sync. A large cluster has too many pairs for that.
        if !self.host.meta().last_identical_ms.contains_key(&peer) && !self.host.uses_sampling() {
            self.host.scheduler_mut().schedule_session(peer, self.now.mono);
        }
        self.host.merge_peer_summary_vector(session);
    }

    fn handle_membership_mismatch(&mut self, peer: NodeId, membership: &Membership) {
        let membership_changed = self.host.merge_membership(membership);
        self.host.send_membership(peer);
        // One exchange should make the memberships equal. If it does not, the delay prevents a busy loop.
        // `first_retry_delay` returns a short delay for the first retry, and `None` for later ones.
        let uses_sampling = self.host.uses_sampling();
        let (scheduler, rng) = self.host.scheduler_and_rng();
        let delay = match (membership_changed, uses_sampling) {
            (true, false) => Duration::ZERO,
            (false, false) => {
                scheduler.first_retry_delay(peer, rng).unwrap_or(SMALL_CLUSTER_MEMBERSHIP_RETRY_DELAY)
            }
            // The membership changes continuously while many members start. An immediate retry would fail
            // again.
            (_, true) => SAMPLING_MEMBERSHIP_RETRY_DELAY.mul_f64(rng.random_range(1.0..2.0)),
        };
        scheduler.retry(peer, self.now.mono + delay);
    }

    /// Schedules a retry after a mismatch of GC bounds. Both sides have now adopted the higher bounds.
    fn handle_gc_bounds_mismatch(&mut self, peer: NodeId) {
        let delay = GC_BOUNDS_RETRY_DELAY.mul_f64(self.host.rng().random_range(1.0..2.0));
        self.host.scheduler_mut().retry(peer, self.now.mono + delay);
    }
}
