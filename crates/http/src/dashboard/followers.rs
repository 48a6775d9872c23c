//! The overview's sections on followers: the fleet below a node, and a follower's own upstream.
//!
//! Followers report their own names and versions, so that text is untrusted. It is escaped like all content,
//! and `bdi` keeps it from changing the direction of the surrounding text.

use api::{FleetView, FollowerView, FollowersView, RosterCounts, SlotsView};
use maud::{Html, html};
use service::{NodeView, to_sentence};

use super::format::{duration, duration_rounded_up, format_bytes, format_count, pluralize};
use super::summary::{Severity, StatusSummary};

/// The staleness above which a connected follower is reported as lagging. At this staleness, the follower
/// also starts to search for a better upstream.
const STALENESS_WARNING_MS: u64 = 30_000;

/// Returns the headline of a follower's overview.
pub(super) fn summarize_follower(node: &NodeView, follower: &FollowerView) -> StatusSummary {
    let is_fresh = follower.staleness_ms.is_some_and(|staleness| staleness <= STALENESS_WARNING_MS);
    let (severity, state) = match follower.disconnected_ms {
        _ if node.ready != Some(true) => (Severity::Unavailable, "is not serving clients".to_owned()),
        Some(elapsed_ms) => {
            let severity = if follower.blocked { Severity::Unavailable } else { Severity::Diverged };
            (severity, format!("has had no upstream for {}", duration(elapsed_ms)))
        }
        None if is_fresh => (Severity::InSync, "is following the cluster".to_owned()),
        None => (Severity::Diverged, "is catching up with the cluster".to_owned()),
    };
    let mut detail: Vec<String> = node.reason.iter().map(|reason| to_sentence(reason)).collect();
    detail.push(match follower.staleness_ms {
        Some(staleness_ms) => format!(
            "This follower has every write that a majority of the members had {} ago.",
            format_staleness(staleness_ms)
        ),
        None => {
            "This follower has not synced since it started, so the age of its data is unknown.".to_owned()
        }
    });
    if follower.resetting {
        detail.push("It is copying all data again after a reset.".to_owned());
    }
    detail.extend(node.warnings.iter().map(|warning| warning.detail.clone()));
    StatusSummary { severity, title: format!("{} {state}.", node.name), detail }
}

/// Like `duration`, but rounded up, because staleness is an upper bound. Short times have tenths of a second.
fn format_staleness(millis: u64) -> String {
    match millis.div_ceil(100) {
        tenths @ ..100 if !tenths.is_multiple_of(10) => format!("{}.{} s", tenths / 10, tenths % 10),
        _ => duration_rounded_up(millis),
    }
}

fn format_optional_staleness(millis: Option<u64>) -> String {
    millis.map_or_else(|| "unknown".to_owned(), format_staleness)
}

/// Renders a follower's connection, and the reasons why it could not use other upstreams.
pub(super) fn render_upstream(follower: &FollowerView) -> Html {
    html! {
        section #upstream {
            h2 { "Upstream" }
            dl {
                div { dt { "replicates from" } dd { bdi { (follower.upstream.as_deref().unwrap_or("no node")) } } }
                @if let Some(member) = &follower.member { div { dt { "member" } dd { bdi { (member) } } } }
                @if let Some(depth) = follower.depth { div { dt { "depth" } dd { (pluralize(depth.into(), "hop", "hops")) } } }
                div { dt { "staleness" } dd { (format_optional_staleness(follower.staleness_ms)) } }
                div { dt { "received" } dd { (pluralize(follower.entries_received, "entry", "entries")) ", " (format_bytes(follower.bytes_received)) } }
                div { dt { "connections" } dd { (format_count(follower.connections)) } }
                div { dt { "seeds" } dd { (follower.seeds.join(", ")) } }
            }
            @if !follower.failures.is_empty() {
                div.scrolls {
                    table {
                        caption { "Recent failures, newest first" }
                        thead { tr { th { "upstream" } th { "reason" } } }
                        tbody {
                            @for failure in follower.failures.iter().rev() {
                                tr {
                                    th scope="row" { bdi { (failure.url) } }
                                    td { span.state.away { (failure.reason) } " " small { bdi { (failure.detail) } } }
                                }
                            }
                        }
                    }
                }
            }
        }
    }
}

/// Renders the fleet and this node's slots. Renders nothing if there are neither followers nor slots.
pub(super) fn render_fleet(view: &FollowersView, roster: RosterCounts) -> Html {
    let FollowersView { fleet, slots, follower, .. } = view;
    html! {
        @if fleet.followers > 0 || slots.max > 0 || roster != RosterCounts::default() {
            section #fleet {
                h2 { (if follower.is_some() { "Followers below this relay" } else { "Followers" }) }
                (super::roster::render_notes(roster))
                @if fleet.followers == 0 {
                    p.quiet { "No follower is connected." }
                } @else {
                    (render_counts(fleet, roster))
                    div.charts { (render_staleness(fleet)) (render_versions(fleet)) }
                }
                (render_slots(slots))
            }
        }
    }
}

