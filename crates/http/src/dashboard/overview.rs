//! The dashboard's home page. This module assembles the page, and renders the sections on repairs, on garbage
//! collection (`forgetting` in the JSON API) and on the node itself.
//!
//! Three CSS classes color the page: `same` (green, in sync), `differs` (amber, not in sync) and `away` (red,
//! unavailable or failed).

use api::{
    Brake, FollowersView, RepairMethod, RepairOutcome, RepairSession, Repairs, RosterCounts, WaitsWhy,
};
use maud::{Html, html};
use service::{ClusterView, GcBlockerView, PairView, SampleView};

use super::charts::{render_rates, render_timeline};
use super::conflicts;
use super::followers::{render_fleet, render_upstream, summarize_follower};
use super::format::{duration, format_bytes, format_count, pluralize, time_ago, utc_time};
use super::members::{render_members, render_sync_matrix};
use super::summary::{
    add_absent_followers, describe_running_repair, largest_running_repair, summarize_status,
};

/// The number of characters of a root hash that are displayed, which is enough to compare by eye.
const ROOT_CHARS: usize = 12;
/// The number of finished repairs that are displayed.
const FINISHED_REPAIRS_MAX: usize = 5;

/// The data from which the overview is rendered.
pub(super) struct OverviewData {
    pub cluster: ClusterView,
    /// When each pair of members was last verified in sync.
    pub pairs: Vec<PairView>,
    pub repairs: Repairs,
    pub followers: FollowersView,
    pub roster: RosterCounts,
    pub conflict_count: u64,
    pub history: Vec<SampleView>,
    /// If an operator has isolated this node on purpose (a *drill*), the time at which the isolation ends, in
    /// Unix milliseconds.
    pub isolated_until_ms: Option<u64>,
}

/// Renders the main content of the overview, which is also the payload of each live update.
pub(super) fn render_overview(data: &OverviewData, member_filter: &str) -> Html {
    let (view, now_ms) = (&data.cluster, data.repairs.now_ms);
    if let Some(follower) = &data.followers.follower {
        let summary = summarize_follower(&view.node, follower);
        return html! {
            section #verdict class=(summary.severity.css_class()) {
                h1 { (summary.title) }
                @for sentence in &summary.detail { p { (sentence) } }
                (conflicts::render_note(data.conflict_count))
            }
            (render_upstream(follower))
            (render_node(view, now_ms))
            (render_fleet(&data.followers, data.roster))
        };
    }
    let catching_up = view.members_catching_up();
    let mut summary = summarize_status(view, &catching_up, &data.repairs);
    // The timeline has no samples of the followers.
    let members_severity = summary.severity;
    add_absent_followers(&mut summary, data.roster);
    html! {
        section #verdict class=(summary.severity.css_class()) {
            h1 { (summary.title) }
            @for sentence in &summary.detail { p { (sentence) } }
            @if let Some(session) = largest_running_repair(&data.repairs) { (render_progress(session)) }
            @if let Some(until) = data.isolated_until_ms {
                p { strong { "A partition drill is isolating " (view.node.name) " from the other members until " (utc_time(until, now_ms)) "." } }
            }
            (conflicts::render_note(data.conflict_count))
            (render_timeline(&data.history, members_severity, now_ms))
        }
        @if !view.members.is_empty() {
            (render_members(view, &catching_up, &data.repairs, member_filter))
            (render_sync_matrix(view, &data.pairs, now_ms))
        }
        (render_fleet(&data.followers, data.roster))
        (render_repairs(&data.repairs))
        (render_rates(&data.history))
        (render_gc(view, now_ms))
        (render_node(view, now_ms))
    }
}

