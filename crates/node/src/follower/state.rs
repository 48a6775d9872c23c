//! The state that the replication thread publishes and requests read.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use follow::frames::STALE_AFTER;
use follow::{FollowerStatus, ServedReplica};
use model::{ClusterId, NodeId};
use service::{FollowerPolicy, ServiceError};
use settings::Settings;
use tokio::sync::watch;

use super::seed_urls::SeedUrls;
use crate::host::clock::{time_since_boot, wall_ms};
use crate::host::traces::Tracer;
use crate::replica::metrics::MetricsCollector;
use crate::replica::{Contact, Replica, Supervisor};

/// The member's time is only an estimate, so a smaller difference is ignored.
const CLOCK_ERROR_MS_MIN: u64 = 10_000;

/// A follower counts as cut off once a fresher staleness bound is overdue by this much.
const SYNC_DELAY_MAX: Duration = Duration::from_secs(4);
/// A smaller improvement of the staleness bound may be only noise.
const SYNC_STEP_MIN: Duration = Duration::from_millis(500);

/// A link counts as silent once the upstream's heartbeat is overdue by this much.
const HEARTBEAT_DELAY_MAX: Duration = Duration::from_millis(500);

/// Returns how far this machine's clock is ahead of the member's, if they clearly differ.
pub(super) fn clock_error_ms(status: &FollowerStatus) -> Option<i64> {
    let error_ms =
        wall_ms().cast_signed().checked_sub_unsigned(status.member_clock?.wall_ms(time_since_boot()))?;
    (error_ms.unsigned_abs() >= CLOCK_ERROR_MS_MIN).then_some(error_ms)
}

/// The replica that a follower serves, and how far it has got.
#[derive(Clone)]
pub struct Serving {
    pub replica: Arc<Replica>,
    pub progress: ServedReplica,
}

#[derive(Default)]
pub struct Published {
    /// `None` until the initial sync has completed, and while the follower is revoked.
    pub serving: Option<Serving>,
    /// `None` while the store is being opened.
    pub status: Option<FollowerStatus>,
    /// The time since boot at which the staleness bound last improved, and that bound.
    last_sync: Option<(Duration, Duration)>,
    /// The times between the latest improvements.
    sync_gaps: [Duration; 8],
    /// The time since boot at which data last arrived from an upstream.
    received_at: Duration,
}

impl Published {
    pub fn update(&mut self, serving: Option<Serving>, status: FollowerStatus) {
        let now = time_since_boot();
        if let Some(staleness) = serving.as_ref().and_then(|serving| serving.progress.staleness(now))
            && self
                .last_sync
                .is_none_or(|(at, bound)| staleness + SYNC_STEP_MIN <= bound + now.saturating_sub(at))
        {
            self.sync_gaps.rotate_right(1);
            self.sync_gaps[0] = self.last_sync.map_or(Duration::ZERO, |(at, _)| now.saturating_sub(at));
            self.last_sync = Some((now, staleness));
        }
        if self
            .status
            .as_ref()
            .is_none_or(|last| last.traffic.bytes_received != status.traffic.bytes_received)
        {
            self.received_at = now;
        }
        (self.serving, self.status) = (serving, Some(status));
    }

    /// Returns whether the bound keeps improving at its usual pace, which the slowest node above this follower sets.
    fn is_syncing(&self, heartbeat_interval: Duration) -> bool {
        let mut gaps = self.sync_gaps;
        gaps.sort_unstable();
        // The longest gap may have been a cut.
        let [.., usual_gap, _] = gaps;
        self.last_sync.is_some_and(|(at, _)| {
            time_since_boot() < at + usual_gap.max(heartbeat_interval) + SYNC_DELAY_MAX
        })
    }
}

/// Where a follower's data comes from.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Source {
    pub cluster: Option<ClusterId>,
    /// The number of the current link among all that the follower has opened.
    pub link_number: Option<u64>,
}

pub struct FollowerState {
    pub id: NodeId,
    pub name: String,
    pub http: String,
    pub seeds: SeedUrls,
    /// The indexes of the near seeds, or none while they are unknown.
    pub near_seeds: parking_lot::Mutex<Vec<usize>>,
    pub policy: Arc<FollowerPolicy>,
    pub staleness_max: Option<Duration>,
    pub heartbeat_interval: Duration,
    pub value_bytes_max: usize,
    pub started_at: Instant,
    pub metrics: MetricsCollector,
    pub tracer: Option<Arc<Tracer>>,
    pub supervisor: Arc<Supervisor>,
    /// Updated after each step of the replication thread.
    pub published: watch::Sender<Published>,
    /// A copy of that field of the status, which wakes its receivers only when it changes.
    pub reports_reach_member: watch::Sender<bool>,
    /// Whether the follower has no upstream, one that has stopped delivering, or one that a request has found silent. It
    /// too changes rarely.
    pub lacks_member: watch::Sender<bool>,
    /// This too wakes its receivers only when it changes.
    pub source: watch::Sender<Source>,
    /// The prefix of Redis database 0 on the members, or `None` while it is unknown.
    pub cluster_db0_prefix: watch::Sender<Option<String>>,
}

