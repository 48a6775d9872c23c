//! Reads and writes the quarantine file.
//!
//! A node can miss writes or deletes, for example if it is restored from a backup. If it then has a value
//! that its peers lack, a client may have deleted that value. The node saves such values in this file for an
//! operator to inspect, and never merges them back automatically.
//!
//! A node that was removed saves *whole entries* instead: every entry with a write that may exist nowhere else,
//! including tombstones. Only a whole entry shows what such a write has removed.
//!
//! The file has the following format, with sizes in bytes:
//!
//! ```text
//! file    "MGVQUAR2", cluster ID (16), BLAKE3 of both (32), then any number of frames
//! frame   body length (4, big endian), body, BLAKE3 (32) of the cluster ID, frame offset (8) and body
//! body    entry:  0, time in ms since the Unix epoch (8), key length (2), key, encoded entry
//!         commit: 1, number of entries since the previous commit frame (4)
//!         whole entry: 2, the two times of `QuarantineBounds` (8 each), and then the fields of an entry
//! ```
//!
//! Each append writes one frame per entry, followed by a commit frame.
//!
//! If the file is truncated or corrupt, the reader returns the entries before the damage and then reports the
//! offset of the damage. Truncation exactly at the end of an append is undetectable, because the result is an
//! earlier valid state of the file.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use files::sync_parent;
use model::{ClusterId, Entry, Hlc, Key, stored};
use thiserror::Error;

use crate::engine::paths::display_path;

const MAGIC: &[u8; 8] = b"MGVQUAR2";
const CLUSTER_BYTES: usize = 16;
const HASH_BYTES: usize = 32;
const HEADER_BYTES: usize = MAGIC.len() + CLUSTER_BYTES + HASH_BYTES;
/// The maximum size of a frame's body: the kind, the times, the key length, the longest key and the longest
/// entry.
const BODY_BYTES_MAX: usize = 1 + 3 * 8 + 2 + model::KEY_BYTES_MAX + stored::BYTES_MAX;

const KIND_ENTRY: u8 = 0;
const KIND_COMMIT: u8 = 1;
const KIND_WHOLE_ENTRY: u8 = 2;

/// An error from reading or writing a quarantine file.
#[derive(Debug, Error)]
pub enum QuarantineError {
    /// A file operation failed.
    #[error("the quarantine file {} cannot be used: {source}", display_path(path).display())]
    Io {
        /// The quarantine file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The file is truncated, corrupt or not a quarantine file. The data before `offset` is valid.
    #[error(
        "the quarantine file {} is damaged at byte {offset}: {reason}; the {intact_value_count} preceding values are intact, but nothing \
         after them can be used",
        display_path(path).display()
    )]
    Damaged {
        /// The quarantine file.
        path: PathBuf,
        /// The offset of the first unusable byte.
        offset: u64,
        /// A description of the damage.
        reason: &'static str,
        /// The number of intact values before `offset`.
        intact_value_count: u64,
    },
}

/// The quarantined siblings (concurrent values) of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuarantinedEntry {
    /// The time at which the entry was quarantined, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    pub key: Key,
    /// The siblings, with the causal context that the node had stored.
    pub entry: Entry,
    /// This is set if `entry` is the node's whole entry.
    pub bounds: Option<QuarantineBounds>,
}

/// What a removed node knew about the replication of its writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QuarantineBounds {
    /// The node has saved the entries with a write after this time.
    pub saved_after: Hlc,
    /// At least one other member had received the writes up to this time, which is not before `saved_after`.
    pub replicated_until: Hlc,
}

/// Appends entries to a quarantine file.
#[derive(Debug)]
pub struct QuarantineWriter {
    path: PathBuf,
    cluster: ClusterId,
    file: File,
    file_len: u64,
}