fn render_repairs(view: &Repairs) -> Html {
    let (running, finished): (Vec<&RepairSession>, Vec<&RepairSession>) =
        view.repairs.iter().partition(|session| session.outcome.is_none());
    html! {
        section #repairs {
            h2 { "Repairs" }
            @for session in &running {
                div.running {
                    p { (describe_running_repair(session)) }
                    (render_progress(session))
                }
            }
            @if running.is_empty() {
                // A check is an anti-entropy session that found equal Merkle roots.
                p.quiet { "No repair is running. Since this node started, " (pluralize(view.checks, "check", "checks")) " found no differences." }
            }
            // The governor throttles repair traffic, and `brake` is its reason for doing so.
            @if let Some(governor) = view.governor.as_ref().filter(|governor| governor.brake != Brake::None) {
                p { "Throttled to " (governor.limit_bytes_per_second.map_or_else(String::new, format_bytes)) " per second: " (governor.reason) "." }
            }
            @if !finished.is_empty() {
                div.scrolls {
                    table {
                        thead { tr { th { "peer" } th { "started" } th { "outcome" } th.number { "keys" } th.number { "bytes" } th { "method" } } }
                        tbody { @for session in finished.iter().take(FINISHED_REPAIRS_MAX) { (render_finished_repair(session, view.now_ms)) } }
                    }
                }
            }
        }
    }
}

fn render_progress(session: &RepairSession) -> Html {
    html! {
        // `estimate` is the estimated number of differing keys.
        @if session.estimate > 0 {
            progress aria-label="keys exchanged" max=(session.estimate) value=((session.sent + session.received).min(session.estimate)) {}
        }
    }
}

fn render_finished_repair(session: &RepairSession, now_ms: u64) -> Html {
    let (class, outcome) = match session.outcome {
        Some(RepairOutcome::Identical) => ("same", "in sync"),
        // The session reached its transfer limit, and another one continues the repair.
        Some(RepairOutcome::More) => ("differs", "continued"),
        Some(RepairOutcome::Busy) => ("quiet", "busy"),
        Some(RepairOutcome::Aborted | RepairOutcome::Failed | RepairOutcome::Unknown) => ("away", "failed"),
        None => ("differs", "running"),
    };
    html! {
        tr {
            th scope="row" { (session.peer) }
            td { (time_ago(session.started_ms, now_ms)) }
            td { span.state.(class) { (outcome) } @if let Some(reason) = &session.failure { " " small { (reason) } } }
            td.number { (format_count(session.sent + session.received)) }
            td.number { (format_bytes(session.bytes_total())) }
            td { (session.method.map_or("\u{2013}", RepairMethod::name)) }
        }
    }
}

/// Renders the details of the node that serves the page.
fn render_node(view: &ClusterView, now_ms: u64) -> Html {
    let node = &view.node;
    html! {
        section #node {
            h2 { "This node" }
            dl {
                div { dt { "keys" } dd { a href="/dashboard/keys" { (format_count(view.keys)) } } }
                div { dt { "root hash" } dd { code { (view.root.get(..ROOT_CHARS).unwrap_or(&view.root)) } } }
                div { dt { "uptime" } dd { (duration(node.uptime_ms)) } }
                div { dt { "version" } dd { (node.version) } }
                @if let Some(age) = view.scrub.as_ref().and_then(|scrub| scrub.oldest_unverified_age_ms) {
                    div { dt { "all data scrubbed in the last" } dd { (duration(age)) } }
                }
                // The quarantine file holds values that the node removed from its store, so that an operator
                // can recover them.
                @if view.quarantine_bytes > 0 {
                    div { dt { "in quarantine" } dd { (format_bytes(view.quarantine_bytes)) ": " code { "mangrove quarantine" } } }
                }
            }
            @if view.disk_nearly_full {
                p.note.away {
                    "The disk is nearly full."
                    // A follower has no list of members, and forwards writes whatever its free space is.
                    @if !view.members.is_empty() { " This node rejects new values, and accepts only deletes and repairs." }
                }
            }
            // `damage` describes records that the disk has lost, and `healed` means that they were recovered.
            @if let Some(damage) = &view.damage {
                p.note.(if damage.healed { "differs" } else { "away" }) {
                    "Records were lost" @if let Some(time) = damage.found_at { ", " (time_ago(time.0, now_ms)) } ": " (damage.what) ". "
                    @if damage.healed { "They were restored from the other members." }
                    @else { "No other member has restored them yet." }
                }
            }
        }
    }
}

