//! Formats the results as a text table.

use std::fmt::Write;

use bench::bench::stats::Samples;

use crate::options::Options;
use crate::samples::sample_line;

/// A situation in which a node fetches rows from the other two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// The node was down while the rows were loaded.
    CatchUp,
    /// The node has lost its disk.
    Refill,
    /// The node has the loaded rows, and was down while more were written.
    Return,
    /// Like `Return`, but the node was killed.
    Killed,
    /// The node has the loaded rows, and was down while some of them were overwritten or deleted.
    Changed,
}

/// One row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    FsyncMajorityRate,
    FsyncOneRate,
    DeferredMajorityRate,
    DeferredOneRate,
    OneDownRate,
    VisibilityMedian,
    VisibilityP99,
    /// A recovery beside this many client requests per second.
    RecoveryRate(Recovery, u32),
    TimeUntilReady(Recovery, u32),
    ClientP99(Recovery, u32),
    ClientFailures(Recovery, u32),
    LoadCpu,
    RefillCpu,
    CleanStart,
    DiskPerRow,
    IdleCpu,
    IdleBytes,
    Memory,
}

/// A metric, its label, its unit, and whether higher is better.
type Row<Label> = (Metric, Label, &'static str, bool);

const WRITE_ROWS: [Row<&str>; 7] = [
    (Metric::FsyncMajorityRate, "PUT, fsync, acknowledged by two nodes", "/s", true),
    (Metric::FsyncOneRate, "PUT, fsync, acknowledged by one", "/s", true),
    (Metric::DeferredMajorityRate, "PUT, no fsync, acknowledged by two", "/s", true),
    (Metric::DeferredOneRate, "PUT, no fsync, acknowledged by one", "/s", true),
    (Metric::OneDownRate, "PUT while one node is down", "/s", true),
    (Metric::VisibilityMedian, "seen on all nodes, median", "ms", false),
    (Metric::VisibilityP99, "seen on all nodes, p99", "ms", false),
];
const RESOURCE_ROWS: [Row<&str>; 7] = [
    (Metric::LoadCpu, "loading, processor time of two nodes", "s", false),
    (Metric::RefillCpu, "refill, processor time of all nodes", "s", false),
    (Metric::CleanStart, "clean start", "ms", false),
    (Metric::DiskPerRow, "disk of a node, for each row", "B", false),
    (Metric::IdleCpu, "idle, processor time of all nodes", "ms/s", false),
    (Metric::IdleBytes, "idle, traffic between all nodes", "B/s", false),
    (Metric::Memory, "memory of a node", "MiB", false),
];

/// Returns the table's rows in order.
fn rows(options: &Options) -> Vec<Row<String>> {
    let to_owned = |(metric, label, unit, higher_is_better): Row<&str>| {
        (metric, label.to_owned(), unit, higher_is_better)
    };
    let mut rows = Vec::from(WRITE_ROWS.map(to_owned));
    for (recovery, label) in [
        (Recovery::CatchUp, "catch-up"),
        (Recovery::Refill, "refill"),
        (Recovery::Return, "catch-up with most rows"),
        (Recovery::Killed, "catch-up after kill -9"),
        (Recovery::Changed, "catch-up of changed rows"),
    ] {
        for &rate in options.rates_of(recovery) {
            rows.extend(
                [
                    (
                        Metric::RecoveryRate(recovery, rate),
                        format!("{label}, {rate} req/s").as_str(),
                        "rows/s",
                        true,
                    ),
                    (Metric::TimeUntilReady(recovery, rate), "  time until ready", "ms", false),
                    (Metric::ClientP99(recovery, rate), "  clients' p99", "ms", false),
                    (
                        Metric::ClientFailures(recovery, rate),
                        "  clients' failed requests, in total",
                        "",
                        false,
                    ),
                ]
                .map(to_owned),
            );
        }
    }
    rows.extend(RESOURCE_ROWS.map(to_owned));
    rows
}

/// The results for one system.
pub struct Column {
    pub name: String,
    rows: Vec<Row<String>>,
    metrics: Vec<(Metric, f64)>,
    /// The error that stopped the measurements early, if any.
    pub error: Option<String>,
}

impl Column {
    pub fn new(name: String, options: &Options) -> Column {
        Column { name, rows: rows(options), metrics: Vec::new(), error: None }
    }

    /// Records a result and prints it to stderr, because the table appears only at the end.
    pub fn set(&mut self, metric: Metric, value: f64) {
        let (_, title, unit, _) = self.rows.iter().find(|row| row.0 == metric).unwrap();
        eprintln!("{}: {}: {value:.1} {unit}", self.name, title.trim_start());
        self.metrics.push((metric, value));
    }

    /// Returns the median of the results, or the sum if they are failures.
    fn get(&self, metric: Metric) -> Option<f64> {
        let values: Vec<f64> = self
            .metrics
            .iter()
            .filter(|(candidate, _)| *candidate == metric)
            .map(|(_, value)| *value)
            .collect();
        if values.is_empty() {
            return None;
        }
        Some(match metric {
            Metric::ClientFailures(..) => values.iter().sum(),
            _ => Samples::from_iter(values).interpolated_median(),
        })
    }

    fn is_mangrove(&self) -> bool {
        self.name.starts_with("Mangrove")
    }
}

/// The results for all systems.
#[derive(Default)]
pub struct Table {
    columns: Vec<Column>,
    /// Notes on systems that were skipped or stopped early.
    pub notes: Vec<String>,
}

impl Table {
    pub fn add(&mut self, column: Column) {
        if let Some(error) = &column.error {
            self.notes.push(format!("{} stopped early: {error}", column.name));
        }
        self.columns.push(column);
    }

    /// Returns all measured values, or the reason why they are incomplete.
    pub fn to_samples(&self) -> Result<String, String> {
        let mut text = String::new();
        for column in &self.columns {
            if let Some(error) = &column.error {
                return Err(format!("{} stopped early: {error}", column.name));
            }
            for (metric, value) in &column.metrics {
                text += &sample_line(&column.name, &format!("{metric:?}"), *value);
            }
        }
        Ok(text)
    }

    pub fn to_text(&self, options: &Options) -> String {
        let link = options.link_megabits.map_or(String::new(), |rate| format!(", recovery at {rate} Mbit/s"));
        let mut text = format!(
            "Three nodes on one machine, {} clients on one node, {} rows, {}{link}.\n\
             Rates and times are medians of {}. A node with most rows has missed {} writes.\n\
             In brackets: performance relative to the best non-Mangrove system (higher is better).\n\n{:44}",
            options.clients,
            options.rows,
            options.row_source().describe(),
            options.repeat,
            options.missed_rows(),
            ""
        );
        self.columns.iter().for_each(|column| _ = write!(text, "{:>23}", column.name));
        text.push('\n');
        for (metric, title, unit, higher_is_better) in rows(options) {
            if self.columns.iter().all(|column| column.get(metric).is_none()) {
                continue;
            }
            let _ = write!(text, "{title:37} {unit:<6}");
            let others = self.columns.iter().filter(|column| !column.is_mangrove());
            let others = others.filter_map(|column| column.get(metric));
            let best = others.reduce(if higher_is_better { f64::max } else { f64::min });
            for column in &self.columns {
                let cell = column
                    .get(metric)
                    .map_or("-".to_owned(), |value| format_cell(value, best, higher_is_better));
                let _ = write!(text, "{cell:>23}");
            }
            text.push('\n');
        }
        self.notes.iter().for_each(|note| _ = writeln!(text, "\n{note}."));
        text
    }
}

fn format_cell(value: f64, best: Option<f64>, higher_is_better: bool) -> String {
    let digits = if value < 100.0 { 1 } else { 0 };
    let ratio = best
        .map(|best| if higher_is_better { value / best } else { best / value })
        .filter(|ratio| ratio.is_finite());
    format!("{value:.digits$}{:>8}", ratio.map_or(String::new(), |ratio| format!("({ratio:.2})")))
}
