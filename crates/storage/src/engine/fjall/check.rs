//! Checks fjall's files for damage before fjall opens them.
//!
//! A *table* is an SSTable, a *journal* is a write-ahead log, and a *tree* is an LSM tree. A *flush* here is
//! a call of `Engine::flush`, not a memtable flush. Flushes are numbered, and each one writes its number (the
//! *flush count*) to every tree.
//!
//! fjall mishandles several kinds of damage:
//!
//! - It trusts length fields, so a corrupt length can make an allocation abort the process.
//! - It mistakes corruption in a journal for the end of that journal. It also mistakes a torn write for
//!   corruption.
//! - It trusts sequence numbers, and does not notice a missing journal.
//! - It deletes any table that a damaged manifest (the list of a tree's tables) does not mention.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek as _, SeekFrom};
use std::path::Path;

use lsm_tree::{AbstractTree, AnyTree, Config, SeqNo, SequenceNumberCounter};
use rustix::fs::{SeekFrom as SparseSeek, seek};
use rustix::io::Errno;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use super::FLUSH_COUNT_KEY;
use crate::engine::paths::display_path;

/// The number of LSM trees. Tree 0 is internal to fjall and lists the others.
pub(super) const TREE_COUNT: usize = 4;
/// The size of a table's trailer: a magic number (4 bytes), two 1-byte fields, a checksum (16), and the
/// offset (8) and length (8) of the table of contents.
const TABLE_TRAILER_BYTES: u64 = 38;
/// The position within the trailer of the field that holds the offset of the table of contents.
const TOC_OFFSET_FIELD_POSITION: u64 = 22;
const JOURNAL_BUFFER_BYTES: usize = 256 << 10;
/// The number of bytes that `contains_bytes` reads at a time.
const SEARCH_BUFFER_BYTES: u64 = 1 << 20;
/// An upper bound on valid sequence numbers. fjall panics when its counter reaches twice this value.
const SEQUENCE_MAX: u64 = 1 << 62;

/// Checks the manifest and the tables of every tree. The inner error describes any damage, and the outer
/// error is a failure to read the files.
pub(super) fn verify_trees(dir: &Path) -> io::Result<Result<(), String>> {
    if !dir.join("version").is_file() {
        return Ok(Err("the `version` file is missing".into()));
    }
    for tree_number in 0..TREE_COUNT {
        let tree = dir.join(format!("keyspaces/{tree_number}"));
        if !is_manifest_intact(&tree)? {
            return Ok(Err(format!("the list of tables in {} is damaged", display_path(&tree).display())));
        }
        for table in fs::read_dir(tree.join("tables"))? {
            let table = table?.path();
            if table.is_file() && !has_valid_section_count(&table)? {
                return Ok(Err(format!("the table {} is damaged", display_path(&table).display())));
            }
        }
    }
    Ok(Ok(()))
}

/// Verifies the newest manifest against the file `current`, which contains the manifest's number and
/// checksum.
fn is_manifest_intact(tree: &Path) -> io::Result<bool> {
    let Some(current) = read_if_file(&tree.join("current"))? else { return Ok(false) };
    let Some((manifest_number, rest)) = current.split_first_chunk::<8>() else { return Ok(false) };
    let Some((checksum, _)) = rest.split_first_chunk::<16>() else { return Ok(false) };
    let manifest = read_if_file(&tree.join(format!("v{}", u64::from_le_bytes(*manifest_number))))?;
    Ok(manifest.is_some_and(|manifest| xxh3_128(&manifest) == u128::from_le_bytes(*checksum)))
}

fn read_if_file(path: &Path) -> io::Result<Option<Vec<u8>>> {
    if path.is_file() { fs::read(path).map(Some) } else { Ok(None) }
}

