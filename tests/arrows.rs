//! Which crate may use which, by [`ARROWS`], and whether the files that ARCHITECTURE.md names are there.

use crate::source_tree::{Source, names, parse, program_sources, repo_root, rust_sources, text_files};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

/// Package, and the packages of this workspace that its program code may use.
const ARROWS: &[(&str, &[&str])] = &[
    ("mangrove-model", &[]),
    ("mangrove-api", &["mangrove-model"]),
    ("mangrove-merkle", &[]),
    ("mangrove-storage", &["mangrove-model", "mangrove-merkle"]),
    ("mangrove-gossip", &["mangrove-api", "mangrove-storage", "mangrove-merkle", "mangrove-model"]),
    ("mangrove-sim", &["mangrove-gossip", "mangrove-storage", "mangrove-merkle", "mangrove-model"]),
    ("mangrove-transport", &["mangrove-gossip", "mangrove-storage", "mangrove-model"]),
    ("mangrove-service", &["mangrove-api", "mangrove-model"]),
    ("mangrove-http", &["mangrove-service", "mangrove-api", "mangrove-model"]),
    ("mangrove-client", &["mangrove-api", "mangrove-model"]),
    ("mangrove-command", &["mangrove-api", "mangrove-client"]),
    (
        "mangrove-bench",
        &["mangrove-sim", "mangrove-gossip", "mangrove-client", "mangrove-command", "mangrove-model"],
    ),
    (
        "mangrove",
        &[
            "mangrove-api",
            "mangrove-model",
            "mangrove-merkle",
            "mangrove-storage",
            "mangrove-gossip",
            "mangrove-transport",
            "mangrove-service",
            "mangrove-http",
            "mangrove-client",
            "mangrove-command",
            "mangrove-bench",
        ],
    ),
    ("mangrove-benches", &["mangrove-model", "mangrove-merkle", "mangrove-storage", "mangrove-gossip"]),
];

/// Crates that do no IO, know no clock and make no randomness: `now` and the RNG are handed to them.
const PURE: &[&str] = &["model", "api", "merkle", "gossip", "sim"];

/// What pure crates must not depend on, directly.
const IMPURE_PACKAGES: &[&str] =
    &["tokio", "tokio-util", "axum", "hyper", "hyper-util", "sled", "fjall", "mio", "socket2"];

/// What pure crates must not name: these paths and all below them.
const IMPURE_PATHS: &[&str] = &[
    "tokio",
    "axum",
    "hyper",
    "hyper_util",
    "std::net",
    "std::thread",
    "std::fs",
    "std::process",
    "std::env",
    "rand::rng",
];

/// What pure crates must not name in any path, wherever it was imported from. A `HashMap`'s order differs
/// from run to run, so a seed would not replay.
const IMPURE_WORDS: &[&str] =
    &["Instant", "SystemTime", "HashMap", "HashSet", "RandomState", "thread_rng", "ThreadRng", "SysRng"];

/// Pages that say where things are in the source.
const MAPS: &[&str] = &["ARCHITECTURE.md", "docs/internals"];

/// How rows of "Where to change what" begin, and how many source files each may name. A folder stands for one file in it.
const FILES_MAX: &[(&str, usize)] = &[("a request", 7), ("a metric", 2), ("a setting", 2), ("a command", 3)];

