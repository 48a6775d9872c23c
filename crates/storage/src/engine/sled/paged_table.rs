//! A table that stores several small rows in each sled row, because sled's cost in time and space is mostly per row.
//!
//! Each page (see the `page` module) is stored under its exclusive upper bound. It *owns* the keys from the
//! previous page's upper bound up to its own, so a key's page is the first one that is stored above the key.
//!
//! sled writes only one row atomically. Splits and joins therefore take several writes, in an order that never
//! changes the table's contents except by the caller's writes:
//!
//! - A split inserts the new lower pages in ascending order, and then rewrites the original page.
//! - A join copies a page's rows into the next page, and then removes the first page.
//!
//! After a crash in between, a page still contains rows that the previous page owns. Readers never reach these
//! *shadowed* rows, and the page's next split or join drops them.
//!
//! Readers take no lock. A concurrent split can move a key to a page that the reader has just passed. Each page
//! records its lower bound, so the reader notices this, and then repeats the lookup under the writers' lock.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use sled::{IVec, Iter, Tree};

use super::cache::{AccessTracker, CacheAccounting};
use super::log::SledLog;
use super::page::{self, InvalidPage, KeyBuf, PageReader, Row, WEIGHT_MAX};
use super::table::{ReplacedVisitor, RowVisitor, RowWrite, Table};
use super::{read_error, write_error};
use crate::engine::{DamagedPage, EngineError, KeyRange, KeyVisitor, Space};

/// The first byte of a page's sled key, if an upper bound follows.
const BOUNDED: u8 = 0;
/// The sled key of the last page, which has no upper bound. That page is never removed.
const LAST_PAGE_KEY: &[u8] = &[1];
/// A page that shrinks below this weight is joined with a neighbour, if the result is at most `JOINED_WEIGHT_MAX`.
const JOIN_WEIGHT: usize = WEIGHT_MAX / 4;
const JOINED_WEIGHT_MAX: usize = WEIGHT_MAX * 3 / 4;

impl From<InvalidPage> for EngineError {
    fn from(_: InvalidPage) -> Self {
        EngineError::DamagedPage
    }
}

/// Returns the sled key of the page that has this upper bound.
///
/// A zero is inserted after each byte 0xFF, which preserves the order. To step backwards, sled assumes that no key
/// has more than four such bytes in a row, and otherwise loops until it panics.
fn page_key(upper: Option<&[u8]>) -> KeyBuf {
    let Some(upper) = upper else { return KeyBuf::from(LAST_PAGE_KEY) };
    let mut key = KeyBuf::from(&[BOUNDED]);
    for part in upper.split_inclusive(|byte| *byte == 0xff) {
        key.extend_from_slice_copy(part);
        key.extend(part.ends_with(&[0xff]).then_some(0));
    }
    key
}

/// Reverses [`page_key`].
fn upper_bound(page_key: &[u8]) -> Option<KeyBuf> {
    let escaped = page_key.strip_prefix(&[BOUNDED])?;
    Some(
        page_key
            .iter()
            .zip(escaped)
            .filter(|(previous, _)| **previous != 0xff)
            .map(|(_, byte)| *byte)
            .collect(),
    )
}

/// Converts a range into an inclusive start and an optional exclusive end.
fn half_open((from, to): KeyRange<'_>) -> (KeyBuf, Option<KeyBuf>) {
    let successor = |key: &[u8]| key.iter().copied().chain([0]).collect();
    let start = match from {
        Bound::Unbounded => KeyBuf::new(),
        Bound::Included(key) => KeyBuf::from(key),
        Bound::Excluded(key) => successor(key),
    };
    let end = match to {
        Bound::Unbounded => None,
        Bound::Included(key) => Some(successor(key)),
        Bound::Excluded(key) => Some(KeyBuf::from(key)),
    };
    (start, end)
}

#[derive(Debug)]
pub(super) struct PagedTable {
    tree: Tree,
    cache: CacheAccounting,
    /// Serializes writers, and holds their buffer for encoding pages.
    write_lock: Mutex<Vec<u8>>,
}

