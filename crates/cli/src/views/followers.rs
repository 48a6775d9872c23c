//! Renders the counts of followers. Names and versions come from the followers, so they are sanitized.

use client::{FleetView, FollowerView, FollowersView, SlotsView};
use command::output::{Screen, TableCell, format_bytes, format_count, sanitize};

use crate::formats::time::format_duration_ms;

/// The staleness up to which the one-line summary counts a follower as fresh.
const FRESH_SECONDS: u64 = 5;

/// The width of a histogram bar that stands for all followers, in characters.
const BAR_WIDTH: u64 = 30;

/// Summarizes the followers in one line.
pub(crate) fn describe_fleet(fleet: &FleetView) -> String {
    if fleet.followers == 0 {
        return "no followers are connected".to_owned();
    }
    let fresh_buckets = fleet
        .staleness
        .iter()
        .filter(|bucket| bucket.up_to_ms.is_some_and(|bound| bound <= FRESH_SECONDS * 1_000));
    let fresh = fresh_buckets.map(|bucket| bucket.followers).fold(0, u64::saturating_add);
    let stalest = fleet.stalest.as_ref().filter(|_| fleet.followers > 1);
    format!(
        "{} {}, {} fresher than {FRESH_SECONDS} s{}",
        format_count(fleet.followers),
        if fleet.followers == 1 { "follower" } else { "followers" },
        format_share(fresh, fleet.followers),
        stalest.map_or_else(String::new, |stalest| format!(", the stalest is {}", sanitize(&stalest.name)))
    )
}

/// Formats a share as a percentage. It rounds down, so that 100 % always means all.
fn format_share(part: u64, total: u64) -> String {
    let permille = (u128::from(part.min(total)) * 1_000).checked_div(u128::from(total)).unwrap_or(0);
    match permille {
        0 if part > 0 => "<0.1 %".to_owned(),
        _ if permille.is_multiple_of(10) => format!("{} %", permille / 10),
        _ => format!("{}.{} %", permille / 10, permille % 10),
    }
}

