//! A follower's readiness, warnings, status and metrics.

use std::time::Duration;

use api::{FollowerView, FollowersView, UpstreamFailure, WarningType};
use follow::frames::{STALE_AFTER, to_millis};
use follow::{Failure, FollowerStatus};
use model::Hlc;
use model::hex::hex;
use service::{ClusterView, GcView, MetricsEncoder, NodeView, UnixMillis, Warning, to_sentence};

use super::state::{FollowerState, clock_error_ms};
use crate::host::clock::{time_since_boot, wall_ms};
use crate::upstream::admission::Admission;
use crate::upstream::views;

/// A follower warns once its replica has differed from its upstream's for this long.
const INEXACT_WARNING_DELAY: Duration = Duration::from_secs(600);

impl FollowerState {
    /// Explains why the follower does not serve reads, or returns `None` if it does.
    pub fn not_ready_reason(&self) -> Option<String> {
        if let Some(reason) = self.supervisor.watchdog.hang_reason() {
            return Some(reason);
        }
        let cause = match (self.serving(), self.staleness()) {
            (None, _) if self.published.borrow().status.is_none() => {
                return Some("opening the store.".into());
            }
            (None, _) if self.status().is_revoked => return Some(service::FOLLOWER_REVOKED_REASON.into()),
            (None, _) if self.status().store_error.is_some() => {
                "this follower's store is not open".to_owned()
            }
            (None, _) if self.status().link.is_some_and(|link| link.is_disk_full) => {
                "this follower cannot complete its initial sync, because its disk is nearly full".to_owned()
            }
            (None, _) => "this follower has not completed its initial sync".to_owned(),
            _ if !self.is_too_stale() => return None,
            (Some(_), None) => {
                "this follower has not synced since it started, and staleness_max is set".to_owned()
            }
            (Some(_), Some(_)) => "this follower's data is staler than staleness_max allows".to_owned(),
        };
        Some(match describe_disconnection(&self.status()) {
            Some(reason) => format!("{cause}: {reason}."),
            None => format!("{cause}."),
        })
    }

    /// Returns one line for the service manager.
    pub fn describe(&self) -> String {
        let problem = self.not_ready_reason().or_else(|| describe_disconnection(&self.status()));
        problem.unwrap_or_else(|| "serves reads as a follower".to_owned())
    }

    pub fn warnings(&self) -> Vec<Warning> {
        self.warnings_with_causes().into_iter().map(|(warning, _)| warning).collect()
    }

    /// Returns each warning with the metric label of its cause.
    pub fn warnings_with_causes(&self) -> Vec<(Warning, &'static str)> {
        let (status, now) = (self.status(), time_since_boot());
        let warning = |kind: WarningType, cause, since: Option<Duration>, detail: &str| {
            let since =
                since.map(|since| UnixMillis(wall_ms().saturating_sub(to_millis(now.saturating_sub(since)))));
            (Warning { kind: kind.name().to_owned(), since, detail: to_sentence(detail) }, cause)
        };
        let disconnection = describe_disconnection(&status).map(|reason| {
            let failure = status.failures.last().filter(|_| status.store_error.is_none());
            warning(
                WarningType::NoUpstream,
                failure.map_or("store-stopped", |failure| failure.kind.name()),
                status.disconnected_since,
                &format!("this follower receives no updates: {reason}"),
            )
        });
        let is_stale = self.staleness().is_none_or(|staleness| staleness >= STALE_AFTER);
        let is_cut_off =
            is_stale && status.link.as_ref().is_some_and(|link| link.depth > 1 && link.member_url.is_none());
        let disconnection = disconnection.or_else(|| {
            let detail = "this follower receives no updates: its relay has no connection to a member";
            is_cut_off.then(|| warning(WarningType::NoUpstream, "relay", None, detail))
        });
        let difference = status.link.as_ref().and_then(|link| {
            let detail = match link.inexact_since? {
                _ if link.is_disk_full => "this follower's disk is nearly full, so it stores no new values",
                since if now >= since + INEXACT_WARNING_DELAY && status.disconnected_since.is_none() => {
                    "this follower has values that its upstream lacks; if the members have lost them, run `mangrove \
                     followers reset`"
                }
                _ => return None,
            };
            let cause = if link.is_disk_full { "disk-full" } else { "extra-values" };
            Some(warning(WarningType::ReplicaDiffers, cause, link.inexact_since, detail))
        });
        let damage = status.damage.as_ref().map(|reason| {
            let detail =
                format!("this follower serves only intact keys until it has fetched a new copy: {reason}");
            warning(WarningType::ReplicaDamaged, "damage", None, &detail)
        });
        let mut warnings: Vec<_> = [disconnection, difference, damage].into_iter().flatten().collect();
        // The other warnings name more specific causes.
        let staleness = self.describe_staleness(&status).filter(|_| warnings.is_empty());
        warnings.extend(staleness.map(|(cause, detail)| warning(WarningType::Stale, cause, None, &detail)));
        warnings.extend(clock_error_ms(&status).map(|error_ms| {
            let (seconds, direction) = (error_ms.unsigned_abs() / 1_000, if error_ms > 0 { "ahead of" } else { "behind" });
            let detail = format!(
                "this follower's clock is {seconds} s {direction} its member's, and values expire by the earlier of the \
                 two; check both clocks"
            );
            warning(WarningType::ClockDiffers, if error_ms > 0 { "ahead" } else { "behind" }, None, &detail)
        }));
        warnings
            .extend(self.metrics.certificate_warnings().into_iter().map(|warning| (warning, "certificate")));
        warnings
    }

