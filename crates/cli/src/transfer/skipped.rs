//! Reports the files that `import --dir` skips, and the keys that `export --dir` skips.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use command::error::CliError;
use command::output::{Screen, TableCell, pluralize, sanitize};
use serde::Serialize;

use crate::arguments::keys::percent_encode;

/// The maximum number of skipped paths that are listed for each skip reason. `--json` lists all of them.
const PATHS_PER_REASON_MAX: usize = 5;

/// A file that `import --dir` skipped, or a key that `export --dir` skipped.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SkippedPath {
    pub(crate) path: PathBuf,
    pub(crate) reason: SkipReason,
}

/// Returns the error for exit code 3 if anything was skipped. The caller has already printed the details.
/// `singular` and `plural` follow the count in the message, as in "1 file was" and "2 files were".
pub(crate) fn fail_if_skipped(skipped: &[SkippedPath], singular: &str, plural: &str) -> Result<(), CliError> {
    match skipped.len() as u64 {
        0 => Ok(()),
        count => Err(CliError::Partial(format!(
            "{} skipped for the reasons listed",
            pluralize(count, singular, plural)
        ))),
    }
}

/// Returns the part of the summary line that reports `count` unchanged files, or an empty string if `count`
/// is 0.
pub(crate) fn unchanged_note(count: u64) -> String {
    if count == 0 { String::new() } else { format!("; {count} of them were already up to date") }
}

/// The reason why a file or key was skipped. The command continues with the remaining ones.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SkipReason {
    Symlink,
    NotRegularFile,
    KeyTooLong,
    TooLarge,
    Unreadable(String),
    InvalidPath,
    NameTooLong,
    PathBlocked,
    NameCollision,
    Lock,
}

impl SkipReason {
    pub(crate) fn from_io_error(error: &io::Error) -> Self {
        Self::Unreadable(match error.kind() {
            io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
            io::ErrorKind::NotFound => "it was removed during the import".to_owned(),
            _ => error.to_string(),
        })
    }

    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Symlink => "a symbolic link".to_owned(),
            Self::NotRegularFile => "not a regular file".to_owned(),
            Self::KeyTooLong => "its key would be longer than 1,024 bytes".to_owned(),
            Self::TooLarge => "larger than the node accepts (--value-bytes-max, 1 MiB by default)".to_owned(),
            Self::Unreadable(message) => format!("unreadable: {}", sanitize(message)),
            Self::InvalidPath => "without its prefix, the key is not a valid relative path".to_owned(),
            Self::NameTooLong => "the file name would be too long".to_owned(),
            Self::PathBlocked => {
                "its path conflicts with a directory, a link or another key's file".to_owned()
            }
            Self::NameCollision => "another key maps to the same file".to_owned(),
            Self::Lock => "its key may be a lock, which only its holder may write".to_owned(),
        }
    }
}

/// The JSON representation of a `SkippedPath`.
#[derive(Debug, Serialize)]
pub(crate) struct SkippedPathView {
    path: String,
    reason: String,
}

impl SkippedPath {
    pub(crate) fn to_view(&self) -> SkippedPathView {
        SkippedPathView { path: display_path(&self.path), reason: self.reason.describe() }
    }
}

/// Renders a table with the count and the first few paths for each reason, or an empty string if nothing was
/// skipped.
pub(crate) fn render_skipped_table(screen: Screen, skipped: &[SkippedPath]) -> String {
    let mut by_reason: BTreeMap<&SkipReason, Vec<&SkippedPath>> = BTreeMap::new();
    for item in skipped {
        by_reason.entry(&item.reason).or_default().push(item);
    }
    let mut rows = Vec::new();
    for (reason, paths) in by_reason {
        for (index, item) in paths.iter().take(PATHS_PER_REASON_MAX).enumerate() {
            let count = if index == 0 { paths.len().to_string() } else { String::new() };
            let text = if index == 0 { reason.describe() } else { String::new() };
            rows.push(vec![count, text, display_path(&item.path)]);
        }
        if let Some(omitted) = paths.len().checked_sub(PATHS_PER_REASON_MAX).filter(|omitted| *omitted > 0) {
            rows.push(vec![String::new(), String::new(), format!("and {omitted} more")]);
        }
    }
    if rows.is_empty() {
        return String::new();
    }
    let rows = rows.into_iter().map(|row| row.into_iter().map(TableCell::plain).collect()).collect();
    screen.table(&["skipped", "reason", "path"], rows)
}

/// Formats a path for display, without terminal control characters.
pub(crate) fn display_path(path: &Path) -> String {
    match path.to_str() {
        Some(text) => sanitize(text),
        None => percent_encode(path.as_os_str().as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_skipped_paths_by_reason_and_truncates() {
        let mut skipped: Vec<SkippedPath> = (0..7)
            .map(|index| SkippedPath {
                path: format!("/etc/link{index}").into(),
                reason: SkipReason::Symlink,
            })
            .collect();
        let denied = SkipReason::from_io_error(&io::ErrorKind::PermissionDenied.into());
        skipped.push(SkippedPath { path: "/etc/shadow".into(), reason: denied });
        insta::assert_snapshot!(render_skipped_table(Screen::PLAIN, &skipped), @r"
        skipped  reason                         path
        7        a symbolic link                /etc/link0
                                                /etc/link1
                                                /etc/link2
                                                /etc/link3
                                                /etc/link4
                                                and 2 more
        1        unreadable: permission denied  /etc/shadow
        ");
        assert_eq!(render_skipped_table(Screen::PLAIN, &[]), "");
    }
}
