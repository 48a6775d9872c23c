//! Tests that the version changes whenever a format or capability does, and that all files agree on it.

use std::fs;
use std::path::{Path, PathBuf};

use gossip::capabilities::Capabilities;
use gossip::meta::Meta;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const VERSIONS_FILE: &str = include_str!("versions.txt");

/// The golden files that describe no binary format.
const OTHER_GOLDEN_FILES: [&str; 5] =
    ["commands.txt", "json.txt", "metrics.txt", "openapi.txt", "versions.txt"];

fn data_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Other tests keep the golden files equal to what the code writes, so this hash changes with any of their formats.
fn hash_golden_files() -> String {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/frozen");
    let mut paths: Vec<PathBuf> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| {
        path.extension().is_some_and(|extension| extension == "txt")
            && !OTHER_GOLDEN_FILES.iter().any(|name| path.ends_with(name))
    });
    paths.sort();
    let text: String = paths.iter().map(|path| fs::read_to_string(path).unwrap()).collect();
    // Only the bytes count, which are the indented lines.
    let bytes: String = text.lines().filter(|line| line.starts_with("  ")).collect();
    blake3::hash(bytes.as_bytes()).to_hex()[..16].to_owned()
}

fn describe_formats() -> String {
    format!(
        "wire={} transport={} capabilities={:#x} member={} follower={} upgrade={} golden={}",
        gossip::wire::WIRE_VERSION,
        transport::Limits::default().transport_version_max,
        Capabilities::ALL.to_bits(),
        (0..=u8::MAX).rfind(|version| Meta::has_current_version(&[*version])).unwrap(),
        follow::FollowerMeta::VERSION,
        service::FOLLOW_PROTOCOL,
        hash_golden_files(),
    )
}

#[test]
fn formats_are_those_recorded_for_this_version() {
    let current = format!("{VERSION} {}", describe_formats());
    assert_eq!(
        data_lines(VERSIONS_FILE).last(),
        Some(current.as_str()),
        "tests/frozen/versions.txt:\n{VERSIONS_FILE}"
    );
}

#[test]
fn versions_rise_and_each_has_a_section_in_the_changelog() {
    let versions: Vec<&str> = data_lines(VERSIONS_FILE).map(|line| line.split(' ').next().unwrap()).collect();
    let numbers =
        |version: &str| version.split('.').map(|number| number.parse().unwrap()).collect::<Vec<u32>>();
    assert!(versions.is_sorted_by(|earlier, later| numbers(earlier) < numbers(later)), "{versions:?}");
    let headings = include_str!("../../CHANGELOG.md").lines().filter_map(|line| line.strip_prefix("## "));
    assert_eq!(headings.rev().collect::<Vec<_>>(), versions);
}

#[test]
fn chart_has_this_version() {
    let chart = include_str!("../../deploy/helm/mangrove/Chart.yaml");
    for expected in [format!("version: {VERSION}"), format!("appVersion: \"{VERSION}\"")] {
        assert!(chart.lines().any(|line| line == expected), "Chart.yaml lacks {expected}");
    }
}
