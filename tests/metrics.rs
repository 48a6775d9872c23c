//! What nodes tell Prometheus, and what goes with it in deploy/: alerts with what to do at each, and the dashboard. Every metric
//! that these name is one that a node serves.

mod promql;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::{Cluster, QUICK, SOON, run, until};
use http_api::{METRICS, MetricKind};
use serde::Deserialize;
use serde_json::Value;

/// Absent where all is well, or for the first minute.
const NOT_ALWAYS: [&str; 5] = [
    "mangrove_certificate_expiry_timestamp_seconds",
    "mangrove_repair_failures_total",
    "mangrove_repair_limit_bytes_per_second",
    "mangrove_repair_remaining_seconds",
    "mangrove_watermark_lag_seconds",
];
/// Prometheus' own labels, and those that it gives to whatever it scrapes.
const SCRAPED: [&str; 3] = ["instance", "job", "le"];

#[derive(Deserialize)]
struct Rules {
    groups: Vec<Group>,
}

#[derive(Deserialize)]
struct Group {
    rules: Vec<Rule>,
}

#[derive(Deserialize)]
struct Rule {
    alert: String,
    expr: String,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn text(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

fn alerts() -> Vec<Rule> {
    let rules: Rules = yaml::read(&text("deploy/prometheus/alerts.yaml"));
    rules.groups.into_iter().flat_map(|group| group.rules).collect()
}

/// Every series that a node may have, with its labels.
fn series() -> BTreeMap<String, &'static [&'static str]> {
    let mut series =
        BTreeMap::from([("up".to_owned(), &[][..]), ("ALERTS".into(), &["alertstate", "severity"][..])]);
    for metric in METRICS.iter().flat_map(|group| group.metrics) {
        let parts =
            if metric.kind == MetricKind::Histogram { &["_bucket", "_sum", "_count"][..] } else { &[""] };
        series.extend(parts.iter().map(|part| (format!("{}{part}", metric.name), metric.labels)));
    }
    series
}

/// Fails where an expression names a series or a label that no node has. Says which labels its series have.
#[track_caller]
fn names_what_is_served(whose: &str, expression: &str) -> BTreeSet<String> {
    let series = series();
    let named = promql::named(expression);
    assert!(!named.is_empty(), "{whose}: {expression}");
    let mut labels: BTreeSet<String> = SCRAPED.map(str::to_owned).into();
    for promql::Named { name, labels: chosen } in named {
        let has = series.get(&name).unwrap_or_else(|| panic!("{whose} names {name}, which no node serves"));
        for label in chosen {
            assert!(
                has.contains(&&*label) || SCRAPED.contains(&&*label),
                "{whose}: {name} has no label {label}"
            );
        }
        labels.extend(has.iter().map(|label| (*label).to_owned()));
    }
    labels
}

#[test]
fn a_node_serves_the_metrics_of_the_table() {
    let cluster = Cluster::start(2, QUICK);
    let api = cluster.api(0);
    api.put("a", "1");
    cluster.wait_equal_roots();
    let table: BTreeSet<&str> =
        METRICS.iter().flat_map(|group| group.metrics).map(|metric| metric.name).collect();
    let metrics = until("both agree, and all is measured", SOON, || {
        let text = api.fetch("/metrics").unwrap().text();
        let served = |name: &&&str| text.lines().any(|line| line.starts_with(**name));
        let missing: Vec<&&str> =
            table.iter().filter(|name| !served(name) && !NOT_ALWAYS.contains(name)).collect();
        let agree = text.contains("\nmangrove_converged 1\n");
        if agree && missing.is_empty() {
            Ok(text.clone())
        } else {
            Err(format!("missing {missing:?} in {text}"))
        }
    });
    for name in &table {
        assert_eq!(metrics.matches(&format!("# TYPE {name} ")).count(), 1, "{name}");
    }
    let value = |series: &str| -> f64 {
        let line = metrics.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("no {series} in {metrics}")).parse().unwrap()
    };
    assert_eq!(value("mangrove_difference_age_seconds"), 0.0);
    assert_eq!(value(r#"mangrove_member_up{member="n2"}"#), 1.0);
    assert_eq!(value(r#"mangrove_http_requests_total{call="put",status="2xx"}"#), 1.0);
    assert!(value("mangrove_flush_duration_seconds_count") >= 1.0);
    assert!(value(r#"mangrove_repair_sessions_total{outcome="identical"}"#) >= 1.0);
    assert!(value("mangrove_disk_free_bytes") <= value("mangrove_disk_size_bytes"));
    assert!(value(r#"mangrove_data_bytes{part="engine"}"#) > 0.0);
    assert!(value("process_resident_memory_bytes") > 1e6);
    assert!(value("mangrove_peer_sent_bytes_total") > 0.0);
}

#[test]
fn every_alert_says_what_to_do() {
    let (manual, cases) = (text("docs/runbook.md"), text("deploy/prometheus/alerts.test.yaml"));
    let alerts = alerts();
    for Rule { alert, expr, labels, annotations } in &alerts {
        names_what_is_served(alert, expr);
        assert!(["page", "ticket"].contains(&&*labels["severity"]), "{alert}: {labels:?}");
        for said in ["summary", "description"] {
            assert!(annotations[said].ends_with('.'), "{alert}: {said}");
        }
        assert_eq!(annotations["runbook"], format!("docs/runbook.md#{}", alert.to_lowercase()));
        let section =
            manual.split_once(&format!("\n### {alert}\n")).map(|(_, rest)| rest.split("\n#").next().unwrap());
        assert!(section.is_some_and(|section| section.len() > 100), "docs/runbook.md has no section {alert}");
        assert!(
            cases.contains(&format!("\"{alert}\"")) || cases.contains(&format!("alertname: {alert}\n")),
            "no test of {alert}"
        );
    }
    let sections = manual.lines().filter_map(|line| line.strip_prefix("### Mangrove")).count();
    assert_eq!(sections, alerts.len(), "a section of docs/runbook.md is of no alert");
}

/// The panels of the dashboard, its rows aside, and every expression with what shows it.
fn dashboard() -> (Vec<Value>, Vec<(String, String, String)>) {
    let dashboard: Value = serde_json::from_str(&text("deploy/grafana/mangrove.json")).unwrap();
    let panels: Vec<Value> = dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|panel| panel["type"] != "row")
        .cloned()
        .collect();
    let word = |value: &Value| value.as_str().unwrap().to_owned();
    let mut shown = Vec::new();
    for panel in &panels {
        for target in panel["targets"].as_array().unwrap() {
            shown.push((word(&panel["title"]), word(&target["expr"]), word(&target["legendFormat"])));
        }
    }
    for note in dashboard["annotations"]["list"].as_array().unwrap() {
        shown.push((word(&note["name"]), word(&note["expr"]), String::new()));
    }
    (panels, shown)
}

#[test]
fn the_dashboard_shows_what_nodes_serve() {
    let (panels, shown) = dashboard();
    assert!(shown.len() > 30);
    for (title, expression, legend) in &shown {
        let labels = names_what_is_served(title, expression);
        for label in legend.split("{{").skip(1).map(|rest| rest.split_once("}}").unwrap().0) {
            assert!(labels.contains(label), "{title}: no series has {label}");
        }
    }
    // No panel hides another, and each says what it shows.
    let mut taken = BTreeSet::new();
    for panel in &panels {
        let at = |name: &str| panel["gridPos"][name].as_u64().unwrap();
        assert!(
            at("x") + at("w") <= 24 && !panel["description"].as_str().unwrap().is_empty(),
            "{}",
            panel["title"]
        );
        for (x, y) in
            (at("x")..at("x") + at("w")).flat_map(|x| (at("y")..at("y") + at("h")).map(move |y| (x, y)))
        {
            assert!(taken.insert((x, y)), "{} lies on another panel", panel["title"]);
        }
    }
}

fn promtool(arguments: &[&str]) -> Command {
    let mut promtool = Command::new("promtool");
    promtool.args(arguments).current_dir(root());
    promtool
}

#[test]
#[ignore = "needs promtool: .ci/run runs it"]
fn promtool_takes_metrics_rules_and_expressions() {
    let home = tempfile::tempdir().unwrap();
    for arguments in [
        ["check", "rules", "deploy/prometheus/alerts.yaml"],
        ["check", "config", "deploy/prometheus/prometheus.yaml"],
        ["test", "rules", "deploy/prometheus/alerts.test.yaml"],
    ] {
        run(&mut promtool(&arguments), SOON).expect(0);
    }
    // What the dashboard asks, as rules: so promtool reads each expression.
    let rules: Vec<Value> = dashboard()
        .1
        .iter()
        .enumerate()
        .map(|(number, (_, expression, _))| {
            let expression = expression.replace("$__rate_interval", "5m");
            serde_json::json!({"record": format!("shown:{number}"), "expr": expression})
        })
        .collect();
    let file = home.path().join("shown.yaml");
    fs::write(&file, serde_json::json!({"groups": [{"name": "shown", "rules": rules}]}).to_string()).unwrap();
    run(&mut promtool(&["check", "rules", file.to_str().unwrap()]), SOON).expect(0);
    // What a node serves.
    let cluster = Cluster::start(1, QUICK);
    cluster.api(0).put("a", "1");
    let served = home.path().join("metrics");
    fs::write(&served, cluster.api(0).fetch("/metrics").unwrap().text()).unwrap();
    let mut check = promtool(&["check", "metrics"]);
    let said = run(check.stdin(fs::File::open(&served).unwrap()), SOON).expect(0).text();
    assert_eq!(said, "", "promtool finds fault");
}
