//! The README from its first command on, as somebody types it who has just heard of Mangrove.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use super::console::parse_blocks;
use super::page::{GIT_CONFIG, PageRunner};
use super::terminal::Terminal;
use super::{read_page, repo_root};
use crate::support::{Api, PortBlock, WAIT_TIMEOUT, mangrove, run, wait_until};

/// What the README has for the address of this repository.
const REPOSITORY: &str = "REPOSITORY";
const INSTALL: &str = "cargo install --locked --path crates/node";
const RUN: &str = "cargo run --release -- dev";

/// Everything is typed as it stands there, but for the ports, the address of the repository, and two commands that build.
#[test]
fn readme_runs_as_written() {
    let (temp_dir, mut ports) = (tempfile::tempdir().unwrap(), PortBlock::reserve());
    let base = ports.next_dev_base();
    let addresses = [0, 1, 10, 11, 20, 21].map(|offset| SocketAddr::from(([127, 0, 0, 1], base + offset)));
    let mut page = PageRunner::new("README.md", temp_dir.path(), &addresses, &mut ports);
    let text = read_page("README.md");
    for snippet in [REPOSITORY, INSTALL, RUN] {
        assert!(text.contains(snippet), "the README no longer has {snippet:?}: change this test, too");
    }
    let checkout = repo_root().canonicalize().unwrap().display().to_string();
    // A release build takes minutes. The program is the one that cargo has built for this test, which a terminal finds as if it
    // was installed. It starts only if the clone has all that its Cargo.toml files name.
    let check_manifests =
        "cargo metadata --manifest-path crates/node/Cargo.toml --no-deps --offline --format-version 1";
    page.substitutions.extend([
        (REPOSITORY.to_owned(), checkout),
        (INSTALL.to_owned(), "test -d crates/node".to_owned()),
        (RUN.to_owned(), format!("{check_manifests} > /dev/null && mangrove dev --http-base {base}")),
    ]);
    report_uncommitted_changes(temp_dir.path());
    page.run(&text);
}

/// A clone has what was committed; the README and the program are those of the checkout as it is.
fn report_uncommitted_changes(temp_dir: &Path) {
    let mut status = Command::new("git");
    status
        .args(["status", "--porcelain"])
        .current_dir(repo_root())
        .env("GIT_CONFIG_GLOBAL", temp_dir.join(GIT_CONFIG));
    let git_status = run(&mut status, WAIT_TIMEOUT);
    assert!(
        git_status.status.success(),
        "a newcomer clones the repository, and here is none: {}",
        git_status.stderr
    );
    if !git_status.stdout.is_empty() {
        println!("not committed, so not in the clone that this test works in:\n{}", git_status.stdout_text());
    }
}

/// docs/deploy.md shows how three machines become a cluster. This test runs these commands in three folders, which stand for the
/// machines, with ports of this machine in place of their addresses. It wants from the page:
///
/// - one `sh` block with exactly four lines, and above it a comment `<!-- not run: ... -->` with the reason;
/// - first `mangrove secret new secret`, which makes the file `secret` (a comment may follow);
/// - then `mangrove serve ...` for each machine, the first with `--name a ` right behind `serve`;
/// - the machines are 10.0.0.1, 10.0.0.2 and 10.0.0.3, in the order of the lines, with ports 7710 (HTTP) and 7711 (gossip);
/// - each command runs as it stands in a folder that has nothing but `secret`.
#[test]
fn deploy_page_forms_three_node_cluster() {
    let (temp_dir, mut ports) = (tempfile::tempdir().unwrap(), PortBlock::reserve());
    let page = read_page("docs/deploy.md");
    let is_first_serve_command = |command: &str| command.starts_with("mangrove serve --name a ");
    let mut blocks = parse_blocks(&page).into_iter();
    let block = blocks.find(|block| block.steps.iter().any(|step| is_first_serve_command(&step.command)));
    let block = block.expect("docs/deploy.md has no line that begins with `mangrove serve --name a `");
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
