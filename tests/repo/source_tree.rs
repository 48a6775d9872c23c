//! Checks of the repository's files that no compiler lint can perform.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The files that can declare the modules in their own directory.
const PARENT_FILES: [&str; 5] = ["mod.rs", "lib.rs", "main.rs", "all.rs", "system.rs"];

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Reads the UTF-8 files at or below `roots`, except build output. All paths are relative to the repository root.
fn read_text_files(roots: &[&str]) -> BTreeMap<PathBuf, String> {
    let mut files = BTreeMap::new();
    let mut pending: Vec<PathBuf> = roots.iter().map(PathBuf::from).collect();
    while let Some(path) = pending.pop() {
        let absolute = repo_root().join(&path);
        assert!(absolute.exists(), "{} does not exist", path.display());
        if absolute.is_dir() && !path.ends_with("target") {
            pending
                .extend(fs::read_dir(absolute).unwrap().map(|entry| path.join(entry.unwrap().file_name())));
        } else if let Ok(text) = fs::read_to_string(absolute) {
            files.insert(path, text);
        }
    }
    files
}

/// Cargo silently ignores a file that no `mod` declares, so the tests in such a file would never run.
#[test]
fn every_rust_file_is_declared_as_a_module() {
    let files = read_text_files(&["crates", "tests"]);
    let mut undeclared = Vec::new();
    for path in files.keys().filter(|path| path.extension().is_some_and(|extension| extension == "rs")) {
        let module = if path.ends_with("mod.rs") { path.parent().unwrap() } else { path };
        if PARENT_FILES.iter().any(|name| module.ends_with(name)) {
            continue;
        }
        let dir = module.parent().unwrap();
        let candidates = PARENT_FILES.iter().map(|name| dir.join(name)).chain([dir.with_extension("rs")]);
        let parents: Vec<&String> = candidates.filter_map(|candidate| files.get(&candidate)).collect();
        let declaration = format!("mod {};", module.file_stem().unwrap().display());
        let is_declaration = |line: &str| line.ends_with(&declaration) && !line.starts_with("//");
        // A file without a parent is a Cargo target of its own, such as an example.
        if !parents.is_empty() && !parents.iter().flat_map(|text| text.lines()).any(is_declaration) {
            undeclared.push(path);
        }
    }
    assert!(undeclared.is_empty(), "no `mod` declares these files: {undeclared:#?}");
}

#[test]
fn source_paths_in_the_docs_exist() {
    let mut missing = Vec::new();
    for (page, text) in read_text_files(&["ARCHITECTURE.md", "docs/internals"]) {
        let prose_lines = text.split("```").step_by(2).flat_map(str::lines);
        for code_span in prose_lines.flat_map(|line| line.split('`').skip(1).step_by(2)) {
            // A leading slash indicates an HTTP route, and a space indicates a command.
            let is_path = code_span.contains('/') && !code_span.starts_with('/') && !code_span.contains(' ');
            let is_generated = code_span.starts_with("target/") || code_span.starts_with("~/");
            if is_path && !is_generated && !repo_root().join(code_span).exists() {
                missing.push(format!("{}: {code_span}", page.display()));
            }
        }
    }
    assert!(missing.is_empty(), "the docs mention paths that do not exist: {missing:#?}");
}

#[test]
fn no_file_mentions_a_path_on_a_developer_machine() {
    // The prefixes are split so that this file does not match them.
    let prefixes = [["/wo", "rk/"], ["/ro", "ot/"], ["/tmp/", "t-"], ["/tmp/", "plan"], ["/Use", "rs/"]]
        .map(|parts| parts.concat());
    let roots = ".cargo .ci .config .dockerignore .github .gitignore ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md Cargo.toml \
                 README.md SECURITY.md benches clients clippy-no-io.toml clippy.toml crates deny.toml deploy docs justfile tests";
    let mut matches = Vec::new();
    for (path, text) in read_text_files(&roots.split(' ').collect::<Vec<_>>()) {
        let lines = text.lines().filter(|line| prefixes.iter().any(|prefix| line.contains(prefix)));
        matches.extend(lines.map(|line| format!("{}: {}", path.display(), line.trim())));
    }
    assert!(matches.is_empty(), "{matches:#?}");
}
