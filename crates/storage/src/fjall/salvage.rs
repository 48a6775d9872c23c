//! Recovers from damage that only a merge (an LSM compaction) encounters.
//!
//! A merge also reads overwritten and deleted values. If one of them is damaged, fjall rejects all writes,
//! reports the cause only in the log, and retries the same merge on every open. An engine failure therefore
//! leaves a marker file, which makes the next open verify every table. If a table is damaged but all live
//! rows are readable, they are copied to a new directory and no data is lost.

use std::fs::{self, File};
use std::io;
use std::ops::{Bound, ControlFlow};
use std::path::Path;

use fjall::AbstractTree;

use super::directory::WorkerThreads;
use super::{OpenDatabase, Trees, to_engine_error};
use crate::disk_engine::{EngineOptions, OpenError};
use crate::engine::{Batch, Engine, EngineError, Space, ValuePart, catch_panic};
use crate::small_file::ignore_not_found;

const VERIFY_MARKER_FILE: &str = "verify-tables";
const OPERATION: &str = "verify the tables";
/// The copy is written in batches of about this many bytes.
const BATCH_BYTES: usize = 1 << 20;

/// Makes the next open verify the tables. The marker need not be durable, because the failure would recur and
/// request verification again.
pub(super) fn request_verification(dir: &Path) {
    // The check avoids creating the file on another volume that was mounted over the directory.
    if dir.join("version").exists() {
        let _ = File::create(dir.join(VERIFY_MARKER_FILE));
    }
}

/// If verification was requested, reads every table as a merge would. The marker is removed only if all
/// tables are intact.
///
/// Damage is returned as an error only if all live rows are readable, so that the caller can salvage them.
/// Otherwise the store detects the damage itself and can still serve the intact keys.
pub(super) fn verify_if_requested(engine: &OpenDatabase) -> Result<(), EngineError> {
    let marker = engine.dir.join(VERIFY_MARKER_FILE);
    if !marker.exists() {
        return Ok(());
    }
    tracing::info!("the engine failed in its last run: verifying all of its tables");
    let is_readable = |space| {
        let unbounded = Bound::Unbounded;
        engine
            .range(space, unbounded, unbounded, ValuePart::Full, &mut |_, _| ControlFlow::Continue(()))
            .is_ok()
    };
    match catch_panic(OPERATION, || scan_tables(&engine.trees)) {
        Ok(()) => {
            ignore_not_found(fs::remove_file(marker)).map_err(|error| EngineError::io(OPERATION, &error))
        }
        Err(error) if error.is_damage() && !Space::ALL.into_iter().all(is_readable) => Ok(()),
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

/// Copies the live rows of a directory that failed verification into the empty directory `to`. Returns false,
/// and leaves `to` empty, if no verification was requested or if live rows are damaged.
pub(super) fn copy_live_rows(dir: &Path, to: &Path) -> io::Result<bool> {
    if !dir.join(VERIFY_MARKER_FILE).exists() {
        return Ok(false);
    }
    let options = EngineOptions { cache_bytes: 64 << 20, ..EngineOptions::default() };
    let copied = OpenDatabase::open(dir, &options, WorkerThreads::Disabled).and_then(|(source, _)| {
        let (target, _) = OpenDatabase::open(to, &options, WorkerThreads::Enabled)?;
        Space::ALL
            .into_iter()
            .try_for_each(|space| copy_space(&source, &target, space))
            .map_err(OpenError::from_engine_error)?;
        target.flush().map_err(OpenError::from_engine_error)
    });
    match copied {
        Ok(()) => Ok(true),
        Err(OpenError::Refused(error)) => Err(io::Error::other(error)),
        Err(OpenError::Damaged(_)) => {
            ignore_not_found(fs::remove_dir_all(to))?;
            fs::create_dir(to).map(|()| false)
        }
    }
}

fn copy_space(source: &OpenDatabase, target: &OpenDatabase, space: Space) -> Result<(), EngineError> {
    let (mut batch, mut bytes, mut write_result) = (Batch::new(), 0, Ok(()));
    source.range(space, Bound::Unbounded, Bound::Unbounded, ValuePart::Full, &mut |key, value| {
        batch.put(space, key, value.to_vec());
        bytes += key.len() + value.len();
        if bytes >= BATCH_BYTES {
            bytes = 0;
            write_result = target.apply(&std::mem::take(&mut batch));
        }
        if write_result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    write_result?;
    target.apply(&batch)
}