/// Returns false if a table claims more sections than its table of contents can hold. fjall checks everything
/// else. An incomplete table passes this check, because it may be a harmless leftover that the manifest does
/// not list.
fn has_valid_section_count(table: &Path) -> io::Result<bool> {
    let mut file = File::open(table)?;
    let Some(trailer_offset) = file.metadata()?.len().checked_sub(TABLE_TRAILER_BYTES) else {
        return Ok(true);
    };
    let mut offset_bytes = [0; 8];
    file.seek(SeekFrom::Start(trailer_offset + TOC_OFFSET_FIELD_POSITION))?;
    file.read_exact(&mut offset_bytes)?;
    let toc_offset = u64::from_le_bytes(offset_bytes);
    let Some(toc_bytes) = trailer_offset.checked_sub(toc_offset).filter(|toc_bytes| *toc_bytes >= 8) else {
        return Ok(true);
    };
    let mut toc_header = [0; 8];
    file.seek(SeekFrom::Start(toc_offset))?;
    file.read_exact(&mut toc_header)?;
    // The table of contents starts with a magic number and the number of sections (bytes `a` to `d`).
    let [magic @ .., a, b, c, d] = toc_header;
    Ok(magic != *b"TOC!" || u64::from(u32::from_le_bytes([a, b, c, d])) <= toc_bytes)
}

/// Returns the lowest flush count of any tree, reading only the tables and ignoring the journals.
///
/// The trees are opened through `lsm_tree` directly. fjall would replay the journals into new tables, and the
/// flush count in those tables would then hide a missing journal.
pub(super) fn flush_count_in_tables(dir: &Path) -> lsm_tree::Result<u64> {
    let mut min_flush_count = u64::MAX;
    for tree_number in 1..TREE_COUNT {
        let value = open_tables(dir, tree_number)?.get(FLUSH_COUNT_KEY, SeqNo::MAX)?;
        min_flush_count = min_flush_count
            .min(value.and_then(|value| value.as_ref().try_into().ok()).map_or(0, u64::from_be_bytes));
    }
    Ok(min_flush_count)
}

/// Returns the sequence number up to which the tables of every tree have all writes.
pub(super) fn sequence_in_tables(dir: &Path) -> lsm_tree::Result<Option<SeqNo>> {
    (1..TREE_COUNT).try_fold(Some(SeqNo::MAX), |lowest, tree_number| {
        Ok(lowest.min(open_tables(dir, tree_number)?.get_highest_persisted_seqno()))
    })
}

fn open_tables(dir: &Path, tree_number: usize) -> lsm_tree::Result<AnyTree> {
    let counter = SequenceNumberCounter::default;
    Config::new(dir.join(format!("keyspaces/{tree_number}")), counter(), counter()).open()
}

/// The result of scanning one journal.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct JournalScan {
    /// The offset just after the last complete batch.
    pub(super) valid_end: u64,
    /// The number of bytes after `valid_end`, up to the last nonzero byte. Trailing zeros are ignored because
    /// journals are preallocated.
    pub(super) trailing_bytes: u64,
    /// Whether the scan stopped at a sequence number that is too large or out of order. A crash never causes
    /// this.
    pub(super) has_bad_sequence: bool,
    /// The sequence number of the last batch before `valid_end`.
    pub(super) last_sequence: Option<SeqNo>,
    /// The numbers of the first and the last flush before `valid_end`.
    flush_range: Option<(u64, u64)>,
}

