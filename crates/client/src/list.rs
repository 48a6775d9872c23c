//! Many keys at once: listings of every shape, counts, and the deletion of a range.

use std::cmp::Ordering;

use api::{CountView, KeyRange, KeyRepr, Listed, PageView, RangeDeleted, Show};
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use hyper::Method;
use model::Key;
use serde::Deserialize;

use crate::endpoint::url_encode;
use crate::send::Call;
use crate::{Client, Error};

/// How many keys a page of [`Client::keys`] has.
const KEYS_PER_PAGE: usize = 1_000;

/// One page of keys.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Page {
    /// The keys, in ascending byte order.
    pub items: Vec<Listed>,
    /// Where the next page starts; `None` at the end.
    #[serde(default, deserialize_with = "api::text::next::deserialize")]
    pub next: Option<Key>,
}

impl Client {
    /// One page of the keys that begin with `prefix`, from `start` on; `limit` is 1 to 1,000.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn list(&self, prefix: &[u8], start: Option<&[u8]>, limit: usize) -> Result<Page, Error> {
        let mut target = format!("/v1/kv?limit={limit}&prefix={}", url_encode(prefix));
        if let Some(start) = start {
            target = format!("{target}&start={}", url_encode(start));
        }
        self.send(Call::new(Method::GET, target)).await?.json()
    }

    /// All keys that begin with `prefix`, page by page. The listing is not of one instant: a key
    /// written meanwhile may be there or not.
    pub fn keys(&self, prefix: &[u8]) -> impl Stream<Item = Result<Listed, Error>> + Send + use<> {
        let client = self.clone();
        let prefix = prefix.to_vec();
        // The start of the page to fetch; None once the last one was.
        let pages = stream::try_unfold(Some(None::<Key>), move |cursor| {
            let (client, prefix) = (client.clone(), prefix.clone());
            async move {
                let Some(start) = cursor else { return Ok::<_, Error>(None) };
                let page = client.list(&prefix, start.as_ref().map(Key::as_bytes), KEYS_PER_PAGE).await?;
                // A server that does not move on must not keep us for ever.
                let next = page.next.filter(|next| start.as_ref().is_none_or(|start| next > start));
                Ok(Some((page.items, next.map(Some))))
            }
        });
        pages.map_ok(|items| stream::iter(items).map(Ok)).try_flatten()
    }
}

// Any range of keys, in any order and shape.

/// Greatest number of rows on a page.
const PAGE_ROWS_MAX: u64 = 1_000;

/// What to list, and how.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listing {
    /// Which keys.
    pub range: KeyRange,
    /// From the last key to the first.
    pub reverse: bool,
    /// Keys in which these bytes follow behind the prefix are folded into one row, as folders are by "/". Empty: none.
    pub delimiter: Vec<u8>,
    /// What of them.
    pub show: Show,
    /// How many rows at most; `None`: all.
    pub limit: Option<u64>,
}

/// One row of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Row {
    /// A key alone, for [`Show::Keys`].
    Key(Key),
    /// A key and what there is to know of it.
    Item(Listed),
    /// What the keys of a folder begin with, delimiter included.
    Folder(Key),
}

impl Row {
    /// The key, or what the folder's keys begin with.
    pub fn name(&self) -> &Key {
        match self {
            Row::Key(key) | Row::Folder(key) => key,
            Row::Item(listed) => &listed.key,
        }
    }
}

impl Client {
    /// The rows of a listing, fetched page by page, each from the next endpoint where one fails. It is not of one
    /// instant: a key written or deleted meanwhile may be there or not, all others are, once.
    pub fn list_stream(&self, listing: &Listing) -> impl Stream<Item = Result<Row, Error>> + Send + use<> {
        self.list_pages(listing).map_ok(|rows| stream::iter(rows).map(Ok)).try_flatten()
    }

