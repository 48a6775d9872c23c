//! Keeps a follower's stores usable, and recovers from the faults of its disk.
//!
//! | fault | the follower serves | it recovers by |
//! |---|---|---|
//! | a failed read or write, for example on a full disk | all readable data | reopening the store, once the disk accepts writes |
//! | damaged records, or reads that keep failing | the intact keys | filling a second store, as for a reset |
//! | lost records, whose keys are unknown | nothing | starting again with an empty store |

use std::time::Duration;

use gossip::policy::reopen::PROBE_INTERVAL;
pub(super) use gossip::policy::reopen::ReopenBackoff;
use model::WriterId;
use rand::RngExt;

use super::link::Link;
use super::replica::{RecoveredReplica, Replica};
use super::{BLOCKED_AFTER, Failure, FailureKind, Follower, FollowerEnv};
use crate::frames::Refusal;
use crate::rules::Rule;

/// The time that the driver gets to release a store, before the follower opens it again.
const RELEASE_DELAY: Duration = Duration::from_millis(50);
/// A shorter lack of room for a second copy may be due to another process, so it does not cost the served copy.
const SHORTAGE_MIN: Duration = Duration::from_secs(30);

/// The state of a follower whose disk has failed. It neither replicates nor serves children.
pub(super) struct Halt {
    pub reason: String,
    pub retry_at: Duration,
}

impl Follower {
    /// Starts to use the replica that was found on the disk.
    pub(super) fn adopt(&mut self, recovered: Option<RecoveredReplica>, env: &mut FollowerEnv<'_>) {
        let Some(mut recovered) = recovered else { return };
        if !self.config.rules.is_enabled(Rule::NewScopeFillsNewStore) {
            recovered.meta.scope.clone_from(&self.config.scope);
        }
        if recovered.meta.is_revoked {
            self.revoked_at.get_or_insert(env.now.mono);
        }
        let (has_lost_records, rules) = (recovered.has_lost_records, self.config.rules);
        self.replica = Some(Replica::recover(recovered, WriterId(self.rng.random()), rules));
        if has_lost_records && rules.is_enabled(Rule::RestartEmptyAfterLoss) {
            self.discard_replica("records were lost", env);
        }
        self.check_stores(env);
    }

    /// Does the work on the stores that is due, and returns the time of the next step.
    pub(super) fn poll_stores(&mut self, env: &mut FollowerEnv<'_>) -> Option<Duration> {
        self.check_stores(env);
        self.reopen_if_due(env);
        self.abandon_blocked_sync(env);
        self.make_room_for_staged(env);
        let has_work = self.collect_garbage(env) | self.recount_scope();
        has_work.then_some(env.now.mono).or(self.halt.as_ref().map(|halt| halt.retry_at))
    }

    /// Does one step of garbage collection, and returns whether more work remains.
    fn collect_garbage(&mut self, env: &mut FollowerEnv<'_>) -> bool {
        // A session assumes that nothing else changes the store.
        if self.halt.is_some() || self.link.as_ref().is_some_and(Link::is_in_session) {
            return false;
        }
        let intact = self.replica.as_mut().filter(|_| self.damage.is_none());
        let Some(replica) = self.staged.as_mut().or(intact) else { return false };
        replica.collect_garbage(env.now.wall_ms, env.disk).unwrap_or_else(|failure| {
            self.end_link(failure.into(), env.now.mono);
            false
        })
    }

    /// Does one step of recounting the scope, and returns whether there was any.
    fn recount_scope(&self) -> bool {
        let Some(Replica { store, scope: Some(scope), .. }) = self.target() else { return false };
        // A failure stops the store, which the next poll handles.
        scope.recount(store).is_ok_and(|counted| counted.is_some())
    }

    /// Handles a store that has stopped.
    fn check_stores(&mut self, env: &mut FollowerEnv<'_>) {
        let now = env.now.mono;
        if let Some(reason) = self.staged.as_ref().and_then(|staged| staged.store.stop_reason()) {
            self.staged = None;
            self.end_link(FailureKind::Disk(reason).into(), now);
        }
        let Some(replica) = self.replica.as_ref().filter(|_| self.halt.is_none() && self.damage.is_none())
        else {
            return;
        };
        let Some(reason) = replica.store.stop_reason() else { return };
        let stays_unreadable =
            replica.store.open_report().has_io_error() && self.reopen_backoff.is_at_maximum();
        match (replica.store.has_found_damage() || stays_unreadable, replica.is_filled()) {
            (false, _) => self.halt(reason, now),
            (true, false) => self.discard_replica(&reason, env),
            (true, true) => {
                tracing::error!(%reason, "the store is damaged; this follower serves the intact keys until it has a new copy");
                self.end_link(FailureKind::Disk(reason.clone()).into(), now);
                self.damage = Some(reason);
            }
        }
    }

