//! Reads and writes small files that are versioned, checksummed and replaced atomically.
//!
//! A file consists of a magic number (8 bytes), the format version (4 bytes), the length of the contents (8
//! bytes), the contents, and a BLAKE3 hash of all preceding bytes (32 bytes). Integers are big endian.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use files::{ignore_not_found, sync_parent};
use rustix::fs::{CWD, Mode, OFlags, RenameFlags, renameat_with};
use thiserror::Error;

use crate::engine::paths::{display_path, path_with_suffix};

/// The maximum size of the contents.
pub const CONTENTS_BYTES_MAX: usize = 64 << 20;

const MAGIC: &[u8; 8] = b"MGVFILE1";
const HEADER_BYTES: usize = 20;
const HASH_BYTES: usize = 32;

/// The decoded contents of a small file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contents {
    /// The format version of `bytes`.
    pub version: u32,
    /// The bytes that were passed to `save`.
    pub bytes: Vec<u8>,
}

/// An error from reading or writing a small file.
#[derive(Debug, Error)]
pub enum SmallFileError {
    /// A file operation failed. After a failed save, the file has either its old or its new contents.
    #[error("{}: {source}", display_path(path).display())]
    Io {
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The file is corrupt. It is left unchanged.
    #[error("{} is damaged: {reason}", display_path(path).display())]
    Damaged {
        path: PathBuf,
        /// A description of the damage.
        reason: &'static str,
    },
    /// The contents exceed [`CONTENTS_BYTES_MAX`]. Nothing was written.
    #[error("{}: {bytes} bytes exceed the size limit of a small file", display_path(path).display())]
    TooLarge {
        path: PathBuf,
        /// The size of the contents.
        bytes: usize,
    },
}

/// Replaces the file's contents atomically and durably. After a crash, the file has either its old or its new
/// contents. The file is readable only by its owner. Saves of the same file must not run concurrently.
pub fn save(path: &Path, version: u32, contents: &[u8]) -> Result<(), SmallFileError> {
    if contents.len() > CONTENTS_BYTES_MAX {
        return Err(SmallFileError::TooLarge { path: path.into(), bytes: contents.len() });
    }
    let to_error =
        |error| SmallFileError::Io { path: path.into(), source: explain_inode_exhaustion(path, error) };
    write_atomically(path, &encode(version, contents)).map_err(to_error)
}

/// Like [`save`], but also succeeds if the file system has no inodes left. For that case, each save leaves an empty
/// file with the extension `spare` beside `path`. Using it requires a file system that can exchange two files,
/// which NFS cannot.
pub fn save_with_spare(path: &Path, version: u32, contents: &[u8]) -> Result<(), SmallFileError> {
    let spare_path = path.with_extension("spare");
    let result = save(path, version, contents);
    let is_full = matches!(&result, Err(SmallFileError::Io { source, .. }) if source.kind() == io::ErrorKind::StorageFull);
    if !is_full || exchange_with_spare(path, &spare_path, &encode(version, contents)).is_err() {
        result?;
    }
    // If this fails, the next save tries again.
    let _ = open_empty_spare(&spare_path);
    Ok(())
}

/// Refuses a symbolic link, whose target would be overwritten.
fn open_empty_spare(path: &Path) -> io::Result<File> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)?.into())
}

/// Replaces a file atomically without creating another one.
fn exchange_with_spare(path: &Path, spare_path: &Path, bytes: &[u8]) -> io::Result<()> {
    // If an earlier exchange was not durable, a power failure could make the spare the current file again.
    sync_parent(path)?;
    let mut spare = open_empty_spare(spare_path)?;
    spare.write_all(bytes)?;
    spare.sync_all()?;
    renameat_with(CWD, spare_path, CWD, path, RenameFlags::EXCHANGE)?;
    sync_parent(path)
}

/// Returns the file's contents, or `None` if the file does not exist.
///
/// # Errors
/// Returns `SmallFileError::Damaged` if the file has another format, is truncated or fails its checksum.
pub fn load(path: &Path) -> Result<Option<Contents>, SmallFileError> {
    let to_error = |source| SmallFileError::Io { path: path.into(), source };
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(to_error(error)),
    };
    let bytes_max = (HEADER_BYTES + CONTENTS_BYTES_MAX + HASH_BYTES) as u64;
    let mut bytes = Vec::new();
    file.take(bytes_max + 1).read_to_end(&mut bytes).map_err(to_error)?;
    decode(&bytes).map(Some).map_err(|reason| SmallFileError::Damaged { path: path.into(), reason })
}

/// Removes the file durably, if it exists.
pub fn remove(path: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(path))?;
    sync_parent(path)
}

fn encode(version: u32, contents: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEADER_BYTES + contents.len() + HASH_BYTES);
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&version.to_be_bytes());
    out.extend_from_slice(&(contents.len() as u64).to_be_bytes());
    out.extend_from_slice(contents);
    let hash = blake3::hash(&out);
    out.extend_from_slice(hash.as_bytes());
    out
}

