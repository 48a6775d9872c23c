//! Decides when a node *publishes* (gossips) its summary vector. For each member, the vector holds the time
//! up to which this node has that member's writes.
//!
//! The *watermark* is computed from these publications. It is the time up to which every member has every
//! write, so older tombstones can be collected. Expired values are removed up to a second bound, the *expiry
//! horizon*. Both *GC bounds* advance in *steps* of `STEP_MS` milliseconds.
//!
//! A publication costs up to three disk syncs: one for the clock's persisted upper bound, one for the node's
//! state, and another if the watermark rises. A busy node publishes in every step, but an idle node publishes
//! rarely. Publishing less often is always safe, because it only keeps the watermark lower.
//!
//! However, a node always publishes after a change to its store or membership, so that the watermark advances
//! past the time of the change. If a node is later restored from a backup that lacks the change, its data is
//! older than the watermark, which lets the node detect the restore.

use std::time::Duration;

use model::Hlc;

use super::GarbageCollector;
use crate::clock::{Now, SKEW_MS_MAX};
use crate::core::local::LocalNode;
use crate::core::peers::Peers;
use crate::core::{Action, Env};
use crate::repair::RepairScheduler;
use crate::stability::STEP_MS;

/// How often an idle node publishes. The expiry horizon advances only with publications. A restarted node
/// distrusts its clock if the clock is more than ten minutes ahead of the horizon. The interval must
/// therefore be shorter than ten minutes.
const IDLE_INTERVAL: Duration = Duration::from_secs(300);

/// The times at which a node considers publishing.
#[derive(Debug, Default)]
pub(super) struct PublishTimer {
    /// The start of the next time step.
    next_step_at: Duration,
    /// The deadline of a requested publication, which happens even if the node is idle.
    requested_deadline: Option<Duration>,
    last_published_at: Duration,
    /// The wall-clock step in which the store or the membership last changed. It is `None` once the node has
    /// published in a different step.
    last_change_step: Option<u64>,
    /// The wall-clock time of that change. It stays set.
    latest_change_ms: u64,
    /// Whether the node skipped its publication in the last step.
    idle: bool,
    /// No publication starts before this time.
    paused_until: Duration,
}

impl PublishTimer {
    pub(super) fn next_deadline(&self) -> Duration {
        let due_at =
            self.requested_deadline.map_or(self.next_step_at, |deadline| deadline.min(self.next_step_at));
        due_at.max(self.paused_until)
    }

    /// Requests a publication no later than `deadline`.
    pub(super) fn request(&mut self, deadline: Duration) {
        self.requested_deadline =
            Some(self.requested_deadline.map_or(deadline, |earlier| earlier.min(deadline)));
    }

    /// Requests a publication now and another in the next step, so that the watermark can pass a
    /// reconfiguration (a membership change or a restart).
    pub(super) fn request_for_reconfiguration(&mut self, now: Now) {
        self.request(now.mono);
        self.record_change(now);
    }

    fn record_change(&mut self, now: Now) {
        self.latest_change_ms = now.wall_ms;
        self.last_change_step = Some(now.wall_ms / STEP_MS);
    }

    /// Postpones a publication that is not possible now.
    pub(super) fn postpone(&mut self, until: Duration) {
        (self.next_step_at, self.requested_deadline) = (until, Some(until));
    }

    pub(super) fn record_publication(&mut self, now: Now) {
        // The watermark moves in whole steps. It can advance past a change only after a publication in a
        // later step, so a change in the current step stays recorded.
        self.last_change_step.take_if(|step| *step != now.wall_ms / STEP_MS);
        self.requested_deadline = None;
        (self.next_step_at, self.last_published_at, self.idle) = (next_step_start(now), now.mono, false);
    }

    /// Returns whether every change has been followed by a publication in a later step.
    pub(super) fn has_published_all_changes(&self) -> bool {
        self.last_change_step.is_none()
    }
}

fn next_step_start(now: Now) -> Duration {
    now.mono + Duration::from_millis(STEP_MS - now.wall_ms % STEP_MS)
}