/// A page as sled stores it.
struct StoredPage {
    key: IVec,
    bytes: IVec,
}

fn next_page(pages: &mut Iter) -> Result<Option<StoredPage>, EngineError> {
    Ok(pages.next().transpose().map_err(read_error)?.map(|(key, bytes)| StoredPage { key, bytes }))
}

impl PagedTable {
    pub fn new(tree: Tree, cache: CacheAccounting) -> Self {
        Self { tree, cache, write_lock: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<u8>> {
        self.write_lock.lock()
    }

    /// Iterates over the pages, starting with the one that owns `key`.
    fn pages_from(&self, key: &[u8]) -> Iter {
        self.tree.range::<&[u8], _>((Bound::Excluded(&page_key(Some(key))[..]), Bound::Unbounded))
    }

    /// Returns the highest page boundary below `upper`, or the empty key if there is none.
    fn boundary_below(&self, upper: Option<&[u8]>) -> Result<KeyBuf, EngineError> {
        let previous = self.tree.get_lt(page_key(upper)).map_err(read_error)?;
        Ok(previous.and_then(|(key, _)| upper_bound(&key)).unwrap_or_default())
    }

    /// Reads the next page from `pages`, which must be positioned at the page that owns `key`, and passes it to
    /// `read`. Returns `None` if there is no such page.
    fn read_page<T>(
        &self,
        pages: &mut Iter,
        key: &[u8],
        read: impl FnOnce(&StoredPage, PageReader<'_>) -> Result<T, EngineError>,
    ) -> Result<Option<T>, EngineError> {
        let Some(page) = next_page(pages)? else { return Ok(None) };
        let reader = PageReader::new(&page.bytes)?;
        if reader.lower <= key {
            return read(&page, reader).map(Some);
        }
        // No split is in progress under the lock. If the page still starts above the key, sled has lost the
        // previous page, which the store's checksum detects.
        let guard = self.lock();
        *pages = self.pages_from(key);
        let page = next_page(pages)?;
        drop(guard);
        page.map(|page| read(&page, PageReader::new(&page.bytes)?)).transpose()
    }

    fn scan_half_open(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        visit: RowVisitor<'_>,
    ) -> Result<(), EngineError> {
        let is_past_end = |key: &[u8]| end.is_some_and(|end| key >= end);
        let (mut pages, mut cache_tracker) = (self.pages_from(start), self.cache.start_scan());
        let mut next_position = Some(KeyBuf::from(start));
        while let Some(position) = next_position.filter(|position| !is_past_end(position)) {
            let visit_page = |page: &StoredPage, mut reader: PageReader<'_>| {
                cache_tracker.record_load(&self.tree, &page.key, page.bytes.len()).map_err(read_error)?;
                while let Some((key, value)) = reader.next_row()? {
                    if key >= &position[..] && (is_past_end(key) || visit(key, value)?.is_break()) {
                        return Ok(None);
                    }
                }
                Ok(upper_bound(&page.key))
            };
            next_position = self.read_page(&mut pages, &position, visit_page)?.flatten();
        }
        Ok(())
    }
}

/// Changes pages. It exists only while the writers' lock is held.
struct PageWriter<'a> {
    table: &'a PagedTable,
    log: &'a SledLog,
    buf: MutexGuard<'a, Vec<u8>>,
    /// Present after the first stored page. Only that page may load a whole leaf, because the others are its neighbours.
    cache_tracker: Option<AccessTracker>,
}

impl<'a> PageWriter<'a> {
    fn new(table: &'a PagedTable, log: &'a SledLog) -> Self {
        Self { table, log, buf: table.lock(), cache_tracker: None }
    }

