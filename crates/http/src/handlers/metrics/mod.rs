//! The `/metrics` endpoint for Prometheus.
//!
//! `state::metrics::table` defines every metric and its help text. The node adds its internal metrics in
//! [`service::TelemetryService::write_metrics`].
//!
//! Only request and flush statistics are accumulated. Each scrape reads all other values from the service. A
//! removed member therefore leaves no stale series, and the metrics always agree with the status that
//! operators see.

mod followers;

use std::sync::Arc;

use api::{Brake, Governor, Liveness, Repairs, WarningType};
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use service::{
    ClusterView, DamageView, MemberView, MetricsEncoder, Service, UnixMillis, divergence_grace_ms,
    in_sync_until, may_differ,
};

use crate::problem::Problem;
use crate::request::extensions::AdmittedRequest;
use crate::request::target::NoQuery;
use crate::state::app::App;
use crate::state::metrics::table::*;

const CONTENT_TYPE: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

/// Returns the current values of all metrics.
pub(crate) async fn all_metrics<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
) -> Result<Response, Problem> {
    let (cluster, repairs) = (app.service.cluster_view(&access).await?, app.service.repairs(&access).await?);
    let mut encoder = MetricsEncoder::default();
    let followers = app.service.followers_view(&access)?;
    encode_node(&mut encoder, &cluster);
    // A follower would report zeros for these metrics, which would look like a cluster without members.
    if followers.follower.is_none() {
        encode_member_state(&mut encoder, &cluster, &repairs);
    }
    followers::encode_followers(&mut encoder, &followers);
    let roster = app.service.list_followers(&access, &service::RosterRequest::default());
    followers::encode_roster(&mut encoder, roster.ok().map(|roster| roster.counts));
    let bundles = app.service.count_reports(&access).unwrap_or_default();
    let agents = bundles.iter().flat_map(|(bundle, states)| {
        states.iter().map(move |(state, count)| ([bundle.as_str(), state.name()], *count))
    });
    encoder.write_series(&BUNDLE_AGENTS, agents);
    let refusals = app.service.count_share_refusals(&access)?;
    encoder
        .write_series(&SHARE_REFUSALS, refusals.iter().map(|row| ([&*row.token, row.resource], row.count)));
    app.metrics.encode(&mut encoder);
    let (in_flight, requests_max) = app.options.limits.permit_usage();
    encoder.write_value(&REQUESTS_IN_FLIGHT, in_flight);
    encoder.write_value(&REQUESTS_MAX, requests_max);
    app.service.write_metrics(&access, &mut encoder).await?;
    let mut response = Response::new(Body::from(encoder.into_text()));
    response.headers_mut().insert(header::CONTENT_TYPE, CONTENT_TYPE);
    Ok(response)
}

/// The maximum number of members that get per-member series. In a larger cluster, only unhealthy members get
/// them. Every node reports on every other node, so without a limit the total number of series would grow
/// quadratically.
const MEMBERS_WITH_SERIES_MAX: usize = 50;

/// The outcomes of a repair (anti-entropy) session. `identical` means that the two nodes are in sync, `more`
/// that another session will continue the repair, and `busy` that the peer had no capacity.
const OUTCOME_LABELS: [&str; 5] = ["identical", "more", "busy", "aborted", "failed"];

/// Writes the metrics that only members report. They are derived from the status views, which operators also
/// see.
fn encode_member_state(encoder: &mut MetricsEncoder, cluster: &ClusterView, repairs: &Repairs) {
    encode_convergence(encoder, cluster, repairs.now_ms);
    encode_members(encoder, cluster, repairs.now_ms);
    encode_damage(encoder, cluster);
    encode_sessions(encoder, repairs);
    encode_governor(encoder, repairs);
    encode_gc(encoder, cluster, repairs.now_ms);
    let tokens = cluster.expiring_tokens.iter().filter(|token| !token.replaced);
    encoder.write_series(&TOKEN_EXPIRY, tokens.map(|token| ([token.name.as_str()], token.expires.0 / 1_000)));
}

