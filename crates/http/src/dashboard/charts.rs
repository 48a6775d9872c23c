//! The overview's SVG charts of the last hour: a health timeline, the request rate and the repair rate.
//!
//! A *sample* is a periodic record of this node's status. An *incident* is a period whose severity is not
//! `InSync`.

use std::fmt::Write;

use maud::{Html, html};
use service::{SAMPLE_INTERVAL, SAMPLES_MAX, SampleView};

use super::format::{duration, format_bytes, format_count};
use super::summary::{Severity, sample_severity};

/// The width of a chart in SVG units. Each sample is one unit wide.
const CHART_WIDTH: u64 = SAMPLES_MAX as u64;
const CHART_HEIGHT: u64 = 60;
/// The minimum width of an incident on the timeline, in SVG units. On a phone, one unit is less than a pixel,
/// so a short incident would be invisible.
const INCIDENT_WIDTH_MIN: u64 = 8;
/// A sample extends a segment of the same severity if it is at most this many SVG units past the segment's
/// end. This keeps a late sample from leaving a gap in the timeline.
const SEGMENT_JOIN_DISTANCE: u64 = 3;

/// Renders the cluster's health over the last hour, with the current state at the right edge.
pub(super) fn render_timeline(history: &[SampleView], current_severity: Severity, now_ms: u64) -> Html {
    let interval_ms = SAMPLE_INTERVAL.as_millis() as u64;
    let past_points = history.iter().filter_map(|sample| {
        let right_x = CHART_WIDTH.checked_sub(now_ms.saturating_sub(sample.at_ms) / interval_ms + 1)?;
        Some((
            sample_severity(sample.member_count, sample.unreachable_count, sample.difference_age_ms),
            right_x,
        ))
    });
    // Each segment has a severity, and its left and right x coordinates.
    let mut segments: Vec<(Severity, u64, u64)> = Vec::new();
    for (severity, right_x) in past_points.chain([(current_severity, CHART_WIDTH)]) {
        match segments.last_mut() {
            Some((last_severity, _, end))
                if *last_severity == severity && right_x <= *end + SEGMENT_JOIN_DISTANCE =>
            {
                *end = right_x
            }
            _ => segments.push((severity, right_x.saturating_sub(1), right_x)),
        }
    }
    let incident_width: u64 = segments
        .iter()
        .filter(|(severity, ..)| *severity != Severity::InSync)
        .map(|(_, from, to)| to - from)
        .sum();
    let covered_width = segments.first().map_or(0, |(_, from, _)| CHART_WIDTH - from);
    let period = if covered_width >= CHART_WIDTH - 1 {
        "hour".to_owned()
    } else {
        duration(covered_width * interval_ms)
    };
    let caption = match incident_width {
        0 => format!("No incidents in the last {period}."),
        incident_width => {
            format!("Degraded for {} of the last {period}.", duration(incident_width * interval_ms))
        }
    };
    for (_, from, to) in segments.iter_mut().filter(|(severity, ..)| *severity != Severity::InSync) {
        *from = (*from).min(to.saturating_sub(INCIDENT_WIDTH_MIN));
    }
    // Widened segments can overlap. Sorting by severity draws the more severe one on top.
    segments.sort_by_key(|(severity, ..)| *severity);
    html! {
        figure.ribbon {
            svg viewBox={ "0 0 " (CHART_WIDTH) " 8" } preserveAspectRatio="none" role="img" aria-label=(caption) {
                rect.none width=(CHART_WIDTH) height="8" {}
                @for (severity, from, to) in &segments {
                    rect class=(severity.css_class()) x=(from) width=(to - from) height="8" {}
                }
            }
            figcaption { span { "an hour ago" } span { (caption) } span { "now" } }
        }
    }
}

/// Renders the charts of the client request rate and of repair traffic.
pub(super) fn render_rates(history: &[SampleView]) -> Html {
    let request_rate = |sample: &SampleView| sample.requests_per_second;
    let repair_rate = |sample: &SampleView| sample.repair_bytes_per_second;
    html! {
        section #rates {
            h2 { "The last hour" }
            div.charts {
                (render_chart(history, "Client requests to this node", &request_rate, &|rate| format!("{} per second", format_count(rate))))
                (render_chart(history, "Repair traffic, sent and received", &repair_rate, &|rate| format!("{} per second", format_bytes(rate))))
            }
        }
    }
}

