//! Embeds the commit hash in the binary, so that simulator failure reports can include it.

use std::path::Path;
use std::process::Command;

fn main() {
    // Debug builds omit the hash. Otherwise every commit would rebuild the binary and all of its tests.
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        return println!("cargo:rerun-if-changed=build.rs");
    }
    println!("cargo:rerun-if-env-changed=MANGROVE_COMMIT");
    // Git updates the reflog on every commit and checkout. The file is absent outside a repository.
    let reflog = "../../.git/logs/HEAD";
    println!("cargo:rerun-if-changed={}", if Path::new(reflog).exists() { reflog } else { "build.rs" });
    let from_env = std::env::var("MANGROVE_COMMIT").ok().filter(|commit| !commit.is_empty());
    if let Some(commit) = from_env.or_else(git_head) {
        println!("cargo:rustc-env=MANGROVE_COMMIT={commit}");
    }
}

fn git_head() -> Option<String> {
    let output = Command::new("git").args(["rev-parse", "--short=12", "HEAD"]).output().ok()?;
    let commit = String::from_utf8(output.stdout).ok().filter(|_| output.status.success())?;
    Some(commit.trim().to_owned())
}
