//! Tests of the `mangrove simulate` command.

use serde_json::Value;

use crate::support::{CommandOutput, WAIT_TIMEOUT, mangrove, parse_json, run};

fn simulate(arguments: &[&str]) -> CommandOutput {
    run(mangrove().arg("simulate").args(arguments), 5 * WAIT_TIMEOUT)
}

#[test]
fn runs_seed_range_and_reports_counts() {
    let time_limited = simulate(&["--seeds", "0..1000000", "--for", "1s", "--json"]);
    assert!(
        time_limited.status.success()
            && parse_json(&time_limited)["seeds"].as_u64().is_some_and(|seeds| seeds < 100_000)
    );
    let output = simulate(&["--seeds", "100..112", "--jobs", "2", "--json"]);
    assert_eq!(output.status.code(), Some(0), "{}", output.stderr);
    let report = parse_json(&output);
    assert_eq!((&report["seeds"], &report["failed"]), (&Value::from(12), &Value::Null));
    assert!(report["count"]["steps"].as_u64().unwrap() > 1_000);
    assert!(report["count"]["faults"].as_u64().unwrap() > 10);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn failure_prints_replay_command_that_reproduces_it() {
    let output = simulate(&["--seeds", "0..400", "--rule-off", "h31"]);
    assert_eq!(output.status.code(), Some(1));
    let stderr = output.stderr.clone();
    let replay = stderr.lines().find_map(|line| line.strip_prefix("replay: mangrove simulate ")).unwrap();
    assert!(stderr.contains("commit ") && replay.ends_with("--rule-off H31"), "{stderr}");
    let replays: Vec<CommandOutput> =
        (0..2).map(|_| simulate(&replay.split(' ').chain(["--json"]).collect::<Vec<_>>())).collect();
    assert_eq!(replays[0].status.code(), Some(1));
    assert_eq!(parse_json(&replays[0])["trace"], parse_json(&replays[1])["trace"]);
    assert!(parse_json(&replays[0])["violation"].as_str().unwrap().starts_with("knowing: "));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn search_reports_how_often_each_exemption_applied() {
    let arguments = ["--seeds", "0..10"];
    let text = String::from_utf8_lossy(&simulate(&arguments).stdout).into_owned();
    let report = parse_json(&simulate(&[&arguments[..], &["--json"]].concat()));
    let counts = report["count"]["exemptions"].as_array().unwrap();
    assert!(counts.iter().any(|row| row["count"] != 0), "{report}");
    for row in counts {
        let (name, count) = (row["name"].as_str().unwrap(), &row["count"]);
        assert_eq!(text.contains(&format!(" {count} exempt: {name}\n")), count != 0, "{name}: {text}");
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn scenario_fails_only_with_its_rule_disabled() {
    let passed = simulate(&["--scenario", "H31"]);
    assert_eq!(passed.status.code(), Some(0));
    assert!(String::from_utf8_lossy(&passed.stdout).contains("no violation"));
    let failed = simulate(&["--scenario", "all", "--rule-off", "H31"]);
    assert_eq!(failed.status.code(), Some(1));
    let stderr = failed.stderr.clone();
    let replays: Vec<&str> =
        stderr.lines().filter_map(|line| line.strip_prefix("replay: mangrove simulate ")).collect();
    assert!(
        stderr.contains("commit ") && replays.contains(&"--scenario H31 --seed 0 --rule-off H31"),
        "{stderr}"
    );
    for replay in replays {
        assert_eq!(simulate(&replay.split(' ').collect::<Vec<_>>()).status.code(), Some(1), "{replay}");
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn experiment_produces_json_report_and_chart() {
    let dir = tempfile::tempdir().unwrap();
    let chart = dir.path().join("out.svg");
    let arguments =
        ["--nodes", "4,8", "--writes", "3", "--loss", "1%", "--partition", "25%:5s", "--simulated", "8s"];
    let plot = ["--node-hours", "1", "--epidemics", "2", "--json", "--plot", chart.to_str().unwrap()];
    let arguments: Vec<&str> = arguments.into_iter().chain(plot).collect();
    let output = simulate(&arguments);
    assert_eq!(output.status.code(), Some(0), "{}", output.stderr);
    let report = parse_json(&output);
    let nodes: Vec<_> =
        report["sizes"].as_array().unwrap().iter().map(|size| size["nodes"].clone()).collect();
    assert_eq!(nodes, [4, 8]);
    assert_eq!(report["sizes"][1]["central_messages"], 21);
    assert!(report["sizes"][1]["whole"]["all_max_ms"].as_f64().unwrap() > 0.0);
    assert_eq!(report["table_1987"]["ours"].as_array().unwrap().len(), 5);
    assert_eq!(report["failure_detection"].as_array().unwrap().len(), 3);
    let chart = std::fs::read_to_string(&chart).unwrap();
    assert!(chart.starts_with("<svg") && chart.ends_with("</svg>\n") && !chart.contains("NaN"));
    assert_eq!(parse_json(&simulate(&arguments)), report);
}

#[test]
fn rumors_only_experiment_prints_table() {
    let output = simulate(&["--nodes", "100", "--rumors-only", "--epidemics", "1"]);
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(
        stdout.contains("central broadcaster") && stdout.lines().any(|line| line.starts_with("100 ")),
        "{stdout}"
    );
    assert!(!stdout.contains("Full nodes") && !stdout.contains('\u{1b}'));
}

#[test]
fn story_output_is_deterministic() {
    let run_story = || String::from_utf8(simulate(&["--story", "four-servers"]).stdout).unwrap();
    insta::assert_snapshot!(run_story(), @r"
    Four servers store the same files. A client writes a new file of 9000 bytes to server 1. There is no leader.
    In each round of 100 ms, every server that is still spreading the file sends it to one more peer.

        1 ●         ○ 2



        3 ○         ○ 4

    server 1 has stored the file on disk and acknowledged the write.

    Round 1

        1 ●         ○ 2
          │
          │
          ▼
        3 ●         ○ 4

    server 1 sends the file to server 3, which stores it and will pass it on.
    2 of 4 have it.

    Round 2

        1 ● ──────▶ ● 2



        3 ● ──────▶ ● 4

    server 3 sends the file to server 4, which stores it and will pass it on.
    server 1 sends the file to server 2, which stores it and will pass it on.
    All four have it.

    Round 3

        1 ●         ● 2
            ╲     ▲ │
               ╳    │
            ╱     ▼ ▼
        3 ●         ● 4

    server 4 sends the file to server 2, which replies that it already has it.
    server 2 sends the file to server 4, which replies that it already has it.
    server 3 sends the file to server 2, which replies that it already has it.
    server 1 sends the file to server 4, which replies that it already has it.
    All four have it.

    The gossip has now stopped. A server stops once it has reached all peers, or two peers that already had the
    file. If a message had been lost, a server might still lack the file, so the servers also compare their data.
    Each keeps a Merkle tree of its files, and equal roots mean equal data. 9.8 s after the write, every pair has
    compared roots:

      server 1  root e6abfa71...
      server 2  root e6abfa71...
      server 3  root e6abfa71...
      server 4  root e6abfa71...

    All four roots match.
    ");
    assert_eq!(run_story(), run_story());
}

#[test]
fn rejects_invalid_experiment_with_reason() {
    for (invalid_args, expected) in [
        (&["--nodes", "0"][..], "at least one node"),
        (&["--nodes", "5000"], "limit of 2000, or 50000 with --rumors-only"),
        (&["--nodes", "1000000000"], "1000000000 full nodes exceed the limit"),
        (&["--nodes", "60000", "--rumors-only"], "limit of 50000"),
        (&["--nodes", "5", "--rumors-only", "--spread-only"], "cannot be used with"),
        (&["--nodes", "5", "--loss", "120%"], "between 0% and 100%"),
        (&["--nodes", "5", "--loss", "80%"], "at most 50%"),
        (&["--nodes", "5", "--partition", "100%:1s"], "between 1% and 99%"),
        (&["--nodes", "5", "--writes", "0"], "not in 1..=10000"),
        (&["--nodes", "5", "--simulated", "3d"], "the maximum is one hour"),
        (&["--nodes", "5", "--plot", "/no/such/directory/out.svg"], "cannot be written"),
        (&["--loss", "1%"], "--nodes"),
        (&["--nodes", "5", "--scenario", "H1"], "cannot be used with"),
        (&["--nodes", "5", "--plot", "-"], "--plot is -: cannot write the chart to stdout"),
        (&["--story", "two-servers"], "four-servers"),
        (&["--story", "four-servers", "--plot", "x.svg"], "cannot be used with"),
        (&["--scenario", "H999"], "unknown scenario \"H999\"; expected one of H1, "),
    ] {
        let output = simulate(invalid_args);
        let stderr = output.stderr.clone();
        assert_eq!(output.status.code(), Some(2), "{invalid_args:?}: {stderr}");
        assert!(stderr.contains(expected), "{invalid_args:?}: {stderr}");
    }
}

#[test]
fn rejects_invalid_search_arguments() {
    for invalid_args in
        [["--seeds", "5..5"], ["--seed", "-1"], ["--scenario", "H99"], ["--rule-off", "H0"], ["--jobs", "0"]]
    {
        let output = simulate(&invalid_args);
        assert_eq!(output.status.code(), Some(2), "{invalid_args:?}");
        assert!(!output.stderr.is_empty());
    }
}
