//! Tests that the gate's runner cannot report success for a step that failed or did not run.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::support::{CommandOutput, WAIT_TIMEOUT, copy_dir, run};

/// The function `nextest` stands in for that program. Its test `bad` fails, and its test `lost` never runs.
const STEPS: &str = r#"
source .ci/tests.sh
quick_steps=(build test) default_steps=(lint pooled:{good,fine}) release_steps=(late:{a,b}) background_steps=(lint)
other_steps=(failing unequipped tiers faulty:{bad,lost,misspelled})
step_build() { echo ran build; }
step_test() { echo ran test; }
step_lint() { test "$CI" != true; echo ran lint; }
step_pooled() { add_to_pool "$1=set"; }
step_faulty() { add_to_pool; }
step_late() { echo "ran $1"; }
step_failing() { false; echo ran failing; }
tools_unequipped() { require no-such-tool; }
step_unequipped() { echo ran unequipped; }

test_patterns() { case $1 in pooled:* | faulty:*) echo "${1#*:}" ;; esac; }
list_ignored_tests() { printf 'crate %s\n' good fine bad lost >"$scratch/ignored"; }
nextest() {
    echo "ran pool with ${good:-nothing}"
    for name in good fine bad; do
        NEXTEST_BINARY_ID=crate NEXTEST_TEST_NAME=$name bash .ci/measure-test test $name != bad || true
    done
}
"#;

/// Runs the real runner on the steps above.
fn run_gate(ci: &str, arguments: &[&str]) -> CommandOutput {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join(".ci");
    copy_dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../.ci"), &dir);
    fs::write(dir.join("steps.sh"), STEPS).unwrap();
    let mut command = Command::new("bash");
    command.arg(dir.join("run")).args(arguments).env("CI", ci).env("XDG_CACHE_HOME", root.path());
    run(&mut command, WAIT_TIMEOUT)
}

fn finished_steps(output: &CommandOutput) -> Vec<String> {
    output.stdout_text().lines().filter_map(|line| line.strip_prefix("ran ")).map(str::to_owned).collect()
}

/// Returns the step's outcome in the summary.
fn outcome(output: &CommandOutput, step: &str) -> String {
    let text = output.stdout_text();
    let row = text.lines().rev().find_map(|line| line.trim_start().strip_prefix(step));
    row.unwrap().split_whitespace().next().unwrap().to_owned()
}

#[test]
fn each_tier_includes_the_previous_one() {
    let all = ["build", "test", "pool with set", "lint", "a", "b"];
    assert_eq!(finished_steps(&run_gate("", &["quick"]).expect_code(0)), all[..2]);
    assert_eq!(finished_steps(&run_gate("", &[]).expect_code(0)), all[..4]);
    assert_eq!(finished_steps(&run_gate("", &["all", "lint"]).expect_code(0)), all);
}

#[test]
fn name_selects_all_parts_of_a_step() {
    assert_eq!(finished_steps(&run_gate("", &["late"]).expect_code(0)), ["a", "b"]);
    assert_eq!(finished_steps(&run_gate("", &["late:b"]).expect_code(0)), ["b"]);
}

#[test]
fn failed_command_or_unknown_step_stops_the_gate() {
    assert!(finished_steps(&run_gate("", &["unequipped", "failing", "test"]).expect_code(1)).is_empty());
    assert!(finished_steps(&run_gate("", &["test", "misspelled"]).expect_code(2)).is_empty());
}

#[test]
fn gate_that_keeps_going_still_fails() {
    let output = run_gate("", &["--keep-going", "failing", "unequipped", "test"]).expect_code(1);
    assert_eq!(finished_steps(&output), ["test"]);
}

#[test]
fn step_that_cannot_run_fails_in_ci_and_is_reported_elsewhere() {
    assert!(run_gate("true", &["build", "unequipped"]).expect_code(1).stderr.contains("no-such-tool"));
    let output = run_gate("", &["unequipped", "test"]).expect_code(0);
    assert_eq!(finished_steps(&output), ["test"]);
    assert!(output.stdout_text().contains("in part"), "{}", output.stdout_text());
}

#[test]
fn failure_in_the_background_fails_the_gate() {
    // The background step `lint` fails if `CI` is true.
    let output = run_gate("true", &["test", "lint", "late"]).expect_code(1);
    assert_eq!(finished_steps(&output), ["test"]);
    assert!(output.stdout_text().contains("lint (in the background)"), "{}", output.stdout_text());
}

#[test]
fn step_fails_if_its_tests_fail_or_do_not_run_or_do_not_exist() {
    let output = run_gate("", &["--keep-going", "faulty", "pooled"]).expect_code(1);
    let steps = ["faulty:bad", "faulty:lost", "faulty:misspelled", "pooled:good"];
    assert_eq!(steps.map(|step| outcome(&output, step)), ["FAILED", "FAILED", "FAILED", "ok"]);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "the step needs Linux")]
fn test_outside_all_tiers_fails_the_gate() {
    let stderr = run_gate("", &["tiers"]).expect_code(1).stderr;
    assert!(stderr.contains("crate bad\ncrate lost\nno tier") && !stderr.contains("good"), "{stderr}");
}

#[test]
fn image_is_built_with_the_compiler_of_the_workflows() {
    let dockerfile = include_str!("../../deploy/Dockerfile");
    let version = dockerfile.lines().find_map(|line| line.strip_prefix("ARG RUST_VERSION=")).unwrap();
    let action = include_str!("../../.github/actions/rust/action.yaml");
    assert!(
        action.contains(&format!("rustup default {version}\n")),
        "the workflows do not use Rust {version}"
    );
}
