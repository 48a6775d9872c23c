//! Recovers from damage that normal reads never encounter, but that makes a merge (an LSM compaction) fail.
//!
//! Unlike a normal read, a merge also reads overwritten and deleted values. If such a value is damaged, fjall
//! rejects all writes and retries the same merge on every open. fjall reports the cause only in a log
//! message, so this failure cannot be distinguished from others. The engine therefore creates a marker file
//! after any failure. The marker makes the next open verify every table (SSTable). If a table is damaged but
//! all live rows are readable, this module copies these rows to a new directory, and no data is lost.

use std::fs::{self, File};
use std::io;
use std::ops::{Bound, ControlFlow};
use std::path::Path;

use files::ignore_not_found;
use fjall::AbstractTree;

use super::directory::WorkerThreads;
use super::{FjallEngine, OpenDatabase, Trees, to_engine_error};
use crate::engine::copy::copy_space;
use crate::engine::disk::{EngineOptions, OpenError};
use crate::engine::{Engine, EngineError, Space, ValuePart, catch_panic};

const VERIFY_MARKER_FILE: &str = "verify-tables";
const OPERATION: &str = "verify the tables";

/// Makes the next open verify the tables. The marker need not be durable: if it is lost, the same failure
/// happens again and recreates it.
pub(super) fn request_verification(dir: &Path) {
    // Every fjall directory has a `version` file. If it is missing, another volume may have been mounted over
    // the directory, and the marker must not be created there.
    if dir.join("version").exists() {
        let _ = File::create(dir.join(VERIFY_MARKER_FILE));
    }
}

pub(super) fn is_verification_requested(dir: &Path) -> bool {
    dir.join(VERIFY_MARKER_FILE).exists()
}

/// If verification was requested, reads every table as a merge would. The marker is removed only if all
/// tables are intact.
///
/// If a table is damaged but all live rows are readable, returns an error, so that the caller salvages the
/// rows. If live rows are damaged too, returns `Ok`: the store detects that damage itself and can still serve
/// the intact keys.
pub(super) fn verify_if_requested(engine: &FjallEngine, dir: &Path) -> Result<(), EngineError> {
    let marker = dir.join(VERIFY_MARKER_FILE);
    if !marker.exists() {
        return Ok(());
    }
    tracing::info!("the engine failed in its last run: verifying all of its tables");
    let can_read_live_rows = |space| {
        let unbounded = Bound::Unbounded;
        engine
            .range(space, unbounded, unbounded, ValuePart::Full, &mut |_, _| ControlFlow::Continue(()))
            .is_ok()
    };
    match catch_panic(OPERATION, || scan_tables(&engine.database()?.trees)) {
        Ok(()) => {
            ignore_not_found(fs::remove_file(marker)).map_err(|error| EngineError::io(OPERATION, &error))
        }
        Err(error) if error.is_damage() && !Space::ALL.into_iter().all(can_read_live_rows) => Ok(()),
        Err(error) => Err(error),
    }
}

fn scan_tables(trees: &Trees) -> Result<(), EngineError> {
    for tree in trees.all() {
        for table in tree.tree.current_version().iter_tables() {
            let result = table.scan().and_then(|mut items| items.try_for_each(|item| item.map(drop)));
            result.map_err(|error| to_engine_error(OPERATION, error.into()))?;
        }
    }
    Ok(())
}

/// Copies the live rows of a directory that failed verification into the empty directory `target_dir`.
/// Returns false, and leaves `target_dir` empty, if no verification was requested or if live rows are
/// damaged.
pub(super) fn copy_live_rows(dir: &Path, target_dir: &Path) -> io::Result<bool> {
    if !dir.join(VERIFY_MARKER_FILE).exists() {
        return Ok(false);
    }
    let options = EngineOptions { cache_bytes: 64 << 20, ..EngineOptions::default() };
    let result = OpenDatabase::open(dir, &options, WorkerThreads::Disabled).and_then(|(source, _)| {
        let (target, _) = OpenDatabase::open(target_dir, &options, WorkerThreads::Enabled)?;
        let (source, target) = (FjallEngine::new(source, &options), FjallEngine::new(target, &options));
        Space::ALL
            .into_iter()
            .try_for_each(|space| copy_space(&source, &target, space, &mut |_, _| {}))
            .map_err(OpenError::from_engine_error)?;
        target.flush().map_err(OpenError::from_engine_error)
    });
    match result {
        Ok(()) => Ok(true),
        Err(OpenError::External(error)) => Err(io::Error::other(error)),
        Err(OpenError::Damaged(_)) => {
            ignore_not_found(fs::remove_dir_all(target_dir))?;
            fs::create_dir(target_dir).map(|()| false)
        }
    }
}
