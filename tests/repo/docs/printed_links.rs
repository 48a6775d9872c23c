//! Checks the references to the manual in messages, alerts, units and comments.

use std::process::Command;

use super::{links, repo_root};
use crate::support::{WAIT_TIMEOUT, run};

#[test]
fn references_in_sources_resolve() {
    let mut grep = Command::new("grep");
    grep.args(["-rIoE", "--exclude-dir=node_modules", r"docs/[a-z/-]+\.md(#[a-z0-9_-]+)?"])
        .args([".ci", "clients", "crates", "deploy"])
        .current_dir(repo_root());
    let references = run(&mut grep, WAIT_TIMEOUT).expect_code(0).stdout_text();
    let is_broken = |line: &&str| {
        let (_, target) = line.split_once(':').unwrap();
        let (page, anchor) = target.split_once('#').unwrap_or((target, ""));
        !links::exists(&repo_root().join(page), anchor)
    };
    assert_eq!(references.lines().filter(is_broken).collect::<Vec<_>>(), Vec::<&str>::new());
}
