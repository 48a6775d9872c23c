//! Formats the output of `--samples`, which `benches/publish` reads.

use serde_json::json;

/// Returns one measured value as a line of JSON.
pub fn sample_line(system: &str, metric: &str, value: f64) -> String {
    format!("{}\n", json!({ "system": system, "metric": metric, "value": value }))
}