fn decode(bytes: &[u8]) -> Result<Contents, &'static str> {
    let rest = bytes.strip_prefix(MAGIC).ok_or("it is not a Mangrove file")?;
    let (version, rest) = rest.split_first_chunk::<4>().ok_or("it is truncated")?;
    let (len, rest) = rest.split_first_chunk::<8>().ok_or("it is truncated")?;
    let (contents, hash) = rest.split_last_chunk::<HASH_BYTES>().ok_or("it is truncated")?;
    if u64::from_be_bytes(*len) != contents.len() as u64 {
        return Err("its length does not match its header");
    }
    let hashed_len = bytes.len() - HASH_BYTES;
    if bytes.get(..hashed_len).map(blake3::hash) != Some(blake3::Hash::from_bytes(*hash)) {
        return Err("its contents do not match their hash");
    }
    Ok(Contents { version: u32::from_be_bytes(*version), bytes: contents.to_vec() })
}

fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    // Only the owner gets access, because small files may contain secret keys.
    files::replace(path, &path_with_suffix(path, ".new")?, 0o600, |file| file.write_all(bytes))?.sync()
}

/// Adds an explanation to a "disk full" error if the file system has run out of inodes. The OS reports a lack
/// of inodes as "disk full", which is confusing because `df` still shows free space.
pub(crate) fn explain_inode_exhaustion(path: &Path, error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::StorageFull && is_out_of_inodes(path) {
        let reason = "no inodes are left there (see df -i), so no file can be created; remove some files";
        return io::Error::new(error.kind(), format!("{error}: {reason}"));
    }
    error
}

/// Returns whether the file system of `path`, or of its closest existing ancestor, has no free inodes.
/// Returns false for file systems that do not count inodes.
fn is_out_of_inodes(path: &Path) -> bool {
    let stats = path.ancestors().find_map(|ancestor| rustix::fs::statvfs(ancestor).ok());
    stats.is_some_and(|stats| stats.f_files > 0 && stats.f_favail == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn temp_file_path() -> (tempfile::TempDir, PathBuf) {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("meta");
        (temp_dir, path)
    }

    #[test]
    fn does_not_follow_a_link_in_place_of_the_spare() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("other"), "kept").unwrap();
        std::os::unix::fs::symlink("other", dir.path().join("file.spare")).unwrap();
        save_with_spare(&dir.path().join("file"), 1, b"contents").unwrap();
        assert_eq!(fs::read(dir.path().join("other")).unwrap(), b"kept");
    }

    #[test]
    fn save_and_load_round_trip() {
        let (_temp_dir, path) = temp_file_path();
        assert_eq!(load(&path).unwrap(), None);
        for (version, bytes) in [(1, vec![]), (7, vec![1, 2, 3]), (u32::MAX, vec![9; 100_000])] {
            save(&path, version, &bytes).unwrap();
            assert_eq!(load(&path).unwrap(), Some(Contents { version, bytes }));
        }
    }

    #[test]
    fn detects_bit_flips_and_truncation() {
        let (_temp_dir, path) = temp_file_path();
        save(&path, 3, b"some contents").unwrap();
        let valid = fs::read(&path).unwrap();
        for offset in 0..valid.len() {
            for bit in 0..8 {
                let mut corrupted = valid.clone();
                corrupted[offset] ^= 1 << bit;
                fs::write(&path, &corrupted).unwrap();
                assert!(
                    matches!(load(&path), Err(SmallFileError::Damaged { .. })),
                    "bit {bit} of byte {offset}"
                );
            }
            fs::write(&path, &valid[..offset]).unwrap();
            assert!(matches!(load(&path), Err(SmallFileError::Damaged { .. })), "truncated at {offset}");
        }
        fs::write(&path, [&valid[..], b"x"].concat()).unwrap();
        assert!(matches!(load(&path), Err(SmallFileError::Damaged { .. })));
    }

    #[test]
    fn crash_before_rename_keeps_old_contents() {
        let (temp_dir, path) = temp_file_path();
        save(&path, 1, b"old").unwrap();
        fs::write(temp_dir.path().join("meta.new"), b"half of somethi").unwrap();
        assert_eq!(load(&path).unwrap().unwrap().bytes, b"old");
        save(&path, 1, b"new").unwrap();
        assert_eq!(load(&path).unwrap().unwrap().bytes, b"new");
        assert!(!temp_dir.path().join("meta.new").exists());
    }

    #[test]
    fn rejects_oversized_contents() {
        let (_temp_dir, path) = temp_file_path();
        let oversized = vec![0; CONTENTS_BYTES_MAX + 1];
        assert!(matches!(save(&path, 1, &oversized), Err(SmallFileError::TooLarge { .. })));
        assert_eq!(load(&path).unwrap(), None);
    }

    #[cfg(unix)]
    #[test]
    fn file_is_readable_only_by_owner() {
        use std::os::unix::fs::PermissionsExt;
        let (_temp_dir, path) = temp_file_path();
        save(&path, 1, b"a key").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
