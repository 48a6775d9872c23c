//! Pages under docs/ that are made from the program: docs/metrics.md here, docs/errors.md and docs/http-fields.md below.

mod errors;
mod fields;

use std::path::Path;

use http_api::{METRICS, Metric};

const HEAD: &str = "\
# Metrics

Every node serves these metrics at `GET /metrics`, in the text format of Prometheus. They are ordered by the questions that you ask when something is wrong.

- Each node speaks for itself. Watch the worst one: `max(mangrove_difference_age_seconds)`.
- Times are in seconds, sizes in bytes. A histogram has the series `_bucket`, `_sum` and `_count`.
- Counters (`_total`) begin at 0 when the process starts. Those of repair sessions and of forgotten deletes also begin again after a damaged record was
  healed.
- `deploy/prometheus/alerts.yaml` has alerts, and the [runbook](runbook.md) says what to do at each. `deploy/grafana/mangrove.json` is a dashboard.

This page is generated from the program.
";

/// The whole page.
fn page() -> String {
    let mut text = HEAD.to_owned();
    for group in METRICS {
        text.push_str(&format!("\n## {}\n\n| metric | kind | what it says |\n|---|---|---|\n", group.title));
        text.extend(group.metrics.iter().map(row));
    }
    text
}

fn row(Metric { name, kind, labels, help }: &Metric) -> String {
    let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(", ")) };
    format!("| `{name}{labels}` | {} | {help} |\n", kind.name())
}

#[test]
fn the_page_of_metrics_is_what_the_table_says() {
    hold("metrics.md", &page());
}

/// Fails the test where a page is not as the program says it. `UPDATE_DOCS=1` writes the page instead.
#[track_caller]
pub(crate) fn hold(name: &str, wanted: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(name);
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, wanted).unwrap();
    }
    let there = std::fs::read_to_string(&path).unwrap_or_default();
    let differs = there.lines().zip(wanted.lines()).position(|(one, other)| one != other);
    assert!(
        there == wanted,
        "docs/{name} differs from what the program says, first in line {}: write it again with \
         UPDATE_DOCS=1 cargo test -p mangrove --lib, and read the difference",
        differs.map_or_else(|| there.lines().count().min(wanted.lines().count()) + 1, |line| line + 1)
    );
}
