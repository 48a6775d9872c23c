//! The overview's member table, and its sync matrix, which shows when each pair of members was last verified
//! to be in sync.
//!
//! In the JSON API's field names, `last_identical` is the time of that verification, and `holds_until` is the
//! time up to which a member has every member's writes.
//!
//! The CSS classes are `same` (green, healthy), `differs` (amber, degraded) and `away` (red, unavailable).

use std::cmp::Ordering;
use std::collections::BTreeMap;

use api::{Liveness, Repairs};
use maud::{Html, html};
use model::NodeId;
use service::{ClusterView, MemberView, PairView, UnixMillis, find_node};

use super::format::{duration, format_count, pluralize, time_ago};
use super::summary::is_unreachable;

/// The maximum number of rows in the member table. In a larger cluster, unhealthy members are listed first.
const MEMBER_ROWS_MAX: usize = 40;
/// The largest cluster whose sync matrix is a table. Larger clusters get a heatmap.
const MATRIX_TABLE_MEMBERS_MAX: usize = 10;
/// A pair counts as in sync if its last verification is no older than
/// `IN_SYNC_BASE_MS + IN_SYNC_PER_MEMBER_MS * member count`.
const IN_SYNC_BASE_MS: u64 = 60_000;
const IN_SYNC_PER_MEMBER_MS: u64 = 10_000;
/// The number of pairs that are listed next to the heatmap.
const STALEST_PAIRS_MAX: usize = 8;

/// Renders the table of the members whose names contain `member_filter`.
pub(super) fn render_members(
    view: &ClusterView,
    catching_up: &[NodeId],
    repairs: &Repairs,
    member_filter: &str,
) -> Html {
    let mut matching: Vec<&MemberView> = view
        .members
        .iter()
        .filter(|member| member_filter.is_empty() || member.name.contains(member_filter))
        .collect();
    let is_large_cluster = view.members.len() > MEMBER_ROWS_MAX;
    if is_large_cluster {
        // Unreachable members come first, then those that are suspect or catching up. Within each group, the member
        // that lags most is first.
        matching.sort_by_key(|member| {
            let is_healthy = member.liveness == Liveness::Alive && !catching_up.contains(&member.id);
            (!is_unreachable(member), is_healthy, member.holds_until)
        });
    }
    let reachable_count = view.members.iter().filter(|member| !is_unreachable(member)).count();
    html! {
        section #members {
            h2 { "Members" }
            @if is_large_cluster {
                p { (format_count(reachable_count as u64)) " of " (format_count(view.members.len() as u64)) " are reachable. Unhealthy members are listed first." }
            }
            @if is_large_cluster || !member_filter.is_empty() {
                form role="search" {
                    label for="member" { "Find a member" }
                    input #member name="member" value=(member_filter) autocomplete="off";
                    button { "Find" }
                }
            }
            @if matching.is_empty() { p { "No member matches this search." } }
            div.scrolls {
                table {
                    thead { tr { th { "name" } th { "state" } th { "has all writes up to" } th { "last in sync with " (view.node.name) } } }
                    tbody { @for member in matching.iter().take(MEMBER_ROWS_MAX) { (render_member_row(member, view, catching_up, repairs)) } }
                }
            }
            @if matching.len() > MEMBER_ROWS_MAX {
                p.quiet { (pluralize((matching.len() - MEMBER_ROWS_MAX) as u64, "more member is", "more members are")) " not shown." }
            }
        }
    }
}

/// Describes a member's part in its running session with this node, by the direction of most entries.
fn describe_role(member: &MemberView, view: &ClusterView, repairs: &Repairs) -> Option<String> {
    let session =
        repairs.repairs.iter().find(|session| session.peer_id == member.id && session.outcome.is_none())?;
    Some(match session.sent.cmp(&session.received) {
        Ordering::Greater => "being repaired".to_owned(),
        Ordering::Less => format!("repairing {}", view.node.name),
        Ordering::Equal => "being compared".to_owned(),
    })
}

fn render_member_row(
    member: &MemberView,
    view: &ClusterView,
    catching_up: &[NodeId],
    repairs: &Repairs,
) -> Html {
    let now_ms = repairs.now_ms;
    let is_local = member.id == view.node.id;
    let (class, state) = match member.liveness {
        Liveness::Alive if catching_up.contains(&member.id) => ("differs", "catching up"),
        Liveness::Alive if is_local && view.node.ready != Some(true) => ("away", "not ready"),
        Liveness::Alive => ("same", "alive"),
        Liveness::Suspect => ("differs", "suspect"),
        Liveness::Down => ("away", "unreachable"),
        Liveness::Left | Liveness::Unknown => ("away", "has left"),
    };
    html! {
        tr aria-current=[is_local.then_some("true")] {
            th scope="row" {
                @if is_local { (member.name) }
                @else if let Some(http) = &member.http { a href={ (api::member_url(http)) "/" } { (member.name) } }
                @else { (member.name) }
                @if let Some(zone) = &member.zone { " " small { "zone " (zone) } }
            }
            td {
                span.state.(class) { (state) }
                @if member.leaving { " " small { "leaving" } }
                @if let Some(role) = describe_role(member, view, repairs) { " " small { (role) } }
                @if let Some(refusal_reason) = &member.refused { " " small { (refusal_reason) } }
                @if member.clock_ahead_ms > 0 { " " small { "clock is " (duration(member.clock_ahead_ms)) " ahead" } }
            }
            td { @if let Some(time) = member.holds_until { (time_ago(time.0, now_ms)) } @else { "unknown" } }
            td {
                @if is_local { span.quiet { "this node" } }
                @else if let Some(time) = member.last_identical { (time_ago(time.0, now_ms)) }
                @else { "never" }
            }
        }
    }
}

