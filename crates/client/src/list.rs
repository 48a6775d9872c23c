//! Listing, counting and deleting ranges of keys.

use std::cmp::Ordering;

use api::history::{RangeDeleteOutcome, UndoMode};
use api::{CountView, KeyRange, KeyRepr, Listed, PageView, Show};
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use hyper::Method;
use model::Key;
use serde::Deserialize;

use crate::client::Client;
use crate::endpoint::url_encode;
use crate::error::Error;
use crate::kv::BatchOptions;
use crate::send::PreparedRequest;

/// The page size that [`Client::keys`] requests.
const KEY_STREAM_PAGE_SIZE: usize = 1_000;

/// One page of keys.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Page {
    /// The keys, in ascending byte order.
    pub items: Vec<Listed>,
    /// The start of the next page, or `None` on the last page.
    #[serde(default, deserialize_with = "api::text::next::deserialize")]
    pub next: Option<Key>,
}

impl Client {
    /// Returns one page of the keys that have the given prefix, starting at `start`. `limit` must be from 1
    /// to 1,000.
    pub async fn list(&self, prefix: &[u8], start: Option<&[u8]>, limit: usize) -> Result<Page, Error> {
        let mut target = format!("/v1/kv?limit={limit}&prefix={}", url_encode(prefix));
        if let Some(start) = start {
            target = format!("{target}&start={}", url_encode(start));
        }
        self.send(PreparedRequest::new(Method::GET, target)).await?.json()
    }

    /// Returns a stream of all keys that have the given prefix, fetched page by page. The listing is not a
    /// snapshot, so it may or may not include keys that are written concurrently.
    pub fn keys(&self, prefix: &[u8]) -> impl Stream<Item = Result<Listed, Error>> + Send + use<> {
        let client = self.clone();
        let prefix = prefix.to_vec();
        // The state is `Some(None)` before the first page, `Some(Some(start))` before each later page, and
        // `None` after the last page.
        let pages = stream::try_unfold(Some(None::<Key>), move |cursor| {
            let (client, prefix) = (client.clone(), prefix.clone());
            async move {
                let Some(start) = cursor else { return Ok::<_, Error>(None) };
                let page =
                    client.list(&prefix, start.as_ref().map(Key::as_bytes), KEY_STREAM_PAGE_SIZE).await?;
                // The stream ends if the cursor does not advance, so that a faulty server cannot cause an
                // infinite loop.
                let next = page.next.filter(|next| start.as_ref().is_none_or(|start| next > start));
                Ok(Some((page.items, next.map(Some))))
            }
        });
        pages.map_ok(|items| stream::iter(items).map(Ok)).try_flatten()
    }
}

/// The maximum number of rows in a page.
const PAGE_ROWS_MAX: u64 = 1_000;

/// The parameters of a listing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listing {
    /// The range of keys to list.
    pub range: KeyRange,
    /// Whether to list the keys in descending order.
    pub reverse: bool,
    /// If not empty, groups keys like a directory listing. With the delimiter `/`, the keys `a/b` and `a/c`
    /// become the single `Row::Folder` `a/`. Only the part of a key after the range's prefix is searched for
    /// the delimiter.
    pub delimiter: Vec<u8>,
    /// The level of detail to return for each key.
    pub show: Show,
    /// The maximum number of rows, or `None` for no limit.
    pub limit: Option<u64>,
}

/// One page of a [`Listing`]. Its times are in RFC 3339 format, by the clock of the node that has served it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListingPage {
    /// The rows, in the order of the listing.
    pub rows: Vec<Row>,
    /// The rest of the listing, or `None` on the last page.
    pub remaining: Option<Listing>,
    /// The page reflects every write that a majority had at this time. It is `None` if the node states no such time.
    pub complete_until: Option<String>,
    /// The time of the request, or `None` if the node is older than 0.15.0.
    pub served_at: Option<String>,
}

