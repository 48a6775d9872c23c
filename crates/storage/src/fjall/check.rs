//! Whether a folder is one that the engine may read. What is damaged there it takes for something else: it believes any length, and
//! ends the process for want of memory; it takes a damaged journal for one that ends there, or one whose end no sync has covered for a
//! damaged one; it trusts sequence numbers and misses a lost journal; and it deletes the tables that a damaged list does not name.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek as _, SeekFrom};
use std::path::Path;

use lsm_tree::{AbstractTree, Config, SeqNo, SequenceNumberCounter};
use rustix::fs::{SeekFrom as Seek, seek};
use rustix::io::Errno;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use super::FLUSHES;
use crate::data_dir::shown;

/// How many trees there are, the engine's own list of them included.
const TREES: usize = 4;
/// What ends a table, in bytes: a mark of four, two of one, a sum of 16, where its list of parts begins, and how long that is.
const TABLE_END_BYTES: u64 = 38;
const JOURNAL_BUFFER_BYTES: usize = 256 << 10;
/// So much of a file is searched at a time.
const SEARCHED_BYTES: u64 = 1 << 20;
/// No real sequence number is this high. The engine panics when its counter reaches twice this.
const SEQUENCE_MAX: u64 = 1 << 62;

/// Says what is wrong with the folder's trees, if anything is.
///
/// # Errors
/// When the system refuses to read them.
pub(super) fn trees(dir: &Path) -> io::Result<Result<(), String>> {
    if !dir.join("version").is_file() {
        return Ok(Err("the file version is not there".into()));
    }
    for number in 0..TREES {
        let tree = dir.join(format!("keyspaces/{number}"));
        if !list_is_whole(&tree)? {
            return Ok(Err(format!("the list of tables in {} is damaged", shown(&tree).display())));
        }
        for table in fs::read_dir(tree.join("tables"))? {
            let table = table?.path();
            if table.is_file() && !parts_are_few(&table)? {
                return Ok(Err(format!("the table {} is damaged", shown(&table).display())));
            }
        }
    }
    Ok(Ok(()))
}

/// The file `current` has the number of the newest list, and its sum.
fn list_is_whole(tree: &Path) -> io::Result<bool> {
    let Some(current) = read(&tree.join("current"))? else { return Ok(false) };
    let Some((number, rest)) = current.split_first_chunk::<8>() else { return Ok(false) };
    let Some((sum, _)) = rest.split_first_chunk::<16>() else { return Ok(false) };
    let list = read(&tree.join(format!("v{}", u64::from_le_bytes(*number))))?;
    Ok(list.is_some_and(|list| xxh3_128(&list) == u128::from_le_bytes(*sum)))
}

fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    if path.is_file() { fs::read(path).map(Some) } else { Ok(None) }
}

/// Whether a table says that it has no more parts than there is room for. All else the engine checks; and a table that is not whole
/// may be one that no list names.
fn parts_are_few(table: &Path) -> io::Result<bool> {
    let mut file = File::open(table)?;
    let Some(end) = file.metadata()?.len().checked_sub(TABLE_END_BYTES) else { return Ok(true) };
    let mut begins = [0; 8];
    file.seek(SeekFrom::Start(end + 22))?;
    file.read_exact(&mut begins)?;
    let begins = u64::from_le_bytes(begins);
    let Some(room) = end.checked_sub(begins).filter(|room| *room >= 8) else { return Ok(true) };
    let mut parts = [0; 8];
    file.seek(SeekFrom::Start(begins))?;
    file.read_exact(&mut parts)?;
    let [mark @ .., a, b, c, d] = parts;
    Ok(mark != *b"TOC!" || u64::from(u32::from_le_bytes([a, b, c, d])) <= room)
}

