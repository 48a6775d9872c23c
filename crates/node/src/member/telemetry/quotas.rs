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
        view.quotas = self.quotas.last_loaded().iter().map(quota_view).collect();
        view
    }
}

impl NodeState {
    pub(super) fn quota_warnings(&self) -> Vec<Warning> {
        let Some(member) = self.member() else { return Vec::new() };
        nearly_full_warning(&member.quotas_view().quotas).into_iter().collect()
    }

    pub(super) fn encode_quota_metrics(&self, encoder: &mut MetricsEncoder) {
        let table = self.member().map(|member| member.quotas.last_loaded()).unwrap_or_default();
        let mut rows: Vec<(QuotaView, u64)> =
            table.iter().map(|quota| (quota_view(quota), quota.refused_writes())).collect();
        rows.sort_by(|(first, _), (second, _)| used_share(second).total_cmp(&used_share(first)));
        rows.truncate(METRIC_SERIES_MAX);
        let limits = rows.iter().map(|(quota, _)| ([&quota.prefix], quota.limit_bytes));
        encoder.write_series(&metric::QUOTA_LIMIT, limits);
        let usages = rows.iter().map(|(quota, _)| ([&quota.prefix], quota.usage_bytes));
        encoder.write_series(&metric::QUOTA_USAGE, usages);
        let refusals = rows.iter().map(|(quota, refused_writes)| ([&quota.prefix], *refused_writes));
        encoder.write_series(&metric::QUOTA_REFUSED_WRITES, refusals);
    }
}

fn quota_view(quota: &Quota) -> QuotaView {
    let totals = quota.totals();
    let mut view = QuotaView::default();
    view.prefix = prefix_to_percent(quota.prefix());
    view.limit_bytes = quota.limit_bytes;
    view.usage_bytes = totals.bytes;
    view.keys = totals.keys;
    view.counted = totals.is_complete;
    view
}

/// A limit of 0 ranks last, so that such quotas do not displace those that can raise an alert.
fn used_share(quota: &QuotaView) -> f64 {
    if quota.limit_bytes == 0 { 0.0 } else { quota.usage_bytes as f64 / quota.limit_bytes as f64 }
}

fn nearly_full_warning(quotas: &[QuotaView]) -> Option<Warning> {
    let usages: Vec<String> =
        quotas.iter().filter(|quota| quota.is_nearly_full()).map(describe_usage).collect();
    (!usages.is_empty()).then(|| Warning {
        kind: WarningType::QuotaNearlyFull.name().to_owned(),
        since: None,
        detail: format!(
            "A quota is full or nearly full: {}. Delete keys, or raise it with `mangrove quota set`.",
            format_truncated_list(&usages)
        ),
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