/// Renders a drop-down list of the peers, or a text input in a large cluster.
pub(super) fn render_peer_picker(view: &ClusterView, selected_peer: &str) -> Html {
    let peers = view.members.iter().filter(|member| member.id != view.node.id);
    let selected_id =
        find_node(&view.members, selected_peer, |member| (member.id, &member.name)).map(|member| member.id);
    html! {
        @if view.members.len() > MEMBER_ROWS_MAX { input #peer name="peer" value=(selected_peer) autocomplete="off"; }
        @else {
            select #peer name="peer" {
                @for member in peers { option selected[Some(member.id) == selected_id] { (member.name) } }
            }
        }
    }
}

/// Returns the CSS class for a pair of members that was last verified in sync at `verified_at`.
fn pair_css_class(
    pair: [&MemberView; 2],
    verified_at: Option<UnixMillis>,
    member_count: usize,
    now_ms: u64,
) -> &'static str {
    let max_age_ms = IN_SYNC_BASE_MS + IN_SYNC_PER_MEMBER_MS * member_count as u64;
    match verified_at {
        _ if pair.into_iter().any(is_unreachable) => "away",
        Some(verified_at) if verified_at.age_ms(now_ms) <= max_age_ms => "same",
        Some(_) => "differs",
        None => "away",
    }
}

/// Renders the time at which each pair of members was last verified in sync.
pub(super) fn render_sync_matrix(view: &ClusterView, pairs: &[PairView], now_ms: u64) -> Html {
    if view.members.len() < 3 || pairs.is_empty() {
        return html! {};
    }
    html! {
        section #agreement {
            h2 { "Last verified in sync, by pair" }
            @if view.members.len() <= MATRIX_TABLE_MEMBERS_MAX { (render_matrix_table(view, pairs, now_ms)) } @else { (render_heatmap(view, pairs, now_ms)) }
        }
    }
}

/// The last verification time of each pair, keyed by member names, which are unique.
type PairSyncTimes<'a> = BTreeMap<[&'a str; 2], Option<UnixMillis>>;

fn pair_sync_times(pairs: &[PairView]) -> PairSyncTimes<'_> {
    let both_orders = pairs.iter().flat_map(|pair| {
        let [first, second] = pair.names.each_ref().map(String::as_str);
        [([first, second], pair.last_identical), ([second, first], pair.last_identical)]
    });
    both_orders.collect()
}

fn render_matrix_table(view: &ClusterView, pairs: &[PairView], now_ms: u64) -> Html {
    let sync_times = pair_sync_times(pairs);
    html! {
        div.scrolls {
            table.matrix {
                thead { tr { td {} @for member in &view.members { th scope="col" { (member.name) } } } }
                tbody {
                    @for first in &view.members {
                        tr {
                            th scope="row" { (first.name) }
                            @for second in &view.members {
                                @if first.id == second.id { td.self { "\u{2013}" } }
                                @else { (render_matrix_cell([first, second], &sync_times, now_ms)) }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn render_matrix_cell(pair: [&MemberView; 2], sync_times: &PairSyncTimes<'_>, now_ms: u64) -> Html {
    let verified_at = sync_times.get(&pair.map(|member| member.name.as_str())).copied().flatten();
    // Pass `MATRIX_TABLE_MEMBERS_MAX` as the member count, so that all tables use the same in-sync threshold.
    html! {
        td.(pair_css_class(pair, verified_at, MATRIX_TABLE_MEMBERS_MAX, now_ms)) {
            @if let Some(verified_at) = verified_at { (duration(verified_at.age_ms(now_ms))) } @else { "never" }
        }
    }
}

/// Renders the sync matrix as a heatmap, with a list of the pairs that were verified least recently.
fn render_heatmap(view: &ClusterView, pairs: &[PairView], now_ms: u64) -> Html {
    let (sync_times, member_count) = (pair_sync_times(pairs), view.members.len());
    // Builds an SVG path with one square for each pair that has this CSS class.
    let squares_path = |css_class: &str| {
        let mut path = String::new();
        for (row, first) in view.members.iter().enumerate() {
            for (column, second) in view.members.iter().enumerate().take(row) {
                let verified_at =
                    sync_times.get(&[first.name.as_str(), second.name.as_str()]).copied().flatten();
                if pair_css_class([first, second], verified_at, member_count, now_ms) == css_class {
                    path.push_str(&format!("M{column} {row}h.9v.9h-.9z"));
                }
            }
        }
        path
    };
    let mut stalest: Vec<&PairView> = pairs.iter().collect();
    stalest.sort_by_key(|pair| pair.last_identical);
    html! {
        div.map {
            svg viewBox={ "0 1 " (member_count) " " (member_count - 1) } role="img" aria-label="one square for each pair of members, sorted by name" {
                @for class in ["same", "differs", "away"] { path class=(class) d=(squares_path(class)) {} }
            }
            div {
                p { "Each square is a pair of members. These pairs were verified least recently:" }
                ul { @for pair in stalest.iter().take(STALEST_PAIRS_MAX) {
                    li { (pair.names.join(" and ")) ": " @if let Some(verified_at) = pair.last_identical { (time_ago(verified_at.0, now_ms)) } @else { "never" } }
                } }
            }
        }
    }
}