fn encode_convergence(encoder: &mut MetricsEncoder, cluster: &ClusterView, now_ms: u64) {
    // `cluster.cluster` is the cluster ID, which is `None` until the node has joined. `divergence_age` is
    // therefore `None` before the node joins. Afterwards, it is `Some(None)` if no member differs.
    let divergence_age = cluster.cluster.map(|_| divergence_age_ms(cluster, now_ms));
    encoder.write_optional(&CONVERGED, divergence_age.map(|age| age.is_none()));
    encoder.write_optional(&CONVERGED_TIME, cluster.converged_at.map(|time| seconds(time.0)));
    encoder.write_optional(&DIFFERENCE_AGE, divergence_age.map(|age| seconds(age.unwrap_or(0))));
    // `last_identical` is the last time that the member was verified to be in sync with this node.
    let in_sync_age_series =
        |member: &MemberView| Some(([member.name.clone()], seconds(member.last_identical?.age_ms(now_ms))));
    encoder.write_series(
        &MEMBER_IN_SYNC_AGE,
        members_with_series(cluster, now_ms).into_iter().filter_map(in_sync_age_series),
    );
}

/// Returns an upper bound on how long this node has differed from any reachable member. Returns `None` if
/// every reachable member recently reported the same root hash as this node. For a member that was never
/// verified in sync, the age counts from the time when it joined.
fn divergence_age_ms(cluster: &ClusterView, now_ms: u64) -> Option<u64> {
    // `own` returns this node's entry in the member list.
    let local = cluster.own()?;
    peers(cluster)
        .filter(|member| is_reachable(member) && may_differ(member, local, cluster.members.len(), now_ms))
        .map(|member| in_sync_until(member, local).or(member.joined).map_or(0, |time| time.age_ms(now_ms)))
        .max()
}

/// Returns the peers that get per-member series.
fn members_with_series(cluster: &ClusterView, now_ms: u64) -> Vec<&MemberView> {
    let member_count = cluster.members.len();
    if member_count <= MEMBERS_WITH_SERIES_MAX {
        return peers(cluster).collect();
    }
    let local = cluster.own();
    // Root hashes are not compared here, because they differ briefly during writes. If they were, each scrape
    // would select different members, and Prometheus would accumulate series for all of them.
    let has_diverged = |member: &MemberView| {
        let in_sync_at = local.and_then(|local| in_sync_until(member, local)).or(member.joined);
        // A member that refuses this node's connections cannot sync with it.
        member.refused.is_some()
            || in_sync_at.is_some_and(|time| time.age_ms(now_ms) > divergence_grace_ms(member_count))
    };
    let is_unhealthy =
        |member: &&MemberView| !is_reachable(member) || member.clock_ahead_ms > 0 || has_diverged(member);
    peers(cluster).filter(is_unhealthy).take(MEMBERS_WITH_SERIES_MAX).collect()
}

fn encode_node(encoder: &mut MetricsEncoder, cluster: &ClusterView) {
    encoder.write_value(&SERVING, cluster.node.ready == Some(true));
    let has_warning = |kind: &str| cluster.node.warnings.iter().any(|warning| warning.kind == kind);
    let kinds = WarningType::ALL.iter().map(|kind| kind.name());
    encoder.write_series(&WARNING, kinds.map(|kind| ([kind], has_warning(kind))));
    encoder.write_series(&BUILD_INFO, [([&cluster.node.version], 1_u64)]);
    encoder.write_value(&KEYS, cluster.keys);
    encoder.write_value(&TOMBSTONES, cluster.tombstones);
    encoder.write_value(&TREE_BYTES, cluster.tree_bytes);
}

fn encode_members(encoder: &mut MetricsEncoder, cluster: &ClusterView, now_ms: u64) {
    // A member that may lack data is *behind*, and answers 503 until it has caught up. The JSON status
    // reports this state in `forgetting`, its section on tombstone garbage collection.
    encoder.write_value(&BEHIND, cluster.forgetting.behind.is_some());
    encoder.write_series(&MEMBERS, member_counts_by_state(cluster));
    let members = members_with_series(cluster, now_ms);
    encoder.write_series(&MEMBER_UP, members.iter().map(|member| ([&member.name], is_reachable(member))));
    encoder.write_series(
        &CLOCK_AHEAD,
        members.iter().map(|member| ([&member.name], seconds(member.clock_ahead_ms))),
    );
}

fn peers(cluster: &ClusterView) -> impl Iterator<Item = &MemberView> {
    cluster.members.iter().filter(|member| member.id != cluster.node.id)
}

fn is_reachable(member: &MemberView) -> bool {
    matches!(member.liveness, Liveness::Alive | Liveness::Suspect)
}

