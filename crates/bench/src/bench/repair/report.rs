//! Formats the results of `mangrove bench repair` as a table, JSON, CSV or an SVG chart.

use std::fmt::Write as _;
use std::time::Duration;

use command::output::format_count;
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::Value;

use super::{BenchPlan, RepairArgs, RepairCosts, RepairTotals, fixed_segment_tree_bytes};
use crate::bench::measure::per_second;
use crate::error::CliError;
use crate::output::{self, Colour, Screen, TableCell, format_bytes};

/// The parameters of one benchmark case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BenchCase {
    /// The value of `--keys`.
    pub(crate) keys: u64,
    pub(crate) differing: u64,
    pub(crate) shape: &'static str,
    /// The requested method. With `auto`, the nodes choose a method for each session.
    pub(crate) method: &'static str,
    pub(crate) nodes: usize,
    /// The simulated round-trip time, or `None` on an external cluster.
    pub(crate) rtt: Option<Duration>,
    pub(crate) key_bytes: usize,
    pub(crate) value_bytes: usize,
}

/// One run of a case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Sample {
    pub(crate) totals: RepairTotals,
    /// The repair time, as reported by local nodes or as measured by polling an external cluster.
    pub(crate) wall_time: Duration,
    /// The total CPU time of all nodes, or `None` on an external cluster.
    pub(crate) cpu: Option<Duration>,
    /// The number of keys that the nodes stored before this run.
    pub(crate) key_count: u64,
}

/// A case and all of its runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CaseResult {
    pub(crate) case: BenchCase,
    pub(crate) samples: Vec<Sample>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct SampleSummary {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl SampleSummary {
    /// Returns `None` if `values` is empty. The median of an even count is the mean of the two middle values.
    pub(crate) fn from_values(mut values: Vec<f64>) -> Option<Self> {
        values.sort_by(f64::total_cmp);
        let (min, max) = (*values.first()?, *values.last()?);
        let middle = values.len() / 2;
        let upper = *values.get(middle)?;
        let lower = if values.len().is_multiple_of(2) { *values.get(middle - 1)? } else { upper };
        Some(Self { median: (lower + upper) / 2.0, min, max })
    }
}

/// The names of the metrics in JSON and CSV output, in column order.
const METRICS: [&str; 11] = [
    "sessions",
    "round_trips",
    "found",
    "bytes_find",
    "bytes_names",
    "bytes_total",
    "bytes_ideal",
    "wall_ms",
    "cpu_ms",
    "keys_per_second",
    "keys_held",
];

impl CaseResult {
    /// Summarizes one of the [`METRICS`] over all runs. Returns `None` if the metric was not measured.
    pub(crate) fn summary(&self, metric: &str) -> Option<SampleSummary> {
        SampleSummary::from_values(
            self.samples.iter().filter_map(|sample| self.metric_value(sample, metric)).collect(),
        )
    }

    /// Returns the median of `metric`, or 0 if it was not measured.
    pub(crate) fn median(&self, metric: &str) -> f64 {
        self.summary(metric).map_or(0.0, |summary| summary.median)
    }

    fn metric_value(&self, sample: &Sample, metric: &str) -> Option<f64> {
        let RepairCosts {
            sessions,
            round_trips,
            differing_found,
            diff_bytes,
            offer_bytes,
            total_bytes,
            ideal_bytes,
            ..
        } = sample.totals.costs;
        let as_float = |number: u64| Some(number as f64);
        match metric {
            "sessions" => as_float(sessions),
            "round_trips" => as_float(round_trips),
            "found" => as_float(differing_found),
            "bytes_find" => as_float(diff_bytes),
            "bytes_names" => as_float(offer_bytes),
            "bytes_total" => as_float(total_bytes),
            "bytes_ideal" => as_float(ideal_bytes),
            "wall_ms" => Some(to_millis(sample.wall_time)),
            "cpu_ms" => sample.cpu.map(to_millis),
            "keys_per_second" => Some(per_second(self.case.differing, sample.wall_time).round()),
            "keys_held" => as_float(sample.key_count),
            _ => None,
        }
    }

    /// Returns the methods that the nodes used in any run, joined with `+`.
    fn methods_used(&self) -> String {
        let mut methods: Vec<&str> = Vec::new();
        for method in self.samples.iter().flat_map(|sample| &sample.totals.methods) {
            if !methods.contains(method) {
                methods.push(method);
            }
        }
        methods.join("+")
    }

    /// Returns the names and values of all columns in order: the case's parameters, then each metric's
    /// median, minimum and maximum.
    fn columns(&self) -> Vec<(String, Value)> {
        let case = &self.case;
        let mut columns = Vec::new();
        let mut add_column = |name: &str, value: Value| columns.push((name.to_owned(), value));
        add_column("keys", case.keys.into());
        add_column("differ", case.differing.into());
        add_column("shape", case.shape.into());
        add_column("method", case.method.into());
        add_column("found_by", self.methods_used().into());
        add_column("nodes", case.nodes.into());
        add_column("rtt_ms", case.rtt.map_or(Value::Null, |rtt| json_number(to_millis(rtt))));
        add_column("key_size", case.key_bytes.into());
        add_column("value_size", case.value_bytes.into());
        add_column("repeat", self.samples.len().into());
        for metric in METRICS {
            let summary = self.summary(metric);
            let column_value = |pick: fn(SampleSummary) -> f64| {
                summary.map_or(Value::Null, |summary| json_number(pick(summary)))
            };
            add_column(metric, column_value(|summary| summary.median));
            add_column(&format!("{metric}_min"), column_value(|summary| summary.min));
            add_column(&format!("{metric}_max"), column_value(|summary| summary.max));
        }
        columns
    }
}

impl Serialize for CaseResult {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        for (name, value) in self.columns() {
            map.serialize_entry(&name, &value)?;
        }
        map.end()
    }
}

