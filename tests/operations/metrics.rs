//! Tests of the Prometheus metrics, and of the alert rules and the Grafana dashboard in `deploy/`. Every
//! metric that an alert or a panel uses must be one that a node serves.

mod promql;
pub mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::{
    Api, ChildGuard, Cluster, FAST_REPAIR, Node, WAIT_TIMEOUT, mangrove, operator_token, run,
    run_cli_with_token, start_with_access_tokens, wait_until,
};
use http_api::METRICS;
use serde::Deserialize;
use serde_json::Value;
use service::MetricKind;

/// Metrics that can be absent on a healthy node, or during its first minute.
const OPTIONAL_METRICS: [&str; 15] = [
    "mangrove_follower_warning",
    "mangrove_link_broken",
    "mangrove_certificate_expiry_timestamp_seconds",
    "mangrove_quota_garbage_bytes",
    "mangrove_quota_garbage_limit_bytes",
    "mangrove_quota_limit_bytes",
    "mangrove_quota_refused_writes_total",
    "mangrove_quota_usage_bytes",
    "mangrove_redis_commands_total",
    "mangrove_repair_failures_total",
    "mangrove_repair_limit_bytes_per_second",
    "mangrove_repair_remaining_seconds",
    "mangrove_share_refusals_total",
    "mangrove_token_expiry_timestamp_seconds",
    "mangrove_watermark_lag_seconds",
];
/// The prefixes of the metrics that only a follower serves.
const FOLLOWER_METRIC_PREFIXES: [&str; 2] = ["mangrove_staleness_", "mangrove_upstream_"];
/// The labels that Prometheus adds to scraped series, and the bucket label of histograms.
const SCRAPE_LABELS: [&str; 3] = ["instance", "job", "le"];

#[derive(Deserialize)]
struct RuleFile {
    groups: Vec<RuleGroup>,
}

#[derive(Deserialize)]
struct RuleGroup {
    rules: Vec<AlertRule>,
}

#[derive(Deserialize)]
struct AlertRule {
    alert: String,
    expr: String,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn read_file(path: &str) -> String {
    fs::read_to_string(repo_root().join(path)).unwrap()
}

fn load_alerts() -> Vec<AlertRule> {
    let rules: RuleFile = yaml::parse(&read_file("deploy/prometheus/alerts.yaml"));
    rules.groups.into_iter().flat_map(|group| group.rules).collect()
}

/// Returns the label names of every series that a query may use.
fn known_series() -> BTreeMap<String, &'static [&'static str]> {
    let mut series =
        BTreeMap::from([("up".to_owned(), &[][..]), ("ALERTS".into(), &["alertstate", "severity"][..])]);
    for metric in METRICS.iter().flat_map(|group| group.metrics) {
        let suffixes =
            if metric.kind == MetricKind::Histogram { &["_bucket", "_sum", "_count"][..] } else { &[""] };
        series.extend(suffixes.iter().map(|suffix| (format!("{}{suffix}", metric.name), metric.labels)));
    }
    series
}

/// Asserts that an expression uses only known series and labels. Returns the labels of the series that it
/// uses.
#[track_caller]
fn assert_known_series(source: &str, expression: &str) -> BTreeSet<String> {
    let series = known_series();
    let selectors = promql::parse_selectors(expression);
    assert!(!selectors.is_empty(), "{source}: {expression}");
    let mut labels: BTreeSet<String> = SCRAPE_LABELS.map(str::to_owned).into();
    for promql::Selector { name, labels: used_labels } in selectors {
        let known_labels =
            series.get(&name).unwrap_or_else(|| panic!("{source} names {name}, which no node serves"));
        for label in used_labels {
            assert!(
                known_labels.contains(&&*label) || SCRAPE_LABELS.contains(&&*label),
                "{source}: {name} has no label {label}"
            );
        }
        labels.extend(known_labels.iter().map(|label| (*label).to_owned()));
    }
    labels
}

