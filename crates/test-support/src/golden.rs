//! Golden-file tests of binary formats. The current code must encode each value as the recorded bytes, and
//! must decode those bytes to the same value.
//!
//! A golden file starts with a header of comment lines, which explains who depends on the format and how to
//! change it. A failing test prints this header. The rest of the file lists the test cases. Each case is a
//! line with the case's name, followed by indented lines with the bytes in hexadecimal.

use std::collections::BTreeMap;
use std::fmt::{Debug, Write};

/// The number of bytes per line in a golden file.
const LINE_BYTES: usize = 60;

/// A parsed golden file. It tracks which cases have not been checked yet, and collects the failures.
pub struct GoldenFile {
    header: String,
    expected: BTreeMap<String, Vec<u8>>,
    failures: Vec<String>,
}

impl GoldenFile {
    pub fn parse(file: &str) -> Self {
        let header = file.lines().filter_map(|line| line.strip_prefix("# ")).collect::<Vec<_>>().join("\n");
        let mut cases: Vec<(String, Vec<u8>)> = Vec::new();
        for line in file.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            match (line.strip_prefix("  "), cases.last_mut()) {
                (Some(hex), Some((_, bytes))) => bytes.extend(parse_hex(hex)),
                _ => cases.push((line.to_owned(), Vec::new())),
            }
        }
        let expected = cases.into_iter().collect();
        Self { header, expected, failures: Vec::new() }
    }

    /// Compares `actual` with the recorded bytes of the case `name`, and returns the recorded bytes.
    pub fn check_encoding(&mut self, name: &str, actual: &[u8]) -> Option<Vec<u8>> {
        let Some(expected) = self.expected.remove(name) else {
            self.failures
                .push(format!("the golden file lacks this case; add it:\n{name}\n{}", format_hex(actual)));
            return None;
        };
        if expected != actual {
            let (expected_hex, actual_hex) = (format_hex(&expected), format_hex(actual));
            self.failures.push(format!(
                "\"{name}\" is encoded differently\n expected:\n{expected_hex} actual:\n{actual_hex}"
            ));
        }
        Some(expected)
    }

    /// Checks that `actual`, the encoding of `value`, equals the recorded bytes, and that those bytes decode
    /// to `value`.
    pub fn check_round_trip<T: PartialEq + Debug, E: Debug>(
        &mut self,
        name: &str,
        value: &T,
        actual: &[u8],
        decode: impl FnOnce(&[u8]) -> Result<T, E>,
    ) {
        match self.check_encoding(name, actual).map(|expected| decode(&expected)) {
            Some(Ok(decoded)) if decoded == *value => {}
            Some(decoded) => {
                let details = format!(" expected: {value:?}\n actual:   {decoded:?}");
                self.failures.push(format!("\"{name}\" decodes to a different value\n{details}"));
            }
            None => {}
        }
    }

    /// Describes all failures, including cases that were never checked. The report is empty if there are
    /// none.
    pub fn into_report(mut self) -> String {
        let unchecked =
            self.expected.into_keys().map(|name| format!("\"{name}\" is no longer checked by any test"));
        self.failures.extend(unchecked);
        if self.failures.is_empty() {
            return String::new();
        }
        format!("a frozen format has changed.\n{}\n\n{}\n", self.header, self.failures.join("\n"))
    }

    /// Panics if a case failed or was never checked.
    #[track_caller]
    pub fn finish(self) {
        let report = self.into_report();
        assert!(report.is_empty(), "{report}");
    }
}

/// Builds a list of `(name, value)` pairs that covers every variant of an enum. Each line has the form
/// `Variant "case name" = value`.
///
/// A new variant causes a compile error until it is listed. The test then fails until the golden file
/// contains the variant's bytes.
#[macro_export]
macro_rules! each {
    ($type:ident { $($variant:ident $name:literal = $value:expr,)* }) => {{
        // This closure is never called. Its `match` fails to compile if a variant is missing.
        #[allow(unreachable_patterns)]
        let _all = |value: &$type| match value { $($type::$variant { .. } => (),)* };
        vec![$(($name, $value)),*]
    }};
}
pub use each;

fn format_hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for line in bytes.chunks(LINE_BYTES) {
        text.push_str("  ");
        line.iter().for_each(|byte| _ = write!(text, "{byte:02x}"));
        text.push('\n');
    }
    text
}

fn parse_hex(text: &str) -> Vec<u8> {
    let parse_byte = |offset| u8::from_str_radix(text.get(offset..offset + 2)?, 16).ok();
    (0..text.len()).step_by(2).map(|offset| parse_byte(offset).expect("hexadecimal digits")).collect()
}

#[test]
fn reports_changed_encoding_and_decoding() {
    let golden = || GoldenFile::parse("# The header.\n\na\n  0102\n  03\nempty\n");
    let decode = |bytes: &[u8]| Ok::<_, ()>(bytes.to_vec());
    let mut unchanged = golden();
    unchanged.check_round_trip("a", &vec![1, 2, 3], &[1, 2, 3], decode);
    unchanged.check_encoding("empty", &[]);
    assert_eq!(unchanged.into_report(), "");
    let mut changed = golden();
    changed.check_round_trip("a", &vec![1, 2, 4], &[1, 2, 4], decode);
    changed.check_encoding("new", &[5]);
    let report = changed.into_report();
    for fragment in
        ["The header.", "\"a\" is encoded differently", "\"a\" decodes to", "\"empty\" is", "new\n  05"]
    {
        assert!(report.contains(fragment), "{fragment}: {report}");
    }
}
