//! Values that only a node which was behind still had, and that its peers know nothing of: kept in a file for a person to
//! look at, never merged again by themselves.
//!
//! ```text
//! file    "MGVQUAR2", the cluster's id (16), BLAKE3 (32) over both; then frames to the end
//! frame   length of the body (4, big endian), body, BLAKE3 (32) over the cluster's id, where the frame begins (8), body
//! body    0, when it was put there, milliseconds since 1970 (8), length of the key (2), key, the entry's stored form
//!         1, how many entries were put there with one append (4): its end
//! ```
//! A file that is cut or altered is read up to there, and then says where. One that is cut exactly where an append ended is
//! the file as it was then, and cannot be told from it.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use model::{ClusterId, Entry, Key, stored};
use thiserror::Error;

use crate::data_dir::display_path;
use crate::small_file::sync_parent;

const MAGIC: &[u8; 8] = b"MGVQUAR2";
const CLUSTER_BYTES: usize = 16;
const HASH_BYTES: usize = 32;
const HEADER_BYTES: usize = MAGIC.len() + CLUSTER_BYTES + HASH_BYTES;
/// Kind, time, length of the key, longest key, longest entry.
const BODY_BYTES_MAX: usize = 1 + 8 + 2 + model::KEY_BYTES_MAX + stored::BYTES_MAX;

const KIND_ENTRY: u8 = 0;
const KIND_COMMIT: u8 = 1;

/// Why a quarantine file cannot be read or written.
#[derive(Debug, Error)]
pub enum QuarantineError {
    /// The file system refused.
    #[error("the quarantine file {} cannot be used: {source}", display_path(path).display())]
    Io {
        /// Which file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// It is cut short, altered, or not such a file; what lies before is sound.
    #[error(
        "the quarantine file {} is damaged at byte {offset}: {reason}; the {values} values before are whole, and nothing \
         from there on can be used",
        display_path(path).display()
    )]
    Damaged {
        /// Which file.
        path: PathBuf,
        /// Where what cannot be used begins.
        offset: u64,
        /// What is wrong.
        reason: &'static str,
        /// How many values lie before, whole.
        values: u64,
    },
}

/// One key's siblings in quarantine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuarantinedEntry {
    /// When it was put there, milliseconds since 1970.
    pub at_ms: u64,
    /// The key.
    pub key: Key,
    /// The siblings, with the context that the node had.
    pub entry: Entry,
}

/// A file to append to.
#[derive(Debug)]
pub struct QuarantineWriter {
    path: PathBuf,
    cluster: ClusterId,
    file: File,
    file_len: u64,
}

