//! Reads the commit log after a crash, and detects whether it has lost any frames.
//!
//! An intact log is normally *resumed*: its writes return to memory, so the start does not wait for a checkpoint. After
//! any damage or failure, it is instead *drained*: its writes go to the engine at once, and its files are removed. A
//! checkpoint that cannot succeed then fails the opening of the engine, where damage is handled.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use files::sync_parent;
use rustix::io::Errno;

use super::frame::{SegmentContents, read_segment};
use super::{
    DIR_NAME, GROWTH_BYTES, LOG_ROW_KEY, LogWriter, SEGMENT_BYTES_MAX, SEGMENT_FILES, Segment, log_row,
    marker_path,
};
use crate::buffer::memtable::Memtable;
use crate::engine::crash_cleanup::sync_log_after_crash;
use crate::engine::marker::{FlushMarker, WriteFailureFlag};
use crate::engine::read_retry::{ReadOutcome, read_readable, with_retries};
use crate::engine::{DAMAGED_RECORDS_MAX, DamagedPage, Engine, EngineError, Space};

/// After a power cut, the marker is at most this far behind the log.
const MARKER_LAG_MAX: u64 = 1 << 44;

/// The writes of a log that have no checkpoint yet.
pub(crate) struct RecoveredLog {
    /// One or two memtables, oldest first.
    pub memtables: Vec<Memtable>,
    /// The position after the last intact frame.
    end: u64,
    /// A description of the damage, if durable writes may be missing.
    pub loss: Option<String>,
    /// Whether the log must not be resumed.
    pub needs_draining: bool,
}

fn to_error(error: io::Error) -> EngineError {
    EngineError::io("replay the commit log", &error)
}

/// Reads the log of a newly opened engine. Returns `None` if the log is not in use.
pub(crate) fn recover(
    engine: &dyn Engine,
    engine_dir: &Path,
    engine_has_lost_writes: bool,
) -> Result<Option<RecoveredLog>, EngineError> {
    let row = match engine.get(Space::Metadata, LOG_ROW_KEY) {
        // There is nothing to replay, and the store reports its unreadable metadata itself.
        Err(error) if error.is_damage() && !engine_dir.join(DIR_NAME).exists() => None,
        row => row?,
    };
    // No frame matches a malformed row, so the marker then reveals the loss.
    let first = row.map(|row| Segment::containing(row.as_ref().try_into().map_or(0, u64::from_be_bytes)));
    let Some(mut log) = read_log(engine_dir, first).map_err(to_error)? else { return Ok(None) };
    // A clean stop removes the log, which an engine that has lost its last writes still names.
    log.loss.take_if(|_| engine_has_lost_writes && !engine_dir.join(DIR_NAME).exists());
    // If the engine is intact, a log that it does not name is a stray copy, which would undo newer writes.
    if !engine_has_lost_writes && log.memtables.first().map(|memtable| memtable.segment) != first {
        log.memtables.clear();
    }
    Ok(Some(log))
}

enum Marker {
    /// The marker, and the position of the last synced frame.
    Readable(FlushMarker, u64),
    Missing,
    /// The disk keeps failing to read it, as with a bad sector.
    Unreadable,
}

fn open_marker(path: &Path) -> io::Result<Marker> {
    if !path.is_file() {
        return Ok(Marker::Missing);
    }
    let result = with_retries(|| match FlushMarker::open(path) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => Err(error),
        result => Ok(result.map(|(marker, last_synced)| Marker::Readable(marker, last_synced))),
    });
    result.unwrap_or(Ok(Marker::Unreadable))
}

fn clear_marker(path: &Path) -> io::Result<()> {
    match open_marker(path)? {
        Marker::Readable(mut marker, _) => marker.clear(),
        Marker::Missing => Ok(()),
        Marker::Unreadable => fs::remove_file(path).and_then(|()| sync_parent(path)),
    }
}

