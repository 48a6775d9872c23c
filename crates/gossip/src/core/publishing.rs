//! When a node publishes its summary vector.
//!
//! A publication costs several syncs: the clock's reservation, the member record, and the record again when the watermark rises. So a
//! node publishes at each step of time only while that achieves something, and rarely otherwise. Publishing less is always safe: the
//! watermark merely stays lower. The watermark still passes every change, so a backup that lacks a change is still detected.

use std::time::Duration;

use model::Hlc;

use super::{Action, Core, Env};
use crate::clock::{Now, SKEW_MS_MAX};
use crate::stability::{PAIRWISE_MEMBERS_MAX, STEP_MS};

/// An idle node publishes at this interval. A node that restarts distrusts a clock that is more than ten minutes ahead of the horizon.
const IDLE_INTERVAL: Duration = Duration::from_secs(300);

/// The times at which a node considers publishing.
#[derive(Debug, Default)]
pub(super) struct PublishTimer {
    /// The next step of time.
    next_step_at: Duration,
    /// When a publication is due whether or not the node is idle.
    requested_at: Option<Duration>,
    /// The time of the last publication.
    last_published_at: Duration,
    /// The step of the wall clock in which the store or the membership last changed, until a publication in another step follows.
    changed_in_step: Option<u64>,
    /// Whether the last step was skipped.
    idle: bool,
}

impl PublishTimer {
    pub(super) fn next_deadline(&self) -> Duration {
        self.requested_at.map_or(self.next_step_at, |deadline| deadline.min(self.next_step_at))
    }

    /// Requests a publication by this time.
    pub(super) fn request(&mut self, deadline: Duration) {
        self.requested_at = Some(self.requested_at.map_or(deadline, |earlier| earlier.min(deadline)));
    }

    /// Requests a publication now, and another one at the next step, so that the watermark can pass the adoption.
    pub(super) fn request_for_reconfiguration(&mut self, now: Now) {
        self.request(now.mono);
        self.record_change(now);
    }

    fn record_change(&mut self, now: Now) {
        self.changed_in_step = Some(now.wall_ms / STEP_MS);
    }

    /// Puts off a publication that cannot be made now.
    pub(super) fn postpone(&mut self, until: Duration) {
        (self.next_step_at, self.requested_at) = (until, Some(until));
    }

    pub(super) fn record_publication(&mut self, now: Now) {
        // The watermark moves in steps, so only a publication in a later step than a change can carry it past that change.
        self.changed_in_step.take_if(|step| *step != now.wall_ms / STEP_MS);
        self.requested_at = None;
        (self.next_step_at, self.last_published_at, self.idle) = (next_step(now), now.mono, false);
    }

    /// Whether nothing has changed since the last step.
    pub(super) fn is_settled(&self) -> bool {
        self.changed_in_step.is_none()
    }
}

fn next_step(now: Now) -> Duration {
    now.mono + Duration::from_millis(STEP_MS - now.wall_ms % STEP_MS)
}

impl Core {
    pub(super) fn handle_store_changed(&mut self, env: Env<'_>) {
        self.evidence.handle_store_changed();
        let timer = &mut self.gc.publish_timer;
        timer.record_change(env.now);
        // After an idle time the watermark is minutes old, and a delete would seem to have waited that long.
        if timer.idle && env.store.counts().tombstones > 0 {
            timer.request(env.now.mono);
        }
    }

    /// Publishes, or skips this step if the node is idle.
    pub(super) fn publish_if_useful(&mut self, env: Env<'_>) {
        let timer = &self.gc.publish_timer;
        // Half a step early, so that all members publish in the same step and the watermark rises once.
        let is_overdue =
            env.now.mono + Duration::from_millis(STEP_MS / 2) >= timer.last_published_at + IDLE_INTERVAL;
        // In a large cluster, publications are the only evidence that the members agree.
        let is_large = self.gc.members.len() > PAIRWISE_MEMBERS_MAX;
        if timer.requested_at.is_some()
            || !timer.is_settled()
            || is_overdue
            || is_large
            || self.is_waiting_for_gc_bounds(env)
        {
            return self.start_publication(env);
        }
        let timer = &mut self.gc.publish_timer;
        (timer.next_step_at, timer.idle) = (next_step(env.now), true);
        // The tree shrinks by a step whenever the marks rise, and it must go on while they rest.
        self.actions.push_back(Action::Maintain);
    }

    /// Whether something waits for the watermark or the horizon, and a publication can move them.
    fn is_waiting_for_gc_bounds(&self, env: Env<'_>) -> bool {
        let stability = &self.meta.stability;
        let is_clock_ahead = stability.published_at.millis() > env.now.wall_ms.saturating_add(SKEW_MS_MAX);
        let expiry_ms = env.clock.expiry_time(stability.horizon, env.now, self.config.rules).now_ms;
        // An error has stopped the store, which ends publishing.
        let has_expired = env.store.has_expired_values(Hlc::new(expiry_ms, 0)).unwrap_or(false);
        let needs_watermark = env.store.counts().tombstones > 0
            || !self.meta.caught_up
            || stability.unvalidated_limit.is_some();
        let all_live = self.live_peers().len() + 1 >= self.meta.membership.len();
        is_clock_ahead || has_expired || (needs_watermark && all_live)
    }
}
