//! Formats the results as a text table or as JSON.

use std::fmt::Write;
use std::time::Duration;

use command::output::format_count;
use serde_json::{Value, json};

use crate::method::SessionStats;
use crate::options::Options;

/// The result of one method for one number of differing keys.
pub struct Row {
    method: &'static str,
    differing: usize,
    outcome: Result<Measurement, &'static str>,
}

struct Measurement {
    bytes: usize,
    round_trips: usize,
    rows: usize,
    cpu: Duration,
}

/// The cost of a method outside of sessions.
pub struct Overhead {
    pub method: &'static str,
    pub settings: &'static str,
    /// The CPU time per write in nanoseconds.
    pub write_ns: Option<f64>,
    pub bytes_per_key: Option<f64>,
}

/// The results of all methods.
pub struct Report {
    keys: usize,
    pub rows: Vec<Row>,
    pub overheads: Vec<Overhead>,
}

impl Row {
    /// Creates the row for a completed session. `cpu` is the total for both sides.
    pub fn measured(method: &'static str, differing: usize, session: &SessionStats, cpu: Duration) -> Row {
        let SessionStats { bytes, round_trips, rows, .. } = *session;
        Row { method, differing, outcome: Ok(Measurement { bytes, round_trips, rows, cpu }) }
    }

    pub fn skipped(method: &'static str, differing: usize, reason: &'static str) -> Row {
        Row { method, differing, outcome: Err(reason) }
    }

    fn to_json(&self, keys: usize) -> Value {
        let Row { method, differing, outcome } = self;
        match outcome {
            Ok(Measurement { bytes, round_trips, rows, cpu }) => json!({
                "method": method, "keys": keys, "differ": differing, "bytes": bytes, "round_trips": round_trips,
                "rows": rows, "cpu_us": cpu.as_nanos() as f64 / 1e3,
            }),
            Err(reason) => json!({ "method": method, "keys": keys, "differ": differing, "skipped": reason }),
        }
    }

    fn cells(&self) -> [String; 7] {
        let per_key = |number: usize| match self.differing {
            0 => "-".to_owned(),
            differing => format_significant(number as f64 / differing as f64),
        };
        let (differing, method) = (format_count(self.differing as u64), self.method.to_owned());
        match &self.outcome {
            Ok(Measurement { bytes, round_trips, rows, cpu }) => [
                differing,
                method,
                format_count(*bytes as u64),
                per_key(*bytes),
                round_trips.to_string(),
                format_nanos(cpu.as_nanos() as f64),
                if *rows == 0 { "-".to_owned() } else { per_key(*rows) },
            ],
            Err(_) => [differing, method, "-".into(), "-".into(), "-".into(), "-".into(), "-".into()],
        }
    }
}

impl Report {
    pub fn new(options: &Options) -> Report {
        Report { keys: options.keys, rows: Vec::new(), overheads: Vec::new() }
    }

    /// Returns one JSON object per row: first the sessions, then the overheads.
    pub fn to_json(&self) -> String {
        let overheads = self.overheads.iter().map(|overhead| {
            json!({
                "method": overhead.method, "keys": self.keys, "write_ns": overhead.write_ns, "bytes_a_key": overhead.bytes_per_key,
                "settings": overhead.settings,
            })
        });
        let rows = self.rows.iter().map(|row| row.to_json(self.keys));
        rows.chain(overheads).fold(String::new(), |output, object| output + &object.to_string() + "\n")
    }

    pub fn to_text(&self) -> String {
        let mut text = String::new();
        let keys = format_count(self.keys as u64);
        let _ = writeln!(
            text,
            "{keys} keys of 16 bytes on two in-memory replicas. The differing keys are random: half are updated,\nand \
             a quarter are missing on each side. Bytes cover both directions, without values, until all \
             differences\nare known. CPU covers both sides. {}\n",
            describe_machine()
        );
        let header = ["differ", "method", "bytes", "per key", "round trips", "CPU", "rows sent per key"]
            .map(str::to_owned);
        let mut sorted: Vec<&Row> = self.rows.iter().collect();
        sorted.sort_by_key(|row| row.differing);
        let mut cells = vec![header.to_vec()];
        for (index, row) in sorted.iter().enumerate() {
            if index > 0 && sorted[index - 1].differing != row.differing {
                cells.push(vec![String::new(); 7]);
            }
            cells.push(row.cells().to_vec());
        }
        text += &format_columns(&cells, 1);
        if !self.overheads.is_empty() {
            let header = ["method", "CPU per write", "memory per key"].map(str::to_owned);
            let format_optional =
                |value: Option<f64>, format: fn(f64) -> String| value.map_or("-".to_owned(), format);
            let overhead = |overhead: &Overhead| {
                let memory = format_optional(overhead.bytes_per_key, |bytes| {
                    format!("{} B", format_significant(bytes))
                });
                vec![overhead.method.to_owned(), format_optional(overhead.write_ns, format_nanos), memory]
            };
            text += "\n";
            text += &format_columns(
                &[vec![header.to_vec()], self.overheads.iter().map(overhead).collect()].concat(),
                0,
            );
            text += "\n";
            for overhead in &self.overheads {
                let _ = writeln!(text, "{}: {}.", overhead.method, overhead.settings);
            }
        }
        let mut skipped: Vec<&str> =
            self.rows.iter().filter_map(|row| row.outcome.as_ref().err().copied()).collect();
        skipped.dedup();
        skipped.iter().for_each(|reason| _ = writeln!(text, "Skipped: {reason}."));
        text
    }
}

/// Formats rows as columns. All columns except `left_aligned_column` are right-aligned.
fn format_columns(rows: &[Vec<String>], left_aligned_column: usize) -> String {
    let mut widths = vec![0; rows.first().map_or(0, Vec::len)];
    for row in rows {
        widths.iter_mut().zip(row).for_each(|(width, cell)| *width = cell.len().max(*width));
    }
    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (index, (cell, width)) in row.iter().zip(&widths).enumerate() {
            let width = *width;
            let _ = if index == left_aligned_column {
                write!(line, "{cell:<width$}  ")
            } else {
                write!(line, "{cell:>width$}  ")
            };
        }
        text += line.trim_end();
        text += "\n";
    }
    text
}

/// Formats a number with about three significant digits.
fn format_significant(number: f64) -> String {
    match number {
        n if n >= 1_000.0 => format_count(n.round() as u64),
        n if n >= 100.0 => format!("{n:.0}"),
        n if n >= 10.0 => format!("{n:.1}"),
        n => format!("{n:.2}"),
    }
}

fn format_nanos(nanos: f64) -> String {
    match nanos {
        n if n >= 1e9 => format!("{:.2} s", n / 1e9),
        n if n >= 1e6 => format!("{} ms", format_significant(n / 1e6)),
        n if n >= 1e3 => format!("{} us", format_significant(n / 1e3)),
        n => format!("{n:.0} ns"),
    }
}

/// Describes the CPU and the current load, as reported by Linux.
fn describe_machine() -> String {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let info = read("/proc/cpuinfo");
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or("unknown processor", |(_, model)| model.trim());
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let load = read("/proc/loadavg");
    let load = load.split(' ').next().unwrap_or("?");
    format!("{model}, {cores} cores, load {load}.")
}
