//! The page that lists the followers by name. All text in a row comes from a follower, and is untrusted.

use api::{FollowerState, RosterCounts, RosterEntry, RosterFilter, RosterView};
use maud::{Html, html};

use super::format::{duration_rounded_up, format_count, percent_encode, pluralize};

pub(super) const FOLLOWERS_PER_PAGE: usize = 200;

/// Reduces a view of all matching followers to one page, with the missing ones first. `next` becomes the offset of the
/// next page.
pub(super) fn select_page(view: &mut RosterView, offset: usize, limit: usize) {
    view.followers.sort_by_key(|entry| match entry.state {
        FollowerState::Missing => 0,
        FollowerState::Disconnected => 1,
        FollowerState::Connected if !entry.warnings.is_empty() => 2,
        _ => 3,
    });
    let end = offset.saturating_add(limit);
    view.next = (end < view.followers.len()).then(|| end.to_string());
    view.followers = view.followers.drain(..).skip(offset).take(limit).collect();
}

pub(super) fn render_page(view: &RosterView, filter: &RosterFilter) -> Html {
    let query: String =
        filter.parameters().map(|(name, value)| format!("{name}={}&", percent_encode(value))).collect();
    html! {
        section #roster {
            h1 { "Followers" }
            (render_counts(view.counts))
            form role="search" {
                @for (name, label, value) in [("name", "Name", &filter.name), ("zone", "Zone", &filter.zone)] {
                    label.field { (label) input id=(name) name=(name) value=[value] autocomplete="off" spellcheck="false" maxlength="63"; }
                }
                label.field {
                    "State"
                    select #state name="state" {
                        option { "any" }
                        @for state in FollowerState::ALL { option selected[filter.state == Some(state)] { (state.name()) } }
                    }
                }
                button { "Search" }
            }
            @if view.followers.is_empty() {
                p.quiet { (if query.is_empty() { "No follower has reported to the members." } else { "No follower matches." }) }
            } @else {
                div.scrolls {
                    table {
                        thead { tr { th { "follower" } th { "state" } th { "upstream" } th { "last seen" } } }
                        tbody { @for entry in &view.followers { (render_row(entry)) } }
                    }
                }
            }
            @if let Some(next) = &view.next {
                p { a rel="next" href={ "/dashboard/followers?" (query) "start=" (percent_encode(next)) } { "Next page" } }
            }
        }
    }
}

fn render_counts(counts: RosterCounts) -> Html {
    let links = [
        ("connected", "state=connected", counts.connected),
        ("with warnings", "state=connected&warnings=true", counts.with_warnings),
        ("disconnected", "state=disconnected", counts.disconnected),
        ("missing", "state=missing", counts.missing),
        ("stopped", "state=stopped", counts.stopped),
    ];
    html! {
        dl {
            @for (label, query, count) in links {
                div { dt { (label) } dd { a href={ "/dashboard/followers?" (query) } { (format_count(count)) } } }
            }
            @if counts.unnamed > 0 { div { dt { "connected, but unnamed" } dd { (format_count(counts.unnamed)) } } }
        }
    }
}

fn render_row(entry: &RosterEntry) -> Html {
    let class = match entry.state {
        FollowerState::Connected if entry.warnings.is_empty() => "state",
        FollowerState::Missing => "state away",
        FollowerState::Stopped => "state quiet",
        _ => "state differs",
    };
    html! {
        tr {
            th scope="row" {
                (entry.name)
                small { (entry.version) @if entry.relay { ", relay" } @if let Some(zone) = &entry.zone { ", zone " (zone) } }
                @if let Some(scope) = &entry.scope { small { "holds only " bdi { (scope.join(", ")) } } }
            }
            td {
                span class=(class) { (entry.state.name()) }
                @if matches!(entry.state, FollowerState::Connected | FollowerState::Disconnected) {
                    small { "staleness " (entry.staleness_ms.map_or("unknown".to_owned(), |millis| format!("up to {}", duration_rounded_up(millis)))) }
                }
                @for warning in &entry.warnings { small { b { (warning.kind) ": " } bdi { (warning.detail) } } }
            }
            td { (entry.upstream.as_deref().unwrap_or("\u{2013}")) }
            td { time datetime=(entry.last_seen) { (entry.last_seen.get(..19).unwrap_or_default().replace('T', " ")) " UTC" } }
        }
    }
}

/// Renders the overview's notes on the followers that receive no writes.
pub(super) fn render_notes(counts: RosterCounts) -> Html {
    html! {
        @for (state, count) in [("missing", counts.missing), ("disconnected", counts.disconnected)] {
            @if count > 0 {
                p.note.differs {
                    a href={ "/dashboard/followers?state=" (state) } { (pluralize(count, "follower is", "followers are")) " " (state) "." }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_followers_come_first_across_pages() {
        use FollowerState::{Connected, Disconnected, Missing};
        let page = |offset| {
            let mut view = RosterView::default();
            for (name, state) in [("a", Connected), ("b", Disconnected), ("c", Connected), ("d", Missing)] {
                view.followers.push(RosterEntry::new(name.into(), state, String::new(), String::new()));
            }
            select_page(&mut view, offset, 2);
            (String::from_iter(view.followers.into_iter().map(|entry| entry.name)), view.next)
        };
        assert_eq!(page(0), ("db".to_owned(), Some("2".to_owned())));
        assert_eq!(page(2), ("ac".to_owned(), None));
        assert_eq!(page(usize::MAX), (String::new(), None));
    }
}