/// Returns the number of the last flush that the tables of every tree contain, without the journals.
///
/// The trees are opened without the engine, which would start to write tables from the journals and so hide a gap in them.
pub(super) fn flushes_in_tables(dir: &Path) -> lsm_tree::Result<u64> {
    let mut flushes = u64::MAX;
    for number in 1..TREES {
        let counter = SequenceNumberCounter::default;
        let tree = Config::new(dir.join(format!("keyspaces/{number}")), counter(), counter()).open()?;
        let value = tree.get(FLUSHES, SeqNo::MAX)?;
        flushes =
            flushes.min(value.and_then(|value| value.as_ref().try_into().ok()).map_or(0, u64::from_be_bytes));
    }
    Ok(flushes)
}

/// How far a journal can be read.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Readable {
    /// Behind its last whole batch, in bytes.
    pub(super) end: u64,
    /// What is behind that, up to the last byte that is not zero: room is made for a journal before it is written.
    pub(super) behind: u64,
    /// Whether it ends at a batch whose sequence number cannot be trusted. A crash never causes that.
    pub(super) out_of_order: bool,
    /// The numbers of the first and the last flush before `end`.
    flushes: Option<(u64, u64)>,
}

/// Reads all journals of a folder, which are given in ascending order.
///
/// The checksum of a batch does not cover its sequence number, although that number decides which write of a key wins and which
/// batches are replayed. So the numbers must ascend. If two do not, either may be the damaged one, and both batches are unreadable.
pub(super) fn journals(files: &[File]) -> io::Result<Vec<Readable>> {
    let mut all: Vec<Readable> = Vec::with_capacity(files.len());
    // The sequence number of the previous batch, the index of its journal, and that journal's state before it.
    let mut previous: Option<(u64, usize, Readable)> = None;
    for (index, file) in files.iter().enumerate() {
        let (mut walk, mut read) = (Walk::from(file, 0)?, Readable::default());
        while let Some(Batch { sequence, flush }) = walk.batch()? {
            if sequence > SEQUENCE_MAX {
                read.out_of_order = true;
                break;
            }
            if let Some((_, journal, before)) = previous.take().filter(|(last, ..)| *last >= sequence) {
                read.out_of_order = true;
                *all.get_mut(journal).unwrap_or(&mut read) = Readable { out_of_order: true, ..before };
                break;
            }
            previous = Some((sequence, index, read));
            read.end = walk.place;
            if let Some(flush) = flush {
                read.flushes = Some((read.flushes.map_or(flush, |(first, _)| first), flush));
            }
        }
        all.push(read);
    }
    for (file, read) in files.iter().zip(&mut all) {
        read.behind = last_written(file, read.end)? - read.end;
    }
    Ok(all)
}

/// Returns the highest flush number that is missing before or between the journals, or 0 if there is none.
///
/// The engine removes a journal once the tables contain all of it, and it does not notice a journal that is lost earlier.
pub(super) fn last_missing_flush(journals: &[Readable]) -> u64 {
    let (mut missing, mut expected) = (0, 0);
    for (first, last) in journals.iter().filter_map(|journal| journal.flushes) {
        if first > expected {
            missing = first - 1;
        }
        expected = last.saturating_add(1);
    }
    missing
}

/// Behind the last byte that is not zero, from this place on. Room that was made and not written takes none on the disk.
fn last_written(file: &File, from: u64) -> io::Result<u64> {
    let (len, mut place, mut last) = (file.metadata()?.len(), from, from);
    while place < len {
        let begins = match seek(file, Seek::Data(place)) {
            Ok(begins) => begins,
            Err(Errno::NXIO) => break,
            Err(_) => place,
        };
        let ends = seek(file, Seek::Hole(begins)).map_or(len, |ends| ends.clamp(begins + 1, len));
        let mut read = begins;
        Walk::from(file, begins)?.each(ends - begins, |bytes| {
            if let Some(at) = bytes.iter().rposition(|byte| *byte != 0) {
                last = read + at as u64 + 1;
            }
            read += bytes.len() as u64;
            true
        })?;
        place = ends;
    }
    Ok(last)
}

