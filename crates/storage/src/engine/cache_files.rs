//! The files that only save work, and that may be lost, damaged or outdated at any time. They are never synced, and
//! their readers verify them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use parking_lot::Mutex;

/// A file that the store keeps beside the engine's own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CacheFile {
    /// The entries that other members have missed.
    Hints,
    /// The Merkle tree's sketch as of the last clean stop.
    Sketch,
}

impl CacheFile {
    pub(crate) const ALL: [Self; 2] = [Self::Hints, Self::Sketch];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Hints => "hints",
            Self::Sketch => "sketch",
        }
    }
}

/// The place where an engine keeps each [`CacheFile`]. A missing file is empty.
pub trait CacheFiles: Send + Sync {
    /// Returns the size of a file.
    fn size(&self, file: CacheFile) -> io::Result<u64>;

    /// Returns the contents of the ranges, one after another. Fails if a range exceeds the file.
    fn read(&self, file: CacheFile, ranges: &[Range<u64>]) -> io::Result<Vec<u8>>;

    /// Replaces everything from `offset` on with `bytes`.
    fn write(&self, file: CacheFile, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Removes a file, if it exists.
    fn remove(&self, file: CacheFile) -> io::Result<()>;
}

/// Keeps the files in an engine's directory.
pub(crate) struct CacheDir(pub PathBuf);

impl CacheDir {
    fn path(&self, file: CacheFile) -> PathBuf {
        self.0.join(file.name())
    }
}

impl CacheFiles for CacheDir {
    fn size(&self, file: CacheFile) -> io::Result<u64> {
        match fs::metadata(self.path(file)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            result => result.map(|metadata| metadata.len()),
        }
    }

    fn read(&self, file: CacheFile, ranges: &[Range<u64>]) -> io::Result<Vec<u8>> {
        let file = File::open(self.path(file))?;
        let mut bytes = Vec::new();
        for range in ranges {
            let start = bytes.len();
            bytes.resize(start + range.end.saturating_sub(range.start) as usize, 0);
            file.read_exact_at(bytes.split_at_mut(start).1, range.start)?;
        }
        Ok(bytes)
    }

    fn write(&self, file: CacheFile, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(false).open(self.path(file))?;
        if file.metadata()?.len() != offset {
            file.set_len(offset)?;
        }
        file.write_all_at(bytes, offset)
    }

    fn remove(&self, file: CacheFile) -> io::Result<()> {
        files::ignore_not_found(fs::remove_file(self.path(file)))
    }
}

/// Keeps the files of an engine in memory.
#[derive(Debug, Default)]
pub(crate) struct MemoryCacheFiles(Mutex<BTreeMap<CacheFile, Vec<u8>>>);

impl Clone for MemoryCacheFiles {
    fn clone(&self) -> Self {
        Self(Mutex::new(self.0.lock().clone()))
    }
}

impl CacheFiles for MemoryCacheFiles {
    fn size(&self, file: CacheFile) -> io::Result<u64> {
        Ok(self.0.lock().get(&file).map_or(0, |contents| contents.len() as u64))
    }

    fn read(&self, file: CacheFile, ranges: &[Range<u64>]) -> io::Result<Vec<u8>> {
        let files = self.0.lock();
        let contents = files.get(&file).ok_or(io::ErrorKind::NotFound)?;
        let mut bytes = Vec::new();
        for range in ranges {
            let part = contents.get(range.start as usize..range.end as usize);
            bytes.extend_from_slice(part.ok_or(io::ErrorKind::UnexpectedEof)?);
        }
        Ok(bytes)
    }

    fn write(&self, file: CacheFile, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut files = self.0.lock();
        let contents = files.entry(file).or_default();
        contents.resize(offset as usize, 0);
        contents.extend_from_slice(bytes);
        Ok(())
    }

    fn remove(&self, file: CacheFile) -> io::Result<()> {
        self.0.lock().remove(&file);
        Ok(())
    }
}
