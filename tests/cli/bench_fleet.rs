//! Runs `mangrove bench fleet` at a tiny scale, and checks its results and that it removes its temporary files.
//!
//! The benchmark fails unless its followers reach the members' root, so each successful run shows that they did.

use std::fs;
use std::time::Duration;

use crate::support::{CommandOutput, mangrove, run};
use serde_json::Value;

/// The timeout exceeds `--wait-seconds`, so that a failure shows the benchmark's own error.
const BENCH_TIMEOUT: Duration = Duration::from_secs(400);

/// Runs the benchmark with flags that are separated by spaces, and checks that it leaves no files.
fn run_fleet(flags: &str) -> CommandOutput {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut command = mangrove();
    command.args(["bench", "fleet", "--wait-seconds", "180", "--dir"]).arg(temp_dir.path());
    let output = run(command.args(flags.split(' ')), BENCH_TIMEOUT);
    assert_eq!(fs::read_dir(temp_dir.path()).unwrap().count(), 0, "{}", output.stderr);
    output
}

#[derive(Debug)]
struct Results {
    rows: Vec<Value>,
    stderr: String,
}

impl Results {
    fn of(flags: &str) -> Self {
        let output = run_fleet(&format!("{flags} --json")).expect_code(0);
        let rows = output.stdout_text().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        Self { rows, stderr: output.stderr }
    }

    fn row(&self, name: &str) -> &Value {
        self.rows.iter().find(|row| row["row"] == name).unwrap_or_else(|| panic!("no {name}: {self:#?}"))
    }

    fn value(&self, name: &str) -> f64 {
        self.row(name)["value"].as_f64().unwrap()
    }

    fn note(&self, name: &str) -> &str {
        self.row(name)["note"].as_str().unwrap()
    }

    /// Checks that the row `ratio` is the quotient of two other rows, allowing for rounding to two decimals.
    #[track_caller]
    fn assert_ratio(&self, ratio: &str, dividend: &str, divisor: &str) {
        let [ratio, dividend, divisor] = [ratio, dividend, divisor].map(|name| self.value(name));
        assert!(dividend > 0.0 && divisor > 0.0, "{self:#?}");
        let (min, max) = ((dividend - 0.01) / (divisor + 0.01), (dividend + 0.01) / (divisor - 0.01));
        assert!((min - 0.01..=max + 0.01).contains(&ratio), "{self:#?}");
    }
}

#[test]
fn rejects_sizes_that_cannot_work() {
    for (flags, expected) in [
        ("--relays 9", "--relays is 9, but must be from 10 to 200"),
        ("--followers 2 --relays 3", "--relays is 3, but must be from 0 to 2"),
        ("--part catch-up --missed-keys 900000000000000", "may need"),
    ] {
        let output = run_fleet(flags).expect_code(2);
        assert!(output.stdout.is_empty() && output.stderr.lines().count() == 1, "{}", output.stderr);
        assert!(output.stderr.contains(expected), "{}", output.stderr);
    }
}

/// The members have six slots, so at least one follower replicates through the relay.
#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn fill_times_followers_behind_a_relay() {
    let results = Results::of("--part fill --followers 7 --slots 2 --keys 100 --writes 5");
    assert_eq!(results.rows.len(), 4, "{results:#?}");
    assert_eq!(results.note("all followers identical"), "7 followers, 1 of them relays, 100 keys");
    assert!(results.note("write on all followers, p50").starts_with("5 writes"), "{results:#?}");
    let latencies =
        ["p50", "p99", "max"].map(|name| results.value(&format!("write on all followers, {name}")));
    assert!(latencies[0] > 0.0 && latencies.is_sorted(), "{results:#?}");
}

