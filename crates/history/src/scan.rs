//! Reads a log, and finds its gaps. There is no index, because a scan of a full log is fast enough.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};

use serde::{Deserialize, Serialize};

use crate::Log;
use crate::record::{Body, Link, Record, read_frame, read_segment};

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
    /// Returns the gap before `record`, if there is one.
    fn advance(&mut self, &Record { time_us, body }: &Record<'_>) -> Option<Gap> {
        let seal = if let Body::Stop { seal } = body { Some(seal) } else { None };
        let last = std::mem::replace(self, Self { time_us, seal, ..Self::default() });
        let cause = match body {
            _ if last.is_damaged => GapCause::Damaged,
            _ if last.is_trimmed => GapCause::NotRetained,
            Body::Checkpoint { link: Link::Previous | Link::Seal(_), .. } if last.time_us == 0 => {
                GapCause::NotRetained
            }
            Body::Checkpoint { link: Link::Previous, .. } if last.time_us != time_us => GapCause::Dropped,
            Body::Checkpoint { link: Link::Seal(seal), .. } if last.seal != Some(seal) => {
                GapCause::Interrupted
            }
            _ => return None,
        };
        // The clock may have been set back.
        Some(Gap { from_us: last.time_us.min(time_us), until_us: last.time_us.max(time_us), cause })
    }
}

impl Log {
    /// Visits everything that was appended before this call, in that order.
    pub(crate) fn scan(&self, mut visit: impl FnMut(Item<'_>)) -> io::Result<()> {
        let snapshot = self.snapshot()?;
        let is_trimmed =
            snapshot.segments.first().is_some_and(|segment| segment.number > 0 || segment.bytes == 0);
        let mut chain = Chain { is_trimmed, ..Chain::default() };
        let mut handle = |segment, item: Option<(u64, Record<'_>)>| match item {
            Some((offset, record)) => {
                chain.advance(&record).into_iter().for_each(|gap| visit(Item::Gap(gap)));
                if let Body::RolledBack { from_us, until_us } = record.body {
                    visit(Item::Gap(Gap { from_us, until_us, cause: GapCause::Interrupted }));
                }
                visit(Item::Record(Position { segment, offset, time_us: record.time_us }, record.body));
            }
            None => chain.is_damaged = true,
        };
        for segment in snapshot.segments.into_iter().skip_while(|segment| segment.bytes == 0) {
            match File::open(self.config.segment_path(segment.number)) {
                Ok(file) => {
                    let input = BufReader::with_capacity(READ_BUFFER_BYTES, file.take(segment.bytes));
                    read_segment(input, |item| handle(segment.number, item));
                }
                // The segment has just been displaced, which the next checkpoint reveals.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(_) => handle(segment.number, None),
            }
        }
        let (time_us, link) = snapshot.tail;
        handle(
            0,
            Some((0, Record { time_us, body: Body::Checkpoint { link, prefixes: &self.config.prefixes } })),
        );
        Ok(())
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
