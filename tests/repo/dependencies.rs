//! Checks the dependencies of the workspace's crates against the architecture. Dev-dependencies are not restricted.

use std::collections::BTreeMap;
use std::process::Command;

use serde_json::Value;

/// Every crate of the workspace, with the workspace crates that it may depend on. The names omit the prefix `mangrove-`.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("model", &[]),
    ("merkle", &[]),
    ("api", &["model"]),
    ("files", &[]),
    ("credentials", &["model"]),
    ("history", &["files", "model"]),
    ("storage", &["files", "merkle", "model"]),
    ("gossip", &["api", "merkle", "model", "storage"]),
    ("follow", &["gossip", "merkle", "model", "storage"]),
    ("requests", &["api", "gossip", "model", "service", "storage"]),
    ("sim", &["follow", "gossip", "merkle", "model", "requests", "service", "storage"]),
    ("transport", &["credentials", "gossip", "model", "storage"]),
    ("service", &["api", "model"]),
    ("listener", &["service"]),
    ("http", &["api", "listener", "model", "service"]),
    ("redis", &["api", "listener", "model", "service"]),
    ("client", &["api", "credentials", "model"]),
    ("command", &["api", "client", "files"]),
    ("bundle", &["api", "client", "command", "files", "model"]),
    ("bench", &["api", "client", "command", "follow", "gossip", "model", "sim"]),
    (
        "settings",
        &["client", "credentials", "follow", "gossip", "http", "model", "redis", "storage", "transport"],
    ),
    (
        "cli",
        &[
            "api",
            "bench",
            "bundle",
            "client",
            "command",
            "files",
            "gossip",
            "http",
            "model",
            "service",
            "settings",
            "storage",
            "transport",
        ],
    ),
    (
        "mangrove",
        &[
            "api",
            "cli",
            "client",
            "command",
            "files",
            "follow",
            "gossip",
            "history",
            "http",
            "listener",
            "merkle",
            "model",
            "redis",
            "requests",
            "service",
            "settings",
            "storage",
            "transport",
        ],
    ),
    ("benches", &["gossip", "merkle", "model", "storage"]),
    (
        "test-support",
        &[
            "api", "bundle", "follow", "gossip", "history", "http", "merkle", "model", "redis", "service",
            "storage",
        ],
    ),
];

/// The crates that perform no I/O. `clippy-no-io.toml` restricts their use of the standard library.
const CRATES_WITHOUT_IO: &[&str] = &["api", "follow", "gossip", "merkle", "model", "requests", "sim"];

const IO_LIBRARIES: &[&str] =
    &["axum", "hyper", "hyper-util", "mio", "rustix", "socket2", "tokio", "tokio-util"];

/// Libraries that only one crate may depend on, each with that crate.
const CONFINED_LIBRARIES: &[(&str, &str)] = &[
    ("encoding_rs", "model"),
    ("fjall", "storage"),
    ("foca", "gossip"),
    ("lsm-tree", "storage"),
    ("sled", "storage"),
];

/// Returns the direct dependencies of each workspace crate, except dev-dependencies.
fn read_dependencies() -> BTreeMap<String, Vec<String>> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--offline", "--no-deps", "--format-version", "1"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(output.status.success(), "cargo metadata: {}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let short_name = |item: &Value| item["name"].as_str().unwrap().trim_start_matches("mangrove-").to_owned();
    let mut crates = BTreeMap::new();
    for package in metadata["packages"].as_array().unwrap() {
        let dependencies = package["dependencies"].as_array().unwrap().iter();
        let names = dependencies.filter(|dependency| dependency["kind"] != "dev").map(short_name);
        crates.insert(short_name(package), names.collect());
    }
    crates
}

#[test]
fn crates_use_only_allowed_dependencies() {
    let crates = read_dependencies();
    let mut violations = Vec::new();
    for (name, dependencies) in &crates {
        let Some((_, allowed)) = ALLOWED_DEPENDENCIES.iter().find(|(listed, _)| listed == name) else {
            violations.push(format!("{name} is missing from ALLOWED_DEPENDENCIES"));
            continue;
        };
        for dependency in dependencies.iter().map(String::as_str) {
            let is_forbidden = (crates.contains_key(dependency) && !allowed.contains(&dependency))
                || (CRATES_WITHOUT_IO.contains(&name.as_str()) && IO_LIBRARIES.contains(&dependency))
                || CONFINED_LIBRARIES.iter().any(|(library, owner)| *library == dependency && owner != name);
            if is_forbidden {
                violations.push(format!("{name} must not depend on {dependency}"));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}