/// The largest normal lag of the watermark. If the lag is larger, the page names the member that holds the
/// watermark back.
///
/// The *watermark* is the time up to which every member has every write. Tombstones up to that time are
/// garbage-collected.
const WATERMARK_LAG_WARNING_MS: u64 = 120_000;

fn render_gc(view: &ClusterView, now_ms: u64) -> Html {
    let gc = &view.forgetting;
    // `waiting` counts the tombstones that are still stored.
    let backlog = gc.waiting;
    // `is_idle` means that there are no tombstones to collect, so a lagging watermark is not a problem.
    let blocker = gc
        .waits_for
        .as_ref()
        .filter(|_| !gc.is_idle() && gc.watermark_lag_ms.is_none_or(|lag| lag > WATERMARK_LAG_WARNING_MS));
    html! {
        section #deletes {
            h2 { "Deletes" }
            // Despite its name, `purged` counts the tombstones that were garbage-collected but are still on
            // disk.
            @if backlog.tombstones == 0 && backlog.purged == 0 {
                p.quiet { "No tombstones are waiting for garbage collection." }
            } @else {
                p {
                    (pluralize(backlog.tombstones, "tombstone is", "tombstones are")) " kept until every member is known to have "
                    (if backlog.tombstones == 1 { "it" } else { "them" }) " (" (format_bytes(backlog.tombstone_bytes)) ")"
                    @if backlog.purged > 0 {
                        "; " (pluralize(backlog.purged, "more tombstone", "more tombstones")) " will be purged from disk after the grace period ("
                        (format_bytes(backlog.purged_bytes)) ")"
                    }
                    "."
                }
            }
            @if !gc.on {
                p { "Garbage collection is disabled on this node (" code { "--forget-deletes off" } "), so all members keep their tombstones indefinitely." }
            } @else if let Some(blocker) = blocker {
                (render_gc_blocker(blocker, now_ms))
            }
            @if let Some(watermark) = gc.watermark.filter(|_| gc.on) {
                p.quiet { "Tombstones created up to " (time_ago(watermark.0, now_ms)) " have been garbage-collected." }
            }
        }
    }
}

