//! The result rows of a scenario, printed as a table or as JSON lines.

use serde::Serialize;

use crate::bench::stats::round_to_hundredths;
use crate::error::CliError;
use crate::output::{self, Screen, TableCell};

/// One result of a scenario.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct ResultRow {
    /// The name of the metric.
    #[serde(rename = "row")]
    name: &'static str,
    value: f64,
    unit: &'static str,
    /// A remark on how the value was measured. It may be empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    note: String,
}

impl ResultRow {
    pub(crate) fn new(name: &'static str, value: f64, unit: &'static str) -> Self {
        Self { name, value: round_to_hundredths(value), unit, note: String::new() }
    }

    pub(crate) fn with_note(mut self, note: impl Into<String>) -> Self {
        self.note = note.into();
        self
    }
}

/// A callback that receives each result of a scenario.
pub(crate) type RowSink<'a> = &'a mut dyn FnMut(ResultRow) -> Result<(), CliError>;

/// Prints results, either immediately as JSON lines or as one table at the end.
pub(crate) struct Reporter {
    title: &'static str,
    json: bool,
    rows: Vec<ResultRow>,
}

impl Reporter {
    pub(crate) fn new(title: &'static str, json: bool) -> Self {
        Self { title, json, rows: Vec::new() }
    }

    pub(crate) fn add(&mut self, row: ResultRow) -> Result<(), CliError> {
        if self.json {
            output::print(output::json_line(&row)?)?;
        }
        self.rows.push(row);
        Ok(())
    }

    pub(crate) fn finish(self) -> Result<(), CliError> {
        if self.json || self.rows.is_empty() {
            return Ok(());
        }
        output::print(format_table(Screen::stdout(), self.title, &self.rows))
    }
}

fn format_table(screen: Screen, title: &str, rows: &[ResultRow]) -> String {
    let to_cells = |row: &ResultRow| {
        let value =
            if row.value >= 100.0 { format!("{:.0}", row.value) } else { format!("{:.2}", row.value) };
        [row.name.to_owned(), value, row.unit.to_owned(), row.note.clone()].map(TableCell::plain).to_vec()
    };
    screen.table(&[title, "", "", ""], rows.iter().map(to_cells).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_rows_as_table_and_json() {
        let rows = [
            ResultRow::new("single PUT, fsync", 4_321.987, "a second"),
            ResultRow::new("visible on all nodes, p50", 2.345, "ms").with_note("500 writes"),
        ];
        insta::assert_snapshot!(format_table(Screen::PLAIN, "three nodes, one machine", &rows));
        insta::assert_snapshot!(serde_json::to_string(&rows[1]).unwrap());
    }
}
