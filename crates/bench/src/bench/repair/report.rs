//! Prints the results of `mangrove bench repair` as a table, JSON or CSV.

use serde_json::Value;

use super::args::RepairArgs;
use super::results::{CaseResult, to_millis};
use crate::error::CliError;
use crate::output::{self, Colour, Screen, TableCell, format_bytes};

/// Appends the result of a completed case to `rows`. With `--json` or `--csv`, prints the row immediately.
/// Otherwise prints only a progress line, because the table is printed at the end.
pub(super) fn emit_row(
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
            "{} of {} keys differ ({}{method_suffix}): {wall_ms:.1} ms",
            case.differing_count, case.key_count, case.divergence_pattern
        ));
    }
    rows.push(row);
    Ok(())
}

/// Formats a row as one CSV line, optionally preceded by the header line.
fn format_csv(row: &CaseResult, with_header: bool) -> String {
    format_csv_columns(&row.columns(), with_header)
}

pub(super) fn format_csv_columns(columns: &[(String, Value)], with_header: bool) -> String {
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

/// The column titles. `LEGEND` explains those that are not obvious.
const HEADER: [&str; 12] = [
    "differ", "shape", "method", "rtt", "trips", "diff", "offers", "total", "ideal", "wall", "keys/s", "CPU",
];

/// Formats all rows as a table with a title and a legend.
pub(super) fn format_table(screen: Screen, rows: &[CaseResult]) -> String {
    let Some(first) = rows.first() else { return String::new() };
    let case = &first.case;
    let mut text = format!(
        "{} nodes, {} keys of {} bytes with values of {} bytes; medians of {}\n",
        case.node_count,
        case.key_count,
        case.key_bytes,
        case.value_bytes,
        match rows.iter().map(|row| row.samples.len()).max() {
            Some(1) | None => "one run".to_owned(),
            Some(run_count) => format!("up to {run_count} runs"),
        }
    );
    let (mut header, mut legend) = (HEADER.to_vec(), LEGEND.to_owned());
    if case.request_rate > 0 {
        header.extend(["p99", "failed"]);
        legend += &format!(
            "\np99: the clients' latency during the repair, at {} requests per second (\"-\" if none was due)\n\
             failed: the clients' failed requests in all runs",
            case.request_rate
        );
    }
    text.push_str(&screen.table(&header, rows.iter().map(table_cells).collect()));
    text + &screen.wrap(&legend, LEGEND_WIDTH) + "\n"
}

pub(super) const LEGEND_WIDTH: usize = 97;
const LEGEND: &str = "\
differ: the number of differing keys
shape: the pattern of the differences (\"empty\" is the initial copy to a node without data)
method: how the differences were found (\"auto\" if there were none)
trips: the round trips needed to find the differences
diff: the bytes sent to find the differences, in both directions
offers: the bytes sent to list the differing keys and to request their entries
total: all bytes sent in both directions, before compression, and their ratio to the ideal
ideal: the size of the keys and encoded values that each side lacked
wall: the duration of the repair; with --cluster, from the end of the partition to convergence
CPU: the total CPU time of all nodes";

fn table_cells(row: &CaseResult) -> Vec<TableCell> {
    let format_median_bytes = |metric: &str| format_bytes(row.median(metric) as u64);
    let ratio = row.ratio_to_ideal().map_or(String::new(), |ratio| format!(" ({ratio:.2}x)"));
    let method = match row.methods_used() {
        methods if methods.is_empty() => row.case.requested_method.to_owned(),
        methods => methods,
    };
    let format_median_time =
        |metric: &str| row.summary(metric).map_or("-".to_owned(), |summary| format_duration(summary.median));
    let mut cells = vec![
        TableCell::coloured(Colour::Bold, row.case.differing_count.to_string()),
        TableCell::plain(row.case.divergence_pattern),
        TableCell::plain(method),
        TableCell::plain(row.case.rtt.map_or("-".to_owned(), |rtt| format!("{} ms", to_millis(rtt)))),
        TableCell::plain(row.median("round_trips").to_string()),
        // `bytes_find` is the "diff" column, and `bytes_names` is the "offers" column.
        TableCell::plain(format_median_bytes("bytes_find")),
        TableCell::plain(format_median_bytes("bytes_names")),
        TableCell::plain(format_median_bytes("bytes_total") + &ratio),
        TableCell::plain(format_median_bytes("bytes_ideal")),
        TableCell::plain(format_duration(row.median("wall_ms"))),
        TableCell::coloured(Colour::Bold, format!("{:.0}", row.median("keys_per_second"))),
        TableCell::plain(format_median_time("cpu_ms")),
    ];
    if row.case.request_rate > 0 {
        let failures: u64 = row.samples.iter().map(|sample| sample.foreground.failures).sum();
        cells.extend([format_median_time("client_p99_ms"), failures.to_string()].map(TableCell::plain));
    }
    cells
}

pub(super) fn format_duration(millis: f64) -> String {
    if millis < 10_000.0 { format!("{millis:.1} ms") } else { format!("{:.1} s", millis / 1000.0) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::bench::repair::results::BenchCase;
    use crate::bench::repair::test_support::example_case_result;

    #[test]
    fn formats_rows_as_table() {
        let rows: Vec<CaseResult> =
            [0, 1, 1_000, 100_000].map(|differing_count| example_case_result(differing_count, 3)).into();
        insta::assert_snapshot!(format_table(Screen::PLAIN, &rows));
    }

    #[test]
    fn formats_rows_as_json_and_csv() {
        insta::assert_snapshot!(output::json_line(&example_case_result(1_000, 2)).unwrap());
        let csv = format_csv(&example_case_result(1_000, 2), true)
            + &format_csv(
                &CaseResult {
                    case: BenchCase { rtt: None, ..example_case_result(1, 1).case },
                    ..example_case_result(1, 1)
                },
                false,
            );
        insta::assert_snapshot!(csv);
        let distinct_column_counts: BTreeSet<usize> =
            csv.lines().map(|line| line.split(',').count()).collect();
        assert_eq!(distinct_column_counts.len(), 1, "{distinct_column_counts:?}");
    }
}
