//! Follows the log files of child nodes and shortens their lines for display.
//!
//! Nodes log to files instead of pipes, so that they are unaffected by a slow terminal or by the exit of
//! their parent.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

/// The maximum number of bytes read per call. Any excess is returned by later calls.
const READ_BYTES_MAX: u64 = 64 * 1024;

/// The maximum length of a displayed line, in characters. The log file keeps the full line.
const LINE_CHARS_MAX: usize = 180;
/// The maximum length of an error message, which often ends with the command that fixes the problem.
const ERROR_CHARS_MAX: usize = 1_000;

/// A reader that follows a log file, like `tail -f`.
#[derive(Debug)]
pub(super) struct LogTail {
    file: File,
    partial_line: Vec<u8>,
    last_line: Option<String>,
    /// The most recent error message.
    last_error: Option<String>,
}

impl LogTail {
    /// Opens the file and skips its current contents.
    pub(super) fn open_at_end(path: &Path) -> io::Result<Self> {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::End(0))?;
        Ok(Self { file, partial_line: Vec::new(), last_line: None, last_error: None })
    }

    /// Returns the lines completed since the previous call, shortened for display.
    pub(super) fn read_new_lines(&mut self) -> Vec<String> {
        let mut new_bytes = Vec::new();
        // Read errors are ignored, because an unreadable log should not stop the cluster.
        let _ = self.file.by_ref().take(READ_BYTES_MAX).read_to_end(&mut new_bytes);
        self.partial_line.append(&mut new_bytes);
        let Some(end) = self.partial_line.iter().rposition(|byte| *byte == b'\n') else { return Vec::new() };
        let rest = self.partial_line.split_off(end + 1);
        let complete_lines = std::mem::replace(&mut self.partial_line, rest);
        let text = String::from_utf8_lossy(&complete_lines);
        let lines: Vec<String> = text.lines().filter(|line| !line.trim().is_empty()).map(shorten).collect();
        self.last_line = lines.last().cloned().or_else(|| self.last_line.take());
        self.last_error =
            lines.iter().rfind(|line| is_error(line)).cloned().or_else(|| self.last_error.take());
        lines
    }

    /// Returns the likely reason for the node's exit: its last error message, or else its last log line.
    pub(super) fn exit_reason(&self) -> Option<&str> {
        self.last_error.as_deref().or(self.last_line.as_deref())
    }
}

fn is_error(line: &str) -> bool {
    line.starts_with("error: ") || line.starts_with("mangrove: ")
}

/// Removes the date and the log target from `line`, and truncates it if it is too long.
fn shorten(line: &str) -> String {
    let line = crate::output::sanitize(line);
    let formatted = match line.split_once(' ') {
        Some((timestamp, rest)) if is_timestamp(timestamp) => {
            let (level, rest) = rest.trim_start().split_once(' ').unwrap_or((rest, ""));
            let time_of_day = timestamp.get(11..19).unwrap_or_default();
            format!("{time_of_day} {level:>5} {}", strip_spans_and_target(rest.trim_start()))
        }
        _ => line,
    };
    let chars_max = if is_error(&formatted) { ERROR_CHARS_MAX } else { LINE_CHARS_MAX };
    if formatted.chars().count() <= chars_max {
        return formatted;
    }
    let truncated: String = formatted.chars().take(chars_max - 1).collect();
    format!("{truncated}…")
}

/// Removes the tracing span names and the log target (the module path) that precede the message.
fn strip_spans_and_target(line: &str) -> &str {
    let mut rest = line;
    while let Some((word, after)) = rest.split_once(": ").filter(|(word, _)| !word.contains(' ')) {
        if word.contains("::") {
            return after;
        }
        rest = after;
    }
    match line.split_once(": ") {
        Some((module, message)) if !module.contains(' ') => message,
        _ => line,
    }
}

/// Returns whether `word` is a log timestamp, such as `2026-01-02T03:04:05.678Z`.
fn is_timestamp(word: &str) -> bool {
    word.len() >= 20 && word.is_ascii() && word.get(10..11) == Some("T") && word.ends_with('Z')
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn shorten_strips_date_and_module() {
        assert_eq!(
            shorten("2026-01-02T03:04:05.678901Z  INFO node::driver: founded a cluster cluster=ab"),
            "03:04:05  INFO founded a cluster cluster=ab"
        );
        assert_eq!(
            shorten(
                "2026-01-02T03:04:05.678901Z  INFO session: gossip::core::endings: repaired peer=n3 why=\"a: b\""
            ),
            "03:04:05  INFO repaired peer=n3 why=\"a: b\""
        );
        assert_eq!(shorten("thread 'main' panicked at: x"), "thread 'main' panicked at: x");
        assert_eq!(shorten(&"ä".repeat(300)).chars().count(), LINE_CHARS_MAX);
        let error = format!("error: {}", "ä".repeat(300));
        assert_eq!(shorten(&error), error);
        assert_eq!(shorten(&error.repeat(9)).chars().count(), ERROR_CHARS_MAX);
    }

    #[test]
    fn returns_only_new_complete_lines() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "a line from an earlier run").unwrap();
        let mut tail = LogTail::open_at_end(file.path()).unwrap();
        write!(file, "one\ntwo\nthr").unwrap();
        assert_eq!(tail.read_new_lines(), ["one", "two"]);
        writeln!(file, "ee").unwrap();
        assert_eq!(tail.read_new_lines(), ["three"]);
        assert!(tail.read_new_lines().is_empty());
        assert_eq!(tail.exit_reason(), Some("three"));
        writeln!(file, "error: unexpected argument '--fanou' found\n\nFor more information, try '--help'.")
            .unwrap();
        tail.read_new_lines();
        assert_eq!(tail.exit_reason(), Some("error: unexpected argument '--fanou' found"));
    }
}
