//! Tests that the gate's runner cannot report success for a step that failed or did not run.

use std::fs;
use std::process::Command;

use crate::support::{CommandOutput, WAIT_TIMEOUT, run};

const STEPS: &str = "
source .ci/tools.sh
quick_steps=(first) default_steps=(second) release_steps=(third) background_step=second
step_first() { echo ran first; }
step_second() { test x$CI != xtrue; echo ran second; }
step_third() { echo ran third; }
step_failing() { false; echo ran failing; }
step_unequipped() { require no-such-tool; echo ran unequipped; }
";

/// Runs the real runner on the steps above.
fn run_gate(ci: &str, arguments: &[&str]) -> CommandOutput {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join(".ci");
    fs::create_dir(&dir).unwrap();
    for (name, text) in [
        ("run", include_str!("../.ci/run")),
        ("tools.sh", include_str!("../.ci/tools.sh")),
        ("steps.sh", STEPS),
    ] {
        fs::write(dir.join(name), text).unwrap();
    }
    let mut command = Command::new("bash");
    command.arg(dir.join("run")).args(arguments).env("CI", ci).env("XDG_CACHE_HOME", root.path());
    run(&mut command, WAIT_TIMEOUT)
}

fn finished_steps(output: &CommandOutput) -> Vec<String> {
    output.stdout_text().lines().filter_map(|line| line.strip_prefix("ran ")).map(str::to_owned).collect()
}

#[test]
fn each_tier_includes_the_previous_one() {
    assert_eq!(finished_steps(&run_gate("", &["quick"]).expect_code(0)), ["first"]);
    assert_eq!(finished_steps(&run_gate("", &[]).expect_code(0)), ["first", "second"]);
    assert_eq!(
        finished_steps(&run_gate("", &["all", "second"]).expect_code(0)),
        ["first", "second", "third"]
    );
}

#[test]
fn failed_command_or_unknown_step_stops_the_gate() {
    assert!(finished_steps(&run_gate("", &["unequipped", "failing", "first"]).expect_code(1)).is_empty());
    assert!(finished_steps(&run_gate("", &["first", "misspelled"]).expect_code(2)).is_empty());
}

#[test]
fn step_that_cannot_run_fails_in_ci_and_is_reported_elsewhere() {
    assert!(run_gate("true", &["unequipped"]).expect_code(1).stderr.contains("no-such-tool"));
    let output = run_gate("", &["unequipped", "first"]).expect_code(0);
    assert_eq!(finished_steps(&output), ["first"]);
    assert!(output.stdout_text().contains("in part"), "{}", output.stdout_text());
}

#[test]
fn failure_in_the_background_fails_the_gate() {
    // The background step `second` fails if `CI` is true.
    assert_eq!(finished_steps(&run_gate("true", &["all"]).expect_code(1)), ["first"]);
}