impl QuarantineWriter {
    /// Opens the file of a member of this cluster, or makes it. One that is damaged, or of another cluster, is moved to a
    /// name beside it that is free, for a person to look at, and begun again; it is never deleted.
    ///
    /// # Errors
    /// The file system refused.
    pub fn open(path: &Path, cluster: ClusterId) -> Result<QuarantineWriter, QuarantineError> {
        let to_error = |source| QuarantineError::Io { path: path.into(), source };
        match verify_file(path) {
            Ok(file_cluster) if file_cluster == cluster => {}
            Ok(file_cluster) => {
                move_aside(path, "other-cluster", &format!("it is of cluster {file_cluster}"))
                    .map_err(to_error)?
            }
            Err(QuarantineError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
            Err(damaged @ QuarantineError::Damaged { .. }) => {
                move_aside(path, "damaged", &damaged.to_string()).map_err(to_error)?;
            }
            Err(error) => return Err(error),
        }
        let mut options = OpenOptions::new();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let mut file = options.append(true).create(true).open(path).map_err(to_error)?;
        let mut file_len = file.metadata().map_err(to_error)?.len();
        if file_len == 0 {
            file.write_all(&encode_header(cluster)).and_then(|()| file.sync_all()).map_err(to_error)?;
            sync_parent(path).map_err(to_error)?;
            file_len = HEADER_BYTES as u64;
        }
        Ok(QuarantineWriter { path: path.into(), cluster, file, file_len })
    }

    /// Whether the file is still where it was opened: somebody may have moved it away, or deleted it. Nothing more belongs into
    /// such a one.
    pub fn is_in_place(&self) -> bool {
        let metadata = (std::fs::metadata(&self.path), self.file.metadata());
        let (Ok(at_path), Ok(opened)) = metadata else { return false };
        #[cfg(unix)]
        let same = {
            use std::os::unix::fs::MetadataExt;
            (at_path.dev(), at_path.ino()) == (opened.dev(), opened.ino())
        };
        #[cfg(not(unix))]
        let same = at_path.len() == opened.len();
        same
    }

    /// Appends these; they are durable when this returns.
    ///
    /// # Errors
    /// The file system refused; open the file again before the next try, since a part may have been written that could not
    /// be taken back.
    pub fn append(&mut self, at_ms: u64, entries: &[(Key, Entry)]) -> Result<(), QuarantineError> {
        let mut out = Vec::new();
        for (key, entry) in entries {
            let mut body = vec![KIND_ENTRY];
            body.extend_from_slice(&at_ms.to_be_bytes());
            body.extend_from_slice(&(key.as_bytes().len() as u16).to_be_bytes());
            body.extend_from_slice(key.as_bytes());
            body.extend_from_slice(&stored::encode(entry));
            self.encode_frame(&mut out, &body);
        }
        // Without it a cut between two entries could not be told from the end.
        let mut commit_body = vec![KIND_COMMIT];
        commit_body.extend_from_slice(&(entries.len() as u32).to_be_bytes());
        self.encode_frame(&mut out, &commit_body);
        let result = self.file.write_all(&out).and_then(|()| self.file.sync_data());
        if let Err(source) = result {
            // With a part of this append behind them the whole values before it would be moved aside as damaged.
            if let Err(error) = self.file.set_len(self.file_len) {
                tracing::warn!(path = %display_path(&self.path).display(), %error, "a part of what did not fit stays in the file");
            }
            return Err(QuarantineError::Io { path: self.path.clone(), source });
        }
        self.file_len += out.len() as u64;
        Ok(())
    }

    /// Puts one frame behind what is to be appended.
    fn encode_frame(&self, out: &mut Vec<u8>, body: &[u8]) {
        let hash = frame_hash(self.cluster, self.file_len + out.len() as u64, body);
        out.extend_from_slice(&(body.len() as u32).to_be_bytes());
        out.extend_from_slice(body);
        out.extend_from_slice(hash.as_bytes());
    }
}

/// How many bytes of values the file holds; 0 where there is none.
pub fn quarantine_bytes(path: &Path) -> u64 {
    let metadata = path.metadata().ok().filter(Metadata::is_file);
    metadata.map_or(0, |metadata| metadata.len().saturating_sub(HEADER_BYTES as u64))
}

/// Reads a quarantine file: gives each key in the order in which they came, and ends after an error.
#[derive(Debug)]
pub struct QuarantineReader {
    path: PathBuf,
    reader: BufReader<File>,
    cluster: ClusterId,
    offset: u64,
    /// Values that were read.
    values: u64,
    /// Entries since the last append's end.
    uncommitted: u32,
    finished: bool,
}

impl QuarantineReader {
    /// Opens a file that is there.
    ///
    /// # Errors
    /// It cannot be read, or is no quarantine file.
    pub fn open(path: &Path) -> Result<Self, QuarantineError> {
        let to_error = |source| QuarantineError::Io { path: path.into(), source };
        let mut reader = BufReader::new(File::open(path).map_err(to_error)?);
        let damaged = |reason| QuarantineError::Damaged { path: path.into(), offset: 0, reason, values: 0 };
        let mut header = [0; HEADER_BYTES];
        let is_complete = read_up_to(&mut reader, &mut header).map_err(to_error)? == HEADER_BYTES;
        let cluster = header.get(MAGIC.len()..MAGIC.len() + CLUSTER_BYTES).and_then(|id| id.try_into().ok());
        let cluster = ClusterId(cluster.unwrap_or_default());
        if !is_complete || !header.starts_with(MAGIC) {
            return Err(damaged("it is no quarantine file of this version"));
        }
        if header != encode_header(cluster) {
            return Err(damaged("its head does not match its hash"));
        }
        let (offset, path) = (HEADER_BYTES as u64, path.into());
        Ok(Self { path, reader, cluster, offset, values: 0, uncommitted: 0, finished: false })
    }

    /// The cluster whose data it is.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    fn damaged_error(&self, reason: &'static str) -> QuarantineError {
        QuarantineError::Damaged { path: self.path.clone(), offset: self.offset, reason, values: self.values }
    }