    /// Returns the label and the explanation of the cause, if the follower's data is stale.
    fn describe_staleness(&self, status: &FollowerStatus) -> Option<(&'static str, String)> {
        let limit = STALE_AFTER.max(3 * self.heartbeat_interval);
        if self.staleness().unwrap_or_else(|| self.started_at.elapsed()) < limit {
            return None;
        }
        let (label, cause) = match &status.link {
            _ if self.supervisor.watchdog.hang_reason().is_some() => ("disk", "its disk does not respond"),
            None => ("searching", "it has not found an upstream yet"),
            Some(link) if link.is_receiving => {
                ("too-slow", "its link or its disk is too slow for the data that it receives")
            }
            Some(link) if link.depth > 1 => {
                ("relay", "its relay is stale too, and that relay's /readyz gives the cause")
            }
            Some(_) => ("member", "its member has not completed a repair with a majority of the members"),
        };
        let seconds = limit.as_secs();
        Some((label, format!("this follower may lack the writes of the last {seconds} s or more: {cause}")))
    }

    pub fn followers_view(&self, admission: Option<&Admission>) -> FollowersView {
        let (status, now) = (self.status(), time_since_boot());
        let to_view = |failure: &Failure| UpstreamFailure {
            url: failure.url.clone(),
            reason: failure.kind.name().to_owned(),
            detail: failure.to_string(),
        };
        let follower = FollowerView {
            seeds: self.seeds.to_vec(),
            upstream: status.link.as_ref().map(|link| link.url.clone()),
            member: self.member_url(),
            depth: status.link.as_ref().map(|link| link.depth),
            staleness_ms: self.staleness().map(to_millis),
            resetting: status.is_resetting,
            disconnected_ms: status.disconnected_since.map(|since| to_millis(now.saturating_sub(since))),
            blocked: status.is_blocked(now),
            failures: status.failures.iter().map(to_view).collect(),
            entries_received: status.traffic.entries_received,
            bytes_received: status.traffic.bytes_received,
            bytes_sent: status.traffic.bytes_sent,
            connections: status.traffic.links_opened,
        };
        let relay = status.relay.unwrap_or_default();
        let mut view = FollowersView::default();
        view.node = self.name.clone();
        view.fleet = views::fleet_view(&relay.subtree);
        view.slots = views::slots_view(&relay, admission);
        view.follower = Some(follower);
        view
    }

    /// Builds the view of a follower, which knows no members. This may block on the store's lock.
    pub fn cluster_view(&self) -> ClusterView {
        let (status, replica, reason) =
            (self.status(), self.serving().map(|serving| serving.replica), self.not_ready_reason());
        let counts = replica.as_ref().map(|replica| replica.store.counts()).unwrap_or_default();
        let bounds = status.replica.map(|(_, bounds)| bounds).unwrap_or_default();
        let to_time = |time: Hlc| (time != Hlc::ZERO).then(|| UnixMillis(time.millis()));
        let mut view = ClusterView::new(NodeView {
            ready: Some(reason.is_none()),
            reason,
            warnings: self.warnings(),
            id: self.id,
            name: self.name.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            wire: Some([gossip::wire::WIRE_VERSION; 2]),
            uptime_ms: to_millis(self.started_at.elapsed()),
            http: self.http.clone(),
            gossip: String::new(),
        });
        view.cluster = status.replica.map(|(lineage, _)| lineage.cluster);
        view.root = replica
            .as_ref()
            .map(|replica| hex(&replica.store.root().root_hash(&replica.digest_key.0)))
            .unwrap_or_default();
        let db0_prefix = self.cluster_db0_prefix.borrow().clone();
        view.settings.extend(db0_prefix.map(|prefix| (service::DB0_PREFIX_SETTING.to_owned(), prefix)));
        view.keys = counts.keys;
        view.tombstones = counts.tombstones;
        view.tree_bytes = replica.map_or(0, |replica| replica.store.tree_bytes() as u64);
        view.forgetting = GcView {
            watermark: to_time(bounds.watermark),
            horizon: to_time(bounds.horizon),
            ..GcView::default()
        };
        view.disk_nearly_full = status.link.is_some_and(|link| link.is_disk_full);
        view
    }

    pub async fn encode_metrics(&self, encoder: &mut MetricsEncoder) {
        let warnings = self.warnings_with_causes();
        let series = warnings.iter().map(|(warning, cause)| ([warning.kind.as_str(), *cause], true));
        encoder.write_series(&http_api::metric::FOLLOWER_WARNING, series);
        encoder.write_value(&http_api::metric::COMPRESSION_SAVED_BYTES, self.status().traffic.bytes_saved);
        let walked_keys = self.status().relay.map_or(0, |relay| relay.walked_keys);
        encoder.write_value(&http_api::metric::FOLLOWER_WALKED_KEYS, walked_keys);
        let replica = self.serving().map(|serving| serving.replica);
        let FollowerState { metrics, supervisor, tracer, .. } = self;
        metrics.encode(encoder, supervisor, replica.as_deref(), tracer.as_deref()).await;
    }
}

/// Explains why the follower receives no updates. Returns `None` if it has an upstream, or has not tried one yet.
fn describe_disconnection(status: &FollowerStatus) -> Option<String> {
    if let Some(reason) = &status.store_error {
        return Some(format!(
            "its store has stopped, and is opened again once the disk accepts writes: {reason}"
        ));
    }
    let failures: Vec<String> = status.failures.iter().map(ToString::to_string).collect();
    (status.link.is_none() && !failures.is_empty()).then(|| failures.join("; "))
}