fn to_millis(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1_000_000.0).round() / 1000.0
}

/// Rounds `number` to three decimal places, and encodes whole numbers as JSON integers.
fn json_number(number: f64) -> Value {
    let number = (number * 1000.0).round() / 1000.0;
    if number.fract() == 0.0 && number.abs() < 9e15 {
        Value::from(number as i64)
    } else {
        Value::from(number)
    }
}

// Table, JSON and CSV output.

/// Appends a completed row to `rows`. JSON and CSV rows are printed immediately. The table is printed only at
/// the end, so in that mode this prints a progress line.
pub(crate) fn emit_row(
    arguments: &RepairArgs,
    rows: &mut Vec<CaseResult>,
    row: CaseResult,
) -> Result<(), CliError> {
    if arguments.json {
        output::print(output::json_line(&row)?)?;
    } else if arguments.csv {
        output::print(format_csv(&row, rows.is_empty()))?;
    } else {
        let methods_used = row.methods_used();
        let method_suffix = if methods_used.is_empty() { String::new() } else { format!(", {methods_used}") };
        let (case, wall_ms) = (&row.case, row.median("wall_ms"));
        output::print_stderr(&format!(
            "{} of {} differ ({}{method_suffix}): {wall_ms:.1} ms",
            case.differing, case.keys, case.shape
        ));
    }
    rows.push(row);
    Ok(())
}

/// Formats a row as one CSV line, optionally preceded by the header line.
pub(crate) fn format_csv(row: &CaseResult, with_header: bool) -> String {
    let columns = row.columns();
    let mut text = String::new();
    if with_header {
        let names: Vec<&str> = columns.iter().map(|(name, _)| name.as_str()).collect();
        text = names.join(",") + "\n";
    }
    // Fields need no quoting, because none contains a comma, a quote or a newline.
    let to_field = |value: &Value| match value {
        Value::Null => String::new(),
        Value::String(string) => string.clone(),
        other => other.to_string(),
    };
    let values: Vec<String> = columns.iter().map(|(_, value)| to_field(value)).collect();
    text + &values.join(",") + "\n"
}

const HEADER: [&str; 12] = [
    "differ", "shape", "method", "rtt", "trips", "diff", "offers", "total", "ideal", "wall", "keys/s", "CPU",
];

/// Formats all rows as a table with a title and a legend.
pub(crate) fn format_table(screen: Screen, rows: &[CaseResult]) -> String {
    let Some(first) = rows.first() else { return String::new() };
    let case = &first.case;
    let mut text = format!(
        "{} nodes, {} keys of {} bytes with values of {} bytes; medians of {}\n",
        case.nodes,
        case.keys,
        case.key_bytes,
        case.value_bytes,
        match rows.iter().map(|row| row.samples.len()).max() {
            Some(1) | None => "one run".to_owned(),
            Some(repeats) => format!("up to {repeats} runs"),
        }
    );
    text.push_str(&screen.table(&HEADER, rows.iter().map(table_cells).collect()));
    text + &screen.wrap(LEGEND, 97) + "\n"
}