fn is_follower_metric(name: &str) -> bool {
    FOLLOWER_METRIC_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Starts a cluster with one follower of its first member.
fn start_with_follower(member_count: usize) -> (Cluster, Node) {
    let mut cluster = Cluster::start(member_count, &[FAST_REPAIR, &["--followers-max", "1"]].concat());
    let http = cluster.ports.next_address();
    let mut follower = Node::new(cluster.temp_dir(), "f1", http, http, &[]);
    let mut command = mangrove();
    command.args(["serve", "--name", "f1", "--memory", "--http", &http.to_string()]);
    command.args(["--follow", &format!("http://{}", cluster.api(0).address)]);
    follower.start_with(command);
    follower.wait_ready();
    (cluster, follower)
}

/// The alerts rely on these values, and on the absence of the members' metrics.
#[test]
fn follower_serves_its_metrics() {
    let (_cluster, follower) = start_with_follower(1);
    let declared = METRICS.iter().flat_map(|group| group.metrics).map(|metric| metric.name);
    let values = [
        "mangrove_is_follower 1",
        "mangrove_serving 1",
        "mangrove_upstream_connected 1",
        r#"mangrove_upstream_blocked{reason="token"} 0"#,
    ];
    let expected: Vec<&str> = declared.filter(|name| is_follower_metric(name)).chain(values).collect();
    let is_served = |text: &str, prefix: &str| text.lines().any(|line| line.starts_with(prefix));
    let metrics = wait_until("the follower serves all its metrics", WAIT_TIMEOUT, || {
        let text = follower.api().fetch("/metrics")?.text();
        let missing: Vec<_> = expected.iter().filter(|prefix| !is_served(&text, prefix)).collect();
        if missing.is_empty() { Ok(text) } else { Err(format!("missing {missing:?} in {text}")) }
    });
    for prefix in ["mangrove_behind", "mangrove_members", "mangrove_fleet_", "mangrove_oldest_unverified"] {
        assert!(!is_served(&metrics, prefix), "{prefix} in {metrics}");
    }
}

#[test]
fn member_serves_all_declared_metrics() {
    let (cluster, _follower) = start_with_follower(2);
    let api = cluster.api(0);
    api.put("a", "1");
    let (headers, report) =
        ([("content-type", "application/json")], r#"{"run":1,"uptime_ms":1,"state":"failed"}"#);
    api.send(hyper::Method::PUT, "/v1/reports/web/shop-1", &headers, report).unwrap();
    cluster.wait_equal_roots();
    let declared: BTreeSet<&str> =
        METRICS.iter().flat_map(|group| group.metrics).map(|metric| metric.name).collect();
    let is_required = |name: &&&str| !OPTIONAL_METRICS.contains(name) && !is_follower_metric(name);
    let metrics = wait_until("the nodes have converged and all metrics are present", WAIT_TIMEOUT, || {
        let text = api.fetch("/metrics").unwrap().text();
        let is_served = |name: &&&str| text.lines().any(|line| line.starts_with(**name));
        let missing: Vec<&&str> =
            declared.iter().filter(|name| !is_served(name) && is_required(name)).collect();
        let is_converged = text.contains("\nmangrove_converged 1\n");
        if is_converged && missing.is_empty() {
            Ok(text.clone())
        } else {
            Err(format!("missing {missing:?} in {text}"))
        }
    });
    for name in &declared {
        assert_eq!(metrics.matches(&format!("# TYPE {name} ")).count(), 1, "{name}");
    }
    let value = |series: &str| -> f64 {
        let line = metrics.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("no {series} in {metrics}")).parse().unwrap()
    };
    assert_eq!(value("mangrove_difference_age_seconds"), 0.0);
    assert_eq!((value("mangrove_is_follower"), value("mangrove_fleet_followers")), (0.0, 1.0));
    // The alerts select these label values.
    assert!(value(r#"mangrove_fleet_followers_fresher_than{seconds="60"}"#) <= 1.0);
    assert_eq!(value(r#"mangrove_follower_refusals_total{reason="full"}"#), 0.0);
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
fn every_alert_has_runbook_section_and_test() {
    let (runbook, cases) =
        (read_file("docs/operate/runbook.md"), read_file("deploy/prometheus/alerts.test.yaml"));
    let alerts = load_alerts();
    for AlertRule { alert, expr, labels, annotations } in &alerts {
        assert_known_series(alert, expr);
        assert!(["page", "ticket"].contains(&&*labels["severity"]), "{alert}: {labels:?}");
        for annotation in ["summary", "description"] {
            assert!(annotations[annotation].ends_with('.'), "{alert}: {annotation}");
        }
        assert_eq!(annotations["runbook"], format!("docs/operate/runbook.md#{}", alert.to_lowercase()));
        let section = runbook
            .split_once(&format!("\n### {alert}\n"))
            .map(|(_, rest)| rest.split("\n#").next().unwrap());
        assert!(
            section.is_some_and(|section| section.len() > 100),
            "docs/operate/runbook.md has no section {alert}"
        );
        assert!(
            cases.contains(&format!("\"{alert}\"")) || cases.contains(&format!("alertname: {alert}\n")),
            "no test of {alert}"
        );
    }
    let sections = runbook.lines().filter_map(|line| line.strip_prefix("### Mangrove")).count();
    assert_eq!(sections, alerts.len(), "docs/operate/runbook.md has a section for an unknown alert");
}

/// Returns the dashboard's panels, excluding rows, and its queries as `(title, expression, legend)`.
fn load_dashboard() -> (Vec<Value>, Vec<(String, String, String)>) {
    let dashboard: Value = serde_json::from_str(&read_file("deploy/grafana/mangrove.json")).unwrap();
    let panels: Vec<Value> = dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|panel| panel["type"] != "row")
        .cloned()
        .collect();
    let to_text = |value: &Value| value.as_str().unwrap().to_owned();
    let mut queries = Vec::new();
    for panel in &panels {
        for target in panel["targets"].as_array().unwrap() {
            queries.push((
                to_text(&panel["title"]),
                to_text(&target["expr"]),
                to_text(&target["legendFormat"]),
            ));
        }
    }
    for annotation in dashboard["annotations"]["list"].as_array().unwrap() {
        queries.push((to_text(&annotation["name"]), to_text(&annotation["expr"]), String::new()));
    }
    (panels, queries)
}

#[test]
fn grafana_dashboard_uses_only_served_metrics() {
    let (panels, queries) = load_dashboard();
    assert!(queries.len() > 30);
    for (title, expression, legend) in &queries {
        let labels = assert_known_series(title, expression);
        for label in legend.split("{{").skip(1).map(|rest| rest.split_once("}}").unwrap().0) {
            assert!(labels.contains(label), "{title}: no series has {label}");
        }
    }
    // Panels must not overlap, and each needs a description.
    let mut occupied = BTreeSet::new();
    for panel in &panels {
        let grid = |name: &str| panel["gridPos"][name].as_u64().unwrap();
        assert!(
            grid("x") + grid("w") <= 24 && !panel["description"].as_str().unwrap().is_empty(),
            "{}",
            panel["title"]
        );
        for (x, y) in (grid("x")..grid("x") + grid("w"))
            .flat_map(|x| (grid("y")..grid("y") + grid("h")).map(move |y| (x, y)))
        {
            assert!(occupied.insert((x, y)), "{} overlaps another panel", panel["title"]);
        }
    }
}

fn promtool(arguments: &[&str]) -> Command {
    let mut promtool = Command::new("promtool");
    promtool.args(arguments).current_dir(repo_root());
    promtool
}

#[test]
#[ignore = "needs promtool: .ci/run runs it"]
fn promtool_accepts_metrics_rules_and_queries() {
    let temp_dir = tempfile::tempdir().unwrap();
    for arguments in [
        ["check", "rules", "deploy/prometheus/alerts.yaml"],
        ["check", "config", "deploy/prometheus/prometheus.yaml"],
        ["test", "rules", "deploy/prometheus/alerts.test.yaml"],
    ] {
        // The tests of the rules need many seconds of CPU time, and other tests share the cores.
        run(&mut promtool(&arguments), 10 * WAIT_TIMEOUT).expect_code(0);
    }
    // Wrap the dashboard's queries in recording rules, so that promtool parses each expression.
    let rules: Vec<Value> = load_dashboard()
        .1
        .iter()
        .enumerate()
        .map(|(number, (_, expression, _))| {
            let expression = expression.replace("$__rate_interval", "5m");
            serde_json::json!({"record": format!("dashboard:{number}"), "expr": expression})
        })
        .collect();
    let file = temp_dir.path().join("dashboard.yaml");
    fs::write(&file, serde_json::json!({"groups": [{"name": "dashboard", "rules": rules}]}).to_string())
        .unwrap();
    run(&mut promtool(&["check", "rules", file.to_str().unwrap()]), WAIT_TIMEOUT).expect_code(0);
    // Lint the output of `/metrics`.
    let cluster = Cluster::start(1, FAST_REPAIR);
    cluster.api(0).put("a", "1");
    let metrics_file = temp_dir.path().join("metrics");
    fs::write(&metrics_file, cluster.api(0).fetch("/metrics").unwrap().text()).unwrap();
    let mut check = promtool(&["check", "metrics"]);
    let findings =
        run(check.stdin(fs::File::open(&metrics_file).unwrap()), WAIT_TIMEOUT).expect_code(0).stdout_text();
    assert_eq!(findings, "", "promtool reported problems");
}

#[test]
#[ignore = "needs Prometheus: .ci/run runs it"]
fn prometheus_discovers_services_with_the_token_of_the_manual() {
    let (mut cluster, secret) = start_with_access_tokens(1);
    let operator = operator_token(&secret);
    let api = cluster.api(0);
    let token_file = cluster.temp_dir().join("token").display().to_string();
    run_cli_with_token(
        &operator,
        api,
        &["token", "new", "prometheus", "--read=services/", "--output", &token_file],
    )
    .expect_code(0);
    run_cli_with_token(&operator, api, &["put", "services/web/a", &api.address.to_string()]).expect_code(0);
    let page = include_str!("../../docs/build/discovery.md");
    let authorization = page.split('`').find(|span| span.starts_with("authorization: ")).unwrap();
    let settings = format!(
        "scrape_configs: [{{job_name: catalogue, http_sd_configs: [{{url: '{}/v1/discovery/prometheus?prefix=services/', {}}}]}}]",
        cluster.nodes[0].url(),
        authorization.replace("FILE", &token_file)
    );
    fs::write(cluster.temp_dir().join("prometheus.yml"), settings).unwrap();
    let prometheus = Api { address: cluster.ports.next_address() };
    let mut command = Command::new("prometheus");
    command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=samples", "--log.level=warn"]);
    command.arg(format!("--web.listen-address={}", prometheus.address));
    let _process = ChildGuard(command.current_dir(cluster.temp_dir()).spawn().unwrap());
    wait_until("Prometheus finds the instance", WAIT_TIMEOUT, || {
        match prometheus.fetch("/api/v1/targets")?.text() {
            targets if targets.contains("__meta_mangrove_service") => Ok(()),
            targets => Err(targets),
        }
    });
}

#[test]
fn members_and_followers_count_the_bytes_that_compression_saves() {
    let mut cluster = Cluster::start(1, &["--followers-max", "2"]);
    cluster.api(0).put("text", "compressible ".repeat(10_000));
    for (setting, expected) in [("on", 120_000.0..f64::MAX), ("off", 0.0..1.0)] {
        let flags = ["--repair-compression", setting];
        cluster.add_node(&format!("member-{setting}"), &flags).start_and_wait();
        let follower = cluster.add_follower(&format!("follower-{setting}"), &[0], &flags);
        cluster.nodes[follower].start_and_wait();
        for node in &cluster.nodes[follower - 1..] {
            let saved_bytes = node.api().metric("mangrove_compression_saved_bytes_total");
            assert!(expected.contains(&saved_bytes), "{}: {saved_bytes}", node.name);
        }
    }
}
