//! Converts a store from one engine to another. All rows are copied to a staging directory and verified, and
//! the staging directory then replaces the original.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::directory::recovery::{
    copy_attributes, find_link_or_mount, finish_replacement, install_staging_dir, prepare_staging_dir,
};
use crate::engine::copy::{copy_space, read_rows};
use crate::engine::disk::{EngineKind, EngineOptions};
use crate::engine::{Engine, EngineError, Space};
use crate::store::amended_engine::AmendedEngine;

const OPERATION: &str = "convert the engine directory";

/// The progress of a conversion.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ConversionProgress {
    /// The number of engine rows copied so far. Each key has one row for its record and one or two index
    /// rows.
    pub rows: u64,
    /// The fraction of the keys copied so far, as a fixed-point number in which 2^32 means all keys.
    pub copied_fraction: u64,
}

/// Converts the engine in `dir`, which must not be open, to `target_kind`. Calls `progress` about once per
/// megabyte. If `dir` already uses that engine, the conversion just compacts it.
///
/// # Errors
/// The data in `dir` is unchanged after an error. The error kind is [`io::ErrorKind::Unsupported`] if the
/// directory is or contains a symbolic link or a mount point.
pub fn convert(
    dir: &Path,
    target_kind: EngineKind,
    options: &EngineOptions,
    progress: &mut dyn FnMut(ConversionProgress),
) -> Result<ConversionProgress, EngineError> {
    let to_error = |error: io::Error| EngineError::io(OPERATION, &error);
    let source_kind = EngineKind::detect(dir).ok_or_else(|| to_error(io::ErrorKind::NotFound.into()))?;
    // A crash may have interrupted an earlier conversion.
    finish_replacement(dir).map_err(to_error)?;
    if let Some(link_or_mount) = find_link_or_mount(dir).map_err(to_error)? {
        return Err(to_error(io::Error::new(io::ErrorKind::Unsupported, link_or_mount)));
    }
    // Opening an unreadable source must fail. Otherwise the source would be replaced by an empty engine.
    let options = EngineOptions { allow_empty_replacement: false, ..options.clone() };
    // The copy has whole records in place of amendments.
    let source = AmendedEngine::new(source_kind.open(dir, &options)?.engine);
    let staging = prepare_staging_dir(dir).map_err(to_error)?;
    let result = (|| {
        source.check_amendments()?;
        let target = target_kind.open(&staging, &options)?.engine;
        let totals = copy_rows(&source, &*target, progress)?;
        target.flush()?;
        verify_copy(&source, &*target)?;
        drop::<Arc<dyn Engine>>(target);
        copy_attributes(dir, &staging).map_err(to_error)?;
        Ok(totals)
    })();
    drop(source);
    match result {
        Ok(_) => install_staging_dir(dir, &staging).map_err(to_error)?,
        // After a failure, this call removes the incomplete staging directory.
        Err(_) => finish_replacement(dir).map_err(to_error)?,
    }
    result
}

fn copy_rows(
    source: &dyn Engine,
    target: &dyn Engine,
    progress: &mut dyn FnMut(ConversionProgress),
) -> Result<ConversionProgress, EngineError> {
    let mut totals = ConversionProgress::default();
    // A space is one of the engine's keyspaces. `Space::Entries` holds the records, takes the longest and is
    // copied last. Its rows are sorted by token (the hash of the key). Tokens are uniformly distributed, so
    // the top 32 bits of the last copied token measure the progress.
    for space in Space::ALL.into_iter().rev() {
        copy_space(source, target, space, &mut |last_key, row_count| {
            if let (Space::Entries, Some((top_bits, _))) = (space, last_key.split_first_chunk::<4>()) {
                totals.copied_fraction = u64::from(u32::from_be_bytes(*top_bits));
            }
            totals.rows += row_count as u64;
            progress(totals);
        })?;
    }
    Ok(totals)
}

/// Reads both engines and returns an error if their contents differ.
fn verify_copy(source: &dyn Engine, target: &dyn Engine) -> Result<(), EngineError> {
    for space in Space::ALL {
        let mut after: Option<Box<[u8]>> = None;
        loop {
            let source_rows = read_rows(source, space, after.as_deref())?;
            if source_rows != read_rows(target, space, after.as_deref())? {
                let reason = "the copy does not match the original".to_owned();
                return Err(EngineError::Damaged { operation: OPERATION, reason });
            }
            let Some((last_key, _)) = source_rows.last() else { break };
            after = Some(last_key.clone());
        }
    }
    Ok(())
}
