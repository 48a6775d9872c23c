//! Formats the results as a text table or as JSON.

use std::fmt::Write;

use bench::bench::stats::Samples;
use serde_json::json;

use crate::Options;
use crate::load::LoadResult;

/// The results of all sections.
#[derive(Default)]
pub struct Table {
    rows: Vec<Row>,
    /// Notes about skipped measurements.
    pub notes: Vec<&'static str>,
}

struct Row {
    section: &'static str,
    name: &'static str,
    rate: SampleSummary,
    cpu_us: SampleSummary,
    p50_us: SampleSummary,
    p99_us: SampleSummary,
    /// This server's request rate divided by the baseline's in the same round.
    ratio: SampleSummary,
    /// The baseline's CPU time per request divided by this server's.
    cpu_ratio: SampleSummary,
}

/// The distribution of a measurement across rounds.
#[derive(Clone, Copy)]
struct SampleSummary {
    min: f64,
    median: f64,
    max: f64,
}

impl SampleSummary {
    fn from_values(values: impl Iterator<Item = f64>) -> SampleSummary {
        let samples = Samples::from_iter(values);
        SampleSummary {
            min: samples.percentile(0),
            median: samples.upper_percentile(50),
            max: samples.percentile(100),
        }
    }

    fn to_json(self) -> serde_json::Value {
        json!({ "min": self.min, "median": self.median, "max": self.max })
    }
}

impl Table {
    /// Adds a row for one server. Each run is a load result and the server's CPU time in seconds.
    pub fn add(
        &mut self,
        section: &'static str,
        name: &'static str,
        runs: &[(LoadResult, f64)],
        baseline_runs: &[(LoadResult, f64)],
    ) {
        let cpu_us_per_request =
            |(result, cpu_seconds): &(LoadResult, f64)| cpu_seconds * 1e6 / result.requests as f64;
        let pairs = || runs.iter().zip(baseline_runs);
        self.rows.push(Row {
            section,
            name,
            rate: SampleSummary::from_values(runs.iter().map(|(result, _)| result.rate())),
            cpu_us: SampleSummary::from_values(runs.iter().map(cpu_us_per_request)),
            p50_us: SampleSummary::from_values(runs.iter().map(|(result, _)| result.p50_us as f64)),
            p99_us: SampleSummary::from_values(runs.iter().map(|(result, _)| result.p99_us as f64)),
            ratio: SampleSummary::from_values(
                pairs().map(|(run, baseline)| run.0.rate() / baseline.0.rate()),
            ),
            cpu_ratio: SampleSummary::from_values(
                pairs().map(|(run, baseline)| cpu_us_per_request(baseline) / cpu_us_per_request(run)),
            ),
        });
    }

    /// Returns one JSON object per row.
    pub fn to_json(&self) -> String {
        let row_json = |row: &Row| {
            json!({
                "part": row.section, "server": row.name, "requests_per_second": row.rate.to_json(),
                "cpu_us_per_request": row.cpu_us.to_json(), "p50_us": row.p50_us.to_json(), "p99_us": row.p99_us.to_json(),
                "ratio": row.ratio.to_json(), "cpu_ratio": row.cpu_ratio.to_json(),
            })
        };
        self.rows.iter().fold(String::new(), |output, row| output + &row_json(row).to_string() + "\n")
    }

    pub fn to_text(&self, options: &Options) -> String {
        let mut text = String::new();
        let Options { clients, keys, value_bytes, rounds, seconds, .. } = options;
        let _ = writeln!(
            text,
            "{clients} clients in a separate single-threaded process, {keys} keys, values of {value_bytes} bytes, \
             {rounds} rounds of {seconds} s.\nFigures are medians, with the minimum and maximum in parentheses. Ratios are \
             relative to the section's first server\nin the same round. The CPU ratio is inverted, so higher is \
             better for both ratios.\n"
        );
        let _ = writeln!(
            text,
            "{:<13} {:<11} {:>24} {:>9} {:>9} {:>12} {:>20} {:>20}",
            "", "server", "requests/s", "p50 us", "p99 us", "CPU us/req", "ratio of rates", "ratio of CPU"
        );
        let mut previous_section = "";
        for row in &self.rows {
            let section = if row.section == previous_section { "" } else { row.section };
            previous_section = row.section;
            let rate = format!("{:.0} ({:.0}-{:.0})", row.rate.median, row.rate.min, row.rate.max);
            let format_ratio = |summary: SampleSummary| {
                format!("{:.2} ({:.2}-{:.2})", summary.median, summary.min, summary.max)
            };
            let _ = writeln!(
                text,
                "{section:<13} {:<11} {rate:>24} {:>9.0} {:>9.0} {:>12.1} {:>20} {:>20}",
                row.name,
                row.p50_us.median,
                row.p99_us.median,
                row.cpu_us.median,
                format_ratio(row.ratio),
                format_ratio(row.cpu_ratio)
            );
        }
        self.notes.iter().for_each(|note| _ = writeln!(text, "{note}."));
        text
    }
}
