//! A member's *commit log*, which makes writes durable before they reach the engine.
//!
//! The log is a sequence of *segments*, each with the writes of one memtable (see `buffer`). A flush appends a *frame*
//! (see `frame`) and syncs it. A *checkpoint* writes a finished memtable to the engine and flushes that, after which its
//! segment is obsolete. Two files take turns holding the segments. They are filled with zeros in advance and then
//! overwritten, so a sync rarely has to change any metadata of the file system.
//!
//! The *log row* in the engine's metadata names the first segment without a checkpoint. If the row is absent, the log is
//! not in use. The engine keeps that row in order with all other writes, so a segment is never replayed over later
//! writes that bypassed the log.

pub(crate) mod frame;
pub(crate) mod replay;
pub(crate) mod salvage;

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use files::{create_dir_durably, ignore_not_found, sync_files_in};

use crate::engine::marker::{FlushMarker, WriteFailureFlag};
use crate::engine::{Batch, EngineError, Space};

/// The log's directory within that of the engine.
const DIR_NAME: &str = "commit-log";
/// The last damaged log is kept under this name, for operators to inspect.
const DAMAGED_DIR_NAME: &str = "commit-log.damaged";
const SEGMENT_FILES: [&str; 2] = ["0", "1"];
/// This file holds the position of the last synced frame, or zero while the log is not in use.
const MARKER_FILE: &str = "mark";
pub(crate) const LOG_ROW_KEY: &[u8] = b"commit log";
pub(crate) const SEGMENT_BYTES_MAX: u64 = 16 << 20;
/// A file has at least this size, and grows by multiples of it.
const GROWTH_BYTES: u64 = 128 << 10;
/// A replay may write this many times the size of the log, because sled rewrites a page for each small row.
const REPLAY_AMPLIFICATION: u64 = 16;
/// Zeros are written page by page. After a larger write, Linux may cache the file in larger units, and would then
/// write a whole unit for each frame.
static ZERO_PAGE: [u8; 4096] = [0; 4096];

/// The position of a segment's first byte. A frame's *position* is that plus its offset in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Segment(u64);

impl Segment {
    /// Returns the first segment of a log. It is random, so that neither the remains of an earlier log nor the value of
    /// a client can pass for a frame.
    pub fn random() -> Segment {
        Segment::containing(RandomState::new().hash_one(()) >> 2 | 1 << 62)
    }

    pub fn containing(position: u64) -> Segment {
        Segment(position - position % SEGMENT_BYTES_MAX)
    }

    pub fn next(self) -> Segment {
        Segment(self.0.wrapping_add(SEGMENT_BYTES_MAX))
    }

    fn previous(self) -> Segment {
        Segment(self.0.wrapping_sub(SEGMENT_BYTES_MAX))
    }

    /// Returns the item that belongs to this segment's file.
    fn select<T>(self, [even, odd]: [T; 2]) -> T {
        if (self.0 / SEGMENT_BYTES_MAX).is_multiple_of(2) { even } else { odd }
    }
}

/// Returns the write that sets or removes the log row.
pub(crate) fn log_row(first_segment: Option<Segment>) -> Batch {
    let mut batch = Batch::new();
    match first_segment {
        Some(segment) => batch.put(Space::Metadata, LOG_ROW_KEY, segment.0.to_be_bytes().to_vec()),
        None => batch.remove(Space::Metadata, LOG_ROW_KEY),
    };
    batch
}

/// Removes the files of a log that is not in use.
pub(crate) fn remove(engine_dir: &Path) -> io::Result<()> {
    remove_path(&engine_dir.join(DIR_NAME))
}

fn remove_path(path: &Path) -> io::Result<()> {
    ignore_not_found(if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) })
}

fn move_aside(engine_dir: &Path) -> io::Result<()> {
    let aside = engine_dir.join(DAMAGED_DIR_NAME);
    remove_path(&aside)?;
    ignore_not_found(fs::rename(engine_dir.join(DIR_NAME), aside))
}

pub(crate) fn lacks_a_file(engine_dir: &Path) -> bool {
    SEGMENT_FILES.iter().any(|name| matches!(engine_dir.join(DIR_NAME).join(name).try_exists(), Ok(false)))
}

/// Estimates the free space that the engine in a directory needs for the writes of a log that has outgrown its initial size.
#[must_use]
pub fn replay_space_bytes(engine_dir: &Path) -> u64 {
    let files =
        SEGMENT_FILES.into_iter().filter_map(|name| engine_dir.join(DIR_NAME).join(name).metadata().ok());
    files
        .map(|file| file.len().min(SEGMENT_BYTES_MAX).saturating_sub(GROWTH_BYTES) * REPLAY_AMPLIFICATION)
        .sum()
}

/// Records that a write to the log or to the engine has failed, so that the next start replays the log with more care.
pub(crate) fn record_failure(engine_dir: &Path) {
    let _ = WriteFailureFlag::open(&marker_path(engine_dir)).and_then(|flag| flag.set());
}

