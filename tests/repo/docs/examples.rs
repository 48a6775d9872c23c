//! Runs the examples of the client crate against three nodes, and checks the Rust snippets in
//! docs/build/clients.md.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use super::{read_page, repo_root};
use crate::support::{ChildGuard, Cluster, FAST_REPAIR, WAIT_TIMEOUT, mangrove, run, wait_until};

/// Builds the examples, unless `cargo test --workspace` has already built them.
pub fn build_examples() {
    // The gate sets this variable, because its lints hold Cargo's build lock while the tests run.
    if std::env::var_os("EXAMPLES_ARE_BUILT").is_some() {
        return;
    }
    let mut cargo = Command::new(env!("CARGO"));
    cargo
        .args(["build", "--quiet", "--locked", "--offline", "--workspace", "--examples"])
        .current_dir(repo_root());
    // Remove the variables that cargo set for this test. Build scripts depend on them, so they would trigger
    // a large rebuild now and another one in the next build.
    for (name, _) in std::env::vars_os() {
        let cargo_prefixes = ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"];
        if cargo_prefixes.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            cargo.env_remove(name);
        }
    }
    if examples_dir().ends_with("release/examples") {
        cargo.arg("--release");
    }
    run(&mut cargo, 10 * WAIT_TIMEOUT).expect_code(0);
}

/// Returns the directory of the example binaries, which is next to the `mangrove` binary.
pub fn examples_dir() -> std::path::PathBuf {
    Path::new(mangrove().get_program()).parent().unwrap().join("examples")
}

#[test]
fn client_examples_run() {
    build_examples();
    let cluster = Cluster::start(3, FAST_REPAIR);
    let endpoints = cluster.apis().iter().map(|api| api.address.to_string()).collect::<Vec<_>>().join(",");
    let example = |name: &str| {
        let mut command = Command::new(examples_dir().join(name));
        command.env("MANGROVE_ENDPOINTS", &endpoints);
        command
    };
    let tour = run(&mut example("tour"), WAIT_TIMEOUT).expect_code(0).stdout_text();
    assert!(tour.contains("tour/greeting: 11 bytes\nrefused (value-too-large)"), "{tour}");
    let listing = run(&mut example("listing"), WAIT_TIMEOUT).expect_code(0).stdout_text();
    let expected = "24 keys\ntheir values add up to 276\nlisting/even/\nlisting/odd/\nlisting/odd/23\nlisting/odd/21\n24 keys deleted\n";
    assert_eq!(listing, expected);

    let file = cluster.temp_dir().join("watched");
    cluster.api(0).put("flags/old", "on");
    cluster.wait_everywhere("flags/old", Some("on"));
    let mut watch = example("watch");
    watch.stdout(fs::File::create(&file).unwrap()).stderr(Stdio::null());
    let _watch = ChildGuard(watch.spawn().unwrap());
    let wait_for_output = |expected: &str| {
        wait_until(expected, WAIT_TIMEOUT, || {
            let text = fs::read_to_string(&file).unwrap();
            if text.ends_with(expected) { Ok(()) } else { Err(text) }
        });
    };
    wait_for_output("1 keys begin with flags/\n");
    cluster.api(2).put("flags/new", "off");
    wait_for_output("flags/new has 3 bytes\n");
    cluster.api(1).delete("flags/old");
    wait_for_output("flags/old is gone, 1 are left\n");
}

/// Every line of a snippet must appear in code that cargo compiles: an example or the client crate's doctest.
#[test]
fn rust_snippets_on_clients_page_appear_in_compiled_code() {
    let client = repo_root().join("crates/client");
    let mut sources = fs::read_to_string(client.join("src/lib.rs")).unwrap();
    for example in fs::read_dir(client.join("examples")).unwrap() {
        sources.push_str(&fs::read_to_string(example.unwrap().path()).unwrap());
    }
    let compiled_lines: BTreeSet<&str> =
        sources.lines().map(|line| line.trim_start_matches("//!").trim()).collect();
    let page = read_page("docs/build/clients.md");
    let programs = page.split("```rust\n").skip(1);
    let lines: Vec<&str> =
        programs.flat_map(|rest| rest.lines().take_while(|line| *line != "```")).map(str::trim).collect();
    assert!(!lines.is_empty(), "the page has no Rust snippets");
    let uncompiled: Vec<&&str> = lines.iter().filter(|line| !compiled_lines.contains(*line)).collect();
    assert!(uncompiled.is_empty(), "these lines are not in any compiled code: {uncompiled:#?}");
}