impl GarbageCollector {
    /// Returns the time of the next publication, or `None` if no publication is needed.
    ///
    /// If GC is disabled, the node may still have a watermark from when GC was enabled. A peer that lacks
    /// data needs a publication from this node to catch up to that watermark. The node therefore publishes
    /// once after each restart or membership change. It publishes again once it is *validated*, which means
    /// that an anti-entropy session has shown that its disk is not a restored backup.
    pub(super) fn publish_deadline(&self, node: &LocalNode) -> Option<Duration> {
        let stability = &node.meta.stability;
        let is_publication_current = || {
            let publication = self.publications.get_for_version(node.membership_version, node.meta.node);
            // `cap_while_unvalidated` is set until the node is validated. Once it is validated, the node must
            // replace a publication that is still marked as unvalidated.
            publication.is_some_and(|publication| {
                publication.unvalidated == stability.cap_while_unvalidated.is_some()
            })
        };
        let needs_publication_without_gc = || stability.watermark > Hlc::ZERO && !is_publication_current();
        (node.config.gc_enabled || needs_publication_without_gc())
            .then_some(self.publish_timer.next_deadline())
    }

    pub(in crate::core) fn pause_publications(&mut self, until: Duration) {
        self.publish_timer.paused_until = until;
    }

    pub(in crate::core) fn handle_store_changed(&mut self, env: Env<'_>) {
        self.sync_evidence.handle_store_changed();
        let timer = &mut self.publish_timer;
        timer.record_change(env.now);
        // After an idle period the watermark is minutes old. Publish now, or the status would report that a
        // new tombstone has been waiting for minutes.
        if timer.idle && env.store.counts().tombstones > 0 {
            timer.request(env.now.mono);
        }
    }

    /// Returns the step that the watermark should pass before this node becomes idle.
    ///
    /// A change's timestamp can be in a later step than the wall clock. A small cluster then passes it with its next idle
    /// publications. A large one would need two idle intervals, so it assumes the latest possible timestamp.
    fn latest_change_step(&self, node: &LocalNode) -> u64 {
        let wall_ms = self.publish_timer.latest_change_ms;
        if self.is_eager(node) {
            return wall_ms / STEP_MS;
        }
        wall_ms.saturating_add(SKEW_MS_MAX).max(node.meta.stability.reconfigured_at.millis()) / STEP_MS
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
        // Allow half a step of tolerance, so that all idle members publish in the same step. The watermark
        // then rises once instead of once per member.
        let is_idle_publication_due =
            env.now.mono + Duration::from_millis(STEP_MS / 2) >= timer.last_published_at + IDLE_INTERVAL;
        let change_step = self.latest_change_step(node);
        let has_passed_change = node.meta.stability.published_at.millis() / STEP_MS > change_step;
        // Every publication raises a component on all other members, so a node that always reported that would never
        // be idle.
        let has_reported_change = self.publications.get(node.meta.node).is_some_and(|last| {
            last.reconfiguration_times_hash.is_some() && last.min_component.millis() / STEP_MS > change_step
        });
        if timer.requested_deadline.is_some()
            || !timer.has_published_all_changes()
            || is_idle_publication_due
            || (!has_passed_change && !self.is_eager(node))
            || (!has_reported_change && self.could_publication_raise_watermark(node))
            || is_publication_needed_for_progress(node, peers, env)
        {
            return self.start_publication(node, peers, repair, env);
        }
        self.needs_recompute |= !self.is_eager(node);
        let timer = &mut self.publish_timer;
        (timer.next_step_at, timer.idle) = (next_step_start(env.now), true);
        // The store shrinks its Merkle tree a little whenever the GC bounds rise. They do not rise while the
        // node is idle, so request that work here.
        node.emit(Action::Maintain);
    }
}

/// Returns whether a publication now could let GC make progress, or help this node to catch up or become
/// validated. Also returns true while the last publication is far ahead of the wall clock, because an idle
/// node's hybrid logical clock then advances only when the node publishes.
fn is_publication_needed_for_progress(node: &LocalNode, peers: &Peers, env: Env<'_>) -> bool {
    let stability = &node.meta.stability;
    let is_clock_ahead = stability.published_at.millis() > env.now.wall_ms.saturating_add(SKEW_MS_MAX);
    let now_ms = env.clock.read_expiry_clock(stability.horizon, env.now, node.config.rules).now_ms;
    // A read error can be ignored here. It stops the store, and the node then stops publishing.
    let has_expired_values = env.store.has_expired_values(Hlc::new(now_ms, 0)).unwrap_or(false);
    // The watermark must advance if this node has tombstones, may lack data, or is not validated yet.
    let needs_watermark = env.store.counts().tombstones > 0
        || !node.meta.caught_up
        || stability.cap_while_unvalidated.is_some();
    // The watermark advances only if every member publishes.
    let all_members_live = peers.live_peers(node).len() + 1 >= node.meta.membership.len();
    is_clock_ahead || has_expired_values || (needs_watermark && all_members_live)
}