    /// The same rows, a page at a time. No request is under way between two pages, so the caller may take any time for each.
    pub fn list_pages(
        &self,
        listing: &Listing,
    ) -> impl Stream<Item = Result<Vec<Row>, Error>> + Send + use<> {
        let client = self.clone();
        // What is left to fetch; None once the last page was.
        let initial = (listing.limit != Some(0)).then(|| listing.clone());
        stream::try_unfold(initial, move |remaining| {
            let client = client.clone();
            async move {
                let Some(listing) = remaining else { return Ok::<_, Error>(None) };
                let (rows, next) = client.fetch_page(&listing).await?;
                let remaining = next.and_then(|next| listing.advance(rows.len() as u64, &next));
                Ok(Some((rows, remaining)))
            }
        })
    }

    async fn fetch_page(&self, listing: &Listing) -> Result<(Vec<Row>, Option<Key>), Error> {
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
            Show::Heads => "",
            Show::Values => "&values=true",
        };
        let response = self.send(Call::new(Method::GET, target)).await?;
        let (mut rows, next) = match listing.show {
            Show::Keys => page_into_rows(response.json()?, |KeyRepr { key }| Row::Key(key)),
            Show::Heads | Show::Values => page_into_rows(response.json()?, Row::Item),
        };
        rows.sort_by(|a, b| compare_rows(a, b, listing.reverse));
        Ok((rows, next))
    }

    /// How many keys there are in a range.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn count(&self, range: &KeyRange) -> Result<u64, Error> {
        let target = format!("/v1/kv?count=true&{}", range_query(range));
        let CountView { count } = self.send(Call::new(Method::GET, target)).await?.json()?;
        Ok(count)
    }

    /// Deletes keys of a range for some seconds, each as [`Client::delete`] without a context token, and says where to go
    /// on. With an empty prefix `everything` must be true.
    ///
    /// # Errors
    /// Any [`Error`]. [`Error::BadRequest`]: an empty prefix was not meant, and nothing was sent.
    pub async fn delete_range(&self, range: &KeyRange, everything: bool) -> Result<RangeDeleted, Error> {
        let mut target = format!("/v1/kv?{}", range_query(range));
        if range.prefix.is_empty() {
            if !everything {
                let reason = "an empty prefix stands for all keys, and it was not said that all are meant";
                return Err(Error::BadRequest { reason: reason.to_owned() });
            }
            target += "&all=true";
        }
        self.send(Call::new(Method::DELETE, target)).await?.json()
    }

    /// Deletes all keys that begin with `prefix`, which is not empty, and says how many there were.
    ///
    /// # Errors
    /// As [`Client::delete_range`]. Some of the keys may be deleted: the same call goes on.
    pub async fn delete_prefix(&self, prefix: &[u8]) -> Result<u64, Error> {
        let mut range = KeyRange::prefix(prefix);
        let mut deleted_count = 0;
        loop {
            let deleted = self.delete_range(&range, false).await?;
            deleted_count += deleted.keys;
            let Some(next) = deleted.next else { return Ok(deleted_count) };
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

/// The rows of a page, folders behind all else, and where the next page begins.
fn page_into_rows<Item>(page: PageView<Item>, to_row: impl Fn(Item) -> Row) -> (Vec<Row>, Option<Key>) {
    let common_prefixes = page.prefixes.into_iter().flatten().map(Row::Folder);
    (page.items.into_iter().map(to_row).chain(common_prefixes).collect(), page.next)
}

impl Listing {
    /// What is left behind a page of so many rows; none where the limit is reached, or the server does not move on.
    fn advance(mut self, row_count: u64, next: &Key) -> Option<Self> {
        self.limit = self.limit.map(|limit| limit.saturating_sub(row_count));
        let next = next.as_bytes().to_vec();
        let (bound, has_advanced) = if self.reverse {
            let has_advanced = self.range.end.as_ref().is_none_or(|end| next < *end);
            (&mut self.range.end, has_advanced)
        } else {
            let has_advanced = self.range.start.as_ref().is_none_or(|start| next > *start);
            (&mut self.range.start, has_advanced)
        };
        *bound = Some(next);
        (has_advanced && self.limit != Some(0)).then_some(self)
    }
}

fn compare_rows(a: &Row, b: &Row, reverse: bool) -> Ordering {
    let order = a.name().cmp(b.name());
    if reverse { order.reverse() } else { order }
}
