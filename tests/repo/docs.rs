//! Tests that the commands in the documentation run as written, and that its links resolve.
//!
//! Each page in [`PAGES_WITH_OWN_TEST`] has a dedicated test, so those pages run in parallel.
//! [`other_pages_run_as_written`] runs all other pages that have commands, one after another.

mod console;
pub mod examples;
mod links;
mod migration;
mod page;
mod placeholders;
mod printed_links;
mod questions;
mod quickstart;
mod terminal;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::support::{Cluster, PortBlock};
use console::{RunMode, parse_blocks};
use page::PageRunner;

const PAGES_WITH_OWN_TEST: &[&str] = &[
    "README.md",
    "docs/operate/backup.md",
    "docs/build/caches.md",
    "docs/build/clients.md",
    "docs/build/discovery.md", // tests/deploy/applications/recipes.py runs it.
    "docs/reference/http.md",
    "docs/build/migration.md",
    "docs/build/recipes.md",
    "docs/start/tour.md",
];

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

#[track_caller]
fn read_page(page: &str) -> String {
    std::fs::read_to_string(repo_root().join(page)).unwrap()
}

/// Runs a page against a new three-node cluster in a temporary directory.
#[track_caller]
fn run_page_on_cluster(page: &str) {
    let mut cluster = Cluster::start(3, &["--repair-interval", "200ms", "--allow-drills"]);
    let addresses: Vec<SocketAddr> = cluster.nodes.iter().flat_map(|node| [node.http, node.gossip]).collect();
    let temp_dir = cluster.temp_dir().to_owned();
    PageRunner::new(page, &temp_dir, &addresses, &mut cluster.ports).run(&read_page(page));
}

#[test]
fn recipes_page_runs_as_written() {
    run_page_on_cluster("docs/build/recipes.md");
}

#[test]
fn http_page_runs_as_written() {
    run_page_on_cluster("docs/reference/http.md");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn backup_page_runs_as_written() {
    run_page_on_cluster("docs/operate/backup.md");
}

/// The Rust snippets of this page are checked in `docs/examples.rs`.
#[test]
#[ignore = "needs the Python and JavaScript packages: .ci/run clients runs it"]
fn clients_page_runs_as_written() {
    run_page_on_cluster("docs/build/clients.md");
}

#[test]
#[ignore = "needs the Python and JavaScript packages: .ci/run clients runs it"]
fn caches_page_runs_as_written() {
    run_page_on_cluster("docs/build/caches.md");
}

/// This page starts its own nodes.
#[test]
fn tour_page_runs_as_written() {
    let (temp_dir, mut ports) = (tempfile::tempdir().unwrap(), PortBlock::reserve());
    PageRunner::new("docs/start/tour.md", temp_dir.path(), &[], &mut ports)
        .run(&read_page("docs/start/tour.md"));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn other_pages_run_as_written() {
    let has_runnable_blocks = |page: &String| {
        parse_blocks(&read_page(page)).iter().any(|block| !matches!(block.mode, RunMode::Skip(_)))
    };
    let others = links::all_pages(&repo_root())
        .into_iter()
        .filter(|page| !PAGES_WITH_OWN_TEST.contains(&page.as_str()));
    for page in others.filter(has_runnable_blocks) {
        println!("{page}");
        run_page_on_cluster(&page);
    }
}

#[test]
fn every_skipped_block_has_a_reason() {
    let mut errors = Vec::new();
    for page in links::all_pages(&repo_root()) {
        for block in parse_blocks(&read_page(&page)) {
            if let RunMode::Skip(reason) = &block.mode
                && reason.len() <= 10
            {
                errors.push(format!("{page}:{}: no reason: {reason:?}", block.line));
            }
        }
    }
    assert!(errors.is_empty(), "{errors:#?}");
}

#[test]
fn links_resolve_and_readme_lists_every_page() {
    assert_eq!(links::find_broken(&repo_root()), Vec::<String>::new());
}