fn render_gc_blocker(blocker: &GcBlockerView, now_ms: u64) -> Html {
    let name = &blocker.name;
    html! {
        p.note.differs {
            "Garbage collection is waiting for " strong { (name) }
            @if let Some(since) = blocker.since {
                ", whose last known progress dates from " (time_ago(since.0, now_ms))
            }
            ": "
            // `WaitsWhy` is the reason why garbage collection is waiting for the member.
            @match blocker.why {
                Some(WaitsWhy::Down) => {
                    "it is unreachable. If it will never return, run " code { "mangrove evict " (name) } "."
                }
                Some(WaitsWhy::Wire) => { "it uses an incompatible wire version. Run the same version on all members." }
                Some(WaitsWhy::Behind) => { "it may lack data and must catch up first." }
                Some(WaitsWhy::Silent) => { "it is reachable, but has not yet reported which writes it has." }
                Some(WaitsWhy::Started) => { "it has restarted and must first sync with another member." }
                Some(WaitsWhy::Slow) => { "its last report is old. Check its clock." }
                Some(WaitsWhy::Apart | WaitsWhy::Unknown) | None => { "it is not yet known to have another member's recent writes." }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use api::Liveness;
    use model::NodeId;
    use service::{MemberView, UnixMillis};

    use super::*;
    use crate::dashboard::fixtures::{NOW, cluster_view, member, repairs_view, running_session};

    fn overview_with(repairs: Repairs, followers: FollowersView, roster: RosterCounts) -> String {
        let data = OverviewData {
            cluster: cluster_view(
                (1..=3).map(|id| member(id, Liveness::Alive, 1_000)).collect(),
                1_000,
                false,
            ),
            pairs: Vec::new(),
            repairs,
            followers,
            roster,
            conflict_count: 0,
            history: Vec::new(),
            isolated_until_ms: None,
        };
        render_overview(&data, "").into_string()
    }

    #[test]
    fn source_of_a_repair_is_not_called_repaired() {
        let fetching = RepairSession { sent: 0, received: 2_500, ..running_session() };
        let page =
            overview_with(repairs_view(Some(fetching)), FollowersView::default(), RosterCounts::default());
        assert!(page.contains("repairing n1") && !page.contains("being repaired"), "{page}");
        assert!(page.find("<progress").unwrap() < page.find("id=\"members\"").unwrap(), "{page}");
    }

    #[test]
    fn followers_that_have_moved_do_not_count_as_connected_twice() {
        let mut followers = FollowersView::default();
        followers.fleet.followers = 21;
        let roster = RosterCounts { connected: 16, disconnected: 4, unnamed: 5, ..RosterCounts::default() };
        let page = overview_with(repairs_view(None), followers, roster);
        assert!(page.contains("<dt>connected and named</dt><dd>16</dd>"), "{page}");
    }

    #[test]
    fn headline_is_green_only_while_all_running_followers_are_connected() {
        let none = RosterCounts::default();
        for (roster, headline) in [
            (RosterCounts { connected: 3, stopped: 1, ..none }, r#""same"><h1>All 3 members hold"#),
            (RosterCounts { missing: 1, disconnected: 2, ..none }, r#""differs"><h1>1 follower is missing."#),
            (RosterCounts { disconnected: 2, ..none }, r#""differs"><h1>2 followers are disconnected."#),
        ] {
            let page = overview_with(repairs_view(None), FollowersView::default(), roster);
            assert!(page.contains(headline) && page.contains("All 3 members hold the same data."), "{page}");
        }
    }

    /// The page size determines the load time, which matters most in a large, unhealthy cluster.
    #[test]
    fn large_cluster_page_is_small_and_shows_unhealthy_members() {
        for member_count in [3, 10, 50, 1_000] {
            let liveness = |id| if id == member_count / 2 + 1 { Liveness::Down } else { Liveness::Alive };
            let members: Vec<MemberView> =
                (1..=member_count).map(|id| member(id, liveness(id), 9_000 + id)).collect();
            let pairs = if member_count <= 50 {
                let pair = |first: u64, second: u64| PairView {
                    ids: [NodeId(first).to_string(), NodeId(second).to_string()],
                    names: [format!("n{first}"), format!("n{second}")],
                    last_identical: Some(UnixMillis(NOW - first * second * 1_000)),
                };
                (1..=member_count)
                    .flat_map(|first| (first + 1..=member_count).map(move |second| pair(first, second)))
                    .collect()
            } else {
                Vec::new()
            };
            let sample = |index: u64| SampleView {
                at_ms: NOW - (360 - index) * 10_000,
                requests_per_second: index * 7_919 % 1_000,
                repair_bytes_per_second: index * 104_729 % 10_000_000,
                unreachable_count: usize::from(index.is_multiple_of(2)),
                ..SampleView::default()
            };
            let history = (0..360).map(sample).collect();
            let data = OverviewData {
                cluster: cluster_view(members, 90_000, true),
                pairs,
                repairs: repairs_view(Some(running_session())),
                followers: FollowersView::default(),
                roster: RosterCounts::default(),
                conflict_count: 0,
                history,
                isolated_until_ms: None,
            };
            let page = render_overview(&data, "").into_string();
            assert!(page.len() < 100_000, "{member_count} members: {} bytes", page.len());
            assert!(page.contains(">unreachable<"), "{member_count} members");
            assert!(
                render_overview(&data, &format!("n{member_count}"))
                    .into_string()
                    .contains(&format!(">n{member_count}<"))
            );
        }
    }
}