const LEGEND: &str = "\
empty: filling a node that has no data; method: how the differences were found (auto: there were none)
trips: round trips to find the differences; diff: bytes sent to find them, in both directions
offers: bytes that list each side's differing entries; total: all frames in both directions, and their ratio to the ideal; \
ideal: only the keys and encoded siblings that each side lacked; wall: duration of the sessions, or with --cluster the time from \
the end of the drill until the roots are equal; CPU: total of all nodes";

fn table_cells(row: &CaseResult) -> Vec<TableCell> {
    let format_bytes = |metric: &str| format_bytes(row.median(metric) as u64);
    let (total, ideal) = (row.median("bytes_total"), row.median("bytes_ideal"));
    let ratio = if ideal > 0.0 { format!(" ({:.2}x)", total / ideal) } else { String::new() };
    let method = match row.methods_used() {
        methods if methods.is_empty() => row.case.method.to_owned(),
        methods => methods,
    };
    vec![
        TableCell::coloured(Colour::Bold, row.case.differing.to_string()),
        TableCell::plain(row.case.shape),
        TableCell::plain(method),
        TableCell::plain(row.case.rtt.map_or("-".to_owned(), |rtt| format!("{} ms", rtt.as_millis()))),
        TableCell::plain(row.median("round_trips").to_string()),
        TableCell::plain(format_bytes("bytes_find")),
        TableCell::plain(format_bytes("bytes_names")),
        TableCell::plain(format_bytes("bytes_total") + &ratio),
        TableCell::plain(format_bytes("bytes_ideal")),
        TableCell::plain(format_duration(row.median("wall_ms"))),
        TableCell::coloured(Colour::Bold, format!("{:.0}", row.median("keys_per_second"))),
        TableCell::plain(
            row.summary("cpu_ms").map_or("-".to_owned(), |summary| format_duration(summary.median)),
        ),
    ]
}

fn format_duration(millis: f64) -> String {
    if millis < 10_000.0 { format!("{millis:.1} ms") } else { format!("{:.1} s", millis / 1000.0) }
}

// The chart: bytes transferred versus differing keys, on log-log axes.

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

/// The number of points per power of ten on a modelled curve.
const POINTS_PER_DECADE: i32 = 10;

/// The approximate width of the fixed-segment curve's label, in pixels.
const LABEL_WIDTH: f64 = 420.0;

/// The curve of one repair strategy, as (differing keys, bytes) points.
struct Series {
    class: &'static str,
    style: &'static str,
    name: &'static str,
    points: Vec<(f64, f64)>,
}

/// Maps data values to SVG coordinates. `min` and `max` are the base-10 logarithms of the axis bounds.
struct Scale {
    min: (f64, f64),
    max: (f64, f64),
}

impl Scale {
    /// Chooses axis bounds that are powers of ten and enclose all points.
    fn fit(all_series: &[Series]) -> Self {
        let points = || all_series.iter().flat_map(|series| series.points.iter().copied());
        let (mut min, mut max) = ((0.0_f64, 9.0_f64), (1.0_f64, 1.0_f64));
        for (differing, bytes) in points() {
            max.0 = max.0.max(differing.log10().ceil());
            min.1 = min.1.min(bytes.log10().floor());
            max.1 = max.1.max(bytes.log10().ceil());
        }
        min.1 = min.1.min(max.1 - 1.0).max(0.0);
        min.0 = min.0.min(max.0 - 1.0);
        Self { min, max }
    }

    fn x(&self, differing: f64) -> f64 {
        let fraction = (differing.max(1.0).log10() - self.min.0) / (self.max.0 - self.min.0);
        MARGIN_LEFT + fraction * (WIDTH - MARGIN_LEFT - MARGIN_RIGHT)
    }

    fn y(&self, bytes: f64) -> f64 {
        let fraction = (bytes.max(1.0).log10() - self.min.1) / (self.max.1 - self.min.1);
        HEIGHT - MARGIN_BOTTOM - fraction * (HEIGHT - MARGIN_TOP - MARGIN_BOTTOM)
    }
}