    /// The body of the next frame; none at the end.
    fn read_frame(&mut self) -> Result<Option<Vec<u8>>, QuarantineError> {
        let to_error = |source| QuarantineError::Io { path: self.path.clone(), source };
        let mut length = [0; 4];
        match read_up_to(&mut self.reader, &mut length).map_err(to_error)? {
            0 if self.uncommitted == 0 => return Ok(None),
            4 => {}
            _ => return Err(self.damaged_error("it is cut short")),
        }
        let length = u32::from_be_bytes(length) as usize;
        if length > BODY_BYTES_MAX {
            return Err(self.damaged_error("an entry is longer than any may be"));
        }
        let mut frame = Vec::new();
        let frame_len = length + HASH_BYTES;
        self.reader.by_ref().take(frame_len as u64).read_to_end(&mut frame).map_err(to_error)?;
        let Some((body, stored_hash)) =
            frame.split_last_chunk::<HASH_BYTES>().filter(|_| frame.len() == frame_len)
        else {
            return Err(self.damaged_error("it is cut short"));
        };
        if frame_hash(self.cluster, self.offset, body).as_bytes() != stored_hash {
            return Err(self.damaged_error("it does not match its hash"));
        }
        frame.truncate(length);
        Ok(Some(frame))
    }

    fn read_entry(&mut self) -> Result<Option<QuarantinedEntry>, QuarantineError> {
        while let Some(body) = self.read_frame()? {
            let bytes = (4 + body.len() + HASH_BYTES) as u64;
            match body.split_first() {
                Some((&KIND_ENTRY, body)) => {
                    let entry =
                        decode_entry(body).ok_or_else(|| self.damaged_error("it holds what is no entry"))?;
                    self.offset += bytes;
                    self.values += entry.entry.siblings().len() as u64;
                    self.uncommitted = self.uncommitted.saturating_add(1);
                    return Ok(Some(entry));
                }
                Some((&KIND_COMMIT, count)) if *count == self.uncommitted.to_be_bytes() => {
                    self.offset += bytes;
                    self.uncommitted = 0;
                }
                _ => return Err(self.damaged_error("entries are missing")),
            }
        }
        Ok(None)
    }
}

impl Iterator for QuarantineReader {
    type Item = Result<QuarantinedEntry, QuarantineError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.finished {
            return None;
        }
        let next = self.read_entry().transpose();
        self.finished = !matches!(next, Some(Ok(_)));
        next
    }
}

/// The cluster whose data a file holds that is whole.
fn verify_file(path: &Path) -> Result<ClusterId, QuarantineError> {
    let mut reader = QuarantineReader::open(path)?;
    let cluster = reader.cluster();
    reader.try_for_each(|result| result.map(drop))?;
    Ok(cluster)
}

fn encode_header(cluster: ClusterId) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    let (hashed, hash_bytes) = header.split_at_mut(MAGIC.len() + CLUSTER_BYTES);
    let (magic, id) = hashed.split_at_mut(MAGIC.len());
    magic.copy_from_slice(MAGIC);
    id.copy_from_slice(&cluster.0);
    hash_bytes.copy_from_slice(blake3::hash(hashed).as_bytes());
    header
}

fn frame_hash(cluster: ClusterId, offset: u64, body: &[u8]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&cluster.0);
    hasher.update(&offset.to_be_bytes());
    hasher.update(body);
    hasher.finalize()
}

fn decode_entry(body: &[u8]) -> Option<QuarantinedEntry> {
    let (at_ms, rest) = body.split_first_chunk::<8>()?;
    let (length, rest) = rest.split_first_chunk::<2>()?;
    let (key, encoded) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
    let key = Key::new(key.to_vec()).ok()?;
    Some(QuarantinedEntry { at_ms: u64::from_be_bytes(*at_ms), key, entry: stored::decode(encoded).ok()? })
}

/// Reads until the room is full or the file ends.
fn read_up_to(reader: &mut impl Read, buf: &mut [u8]) -> io::Result<usize> {
    let mut bytes = Vec::with_capacity(buf.len());
    reader.by_ref().take(buf.len() as u64).read_to_end(&mut bytes)?;
    buf.iter_mut().zip(&bytes).for_each(|(to, byte)| *to = *byte);
    Ok(bytes.len())
}

/// Gives the file a name beside it that is free.
fn move_aside(path: &Path, suffix: &str, reason: &str) -> io::Result<()> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    let mut candidates = (1_u32..).map(|number| {
        let mut name = name.to_owned();
        name.push(format!(".{suffix}.{number}"));
        path.with_file_name(name)
    });
    let target = candidates
        .find(|name| name.symlink_metadata().is_err())
        .ok_or(io::Error::from(io::ErrorKind::AlreadyExists))?;
    tracing::warn!(why = reason, kept = %display_path(&target).display(), "a quarantine file is moved aside");
    fs::rename(path, target).and_then(|()| sync_parent(path))
}

#[cfg(test)]
mod tests {
    use model::{Context, Dot, Expiry, Hlc, Sibling, WriterId};

