//! Reads the hints of one peer: only the last one of each key, and in token order. A key that was overwritten or deleted
//! thus costs one hint, and the peer reads each of its own pages at most once.

use std::cmp::Reverse;
use std::fmt;
use std::io;
use std::ops::Range;

use model::NodeId;

use super::Hints;
use super::format::EncodedHint;
use super::log::{LogEnd, Position};
use crate::engine::cache_files::{CacheFile, CacheFiles};
use crate::store::{UnverifiedRecord, record};

/// The log is scanned in parts of this size, which exceeds that of any hint.
const SCAN_BYTES: u64 = 1 << 20;

/// Where a hint is in the log, whose size fits in 32 bits.
#[derive(Clone, Copy)]
struct Location {
    token: u64,
    offset: u32,
    size: u32,
}

/// The hints that a peer had when the reader was opened. The reader takes 16 bytes of memory for each.
pub struct HintReader {
    peer: NodeId,
    end: LogEnd,
    checksum_seed: u64,
    /// The offset and a copy of the hints that were not in the file.
    unwritten_offset: u64,
    unwritten: Vec<u8>,
    /// The hints that have not been read, in descending order of their tokens.
    locations: Vec<Location>,
}

/// Consecutive hints, whose checksums have been checked.
#[derive(Debug)]
pub struct HintPage(Vec<u8>);

impl Hints<'_> {
    /// Scans the hints of a peer. Returns `None` if it has none, or if they cannot be read.
    #[must_use]
    pub fn open_reader(self, peer: NodeId) -> Option<HintReader> {
        let log = self.shared.log.lock();
        let position = *log.positions.get(&peer)?;
        let (unwritten_offset, unwritten) = log.unwritten();
        let mut reader = HintReader {
            peer,
            end: log.end(),
            checksum_seed: log.started_ms,
            unwritten_offset,
            unwritten: unwritten.to_vec(),
            locations: Vec::new(),
        };
        drop(log);
        reader.scan(self.files?, position).inspect_err(|error| self.discard_after(error, reader.end)).ok()?;
        Some(reader)
    }

    /// Returns the next hints, of about `bytes_max` bytes, or `None` if there are no more or they cannot be read. The
    /// newest may not be durable yet.
    ///
    /// No later reader returns these hints again, so a series of interrupted handoffs always ends.
    #[must_use]
    pub fn read_page(self, reader: &mut HintReader, bytes_max: usize) -> Option<HintPage> {
        let locations = reader.take_locations(bytes_max);
        let next_token = reader.locations.last().map(|location| location.token);
        self.shared.update(|log| {
            if log.was_discarded_since(reader.end) {
                return None;
            }
            let position = log.positions.get_mut(&reader.peer)?;
            match next_token {
                Some(token) => position.first_token = token,
                None if locations.is_empty() => log.remove_peer(reader.peer),
                None => position.first_token = u64::MAX,
            }
            (!locations.is_empty()).then_some(())
        })?;
        reader.read(self.files?, &locations).inspect_err(|error| self.discard_after(error, reader.end)).ok()
    }
}

impl HintReader {
    /// Returns the number of hints that have not been read.
    #[must_use]
    pub fn remaining(&self) -> u64 {
        self.locations.len() as u64
    }

    fn scan(&mut self, files: &dyn CacheFiles, position: Position) -> io::Result<()> {
        let mut offset = position.offset;
        while offset < self.end.offset {
            let part = match offset < self.unwritten_offset {
                true => offset..self.unwritten_offset.min(offset + SCAN_BYTES),
                false => offset..self.end.offset,
            };
            let bytes = self.read_ranges(files, std::slice::from_ref(&part))?;
            let mut rest = bytes.as_slice();
            while let Some(hint) = EncodedHint::split_off(&mut rest) {
                if !hint.is_intact(self.checksum_seed) {
                    return Err(damage_error());
                }
                if hint.token >= position.first_token {
                    self.locations.push(Location {
                        token: hint.token,
                        offset: offset as u32,
                        size: hint.size() as u32,
                    });
                }
                offset += hint.size() as u64;
            }
            if offset == part.start {
                return Err(damage_error());
            }
        }
        // If two keys share a token, one of them is left to the session.
        self.locations.sort_unstable_by_key(|location| Reverse((location.token, location.offset)));
        self.locations.dedup_by_key(|location| location.token);
        self.locations.shrink_to_fit();
        Ok(())
    }

    fn take_locations(&mut self, bytes_max: usize) -> Vec<Location> {
        let mut taken = Vec::new();
        let mut bytes = 0;
        while let Some(location) = self.locations.pop_if(|_| taken.is_empty() || bytes < bytes_max) {
            bytes += location.size as usize;
            taken.push(location);
        }
        taken
    }

    fn read(&self, files: &dyn CacheFiles, locations: &[Location]) -> io::Result<HintPage> {
        let ranges: Vec<Range<u64>> = (locations.iter())
            .map(|location| u64::from(location.offset)..u64::from(location.offset + location.size))
            .collect();
        let bytes = self.read_ranges(files, &ranges)?;
        let mut rest = bytes.as_slice();
        for location in locations {
            EncodedHint::split_off(&mut rest)
                .filter(|hint| hint.token == location.token && hint.is_intact(self.checksum_seed))
                .ok_or_else(damage_error)?;
        }
        Ok(HintPage(bytes))
    }

    /// Returns the contents of the ranges, each of which is either in the file or not.
    fn read_ranges(&self, files: &dyn CacheFiles, ranges: &[Range<u64>]) -> io::Result<Vec<u8>> {
        let is_in_file = |range: &Range<u64>| range.start < self.unwritten_offset;
        let mut bytes = Vec::new();
        for run in ranges.chunk_by(|first, second| is_in_file(first) && is_in_file(second)) {
            match run {
                [range] if !is_in_file(range) => {
                    let start = (range.start - self.unwritten_offset) as usize;
                    let end = (range.end - self.unwritten_offset) as usize;
                    bytes.extend_from_slice(self.unwritten.get(start..end).ok_or_else(damage_error)?);
                }
                _ => bytes.append(&mut files.read(CacheFile::Hints, run)?),
            }
        }
        Ok(bytes)
    }
}

impl fmt::Debug for HintReader {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("HintReader").field("remaining", &self.remaining()).finish_non_exhaustive()
    }
}

impl HintPage {
    /// Returns the records in ascending order.
    #[must_use]
    pub fn records(&self) -> Vec<UnverifiedRecord<'_>> {
        let mut rest = self.0.as_slice();
        std::iter::from_fn(|| EncodedHint::split_off(&mut rest)).filter_map(to_record).collect()
    }
}

fn to_record(hint: EncodedHint<'_>) -> Option<UnverifiedRecord<'_>> {
    let digest = record::decode_header(hint.record)?.digest;
    let fields = record::parse(hint.record)?;
    Some(UnverifiedRecord { key: hint.key, fields, digest, snapshot_digest: digest, stored_len: hint.size() })
}

fn damage_error() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a hint does not match its checksum")
}