/// Formats a staleness bound, which ranges from milliseconds to months.
pub(crate) fn format_staleness(staleness_ms: Option<u64>) -> String {
    let Some(millis) = staleness_ms else { return "unknown".to_owned() };
    match millis / 1_000 {
        0..120 => format_duration_ms(millis),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds @ 7_200..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Renders the output of `mangrove followers`.
pub(crate) fn render(screen: Screen, view: &FollowersView) -> String {
    let (name, fleet) = (sanitize(&view.node), &view.fleet);
    let mut text = match &view.follower {
        Some(follower) => {
            format!("{}\nbelow it: {}\n", render_upstream(&name, follower), describe_fleet(fleet))
        }
        None => describe_fleet(fleet) + "\n",
    };
    if fleet.followers > 0 {
        text += &format!(
            "relays: {}, greatest depth: {}, highest staleness: {}\n\n{}\n{}",
            format_count(fleet.relays),
            fleet.depth_max,
            format_staleness(fleet.stalest.as_ref().and_then(|stalest| stalest.staleness_ms)),
            render_histogram(screen, fleet),
            render_versions(screen, fleet)
        );
    }
    text + "\n" + &render_slots(&name, &view.slots)
}

/// Describes a follower's upstream and staleness, and the reasons why it has no upstream.
fn render_upstream(name: &str, follower: &FollowerView) -> String {
    let staleness = format_staleness(follower.staleness_ms);
    if let Some(upstream) = &follower.upstream {
        return format!("{name} follows {}; staleness: {staleness}\n", sanitize(upstream));
    }
    let reasons: String = follower.failures.iter().map(|failure| describe_failure(failure) + "\n").collect();
    format!("{name} has no upstream; staleness: {staleness}\n{reasons}")
}

/// Describes why a follower cannot use an upstream.
pub(crate) fn describe_failure(failure: &client::UpstreamFailure) -> String {
    sanitize(&format!("{} ({}): {}", failure.url, failure.reason, failure.detail))
}

fn count_cells(label: &str, count: u64, total: u64) -> Vec<TableCell> {
    [sanitize(label), format_count(count), format_share(count, total)].map(TableCell::plain).into()
}

fn render_histogram(screen: Screen, fleet: &FleetView) -> String {
    let row = |bucket: &client::StalenessBucket| {
        let label = match bucket.up_to_ms {
            Some(bound) if bound < 120_000 => format!("up to {} s", bound as f64 / 1_000.0),
            Some(bound) => format!("up to {}", format_staleness(Some(bound))),
            None => "more, or unknown".to_owned(),
        };
        // Rounding up keeps a single stale follower visible.
        let width =
            bucket.followers.saturating_mul(BAR_WIDTH).div_ceil(fleet.followers.max(1)).min(BAR_WIDTH);
        let mut cells = count_cells(&label, bucket.followers, fleet.followers);
        cells.push(TableCell::plain("#".repeat(width as usize)));
        cells
    };
    screen.table(&["staleness", "followers", "share", ""], fleet.staleness.iter().map(row).collect())
}

fn render_versions(screen: Screen, fleet: &FleetView) -> String {
    let mut versions: Vec<(&str, u64)> =
        fleet.versions.iter().map(|(version, count)| (version.as_str(), *count)).collect();
    versions.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    // The node lists only the most common versions.
    let unlisted = versions.iter().fold(fleet.followers, |rest, (_, count)| rest.saturating_sub(*count));
    versions.extend((unlisted > 0).then_some(("others", unlisted)));
    let rows = versions.iter().map(|(version, count)| count_cells(version, *count, fleet.followers));
    screen.table(&["version", "followers", "share"], rows.collect())
}

fn render_slots(name: &str, slots: &SlotsView) -> String {
    if slots.max == 0 {
        return format!(
            "{name} accepts no followers; see --followers-max and --relay in mangrove serve --help\n"
        );
    }
    let refusals = slots.refusals.iter().filter(|(_, count)| **count > 0);
    let refusals: Vec<String> =
        refusals.map(|(reason, count)| format!("{} {}", sanitize(reason), format_count(*count))).collect();
    let usage = match slots.used.checked_sub(slots.max) {
        Some(extra @ 1..) => format!(
            "all of its {} slots, and {} that it has taken over from members that were down",
            format_count(slots.max),
            format_count(extra)
        ),
        _ => format!("{} of its {} slots", format_count(slots.used), format_count(slots.max)),
    };
    format!(
        "{name} uses {usage}; comparisons in progress: {}\n\
         since it started: entries sent: {} ({}), redirects: {}, refusals: {}\n",
        slots.sessions,
        format_count(slots.entries_sent),
        format_bytes(slots.bytes_sent),
        format_count(slots.redirects),
        if refusals.is_empty() { "none".to_owned() } else { refusals.join(", ") }
    )
}

#[cfg(test)]
mod tests {
    use client::{StalenessBucket, StalestFollower};

    use super::*;

    fn fleet(fresh: u64, stale: u64) -> FleetView {
        let buckets = [(Some(5_000), fresh), (Some(300_000), stale), (None, 0)];
        FleetView {
            followers: fresh + stale,
            relays: 600,
            depth_max: 4,
            staleness: buckets.map(|(up_to_ms, followers)| StalenessBucket { up_to_ms, followers }).into(),
            versions: [("1.0\u{1b}".to_owned(), 12), ("1.1".to_owned(), 9_000)].into(),
            stalest: Some(StalestFollower { name: "shop-17".into(), staleness_ms: Some(42_000) }),
        }
    }

    #[test]
    fn summary_never_rounds_up_to_100_percent() {
        assert_eq!(
            describe_fleet(&fleet(9_400, 12)),
            "9,412 followers, 99.8 % fresher than 5 s, the stalest is shop-17"
        );
        assert!(describe_fleet(&fleet(99_999, 1)).contains(" 99.9 % "));
        assert_eq!(describe_fleet(&fleet(1, 0)), "1 follower, 100 % fresher than 5 s");
        assert_eq!(
            [format_share(1, 5_000), format_share(0, 0), format_share(9, 3)],
            ["<0.1 %", "0 %", "100 %"]
        );
    }

    #[test]
    fn renders_histogram_versions_and_slots() {
        let refusals = [("full".to_owned(), 3), ("token".to_owned(), 0)].into();
        let slots = SlotsView { max: 16, used: 15, redirects: 40, refusals, ..SlotsView::default() };
        let mut view = FollowersView::default();
        view.node = "n1".into();
        view.fleet = fleet(9_400, 12);
        view.slots = slots;
        insta::assert_snapshot!(render(Screen::PLAIN, &view), @r"
        9,412 followers, 99.8 % fresher than 5 s, the stalest is shop-17
        relays: 600, greatest depth: 4, highest staleness: 42 s

        staleness         followers  share
        up to 5 s         9,400      99.8 %  ##############################
        up to 5 min       12         0.1 %   #
        more, or unknown  0          0 %

        version  followers  share
        1.1      9,000      95.6 %
        1.0�     12         0.1 %
        others   400        4.2 %

        n1 uses 15 of its 16 slots; comparisons in progress: 0
        since it started: entries sent: 0 (0 B), redirects: 40, refusals: full 3
        ");
    }

    #[test]
    fn shows_upstream_of_follower_or_why_it_has_none() {
        let failure = client::UpstreamFailure {
            url: "http://a:1".into(),
            reason: "full".into(),
            detail: "no slot".into(),
        };
        let mut follower = FollowerView { failures: vec![failure], ..FollowerView::default() };
        assert_eq!(
            render_upstream("f1", &follower),
            "f1 has no upstream; staleness: unknown\nhttp://a:1 (full): no slot\n"
        );
        (follower.upstream, follower.staleness_ms) = (Some("http://b:1".into()), Some(300));
        assert_eq!(render_upstream("f1", &follower), "f1 follows http://b:1; staleness: 300 ms\n");
    }

    #[test]
    fn says_when_node_accepts_no_followers() {
        let mut view = FollowersView::default();
        view.node = "n1".into();
        let text = render(Screen::PLAIN, &view);
        assert!(text.starts_with("no followers are connected\n\nn1 accepts no followers"), "{text}");
    }
}