impl QuarantineWriter {
    /// Opens or creates the quarantine file. If the existing file is damaged or belongs to another cluster,
    /// it is renamed so that an operator can inspect it, and a new file is created.
    pub fn open(path: &Path, cluster: ClusterId) -> Result<QuarantineWriter, QuarantineError> {
        let to_error = |source| QuarantineError::Io { path: path.into(), source };
        match verify_file(path) {
            Ok(file_cluster) if file_cluster == cluster => {}
            Ok(file_cluster) => {
                move_aside(path, "other-cluster", &format!("it belongs to cluster {file_cluster}"))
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

    /// Returns whether the path still refers to the open file. If an operator has moved or deleted the file,
    /// the caller must not append to it.
    pub fn is_file_still_at_path(&self) -> bool {
        let metadata = (std::fs::metadata(&self.path), self.file.metadata());
        let (Ok(at_path), Ok(opened)) = metadata else { return false };
        #[cfg(unix)]
        let is_same_file = {
            use std::os::unix::fs::MetadataExt;
            (at_path.dev(), at_path.ino()) == (opened.dev(), opened.ino())
        };
        #[cfg(not(unix))]
        let is_same_file = at_path.len() == opened.len();
        is_same_file
    }

    /// Appends the entries and syncs the file.
    ///
    /// # Errors
    /// After an error, reopen the file before retrying, because a partial write may not have been rolled
    /// back.
    pub fn append(&mut self, at_ms: u64, entries: &[(Key, Entry)]) -> Result<(), QuarantineError> {
        self.append_frames(&[KIND_ENTRY], at_ms, entries)
    }

    /// Appends whole entries and syncs the file.
    ///
    /// # Errors
    /// See [`QuarantineWriter::append`].
    pub fn append_whole(
        &mut self,
        at_ms: u64,
        bounds: QuarantineBounds,
        entries: &[(Key, Entry)],
    ) -> Result<(), QuarantineError> {
        let times = [bounds.saved_after, bounds.replicated_until].map(|time| time.as_u64().to_be_bytes());
        self.append_frames(&[&[KIND_WHOLE_ENTRY], times.as_flattened()].concat(), at_ms, entries)
    }

    fn append_frames(
        &mut self,
        prefix: &[u8],
        at_ms: u64,
        entries: &[(Key, Entry)],
    ) -> Result<(), QuarantineError> {
        let mut out = Vec::new();
        for (key, entry) in entries {
            let mut body = prefix.to_vec();
            body.extend_from_slice(&at_ms.to_be_bytes());
            body.extend_from_slice(&(key.as_bytes().len() as u16).to_be_bytes());
            body.extend_from_slice(key.as_bytes());
            body.extend_from_slice(&stored::encode(entry));
            self.encode_frame(&mut out, &body);
        }
        // Without the commit frame, truncation between two entries would look like the end of the file.
        let mut commit_body = vec![KIND_COMMIT];
        commit_body.extend_from_slice(&(entries.len() as u32).to_be_bytes());
        self.encode_frame(&mut out, &commit_body);
        let result = self.file.write_all(&out).and_then(|()| self.file.sync_data());
        if let Err(source) = result {
            // Roll back the partial write. Otherwise the next open would move the whole file aside as
            // damaged, including its intact values.
            if let Err(error) = self.file.set_len(self.file_len) {
                tracing::warn!(path = %display_path(&self.path).display(), %error, "cannot roll back a partial append to the quarantine file");
            }
            return Err(QuarantineError::Io { path: self.path.clone(), source });
        }
        self.file_len += out.len() as u64;
        Ok(())
    }

    /// Appends one frame to `out`, the buffer that will be written at the end of the file.
    fn encode_frame(&self, out: &mut Vec<u8>, body: &[u8]) {
        let hash = frame_hash(self.cluster, self.file_len + out.len() as u64, body);
        out.extend_from_slice(&(body.len() as u32).to_be_bytes());
        out.extend_from_slice(body);
        out.extend_from_slice(hash.as_bytes());
    }
}

/// Returns the size of the quarantine file without its header, or 0 if the file does not exist.
pub fn quarantine_bytes(path: &Path) -> u64 {
    let metadata = path.metadata().ok().filter(Metadata::is_file);
    metadata.map_or(0, |metadata| metadata.len().saturating_sub(HEADER_BYTES as u64))
}

/// An iterator over the entries of a quarantine file, in the order in which they were appended. It ends after
/// the first error.
#[derive(Debug)]
pub struct QuarantineReader {
    path: PathBuf,
    reader: BufReader<File>,
    cluster: ClusterId,
    offset: u64,
    /// The number of values (siblings) read so far. A tombstone counts as one.
    values_read: u64,
    /// The number of entries read since the last commit frame.
    uncommitted_entries: u32,
    finished: bool,
}

impl QuarantineReader {
    /// Opens an existing quarantine file and verifies its header.
    pub fn open(path: &Path) -> Result<Self, QuarantineError> {
        let to_error = |source| QuarantineError::Io { path: path.into(), source };
        let mut reader = BufReader::new(File::open(path).map_err(to_error)?);
        let damaged =
            |reason| QuarantineError::Damaged { path: path.into(), offset: 0, reason, intact_value_count: 0 };
        let mut header = [0; HEADER_BYTES];
        let is_complete = read_up_to(&mut reader, &mut header).map_err(to_error)? == HEADER_BYTES;
        let cluster = header.get(MAGIC.len()..MAGIC.len() + CLUSTER_BYTES).and_then(|id| id.try_into().ok());
        let cluster = ClusterId(cluster.unwrap_or_default());
        if !is_complete || !header.starts_with(MAGIC) {
            return Err(damaged("it is not a quarantine file of this version"));
        }
        if header != encode_header(cluster) {
            return Err(damaged("its header does not match its hash"));
        }
        let (offset, path) = (HEADER_BYTES as u64, path.into());
        Ok(Self { path, reader, cluster, offset, values_read: 0, uncommitted_entries: 0, finished: false })
    }

    /// Returns the ID of the cluster that the data belongs to.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    fn damaged_error(&self, reason: &'static str) -> QuarantineError {
        QuarantineError::Damaged {
            path: self.path.clone(),
            offset: self.offset,
            reason,
            intact_value_count: self.values_read,
        }
    }

    /// Returns the body of the next frame, or `None` at the end of the file.
    fn read_frame(&mut self) -> Result<Option<Vec<u8>>, QuarantineError> {
        let to_error = |source| QuarantineError::Io { path: self.path.clone(), source };
        let mut length = [0; 4];
        match read_up_to(&mut self.reader, &mut length).map_err(to_error)? {
            0 if self.uncommitted_entries == 0 => return Ok(None),
            4 => {}
            _ => return Err(self.damaged_error("it is cut short")),
        }
        let length = u32::from_be_bytes(length) as usize;
        if length > BODY_BYTES_MAX {
            return Err(self.damaged_error("an entry exceeds the maximum length"));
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
            return Err(self.damaged_error("a frame does not match its hash"));
        }
        frame.truncate(length);
        Ok(Some(frame))
    }

    fn read_entry(&mut self) -> Result<Option<QuarantinedEntry>, QuarantineError> {
        while let Some(body) = self.read_frame()? {
            let frame_bytes = (4 + body.len() + HASH_BYTES) as u64;
            match body.split_first() {
                Some((&kind @ (KIND_ENTRY | KIND_WHOLE_ENTRY), body)) => {
                    let quarantined = decode_entry(kind, body)
                        .ok_or_else(|| self.damaged_error("an entry cannot be decoded"))?;
                    self.offset += frame_bytes;
                    self.values_read += quarantined.entry.siblings().len().max(1) as u64;
                    self.uncommitted_entries = self.uncommitted_entries.saturating_add(1);
                    return Ok(Some(quarantined));
                }
                Some((&KIND_COMMIT, count)) if *count == self.uncommitted_entries.to_be_bytes() => {
                    self.offset += frame_bytes;
                    self.uncommitted_entries = 0;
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

/// Verifies the whole file and returns the ID of its cluster.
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

fn decode_entry(kind: u8, mut body: &[u8]) -> Option<QuarantinedEntry> {
    let mut read_time = || bytes::Buf::try_get_u64(&mut body).ok().map(Hlc::from_u64);
    let bounds = match kind {
        KIND_WHOLE_ENTRY => {
            Some(QuarantineBounds { saved_after: read_time()?, replicated_until: read_time()? })
        }
        _ => None,
    };
    let (at_ms, rest) = body.split_first_chunk::<8>()?;
    let (length, rest) = rest.split_first_chunk::<2>()?;
    let (key, encoded) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
    let key = Key::new(key.to_vec()).ok()?;
    Some(QuarantinedEntry {
        at_ms: u64::from_be_bytes(*at_ms),
        key,
        entry: stored::decode(encoded).ok()?,
        bounds,
    })
}

/// Reads until `buf` is full or the file ends. Returns the number of bytes read.
fn read_up_to(reader: &mut impl Read, buf: &mut [u8]) -> io::Result<usize> {
    let mut bytes = Vec::with_capacity(buf.len());
    reader.by_ref().take(buf.len() as u64).read_to_end(&mut bytes)?;
    buf.iter_mut().zip(&bytes).for_each(|(to, byte)| *to = *byte);
    Ok(bytes.len())
}

/// Renames the file to the first unused name of the form `NAME.SUFFIX.N`.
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
    tracing::warn!(reason, to = %display_path(&target).display(), "moving a quarantine file aside");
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
        assert_eq!(quarantine_bytes(temp_dir.path()), 0, "a directory contains no values");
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

    /// For every position, flips a bit there and, separately, truncates the file there. The reader must
    /// return the entries before the damage, and then report their count and the offset of the damaged frame.
    /// A truncation at the end of an append is not an error.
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
        let intact_bytes = fs::read(&path).unwrap();
        // `frames` holds the start offset of each frame and the number of entries before it.
        let (mut frames, mut position) = (vec![(HEADER_BYTES, 0)], HEADER_BYTES);
        while position < intact_bytes.len() {
            let length =
                u32::from_be_bytes(intact_bytes[position..position + 4].try_into().unwrap()) as usize;
            let entry_count =
                frames.last().unwrap().1 + usize::from(intact_bytes[position + 4] == KIND_ENTRY);
            position += 4 + length + HASH_BYTES;
            frames.push((position, entry_count));
        }
        for position in 0..intact_bytes.len() {
            let (frame_offset, intact_count) = frames
                .iter()
                .copied()
                .rev()
                .find(|(frame_start, _)| *frame_start <= position)
                .unwrap_or_default();
            let mut corrupted = intact_bytes.clone();
            corrupted[position] ^= 1 << (position % 8);
            for (case, bytes) in [("altered", &corrupted[..]), ("cut", &intact_bytes[..position])] {
                fs::write(&path, bytes).unwrap();
                let (entries, result) = read_file(&path);
                assert_eq!(entries, rows[..intact_count], "{case} at {position}");
                if case == "cut" && commit_offsets.contains(&position) {
                    result.unwrap();
                    continue;
                }
                let Err(QuarantineError::Damaged { offset, intact_value_count: values, .. }) = result else {
                    panic!("{case} at {position}: {result:?}")
                };
                assert_eq!(
                    (offset, values),
                    (frame_offset as u64, intact_count as u64),
                    "{case} at {position}"
                );
            }
        }
    }

    #[test]
    fn replaces_file_that_is_damaged_or_from_another_cluster() {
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