    /// Applies the leading writes that belong to one page, and returns their number.
    fn update_page(
        &mut self,
        writes: &[RowWrite<'_>],
        weight_max: usize,
        replaced: ReplacedVisitor<'_>,
    ) -> Result<usize, EngineError> {
        let Some(first) = writes.first() else { return Ok(0) };
        let page = next_page(&mut self.table.pages_from(first.key))?;
        let upper = page.as_ref().and_then(|page| upper_bound(&page.key));
        let upper = upper.as_deref();
        let (writes, _) =
            writes.split_at(writes.partition_point(|write| upper.is_none_or(|upper| write.key < upper)));
        let reader = page.as_ref().map(|page| PageReader::new(&page.bytes)).transpose()?;
        let recorded_lower = reader.as_ref().map(|reader| reader.lower).filter(|lower| *lower <= first.key);
        let old_rows = reader.map(PageReader::into_rows).transpose()?.unwrap_or_default();
        let old_weight = page::total_weight(&old_rows);
        let mut rows = merge_writes(old_rows, writes, replaced);
        let weight = page::total_weight(&rows);
        match recorded_lower.filter(|_| weight <= weight_max || rows.len() == 1) {
            Some(lower) => self.store(lower, upper, &rows)?,
            None => {
                let lower = self.table.boundary_below(upper)?;
                rows.retain(|row| row.key >= lower);
                self.split(&lower, upper, &rows, weight_max)?;
            }
        }
        if weight < old_weight.min(JOIN_WEIGHT) {
            let has_joined_next = upper.map_or(Ok(false), |upper| self.try_join(upper))?;
            if !has_joined_next {
                self.try_join(&self.table.boundary_below(upper)?)?;
            }
        }
        Ok(writes.len())
    }

    /// Stores the rows in as many pages as they need.
    fn split(
        &mut self,
        lower: &[u8],
        upper: Option<&[u8]>,
        rows: &[Row<'_>],
        weight_max: usize,
    ) -> Result<(), EngineError> {
        let mut page_lower = lower;
        for range in page::split_evenly(rows, weight_max) {
            let (next_row, page_rows) = (rows.get(range.end), rows.get(range).unwrap_or_default());
            let separator =
                page_rows.last().zip(next_row).map(|(last, next)| page::separator(&last.key, &next.key));
            self.store(page_lower, separator.or(upper), page_rows)?;
            page_lower = separator.unwrap_or_default();
        }
        Ok(())
    }

    /// Joins the pages on both sides of a boundary, if the first is empty or both are small. Returns whether it did.
    fn try_join(&mut self, boundary: &[u8]) -> Result<bool, EngineError> {
        let (tree, left_key) = (&self.table.tree, page_key(Some(boundary)));
        let left = tree.get(&left_key).map_err(read_error)?;
        let Some((left, right)) = left.zip(next_page(&mut self.table.pages_from(boundary))?) else {
            return Ok(false);
        };
        // A damaged neighbour must not fail the write.
        let [Ok(mut rows), Ok(right_rows)] =
            [&left, &right.bytes].map(|page| PageReader::new(page)?.into_rows())
        else {
            return Ok(false);
        };
        let lower = self.table.boundary_below(Some(boundary))?;
        rows.retain(|row| row.key >= lower);
        let is_left_empty = rows.is_empty();
        rows.extend(right_rows.into_iter().filter(|row| &row.key[..] >= boundary));
        if !is_left_empty && page::total_weight(&rows) > JOINED_WEIGHT_MAX {
            return Ok(false);
        }
        self.store(&lower, upper_bound(&right.key).as_deref(), &rows)?;
        tree.remove(left_key).and_then(|_| self.log.record_write()).map_err(write_error)?;
        Ok(true)
    }

    fn store(&mut self, lower: &[u8], upper: Option<&[u8]>, rows: &[Row<'_>]) -> Result<(), EngineError> {
        let (PagedTable { tree, cache, .. }, key) = (self.table, page_key(upper));
        page::encode(lower, rows, &mut self.buf);
        tree.insert(&key, &self.buf[..])
            .and_then(|_| match &mut self.cache_tracker {
                Some(tracker) => tracker.record_load(tree, &key, self.buf.len()),
                None => {
                    self.cache_tracker = Some(cache.start_scan());
                    cache.record_access(tree, &key, self.buf.len())
                }
            })
            .and_then(|()| self.log.record_write())
            .map_err(write_error)
    }
}

/// Returns the rows that result from applying `writes` to `old_rows`. Both are sorted by key.
fn merge_writes<'a>(
    old_rows: Vec<Row<'a>>,
    writes: &'a [RowWrite<'_>],
    replaced: ReplacedVisitor<'_>,
) -> Vec<Row<'a>> {
    let mut rows = Vec::with_capacity(old_rows.len() + writes.len());
    let mut old_rows = old_rows.into_iter().peekable();
    for write in writes {
        rows.extend(std::iter::from_fn(|| old_rows.next_if(|row| &row.key[..] < write.key)));
        old_rows.next_if(|row| &row.key[..] == write.key).inspect(|row| replaced(write.key, row.value));
        rows.extend(write.value.map(|value| Row { key: KeyBuf::from(write.key), value }));
    }
    rows.extend(old_rows);
    rows
}

impl Table for PagedTable {
    fn tree(&self) -> &Tree {
        &self.tree
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let find_row = |page: &StoredPage, mut reader: PageReader<'_>| {
            self.cache.record_access(&self.tree, &page.key, page.bytes.len()).map_err(read_error)?;
            while let Some((row_key, value)) = reader.next_row()? {
                if row_key >= key {
                    return Ok((row_key == key).then(|| Bytes::copy_from_slice(value)));
                }
            }
            Ok(None)
        };
        Ok(self.read_page(&mut self.pages_from(key), key, find_row)?.flatten())
    }