pub(super) fn read_log(engine_dir: &Path, first: Option<Segment>) -> io::Result<Option<RecoveredLog>> {
    let marker_path = marker_path(engine_dir);
    let marker = open_marker(&marker_path)?;
    let (last_synced, flag) = match marker {
        Marker::Readable(_, last_synced) => (last_synced, Some(WriteFailureFlag::open(&marker_path)?)),
        Marker::Missing | Marker::Unreadable => (0, None),
    };
    let has_failed = flag.as_ref().map_or(Ok(true), WriteFailureFlag::is_set)?;
    let marker_matches = |first: Segment| {
        last_synced == 0
            || (first.0.saturating_sub(MARKER_LAG_MAX)..first.next().next().0).contains(&last_synced)
    };
    let (first, mut loss) = match first {
        None if last_synced == 0 => return Ok(None),
        Some(first) if marker_matches(first) => (first, None),
        // If the engine has lost writes, the newest segments are still worth replaying.
        _ => {
            let newest = newest_segment(engine_dir, last_synced, flag.as_ref())?;
            (newest.previous(), Some("does not match the engine".to_owned()))
        }
    };
    if matches!(marker, Marker::Unreadable) {
        loss.get_or_insert("is damaged: its marker is unreadable".to_owned());
    }
    let mut read = |segment: Segment| -> io::Result<SegmentContents> {
        let name = segment.select(SEGMENT_FILES);
        let (file, is_whole) = read_file(&engine_dir.join(DIR_NAME).join(name), flag.as_ref())?;
        if !is_whole || (file.len() as u64) < GROWTH_BYTES {
            loss.get_or_insert(format!("lacks its file {name}, or a part of it"));
        }
        Ok(read_segment(&file, segment.0))
    };
    let (mut older, newer) = (read(first)?, read(first.next())?);
    if newer.is_started && !older.is_finished {
        older.damaged_at.get_or_insert(older.end);
    }
    if !older.is_started && !FlushMarker::is_present(&marker_path) {
        loss.get_or_insert("is damaged: it has neither a marker nor a frame".to_owned());
    }
    let segment_count = if older.is_finished || newer.is_started { 2 } else { 1 };
    let (mut memtables, mut end) = (Vec::new(), first.0);
    // Only a log that was about to stop finishes a segment before the previous one has its checkpoint.
    let was_stopping = newer.is_finished;
    for (segment, contents) in [(first, older), (first.next(), newer)].into_iter().take(segment_count) {
        end = segment.0 + contents.end as u64;
        let ends_early = !contents.is_finished && last_synced >= end;
        if let Some(offset) = contents.damaged_at.or(ends_early.then_some(contents.end)) {
            loss.get_or_insert(format!(
                "is damaged at byte {offset} of its file {}",
                segment.select(SEGMENT_FILES)
            ));
        }
        memtables.push(Memtable::recovered(segment, &contents.frames));
    }
    let needs_draining = has_failed || was_stopping || loss.is_some();
    Ok(Some(RecoveredLog {
        memtables,
        end,
        loss: loss.map(|loss| format!("the commit log {loss}")),
        needs_draining,
    }))
}

/// Finds the newest segment without the log row. After a power cut, the marker may still name an earlier one.
fn newest_segment(
    engine_dir: &Path,
    last_synced: u64,
    failure_flag: Option<&WriteFailureFlag>,
) -> io::Result<Segment> {
    let mut newest = Segment::containing(last_synced);
    for name in SEGMENT_FILES {
        let (file, _) = read_file(&engine_dir.join(DIR_NAME).join(name), failure_flag)?;
        let position = file.first_chunk().copied().map_or(0, u64::from_be_bytes);
        // The remains of an earlier log are far from the marker.
        if position.abs_diff(last_synced) < MARKER_LAG_MAX && !read_segment(&file, position).frames.is_empty()
        {
            newest = newest.max(Segment::containing(position));
        }
    }
    Ok(newest)
}

/// Returns what the disk has of a segment's file, and whether all of it could be read.
fn read_file(path: &Path, failure_flag: Option<&WriteFailureFlag>) -> io::Result<(Vec<u8>, bool)> {
    if !path.is_file() {
        return match path.metadata() {
            Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Err(error)
            }
            _ => Ok((Vec::new(), false)),
        };
    }
    let file = File::open(path)?;
    match failure_flag {
        // The sync clears the flag, which must stay set until the log is drained.
        Some(flag) if flag.is_set()? => sync_log_after_crash(&file, flag).and(flag.set())?,
        Some(flag) => sync_log_after_crash(&file, flag)?,
        None => file.sync_data()?,
    }
    let (bytes, outcome) = read_readable_blocks(&file)?;
    Ok((bytes, outcome.ensure_mostly_readable()?))
}

