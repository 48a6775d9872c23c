//! Finds the keys that `import --dir --delete-added` deletes.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::future::ready;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use client::{Client, KeyRange, Listing, Show};
use command::error::CliError;
use futures_util::TryStreamExt;
use model::Key;

use super::exclude::{Exclusion, is_excluded};
use super::from_directory::DirectoryScan;
use crate::arguments::keys::ends_within_name;

/// Returns the keys under `prefix` that have no file. The scan says nothing about excluded and skipped paths, such
/// as an unreadable subdirectory, so their keys are omitted.
pub(super) async fn find_keys_without_file(
    client: &Client,
    directory: &Path,
    prefix: &[u8],
    exclusions: &[Exclusion],
    scan: &DirectoryScan,
) -> Result<Vec<Key>, CliError> {
    if prefix.is_empty() || ends_within_name(prefix) {
        return Err(CliError::Refused(
            "--delete-added would delete unrelated keys: pass a --prefix that ends with a separator, such as app/".to_owned(),
        ));
    }
    // An empty directory may be a disk that is not mounted.
    if scan.files.is_empty() {
        return Err(CliError::Refused(format!(
            "{} has no files to import; to delete all keys with the prefix, use `mangrove delete --prefix`",
            directory.display()
        )));
    }
    let files: HashSet<&[u8]> = scan.files.iter().map(|file| file.key.as_bytes()).collect();
    let skipped: HashSet<&Path> =
        scan.skipped.iter().filter_map(|item| item.path.strip_prefix(directory).ok()).collect();
    let has_no_file = |key: &Key| {
        let path = Path::new(OsStr::from_bytes(key.as_bytes().get(prefix.len()..).unwrap_or_default()));
        !files.contains(key.as_bytes())
            && !is_excluded(exclusions, path, /* is_directory */ false)
            && !path.ancestors().any(|path| skipped.contains(path))
    };
    let listing = Listing { range: KeyRange::prefix(prefix), show: Show::Keys, ..Listing::default() };
    let keys = client.list_stream(&listing).map_ok(|row| row.name().clone());
    Ok(keys.try_filter(|key| ready(has_no_file(key))).try_collect().await?)
}
