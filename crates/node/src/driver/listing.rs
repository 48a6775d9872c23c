//! What clients ask about many keys: listings, counts, and the deletion of a range.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{KeyRange, RangeDeleted, Show};
use gossip::clock::ExpiryTime;
use gossip::coordinator;
use gossip::driver::requests::WriteOp;
use http_api::{ListItem, ListPage, ListRequest, ListRow, ServiceError};
use model::{Entry, Hlc, Key, Preconditions};
use storage::{LIST_BYTES_MAX, ListingPage, ListingQuery, ListingRow};

use super::member::ActiveMember;
use super::service::{NodeService, Taking, apply, failed};

/// Keys counted between two looks at whether anybody still waits.
const KEYS_A_COUNT: usize = 16 * 1024;
/// Keys deleted with one flush.
const KEYS_A_FLUSH: usize = 1_024;
/// After this time a deletion answers with how far it is.
const DELETE_TIME_MAX: Duration = Duration::from_secs(5);
/// Writes between two pauses for other requests.
pub(super) const WRITES_AT_A_TIME: usize = 32;

pub(super) async fn list(service: &NodeService, request: ListRequest) -> Result<ListPage, ServiceError> {
    let ListRequest { range, reverse, delimiter, show, limit } = request;
    let member = service.serving()?;
    let time = member.expiry_time();
    let now = Hlc::new(time.now_ms, u16::MAX);
    let listing =
        ListingQuery { reverse, delimiter, include_entries: show != Show::Keys, now, ..within(range) };
    let shown = move |row| match row {
        ListingRow::CommonPrefix(folder) => Some(ListRow::CommonPrefix(folder)),
        ListingRow::Key(key, None) => Some(ListRow::Key(key, None)),
        ListingRow::Key(key, Some(entry)) => Some(ListRow::Key(key, Some(item(&entry, time, show)?))),
    };
    read(member, listing, limit, move |page| ListPage {
        rows: page.rows.into_iter().filter_map(shown).collect(),
        next: page.next,
    })
    .await
}

pub(super) async fn count(service: &NodeService, range: KeyRange) -> Result<u64, ServiceError> {
    let now = Hlc::new(service.serving()?.expiry_time().now_ms, u16::MAX);
    let mut listing = ListingQuery { now, ..within(range) };
    let mut count = 0;
    loop {
        let counted = |page: ListingPage| (page.rows.len() as u64, page.next);
        let (keys, next) = read(service.serving()?, listing.clone(), KEYS_A_COUNT, counted).await?;
        count += keys;
        let Some(next) = next else { return Ok(count) };
        listing.start = Some(next.as_bytes().to_vec());
    }
}

/// Once a part of it is done a failure is told as where to go on: whoever does meets it.
pub(super) async fn delete_range(
    service: &NodeService,
    range: KeyRange,
    limit: u64,
) -> Result<RangeDeleted, ServiceError> {
    let until = Instant::now() + DELETE_TIME_MAX;
    // What has expired here may be shown elsewhere: it is deleted, too.
    let mut listing = ListingQuery { now: Hlc::ZERO, ..within(range) };
    let (mut deleted, mut left) = (RangeDeleted::default(), limit);
    loop {
        let some = usize::try_from(left).map_or(KEYS_A_FLUSH, |left| left.min(KEYS_A_FLUSH));
        let (gone, passed, next) = match some_deleted(service, &listing, some).await {
            Ok(some) => some,
            Err(error) if deleted.next.is_none() => return Err(error),
            Err(_) => return Ok(deleted),
        };
        deleted.keys += gone;
        left = left.saturating_sub(passed);
        deleted.next = next;
        let Some(next) = &deleted.next else { return Ok(deleted) };
        if left == 0 || Instant::now() >= until {
            return Ok(deleted);
        }
        listing.start = Some(next.as_bytes().to_vec());
    }
}

/// Deletes the first keys of a listing, with one flush: how many had something to show, how many there were, and
/// where the next ones begin.
async fn some_deleted(
    service: &NodeService,
    listing: &ListingQuery,
    keys_max: usize,
) -> Result<(u64, u64, Option<Key>), ServiceError> {
    let taker: Taking = service.taking()?;
    let member = &taker.0;
    let ListingPage { rows, next } = read(Arc::clone(member), listing.clone(), keys_max, |page| page).await?;
    let _under_way = member.writes.enter().ok_or_else(|| service.not_ready())?;
    let (mut next, mut last) = (next, None);
    let (mut gone, mut passed, mut changed) = (0, 0, Vec::new());
    for (row, at) in rows.iter().zip(1..) {
        let ListingRow::Key(key, _) = row else { continue };
        let (was_empty, updated) =
            match apply(&taker, key, None, &Preconditions::default(), &WriteOp::Delete).await {
                Ok(applied) => applied,
                Err(error) if last.is_none() => return Err(error),
                Err(_) => {
                    next = Some(key.clone());
                    break;
                }
            };
        (last, passed) = (last.max(Some(updated.seq)), at);
        if updated.changed {
            changed.push(key);
            gone += u64::from(!was_empty);
        }
        if at % WRITES_AT_A_TIME == 0 {
            tokio::task::yield_now().await;
        }
    }
    if let Some(seq) = last {
        member.durable(seq).await.map_err(|error| member.write_failed(&error))?;
    }
    changed.into_iter().for_each(|key| member.news.tell(key.clone()));
    Ok((gone, passed as u64, next))
}

fn within(range: KeyRange) -> ListingQuery {
    let KeyRange { prefix, start, end } = range;
    ListingQuery { prefix, start, end, ..ListingQuery::default() }
}

/// Reads a page, and makes of it what is wanted, off the runtime's threads.
async fn read<T: Send + 'static>(
    member: Arc<ActiveMember>,
    listing: ListingQuery,
    limit: usize,
    make: impl FnOnce(ListingPage) -> T + Send + 'static,
) -> Result<T, ServiceError> {
    let page = move || member.store.list(&listing, limit, LIST_BYTES_MAX).map(make);
    let page = tokio::task::spawn_blocking(page).await;
    page.map_err(|error| ServiceError::Internal { reason: error.to_string() })?
        .map_err(|error| failed(&error))
}

/// What a listing shows of an entry; none where all of it has expired.
fn item(entry: &Entry, time: ExpiryTime, show: Show) -> Option<ListItem> {
    let shown = coordinator::visible_siblings(entry, time.now_ms);
    let winner = *shown.last()?;
    Some(ListItem {
        size: winner.value().len() as u64,
        value: (show == Show::Values).then(|| winner.value().clone()),
        etag: winner.etag(),
        content_type: winner.content_type().map(str::to_owned),
        dot: winner.dot(),
        siblings: shown.len(),
        expires_ms: time.to_wall_ms(winner.expiry()),
    })
}
