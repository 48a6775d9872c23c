//! Lists, scans and counts ranges of keys.

use std::sync::Arc;

use api::{KeyRange, Show};
use gossip::clock::ExpiryClockReading;
use model::{Hlc, KEY_BYTES_MAX, Key, Value};
use service::{
    ConflictPage, EncodedListPage, ListItem, ListPage, ListRequest, ListRow, MemoryPermit, RowEncoder,
    ScanPage, ServiceError,
};
use storage::{LIST_BYTES_MAX, ListingPage, ListingQuery, ListingRow, StoreError};

use super::Replica;
use super::errors::to_service_error;
use super::responses::to_sibling_data;

/// The size of the entries in an encoded page. Such a page stays in the CPU's cache, and the next one reuses its memory.
const ENCODED_PAGE_BYTES: usize = 512 << 10;
/// The number of records that one page of a scan examines.
const SCAN_PAGE_ROWS: usize = 512;
/// A scan's cursor is a key's hash position without this many low bits, so that every client can parse it as a number.
const SCAN_CURSOR_SHIFT: u32 = 12;
/// A page of conflicts ends once it has read this many entries, or this many bytes of them.
const CONFLICT_PAGE_ENTRIES: usize = 64 << 10;
const CONFLICT_PAGE_BYTES: usize = 32 << 20;
/// The size of each read for such a page.
const CONFLICT_READ_BYTES: usize = 1 << 20;

pub(crate) async fn list(replica: Arc<Replica>, request: ListRequest) -> Result<ListPage, ServiceError> {
    // The search for one key costs less than a change of threads.
    let runs_inline = request.limit == 1 && request.show == Show::Keys;
    read_with_memory(replica, runs_inline, move |replica, mut memory| {
        let mut rows = Vec::new();
        let next_page_key = visit_rows(replica, request, LIST_BYTES_MAX, &mut memory, |row| rows.push(row))?;
        Ok(ListPage { rows, next_page_key, memory })
    })
    .await
}

pub(crate) async fn list_encoded(
    replica: Arc<Replica>,
    request: ListRequest,
    encoder: RowEncoder,
) -> Result<EncodedListPage, ServiceError> {
    read_with_memory(replica, false, move |replica, mut memory| {
        let (mut bytes, mut row_count) = (Vec::new(), 0);
        let next_page_key = visit_rows(replica, request, ENCODED_PAGE_BYTES, &mut memory, |row| {
            encoder(&row, &mut bytes);
            row_count += 1;
        })?;
        Ok(EncodedListPage { bytes, row_count, next_page_key, memory })
    })
    .await
}

/// Passes the rows of one page to `visit`, and returns the key at which the next page starts.
fn visit_rows(
    replica: &Replica,
    request: ListRequest,
    bytes_max: usize,
    memory: &mut MemoryPermit,
    mut visit: impl FnMut(ListRow),
) -> Result<Option<Key>, StoreError> {
    let ListRequest { range, reverse, delimiter, show, limit } = request;
    let now_for_expiry = replica.now_for_expiry();
    // The maximum logical counter makes the timestamp cover the whole current millisecond.
    let now = Hlc::end_of_millisecond(now_for_expiry.now_ms);
    let query = ListingQuery {
        reverse,
        delimiter,
        include_entries: show != Show::Keys,
        now,
        ..to_listing_query(range)
    };
    let mut reserve = |bytes| replica.read_memory.try_reserve_read(memory, bytes);
    replica.store.visit_listing(&query, limit, bytes_max, &mut reserve, &mut |row| match row {
        ListingRow::CommonPrefix(prefix) => visit(ListRow::CommonPrefix(prefix)),
        ListingRow::Key(key, None) => visit(ListRow::Key(key, None)),
        ListingRow::Key(key, Some(entry)) => {
            let values = replica.visibility_at(replica.read_time(&key, now_for_expiry)).values(&entry);
            if let Some(item) = to_list_item(values, now_for_expiry, show) {
                visit(ListRow::Key(key, Some(item)));
            }
        }
    })
}