/// Scans the journals, which must be given in ascending order.
///
/// The checksum of a batch does not cover its sequence number. Yet that number decides which write of a key
/// wins and which batches are replayed. To detect a corrupt number, the scan requires the numbers to ascend.
/// If two batches are out of order, either could be the damaged one, so both are treated as unreadable.
pub(super) fn scan_journals(files: &[File]) -> io::Result<Vec<JournalScan>> {
    let mut scans: Vec<JournalScan> = Vec::with_capacity(files.len());
    // This holds the previous batch's sequence number, the index of its journal, and the state of that
    // journal's scan just before the batch.
    let mut previous: Option<(u64, usize, JournalScan)> = None;
    for (index, file) in files.iter().enumerate() {
        let (mut reader, mut scan) = (JournalReader::new(file, 0)?, JournalScan::default());
        while let Some(JournalBatch { sequence, flush_count: batch_flush_count }) = reader.read_batch()? {
            if sequence > SEQUENCE_MAX {
                scan.has_bad_sequence = true;
                break;
            }
            if let Some((_, journal_index, previous_scan)) =
                previous.take().filter(|(previous_sequence, ..)| *previous_sequence >= sequence)
            {
                scan.has_bad_sequence = true;
                // Discard the previous batch too. It is either in an earlier journal or in the current one.
                *scans.get_mut(journal_index).unwrap_or(&mut scan) =
                    JournalScan { has_bad_sequence: true, ..previous_scan };
                break;
            }
            previous = Some((sequence, index, scan));
            (scan.valid_end, scan.last_sequence) = (reader.offset, Some(sequence));
            if let Some(flush_count) = batch_flush_count {
                scan.flush_range =
                    Some((scan.flush_range.map_or(flush_count, |(first, _)| first), flush_count));
            }
        }
        scans.push(scan);
    }
    for (file, scan) in files.iter().zip(&mut scans) {
        scan.trailing_bytes = end_of_written_data(file, scan.valid_end)? - scan.valid_end;
    }
    Ok(scans)
}

/// Returns the highest flush number that the journals skip, either before the first journal or between two of
/// them. Returns 0 if they skip none.
///
/// fjall removes a journal once the tables contain all of its writes, so missing flushes are normal. However,
/// fjall does not notice if a journal is lost before its writes have reached the tables. The caller therefore
/// checks that the tables contain all writes up to the returned flush.
pub(super) fn last_missing_flush(scans: &[JournalScan]) -> u64 {
    let (mut last_missing, mut expected_flush) = (0, 0);
    for (first, last) in scans.iter().filter_map(|scan| scan.flush_range) {
        if first > expected_flush {
            last_missing = first - 1;
        }
        expected_flush = last.saturating_add(1);
    }
    last_missing
}

/// Returns the offset just after the last nonzero byte at or after `from`. Preallocated space is a hole in
/// the file, so it is skipped without being read.
fn end_of_written_data(file: &File, from: u64) -> io::Result<u64> {
    let (len, mut offset, mut written_end) = (file.metadata()?.len(), from, from);
    while offset < len {
        let data_start = match seek(file, SparseSeek::Data(offset)) {
            Ok(data_start) => data_start,
            Err(Errno::NXIO) => break,
            Err(_) => offset,
        };
        let data_end = seek(file, SparseSeek::Hole(data_start))
            .map_or(len, |data_end| data_end.clamp(data_start + 1, len));
        let mut position = data_start;
        JournalReader::new(file, data_start)?.visit_bytes(data_end - data_start, |bytes| {
            if let Some(index) = bytes.iter().rposition(|byte| *byte != 0) {
                written_end = position + index as u64 + 1;
            }
            position += bytes.len() as u64;
            true
        })?;
        offset = data_end;
    }
    Ok(written_end)
}

/// Returns whether `needle` occurs in the `len` bytes that start at offset `from`.
pub(super) fn contains_bytes(mut file: &File, from: u64, len: u64, needle: &[u8]) -> io::Result<bool> {
    file.seek(SeekFrom::Start(from))?;
    let (mut rest, mut buffer) = (file.take(len), Vec::new());
    while Read::by_ref(&mut rest).take(SEARCH_BUFFER_BYTES).read_to_end(&mut buffer)? > 0 {
        if buffer.windows(needle.len()).any(|window| window == needle) {
            return Ok(true);
        }
        buffer.drain(..buffer.len().saturating_sub(needle.len() - 1));
    }
    Ok(false)
}

