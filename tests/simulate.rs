//! `mangrove simulate` as people and programs run it.

use std::process::{Command, Output};

use serde_json::Value;

fn simulate(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_mangrove")).arg("simulate").args(arguments).output().unwrap()
}

fn parse_json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn runs_seed_range_and_reports_counts() {
    let time_limited = simulate(&["--seeds", "0..1000000", "--for", "1s", "--json"]);
    assert!(
        time_limited.status.success()
            && parse_json(&time_limited)["seeds"].as_u64().is_some_and(|seeds| seeds < 100_000)
    );
    let output = simulate(&["--seeds", "100..112", "--jobs", "2", "--json"]);
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    let report = parse_json(&output);
    assert_eq!((&report["seeds"], &report["failed"]), (&Value::from(12), &Value::Null));
    assert!(report["count"]["steps"].as_u64().unwrap() > 1_000);
    assert!(report["count"]["faults"].as_u64().unwrap() > 10);
}

#[test]
fn failure_prints_replay_command_that_reproduces_it() {
    let output = simulate(&["--seeds", "0..400", "--rule-off", "h31"]);
    assert_eq!(output.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let replay = stderr.lines().find_map(|line| line.strip_prefix("replay: mangrove simulate ")).unwrap();
    assert!(stderr.contains("commit ") && replay.ends_with("--rule-off H31"), "{stderr}");
    let replays: Vec<Output> =
        (0..2).map(|_| simulate(&replay.split(' ').chain(["--json"]).collect::<Vec<_>>())).collect();
    assert_eq!(replays[0].status.code(), Some(1));
    assert_eq!(parse_json(&replays[0])["trace"], parse_json(&replays[1])["trace"]);
    assert!(parse_json(&replays[0])["violation"].as_str().unwrap().starts_with("knowing: "));
}

#[test]
fn scenario_fails_only_with_its_rule_disabled() {
    let passed = simulate(&["--scenario", "H31"]);
    assert_eq!(passed.status.code(), Some(0));
    assert!(String::from_utf8_lossy(&passed.stdout).contains("no violation"));
    let failed = simulate(&["--scenario", "all", "--rule-off", "H31"]);
    assert_eq!(failed.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&failed.stderr).into_owned();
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
fn experiment_produces_json_report_and_chart() {
    let dir = tempfile::tempdir().unwrap();
    let chart = dir.path().join("out.svg");
    let arguments =
        ["--nodes", "4,8", "--writes", "3", "--loss", "1%", "--partition", "25%:5s", "--simulated", "8s"];
    let plot = ["--node-hours", "1", "--epidemics", "2", "--json", "--plot", chart.to_str().unwrap()];
    let arguments: Vec<&str> = arguments.into_iter().chain(plot).collect();
    let output = simulate(&arguments);
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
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
        stdout.contains("a central one") && stdout.lines().any(|line| line.starts_with("100 ")),
        "{stdout}"
    );
    assert!(!stdout.contains("Whole nodes") && !stdout.contains('\u{1b}'));
}

#[test]
fn story_output_is_deterministic() {
    let run_story = || String::from_utf8(simulate(&["--story", "four-servers"]).stdout).unwrap();
    insta::assert_snapshot!(run_story(), @r"
    Four servers keep the same files. A client gives server 1 a new one of 9000 bytes. Nobody is in charge: in
    each round of 100 ms every server that knows of it, and is not tired of telling, tells one other, drawn at
    random.

        1 ●         ○ 2



        3 ○         ○ 4

    server 1 has the file, and has acknowledged it: it is on its disk.

    Round 1

        1 ● ──────▶ ● 2



        3 ○         ○ 4

    server 1 tells server 2, which did not know it, stores it, and will tell others.
    2 of 4 have it.

    Round 2

        1 ●         ● 2
          │       ╱
          │    ╱
          ▼ ▼
        3 ●         ○ 4

    server 2 tells server 3, which did not know it, stores it, and will tell others.
    server 1 tells server 3, which knew it already, and says so.
    3 of 4 have it.

    Round 3

        1 ●         ● 2
            ╲       │
               ╲    │
                  ▼ ▼
        3 ● ──────▶ ● 4

    server 3 tells server 4, which did not know it, stores it, and will tell others.
    server 2 tells server 4, which knew it already, and says so.
    server 1 tells server 4, which knew it already, and says so.
    All four have it.

    Now nobody tells any more: who has told all, or met two who knew it, is tired of it. Had a message been lost,
    some server might not know it still. So the servers also compare: each keeps a tree over its files, and two
    with the same root hold the same. 6.1 s after the write every pair has compared:

      server 1  root e6abfa71...
      server 2  root e6abfa71...
      server 3  root e6abfa71...
      server 4  root e6abfa71...

    One root: the four are identical.
    ");
    assert_eq!(run_story(), run_story());
}

#[test]
fn rejects_invalid_experiment_with_reason() {
    for (invalid_args, expected) in [
        (&["--nodes", "0"][..], "one node at least"),
        (&["--nodes", "5000"], "2000 at most, or 50000 with --rumors-only"),
        (&["--nodes", "1000000000"], "1000000000 whole nodes are too many"),
        (&["--nodes", "60000", "--rumors-only"], "50000 at most"),
        (&["--nodes", "5", "--rumors-only", "--spread-only"], "cannot be used with"),
        (&["--nodes", "5", "--loss", "120%"], "between 0% and 100%"),
        (&["--nodes", "5", "--loss", "80%"], "at most 50%"),
        (&["--nodes", "5", "--partition", "100%:1s"], "between 1% and 99%"),
        (&["--nodes", "5", "--writes", "0"], "not in 1..=10000"),
        (&["--nodes", "5", "--simulated", "3d"], "an hour at most"),
        (&["--nodes", "5", "--plot", "/no/such/folder/out.svg"], "cannot be written"),
        (&["--loss", "1%"], "--nodes"),
        (&["--nodes", "5", "--scenario", "H1"], "cannot be used with"),
        (&["--nodes", "5", "--plot", "-"], "--plot is -: the chart is not written to stdout"),
        (&["--story", "two-servers"], "four-servers"),
        (&["--story", "four-servers", "--plot", "x.svg"], "cannot be used with"),
        (&["--scenario", "H999"], "there is no scenario \"H999\"; there are H1, "),
    ] {
        let output = simulate(invalid_args);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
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