    fn scan(&self, range: KeyRange<'_>, visit: RowVisitor<'_>) -> Result<(), EngineError> {
        let (start, end) = half_open(range);
        self.scan_half_open(&start, end.as_deref(), visit)
    }

    /// Steps backwards from boundary to boundary, and reads the rows in between with a forward scan.
    fn scan_keys_rev(&self, range: KeyRange<'_>, visit: KeyVisitor<'_>) -> Result<(), EngineError> {
        let (start, mut end) = half_open(range);
        while end.as_ref().is_none_or(|end| *end > start) {
            let (from, mut keys) = (self.boundary_below(end.as_deref())?.max(start.clone()), Vec::new());
            self.scan_half_open(&from, end.as_deref(), &mut |key, _| {
                keys.push(KeyBuf::from(key));
                Ok(ControlFlow::Continue(()))
            })?;
            if keys.iter().rev().any(|key| visit(key).is_break()) {
                break;
            }
            end = Some(from);
        }
        Ok(())
    }

    fn write(
        &self,
        mut writes: &[RowWrite<'_>],
        page_weight_max: usize,
        log: &SledLog,
        replaced: ReplacedVisitor<'_>,
    ) -> Result<(), EngineError> {
        while !writes.is_empty() {
            let applied = PageWriter::new(self, log).update_page(writes, page_weight_max, replaced)?;
            writes = writes.get(applied..).unwrap_or_default();
        }
        Ok(())
    }

    fn find_damaged_pages(&self, space: Space, limit: usize) -> Result<Vec<DamagedPage>, EngineError> {
        let (mut damaged, mut pages, mut cache_tracker) =
            (Vec::new(), self.tree.iter(), self.cache.start_scan());
        while damaged.len() < limit
            && let Some(StoredPage { key, bytes }) = next_page(&mut pages)?
        {
            cache_tracker.record_load(&self.tree, &key, bytes.len()).map_err(read_error)?;
            if PageReader::new(&bytes).and_then(PageReader::into_rows).is_err() {
                damaged.push(DamagedPage { space, id: key[..].into(), bytes: Bytes::from_owner(bytes) });
            }
        }
        Ok(damaged)
    }

    fn clear_page(&self, page: &DamagedPage, log: &SledLog) -> Result<(), EngineError> {
        let (mut writer, upper) = (PageWriter::new(self, log), upper_bound(&page.id));
        writer.store(&self.boundary_below(upper.as_deref())?, upper.as_deref(), &[])
    }
}

#[cfg(test)]
mod tests;