/// A batch in a journal that matches its checksum.
struct JournalBatch {
    sequence: u64,
    /// The flush count that the batch writes, if any.
    flush_count: Option<u64>,
}

struct JournalReader<'a> {
    reader: BufReader<&'a File>,
    offset: u64,
    len: u64,
}

impl JournalReader<'_> {
    fn new(mut file: &File, offset: u64) -> io::Result<JournalReader<'_>> {
        file.seek(SeekFrom::Start(offset))?;
        let len = file.metadata()?.len();
        Ok(JournalReader { reader: BufReader::with_capacity(JOURNAL_BUFFER_BYTES, file), offset, len })
    }

    /// Reads the next batch. Returns `None` if it is incomplete or invalid.
    fn read_batch(&mut self) -> io::Result<Option<JournalBatch>> {
        // A batch starts with the tag 1, the number of items (bytes `a` to `d`) and the sequence number.
        let Some([1, a, b, c, d, sequence @ ..]) = self.read_array::<13>()? else { return Ok(None) };
        let (mut hasher, mut flush_count) = (Xxh3Default::new(), None);
        for _ in 0..u32::from_le_bytes([a, b, c, d]) {
            let Some(header) = self.read_array::<21>()? else { return Ok(None) };
            // An item's header starts with the tag 2. Its third byte is 0 if the value is uncompressed. The
            // header ends with the key length (bytes `k`, `l`) and two value lengths, which are equal for an
            // uncompressed value. Only the second one (bytes `v` to `y`) is read.
            let [2, _, 0, _, _, _, _, _, _, _, _, k, l, _, _, _, _, v, w, x, y] = header else {
                return Ok(None);
            };
            hasher.update(&header);
            let (key_len, value_len) = (u16::from_le_bytes([k, l]), u32::from_le_bytes([v, w, x, y]));
            // An item with a 1-byte key and an 8-byte value may be the flush count.
            if (key_len, value_len) == (1, 8) {
                let Some(item @ [key, count_bytes @ ..]) = self.read_array::<9>()? else { return Ok(None) };
                hasher.update(&item);
                if [key] == FLUSH_COUNT_KEY {
                    flush_count = Some(u64::from_be_bytes(count_bytes));
                }
                continue;
            }
            let item_len = u64::from(key_len) + u64::from(value_len);
            let hash = |bytes: &[u8]| {
                hasher.update(bytes);
                true
            };
            if item_len > self.len - self.offset || !self.visit_bytes(item_len, hash)? {
                return Ok(None);
            }
        }
        // A batch ends with the tag 3, the checksum and a magic number.
        let Some([3, checksum @ .., b'F', b'J', b'L', 3]) = self.read_array::<13>()? else { return Ok(None) };
        let batch = JournalBatch { sequence: u64::from_le_bytes(sequence), flush_count };
        Ok((u64::from_le_bytes(checksum) == hasher.digest()).then_some(batch))
    }

    /// Reads the next `N` bytes, or returns `None` if fewer remain.
    fn read_array<const N: usize>(&mut self) -> io::Result<Option<[u8; N]>> {
        if self.len - self.offset < N as u64 {
            return Ok(None);
        }
        let mut bytes = [0; N];
        self.reader.read_exact(&mut bytes)?;
        self.offset += N as u64;
        Ok(Some(bytes))
    }

    /// Passes the next `remaining` bytes to `visit` in chunks, until `visit` returns false. Returns whether
    /// all bytes were visited.
    fn visit_bytes(&mut self, mut remaining: u64, mut visit: impl FnMut(&[u8]) -> bool) -> io::Result<bool> {
        use io::BufRead;
        while remaining > 0 {
            let chunk = self.reader.fill_buf()?;
            let len = chunk.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
            let should_continue = len > 0 && visit(chunk.get(..len).unwrap_or_default());
            self.reader.consume(len);
            (self.offset, remaining) = (self.offset + len as u64, remaining - len as u64);
            if !should_continue {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