/// Reads the keys under `prefix` among the next entries, in the order of their hash positions.
pub(crate) async fn scan(
    replica: Arc<Replica>,
    prefix: Vec<u8>,
    cursor: u64,
) -> Result<ScanPage, ServiceError> {
    let Some(first_token) = cursor.checked_mul(1 << SCAN_CURSOR_SHIFT) else {
        return Ok(ScanPage::default());
    };
    let mut memory = None;
    replica.read_memory.reserve_read(&mut memory, SCAN_PAGE_ROWS * KEY_BYTES_MAX).await?;
    let page = run_blocking(&replica, move |replica| {
        let now = Hlc::end_of_millisecond(replica.now_for_expiry().now_ms);
        let query = ListingQuery { prefix, now, ..ListingQuery::default() };
        let page = replica.store.scan_keys(&query, first_token, SCAN_PAGE_ROWS)?;
        // More keys may share the last key's cursor, so the next page starts with it, unless that makes no progress.
        let next_cursor = page.last_token.map(|token| (token >> SCAN_CURSOR_SHIFT).max(cursor + 1));
        let is_on_page = |key: &Key| next_cursor.is_none_or(|next| key.token().0 >> SCAN_CURSOR_SHIFT < next);
        let keys = page.keys.into_iter().filter(is_on_page).collect();
        Ok(ScanPage { keys, next_cursor: next_cursor.unwrap_or(0), memory })
    });
    page.await?.map_err(|error| to_service_error(&error))
}

/// Lists conflicts in the order of their hash positions. The cursor is the upper half of a hash position.
pub(crate) async fn list_conflicts(
    replica: Arc<Replica>,
    prefixes: Vec<Vec<u8>>,
    cursor: u32,
    limit: usize,
) -> Result<ConflictPage, ServiceError> {
    let mut memory = None;
    replica.read_memory.reserve_read(&mut memory, 2 * CONFLICT_READ_BYTES).await?;
    let page = run_blocking(&replica, move |replica| {
        let _memory = memory;
        read_conflicts(replica, &prefixes, cursor, limit)
    });
    page.await?.map_err(|error| to_service_error(&error))
}

fn read_conflicts(
    replica: &Replica,
    prefixes: &[Vec<u8>],
    mut cursor: u32,
    limit: usize,
) -> Result<ConflictPage, StoreError> {
    let (store, time) = (&replica.store, replica.now_for_expiry());
    let visibility = replica.visibility_at(time);
    let (mut keys, mut entry_count, mut bytes, mut last_key) = (Vec::new(), 0, 0, None);
    let mut next_range = store.next_conflict_range(u64::from(cursor) << u32::BITS);
    while let Some((first, last)) = next_range.clone().map(std::ops::RangeInclusive::into_inner) {
        let read = store.read_range(last_key.as_ref(), first, last, CONFLICT_READ_BYTES, SCAN_PAGE_ROWS)?;
        for (key, stored) in read.rows {
            let is_full =
                keys.len() >= limit || entry_count >= CONFLICT_PAGE_ENTRIES || bytes >= CONFLICT_PAGE_BYTES;
            // A page cannot end between two keys that have the same cursor.
            let previous_cursor = std::mem::replace(&mut cursor, (key.token().0 >> u32::BITS) as u32);
            if is_full && cursor != previous_cursor {
                return Ok(ConflictPage { keys, next_cursor: Some(cursor) });
            }
            entry_count += 1;
            bytes += stored.entry.estimated_size();
            let is_listed =
                !key.is_reserved() && prefixes.iter().any(|prefix| key.as_bytes().starts_with(prefix));
            if is_listed && visibility.count(&stored.entry) > 1 {
                let item = to_list_item(visibility.values(&stored.entry), time, Show::Heads);
                keys.extend(item.map(|item| (key.clone(), item)));
            }
            last_key = Some(key);
        }
        if !read.has_more {
            next_range = last.checked_add(1).and_then(|token| store.next_conflict_range(token));
        }
    }
    Ok(ConflictPage { keys, next_cursor: None })
}

/// Counts the keys in some ranges. `replica_for_read` is called for each step, and fails if the node stops serving.
pub(crate) async fn count(
    replica_for_read: impl Fn() -> Result<Arc<Replica>, ServiceError>,
    ranges: Vec<KeyRange>,
) -> Result<u64, ServiceError> {
    let now = Hlc::end_of_millisecond(replica_for_read()?.now_for_expiry().now_ms);
    let mut queries =
        Vec::from_iter(ranges.into_iter().map(|range| ListingQuery { now, ..to_listing_query(range) }));
    let mut count = 0;
    while !queries.is_empty() {
        let step = run_blocking(&replica_for_read()?, move |replica| count_step(replica, queries)).await?;
        let (step_count, remaining) = step.map_err(|error| to_service_error(&error))?;
        count += step_count;
        queries = remaining;
    }
    Ok(count)
}

