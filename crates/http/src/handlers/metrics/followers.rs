//! The metrics of followers, which are derived from the view that `/v1/followers` returns.

use std::collections::BTreeMap;

use api::{FleetView, FollowerView, FollowersView, RosterCounts, SlotsView};
use service::MetricsEncoder;

use super::seconds;
use crate::state::metrics::table::*;

/// The reasons why an upstream rejects a follower. Each has a series from the start, because Prometheus
/// cannot detect the first increase of a series that did not exist before.
const REFUSAL_REASONS: [&str; 11] = [
    "not-ready",
    "full",
    "token",
    "cluster",
    "generation",
    "watermark",
    "cycle",
    "not-better",
    "too-slow",
    "protocol",
    "scope",
];

/// The other reasons why a follower cannot use an upstream.
const LOCAL_FAILURE_REASONS: [&str; 4] = ["unreachable", "unsupported", "disabled", "disk"];

pub(super) fn encode_followers(encoder: &mut MetricsEncoder, view: &FollowersView) {
    encoder.write_value(&IS_FOLLOWER, view.follower.is_some());
    // A relay knows only its own subtree, which is already part of the members' counts.
    encode_fleet(encoder, view.follower.is_none().then_some(&view.fleet));
    encode_slots(encoder, &view.slots);
    encode_upstream(encoder, view.follower.as_ref());
}

pub(super) fn encode_roster(encoder: &mut MetricsEncoder, counts: Option<RosterCounts>) {
    encoder.write_optional(&FLEET_MISSING, counts.map(|counts| counts.missing));
    encoder.write_optional(&FLEET_DISCONNECTED, counts.map(|counts| counts.disconnected));
    encoder.write_optional(&FLEET_WITH_WARNINGS, counts.map(|counts| counts.with_warnings));
}

fn encode_fleet(encoder: &mut MetricsEncoder, fleet: Option<&FleetView>) {
    encoder.write_optional(&FLEET_FOLLOWERS, fleet.map(|fleet| fleet.followers));
    encoder.write_optional(&FLEET_RELAYS, fleet.map(|fleet| fleet.relays));
    encoder.write_optional(&FLEET_DEPTH_MAX, fleet.map(|fleet| u64::from(fleet.depth_max)));
    encoder.write_series(&FLEET_FRESHER_THAN, fleet.into_iter().flat_map(cumulative_staleness));
    let versions = fleet.into_iter().flat_map(|fleet| &fleet.versions);
    encoder.write_series(&FLEET_BY_VERSION, versions.map(|(version, count)| ([version], *count)));
    let staleness_max_ms = fleet.and_then(|fleet| fleet.stalest.as_ref()?.staleness_ms);
    encoder.write_optional(&FLEET_STALENESS_MAX, staleness_max_ms.map(seconds));
}

/// Returns the number of followers whose staleness is at most each bound.
fn cumulative_staleness(fleet: &FleetView) -> impl Iterator<Item = ([String; 1], u64)> {
    let mut total = 0_u64;
    let bounded = fleet.staleness.iter().filter_map(move |bucket| {
        total = total.saturating_add(bucket.followers);
        Some(([seconds(bucket.up_to_ms?).to_string()], total))
    });
    bounded.chain([(["+Inf".to_owned()], fleet.followers)])
}

fn encode_slots(encoder: &mut MetricsEncoder, slots: &SlotsView) {
    encoder.write_value(&FOLLOWER_SLOTS, slots.max);
    encoder.write_value(&FOLLOWER_SLOTS_USED, slots.used);
    encoder.write_value(&FOLLOWER_BYTES_SENT, slots.bytes_sent);
    encoder.write_value(&FOLLOWER_ENTRIES_SENT, slots.entries_sent);
    encoder.write_value(&FOLLOWER_REDIRECTS, slots.redirects);
    let mut refusals = BTreeMap::from(REFUSAL_REASONS.map(|reason| ([reason], 0)));
    refusals.extend(slots.refusals.iter().map(|(reason, count)| ([reason.as_str()], *count)));
    encoder.write_series(&FOLLOWER_REFUSALS, refusals);
}

fn encode_upstream(encoder: &mut MetricsEncoder, follower: Option<&FollowerView>) {
    encoder.write_optional(&UPSTREAM_CONNECTED, follower.map(|follower| follower.disconnected_ms.is_none()));
    encoder.write_optional(&UPSTREAM_DEPTH, follower.and_then(|follower| follower.depth).map(u64::from));
    encoder.write_optional(&STALENESS, follower.and_then(|follower| follower.staleness_ms).map(seconds));
    encoder.write_series(&UPSTREAM_BLOCKED, follower.into_iter().flat_map(blocked_by_reason));
    encoder.write_optional(&UPSTREAM_BYTES_RECEIVED, follower.map(|follower| follower.bytes_received));
    encoder.write_optional(&UPSTREAM_ENTRIES_RECEIVED, follower.map(|follower| follower.entries_received));
    encoder.write_optional(&UPSTREAM_CONNECTIONS, follower.map(|follower| follower.connections));
}

fn blocked_by_reason(follower: &FollowerView) -> BTreeMap<[&str; 1], bool> {
    let reasons = REFUSAL_REASONS.into_iter().chain(LOCAL_FAILURE_REASONS);
    let mut series: BTreeMap<_, _> = reasons.map(|reason| ([reason], false)).collect();
    if follower.blocked {
        series.extend(follower.failures.iter().map(|failure| ([failure.reason.as_str()], true)));
        // No attempt has ended yet, so no upstream has responded.
        if follower.failures.is_empty() {
            series.insert(["unreachable"], true);
        }
    }
    series
}