fn marker_path(engine_dir: &Path) -> PathBuf {
    engine_dir.join(DIR_NAME).join(MARKER_FILE)
}

/// Appends frames to the log's files.
pub(crate) struct LogWriter {
    files: [SegmentFile; 2],
    marker: FlushMarker,
    /// This is open in advance, because the process may have no file descriptor left when a sync fails.
    failure_flag: WriteFailureFlag,
    /// The position after the last frame.
    end: u64,
    /// The operating system reports a failed sync only once, so all later calls return this error.
    failure: Option<EngineError>,
}

struct SegmentFile {
    file: File,
    len: u64,
}

impl SegmentFile {
    fn open(path: &Path) -> io::Result<SegmentFile> {
        let file = File::options().write(true).create(true).truncate(false).open(path)?;
        let mut segment_file = SegmentFile { len: file.metadata()?.len(), file };
        segment_file.extend_to(GROWTH_BYTES)?;
        Ok(segment_file)
    }

    fn extend_to(&mut self, len: u64) -> io::Result<()> {
        while self.len < len.next_multiple_of(GROWTH_BYTES) {
            self.file.write_all_at(&ZERO_PAGE, self.len)?;
            self.len += ZERO_PAGE.len() as u64;
        }
        Ok(())
    }

    /// Leaves only zeros, and the initial size.
    fn erase(&self) -> io::Result<()> {
        for offset in (0..GROWTH_BYTES).step_by(ZERO_PAGE.len()) {
            self.file.write_all_at(&ZERO_PAGE, offset)?;
        }
        self.file.set_len(GROWTH_BYTES)?;
        self.file.sync_data()
    }
}

impl LogWriter {
    /// Durably creates the files of an empty log.
    pub fn create(engine_dir: &Path) -> io::Result<LogWriter> {
        let dir = engine_dir.join(DIR_NAME);
        remove(engine_dir)?;
        create_dir_durably(&dir)?;
        let mut writer = LogWriter::open(engine_dir, 0)?;
        writer.marker.set(0)?;
        sync_files_in(&dir)?;
        Ok(writer)
    }

    fn open(engine_dir: &Path, end: u64) -> io::Result<LogWriter> {
        let [even, odd] = SEGMENT_FILES.map(|name| SegmentFile::open(&engine_dir.join(DIR_NAME).join(name)));
        let (marker, _) = FlushMarker::open(&marker_path(engine_dir))?;
        let failure_flag = WriteFailureFlag::open(&marker_path(engine_dir))?;
        Ok(LogWriter { files: [even?, odd?], marker, failure_flag, end, failure: None })
    }

    /// Returns an error unless all earlier frames are durable.
    pub fn ensure_not_failed(&self) -> Result<(), EngineError> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Appends a frame to `segment` and syncs it. A new segment overwrites the one before the previous, which must
    /// have a checkpoint.
    pub fn append(&mut self, segment: Segment, frame: frame::FrameBuilder) -> Result<(), EngineError> {
        self.ensure_not_failed()?;
        let result = self.try_append(segment, frame).inspect_err(|_| drop(self.failure_flag.set()));
        self.failure = result.err().map(|error| EngineError::io("write the commit log", &error));
        self.ensure_not_failed()
    }

    fn try_append(&mut self, segment: Segment, frame: frame::FrameBuilder) -> io::Result<()> {
        let position = if Segment::containing(self.end) == segment { self.end } else { segment.0 };
        let (bytes, offset) = (frame.finish(position), position - segment.0);
        let end_offset = offset + bytes.len() as u64;
        if end_offset >= SEGMENT_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let segment_file = segment.select(self.files.each_mut());
        segment_file.extend_to(end_offset)?;
        segment_file.file.write_all_at(&bytes, offset)?;
        segment_file.file.sync_data()?;
        self.end = segment.0 + end_offset;
        self.marker.set(position)
    }

    /// Cuts the files back to their initial size. All frames must have their checkpoints.
    pub fn shrink(&mut self) {
        if self.files.iter().all(|file| file.len <= GROWTH_BYTES) {
            return;
        }
        // The replacement of a damaged engine replays even obsolete frames. They are erased oldest first, so that no
        // write outlasts its later delete. After a failure, the files merely keep their space.
        let newest = Segment::containing(self.end.saturating_sub(1));
        let result = [newest.previous(), newest]
            .iter()
            .try_for_each(|segment| segment.select(self.files.each_ref()).erase());
        if let Err(error) = result {
            tracing::warn!(%error, "the commit log cannot be shrunk; the node tries again after its next burst of writes");
        }
        self.files.iter_mut().for_each(|file| file.len = GROWTH_BYTES);
    }

    /// Durably resets the marker. This must precede the removal of the log row, which would otherwise look like a loss.
    pub fn clear_marker(&mut self) -> Result<(), EngineError> {
        self.marker.clear().map_err(|error| EngineError::io("write the commit log", &error))
    }
}
