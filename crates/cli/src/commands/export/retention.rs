//! Names and prunes the files of `mangrove export --keep`.

use std::fs;
use std::io;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use command::error::CliError;
use jiff::Timestamp;
use jiff::civil::DateTime;

use crate::transfer::export_file::ExportFile;

/// The name of an export, as a time format. It has no colons, because some file systems reject them.
const NAME_FORMAT: &str = "%Y-%m-%dT%H%M%SZ.mangrove";
/// The extension of an export that may lack writes.
pub(super) const INCOMPLETE_EXTENSION: &str = "incomplete.mangrove";
const NAME_ATTEMPTS_MAX: usize = 10;

/// Returns the path in `directory` of an export that starts now. If the name is taken, waits for the next one.
pub(super) async fn new_export_path(directory: &Path) -> Result<PathBuf, CliError> {
    // A missing directory may be a disk that is not mounted, so it is not created.
    if !directory.is_dir() {
        let directory = directory.display();
        return Err(CliError::Refused(format!(
            "--keep needs an existing directory, and {directory} is not one"
        )));
    }
    for _ in 0..NAME_ATTEMPTS_MAX {
        let path = directory.join(Timestamp::now().strftime(NAME_FORMAT).to_string());
        if [&path, &path.with_extension(INCOMPLETE_EXTENSION)]
            .iter()
            .all(|path| path.symlink_metadata().is_err())
        {
            return Ok(path);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Err(CliError::Failed(format!(
        "{} already has exports of the current time: check the clock",
        directory.display()
    )))
}

/// Deletes the oldest exports in `directory` until `keep` remain. `newest` is always kept, even if a wrong clock
/// has given later names to other files. Files with other names are left alone, and so are the exports of other
/// clusters, because a new cluster may not have their data yet. Incomplete exports are counted separately, and also go
/// once `keep` complete ones are newer.
pub(super) fn delete_old_exports(directory: &Path, newest: &Path, keep: NonZeroUsize) -> io::Result<()> {
    // The new name must be durable before the old files go.
    files::sync(directory)?;
    let cluster_of = |path: &Path| ExportFile::open(path).ok().map(|file| file.header.cluster);
    let cluster = cluster_of(newest);
    let mut complete = Vec::new();
    let mut incomplete = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if let Some((time, is_complete)) = parse_name(&entry.path())
            && entry.file_type()?.is_file()
            && entry.path() != newest
            && cluster_of(&entry.path()).is_none_or(|other| Some(other) == cluster)
        {
            let list = if is_complete { &mut complete } else { &mut incomplete };
            list.push((time, entry.path()));
        }
    }
    let Some((newest_time, is_complete)) = parse_name(newest) else { return Ok(()) };
    for list in [&mut complete, &mut incomplete] {
        list.sort_by(|a, b| b.cmp(a));
    }
    let own_list = if is_complete { &mut complete } else { &mut incomplete };
    own_list.insert(0, (newest_time, newest.to_owned()));
    let mut surplus = incomplete.split_off(keep.get().min(incomplete.len()));
    if is_complete && let Some((kept, older)) = complete.split_at_checked(keep.get()) {
        let oldest_kept = kept.iter().map(|(time, _)| *time).min();
        surplus.extend(incomplete.into_iter().filter(|(time, _)| Some(*time) < oldest_kept));
        surplus.extend_from_slice(older);
    }
    surplus.iter().try_for_each(|(_, path)| fs::remove_file(path))
}

/// Returns the time in the name of an export, and whether it is complete.
fn parse_name(path: &Path) -> Option<(DateTime, bool)> {
    let name = path.file_name()?.to_str()?;
    let complete_name = name.replace(INCOMPLETE_EXTENSION, "mangrove");
    Some((DateTime::strptime(NAME_FORMAT, &complete_name).ok()?, name == complete_name))
}
