//! Copies what is readable of the commit log of a damaged engine.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use files::create_dir_durably;

use super::replay::{read_log, read_readable_blocks};
use super::{DIR_NAME, MARKER_FILE, SEGMENT_FILES, Segment, marker_path};
use crate::engine::WriteOp;
use crate::engine::disk::{FoundRow, FoundRowVisitor};
use crate::engine::marker::FlushMarker;
use crate::engine::read_retry::{ReadOutcome, with_retries};

/// Copies the log's files to another engine directory. Parts that stay unreadable are left out, because they must not
/// keep the node from its refill. The caller must record a loss.
pub(crate) fn copy(engine_dir: &Path, to: &Path) -> io::Result<()> {
    let (from, to) = (engine_dir.join(DIR_NAME), to.join(DIR_NAME));
    for name in SEGMENT_FILES.into_iter().chain([MARKER_FILE]).filter(|name| from.join(name).is_file()) {
        let (bytes, outcome) = with_retries(|| read_readable_blocks(&File::open(from.join(name))?))
            .unwrap_or_else(|error| (Vec::new(), ReadOutcome::MostlyUnreadable(error)));
        if let ReadOutcome::BadBlocks(error) | ReadOutcome::MostlyUnreadable(error) = outcome {
            tracing::error!(file = name, %error, "a part of the damaged engine's commit log is unreadable");
        }
        create_dir_durably(&to)?;
        fs::write(to.join(name), bytes)?;
    }
    Ok(())
}

/// Visits the writes of the log, which are newer than all rows of the engine. They are read from a copy in `scratch`.
pub(crate) fn scavenge(engine_dir: &Path, scratch: &Path, visit: FoundRowVisitor<'_>) -> io::Result<()> {
    copy(engine_dir, scratch)?;
    // Without the marker, the position with which each file starts reveals the newest segment.
    let position =
        |name| Some(u64::from_be_bytes(*fs::read(scratch.join(DIR_NAME).join(name)).ok()?.first_chunk()?));
    let newest = SEGMENT_FILES
        .into_iter()
        .filter_map(position)
        .max()
        .filter(|position| *position > 0 && !FlushMarker::is_present(&marker_path(scratch)));
    let memtables = read_log(scratch, newest.map(|position| Segment::containing(position).previous()))?
        .map(|log| log.memtables)
        .unwrap_or_default();
    for (memtable, order) in memtables.iter().zip([u64::MAX - 1, u64::MAX]) {
        for batch in memtable.batches() {
            for (space, key, value) in batch.writes().iter().map(WriteOp::as_parts) {
                visit(FoundRow { space, key, value: value.map(|value| &value[..]), order })?;
            }
        }
    }
    Ok(())
}