    fn reopen_if_due(&mut self, env: &mut FollowerEnv<'_>) {
        let now = env.now.mono;
        let Some(halt) = self.halt.as_mut().filter(|halt| now >= halt.retry_at) else { return };
        // The stopped store still serves reads, so it stays open until the new attempt is likely to succeed.
        if !env.disk.has_room() {
            return halt.retry_at = now + PROBE_INTERVAL;
        }
        if self.replica.take().is_some() {
            return halt.retry_at = now + RELEASE_DELAY;
        }
        match env.disk.reopen() {
            Ok(recovered) => {
                tracing::info!("the store is open again");
                self.halt = None;
                self.adopt(recovered, env);
            }
            Err(error) => self.halt(error.to_string(), now),
        }
    }

    /// Discards an unfinished initial sync that no upstream can continue, because the cluster has gone back to
    /// lower GC bounds. No client has read its data, so this needs no reset.
    fn abandon_blocked_sync(&mut self, env: &mut FollowerEnv<'_>) {
        let is_too_old = |failure: &Failure| failure.kind == FailureKind::Refused(Refusal::Watermark);
        let is_blocked = self.link.is_none()
            && env.now.mono >= self.link_ended_at + BLOCKED_AFTER
            && self.search.failures.iter().any(is_too_old);
        if !is_blocked || self.target().is_none_or(Replica::is_filled) {
            return;
        }
        tracing::warn!("no upstream can continue the initial sync; starting it again");
        if self.staged.take().is_none() {
            self.remove_replica(env);
        }
    }

    /// Gives up the served replica if the disk has room for only one copy. The staged one continues as an initial sync.
    ///
    /// A replica of an earlier scope is given up even if that does not make enough room. It receives no deletes and no
    /// revocations, and has keys that the operator wants removed.
    fn make_room_for_staged(&mut self, env: &mut FollowerEnv<'_>) {
        let link = self.link.as_ref().filter(|link| link.has_omissions);
        let Some((link, staged)) = link.zip(self.staged.as_ref()) else {
            return self.short_of_room_since = None;
        };
        let has_lasted = env.now.mono >= *self.short_of_room_since.get_or_insert(env.now.mono) + SHORTAGE_MIN;
        let missing_bytes = (!link.is_in_session()).then_some(link.omitted_bytes);
        let has_earlier_scope =
            self.replica.as_ref().is_some_and(|replica| replica.meta.scope != staged.meta.scope);
        let must_choose = has_lasted
            && !link.has_room_for_omissions(staged)
            && (has_earlier_scope || env.disk.has_room_for_one_copy(missing_bytes));
        let Some(mut staged) = self.staged.take_if(|_| must_choose) else { return };
        tracing::warn!(
            "the disk has no room for a second copy; this follower serves nothing until the new one is complete"
        );
        self.remove_replica(env);
        staged.is_staged = false;
        self.replica = self.halt.is_none().then_some(staged);
    }

    fn discard_replica(&mut self, reason: &str, env: &mut FollowerEnv<'_>) {
        tracing::error!(%reason, "the store is damaged; this follower starts again with an empty one");
        self.end_link(FailureKind::Disk(reason.to_owned()).into(), env.now.mono);
        self.remove_replica(env);
    }

    fn remove_replica(&mut self, env: &mut FollowerEnv<'_>) {
        (self.replica, self.staged, self.damage) = (None, None, None);
        if let Err(error) = env.disk.remove_meta() {
            self.halt(error.to_string(), env.now.mono);
        }
    }

    fn halt(&mut self, reason: String, now: Duration) {
        if self.halt.as_ref().is_none_or(|halt| halt.reason != reason) {
            tracing::error!(%reason, "the store stopped; this follower opens it again once the disk accepts writes");
        }
        self.close_link();
        self.search.stop(&mut self.actions);
        self.disconnected_since.get_or_insert(now);
        self.staged = None;
        self.halt = Some(Halt { reason, retry_at: now + self.reopen_backoff.record_failure(now) });
    }
}