/// The fleet's total counts a follower twice for a few seconds after it has moved, so the roster takes precedence.
fn render_counts(fleet: &FleetView, roster: RosterCounts) -> Html {
    html! {
        dl {
            div { dt { "connected" @if roster.unnamed > 0 { " and named" } } dd { (format_count(fleet.followers.saturating_sub(roster.unnamed))) } }
            @if roster.unnamed > 0 { div { dt { "unnamed, or just moved" } dd { (format_count(roster.unnamed)) } } }
            div { dt { "relays" } dd { (format_count(fleet.relays)) } }
            div { dt { "greatest depth" } dd { (pluralize(fleet.depth_max.into(), "hop", "hops")) } }
            @if let Some(stalest) = &fleet.stalest {
                div { dt { "stalest connected" } dd { bdi { (stalest.name) } " (" (format_optional_staleness(stalest.staleness_ms)) ")" } }
            }
        }
    }
}

fn render_staleness(fleet: &FleetView) -> Html {
    let rows = fleet.staleness.iter().map(|bucket| {
        let label = bucket.up_to_ms.map(|bound| format!("up to {}", format_staleness(bound)));
        (label.unwrap_or_else(|| "more, or unknown".to_owned()), bucket.followers)
    });
    render_histogram("staleness", rows, fleet.followers)
}

fn render_versions(fleet: &FleetView) -> Html {
    // The view lists only the most common versions.
    let unlisted = fleet.versions.values().fold(fleet.followers, |rest, count| rest.saturating_sub(*count));
    let listed = fleet.versions.iter().map(|(version, count)| (version.clone(), *count));
    let rows = listed.chain((unlisted > 0).then(|| ("other".to_owned(), unlisted)));
    render_histogram("version", rows, fleet.followers)
}

fn render_histogram(heading: &str, rows: impl Iterator<Item = (String, u64)>, total: u64) -> Html {
    html! {
        div {
            table.histogram {
                thead { tr { th { (heading) } th.number { "followers" } td {} } }
                tbody {
                    @for (label, count) in rows {
                        tr {
                            th scope="row" { bdi { (label) } }
                            td.number { (format_count(count)) }
                            td { progress aria-hidden="true" max=(total) value=(count) {} }
                        }
                    }
                }
            }
        }
    }
}

fn render_slots(slots: &SlotsView) -> Html {
    let refusals = slots.refusals.iter().filter(|(_, count)| **count > 0);
    let refusals: Vec<String> =
        refusals.map(|(reason, count)| format!("{reason}: {}", format_count(*count))).collect();
    html! {
        @if slots.max == 0 {
            p.quiet { "This node accepts no followers itself." }
        } @else {
            dl {
                div { dt { "slots in use on this node" } dd { (format_count(slots.used)) " of " (format_count(slots.max)) } }
                div { dt { "sent" } dd { (pluralize(slots.entries_sent, "entry", "entries")) ", " (format_bytes(slots.bytes_sent)) } }
                div { dt { "redirects" } dd { (format_count(slots.redirects)) } }
                @if !refusals.is_empty() { div { dt { "refusals" } dd { (refusals.join(", ")) } } }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dashboard::fixtures::cluster_view;

    #[test]
    fn follower_summary_reports_connection_and_staleness() {
        let ready = cluster_view(Vec::new(), 0, false).node;
        let reason = Some("this follower has not completed its initial sync".to_owned());
        let not_ready = NodeView { ready: Some(false), reason, ..ready.clone() };
        let follower = |staleness_ms, disconnected_ms| FollowerView {
            staleness_ms,
            disconnected_ms,
            ..FollowerView::default()
        };
        let summaries = [
            (&ready, follower(Some(2_410), None)),
            (&ready, follower(Some(45_000), None)),
            (&ready, FollowerView { resetting: true, ..follower(None, None) }),
            (&ready, follower(Some(9_000), Some(6_000))),
            (&ready, FollowerView { blocked: true, ..follower(Some(7_200_000), Some(7_200_000)) }),
            (&not_ready, follower(None, Some(1_000))),
        ]
        .map(|(node, follower)| {
            let StatusSummary { severity, title, detail } = summarize_follower(node, &follower);
            format!("{severity:?}: {title}\n{}", detail.join("\n"))
        });
        insta::assert_snapshot!(summaries.join("\n\n"));
    }
}
