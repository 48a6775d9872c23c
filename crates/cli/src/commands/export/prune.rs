//! `export --dir --delete`: removes the files that have no key.

use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use command::error::CliError;
use command::output::{self, pluralize, sanitize};
use walkdir::{DirEntry, WalkDir};

/// Deletes the regular files that were not exported, and the directories that this empties. Returns the number of files.
pub(super) fn delete_other_files(
    directory: &Path,
    is_exported: impl Fn(&Metadata) -> bool,
    assume_yes: bool,
) -> Result<u64, CliError> {
    let failure = |path: &Path, error: io::Error| {
        CliError::Failed(sanitize(&format!(
            "the values were exported, but --delete failed at {}: {error}",
            path.display()
        )))
    };
    let paths = find_other_files(directory, is_exported).map_err(|error| failure(directory, error))?;
    let Some(example) = paths.first() else { return Ok(0) };
    let count = paths.len() as u64;
    let prompt = format!(
        "{} without a key will be deleted, such as {}",
        pluralize(count, "file", "files"),
        example.display()
    );
    let require_yes_without_terminal = true;
    output::confirm(assume_yes, require_yes_without_terminal, &sanitize(&prompt))?;
    for path in &paths {
        fs::remove_file(path).map_err(|error| failure(path, error))?;
        let _ =
            path.ancestors().skip(1).take_while(|parent| *parent != directory).try_for_each(fs::remove_dir);
    }
    Ok(count)
}

fn find_other_files(directory: &Path, is_exported: impl Fn(&Metadata) -> bool) -> io::Result<Vec<PathBuf>> {
    // Hidden entries, such as `.git`, usually belong to another program.
    let is_visible = |entry: &DirEntry| !entry.file_name().as_encoded_bytes().starts_with(b".");
    let mut paths = Vec::new();
    for entry in
        WalkDir::new(directory).min_depth(1).same_file_system(true).into_iter().filter_entry(is_visible)
    {
        let entry = entry?;
        if entry.file_type().is_file() && !is_exported(&entry.path().symlink_metadata()?) {
            paths.push(entry.into_path());
        }
    }
    Ok(paths)
}
