//! Overlays the buffered writes on a scan of the engine.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;

use super::queue::Layer;
use crate::engine::{KeyRange, RowKey, Space, Visitor, is_empty_range};

/// A layer is copied in chunks, so that no lock is held during a visit. Most scans are short, so the chunks start small.
const CHUNK_WRITES_MIN: usize = 4;
const CHUNK_WRITES_MAX: usize = 128;

/// A key and its new value, or `None` for a removal.
pub(super) type BufferedWrite = (RowKey, Option<Bytes>);

/// The rows that a scan visits.
#[derive(Clone, Copy)]
pub(super) struct Scan<'a> {
    pub space: Space,
    pub range: KeyRange<'a>,
    pub reverse: bool,
}

impl Scan<'_> {
    fn is_before(&self, key: &[u8], other: &[u8]) -> bool {
        if self.reverse { key > other } else { key < other }
    }
}

struct LayerCursor {
    layer: Layer,
    /// The rest of the current chunk, which is empty only at the end of the range.
    chunk: std::vec::IntoIter<BufferedWrite>,
    chunk_len: usize,
}

impl LayerCursor {
    fn key(&self) -> Option<&[u8]> {
        self.chunk.as_slice().first().map(|(key, _)| key.as_slice())
    }

    fn advance(&mut self, scan: Scan<'_>) -> Option<BufferedWrite> {
        let write = self.chunk.next()?;
        if self.key().is_none() {
            let past_key = Bound::Excluded(write.0.as_slice());
            let range = if scan.reverse { (scan.range.0, past_key) } else { (past_key, scan.range.1) };
            self.chunk_len = (2 * self.chunk_len).min(CHUNK_WRITES_MAX);
            self.read_chunk(Scan { range, ..scan });
        }
        Some(write)
    }

    fn read_chunk(&mut self, scan: Scan<'_>) {
        if !is_empty_range(scan.range.0, scan.range.1) {
            self.chunk = self.layer.read(scan, self.chunk_len).into_iter();
        }
    }
}

/// A merging cursor over layers, which yields the newest write to each key in the order of a scan.
pub(super) struct Overlay<'a> {
    scan: Scan<'a>,
    /// The cursors, newest layer first.
    cursors: Vec<LayerCursor>,
    /// The index of the cursor with the next write.
    next: Option<usize>,
    /// The number of removals that the scan has passed.
    pub removal_count: usize,
}

impl<'a> Overlay<'a> {
    pub fn new(newest_first: Vec<Layer>, scan: Scan<'a>) -> Overlay<'a> {
        let start = |layer| {
            let mut cursor = LayerCursor { layer, chunk: Default::default(), chunk_len: CHUNK_WRITES_MIN };
            cursor.read_chunk(scan);
            cursor.key().is_some().then_some(cursor)
        };
        let cursors = newest_first.into_iter().filter_map(start).collect();
        let mut overlay = Overlay { scan, cursors, next: None, removal_count: 0 };
        overlay.find_next();
        overlay
    }

    fn find_next(&mut self) {
        let keys = self.cursors.iter().enumerate().filter_map(|(index, cursor)| Some((index, cursor.key()?)));
        let next =
            keys.reduce(|first, other| if self.scan.is_before(other.1, first.1) { other } else { first });
        self.next = next.map(|(index, _)| index);
    }

    pub fn next_key(&self) -> Option<&[u8]> {
        self.cursors.get(self.next?)?.key()
    }

    fn visit_next(&mut self, visit: Visitor<'_>) -> ControlFlow<()> {
        let next = self.next.and_then(|index| self.cursors.get_mut(index)?.advance(self.scan));
        let Some((key, value)) = next else { return ControlFlow::Continue(()) };
        for cursor in self.cursors.iter_mut().filter(|cursor| cursor.key() == Some(&key)) {
            cursor.advance(self.scan);
        }
        self.find_next();
        self.removal_count += usize::from(value.is_none());
        value.map_or(ControlFlow::Continue(()), |value| visit(&key, &value))
    }

    /// Visits the buffered values that precede a row of the engine, and then the row or its replacement.
    pub fn visit_up_to(&mut self, key: &[u8], value: &[u8], visit: Visitor<'_>) -> ControlFlow<()> {
        while self.next_key().is_some_and(|next_key| self.scan.is_before(next_key, key)) {
            self.visit_next(visit)?;
        }
        if self.next_key() == Some(key) { self.visit_next(visit) } else { visit(key, value) }
    }

    pub fn visit_rest(&mut self, visit: Visitor<'_>) {
        while self.next.is_some() && self.visit_next(visit).is_continue() {}
    }
}
