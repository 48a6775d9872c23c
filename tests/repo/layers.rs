//! Checks that the modules of a layered folder import only from the layers below their own. Unit tests are not restricted.

use std::fs;
use std::path::Path;

use walkdir::WalkDir;

/// Each layered folder, with its layers from top to bottom. The modules of one layer must not import each other,
/// and `*` stands for every module of the folder.
const LAYERS: &[(&str, &[&str])] = &[
    ("node/src", &["commands", "service", "member follower", "upstream", "replica", "host"]),
    ("node/src/member", &["lifecycle", "service", "runtime", "telemetry", "state", "history", "peers text"]),
    ("storage/src", &["directory", "store", "buffer", "engine"]),
    (
        "gossip/src",
        &[
            "policy",
            "core",
            "wire",
            "repair rumor quorum decisions ranges",
            "meta links neighbours",
            "bootstrap stability promise zones",
            "liveness membership",
            "clock",
            "rules capabilities compression backoff limits",
        ],
    ),
    ("gossip/src/repair", &["runner", "host", "scheduler", "session governor config"]),
    (
        "http/src",
        &[
            "router",
            "handlers dashboard",
            "state openapi",
            "request response",
            "problem",
            "headers websocket",
        ],
    ),
    ("http/src/router", &["openapi", "routes server", "middleware read_limit", "route"]),
    (
        "http/src/handlers",
        &[
            "access_tokens batch cluster discovery docs followers forwarded_redis history list metrics quotas reports roster transfer tree usage",
            "kv",
            "unless_prefix update watch",
            "forward",
        ],
    ),
    (
        "cli/src",
        &["doc_pages", "commands", "help operations transfer views", "endpoint", "arguments formats"],
    ),
    ("cli/src/commands", &["*"]),
];

/// Returns the paths in `code`, with groups such as `a::{b, c}` expanded.
fn find_paths(code: &str) -> Vec<String> {
    let (mut paths, mut prefixes) = (Vec::new(), vec![String::new()]);
    let is_delimiter = |character: char| !character.is_alphanumeric() && !"_:*".contains(character);
    for piece in code.split_inclusive(is_delimiter) {
        let word = piece.trim_end_matches(is_delimiter);
        let path = format!("{}{word}", prefixes.last().unwrap());
        if piece.ends_with("::{") {
            prefixes.push(path);
        } else if !word.is_empty() && path.contains("::") {
            paths.push(path.trim_start_matches('*').to_owned());
        }
        if piece.ends_with('}') && prefixes.len() > 1 {
            prefixes.pop();
        }
    }
    paths
}

/// Returns `text` without its comments and its modules of tests.
fn production_code(text: &str) -> String {
    let mut code = Vec::new();
    let mut is_in_tests = false;
    for line in text.lines() {
        if is_in_tests {
            is_in_tests = line != "}";
        } else if line.contains("mod ") && line.ends_with("tests {") {
            is_in_tests = true;
        } else if !line.trim_start().starts_with("//") {
            code.push(line);
        }
    }
    code.join("\n")
}

/// Returns what is wrong with the source `text` of `module`, which is a path below `folder` such as `node/src/host/clock`.
fn find_violations((folder, layers): (&str, &[&str]), module: &str, text: &str) -> Vec<String> {
    let child = |path: &Path| Some(path.strip_prefix(folder).ok()?.iter().next()?.to_str()?.to_owned());
    let depth = |name: &str| {
        layers.iter().position(|layer| layer.split(' ').any(|listed| listed == name || listed == "*"))
    };
    let Some(own) = child(Path::new(module)) else { return Vec::new() };
    if depth(&own).is_none() {
        return vec![format!("{folder}/{own} belongs to no layer")];
    }
    let mut violations = Vec::new();
    for path in find_paths(&production_code(text)) {
        let target = path.split("::").fold(Path::new(module).to_owned(), |target, segment| match segment {
            "crate" => target.iter().take(2).collect(),
            "super" => target.parent().unwrap().to_owned(),
            _ => target.join(segment),
        });
        // A name without a layer is a re-export, which could hide an upward import.
        if child(&target).is_some_and(|other| other != own && depth(&other) <= depth(&own)) {
            violations.push(format!("{module} must not use {path}"));
        }
    }
    violations
}

#[test]
fn no_import_points_upwards() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut violations = Vec::new();
    for &(folder, layers) in LAYERS {
        for file in WalkDir::new(crates.join(folder)).into_iter().map(Result::unwrap) {
            let name = file.path().strip_prefix(crates).unwrap().to_str().unwrap();
            if let Some(module) = name.strip_suffix("/mod.rs").or(name.strip_suffix(".rs"))
                && !["/lib", "/main", "/tests", "/frozen"].iter().any(|exempt| module.ends_with(exempt))
            {
                violations.extend(find_violations(
                    (folder, layers),
                    module,
                    &fs::read_to_string(file.path()).unwrap(),
                ));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn each_form_of_an_upward_import_is_found() {
    for (text, expected_count) in [
        ("use crate::service::NodeService;", 1),
        ("use crate::{\n    host::{clock, ports},\n    member,\n};", 1),
        ("fn f() { super::super::commands::run(); }", 1),
        ("mod unit_tests {\n    use crate::member::A;\n}\nuse crate::member::B;", 1),
        ("use crate::run;\nuse crate::*;", 2),
        (
            "pub(crate) use super::service::A;\nuse service::B;\nuse crate::replica::C;\n// See crate::member.",
            0,
        ),
    ] {
        assert_eq!(
            find_violations(LAYERS[0], "node/src/follower/dial", text).len(),
            expected_count,
            "{text}"
        );
    }
    assert_eq!(find_violations(LAYERS[0], "node/src/unlisted", "").len(), 1);
    assert_eq!(
        find_violations(("cli/src/commands", &["*"]), "cli/src/commands/get", "use super::put::A;").len(),
        1
    );
}
