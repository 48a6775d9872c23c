//! The metrics that only a member has.

use std::sync::atomic::Ordering;
use std::time::Duration;

use http_api::metric;
use service::MetricsEncoder;

use super::repair_stall::NO_ERROR_LABEL;
use crate::member::state::NodeState;

impl NodeState {
    /// Writes the current values of a member's metrics to `encoder`.
    pub(crate) async fn encode_metrics(&self, encoder: &mut MetricsEncoder) {
        encoder.write_series(&metric::FOLLOWER_WARNING, None::<([&str; 2], bool)>);
        encoder.write_value(&metric::FOLLOWER_WALKED_KEYS, self.fleet.local_status().walked_keys);
        self.changes.encode_metrics(encoder);
        self.encode_quota_metrics(encoder);
        // Repair is stalled if it has been too long since this node synced with a majority of the members.
        let stall = self.repair_stall();
        let (error_label, stall_duration) = stall
            .as_ref()
            .map_or((NO_ERROR_LABEL, Duration::ZERO), |stall| (&stall.error_kind, stall.duration));
        encoder.write_series(&metric::REPAIR_STALLED, [([error_label], stall_duration.as_secs_f64())]);
        encoder.write_value(&metric::CATCHING_UP, u64::from(self.is_catching_up()));
        encoder.write_value(&metric::PROTOCOL_EVENTS, self.protocol_events.load(Ordering::Relaxed));
        encoder.write_value(&metric::DEGRADED_WRITES, self.degraded_writes.load(Ordering::Relaxed));
        let unreached = self.broken_link_members();
        encoder.write_series(&metric::LINK_BROKEN, unreached.iter().map(|name| ([name.as_str()], true)));
        let member = self.member();
        let open_for = member.as_ref().and_then(|member| {
            Some(
                member
                    .monotonic_clock
                    .now()
                    .mono
                    .saturating_sub(member.status.borrow().decisions.slot_open_since?),
            )
        });
        encoder.write_value(&metric::OPEN_PROPOSAL_AGE, open_for.unwrap_or_default().as_secs_f64());
        let hint_bytes = member.as_ref().map_or(0, |member| member.replica.store.hint_bytes());
        encoder.write_value(&metric::HINT_BYTES, hint_bytes);
        self.metrics
            .encode(
                encoder,
                &self.supervisor,
                member.as_ref().map(|member| &*member.replica),
                self.tracer.as_deref(),
            )
            .await;
    }
}
