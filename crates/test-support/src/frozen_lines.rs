//! Golden-file tests of public names, such as flags, metrics and JSON fields. Each line of a file in
//! `tests/frozen` is *frozen*: the current code must still produce it. The code may also produce new lines.
//!
//! A file starts with a header comment that explains who depends on the names. A failing test prints that
//! header.

use std::collections::BTreeSet;
use std::path::Path;

/// Compares the golden file `name` with `current_lines`, which the code produces now. Returns a report of the
/// frozen lines that are missing, or an empty string if there are none. With `FREEZE=1`, new lines are also
/// added to the file.
pub fn check_frozen(name: &str, current_lines: &BTreeSet<String>) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/frozen").join(name);
    let file_text = std::fs::read_to_string(&path).unwrap();
    if std::env::var_os("FREEZE").is_some() {
        std::fs::write(&path, with_added_lines(&file_text, current_lines)).unwrap();
    }
    report_missing(&file_text, current_lines)
}

fn is_frozen_line(line: &&str) -> bool {
    !line.is_empty() && !line.starts_with('#')
}

fn report_missing(file_text: &str, current_lines: &BTreeSet<String>) -> String {
    let missing_lines: Vec<String> = file_text
        .lines()
        .filter(|line| is_frozen_line(line) && !current_lines.contains(*line))
        .map(|line| format!("missing: {line}\nclosest: {}\n", closest_line(line, current_lines)))
        .collect();
    if missing_lines.is_empty() {
        return String::new();
    }
    let header = file_text.lines().filter_map(|line| line.strip_prefix("# ")).collect::<Vec<_>>().join("\n");
    format!("a frozen interface has changed.\n{header}\n\n{}\n", missing_lines.concat())
}

/// Returns the current line that shares the longest prefix with `missing_line`. That line has probably
/// replaced it.
fn closest_line<'a>(missing_line: &str, current_lines: &'a BTreeSet<String>) -> &'a str {
    let common_prefix_len =
        |line: &&String| line.bytes().zip(missing_line.bytes()).take_while(|(a, b)| a == b).count();
    current_lines.iter().max_by_key(common_prefix_len).map_or("nothing", String::as_str)
}

fn with_added_lines(file_text: &str, current_lines: &BTreeSet<String>) -> String {
    let header = file_text.lines().filter(|line| !is_frozen_line(line)).map(str::to_owned);
    let frozen: BTreeSet<String> = file_text.lines().filter(is_frozen_line).map(str::to_owned).collect();
    header.chain(frozen.union(current_lines).cloned()).map(|line| line + "\n").collect()
}

#[test]
fn removed_or_changed_lines_fail_and_added_lines_pass() {
    let line_set = |lines: &[&str]| lines.iter().map(|line| (*line).to_owned()).collect::<BTreeSet<_>>();
    let file_text = "# The header.\n\na is a string\nb\n";
    assert_eq!(report_missing(file_text, &line_set(&["a is a string", "b", "c"])), "");
    let removed = report_missing(file_text, &line_set(&["a is a string"]));
    assert!(removed.contains("The header.") && removed.contains("missing: b\n"), "{removed}");
    let changed = report_missing(file_text, &line_set(&["a is a number", "b"]));
    assert!(changed.contains("missing: a is a string\nclosest: a is a number\n"), "{changed}");
    assert_eq!(with_added_lines(file_text, &line_set(&["b", "c"])), format!("{file_text}c\n"));
}
