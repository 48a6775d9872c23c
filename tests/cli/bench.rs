//! Runs `mangrove bench` at a small scale, and checks its results and that it removes its temporary files.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::support::{Cluster, CommandOutput, FAST_REPAIR, mangrove, run, run_cli};
use serde_json::Value;

/// The timeout is long because a benchmark starts nodes several times.
const BENCH_TIMEOUT: Duration = Duration::from_secs(240);

fn run_bench(temp_dir: &Path, arguments: &[&str]) -> CommandOutput {
    run(mangrove().arg("bench").args(arguments).args(["--dir", temp_dir.to_str().unwrap()]), BENCH_TIMEOUT)
}

fn parse_json_lines(output: &CommandOutput) -> Vec<Value> {
    output.stdout_text().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[track_caller]
fn assert_dir_empty(temp_dir: &Path) {
    let leftovers: Vec<_> = fs::read_dir(temp_dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(leftovers.is_empty(), "{leftovers:?}");
}

#[test]
fn rejects_invalid_arguments_without_starting_nodes() {
    let temp_dir = tempfile::tempdir().unwrap();
    for (arguments, expected) in [
        (["repair", "--keys", "10", "--differ", "11"].as_slice(), "--differ is 11"),
        (&["repair", "--keys", "0", "--differ", "0"], "--keys is 0"),
        (&["repair", "--nodes", "1"], "--nodes is 1"),
        (&["repair", "--shape", "round"], "--shape is \"round\""),
        (&["repair", "--shape", "changed"], "requires --restart"),
        (&["repair", "--keys", "900000000", "--value-size", "1048576"], "may need"),
        (&["repair", "--plot", "nowhere/at/all.svg"], "--plot is nowhere/at/all.svg"),
        (&["repair", "--cluster", "http://127.0.0.1:1"], "--cluster lists only one node"),
        (&["load", "--keys", "0"], "--keys is 0"),
        (&["load", "--value-size", "99999999"], "--value-size must be at most"),
        (&["load", "--endpoint", "http://127.0.0.1:1", "--with-repair"], "--with-repair"),
        (
            &["load", "--endpoint", "http://127.0.0.1:1", "--scenario", "ttl"],
            "--scenario ttl stops and starts",
        ),
    ] {
        let output = run_bench(temp_dir.path(), arguments).expect_code(2);
        assert!(output.stdout.is_empty() && output.stderr.lines().count() == 1, "{}", output.stderr);
        assert!(output.stderr.contains(expected), "{}", output.stderr);
        assert_dir_empty(temp_dir.path());
    }
    let missing_dir = temp_dir.path().join("missing");
    assert!(run_bench(&missing_dir, &["repair"]).expect_code(2).stderr.contains("is not a directory"));
}

#[test]
fn load_benchmark_runs_on_temporary_nodes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let output = run_bench(
        temp_dir.path(),
        &["load", "--seconds", "1", "--keys", "500", "--clients", "8", "--durability", "interval", "--json"],
    )
    .expect_code(0);
    let phases = parse_json_lines(&output);
    let [phase] = phases.as_slice() else { panic!("{}", output.stdout_text()) };
    assert_eq!((&phase["failed"], &phase["unsent"]), (&0.into(), &0.into()), "{phase:#}");
    for operation in ["put", "get"] {
        let row = &phase["operations"][operation];
        assert!(row["requests"].as_u64().unwrap() > 10, "{phase:#}");
        let latencies =
            ["p50_us", "p90_us", "p99_us", "p999_us", "max_us"].map(|name| row[name].as_u64().unwrap());
        assert!(latencies[0] > 0 && latencies.is_sorted(), "{phase:#}");
    }
    assert_dir_empty(temp_dir.path());

    // The fixed rate is low enough for any machine to send every scheduled request.
    let output = run_bench(
        temp_dir.path(),
        &["load", "--seconds", "2", "--keys", "100", "--rate", "50", "--mix", "get=1", "--json"],
    )
    .expect_code(0);
    let phase = &parse_json_lines(&output)[0];
    assert!((90..=101).contains(&phase["requests"].as_u64().unwrap()), "{phase:#}");
    assert_eq!(phase["failed"], 0);
}

#[test]
fn load_benchmark_fails_if_its_writes_fail() {
    let cluster = Cluster::start(1, &[]);
    let arguments = ["bench", "load", "--seconds=1", "--keys=10", "--clients=2", "--w=3", "--json"];
    let output = run_cli(cluster.api(0), &arguments).expect_code(1);
    assert!(
        output.stderr.contains("put requests failed") && output.stderr.contains("members"),
        "{}",
        output.stderr
    );
    assert_eq!(parse_json_lines(&output)[0]["operations"]["put"]["requests"], 0);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn load_benchmark_measures_clients_during_a_repair() {
    let temp_dir = tempfile::tempdir().unwrap();
    let arguments = "load --with-repair --seconds 1 --keys 2000 --clients 4 --rate 50 --json";
    let output = run_bench(temp_dir.path(), &Vec::from_iter(arguments.split(' '))).expect_code(0);
    let phases = parse_json_lines(&output);
    let governors = Vec::from_iter(phases.iter().map(|phase| phase["repair"]["governor"].as_str()));
    assert_eq!(governors, [None, Some("on"), Some("off")], "{}", output.stdout_text());
    for phase in &phases {
        assert!(phase["failed"] == 0 && phase["requests"].as_u64().unwrap() > 0, "{phase:#}");
        let repair = &phase["repair"];
        assert!(repair["ended"] != true || repair["entries"].as_u64().unwrap() >= 2_000, "{phase:#}");
    }
    assert_dir_empty(temp_dir.path());
}

#[test]
fn repair_benchmark_runs_on_temporary_nodes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let chart_dir = tempfile::tempdir().unwrap();
    let chart = chart_dir.path().join("chart.svg");
    let output = run_bench(
        temp_dir.path(),
        &[
            "repair",
            "--keys",
            "2000",
            "--differ",
            "0,10,100",
            "--repeat",
            "1",
            "--json",
            "--plot",
            chart.to_str().unwrap(),
        ],
    )
    .expect_code(0);
    let rows = parse_json_lines(&output);
    let differences: Vec<u64> = rows.iter().map(|row| row["differ"].as_u64().unwrap()).collect();
    // The first row measures the repair of an empty node.
    assert_eq!(differences, [2_000, 0, 10, 100], "{}", output.stdout_text());
    for row in &rows {
        let number = |name: &str| row[name].as_f64().unwrap_or_else(|| panic!("no {name} in {row:#}"));
        assert_eq!((&row["keys"], &row["rtt_ms"], &row["nodes"]), (&2_000.into(), &0.into(), &2.into()));
        assert!(number("wall_ms") > 0.0 && (!cfg!(target_os = "linux") || number("cpu_ms") > 0.0), "{row:#}");
        let (diff_bytes, total, ideal) = (number("bytes_find"), number("bytes_total"), number("bytes_ideal"));
        assert!(diff_bytes <= total && ideal <= total && total > 0.0, "{row:#}");
        if number("differ") > 0.0 {
            assert!(number("keys_per_second") > 0.0 && ideal > 100.0 * number("differ"), "{row:#}");
            assert!(number("found") >= number("differ"), "{row:#}");
        } else {
            assert_eq!((ideal, number("round_trips")), (0.0, 1.0), "{row:#}");
        }
    }
    assert!(fs::read_to_string(&chart).unwrap().contains("<polyline"));
    assert_dir_empty(temp_dir.path());
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn repair_benchmark_begins_with_its_conclusion() {
    let temp_dir = tempfile::tempdir().unwrap();
    let output = run_bench(temp_dir.path(), &["repair", "--keys=2000", "--differ=100", "--repeat=1"]);
    let text = output.expect_code(0).stdout_text().replace('\n', " ");
    assert!(
        text.starts_with("Repairing 100 of 2,000 keys took ") && text.contains("times the ideal"),
        "{text}"
    );
}

/// Checks that the phases of a single restart add up, and that the node received what it had missed.
#[track_caller]
fn assert_restart_is_accounted_for(row: &Value) {
    let number = |name: &str| row[name].as_f64().unwrap_or_else(|| panic!("no {name} in {row:#}"));
    let phases = ["open_ms", "connect_ms", "hints_ms", "search_ms", "proof_ms"].map(number);
    let total = number("current_ms").max(number("ready_ms"));
    assert!((phases.iter().sum::<f64>() - total).abs() < 0.01, "{row:#}");
    assert!(number("open_ms") > 0.0 && number("open_ms") <= number("current_ms"), "{row:#}");
    assert!(number("hints_ms") + number("search_ms") > 0.0, "{row:#}");
    assert!(number("received") >= number("differ"), "{row:#}");
    assert!(
        !cfg!(target_os = "linux") || number("cpu_peers_ms") + number("cpu_restarted_ms") > 0.0,
        "{row:#}"
    );
}

#[test]
fn repair_benchmark_measures_a_member_that_restarts() {
    let temp_dir = tempfile::tempdir().unwrap();
    let arguments = "repair --restart --keys 1000 --differ 400 --shape changed --repeat 1 --json";
    let output = run_bench(temp_dir.path(), &Vec::from_iter(arguments.split(' '))).expect_code(0);
    let rows = parse_json_lines(&output);
    let [row] = rows.as_slice() else { panic!("{}", output.stdout_text()) };
    assert!(row["restart"] == "clean" && row["shape"] == "changed" && row["differ"] == 400, "{row:#}");
    assert_restart_is_accounted_for(row);
    assert_dir_empty(temp_dir.path());
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn repair_benchmark_measures_a_killed_member_beside_clients() {
    let temp_dir = tempfile::tempdir().unwrap();
    let arguments = "repair --restart kill --keys 1000 --differ 400 --shape missing,changed --nodes 3 \
                     --engine fjall --rtt 40ms --rate 200 --repeat 1 --json";
    let output = run_bench(temp_dir.path(), &Vec::from_iter(arguments.split(' '))).expect_code(0);
    let rows = parse_json_lines(&output);
    assert_eq!(rows.len(), 2, "{}", output.stdout_text());
    for row in &rows {
        assert!(row["restart"] == "kill" && row["client_failures"] == 0, "{row:#}");
        assert!(row["client_requests"].as_u64().unwrap() > 0, "{row:#}");
        assert_restart_is_accounted_for(row);
    }
    assert_dir_empty(temp_dir.path());
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn repair_benchmark_reports_latency_of_clients() {
    let temp_dir = tempfile::tempdir().unwrap();
    let case = ["repair", "--keys", "500", "--differ", "100", "--repeat", "1"];
    let arguments = [case.as_slice(), &["--rtt", "80ms", "--rate", "100", "--json"]].concat();
    let output = run_bench(temp_dir.path(), &arguments).expect_code(0);
    let rows = parse_json_lines(&output);
    assert_eq!(rows.len(), 2, "{}", output.stdout_text());
    for row in &rows {
        let number = |name: &str| row[name].as_f64().unwrap_or_else(|| panic!("no {name} in {row:#}"));
        assert_eq!(["rtt_ms", "rate", "client_failures"].map(number), [80.0, 100.0, 0.0], "{row:#}");
        // A repair takes at least one round trip, in which eight requests are due.
        assert!(number("client_requests") >= 8.0 && number("client_p99_ms") > 0.0, "{row:#}");
        assert!(number("found") >= number("differ"), "{row:#}");
    }
    assert_dir_empty(temp_dir.path());
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn repair_benchmark_runs_against_existing_cluster() {
    let cluster = Cluster::start_for_faults(3, &[FAST_REPAIR, &["--allow-drills"]].concat());
    let urls: Vec<String> = (0..3).map(|index| format!("http://{}", cluster.api(index).address)).collect();
    let arguments = [
        "bench",
        "repair",
        "--cluster",
        &urls.join(","),
        "--keys",
        "200",
        "--differ",
        "20",
        "--repeat",
        "1",
        "--isolate",
        "8s",
        "--json",
    ];
    let output = run(mangrove().args(arguments), BENCH_TIMEOUT).expect_code(0);
    let rows = parse_json_lines(&output);
    assert_eq!((&rows[0]["differ"], &rows[0]["cpu_ms"]), (&20.into(), &Value::Null));
    assert!(rows[0]["wall_ms"].as_f64().unwrap() < 60_000.0, "{}", output.stdout_text());
    assert!(rows[0]["bytes_ideal"].as_f64().unwrap() > 2_000.0, "{}", output.stdout_text());
    cluster.wait_equal_roots();
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn ttl_scenario_frees_expired_keys_while_node_is_down() {
    let temp_dir = tempfile::tempdir().unwrap();
    let output =
        run_bench(temp_dir.path(), &["load", "--scenario", "ttl", "--keys", "2000", "--json"]).expect_code(0);
    let rows = parse_json_lines(&output);
    let row_value = |name: &str, note: &str| {
        let is_match = |row: &&Value| {
            row["row"] == name && row["note"].as_str().is_none_or(|row_note| row_note.starts_with(note))
        };
        rows.iter().rfind(is_match).unwrap_or_else(|| panic!("{name}, {note}: {}", output.stdout_text()))["value"]
            .as_f64()
            .unwrap()
    };
    let on_disk = "rows a node has on disk";
    assert!(row_value(on_disk, "all keys written") > 0.0, "{}", output.stdout_text());
    assert_eq!(row_value(on_disk, "all expired"), 0.0, "{}", output.stdout_text());
    let memory = |phase| row_value("tree and sketch", phase);
    assert!(memory("all expired") < memory("all keys written") / 2.0, "{}", output.stdout_text());
    assert!(
        row_value("nothing left of any key", "after") >= 0.0
            && row_value("the third node back, as empty", "") > 0.0
    );
    assert_dir_empty(temp_dir.path());
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn many_scenario_measures_listings_and_batches() {
    let temp_dir = tempfile::tempdir().unwrap();
    let arguments = ["load", "--scenario", "many", "--keys", "3000", "--seconds", "1", "--json"];
    let rows = parse_json_lines(&run_bench(temp_dir.path(), &arguments).expect_code(0));
    let values: Vec<f64> = rows.iter().map(|row| row["value"].as_f64().unwrap()).collect();
    assert!(values.len() == 6 && values.iter().all(|value| *value > 0.0), "{rows:?}");
    // Batches are faster than single writes because a whole batch shares one flush.
    assert!(rows[5]["unit"] == "times" && values[5] > 1.0, "{rows:?}");
    assert_dir_empty(temp_dir.path());
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow: .ci/run slow runs it"]
fn ranges_scenario_compares_two_sizes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let arguments = ["load", "--scenario", "ranges", "--engine", "fjall", "--keys", "3000", "--json"];
    let rows = parse_json_lines(&run_bench(temp_dir.path(), &arguments).expect_code(0));
    assert!(rows.len() == 2 && rows.iter().all(|row| row["value"].as_f64().unwrap() > 0.0), "{rows:?}");
    assert_dir_empty(temp_dir.path());
}

/// Waits for the grace period before tombstones are purged, which takes more than six minutes.
#[test]
#[ignore = "takes seven minutes: cargo test -p mangrove --test system bench:: -- --ignored"]
fn deletes_scenario_reclaims_disk_space() {
    let temp_dir = tempfile::tempdir().unwrap();
    let arguments = ["load", "--scenario", "deletes", "--keys", "2000", "--json"];
    let timeout = Duration::from_secs(900);
    let output = run(
        mangrove().arg("bench").args(arguments).args(["--dir", temp_dir.path().to_str().unwrap()]),
        timeout,
    );
    let rows = parse_json_lines(&output.expect_code(0));
    let last_value =
        |name: &str| rows.iter().rfind(|row| row["row"] == name).unwrap()["value"].as_f64().unwrap();
    assert_eq!(last_value("rows a node has on disk"), 0.0);
    assert!(last_value("tombstones off the disks") >= 360.0);
    assert_dir_empty(temp_dir.path());
}

#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn watch_scenario_measures_watch_overhead() {
    let temp_dir = tempfile::tempdir().unwrap();
    let arguments =
        ["load", "--scenario", "watch", "--seconds", "1", "--keys", "2000", "--clients", "4", "--json"];
    let rows = parse_json_lines(&run_bench(temp_dir.path(), &arguments).expect_code(0));
    let names: Vec<&str> = rows.iter().map(|row| row["row"].as_str().unwrap()).collect();
    assert_eq!(names.len(), 4, "{names:?}");
    assert!(rows.iter().all(|row| row["value"].as_f64().unwrap() > 0.0), "{rows:#?}");
    // Only the watches of the second row receive events. The exact count varies, because rapid writes to one
    // key are coalesced.
    assert!(!rows[1]["note"].as_str().unwrap().ends_with("; 0 events"), "{rows:#?}");
    assert!(rows[0]["note"].as_str().unwrap().ends_with("; 0 events"), "{rows:#?}");
    assert_dir_empty(temp_dir.path());
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn history_benchmark_compares_variants_and_searches_a_full_history() {
    let temp_dir = tempfile::tempdir().unwrap();
    let arguments = ["history", "--keys=100", "--rounds=1", "--history-mib=1", "--json"];
    let rows = parse_json_lines(&run_bench(temp_dir.path(), &arguments).expect_code(0));
    assert!(rows[..5].iter().all(|row| row["rate_percent"].as_f64() > Some(0.0)), "{rows:?}");
    assert!(rows[6]["changes"] == 100 && rows[6]["history_bytes"].as_u64() > Some(0), "{rows:?}");
    assert_dir_empty(temp_dir.path());
}