/// Renders the chart. Only the first combination of method, round-trip time and shape is plotted.
pub(crate) fn render_svg(rows: &[CaseResult], plan: &BenchPlan) -> String {
    let plotted = select_plotted_rows(rows);
    let all_series = build_series(&plotted, plan);
    let scale = Scale::fit(&all_series);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" width=\"{WIDTH}\" \
         height=\"{HEIGHT}\" role=\"img\" aria-label=\"Bytes transferred to repair replicas, by \
         number of differing keys\">\n<style>{STYLE}</style>\n<rect class=\"paper\" width=\"{WIDTH}\" \
         height=\"{HEIGHT}\" rx=\"10\"/>\n"
    );
    draw_captions(&mut svg, &plotted, plan);
    draw_axes(&mut svg, &scale);
    for series in &all_series {
        draw_series(&mut svg, &scale, series);
    }
    svg.push_str("</svg>\n");
    svg
}

fn select_plotted_rows(rows: &[CaseResult]) -> Vec<&CaseResult> {
    let mut rows = rows.iter().filter(|row| row.case.shape != "empty" && row.case.differing > 0);
    let Some(first) = rows.next() else { return Vec::new() };
    let has_same_settings = |row: &&CaseResult| {
        (row.case.shape, row.case.method, row.case.rtt)
            == (first.case.shape, first.case.method, first.case.rtt)
    };
    let mut plotted: Vec<&CaseResult> =
        std::iter::once(first).chain(rows.filter(has_same_settings)).collect();
    plotted.sort_by_key(|row| row.case.differing);
    plotted
}

fn build_series(rows: &[&CaseResult], plan: &BenchPlan) -> Vec<Series> {
    let measured_points = |metric: &str| {
        rows.iter().map(|row| (row.case.differing as f64, row.median(metric).max(1.0))).collect::<Vec<_>>()
    };
    // Estimate the encoded size of an entry from the case with the most differences.
    let entry_bytes =
        rows.last().map_or(0.0, |row| row.median("bytes_ideal") / row.case.differing.max(1) as f64);
    let computed_points = |bytes_at: &dyn Fn(f64) -> f64| -> Vec<(f64, f64)> {
        let (Some(first), Some(last)) = (rows.first(), rows.last()) else { return Vec::new() };
        let x_at = |step: i32| 10f64.powf(f64::from(step) / f64::from(POINTS_PER_DECADE));
        let (from, to) = (first.case.differing as f64, last.case.differing as f64);
        let inner =
            (0..POINTS_PER_DECADE * 12).map(x_at).filter(|differing| *differing > from && *differing < to);
        let x_values = std::iter::once(from).chain(inner).chain((to > from).then_some(to));
        x_values.map(|differing| (differing, bytes_at(differing).max(1.0))).collect()
    };
    let full_copy_bytes = entry_bytes * plan.keys as f64;
    let fixed_segment_bytes = |differing: f64| {
        fixed_segment_tree_bytes(plan.keys, plan.dataset.key_bytes, differing) + entry_bytes * differing
    };
    vec![
        Series {
            class: "full",
            style: "",
            name: "naive: copy everything (computed)",
            points: computed_points(&|_| full_copy_bytes),
        },
        Series {
            class: "fixed",
            style: "",
            name: "Merkle tree of 1024 x 1024 fixed segments (computed)",
            points: computed_points(&fixed_segment_bytes),
        },
        Series {
            class: "ideal",
            style: "dashed",
            name: "ideal: only the missing entries",
            points: measured_points("bytes_ideal"),
        },
        Series {
            class: "ours",
            style: "thick",
            name: "Mangrove (measured)",
            points: measured_points("bytes_total"),
        },
    ]
}

fn draw_captions(svg: &mut String, rows: &[&CaseResult], plan: &BenchPlan) {
    let shape = match rows.first().map(|row| row.case.shape) {
        Some("random") => "half updated, a quarter missing on each side",
        Some("cluster") => "adjacent in the tree",
        Some("missing") => "missing on one side",
        Some("updated") => "updated",
        _ => "nothing measured",
    };
    let subtitle = format!(
        "{} nodes, {} keys of {} bytes, values of {} bytes; differences: {shape}",
        rows.first().map_or(plan.nodes, |row| row.case.nodes),
        format_count(plan.keys),
        plan.dataset.key_bytes,
        plan.dataset.value_bytes
    );
    let mut draw_text = |x: f64, y: f64, class: &str, content: &str| {
        let _ = writeln!(svg, "<text x=\"{x}\" y=\"{y}\" class=\"{class}\">{content}</text>");
    };
    draw_text(28.0, 42.0, "ink title", "Network cost of repairing replicas");
    draw_text(28.0, 68.0, "soft", &subtitle);
    let note = "Measured by mangrove bench repair: all frames in both directions. Computed: every encoded entry \
                sent once (naive);";
    draw_text(28.0, HEIGHT - 30.0, "soft small", note);
    let note =
        "20 bytes per bucket, segment and key hash compared, plus the missing entries (fixed segments).";
    draw_text(28.0, HEIGHT - 12.0, "soft small", note);
}