/// Waits for the watermark, which takes about half a minute.
#[test]
#[cfg(target_os = "linux")]
fn idle_reports_the_usage_of_followers() {
    let results = Results::of("--part idle --followers 2 --keys 100 --idle-seconds 1");
    let counts_writes = !results.stderr.contains("skipping the idle disk writes");
    let resources =
        [("memory", 1.0), ("private memory", 1.0), ("threads", 1.0), ("CPU", 0.0), ("disk writes", 0.0)];
    let resources = &resources[..if counts_writes { 5 } else { 4 }];
    assert_eq!(results.rows.len(), 2 * resources.len(), "{results:#?}");
    for (resource, least) in resources {
        let [median, max] =
            ["median", "max"].map(|name| results.value(&format!("idle follower {resource}, {name}")));
        assert!([*least, median, max].is_sorted(), "{results:#?}");
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn load_compares_put_rates_or_says_why_it_cannot() {
    let results = Results::of("--part load --slots 1 --keys 100 --clients 3 --load-seconds 1 --rounds 1");
    if results.rows.is_empty() {
        assert!(results.stderr.contains("skipping the part load"), "{results:#?}");
        return;
    }
    assert!(results.note("PUTs with followers").starts_with("3 followers on core"), "{results:#?}");
    results.assert_ratio("PUT rate ratio", "PUTs with followers", "PUTs without followers");
}

/// Waits for the watermark, which takes about half a minute.
#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn catch_up_compares_a_follower_with_a_restored_member() {
    let results = Results::of("--part catch-up --keys 100 --missed-keys 1200");
    assert_eq!(
        results.note("catch-up ratio"),
        "from 100 to 600 keys, after 1200 writes and 600 forgotten deletes"
    );
    // Each node must receive 600 incompressible values of 64 bytes.
    for name in ["catch-up of a follower", "catch-up of a member"] {
        assert!(results.value(name) > 600.0 * 64.0, "{results:#?}");
    }
    results.assert_ratio("catch-up ratio", "catch-up of a follower", "catch-up of a member");
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow: .ci/run slow runs it"]
fn members_compares_two_cluster_sizes() {
    let results = Results::of(
        "--part members --members 2 --rounds 1 --large-cluster 4 --idle-seconds 1 --writes 3 --restart-seconds 1",
    );
    assert!(results.note("start of members").starts_with("2 members"), "{results:#?}");
    assert!(results.note("start of twice as many members").starts_with("4 members"), "{results:#?}");
    results.assert_ratio("start CPU ratio", "start of twice as many members", "start of members");
    results.assert_ratio("sockets ratio", "sockets, large cluster", "sockets, small cluster");
    assert_eq!(results.value("sockets, large cluster") - results.value("sockets, small cluster"), 4.0);
    assert_eq!(results.note("write on all members, large cluster"), "4 members");
    assert_eq!(results.note("equal roots after restarts"), "4 members, after 100 writes and 1 restarts");
    assert_eq!(results.value("running members declared down"), 0.0);
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow: .ci/run slow runs it"]
fn memory_reports_the_peaks_of_a_relay_and_a_leaf() {
    let results = Results::of("--part memory --keys 10 --large-values 2");
    for name in ["peak memory of a relay", "peak memory of a leaf"] {
        assert!(results.value(name) > 2.0 && results.note(name).contains(" 4 overwrites"), "{results:#?}");
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn thin_link_times_a_small_write_or_reports_a_lower_bound() {
    let results = Results::of("--part thin-link --fault-seconds 1");
    for name in ["small write behind 20 kB values", "small write behind 1 MB values"] {
        let (seconds, note) = (results.value(name), results.note(name));
        let is_bound = note.starts_with("a lower bound") && seconds >= 1.0;
        assert!(is_bound || note.starts_with("slowest of 1 at 256 kbit/s"), "{results:#?}");
    }
}

#[test]
fn recovery_times_faults_that_take_effect() {
    let results = Results::of("--part recovery --keys 10 --fault-seconds 1");
    assert!(results.note("recovery from a silent link").ends_with("missed 1 of 1 writes"), "{results:#?}");
    assert!(results.note("recovery from a flaky link").starts_with("after 1 s"), "{results:#?}");
    assert!(!results.note("recovery from a damaged store").contains("; 0 entries"), "{results:#?}");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn scope_compares_a_follower_with_and_without_other_keys() {
    let results = Results::of("--part scope --sessions 5000 --idle-seconds 1");
    assert!(results.value("writes outside the scope") > 0.0, "{results:#?}");
    assert!((0.5..1.5).contains(&results.value("scoped follower, initial sync")), "{results:#?}");
}

#[test]
fn all_members_list_a_roster_of_several_pages() {
    let results = Results::of("--part roster --roster-size 2500 --idle-seconds 1");
    assert_eq!(results.note("listing the roster"), "2500 followers");
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow: .ci/run slow runs it"]
fn bundle_parts_measure_agents_and_reports() {
    let results =
        Results::of("--part bundle,idle-agent,reports --agents 3 --reports 30 --rounds 1 --idle-seconds 1");
    for name in [
        "revision on all agents",
        "rollback on all agents",
        "idle agent private memory, max",
        "bundle status",
    ] {
        assert!(results.value(name) > 0.0, "{results:#?}");
    }
    assert!(results.note("CPU of the members with idle reports").starts_with("all members"));
    assert!(
        results.stderr.contains("skipping the idle disk writes")
            || results.value("idle agent disk writes, max") == 0.0
    );
}