/// Options for a range delete.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RangeDeleteOptions {
    /// Whether the prefix may be empty.
    pub everything: bool,
    /// Whether to only count the keys, and those that could not be saved.
    pub dry_run: bool,
    /// Whether the node saves the deleted values for [`Client::undo`].
    pub undo: UndoMode,
    /// The members that must store the deletes.
    pub quorum: BatchOptions,
}

/// One row of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Row {
    /// A key without metadata, as requested by [`Show::Keys`].
    Key(Key),
    /// A key with its metadata, and with its value if requested.
    Item(Listed),
    /// The common prefix of a group of keys, including the delimiter.
    Folder(Key),
}

impl Row {
    /// Returns the row's key, or the common prefix if the row is a folder.
    pub fn name(&self) -> &Key {
        match self {
            Row::Key(key) | Row::Folder(key) => key,
            Row::Item(listed) => &listed.key,
        }
    }
}

impl Client {
    /// Returns a stream of the rows of a listing. The rows are fetched page by page, and each page can fail
    /// over to another endpoint.
    ///
    /// The listing is not a snapshot. It may or may not include a key that is written or deleted
    /// concurrently, but it includes every other key exactly once.
    pub fn list_stream(&self, listing: &Listing) -> impl Stream<Item = Result<Row, Error>> + Send + use<> {
        self.list_pages(listing).map_ok(|rows| stream::iter(rows).map(Ok)).try_flatten()
    }

    /// Like `list_stream`, but yields whole pages. No request is in flight between pages, so the caller may
    /// take any amount of time to process each page.
    pub fn list_pages(
        &self,
        listing: &Listing,
    ) -> impl Stream<Item = Result<Vec<Row>, Error>> + Send + use<> {
        let client = self.clone();
        // The state is the remainder of the listing, or `None` after the last page.
        let initial = (listing.limit != Some(0)).then(|| listing.clone());
        stream::try_unfold(initial, move |remaining| {
            let client = client.clone();
            async move {
                let Some(listing) = remaining else { return Ok::<_, Error>(None) };
                let ListingPage { rows, remaining, .. } = client.list_page(&listing).await?;
                Ok(Some((rows, remaining)))
            }
        })
    }

    /// Returns the first page of a listing, and how current it is. A page has room for at least one row.
    pub async fn list_page(&self, listing: &Listing) -> Result<ListingPage, Error> {
        let limit = listing.limit.map_or(PAGE_ROWS_MAX, |limit| limit.clamp(1, PAGE_ROWS_MAX));
        let mut target = format!("/v1/kv?limit={limit}&{}", range_query(&listing.range));
        if listing.reverse {
            target += "&reverse=true";
        }
        if !listing.delimiter.is_empty() {
            target = format!("{target}&delimiter={}", url_encode(&listing.delimiter));
        }
        target += match listing.show {
            Show::Keys => "&keys=true",
            // `Heads` means metadata without values, which is the server's default.
            Show::Heads => "",
            Show::Values => "&values=true",
        };
        let response = self.send(PreparedRequest::new(Method::GET, target)).await?;
        let (mut rows, next) = match listing.show {
            Show::Keys => page_into_rows(response.json()?, |KeyRepr { key }| Row::Key(key)),
            Show::Heads | Show::Values => page_into_rows(response.json()?, Row::Item),
        };
        // The response lists keys and folders separately, so sort them into one sequence.
        rows.sort_by(|a, b| compare_rows(a, b, listing.reverse));
        let header = |name: &str| Some(response.headers.get(name)?.to_str().ok()?.to_owned());
        Ok(ListingPage {
            remaining: next.and_then(|next| listing.clone().advance(rows.len() as u64, &next)),
            rows,
            complete_until: header("mangrove-as-of"),
            served_at: header("mangrove-time"),
        })
    }

    /// Returns the number of keys in a range.
    pub async fn count(&self, range: &KeyRange) -> Result<u64, Error> {
        let target = format!("/v1/kv?count=true&{}", range_query(range));
        let CountView { count } = self.send(PreparedRequest::new(Method::GET, target)).await?.json()?;
        Ok(count)
    }

