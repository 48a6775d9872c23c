//! Checks the references to the manual in messages, alerts, units and comments, including those of released versions.

use std::process::Command;

use super::{links, read_page, repo_root};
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
        links::is_forwarding_page(page) || !links::exists(&repo_root().join(page), anchor)
    };
    assert_eq!(references.lines().filter(is_broken).collect::<Vec<_>>(), Vec::<&str>::new());
}

/// [`links::find_broken`] checks that the onward links resolve.
#[test]
fn links_of_released_versions_lead_onward() {
    for link in include_str!("released_links.txt").lines().filter(|line| !line.starts_with('#')) {
        let text = match link.split_once('#') {
            Some((page, anchor)) => links::section(&read_page(page), anchor),
            None => read_page(link),
        };
        assert!(!links::link_targets(&text).is_empty(), "{link} leads nowhere");
    }
}