fn render_chart(
    history: &[SampleView],
    title: &str,
    rate: &dyn Fn(&SampleView) -> u64,
    format_rate: &dyn Fn(u64) -> String,
) -> Html {
    let peak = history.iter().map(rate).max().unwrap_or(0);
    let current = history.last().map_or(0, rate);
    let start_x = CHART_WIDTH.saturating_sub(history.len() as u64);
    let mut path = format!("M{start_x} {CHART_HEIGHT}");
    for (x, sample) in (start_x..).zip(history) {
        let y = CHART_HEIGHT - (rate(sample).saturating_mul(CHART_HEIGHT - 2) / peak.max(1));
        let _ = write!(path, "L{x} {y}L{} {y}", x + 1);
    }
    let _ = write!(path, "V{CHART_HEIGHT}z");
    html! {
        figure.chart {
            figcaption { (title) ": " strong { (format_rate(current)) } " now, " (format_rate(peak)) " at peak" }
            svg viewBox={ "0 0 " (CHART_WIDTH) " " (CHART_HEIGHT) } preserveAspectRatio="none" aria-hidden="true" {
                path d=(path) {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_700_003_600_000;

    fn sample(intervals_ago: u64, unreachable_count: usize) -> SampleView {
        SampleView {
            at_ms: NOW_MS - intervals_ago * 10_000,
            member_count: 3,
            unreachable_count,
            ..SampleView::default()
        }
    }

    #[test]
    fn timeline_merges_equal_segments_and_reports_incident_duration() {
        let history: Vec<SampleView> = (0..400)
            .rev()
            .map(|intervals_ago| sample(intervals_ago, usize::from((60..90).contains(&intervals_ago))))
            .collect();
        let render = |history: &[SampleView], current_severity| {
            render_timeline(history, current_severity, NOW_MS).into_string()
        };
        let markup = render(&history, Severity::InSync);
        assert_eq!(markup.matches("<rect").count(), 4, "{markup}");
        assert!(markup.contains("Degraded for 5 min of the last hour."), "{markup}");
        assert!(render(&history[394..], Severity::InSync).contains("No incidents in the last 1 min."));
        assert!(
            render(&history[394..], Severity::Unavailable).contains("Degraded for 10 s of the last 1 min.")
        );
        assert!(render(&[], Severity::InSync).contains("No incidents in the last 10 s."));
    }

    #[test]
    fn timeline_widens_short_incidents_and_draws_them_on_top() {
        let history: Vec<SampleView> = (0..100)
            .rev()
            .map(|intervals_ago| sample(intervals_ago, usize::from(intervals_ago == 50)))
            .collect();
        let markup = render_timeline(&history, Severity::Unavailable, NOW_MS).into_string();
        // The CSS class `same` marks a healthy segment, and `away` marks an outage.
        let (_, after_healthy_segments) = markup.rsplit_once(r#"class="same""#).unwrap();
        for part in [r#"class="away" x="301" width="8""#, r#"class="away" x="352" width="8""#] {
            assert!(after_healthy_segments.contains(part), "{markup}");
        }
        assert!(markup.contains("Degraded for 20 s"), "{markup}");
    }

    #[test]
    fn one_hour_chart_is_small_and_stays_in_bounds() {
        let sample = |index: u64| SampleView { requests_per_second: index % 7_919, ..SampleView::default() };
        let markup = render_rates(&(0..360).map(sample).collect::<Vec<_>>()).into_string();
        assert!(markup.len() < 16_000, "{} bytes", markup.len());
        let paths: Vec<&str> = markup.split(" d=\"M").skip(1).collect();
        assert_eq!(paths.len(), 2);
        for path in paths {
            let path = path.split_once("V60z").unwrap().0;
            let y_coordinates: Vec<i64> =
                path.split('L').map(|point| point.split_once(' ').unwrap().1.parse().unwrap()).collect();
            assert_eq!(y_coordinates.len(), 721, "two points per sample, plus the starting point");
            assert!(y_coordinates.iter().all(|y| (0..=60).contains(y)), "out of bounds: {y_coordinates:?}");
        }
    }
}
