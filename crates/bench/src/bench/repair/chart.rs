//! The chart of `mangrove bench repair`: bytes transferred versus differing keys, on log-log axes.

use command::output::format_count;

use super::args::BenchPlan;
use super::fixed_segments::fixed_segment_tree_bytes;
use super::results::{CaseResult, REFILL_PATTERN};
use crate::svg::Svg;

const WIDTH: f64 = 960.0;
const HEIGHT: f64 = 600.0;
const MARGIN_LEFT: f64 = 92.0;
const MARGIN_RIGHT: f64 = 84.0;
const MARGIN_TOP: f64 = 96.0;
const MARGIN_BOTTOM: f64 = 100.0;

/// The light and dark themes. Viewers that do not support `prefers-color-scheme` use the light theme.
const STYLE: &str = "
  .paper { fill: #ffffff } .ink { fill: #1b1f24 } .soft { fill: #5c6570 } .grid { stroke: #e4e7eb }
  .ours { stroke: #0a7d4f } .ours-ink { fill: #0a7d4f } .full { stroke: #8a919a } .full-ink { fill: #6b737d }
  .fixed { stroke: #b4531d } .fixed-ink { fill: #b4531d } .ideal { stroke: #4d61d1 } .ideal-ink { fill: #4d61d1 }
  .line { fill: none; stroke-width: 2.5; stroke-linejoin: round; stroke-linecap: round }
  .thick { stroke-width: 4 } .dashed { stroke-dasharray: 3 7 } .grid { stroke-width: 1 }
  text { font: 15px system-ui, 'Segoe UI', Helvetica, Arial, sans-serif }
  .title { font-size: 23px; font-weight: 600 } .small { font-size: 13px } .bold { font-weight: 600 }
  @media (prefers-color-scheme: dark) {
    .paper { fill: #12161b } .ink { fill: #e8ebef } .soft { fill: #9aa4b0 } .grid { stroke: #2a313a }
    .ours { stroke: #41dd9b } .ours-ink { fill: #41dd9b } .full { stroke: #7f8893 } .full-ink { fill: #9aa4b0 }
    .fixed { stroke: #f0945b } .fixed-ink { fill: #f0945b } .ideal { stroke: #93a2ff } .ideal-ink { fill: #93a2ff }
  }
";

/// The number of points per power of ten on the curves that are computed instead of measured.
const POINTS_PER_DECADE: i32 = 10;

/// The approximate width in pixels of the label of the fixed-segment curve.
const FIXED_SEGMENT_LABEL_WIDTH: f64 = 420.0;

/// The curve of one repair strategy, as (differing keys, bytes) points.
struct Series {
    /// The CSS class of the colour. It also identifies the curve: "ours" is the measured curve of Mangrove.
    colour_class: &'static str,
    line_class: &'static str,
    name: &'static str,
    points: Vec<(f64, f64)>,
}

/// Maps data values to SVG coordinates. `log_min` and `log_max` are (x, y) pairs that hold the base-10
/// logarithms of the axis bounds.
struct Scale {
    log_min: (f64, f64),
    log_max: (f64, f64),
}

impl Scale {
    /// Chooses axis bounds that are powers of ten and enclose all points.
    fn fit(all_series: &[Series]) -> Self {
        let points = || all_series.iter().flat_map(|series| series.points.iter().copied());
        // The x axis starts at one key. The y minimum starts high (10^9 bytes), so that the points lower it.
        let (mut log_min, mut log_max) = ((0.0_f64, 9.0_f64), (1.0_f64, 1.0_f64));
        for (differing_count, bytes) in points() {
            log_max.0 = log_max.0.max(differing_count.log10().ceil());
            log_min.1 = log_min.1.min(bytes.log10().floor());
            log_max.1 = log_max.1.max(bytes.log10().ceil());
        }
        log_min.1 = log_min.1.min(log_max.1 - 1.0).max(0.0);
        log_min.0 = log_min.0.min(log_max.0 - 1.0);
        Self { log_min, log_max }
    }

    fn x(&self, differing_count: f64) -> f64 {
        let fraction =
            (differing_count.max(1.0).log10() - self.log_min.0) / (self.log_max.0 - self.log_min.0);
        MARGIN_LEFT + fraction * (WIDTH - MARGIN_LEFT - MARGIN_RIGHT)
    }

    fn y(&self, bytes: f64) -> f64 {
        let fraction = (bytes.max(1.0).log10() - self.log_min.1) / (self.log_max.1 - self.log_min.1);
        HEIGHT - MARGIN_BOTTOM - fraction * (HEIGHT - MARGIN_TOP - MARGIN_BOTTOM)
    }
}

/// Renders the chart from the results of the benchmark cases. Only the first combination of repair method,
/// round-trip time and divergence pattern (`--shape`) is plotted.
pub(super) fn render_svg(rows: &[CaseResult], plan: &BenchPlan) -> String {
    let plotted_rows = select_plotted_rows(rows);
    let all_series = build_series(&plotted_rows, plan);
    let scale = Scale::fit(&all_series);
    let description = "Bytes transferred to repair replicas, by number of differing keys";
    let mut svg = Svg::new(WIDTH, HEIGHT, description, STYLE);
    draw_captions(&mut svg, &plotted_rows, plan);
    draw_axes(&mut svg, &scale);
    for series in &all_series {
        draw_series(&mut svg, &scale, series);
    }
    svg.finish()
}

fn select_plotted_rows(rows: &[CaseResult]) -> Vec<&CaseResult> {
    // Skip the initial copy to an empty node. Also skip cases without differences,
    // because a logarithmic axis cannot show 0.
    let mut rows = rows
        .iter()
        .filter(|row| row.case.divergence_pattern != REFILL_PATTERN && row.case.differing_count > 0);
    let Some(first) = rows.next() else { return Vec::new() };
    let has_same_settings = |row: &&CaseResult| {
        (row.case.divergence_pattern, row.case.requested_method, row.case.rtt)
            == (first.case.divergence_pattern, first.case.requested_method, first.case.rtt)
    };
    let mut plotted_rows: Vec<&CaseResult> =
        std::iter::once(first).chain(rows.filter(has_same_settings)).collect();
    plotted_rows.sort_by_key(|row| row.case.differing_count);
    plotted_rows
}

fn build_series(rows: &[&CaseResult], plan: &BenchPlan) -> Vec<Series> {
    let measured_points = |metric: &str| {
        rows.iter()
            .map(|row| (row.case.differing_count as f64, row.median(metric).max(1.0)))
            .collect::<Vec<_>>()
    };
    // Estimate the encoded size of an entry from the case with the most differences. `bytes_ideal` is the
    // total size of the missing entries.
    let entry_bytes =
        rows.last().map_or(0.0, |row| row.median("bytes_ideal") / row.case.differing_count.max(1) as f64);
    let computed_points = |bytes_at: &dyn Fn(f64) -> f64| -> Vec<(f64, f64)> {
        let (Some(first), Some(last)) = (rows.first(), rows.last()) else { return Vec::new() };
        let x_at = |step: i32| 10f64.powf(f64::from(step) / f64::from(POINTS_PER_DECADE));
        let (from, to) = (first.case.differing_count as f64, last.case.differing_count as f64);
        let intermediate_counts = (0..POINTS_PER_DECADE * 12)
            .map(x_at)
            .filter(|differing_count| *differing_count > from && *differing_count < to);
        let x_values = std::iter::once(from).chain(intermediate_counts).chain((to > from).then_some(to));
        x_values.map(|differing_count| (differing_count, bytes_at(differing_count).max(1.0))).collect()
    };
    // The chart compares Mangrove with two computed alternatives: a copy of all entries, and a Merkle tree
    // that hashes keys into a fixed number of segments.
    let full_copy_bytes = entry_bytes * plan.key_count as f64;
    let fixed_segment_bytes = |differing_count: f64| {
        fixed_segment_tree_bytes(plan.key_count, plan.dataset.key_bytes, differing_count)
            + entry_bytes * differing_count
    };
    vec![
        Series {
            colour_class: "full",
            line_class: "",
            name: "naive: copy everything (computed)",
            points: computed_points(&|_| full_copy_bytes),
        },
        Series {
            colour_class: "fixed",
            line_class: "",
            name: "Merkle tree of 1024 x 1024 fixed segments (computed)",
            points: computed_points(&fixed_segment_bytes),
        },
        Series {
            colour_class: "ideal",
            line_class: "dashed",
            name: "ideal: only the missing entries",
            points: measured_points("bytes_ideal"),
        },
        Series {
            colour_class: "ours",
            line_class: "thick",
            name: "Mangrove (measured)",
            points: measured_points("bytes_total"),
        },
    ]
}

fn draw_captions(svg: &mut Svg, rows: &[&CaseResult], plan: &BenchPlan) {
    // The patterns are the values of `--shape`.
    let pattern_description = match rows.first().map(|row| row.case.divergence_pattern) {
        Some("random") => "half updated, a quarter missing on each side",
        Some("cluster") => "adjacent in the tree",
        Some("missing") => "missing on one side",
        Some("updated") => "updated",
        _ => "nothing measured",
    };
    let subtitle = format!(
        "{} nodes, {} keys of {} bytes, values of {} bytes; differences: {pattern_description}",
        rows.first().map_or(plan.node_count, |row| row.case.node_count),
        format_count(plan.key_count),
        plan.dataset.key_bytes,
        plan.dataset.value_bytes
    );
    svg.text(28.0, 42.0, "ink title", "Network cost of repairing replicas");
    svg.text(28.0, 68.0, "soft", &subtitle);
    let note = "Measured: all frames in both directions (mangrove bench repair). Naive: every encoded \
                entry is sent once.";
    svg.text(28.0, HEIGHT - 30.0, "soft small", note);
    let note =
        "Fixed segments: 20 bytes for each bucket, segment or key hash compared, plus the missing entries.";
    svg.text(28.0, HEIGHT - 12.0, "soft small", note);
}

fn draw_axes(svg: &mut Svg, scale: &Scale) {
    let (left, right, bottom) = (MARGIN_LEFT, WIDTH - MARGIN_RIGHT, HEIGHT - MARGIN_BOTTOM);
    for power in (scale.log_min.1 as i32)..=(scale.log_max.1 as i32) {
        let bytes = 10f64.powi(power);
        svg.grid_line(left, right, scale.y(bytes), 12.0, &format_si_bytes(bytes));
    }
    for power in (scale.log_min.0 as i32)..=(scale.log_max.0 as i32) {
        let label = format_count(10u64.pow(power.unsigned_abs()));
        svg.centered_text(scale.x(10f64.powi(power)), bottom + 22.0, "soft", &label);
    }
    svg.centered_text((left + right) / 2.0, bottom + 44.0, "ink", "keys that differ");
}

fn draw_series(svg: &mut Svg, scale: &Scale, series: &Series) {
    let Some(first_point) = series.points.first() else { return };
    let to_coordinates = |(differing_count, bytes): &(f64, f64)| (scale.x(*differing_count), scale.y(*bytes));
    let (colour_class, line_class) = (series.colour_class, series.line_class);
    svg.polyline(&format!("{colour_class} {line_class}"), series.points.iter().map(to_coordinates));
    let (right, bottom) = (WIDTH - MARGIN_RIGHT, HEIGHT - MARGIN_BOTTOM);
    // The measured and ideal curves nearly overlap, so they get a legend in an empty corner. The other curves
    // are labelled directly above the line.
    let (x, y) = match colour_class {
        "ours" => (right - 250.0, bottom - 62.0),
        "ideal" => (right - 250.0, bottom - 34.0),
        "fixed" => {
            // Place the label above the highest point that it spans.
            let points_under_label = series
                .points
                .iter()
                .map(to_coordinates)
                .filter(|(x, _)| *x <= MARGIN_LEFT + FIXED_SEGMENT_LABEL_WIDTH);
            (MARGIN_LEFT + 14.0, points_under_label.map(|(_, y)| y).fold(f64::MAX, f64::min) - 14.0)
        }
        _ => (MARGIN_LEFT + 14.0, scale.y(first_point.1) - 12.0),
    };
    if matches!(colour_class, "ours" | "ideal") {
        let (from, to, y) = (x - 58.0, x - 14.0, y - 5.0);
        svg.push(format_args!("<line class=\"line {colour_class} {line_class}\" x1=\"{from:.1}\" y1=\"{y:.1}\" x2=\"{to:.1}\" y2=\"{y:.1}\"/>"));
    }
    let bold = if colour_class == "ours" { " bold" } else { "" };
    svg.push(format_args!(
        "<text x=\"{x:.1}\" y=\"{y:.1}\" class=\"{colour_class}-ink{bold}\">{}</text>",
        series.name
    ));
    if colour_class == "ours" {
        draw_markers(svg, scale, series);
    }
}

/// Draws a marker and a byte count at each point. The byte count goes below the line, or beside the marker
/// for the last point.
fn draw_markers(svg: &mut Svg, scale: &Scale, series: &Series) {
    for (index, (differing_count, bytes)) in series.points.iter().enumerate() {
        let (x, y) = (scale.x(*differing_count), scale.y(*bytes));
        let (dx, dy) = if index + 1 == series.points.len() { (12.0, 5.0) } else { (12.0, 19.0) };
        svg.push(format_args!(
            "<circle class=\"ours-ink\" cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"5.5\"/>\
             <text x=\"{:.1}\" y=\"{:.1}\" class=\"ours-ink small bold\">{}</text>",
            x + dx,
            y + dy,
            format_si_bytes(*bytes)
        ));
    }
}

/// Formats a byte count with decimal (SI) units, as is usual for network traffic.
fn format_si_bytes(bytes: f64) -> String {
    let (amount, unit) = match bytes {
        bytes if bytes >= 1e9 => (bytes / 1e9, "GB"),
        bytes if bytes >= 1e6 => (bytes / 1e6, "MB"),
        bytes if bytes >= 1e3 => (bytes / 1e3, "kB"),
        bytes => (bytes, "B"),
    };
    if amount >= 10.0 || amount.fract() < 0.05 {
        format!("{amount:.0} {unit}")
    } else {
        format!("{amount:.1} {unit}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::repair::args::build_plan;
    use crate::bench::repair::test_support::{example_case_result, parse_args};

    #[test]
    fn chart_is_well_formed_for_any_row_count() {
        let plan = build_plan(&parse_args(&["--keys", "1000000", "--repeat", "5"])).unwrap();
        let rows: Vec<CaseResult> = [0, 1, 100, 1_000, 10_000, 100_000]
            .map(|differing_count| example_case_result(differing_count, 1))
            .into();
        let chart = render_svg(&rows, &plan);
        assert_well_formed(&chart);
        insta::assert_snapshot!(chart);
        assert_eq!(chart.matches("<polyline").count(), 4);
        assert_eq!(chart.matches("<circle").count(), 5, "a logarithmic axis cannot show 0");
        for label in ["Mangrove (measured)", "ideal", "naive", "fixed segments", "1,000,000 keys", "dark"] {
            assert!(chart.contains(label), "{label}");
        }
        for subset in [&rows[..0], &rows[..1], &rows[1..2]] {
            let chart = render_svg(subset, &plan);
            assert_well_formed(&chart);
            assert!(!chart.contains("NaN") && !chart.contains("inf"), "{chart}");
        }
    }

    /// Asserts that tags are properly nested, quotes are balanced, and text contains no `&`.
    fn assert_well_formed(xml: &str) {
        let mut open_tags = Vec::new();
        let mut rest = xml;
        while let Some(start) = rest.find('<') {
            let end = start + rest[start..].find('>').expect("unterminated tag");
            let tag = &rest[start + 1..end];
            assert!(tag.matches('"').count().is_multiple_of(2), "{tag}");
            let name = |tag: &str| tag.split_whitespace().next().unwrap().to_owned();
            match tag.strip_prefix('/') {
                Some(closing_tag) => assert_eq!(open_tags.pop().as_deref(), Some(closing_tag)),
                None if tag.ends_with('/') => {}
                None => open_tags.push(name(tag)),
            }
            rest = &rest[end + 1..];
            assert!(!rest[..rest.find('<').unwrap_or(rest.len())].contains('&'));
        }
        assert!(open_tags.is_empty(), "{open_tags:?}");
    }
}
