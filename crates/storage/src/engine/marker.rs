//! Manages the marker file `mark` in an engine directory, which counts flushes and records write failures.
//!
//! The flush count reveals whether an engine has lost its newest writes, even if it opens without an error.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::engine::paths::with_path;

const MAGIC: &[u8; 8] = b"MGVMARK1";
/// The size of the encoded flush count: the magic number, the count and a checksum, of 8 bytes each.
const ENCODED_BYTES: usize = 24;

/// This byte is appended after the flush count if a write or a sync of the engine's log has failed.
const WRITE_FAILURE_FLAG: &[u8] = b"!";

/// The number of completed flushes, stored outside the engine.
///
/// The engine also stores this count, and the marker is updated only after the engine's count is durable. A
/// marker with a higher count than the engine therefore proves that data was lost. The marker itself is not
/// synced on each flush. After a power failure the marker may be stale. A stale marker can hide a loss, but
/// it never causes a false alarm.
#[derive(Debug)]
pub(crate) struct FlushMarker {
    file: File,
}

impl FlushMarker {
    /// Opens the marker and returns it with its flush count. The count is 0 if the file is new or corrupt.
    pub(crate) fn open(path: &Path) -> io::Result<(FlushMarker, u64)> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path);
        let mut file = file.map_err(|error| with_path(path, &error))?;
        let mut bytes = Vec::with_capacity(ENCODED_BYTES + 1);
        Read::by_ref(&mut file).take(ENCODED_BYTES as u64).read_to_end(&mut bytes)?;
        Ok((FlushMarker { file }, decode(&bytes).unwrap_or(0)))
    }

    /// Returns whether the file exists and starts like a marker.
    pub(crate) fn is_present(path: &Path) -> bool {
        let mut magic = [0; MAGIC.len()];
        File::open(path).and_then(|mut file| file.read_exact(&mut magic)).is_ok() && magic == *MAGIC
    }

    /// Writes the count without syncing the file.
    pub(crate) fn set(&mut self, flush_count: u64) -> io::Result<()> {
        self.file.write_all_at(&encode(flush_count), 0)
    }

    /// Durably resets the count to 0.
    pub(crate) fn clear(&mut self) -> io::Result<()> {
        self.set(0)?;
        self.file.sync_data()
    }
}

/// A flag in the marker file. It is set if a write or a sync of the engine's log has failed.
///
/// The flag warns that the page cache may hold data that is not on disk. It need not be durable, because a
/// reboot also clears the page cache. The flag has its own file handle, so that setting it never waits for a
/// flush.
#[derive(Debug)]
pub(crate) struct WriteFailureFlag {
    file: File,
}

impl WriteFailureFlag {
    pub(crate) fn open(path: &Path) -> io::Result<WriteFailureFlag> {
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(path);
        Ok(WriteFailureFlag { file: file.map_err(|error| with_path(path, &error))? })
    }

    pub(crate) fn set(&self) -> io::Result<()> {
        self.file.write_all_at(WRITE_FAILURE_FLAG, ENCODED_BYTES as u64)
    }

    pub(crate) fn is_set(&self) -> io::Result<bool> {
        Ok(self.file.metadata()?.len() > ENCODED_BYTES as u64)
    }

    pub(crate) fn clear(&self) -> io::Result<()> {
        self.file.set_len(ENCODED_BYTES as u64)
    }
}

fn encode(flush_count: u64) -> Vec<u8> {
    let mut out = Vec::with_capacity(ENCODED_BYTES);
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&flush_count.to_be_bytes());
    let hash = blake3::hash(&out);
    out.extend(hash.as_bytes().iter().take(8));
    out
}

fn decode(bytes: &[u8]) -> Option<u64> {
    let count = u64::from_be_bytes(bytes.get(8..16)?.try_into().ok()?);
    (encode(count) == bytes).then_some(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_failure_flag_persists_until_cleared_and_preserves_flush_count() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("mark");
        let flag = WriteFailureFlag::open(&path).unwrap();
        let (mut marker, _) = FlushMarker::open(&path).unwrap();
        marker.set(7).unwrap();
        assert!(!flag.is_set().unwrap());
        flag.set().unwrap();
        marker.set(8).unwrap();
        assert!(WriteFailureFlag::open(&path).unwrap().is_set().unwrap());
        assert_eq!(FlushMarker::open(&path).unwrap().1, 8);
        flag.clear().unwrap();
        assert!(!flag.is_set().unwrap());
        assert_eq!(FlushMarker::open(&path).unwrap().1, 8);
    }

    #[test]
    fn marker_returns_last_count_or_zero_if_corrupt() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("mark");
        let (mut marker, count) = FlushMarker::open(&path).unwrap();
        assert_eq!(count, 0);
        marker.set(7).unwrap();
        marker.set(8).unwrap();
        assert_eq!(FlushMarker::open(&path).unwrap().1, 8);
        let valid = std::fs::read(&path).unwrap();
        for offset in 0..valid.len() {
            let mut corrupted = valid.clone();
            corrupted[offset] ^= 1;
            std::fs::write(&path, &corrupted).unwrap();
            assert_eq!(FlushMarker::open(&path).unwrap().1, 0, "byte {offset}");
        }
    }
}