    use super::*;

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    fn row(n: u64) -> (Key, Entry) {
        let dot = Dot { hlc: Hlc::new(n + 1, 0), writer: WriterId(n) };
        let mut entry = Entry::default();
        let value = vec![n as u8; n as usize * 20];
        entry.write(&Context::default(), dot, Some(Sibling::new(dot, value.into(), None, Expiry::NEVER)));
        (Key::new(format!("key {n}")).unwrap(), entry)
    }

    fn read_file(path: &Path) -> (Vec<(Key, Entry)>, Result<(), QuarantineError>) {
        let mut rows = Vec::new();
        let mut reader = match QuarantineReader::open(path) {
            Ok(reader) => reader,
            Err(error) => return (rows, Err(error)),
        };
        let result = reader
            .try_for_each(|item| item.map(|QuarantinedEntry { key, entry, .. }| rows.push((key, entry))));
        (rows, result)
    }

    #[test]
    fn reads_entries_appended_across_reopens() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("quarantine");
        assert_eq!(quarantine_bytes(&path), 0);
        assert_eq!(quarantine_bytes(temp_dir.path()), 0, "a folder holds no values");
        let rows: Vec<_> = (0..9).map(row).collect();
        for chunk in rows.chunks(3) {
            let mut writer = QuarantineWriter::open(&path, CLUSTER).unwrap();
            writer.append(7, &chunk[..1]).unwrap();
            writer.append(8, &chunk[1..]).unwrap();
        }
        let (entries, result) = read_file(&path);
        result.unwrap();
        assert_eq!(entries, rows);
        assert_eq!(QuarantineReader::open(&path).unwrap().cluster(), CLUSTER);
        assert!(quarantine_bytes(&path) > 0);
    }

    /// Wherever one bit is another or the file ends, but where an append ended: what lies before is read and counted, and
    /// the place is named.
    #[test]
    fn reports_offset_of_truncation_or_corruption() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("quarantine");
        let rows: Vec<_> = (0..5).map(row).collect();
        let mut commit_offsets = vec![HEADER_BYTES];
        for rows in [&rows[..2], &rows[2..]] {
            QuarantineWriter::open(&path, CLUSTER).unwrap().append(7, rows).unwrap();
            commit_offsets.push(fs::read(&path).unwrap().len());
        }
        let valid = fs::read(&path).unwrap();
        let (mut frames, mut position) = (vec![(HEADER_BYTES, 0)], HEADER_BYTES);
        while position < valid.len() {
            let length = u32::from_be_bytes(valid[position..position + 4].try_into().unwrap()) as usize;
            let values = frames.last().unwrap().1 + usize::from(valid[position + 4] == KIND_ENTRY);
            position += 4 + length + HASH_BYTES;
            frames.push((position, values));
        }
        for position in 0..valid.len() {
            let (frame_offset, intact) =
                frames.iter().copied().rev().find(|(end, _)| *end <= position).unwrap_or_default();
            let mut corrupted = valid.clone();
            corrupted[position] ^= 1 << (position % 8);
            for (case, bytes) in [("altered", &corrupted[..]), ("cut", &valid[..position])] {
                fs::write(&path, bytes).unwrap();
                let (entries, result) = read_file(&path);
                assert_eq!(entries, rows[..intact], "{case} at {position}");
                if case == "cut" && commit_offsets.contains(&position) {
                    result.unwrap();
                    continue;
                }
                let Err(QuarantineError::Damaged { offset, values, .. }) = result else {
                    panic!("{case} at {position}: {result:?}")
                };
                assert_eq!((offset, values), (frame_offset as u64, intact as u64), "{case} at {position}");
            }
        }
    }

    #[test]
    fn replaces_damaged_or_foreign_file() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("quarantine");
        QuarantineWriter::open(&path, CLUSTER).unwrap().append(7, &[row(1), row(2)]).unwrap();
        let bytes = fs::read(&path).unwrap();
        fs::write(&path, &bytes[..bytes.len() - 45]).unwrap();
        QuarantineWriter::open(&path, CLUSTER).unwrap().append(7, &[row(3)]).unwrap();
        assert_eq!(read_file(&path).0, [row(3)]);
        assert_eq!(read_file(&temp_dir.path().join("quarantine.damaged.1")).0, [row(1)]);
        QuarantineWriter::open(&path, ClusterId([8; 16])).unwrap().append(7, &[row(4)]).unwrap();
        assert_eq!(read_file(&path).0, [row(4)]);
        assert_eq!(read_file(&temp_dir.path().join("quarantine.other-cluster.1")).0, [row(3)]);
    }
}