/// Counts the members in each state. A leaving member counts only as leaving, regardless of its liveness.
fn member_counts_by_state(cluster: &ClusterView) -> [([&'static str; 1], usize); 5] {
    let count = |predicate: &dyn Fn(&MemberView) -> bool| {
        cluster.members.iter().filter(|member| predicate(member)).count()
    };
    let count_not_leaving =
        |liveness: Liveness| count(&|member| !member.leaving && member.liveness == liveness);
    [
        (["alive"], count_not_leaving(Liveness::Alive)),
        (["suspect"], count_not_leaving(Liveness::Suspect)),
        (["down"], count_not_leaving(Liveness::Down)),
        (["leaving"], count(&|member| member.leaving)),
        (["removed"], cluster.removed.len()),
    ]
}

/// Writes the metrics of the scrub (the background check of stored records) and of the damaged records that
/// the node found.
fn encode_damage(encoder: &mut MetricsEncoder, cluster: &ClusterView) {
    let scrub = cluster.scrub.as_ref();
    encoder.write_optional(
        &OLDEST_UNVERIFIED_AGE,
        scrub.and_then(|scrub| scrub.oldest_unverified_age_ms).map(seconds),
    );
    encoder.write_optional(&SCRUB_ENTRIES, scrub.map(|scrub| scrub.entries));
    encoder.write_optional(&SCRUB_BYTES, scrub.map(|scrub| scrub.bytes));
    encoder.write_optional(&SCRUB_PASSES, scrub.map(|scrub| scrub.passes));
    let damage = cluster.damage.as_ref();
    let count = |field: fn(&DamageView) -> u64| damage.map_or(0, field);
    encoder.write_value(&RECORDS_DAMAGED, count(|damage| damage.records));
    // `held_again` counts the damaged records that were recovered from another member. `held_by_none` counts
    // those whose key no other member had.
    encoder.write_value(&RECORDS_RECOVERED, count(|damage| damage.held_again));
    encoder.write_value(&RECORDS_UNRECOVERABLE, count(|damage| damage.held_by_none));
    // `healed` means that no damaged record is still awaiting recovery.
    encoder.write_value(&DAMAGE_UNRECOVERED, damage.is_some_and(|damage| !damage.healed));
}

fn encode_sessions(encoder: &mut MetricsEncoder, repairs: &Repairs) {
    let running = || repairs.repairs.iter().filter(|session| session.outcome.is_none());
    encoder.write_value(&REPAIR_RUNNING, running().count());
    encoder.write_optional(
        &REPAIR_TIME_REMAINING,
        running().filter_map(|session| session.remaining_ms).max().map(seconds),
    );
    let outcome_series = |outcome| ([outcome], repairs.outcomes.get(outcome).copied().unwrap_or(0));
    encoder.write_series(&REPAIR_SESSIONS, OUTCOME_LABELS.map(outcome_series));
    // `checks` counts the sessions that found equal roots and had nothing to repair.
    encoder.write_value(&REPAIR_EQUAL_ROOT_SESSIONS, repairs.checks);
    encoder.write_series(&REPAIR_FAILURES, repairs.failures.iter().map(|(reason, count)| ([reason], *count)));
    // `totals.found` is the number of differing keys that the sessions found.
    let totals = repairs.totals;
    encoder.write_value(&REPAIR_DIFFERING_KEYS, totals.found);
    encoder.write_value(&REPAIR_ENTRIES_SENT, totals.sent);
    encoder.write_value(&REPAIR_ENTRIES_RECEIVED, totals.received);
    encoder.write_value(&REPAIR_BYTES_SENT, totals.bytes_sent);
    encoder.write_value(&REPAIR_BYTES_RECEIVED, totals.bytes_received);
}

/// Writes the metrics of the governor, which throttles repair to protect client latency.
fn encode_governor(encoder: &mut MetricsEncoder, repairs: &Repairs) {
    let governor = repairs.governor.as_ref();
    encoder.write_optional(&REPAIR_RATE, governor.map(|governor| governor.rate_bytes_per_second));
    encoder.write_optional(&REPAIR_RATE_LIMIT, governor.and_then(|governor| governor.limit_bytes_per_second));
    // A `Brake` is the reason for throttling: the configured limit (`Cap`), high client latency
    // (`Foreground`), a rate that is rising again (`Recovering`), or the minimum rate (`Floor`).
    let throttle_reasons = [
        ("none", Brake::None),
        ("cap", Brake::Cap),
        ("foreground", Brake::Foreground),
        ("recovering", Brake::Recovering),
        ("floor", Brake::Floor),
    ];
    let throttle_series =
        |governor: &Governor| throttle_reasons.map(|(name, reason)| ([name], governor.brake == reason));
    encoder.write_series(&REPAIR_THROTTLE, governor.into_iter().flat_map(throttle_series));
}

/// Writes the metrics of tombstone garbage collection, which the JSON status calls `forgetting`. The
/// *watermark* is the time up to which every member has every write, so older tombstones can be collected.
/// The *quarantine* file keeps values that existed only on a removed or restored node. The node does
/// not serve those values.
fn encode_gc(encoder: &mut MetricsEncoder, cluster: &ClusterView, now_ms: u64) {
    let gc = &cluster.forgetting;
    encoder.write_value(&GC_ENABLED, gc.on);
    encoder.write_optional(&WATERMARK_LAG, gc.watermark_lag_ms.map(seconds));
    // `waits_for` is the blocker: the member that keeps the watermark from advancing. Its `since` field is
    // the time of its last progress report.
    let blocker_series = gc.waits_for.iter().map(|blocker| {
        let report_age_seconds = seconds_since_report(blocker.since, now_ms, cluster.node.uptime_ms);
        ([&blocker.name], report_age_seconds)
    });
    encoder.write_series(&WATERMARK_BLOCKER_REPORT_AGE, blocker_series);
    // Once the watermark passes a tombstone, the tombstone leaves the Merkle tree, but stays on disk for a
    // grace period. Despite its name, `purged` counts the tombstones that are still in that period.
    let backlog = gc.waiting;
    encoder.write_series(
        &TOMBSTONES_WAITING,
        [(["watermark"], backlog.tombstones), (["grace"], backlog.purged)],
    );
    encoder.write_series(
        &TOMBSTONE_WAITING_BYTES,
        [(["watermark"], backlog.tombstone_bytes), (["grace"], backlog.purged_bytes)],
    );
    // A resurrection is the reappearance of a deleted value.
    encoder.write_value(&RESURRECTIONS_BLOCKED, gc.resurrections_blocked);
    encoder.write_value(&QUARANTINED, gc.quarantined);
    encoder.write_value(&QUARANTINE_BYTES, cluster.quarantine_bytes);
}

/// Returns the time since a member last reported its progress. If the member has never reported, returns this
/// process's uptime as a lower bound.
fn seconds_since_report(reported_at: Option<UnixMillis>, now_ms: u64, uptime_ms: u64) -> f64 {
    seconds(reported_at.map_or(uptime_ms, |since| since.age_ms(now_ms)))
}

fn seconds(millis: u64) -> f64 {
    millis as f64 / 1_000.0
}

#[cfg(test)]
pub(crate) mod spec {
    use crate::openapi::builder::*;

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![Endpoint(
            "/metrics",
            Get,
            OperationSpec::new_tooling_endpoint("metrics", "Counters and gauges for Prometheus", "")
                .response(StatusCode::OK, "The metrics.", &[], [text("text/plain")])
                .problems(&[&[Overloaded]]),
        )]
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use service::Histogram;

    use super::*;
    use crate::dashboard::fixtures::{NOW, cluster_view, member, repairs_view};

    #[test]
    fn escapes_label_values() {
        let mut encoder = MetricsEncoder::default();
        encoder.write_series(&MEMBER_UP, [(["a\"b\\c\nd"], true), (["é"], false)]);
        let text = encoder.into_text();
        let series: Vec<&str> = text.lines().skip(2).collect();
        assert_eq!(
            series,
            [r#"mangrove_member_up{member="a\"b\\c\nd"} 1"#, r#"mangrove_member_up{member="é"} 0"#]
        );
    }

    #[test]
    fn writes_exact_integers_and_omits_unknown_values() {
        let mut encoder = MetricsEncoder::default();
        encoder.write_value(&KEYS, u64::MAX);
        encoder.write_optional(&WATERMARK_LAG, None::<f64>);
        let text = encoder.into_text();
        assert!(text.contains("\nmangrove_keys 18446744073709551615\n"), "{text}");
        assert!(text.ends_with("# TYPE mangrove_watermark_lag_seconds gauge\n"), "{text}");
    }

    #[test]
    fn histogram_buckets_are_cumulative() {
        let histogram = Histogram::default();
        for millis in [0, 1, 40, 90_000] {
            histogram.observe(Duration::from_millis(millis));
        }
        let mut encoder = MetricsEncoder::default();
        encoder.write_histogram(&FLUSH_DURATION, [([], &histogram)]);
        let text = encoder.into_text();
        for line in [
            r#"_bucket{le="0.0001"} 1"#,
            r#"_bucket{le="0.001"} 2"#,
            r#"_bucket{le="0.025"} 2"#,
            r#"_bucket{le="0.05"} 3"#,
            r#"_bucket{le="30"} 3"#,
            r#"_bucket{le="+Inf"} 4"#,
            "_sum 90.041",
            "_count 4",
        ] {
            assert!(text.contains(&format!("\nmangrove_flush_duration_seconds{line}\n")), "{line}\n{text}");
        }
    }

    /// Returns the exported lines without the `# HELP` and `# TYPE` comments.
    fn sample_lines(cluster: &ClusterView) -> Vec<String> {
        let mut encoder = MetricsEncoder::default();
        encode_member_state(&mut encoder, cluster, &repairs_view(None));
        encoder.into_text().lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
    }

    #[test]
    fn old_sync_verification_counts_as_divergence_even_if_roots_are_equal() {
        let convergence_lines = |age_ms| {
            let members = vec![member(1, Liveness::Alive, 0), member(2, Liveness::Alive, age_ms)];
            let lines = sample_lines(&cluster_view(members, age_ms, true));
            lines
                .into_iter()
                .filter(|line| line.starts_with("mangrove_converged ") || line.contains("difference"))
                .collect()
        };
        let join = |lines: Vec<String>| lines.join(", ");
        assert_eq!(join(convergence_lines(9_000)), "mangrove_converged 1, mangrove_difference_age_seconds 0");
        assert_eq!(
            join(convergence_lines(400_000)),
            "mangrove_converged 0, mangrove_difference_age_seconds 400"
        );
    }

    /// Without the limit, each of 1,000 nodes would export three series for every other node.
    #[test]
    fn large_cluster_exports_series_only_for_unhealthy_members() {
        let member_series = |cluster: &ClusterView| {
            let lines = sample_lines(cluster);
            lines.into_iter().filter(|line| line.contains("{member=")).collect::<Vec<_>>()
        };
        let alive_members =
            |count| (1..=count).map(|id| member(id, Liveness::Alive, 9_000)).collect::<Vec<_>>();
        assert_eq!(member_series(&cluster_view(alive_members(50), 9_000, false)).len(), 3 * 49);
        let mut large_cluster = cluster_view(alive_members(1_000), 9_000, false);
        // Differing roots are normal during writes.
        large_cluster.members[500].root = Some("bb".into());
        assert_eq!(member_series(&large_cluster), [""; 0]);
        large_cluster.members[6].liveness = Liveness::Down;
        large_cluster.members[7].clock_ahead_ms = 7_000;
        // `holds_until` is the time up to which a member has every write. This member was last known to be
        // in sync more than half an hour ago.
        (large_cluster.members[8].last_identical, large_cluster.members[8].holds_until) =
            (None, Some(UnixMillis(NOW - 2_000_000)));
        let lines = member_series(&large_cluster);
        // Member n9 has no `last_identical` time, so it lacks that series.
        for (name, expected_count) in [("n7", 3), ("n8", 3), ("n9", 2)] {
            let label = format!("{{member=\"{name}\"}}");
            assert_eq!(
                lines.iter().filter(|line| line.contains(&label)).count(),
                expected_count,
                "{lines:?}"
            );
        }
        assert_eq!(lines.len(), 8);
        // The first 50 peers now get three series each, except for n9.
        large_cluster.members.iter_mut().for_each(|member| member.liveness = Liveness::Down);
        assert_eq!(
            member_series(&large_cluster).len(),
            2 * 50 + 49,
            "at most 50 members get series, even if all are down"
        );
    }

    #[test]
    fn report_age_is_the_uptime_if_member_never_reported() {
        assert_eq!(seconds_since_report(Some(UnixMillis(4_000)), 9_000, 60_000), 5.0);
        assert_eq!(seconds_since_report(None, 9_000, 60_000), 60.0);
    }
}
