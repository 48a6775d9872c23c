//! Decides when a node publishes its summary vector.
//!
//! A publication costs several disk syncs: one for the clock's reservation, one for the member record, and
//! another for that record when the watermark rises. A node therefore publishes in every time step
//! (`STEP_MS`) only while that is useful, and rarely when it is idle. Publishing less often is always safe,
//! because it only keeps the watermark lower. The watermark still passes every change, so a restored backup
//! that lacks a change is still detected.

use std::time::Duration;

use model::Hlc;

use super::GarbageCollector;
use crate::clock::{Now, SKEW_MS_MAX};
use crate::core::local::LocalNode;
use crate::core::peers::Peers;
use crate::core::{Action, Env};
use crate::repair::RepairScheduler;
use crate::stability::{PAIRWISE_MEMBERS_MAX, STEP_MS};

/// The interval at which an idle node publishes. It is below ten minutes, because a restarted node distrusts
/// a clock that is further than that ahead of the expiry horizon.
const IDLE_INTERVAL: Duration = Duration::from_secs(300);

/// The times at which a node considers publishing.
#[derive(Debug, Default)]
pub(super) struct PublishTimer {
    /// The start of the next time step.
    next_step_at: Duration,
    /// The time of a requested publication, which happens even if the node is idle.
    requested_at: Option<Duration>,
    last_published_at: Duration,
    /// The wall-clock step in which the store or the membership last changed. A publication in another step
    /// clears it.
    changed_in_step: Option<u64>,
    /// Whether the last step was skipped.
    idle: bool,
}

impl PublishTimer {
    pub(super) fn next_deadline(&self) -> Duration {
        self.requested_at.map_or(self.next_step_at, |deadline| deadline.min(self.next_step_at))
    }

    /// Requests a publication no later than `deadline`.
    pub(super) fn request(&mut self, deadline: Duration) {
        self.requested_at = Some(self.requested_at.map_or(deadline, |earlier| earlier.min(deadline)));
    }

    /// Requests a publication now and another in the next step, so that the watermark can pass the
    /// reconfiguration.
    pub(super) fn request_for_reconfiguration(&mut self, now: Now) {
        self.request(now.mono);
        self.record_change(now);
    }

    fn record_change(&mut self, now: Now) {
        self.changed_in_step = Some(now.wall_ms / STEP_MS);
    }

    /// Postpones a publication that is not possible now.
    pub(super) fn postpone(&mut self, until: Duration) {
        (self.next_step_at, self.requested_at) = (until, Some(until));
    }

    pub(super) fn record_publication(&mut self, now: Now) {
        // The watermark moves in steps, so it can pass a change only after a publication in a later step.
        self.changed_in_step.take_if(|step| *step != now.wall_ms / STEP_MS);
        self.requested_at = None;
        (self.next_step_at, self.last_published_at, self.idle) = (next_step(now), now.mono, false);
    }

    /// Returns whether every change has been followed by a publication in a later step.
    pub(super) fn is_settled(&self) -> bool {
        self.changed_in_step.is_none()
    }
}

fn next_step(now: Now) -> Duration {
    now.mono + Duration::from_millis(STEP_MS - now.wall_ms % STEP_MS)
}

impl GarbageCollector {
    /// Returns the time of the next publication, or `None` if no publication is needed.
    ///
    /// If GC is disabled but an earlier watermark exists, the node publishes once per incarnation and
    /// membership, and once more after it is validated. A peer that is behind needs that publication to catch
    /// up to the watermark.
    pub(super) fn publish_deadline(&self, node: &LocalNode) -> Option<Duration> {
        let stability = &node.meta.stability;
        let has_published = || {
            let publication = self.publications.get_for_version(node.membership_version, node.meta.node);
            publication
                .is_some_and(|publication| publication.unvalidated == stability.unvalidated_limit.is_some())
        };
        let needs_one_publication = || stability.watermark > Hlc::ZERO && !has_published();
        (node.config.gc_enabled || needs_one_publication()).then_some(self.publish_timer.next_deadline())
    }

    pub(in crate::core) fn handle_store_changed(&mut self, env: Env<'_>) {
        self.evidence.handle_store_changed();
        let timer = &mut self.publish_timer;
        timer.record_change(env.now);
        // After an idle period the watermark is minutes old, so a new tombstone would appear to have waited
        // that long.
        if timer.idle && env.store.counts().tombstones > 0 {
            timer.request(env.now.mono);
        }
    }

    /// Publishes, or skips this step if the node is idle.
    pub(super) fn publish_if_useful(
        &mut self,
        node: &mut LocalNode,
        peers: &Peers,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        let timer = &self.publish_timer;
        // Publish up to half a step early, so that all members publish in the same step and the watermark
        // rises only once.
        let is_overdue =
            env.now.mono + Duration::from_millis(STEP_MS / 2) >= timer.last_published_at + IDLE_INTERVAL;
        // In a large cluster, publications are the only evidence that the members agree.
        let is_large = self.members.len() > PAIRWISE_MEMBERS_MAX;
        if timer.requested_at.is_some()
            || !timer.is_settled()
            || is_overdue
            || is_large
            || is_waiting_for_gc_bounds(node, peers, env)
        {
            return self.start_publication(node, peers, repair, env);
        }
        let timer = &mut self.publish_timer;
        (timer.next_step_at, timer.idle) = (next_step(env.now), true);
        // The tree shrinks by one step whenever the GC bounds rise. It must keep shrinking while they do not.
        node.emit(Action::Maintain);
    }
}

/// Returns whether anything is waiting for the watermark or the horizon, and a publication could advance
/// them.
fn is_waiting_for_gc_bounds(node: &LocalNode, peers: &Peers, env: Env<'_>) -> bool {
    let stability = &node.meta.stability;
    let is_clock_ahead = stability.published_at.millis() > env.now.wall_ms.saturating_add(SKEW_MS_MAX);
    let expiry_ms = env.clock.expiry_time(stability.horizon, env.now, node.config.rules).now_ms;
    // The error can be ignored, because it stops the store and therefore publishing.
    let has_expired = env.store.has_expired_values(Hlc::new(expiry_ms, 0)).unwrap_or(false);
    let needs_watermark =
        env.store.counts().tombstones > 0 || !node.meta.caught_up || stability.unvalidated_limit.is_some();
    let all_live = peers.live_peers(node).len() + 1 >= node.meta.membership.len();
    is_clock_ahead || has_expired || (needs_watermark && all_live)
}
