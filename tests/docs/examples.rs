//! The example programs of the client crate, run against three nodes, and the one on the page for clients.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use super::{root, text};
use crate::support::{Cluster, Killed, QUICK, SOON, mangrove, run, until};

/// Builds them if they are not there yet, as cargo does for `cargo test --workspace`.
fn build() {
    let mut cargo = Command::new(env!("CARGO"));
    cargo
        .args(["build", "--quiet", "--locked", "--offline", "--workspace", "--examples"])
        .current_dir(root());
    // What cargo has told this test of its package: build scripts that go by it would have half of all built again, twice.
    for (name, _) in std::env::vars_os() {
        let told = ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"];
        if told.iter().any(|start| name.to_string_lossy().starts_with(start)) {
            cargo.env_remove(name);
        }
    }
    if folder().ends_with("release/examples") {
        cargo.arg("--release");
    }
    run(&mut cargo, 10 * SOON).expect(0);
}

/// They lie beside the program.
fn folder() -> std::path::PathBuf {
    Path::new(mangrove().get_program()).parent().unwrap().join("examples")
}

#[test]
fn the_examples_of_the_client_run() {
    build();
    let cluster = Cluster::start(3, QUICK);
    let endpoints = cluster.apis().iter().map(|api| api.address.to_string()).collect::<Vec<_>>().join(",");
    let example = |name: &str| {
        let mut command = Command::new(folder().join(name));
        command.env("MANGROVE_ENDPOINTS", &endpoints);
        command
    };
    let tour = run(&mut example("tour"), SOON).expect(0).text();
    assert!(tour.contains("tour/greeting: 11 bytes\nrefused (value-too-large)"), "{tour}");
    let listing = run(&mut example("listing"), SOON).expect(0).text();
    let said = "24 keys\ntheir values add up to 276\nlisting/even/\nlisting/odd/\nlisting/odd/23\nlisting/odd/21\n24 keys deleted\n";
    assert_eq!(listing, said);

    let file = cluster.home().join("watched");
    cluster.api(0).put("flags/old", "on");
    cluster.wait_everywhere("flags/old", Some("on"));
    let mut watch = example("watch");
    watch.stdout(fs::File::create(&file).unwrap()).stderr(Stdio::null());
    let _watch = Killed(watch.spawn().unwrap());
    let says = |said: &str| {
        until(said, SOON, || {
            let text = fs::read_to_string(&file).unwrap();
            if text.ends_with(said) { Ok(()) } else { Err(text) }
        });
    };
    says("1 keys begin with flags/\n");
    cluster.api(2).put("flags/new", "off");
    says("flags/new has 3 bytes\n");
    cluster.api(1).delete("flags/old");
    says("flags/old is gone, 1 are left\n");
}

/// Each of its lines stands in a program that cargo compiles: an example, or the one in the client's own documentation.
#[test]
fn the_rust_on_the_page_for_clients_is_compiled_elsewhere() {
    let client = root().join("crates/client");
    let mut compiled = fs::read_to_string(client.join("src/lib.rs")).unwrap();
    for example in fs::read_dir(client.join("examples")).unwrap() {
        compiled.push_str(&fs::read_to_string(example.unwrap().path()).unwrap());
    }
    let compiled: BTreeSet<&str> =
        compiled.lines().map(|line| line.trim_start_matches("//!").trim()).collect();
    let page = text("docs/clients.md");
    let programs = page.split("```rust\n").skip(1);
    let lines: Vec<&str> =
        programs.flat_map(|rest| rest.lines().take_while(|line| *line != "```")).map(str::trim).collect();
    assert!(!lines.is_empty(), "the page has no Rust");
    let elsewhere: Vec<&&str> = lines.iter().filter(|line| !compiled.contains(*line)).collect();
    assert!(elsewhere.is_empty(), "nothing compiles {elsewhere:#?}");
}
