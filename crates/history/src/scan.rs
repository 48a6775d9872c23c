//! Reads a log, and finds its gaps.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::Log;
use crate::index::{SegmentIndex, Span};
use crate::record::{Body, Link, Record, read_frame, read_frames};
use crate::segments::Segment;

const READ_BUFFER_BYTES: usize = 256 << 10;

/// A period from which records may be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// 0 if the log has no earlier record.
    pub from_us: u64,
    pub until_us: u64,
    pub cause: GapCause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapCause {
    /// The records were removed for their age or for space, or recording had not begun.
    NotRetained,
    /// The member crashed, was restored from a copy, or ran without recording.
    Interrupted,
    /// The disk was full, failing or too slow.
    Dropped,
    Damaged,
    Purged,
    OtherPrefixes,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Position {
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    pub time_us: u64,
}

pub(crate) enum Item<'a> {
    Record(Position, Body<'a>),
    Gap(Gap),
    /// Stands for records that do not affect the key of a scan, and has their highest time.
    Skipped {
        latest_us: u64,
    },
}

/// A part of a segment.
enum Piece<'a> {
    Record(u64, Record<'a>),
    Skipped(Span),
    Damaged,
}

/// What a scan has read last.
#[derive(Default)]
struct Chain {
    time_us: u64,
    seal: Option<u64>,
    is_damaged: bool,
    /// Whether older segments than the first one have been removed.
    is_trimmed: bool,
}

impl Chain {
    /// Returns the gap before a record, if there is one. Skipped records have no `body`.
    fn advance(&mut self, time_us: u64, body: Option<Body<'_>>) -> Option<Gap> {
        let seal = if let Some(Body::Stop { seal }) = body { Some(seal) } else { None };
        let last = std::mem::replace(self, Self { time_us, seal, ..Self::default() });
        let cause = match body {
            _ if last.is_damaged => GapCause::Damaged,
            _ if last.is_trimmed => GapCause::NotRetained,
            Some(Body::Checkpoint { link: Link::Previous | Link::Seal(_), .. }) if last.time_us == 0 => {
                GapCause::NotRetained
            }
            Some(Body::Checkpoint { link: Link::Previous, .. }) if last.time_us != time_us => {
                GapCause::Dropped
            }
            Some(Body::Checkpoint { link: Link::Seal(seal), .. }) if last.seal != Some(seal) => {
                GapCause::Interrupted
            }
            _ => return None,
        };
        // The clock may have been set back.
        Some(Gap { from_us: last.time_us.min(time_us), until_us: last.time_us.max(time_us), cause })
    }
}

/// Reads a part of a segment, and adds its records to `index`.
fn read_range(
    mut file: &File,
    offsets: Range<u64>,
    mut index: Option<&mut SegmentIndex>,
    visit: &mut impl FnMut(Piece<'_>),
) -> io::Result<()> {
    let bytes = offsets.end - offsets.start;
    file.seek(SeekFrom::Start(offsets.start))?;
    let input = BufReader::with_capacity(bytes.min(READ_BUFFER_BYTES as u64) as usize, file.take(bytes));
    read_frames(input, offsets.start, |item| {
        let Some((offsets, record)) = item else { return visit(Piece::Damaged) };
        visit(Piece::Record(offsets.start, record));
        if let Some(index) = &mut index {
            index.push(offsets, &record);
        }
    });
    Ok(())
}

impl Log {
    /// Visits everything that was appended before this call, in that order.
    pub(crate) fn scan(&self, visit: impl FnMut(Item<'_>)) -> io::Result<()> {
        self.scan_for(None, visit)
    }

    /// Like [`Log::scan`], but may skip the changes that do not affect `key`, and the marks of undos.
    pub(crate) fn scan_for(&self, key: Option<&[u8]>, mut visit: impl FnMut(Item<'_>)) -> io::Result<()> {
        let snapshot = self.snapshot()?;
        let is_trimmed =
            snapshot.segments.first().is_some_and(|segment| segment.number > 0 || segment.bytes == 0);
        let mut chain = Chain { is_trimmed, ..Chain::default() };
        let mut handle = |segment, piece: Piece<'_>| match piece {
            Piece::Record(offset, Record { time_us, body }) => {
                chain.advance(time_us, Some(body)).into_iter().for_each(|gap| visit(Item::Gap(gap)));
                if let Body::RolledBack { from_us, until_us } = body {
                    visit(Item::Gap(Gap { from_us, until_us, cause: GapCause::Interrupted }));
                }
                visit(Item::Record(Position { segment, offset, time_us }, body));
            }
            Piece::Skipped(Span { last_us, latest_us, .. }) => {
                chain.advance(last_us, None).into_iter().for_each(|gap| visit(Item::Gap(gap)));
                visit(Item::Skipped { latest_us });
            }
            Piece::Damaged => chain.is_damaged = true,
        };
        for segment in snapshot.segments.iter().skip_while(|segment| segment.bytes == 0) {
            match self.scan_segment(segment, key, |piece| handle(segment.number, piece)) {
                Ok(()) => {}
                // The segment has just been displaced, which the next checkpoint reveals.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(_) => handle(segment.number, Piece::Damaged),
            }
        }
        let (time_us, link) = snapshot.tail;
        let body = Body::Checkpoint { link, prefixes: &self.config.prefixes };
        handle(0, Piece::Record(0, Record { time_us, body }));
        Ok(())
    }

    fn scan_segment(
        &self,
        segment: &Segment,
        key: Option<&[u8]>,
        mut visit: impl FnMut(Piece<'_>),
    ) -> io::Result<()> {
        let file = File::open(self.config.segment_path(segment.number))?;
        let Some(key) = key else { return read_range(&file, 0..segment.bytes, None, &mut visit) };
        let metadata = file.metadata()?;
        let Some(spans) = segment.index.unrelated_spans(key, &metadata, segment.bytes) else {
            let mut index = SegmentIndex::new(&metadata);
            read_range(&file, 0..segment.bytes, Some(&mut index), &mut visit)?;
            segment.index.set(index);
            return Ok(());
        };
        let mut offset = 0;
        for span in spans {
            read_range(&file, offset..span.offsets.start, None, &mut visit)?;
            offset = span.offsets.end;
            visit(Piece::Skipped(span));
        }
        read_range(&file, offset..segment.bytes, None, &mut visit)
    }

    pub(crate) fn read_at<'a>(
        &self,
        segment: u64,
        offset: u64,
        buffer: &'a mut Vec<u8>,
    ) -> io::Result<Option<Record<'a>>> {
        let mut file = File::open(self.config.segment_path(segment))?;
        file.seek(SeekFrom::Start(offset))?;
        read_frame(&mut file, buffer)
    }

    /// Reads a record that a search has found. Fails if it has since been moved or removed.
    pub fn read<'a>(&self, position: Position, buffer: &'a mut Vec<u8>) -> io::Result<Body<'a>> {
        let record = self
            .read_at(position.segment, position.offset, buffer)?
            .filter(|record| record.time_us == position.time_us);
        record.map(|record| record.body).ok_or_else(|| io::Error::other("a file changed while it was read"))
    }
}