/// Whether these bytes stand in this part of a file.
pub(super) fn has(mut file: &File, from: u64, len: u64, bytes: &[u8]) -> io::Result<bool> {
    file.seek(SeekFrom::Start(from))?;
    let (mut rest, mut seen) = (file.take(len), Vec::new());
    while Read::by_ref(&mut rest).take(SEARCHED_BYTES).read_to_end(&mut seen)? > 0 {
        if seen.windows(bytes.len()).any(|part| part == bytes) {
            return Ok(true);
        }
        seen.drain(..seen.len().saturating_sub(bytes.len() - 1));
    }
    Ok(false)
}

/// A batch in a journal that matches its checksum.
struct Batch {
    sequence: u64,
    /// The number of the flush that it records, if it records one.
    flush: Option<u64>,
}

struct Walk<'a> {
    from: BufReader<&'a File>,
    place: u64,
    len: u64,
}

impl Walk<'_> {
    fn from(mut file: &File, place: u64) -> io::Result<Walk<'_>> {
        file.seek(SeekFrom::Start(place))?;
        let len = file.metadata()?.len();
        Ok(Walk { from: BufReader::with_capacity(JOURNAL_BUFFER_BYTES, file), place, len })
    }

    /// Reads the batch that begins here, if it is complete.
    fn batch(&mut self) -> io::Result<Option<Batch>> {
        let Some([1, a, b, c, d, sequence @ ..]) = self.take::<13>()? else { return Ok(None) };
        let (mut sum, mut flush) = (Xxh3Default::new(), None);
        for _ in 0..u32::from_le_bytes([a, b, c, d]) {
            let Some(head) = self.take::<21>()? else { return Ok(None) };
            // A value that is not compressed, so that it has one length.
            let [2, _, 0, _, _, _, _, _, _, _, _, k, l, _, _, _, _, v, w, x, y] = head else {
                return Ok(None);
            };
            sum.update(&head);
            let lengths = (u16::from_le_bytes([k, l]), u32::from_le_bytes([v, w, x, y]));
            if lengths == (1, 8) {
                let Some(item @ [key, number @ ..]) = self.take::<9>()? else { return Ok(None) };
                sum.update(&item);
                if [key] == FLUSHES {
                    flush = Some(u64::from_be_bytes(number));
                }
                continue;
            }
            let bytes = u64::from(lengths.0) + u64::from(lengths.1);
            let hash = |bytes: &[u8]| {
                sum.update(bytes);
                true
            };
            if bytes > self.len - self.place || !self.each(bytes, hash)? {
                return Ok(None);
            }
        }
        let Some([3, s @ .., b'F', b'J', b'L', 3]) = self.take::<13>()? else { return Ok(None) };
        let batch = Batch { sequence: u64::from_le_bytes(sequence), flush };
        Ok((u64::from_le_bytes(s) == sum.digest()).then_some(batch))
    }

    /// The next bytes, if there are so many.
    fn take<const N: usize>(&mut self) -> io::Result<Option<[u8; N]>> {
        if self.len - self.place < N as u64 {
            return Ok(None);
        }
        let mut bytes = [0; N];
        self.from.read_exact(&mut bytes)?;
        self.place += N as u64;
        Ok(Some(bytes))
    }

    /// Shows the next so many bytes, piece by piece, for as long as that is wanted. Says whether it was to the end.
    fn each(&mut self, mut bytes: u64, mut show: impl FnMut(&[u8]) -> bool) -> io::Result<bool> {
        use io::BufRead;
        while bytes > 0 {
            let piece = self.from.fill_buf()?;
            let len = piece.len().min(usize::try_from(bytes).unwrap_or(usize::MAX));
            let wanted = len > 0 && show(piece.get(..len).unwrap_or_default());
            self.from.consume(len);
            (self.place, bytes) = (self.place + len as u64, bytes - len as u64);
            if !wanted {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