fn draw_axes(svg: &mut String, scale: &Scale) {
    let (left, right, bottom) = (MARGIN_LEFT, WIDTH - MARGIN_RIGHT, HEIGHT - MARGIN_BOTTOM);
    for power in (scale.min.1 as i32)..=(scale.max.1 as i32) {
        let y = scale.y(10f64.powi(power));
        let _ = writeln!(
            svg,
            "<line class=\"grid\" x1=\"{left}\" y1=\"{y:.1}\" x2=\"{right}\" y2=\"{y:.1}\"/>\
             <text x=\"{:.1}\" y=\"{:.1}\" class=\"soft\" text-anchor=\"end\">{}</text>",
            left - 12.0,
            y + 5.0,
            format_si_bytes(10f64.powi(power))
        );
    }
    for power in (scale.min.0 as i32)..=(scale.max.0 as i32) {
        let x = scale.x(10f64.powi(power));
        let _ = writeln!(
            svg,
            "<text x=\"{x:.1}\" y=\"{:.1}\" class=\"soft\" text-anchor=\"middle\">{}</text>",
            bottom + 22.0,
            format_count(10u64.pow(power.unsigned_abs()))
        );
    }
    let _ = writeln!(
        svg,
        "<text x=\"{:.1}\" y=\"{:.1}\" class=\"ink\" text-anchor=\"middle\">keys that differ</text>",
        (left + right) / 2.0,
        bottom + 44.0
    );
}

fn draw_series(svg: &mut String, scale: &Scale, series: &Series) {
    let Some(first) = series.points.first() else { return };
    let to_coordinates = |(differing, bytes): &(f64, f64)| (scale.x(*differing), scale.y(*bytes));
    let coordinates: Vec<String> =
        series.points.iter().map(to_coordinates).map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
    let (class, style) = (series.class, series.style);
    let _ = writeln!(svg, "<polyline class=\"line {class} {style}\" points=\"{}\"/>", coordinates.join(" "));
    let (right, bottom) = (WIDTH - MARGIN_RIGHT, HEIGHT - MARGIN_BOTTOM);
    // The measured and ideal curves nearly overlap, so they get a legend in an empty corner. The other curves
    // are labelled directly above the line.
    let (x, y) = match class {
        "ours" => (right - 250.0, bottom - 62.0),
        "ideal" => (right - 250.0, bottom - 34.0),
        "fixed" => {
            let below_label =
                series.points.iter().map(to_coordinates).filter(|(x, _)| *x <= MARGIN_LEFT + LABEL_WIDTH);
            (MARGIN_LEFT + 14.0, below_label.map(|(_, y)| y).fold(f64::MAX, f64::min) - 14.0)
        }
        _ => (MARGIN_LEFT + 14.0, scale.y(first.1) - 12.0),
    };
    if matches!(class, "ours" | "ideal") {
        let (from, to, y) = (x - 58.0, x - 14.0, y - 5.0);
        let _ = writeln!(
            svg,
            "<line class=\"line {class} {style}\" x1=\"{from:.1}\" y1=\"{y:.1}\" x2=\"{to:.1}\" y2=\"{y:.1}\"/>"
        );
    }
    let bold = if class == "ours" { " bold" } else { "" };
    let _ =
        writeln!(svg, "<text x=\"{x:.1}\" y=\"{y:.1}\" class=\"{class}-ink{bold}\">{}</text>", series.name);
    if class == "ours" {
        draw_markers(svg, scale, series);
    }
}

/// Draws a marker and a byte count at each point. Labels go below the line, except that the last one goes
/// beside it.
fn draw_markers(svg: &mut String, scale: &Scale, series: &Series) {
    for (index, (differing, bytes)) in series.points.iter().enumerate() {
        let (x, y) = (scale.x(*differing), scale.y(*bytes));
        let (dx, dy) = if index + 1 == series.points.len() { (12.0, 5.0) } else { (12.0, 19.0) };
        let _ = writeln!(
            svg,
            "<circle class=\"ours-ink\" cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"5.5\"/>\
             <text x=\"{:.1}\" y=\"{:.1}\" class=\"ours-ink small bold\">{}</text>",
            x + dx,
            y + dy,
            format_si_bytes(*bytes)
        );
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
