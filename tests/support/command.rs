//! Runs CLI commands and checks their output.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::Path;

use serde_json::Value;

use super::{Api, CommandOutput, WAIT_TIMEOUT, mangrove, run, wait_until};

/// Runs a command against a node.
pub fn run_cli(api: Api, arguments: &[impl AsRef<OsStr>]) -> CommandOutput {
    run(mangrove().args(arguments).args(["--endpoint", &format!("http://{}", api.address)]), WAIT_TIMEOUT)
}

/// Runs `mangrove status` until its output contains all `fragments`. A single run is not enough, because the
/// command omits the report of a member that responds slowly.
#[track_caller]
pub fn wait_status_text(api: Api, fragments: &[&str]) {
    wait_until(format!("the status shows {fragments:?}"), WAIT_TIMEOUT, || {
        let text = run_cli(api, &["status"]).expect_code(0).stdout_text().replace('\n', " ");
        if fragments.iter().all(|fragment| text.contains(fragment)) { Ok(()) } else { Err(text) }
    });
}

pub fn parse_json(output: &CommandOutput) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {}", output.stdout_text()))
}

/// Asserts that the command exited with `code`, printed nothing to stdout, and printed one line containing
/// `expected` to stderr.
#[track_caller]
pub fn assert_fails(output: CommandOutput, code: i32, expected: &str) {
    let output = output.expect_code(code);
    assert!(output.stdout.is_empty(), "{}", output.stdout_text());
    assert!(
        output.stderr.lines().count() == 1 && output.stderr.contains(expected),
        "{expected}: {}",
        output.stderr
    );
}

/// Runs `mangrove quarantine` on a quarantine file or a data directory.
pub fn run_quarantine(arguments: &[&str], file: &Path) -> CommandOutput {
    run(mangrove().arg("quarantine").args(arguments).arg(file), WAIT_TIMEOUT)
}

/// Returns the keys in a node's quarantine file.
pub fn quarantined_keys(data_dir: &Path) -> BTreeSet<String> {
    let listing = parse_json(&run_quarantine(&["list", "--json"], data_dir).expect_code(0));
    listing.as_array().unwrap().iter().map(|row| row["key"].as_str().unwrap().to_owned()).collect()
}