    /// Deletes the keys in a range, as if by calling [`Client::delete`] on each without a context token. One
    /// request runs for only a few seconds. If keys remain, continue from the key in the result's `next`.
    ///
    /// # Errors
    /// Returns [`Error::BadRequest`] without sending anything if the prefix is empty and `options.everything`
    /// is `false`. This guards against deleting all keys by accident.
    pub async fn delete_range(
        &self,
        range: &KeyRange,
        options: &RangeDeleteOptions,
    ) -> Result<RangeDeleteOutcome, Error> {
        let mut target = format!("/v1/kv?{}", range_query(range));
        if range.prefix.is_empty() {
            if !options.everything {
                let reason = "an empty prefix matches all keys, which must be requested explicitly";
                return Err(Error::BadRequest { reason: reason.to_owned() });
            }
            target += "&all=true";
        }
        if options.dry_run {
            target += "&dry_run=true";
        }
        let undo = match &options.undo {
            UndoMode::Off => "&undo=false".to_owned(),
            _ if options.dry_run => "&undo=true".to_owned(),
            UndoMode::On => String::new(),
            UndoMode::Continue(id) => format!("&undo={}", url_encode(id.as_bytes())),
        };
        let request = PreparedRequest::new(Method::DELETE, format!("{target}{undo}"));
        self.send(options.quorum.apply_to(request)?).await?.json()
    }

    /// Deletes all keys that have the given non-empty prefix, and returns how many were deleted.
    ///
    /// # Errors
    /// See [`Client::delete_range`]. After an error some keys may already be deleted; call this again to
    /// delete the rest.
    pub async fn delete_prefix(&self, prefix: &[u8]) -> Result<u64, Error> {
        let mut range = KeyRange::prefix(prefix);
        let (mut deleted_count, mut options) = (0, RangeDeleteOptions::default());
        loop {
            let result = self.delete_range(&range, &options).await?;
            options.undo = result.undo.and_then(|offer| offer.id).map_or(options.undo, UndoMode::Continue);
            deleted_count += result.keys;
            let Some(next) = result.next else { return Ok(deleted_count) };
            range.start = Some(next.as_bytes().to_vec());
        }
    }
}

fn range_query(range: &KeyRange) -> String {
    let mut query = format!("prefix={}", url_encode(&range.prefix));
    for (name, bytes) in [("start", &range.start), ("end", &range.end)] {
        if let Some(bytes) = bytes {
            query = format!("{query}&{name}={}", url_encode(bytes));
        }
    }
    query
}

/// Returns the rows of a page, with the folders last, and the cursor for the next page.
fn page_into_rows<Item>(page: PageView<Item>, to_row: impl Fn(Item) -> Row) -> (Vec<Row>, Option<Key>) {
    let common_prefixes = page.prefixes.into_iter().flatten().map(Row::Folder);
    (page.items.into_iter().map(to_row).chain(common_prefixes).collect(), page.next)
}

impl Listing {
    /// Returns the remainder of the listing after a page of `row_count` rows. Returns `None` if the limit is
    /// reached or the server's cursor, `next`, did not advance.
    fn advance(mut self, row_count: u64, next: &Key) -> Option<Self> {
        self.limit = self.limit.map(|limit| limit.saturating_sub(row_count));
        let next = next.as_bytes().to_vec();
        let (resume_bound, has_advanced) = if self.reverse {
            let has_advanced = self.range.end.as_ref().is_none_or(|end| next < *end);
            (&mut self.range.end, has_advanced)
        } else {
            let has_advanced = self.range.start.as_ref().is_none_or(|start| next > *start);
            (&mut self.range.start, has_advanced)
        };
        *resume_bound = Some(next);
        (has_advanced && self.limit != Some(0)).then_some(self)
    }
}

fn compare_rows(a: &Row, b: &Row, reverse: bool) -> Ordering {
    let order = a.name().cmp(b.name());
    if reverse { order.reverse() } else { order }
}