/// Counts the first part of each range, because a change of threads costs more than a small range. Also returns the
/// queries for the other parts.
fn count_step(replica: &Replica, queries: Vec<ListingQuery>) -> Result<(u64, Vec<ListingQuery>), StoreError> {
    let mut count = 0;
    let mut remaining = Vec::new();
    for query in queries {
        let step = replica.store.count_keys(&query)?;
        count += step.count;
        if step.next.is_some() {
            remaining.push(ListingQuery { start: step.next, ..query });
        }
    }
    Ok((count, remaining))
}

/// Like [`count`], for the keys in one range that have a TTL.
pub(crate) async fn count_with_ttl(
    replica_for_read: impl Fn() -> Result<Arc<Replica>, ServiceError>,
    range: KeyRange,
) -> Result<u64, ServiceError> {
    let now = Hlc::end_of_millisecond(replica_for_read()?.now_for_expiry().now_ms);
    let query = ListingQuery { now, ..to_listing_query(range) };
    let (mut count, mut after) = (0, None::<Vec<u8>>);
    loop {
        let query = query.clone();
        let read = move |replica: &Replica| replica.store.count_keys_with_ttl(&query, after.as_deref());
        let step =
            run_blocking(&replica_for_read()?, read).await?.map_err(|error| to_service_error(&error))?;
        count += step.count;
        after = step.next;
        if after.is_none() {
            return Ok(count);
        }
    }
}

pub(crate) fn to_listing_query(range: KeyRange) -> ListingQuery {
    let KeyRange { prefix, start, end } = range;
    ListingQuery { prefix, start, end, ..ListingQuery::default() }
}

/// Reads and converts a page on a blocking thread, once there is memory for it.
pub(crate) async fn read_page<T: Send + 'static>(
    replica: Arc<Replica>,
    query: ListingQuery,
    limit: usize,
    bytes_max: usize,
    convert: impl FnOnce(ListingPage, MemoryPermit) -> T + Clone + Send + 'static,
) -> Result<T, ServiceError> {
    read_with_memory(replica, false, move |replica, mut memory| {
        let mut reserve = |bytes| replica.read_memory.try_reserve_read(&mut memory, bytes);
        let page = replica.store.list_reserving(&query, limit, bytes_max, &mut reserve)?;
        Ok(convert(page, memory))
    })
    .await
}

/// Runs `read` on this worker, or on a blocking thread. If it lacks memory, this waits for more, and runs it again.
async fn read_with_memory<T: Send + 'static>(
    replica: Arc<Replica>,
    runs_inline: bool,
    read: impl FnOnce(&Replica, MemoryPermit) -> Result<T, StoreError> + Clone + Send + 'static,
) -> Result<T, ServiceError> {
    let (mut memory, mut reserved_bytes) = (None, 0);
    loop {
        let (read, task_memory) = (read.clone(), memory.take());
        let result = if runs_inline {
            replica.blocking_limiter.run(|| read(&replica, task_memory)).await
        } else {
            run_blocking(&replica, move |replica| read(replica, task_memory)).await?
        };
        match result {
            Err(StoreError::MemoryRefused { bytes }) => {
                // The size is an estimate. A margin and doubling keep the number of attempts small.
                reserved_bytes =
                    bytes.saturating_add(bytes / 8).max(usize::saturating_mul(reserved_bytes, 2));
                replica.read_memory.reserve_read(&mut memory, reserved_bytes).await?;
            }
            result => return result.map_err(|error| to_service_error(&error)),
        }
    }
}

pub(crate) async fn run_blocking<T: Send + 'static>(
    replica: &Arc<Replica>,
    read: impl FnOnce(&Replica) -> Result<T, StoreError> + Send + 'static,
) -> Result<Result<T, StoreError>, ServiceError> {
    let task_replica = Arc::clone(replica);
    let result = replica.blocking_limiter.run_scan(move || read(&task_replica)).await;
    result.map_err(|error| ServiceError::Internal { reason: error.to_string() })
}

/// Converts a key's visible values to a listing item. Returns `None` if there are none.
fn to_list_item(mut visible: Vec<Value>, now_for_expiry: ExpiryClockReading, show: Show) -> Option<ListItem> {
    // The *winner* is the value that a plain get returns.
    let (sibling_count, winner) = (visible.len(), to_sibling_data(visible.pop()?, now_for_expiry));
    Some(ListItem::from_winner(&winner, sibling_count, show == Show::Values))
}
