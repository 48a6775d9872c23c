//! Reports the usage of quotas. Nothing here reads the disk.

use api::format::format_bytes;
use api::{QuotaView, QuotasView, WarningType};
use http_api::metric;
use model::prefix_to_percent;
use requests::quotas::Quota;
use service::{MetricsEncoder, Warning};

use crate::member::state::{ActiveMember, NodeState};
use crate::member::text::format_truncated_list;

/// The metrics cover this many quotas.
const METRIC_SERIES_MAX: usize = 100;

impl ActiveMember {
    pub fn quotas_view(&self) -> QuotasView {
        let mut view = QuotasView::default();
        view.quotas = self.quotas.last_loaded().iter().map(|quota| self.quota_view(quota)).collect();
        view
    }

    fn quota_view(&self, quota: &Quota) -> QuotaView {
        let mut view = QuotaView::default();
        view.counted = quota.is_counted();
        let usage = quota.usage_at(self.replica.now_for_expiry().now_ms);
        view.prefix = prefix_to_percent(quota.prefix());
        view.limit_bytes = quota.limit_bytes;
        view.usage_bytes = usage.live_bytes;
        view.keys = usage.keys;
        view.garbage_bytes = usage.garbage_bytes;
        view.garbage_limit_bytes = quota.garbage_limit_bytes(&self.limits);
        view
    }

    /// Describes the quotas whose garbage takes nine tenths of its room.
    fn garbage_warning(&self) -> Option<String> {
        let mut usages = Vec::new();
        for quota in self.quotas.last_loaded().iter() {
            let QuotaView { prefix, usage_bytes, garbage_bytes, .. } = self.quota_view(quota);
            let room_bytes = quota.garbage_room_bytes(usage_bytes, &self.limits);
            if garbage_bytes > room_bytes / 10 * 9 {
                usages.push(format!(
                    "'{prefix}' has {} of {}",
                    format_bytes(garbage_bytes),
                    format_bytes(room_bytes)
                ));
            }
        }
        (!usages.is_empty()).then(|| {
            format!(
                "A quota has little room for more deleted and expired keys: {}. They wait until all members have \
                 synchronized. Start or evict any member that is down, or raise the quota with `mangrove quota set`.",
                format_truncated_list(&usages)
            )
        })
    }
}

impl NodeState {
    pub(super) fn quota_warnings(&self) -> Vec<Warning> {
        let Some(member) = self.member() else { return Vec::new() };
        let details = [nearly_full_warning(&member.quotas_view().quotas), member.garbage_warning()];
        let detail = details.into_iter().flatten().reduce(|first, second| format!("{first} {second}"));
        let kind = WarningType::QuotaNearlyFull.name();
        detail.map(|detail| Warning { kind: kind.to_owned(), since: None, detail }).into_iter().collect()
    }

    pub(super) fn encode_quota_metrics(&self, encoder: &mut MetricsEncoder) {
        let mut rows: Vec<(QuotaView, u64)> = Vec::new();
        if let Some(member) = self.member() {
            let table = member.quotas.last_loaded();
            rows.extend(table.iter().map(|quota| (member.quota_view(quota), quota.refused_writes())));
        }
        rows.sort_by(|(first, _), (second, _)| used_share(second).total_cmp(&used_share(first)));
        rows.truncate(METRIC_SERIES_MAX);
        let limits = rows.iter().map(|(quota, _)| ([&quota.prefix], quota.limit_bytes));
        encoder.write_series(&metric::QUOTA_LIMIT, limits);
        let usages = rows.iter().map(|(quota, _)| ([&quota.prefix], quota.usage_bytes));
        encoder.write_series(&metric::QUOTA_USAGE, usages);
        let garbage = rows.iter().map(|(quota, _)| ([&quota.prefix], quota.garbage_bytes));
        encoder.write_series(&metric::QUOTA_GARBAGE, garbage);
        let garbage_limits = rows.iter().map(|(quota, _)| ([&quota.prefix], quota.garbage_limit_bytes));
        encoder.write_series(&metric::QUOTA_GARBAGE_LIMIT, garbage_limits);
        let refusals = rows.iter().map(|(quota, refused_writes)| ([&quota.prefix], *refused_writes));
        encoder.write_series(&metric::QUOTA_REFUSED_WRITES, refusals);
    }
}

/// A limit of 0 ranks last, so that such quotas do not displace those that can raise an alert.
fn used_share(quota: &QuotaView) -> f64 {
    if quota.limit_bytes == 0 { 0.0 } else { quota.usage_bytes as f64 / quota.limit_bytes as f64 }
}

fn nearly_full_warning(quotas: &[QuotaView]) -> Option<String> {
    let usages: Vec<String> =
        quotas.iter().filter(|quota| quota.is_nearly_full()).map(describe_usage).collect();
    (!usages.is_empty()).then(|| {
        format!(
            "A quota is full or nearly full: {}. Delete keys, or raise it with `mangrove quota set`.",
            format_truncated_list(&usages)
        )
    })
}

fn describe_usage(quota: &QuotaView) -> String {
    format!(
        "'{}' uses {} of {}",
        quota.prefix,
        format_bytes(quota.usage_bytes),
        format_bytes(quota.limit_bytes)
    )
}