fn metadata() -> Value {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--offline", "--no-deps", "--format-version", "1"])
        .current_dir(repo_root())
        .output()
        .unwrap();
    assert!(output.status.success(), "cargo metadata: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Package -> what it depends on, tests left out.
fn dependencies(metadata: &Value) -> BTreeMap<String, BTreeSet<String>> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    metadata["packages"]
        .as_array()
        .unwrap()
        .iter()
        .map(|package| {
            let used = package["dependencies"].as_array().unwrap().iter();
            (
                text(&package["name"]),
                used.filter(|one| one["kind"] != "dev").map(|one| text(&one["name"])).collect(),
            )
        })
        .collect()
}

fn wrong_arrows(metadata: &Value) -> Vec<String> {
    let used = dependencies(metadata);
    let allowed: BTreeMap<&str, &[&str]> = ARROWS.iter().copied().collect();
    let mut wrong = Vec::new();
    for (package, uses) in &used {
        let Some(allowed) = allowed.get(package.as_str()) else {
            wrong.push(format!("{package} has no line in ARROWS"));
            continue;
        };
        for other in uses.iter().filter(|other| used.contains_key(*other)) {
            if !allowed.contains(&other.as_str()) {
                wrong.push(format!("{package} -> {other}"));
            }
        }
    }
    for pure in PURE {
        let package = format!("mangrove-{pure}");
        let impure = used[&package].iter().filter(|name| IMPURE_PACKAGES.contains(&name.as_str()));
        wrong.extend(impure.map(|name| format!("{package} -> {name}")));
    }
    wrong
}

/// The paths that a pure crate must not name.
fn impure_names(source: &Source) -> Vec<String> {
    let impure = |name: &String| {
        IMPURE_PATHS.iter().any(|path| is_or_is_below(name, path))
            || name.split("::").any(|word| IMPURE_WORDS.contains(&word))
    };
    names(&parse(source)).into_iter().filter(impure).map(|name| format!("{}: {name}", source.path)).collect()
}

fn is_or_is_below(name: &str, path: &str) -> bool {
    name.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

/// Whether a file names an outside crate. Where a module of the same name is declared, the name is the module's.
fn names_crate(source: &Source, outside: &str) -> bool {
    // Few have the word at all, and to parse them all takes long.
    if !source.text.contains(outside) {
        return false;
    }
    let file = parse(source);
    let own_module =
        file.items.iter().any(|item| matches!(item, syn::Item::Mod(module) if module.ident == outside));
    !own_module && names(&file).iter().any(|name| is_or_is_below(name, outside))
}

fn files_naming(outside: &str) -> Vec<String> {
    let sources = rust_sources(&["crates", "benches", "tests"]);
    sources.into_iter().filter(|source| names_crate(source, outside)).map(|source| source.path).collect()
}

/// The files and folders that a line of a page names: code with a slash in it. One that begins with a slash is a path of the
/// API, and one with a blank a command.
fn paths(line: &str) -> impl Iterator<Item = &str> {
    let code = line.split('`').skip(1).step_by(2);
    code.filter(|code| code.contains('/') && !code.starts_with('/') && !code.contains(' '))
}

/// What a page names that does not exist. Blocks of code are left out.
fn gone(page: &Source, exists: impl Fn(&str) -> bool) -> Vec<String> {
    let prose = page.text.split("```").step_by(2);
    let named = prose.flat_map(str::lines).flat_map(paths);
    named.filter(|path| !exists(path)).map(|path| format!("{}: {path}", page.path)).collect()
}

/// The rows of the table that says where to change what.
fn changes(page: &str) -> Vec<&str> {
    let section = page.split("\n## ").find(|section| section.starts_with("Where to change what\n"));
    section.unwrap_or_default().lines().filter(|line| line.starts_with("| ")).skip(1).collect()
}

/// The changes of [`FILES_MAX`] that take more source files than they may, or have no row.
fn too_scattered(rows: &[&str]) -> Vec<&'static str> {
    let files = |row: &&str| paths(row).filter(|path| path.contains("/src/")).count();
    let most =
        |change: &str| rows.iter().filter(|row| row.starts_with(&format!("| {change} "))).map(files).max();
    let over = FILES_MAX.iter().filter(|(change, max)| most(change).is_none_or(|files| files > *max));
    over.map(|(change, _)| *change).collect()
}

#[test]
fn common_changes_take_few_files() {
    let page = text_files(&["ARCHITECTURE.md"]).remove(0);
    let wrong = too_scattered(&changes(&page.text));
    assert!(wrong.is_empty(), "no row, or more files than FILES_MAX allows: {wrong:?}");
}

#[test]
fn every_file_that_the_map_names_exists() {
    let exists = |path: &str| repo_root().join(path).exists();
    let wrong: Vec<String> = text_files(MAPS).iter().flat_map(|page| gone(page, exists)).collect();
    assert!(wrong.is_empty(), "named, and not there: {wrong:#?}");
}

#[test]
fn every_row_of_where_to_change_what_names_a_file() {
    let page = text_files(&["ARCHITECTURE.md"]).remove(0);
    let rows = changes(&page.text);
    assert!(rows.len() > 5, "the table is gone: {rows:#?}");
    let vague: Vec<&&str> = rows.iter().filter(|row| paths(row).next().is_none()).collect();
    assert!(vague.is_empty(), "these rows name no file: {vague:#?}");
}

#[test]
fn arrows_between_crates_run_one_way() {
    let wrong = wrong_arrows(&metadata());
    assert!(wrong.is_empty(), "arrows that ARROWS does not have: {wrong:#?}");
}

#[test]
fn pure_crates_know_no_clock_no_socket_and_no_thread() {
    let wrong: Vec<String> = PURE
        .iter()
        .flat_map(|name| program_sources(&format!("crates/{name}")))
        .flat_map(|source| impure_names(&source))
        .collect();
    assert!(wrong.is_empty(), "named in a pure crate: {wrong:#?}");
}

#[test]
fn each_engine_is_named_in_one_module() {
    for engine in ["sled", "fjall"] {
        let files = files_naming(engine);
        let is_there = |file: &String| file.starts_with(&format!("crates/storage/src/{engine}"));
        assert!(!files.is_empty() && files.iter().all(is_there), "{engine} is named in {files:?}");
    }
}

#[test]
fn foca_is_named_in_one_file() {
    let files = files_naming("foca");
    assert!(
        matches!(files.as_slice(), [one] if one.starts_with("crates/gossip/src/")),
        "foca is named in {files:?}"
    );
}

// The checks themselves, fed what they must refuse.

fn source(text: &str) -> Source {
    Source { path: "crates/merkle/src/walk.rs".to_owned(), text: text.to_owned() }
}

#[test]
fn a_file_that_is_gone_is_found() {
    let text = "# Map\n`a/b.rs`, `/readyz`, `.ci/run fmt` and `word`\n```\n`c/d`\n```\n| `e/` |\n\n\
                ## Where to change what\n\n| to add | edit |\n|---|---|\n| one | `a/b.rs` |\n\n## More\n\n| two | x |\n";
    let page = Source { path: "MAP.md".to_owned(), text: text.to_owned() };
    assert_eq!(gone(&page, |path| path == "a/b.rs"), ["MAP.md: e/"]);
    assert_eq!(changes(text), ["| one | `a/b.rs` |"]);
}

#[test]
fn a_change_with_too_many_files_or_no_row_is_found() {
    let rows = [
        "| a request | `a/src/b.rs` |",
        "| a metric | `a/src/b.rs` |",
        "| a metric of another kind | `a/src/b.rs`, `a/src/c.rs`, `a/src/d/` |",
        "| a setting | `a/src/b.rs`, `a/src/c.rs`, `a/tests/d.rs` |",
    ];
    assert_eq!(too_scattered(&rows), ["a metric", "a command"]);
}

#[test]
fn a_wrong_arrow_is_found() {
    let mut metadata = metadata();
    let packages = metadata["packages"].as_array_mut().unwrap();
    let model = packages.iter_mut().find(|package| package["name"] == "mangrove-model").unwrap();
    let dependencies = model["dependencies"].as_array_mut().unwrap();
    dependencies.push(serde_json::json!({"name": "mangrove-storage", "kind": null}));
    dependencies.push(serde_json::json!({"name": "tokio", "kind": null}));
    dependencies.push(serde_json::json!({"name": "mangrove-http", "kind": "dev"}));
    packages.push(serde_json::json!({"name": "mangrove-new", "dependencies": []}));
    let wrong = wrong_arrows(&metadata);
    assert_eq!(
        wrong,
        [
            "mangrove-model -> mangrove-storage",
            "mangrove-new has no line in ARROWS",
            "mangrove-model -> tokio"
        ]
    );
}

#[test]
fn a_clock_in_a_pure_crate_is_found_in_every_form() {
    for bad in [
        "use std::time::Instant;",
        "use std::{collections::BTreeMap, time::{Duration, SystemTime}};",
        "fn f() { let now = ::std::time::Instant::now(); }",
        "use std::time; fn f(now: time::Instant) {}",
        "use std::net::SocketAddr;",
        "use std::thread::{self, sleep};",
        "fn f() { println!(\"{:?}\", std::thread::current()); }",
        "use tokio as runtime;",
        "async fn f() { tokio::time::sleep(DELAY).await }",
        "fn f() -> Vec<std::collections::HashMap<u8, u8>> { Vec::new() }",
    ] {
        assert!(!impure_names(&source(bad)).is_empty(), "{bad}");
    }
}

#[test]
fn what_a_pure_crate_may_say_passes() {
    for good in [
        "use std::time::Duration; //! tokio::spawn in a comment",
        "fn f() -> &'static str { \"std::net\" }",
        "#[cfg(test)] mod tests { use std::time::Instant; }",
        "use tokio_like::spawn;",
    ] {
        let good = good.replace("//!", "//");
        assert!(impure_names(&source(&good)).is_empty(), "{good}");
    }
}

#[test]
fn a_crate_is_told_from_a_module_of_its_name() {
    assert!(names_crate(&source("use sled::Db;"), "sled"));
    assert!(names_crate(&source("fn f(tree: &::sled::Tree) {}"), "sled"));
    assert!(names_crate(&source("fn f() { let _ = matches!(error, sled::Error::Io(_)); }"), "sled"));
    assert!(!names_crate(&source("mod sled; pub use sled::SledEngine;"), "sled"));
    assert!(!names_crate(&source("pub use crate::sled::SledEngine;"), "sled"));
}
