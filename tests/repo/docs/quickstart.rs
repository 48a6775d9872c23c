//! Runs the setup instructions of the README and of docs/reference/installation.md as a new user would.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use super::console::parse_blocks;
use super::page::{GIT_CONFIG, PageRunner};
use super::terminal::Terminal;
use super::{read_page, repo_root};
use crate::support::{Api, PortBlock, WAIT_TIMEOUT, mangrove, run, wait_until};

const INSTALL: &str = "cargo install --quiet --locked --path crates/node";
const RUN: &str = "cargo run --release -- dev";

/// Every command runs as written, except for the ports and the two build commands.
#[test]
fn readme_runs_as_written() {
    let (temp_dir, mut ports) = (tempfile::tempdir().unwrap(), PortBlock::reserve());
    let base = ports.next_dev_base();
    let addresses = [0, 1, 10, 11, 20, 21].map(|offset| SocketAddr::from(([127, 0, 0, 1], base + offset)));
    let mut page = PageRunner::new("README.md", temp_dir.path(), &addresses, &mut ports);
    let text = read_page("README.md");
    for snippet in [RUN, INSTALL] {
        assert!(text.contains(snippet), "the README no longer has {snippet:?}: change this test, too");
    }
    // The README assumes that the reader is in a clone of the repository.
    let checkout = repo_root().canonicalize().unwrap().display().to_string();
    let clone = format!("git clone '{checkout}' mangrove && cd mangrove");
    // A release build takes minutes, so the test uses the binary that cargo has already built, which is on
    // the terminal's `PATH`. `cargo metadata` still checks that the clone contains everything that its
    // manifests refer to.
    let check_manifests =
        "cargo metadata --manifest-path crates/node/Cargo.toml --no-deps --offline --format-version 1";
    let start_cluster = format!("mangrove dev --http-base {base}");
    page.substitutions.extend([
        (RUN.to_owned(), format!("{clone} && {check_manifests} > /dev/null && {start_cluster}")),
        (INSTALL.to_owned(), "test -d mangrove/crates/node".to_owned()),
    ]);
    report_uncommitted_changes(temp_dir.path());
    page.run(&text);
}

/// Prints any uncommitted changes. The README and the binary under test include them, but the clone does not.
fn report_uncommitted_changes(temp_dir: &Path) {
    let mut status = Command::new("git");
    status
        .args(["status", "--porcelain"])
        .current_dir(repo_root())
        .env("GIT_CONFIG_GLOBAL", temp_dir.join(GIT_CONFIG));
    let git_status = run(&mut status, WAIT_TIMEOUT);
    assert!(git_status.status.success(), "this test needs a git repository to clone: {}", git_status.stderr);
    if !git_status.stdout.is_empty() {
        println!(
            "these uncommitted changes are missing from the test's clone:\n{}",
            git_status.stdout_text()
        );
    }
}

/// Runs the commands of docs/reference/installation.md that form a cluster from three machines, with a directory and local
/// ports in place of each machine. The page must meet these requirements:
///
/// - It has one `sh` block of exactly four lines, preceded by a `<!-- not run: ... -->` comment with a
///   reason.
/// - The first line is `mangrove secret new secret`, optionally followed by a comment.
/// - The other lines are one `mangrove serve ...` per machine. The first starts with
///   `mangrove serve --name a `.
/// - The machines are 10.0.0.1, 10.0.0.2 and 10.0.0.3, in that order, with ports 7710 (HTTP) and 7711
///   (gossip).
/// - Each command runs as written in a directory that contains only the file `secret`.
#[test]
fn installation_page_forms_three_node_cluster() {
    let (temp_dir, mut ports) = (tempfile::tempdir().unwrap(), PortBlock::reserve());
    let page = read_page("docs/reference/installation.md");
    let is_first_serve_command = |command: &str| command.starts_with("mangrove serve --name a ");
    let mut blocks = parse_blocks(&page).into_iter();
    let block = blocks.find(|block| block.steps.iter().any(|step| is_first_serve_command(&step.command)));
    let block = block
        .expect("docs/reference/installation.md has no line that begins with `mangrove serve --name a `");
    let mut commands: Vec<String> = block.steps.into_iter().map(|step| step.command).collect();
    assert_eq!(commands.len(), 4, "{commands:#?}");
    let first = commands.remove(0);
    assert!(first.starts_with("mangrove secret new secret"), "{first}");
    run(mangrove().args(["secret", "new", "secret"]).current_dir(temp_dir.path()), WAIT_TIMEOUT)
        .expect_code(0);
    let mut apis = Vec::new();
    for machine in 1..=3 {
        let (http, gossip) = (ports.next_address(), ports.next_address());
        apis.push(Api { address: http });
        for command in &mut commands {
            for (port, address) in [(7710, http), (7711, gossip)] {
                *command = command.replace(&format!("10.0.0.{machine}:{port}"), &address.to_string());
            }
        }
    }
    let start_machine = |(machine, command): (usize, &String)| {
        let dir = temp_dir.path().join(machine.to_string());
        std::fs::create_dir(&dir).unwrap();
        std::fs::copy(temp_dir.path().join("secret"), dir.join("secret")).unwrap();
        let mut terminal = Terminal::open(&dir, &[]);
        terminal.send_command(command);
        terminal
    };
    let machines: Vec<Terminal> = commands.iter().enumerate().map(start_machine).collect();
    for api in apis {
        wait_until(format!("three members at {}", api.address), WAIT_TIMEOUT, || {
            let outputs: Vec<String> = machines.iter().map(|machine| machine.unread_output().0).collect();
            let view = api.view().map_err(|error| format!("{error}\n{outputs:#?}"))?;
            let is_formed =
                view.members.len() == 3 && view.all_peers_are("alive") && api.fetch("/readyz")?.status == 200;
            if is_formed { Ok(()) } else { Err(view.summary()) }
        });
    }
}
