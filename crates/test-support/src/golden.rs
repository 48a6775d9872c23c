//! Bytes that were promised: what today's code writes must be these, and it must read them back as the same value.
//!
//! A file of them begins with lines that say what was promised to whom, and what to do; a test that fails repeats them. Then
//! each value has a line with its name and, indented, its bytes in hexadecimal.

use std::collections::BTreeMap;
use std::fmt::{Debug, Write};

/// Bytes in one line of a file.
const LINE_BYTES: usize = 60;

/// One file of them, and what was found broken.
pub struct GoldenFile {
    header: String,
    expected: BTreeMap<String, Vec<u8>>,
    failures: Vec<String>,
}

impl GoldenFile {
    /// Of the text of a file.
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

    /// These bytes are written; gives those that were promised.
    pub fn check_encoding(&mut self, name: &str, actual: &[u8]) -> Option<Vec<u8>> {
        let Some(expected) = self.expected.remove(name) else {
            self.failures.push(format!(
                "no bytes are kept of this one yet; add them:\n{name}\n{}",
                format_hex(actual)
            ));
            return None;
        };
        if expected != actual {
            let (expected_hex, actual_hex) = (format_hex(&expected), format_hex(actual));
            self.failures
                .push(format!("\"{name}\" is written otherwise\n was:\n{expected_hex} is:\n{actual_hex}"));
        }
        Some(expected)
    }

    /// This value is written as these bytes, and read back from those that were promised.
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
                let details = format!(" was: {value:?}\n is:  {decoded:?}");
                self.failures.push(format!("\"{name}\" is read as something else\n{details}"));
            }
            None => {}
        }
    }

    /// What is broken, in words; empty where all promises hold.
    pub fn into_report(mut self) -> String {
        let unchecked =
            self.expected.into_keys().map(|name| format!("\"{name}\" is written by nobody any more"));
        self.failures.extend(unchecked);
        if self.failures.is_empty() {
            return String::new();
        }
        format!("a promise is broken.\n{}\n\n{}\n", self.header, self.failures.join("\n"))
    }

    /// Fails where a promise is broken.
    #[track_caller]
    pub fn finish(self) {
        let report = self.into_report();
        assert!(report.is_empty(), "{report}");
    }
}

/// Values of an enum with their names, at least one of each variant. A variant that is new does not compile here until it has
/// a row, and the row asks for its bytes.
#[macro_export]
macro_rules! each {
    ($type:ident { $($variant:ident $name:literal = $value:expr,)* }) => {{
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
    let byte = |offset| u8::from_str_radix(text.get(offset..offset + 2)?, 16).ok();
    (0..text.len()).step_by(2).map(|offset| byte(offset).expect("hexadecimal digits")).collect()
}

#[test]
fn reports_changed_encoding_and_decoding() {
    let golden = || GoldenFile::parse("# Promised to all.\n\na\n  0102\n  03\nempty\n");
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
        ["Promised to all.", "\"a\" is written otherwise", "\"a\" is read as", "\"empty\" is", "new\n  05"]
    {
        assert!(report.contains(fragment), "{fragment}: {report}");
    }
}
