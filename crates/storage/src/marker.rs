//! A small file beside the engine's own that says how far it had come: so that an engine which opens
//! without complaint, but with its newest writes gone, is noticed.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;

use crate::data_dir::with_path;

const MAGIC: &[u8; 8] = b"MGVMARK1";
const ENCODED_BYTES: usize = 24;

/// One more byte says that a write or a sync of the log has failed.
const WRITE_FAILURE_FLAG: &[u8] = b"!";

/// Counts flushes. The count is written here only after the engine holds it durably, so a mark ahead
/// of the engine proves a loss. The mark itself is not synced at each flush: after a power cut it may
/// be old, which hides a loss and never invents one.
#[derive(Debug)]
pub(crate) struct FlushMarker {
    file: File,
}

impl FlushMarker {
    /// Opens the mark and says what it holds: 0 when it is new or unreadable.
    pub(crate) fn open(path: &Path) -> io::Result<(FlushMarker, u64)> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path);
        let mut file = file.map_err(|error| with_path(path, &error))?;
        let mut bytes = Vec::with_capacity(ENCODED_BYTES + 1);
        Read::by_ref(&mut file).take(ENCODED_BYTES as u64).read_to_end(&mut bytes)?;
        Ok((FlushMarker { file }, decode(&bytes).unwrap_or(0)))
    }

    /// Writes the count, without a sync.
    pub(crate) fn set(&mut self, flush_count: u64) -> io::Result<()> {
        self.file.seek(SeekFrom::Start(0))?;
        self.file.write_all(&encode(flush_count))
    }
}

/// The note that a write or a sync of the log has failed. It need not be on disk: it warns of what is in the system's memory, and
/// goes with it. By a handle of its own, so that whoever leaves it waits for no flush.
#[derive(Debug)]
pub(crate) struct WriteFailureFlag {
    file: File,
}

impl WriteFailureFlag {
    pub(crate) fn open(path: &Path) -> io::Result<WriteFailureFlag> {
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(path);
        Ok(WriteFailureFlag { file: file.map_err(|error| with_path(path, &error))? })
    }

    /// Leaves the note.
    pub(crate) fn set(&self) -> io::Result<()> {
        let mut file = &self.file;
        file.seek(SeekFrom::Start(ENCODED_BYTES as u64))?;
        file.write_all(WRITE_FAILURE_FLAG)
    }

    /// Whether there is one.
    pub(crate) fn is_set(&self) -> io::Result<bool> {
        Ok(self.file.metadata()?.len() > ENCODED_BYTES as u64)
    }

    /// Takes it away.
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
    fn write_failure_flag_persists_until_cleared_and_keeps_count() {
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
    fn marker_keeps_last_count_and_ignores_corruption() {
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