impl FollowerState {
    pub fn new(
        settings: &Settings,
        id: NodeId,
        seeds: SeedUrls,
        bound_address: SocketAddr,
        metrics: MetricsCollector,
        supervisor: Arc<Supervisor>,
        tracer: Option<Arc<Tracer>>,
    ) -> Self {
        Self {
            id,
            near_seeds: parking_lot::Mutex::default(),
            name: settings.name.to_string(),
            http: settings
                .relay
                .clone()
                .unwrap_or_else(|| settings.advertised_http_address(bound_address, bound_address)),
            seeds,
            policy: Arc::new(FollowerPolicy::new(settings.require_token, settings.open_prefix.clone())),
            staleness_max: settings.staleness_max,
            heartbeat_interval: settings.follow_heartbeat,
            value_bytes_max: usize::try_from(settings.value_bytes_max).unwrap_or(usize::MAX),
            started_at: Instant::now(),
            metrics,
            tracer,
            supervisor,
            published: watch::Sender::default(),
            reports_reach_member: watch::Sender::default(),
            lacks_member: watch::Sender::default(),
            source: watch::Sender::default(),
            cluster_db0_prefix: watch::Sender::default(),
        }
    }

    pub fn publish(&self, serving: Option<Serving>, status: FollowerStatus) {
        let source = Source {
            cluster: status.replica.map(|(lineage, _)| lineage.cluster),
            link_number: status.link.as_ref().map(|_| status.traffic.links_opened),
        };
        self.source.send_if_modified(|current| {
            if current.cluster != source.cluster {
                self.cluster_db0_prefix.send_replace(None);
            }
            std::mem::replace(current, source) != source
        });
        let is_receiving = status.link.as_ref().map(|link| link.is_receiving);
        self.published.send_modify(|published| published.update(serving, status));
        let is_syncing = self.published.borrow().is_syncing(self.heartbeat_interval);
        let lacks_member = is_receiving.is_none_or(|is_receiving| !is_receiving && !is_syncing);
        let is_silent = self.is_link_silent();
        self.lacks_member.send_if_modified(|current| {
            let lacks_member = lacks_member || (*current && is_silent);
            std::mem::replace(current, lacks_member) != lacks_member
        });
    }

    fn is_link_silent(&self) -> bool {
        // A relay's own heartbeat comes a quarter of the interval later than a member's.
        let limit = self.heartbeat_interval + self.heartbeat_interval / 4 + HEARTBEAT_DELAY_MAX;
        time_since_boot() > self.published.borrow().received_at + limit
    }

    /// Sets `lacks_member` if the link is silent, long before the link times out. Only requests call this, so that a
    /// short stall of a member does not make an idle fleet probe it. Returns whether the value has changed.
    pub fn detect_silent_link(&self) -> bool {
        self.is_link_silent()
            && self.lacks_member.send_if_modified(|current| !std::mem::replace(current, true))
    }

    /// Returns the replica, however stale it is.
    pub fn serving(&self) -> Option<Serving> {
        self.published.borrow().serving.clone()
    }

    pub fn status(&self) -> FollowerStatus {
        self.published.borrow().status.clone().unwrap_or_default()
    }

    pub fn staleness(&self) -> Option<Duration> {
        self.published.borrow().serving.as_ref()?.progress.staleness(time_since_boot())
    }

    /// The normal staleness depends on the cluster, so a cut shows sooner in that the bound stops improving.
    pub fn contact(&self) -> Contact {
        let staleness = self.staleness();
        let is_syncing = self.published.borrow().is_syncing(self.heartbeat_interval);
        let reaches_majority = is_syncing && staleness.is_some_and(|staleness| staleness < STALE_AFTER);
        Contact { reaches_majority, staleness }
    }

    pub fn is_too_stale(&self) -> bool {
        self.exceeds_staleness_max(self.staleness())
    }

    pub fn exceeds_staleness_max(&self, staleness: Option<Duration>) -> bool {
        self.staleness_max.is_some_and(|max| staleness.is_none_or(|staleness| staleness > max))
    }

    /// Returns the replica, or an error if the follower does not serve reads now.
    pub fn serving_for_read(&self) -> Result<Serving, ServiceError> {
        self.serving().filter(|_| !self.is_too_stale()).ok_or_else(|| self.not_ready_error())
    }

    pub fn not_ready_error(&self) -> ServiceError {
        ServiceError::NotReady { reason: self.not_ready_reason().unwrap_or_else(|| "starting".into()) }
    }

    /// Returns the error for a request that only a member can serve.
    pub fn member_required_error(&self) -> ServiceError {
        let member = self.member_url().or_else(|| self.seeds.get(0));
        ServiceError::MemberRequired { member: member.unwrap_or_default() }
    }

    /// Returns the URL of the member at the top of the follower's branch.
    pub fn member_url(&self) -> Option<String> {
        let published = self.published.borrow();
        let link = published.status.as_ref()?.link.as_ref()?;
        if link.depth == 1 { Some(link.url.clone()) } else { link.member_url.as_deref().map(api::member_url) }
    }
}