/// Reads one of the log's files. Unreadable bytes are returned as zeros.
pub(super) fn read_readable_blocks(file: &File) -> io::Result<(Vec<u8>, ReadOutcome)> {
    Ok(read_readable(file, 0, file.metadata()?.len().min(SEGMENT_BYTES_MAX) as usize))
}

impl RecoveredLog {
    /// Opens the log for further frames. The first one overwrites any torn frame.
    pub fn resume(&self, engine_dir: &Path) -> Result<LogWriter, EngineError> {
        LogWriter::open(engine_dir, self.end).map_err(to_error)
    }

    /// Drains the log. The caller must have recorded its `loss`. If damaged pages are in the way, they are cleared after
    /// `on_damaged_pages` has recorded their loss.
    pub fn drain(
        self,
        engine: &dyn Engine,
        engine_dir: &Path,
        on_damaged_pages: impl FnOnce(&[DamagedPage]) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let write_all =
            || self.memtables.iter().flat_map(Memtable::batches).try_for_each(|batch| engine.apply(&batch));
        match write_all() {
            Err(EngineError::DamagedPage) => {
                let pages = engine.find_damaged_pages(DAMAGED_RECORDS_MAX + 1)?;
                if pages.len() > DAMAGED_RECORDS_MAX {
                    return Err(EngineError::DamagedPage);
                }
                on_damaged_pages(&pages)?;
                pages.iter().try_for_each(|page| engine.clear_page(page))?;
                write_all()?;
            }
            result => result?,
        }
        engine.flush()?;
        clear_marker(&marker_path(engine_dir)).map_err(to_error)?;
        engine.apply(&log_row(None))?;
        engine.flush()?;
        let result =
            if self.loss.is_some() { super::move_aside(engine_dir) } else { super::remove(engine_dir) };
        result.map_err(to_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::buffer::commit_log::frame::FrameBuilder;
    use crate::buffer::commit_log::record_failure;
    use crate::engine::Batch;

    #[test]
    fn newest_segments_are_found_with_a_stale_marker_and_no_log_row() {
        let (dir, first) = (tempfile::tempdir().unwrap(), Segment::containing(1 << 62));
        let (second, third, unrelated) = (first.next(), first.next().next(), Segment::containing(3 << 61));
        for (written, expected) in [
            ([first, second], [first, second]),
            ([second, third], [second, third]),
            ([unrelated, second], [first, second]),
        ] {
            let mut writer = LogWriter::create(dir.path()).unwrap();
            written.into_iter().for_each(|segment| writer.append(segment, FrameBuilder::default()).unwrap());
            writer.marker.set(first.0).unwrap();
            let log = read_log(dir.path(), None).unwrap().unwrap();
            assert_eq!(log.memtables.iter().map(|memtable| memtable.segment).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn shrunk_log_has_no_write_whose_delete_was_cut_off() {
        let first = Segment::containing(1 << 62);
        for delete_segment in [first, first.next()] {
            let dir = tempfile::tempdir().unwrap();
            let mut writer = LogWriter::create(dir.path()).unwrap();
            let mut append = |segment, batch: &Batch| {
                let mut frame = FrameBuilder::default();
                frame.add(batch);
                writer.append(segment, frame).unwrap();
            };
            append(first, Batch::new().put(Space::Entries, *b"key", "value"));
            append(
                delete_segment,
                Batch::new().put(Space::Entries, *b"filler", vec![1; GROWTH_BYTES as usize]),
            );
            append(delete_segment, Batch::new().remove(Space::Entries, *b"key"));
            writer.shrink();
            let log = read_log(dir.path(), None).unwrap().unwrap();
            assert_eq!(log.memtables.iter().flat_map(Memtable::batches).count(), 0);
        }
    }

    #[test]
    fn second_segment_proves_that_the_first_was_finished() {
        for is_finished in [true, false] {
            let (dir, first) = (tempfile::tempdir().unwrap(), Segment::containing(1 << 62));
            let (mut writer, mut frame) = (LogWriter::create(dir.path()).unwrap(), FrameBuilder::default());
            frame.ends_segment = is_finished;
            writer.append(first, frame).unwrap();
            writer.append(first.next(), FrameBuilder::default()).unwrap();
            writer.clear_marker().unwrap();
            let read = || read_log(dir.path(), Some(first)).unwrap().unwrap();
            assert_eq!((read().loss.is_none(), read().needs_draining), (is_finished, !is_finished));
            record_failure(dir.path());
            assert!(read().needs_draining && read().needs_draining);
        }
    }
}
