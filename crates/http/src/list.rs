//! A range of keys: listed as a page of JSON or a stream of lines, counted, or deleted.

use std::convert::Infallible;
use std::sync::Arc;

use api::{
    Content, CountView, DeletedView, FolderView, ItemView, KeyRange, LastLine, ListView, Listed, NameView,
    PageView, RangeDeleted, RowView, Show,
};
use axum::RequestExt;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::unfold;
use model::{KEY_BYTES_MAX, Key};
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::accept::{self, varies};
use crate::access::{Access, Permission};
use crate::app::{App, json};
use crate::body::unmeasured;
use crate::layers::Admitted;
use crate::options::CONTEXT;
use crate::problem::{Problem, ProblemKind};
use crate::service::{ListItem, ListPage, ListRequest, ListRow, Service};
use crate::target::{Query, names};
use crate::view::rfc3339;
use crate::{LIST_LIMIT_DEFAULT, LIST_LIMIT_MAX, kv};

const PARAMETERS: [&str; 9] =
    ["prefix", "start", "end", "limit", "reverse", "delimiter", "keys", "values", "count"];

/// What a query asks for.
struct Asked {
    request: ListRequest,
    as_text: bool,
}

/// The keys of a range, in the form asked for; or with `?key=` that one.
pub(crate) async fn list<S: Service>(
    State(app): State<Arc<App<S>>>,
    Admitted { access, .. }: Admitted,
    mut request: Request,
) -> Result<Response, Problem> {
    if names(request.uri().query(), &["key"]) {
        let key = request.extract_parts().await?;
        return kv::get(State(app), key, request).await;
    }
    let (parts, _) = request.into_parts();
    listing(&app, &parts, &access).await.map(varies)
}

async fn listing<S: Service>(app: &App<S>, parts: &Parts, access: &Access) -> Result<Response, Problem> {
    let mut query = Query::parse(parts.uri.query(), &PARAMETERS)?;
    let range = range(&mut query)?;
    access.range(Permission::Read, &range.prefix)?;
    if query.flag("count")? {
        if let Some(other) = query.left() {
            let detail = format!(
                "'count' counts all keys of a range, and '{other}' says how a listing looks. Leave one of them away."
            );
            return Err(Problem::new(ProblemKind::BadParameter, detail));
        }
        return json(&ListView::Count(CountView { count: app.service.count(range).await? }));
    }
    let wants_lines = wants_lines(&parts.headers);
    let limit = limit(query.take("limit"), if wants_lines { u64::MAX } else { LIST_LIMIT_MAX as u64 })?;
    let Asked { mut request, as_text } = asked(range, query)?;
    if wants_lines {
        let lines = Lines { request, as_text, limit: limit.unwrap_or(u64::MAX), access: access.clone() };
        return stream(app, lines, parts).await;
    }
    request.limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(LIST_LIMIT_DEFAULT);
    let folds = !request.delimiter.is_empty();
    let ListPage { rows, next } = app.service.list(request).await?;
    let folder = |row: &ListRow| match row {
        ListRow::Folder(prefix) => Some(prefix.clone()),
        ListRow::Key(..) => None,
    };
    json(&ListView::Page(PageView {
        prefixes: folds.then(|| rows.iter().filter_map(folder).collect()),
        items: rows
            .into_iter()
            .filter(|row| matches!(row, ListRow::Key(..)))
            .map(|row| row_view(row, as_text))
            .collect(),
        next,
    }))
}

/// Takes `prefix`, `start` and `end`.
fn range(query: &mut Query) -> Result<KeyRange, Problem> {
    Ok(KeyRange {
        prefix: within_a_key("prefix", query.take("prefix"))?.unwrap_or_default(),
        start: within_a_key("start", query.take("start"))?,
        end: within_a_key("end", query.take("end"))?,
    })
}

/// Takes all that says how a listing looks, but the limit.
fn asked(range: KeyRange, mut query: Query) -> Result<Asked, Problem> {
    let reverse = query.flag("reverse")?;
    let delimiter = within_a_key("delimiter", query.take("delimiter"))?.unwrap_or_default();
    let keys = query.flag("keys")?;
    let (values, as_text) = match query.take("values").as_deref() {
        None | Some(b"false") => (false, false),
        Some(b"true") => (true, false),
        Some(b"text") => (true, true),
        Some(_) => {
            let detail = "'values' is true (in base64), text (as text, where a value is UTF-8) or false.";
            return Err(Problem::new(ProblemKind::BadParameter, detail));
        }
    };
    let show = match (keys, values) {
        (false, false) => Show::Heads,
        (true, false) => Show::Keys,
        (false, true) => Show::Values,
        (true, true) => {
            let detail = "'keys' asks for keys alone and 'values' for their values, too. Give one of them.";
            return Err(Problem::new(ProblemKind::BadParameter, detail));
        }
    };
    Ok(Asked { request: ListRequest { range, reverse, delimiter, show, limit: 1 }, as_text })
}

pub(crate) fn within_a_key(name: &str, bytes: Option<Vec<u8>>) -> Result<Option<Vec<u8>>, Problem> {
    match bytes {
        Some(bytes) if bytes.len() > KEY_BYTES_MAX => {
            let detail =
                format!("'{name}' has at most {KEY_BYTES_MAX} bytes, as a key has. Use a shorter one.");
            Err(Problem::new(ProblemKind::BadParameter, detail))
        }
        bytes => Ok(bytes),
    }
}

/// A `limit` of 1 to `most`, if there is one.
fn limit(bytes: Option<Vec<u8>>, most: u64) -> Result<Option<u64>, Problem> {
    let Some(bytes) = bytes else { return Ok(None) };
    let digits =
        std::str::from_utf8(&bytes).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()));
    let number = digits.and_then(|text| text.parse().ok()).filter(|limit| (1..=most).contains(limit));
    number.map(Some).ok_or_else(|| {
        let detail = if most == u64::MAX {
            "'limit' is a number from 1 on. Leave it out for no limit.".to_owned()
        } else {
            format!(
                "'limit' is a number from 1 to {most}. Go on from where the answer says 'next', or ask for any number \
                 with Accept: application/x-ndjson."
            )
        };
        Problem::new(ProblemKind::BadLimit, detail)
    })
}

// Deleting the keys of a range.

const DELETE_PARAMETERS: [&str; 6] = ["prefix", "start", "end", "limit", "dry_run", "all"];

/// Whether a query names a range: a part of one, and no key.
pub(crate) fn names_a_range(query: Option<&str>) -> bool {
    !names(query, &["key"]) && names(query, &DELETE_PARAMETERS)
}

/// Deletes keys, or says how many that would be; or with `?key=` deletes that one.
pub(crate) async fn delete<S: Service>(
    State(app): State<Arc<App<S>>>,
    Admitted { access, .. }: Admitted,
    mut request: Request,
) -> Result<Response, Problem> {
    if !names_a_range(request.uri().query()) {
        let key = request.extract_parts().await?;
        return kv::delete(State(app), key, request).await;
    }
    about_one_key(request.headers())?;
    let mut query = Query::parse(request.uri().query(), &DELETE_PARAMETERS)?;
    let range = range(&mut query)?;
    access.range(Permission::Write, &range.prefix)?;
    let limit = limit(query.take("limit"), u64::MAX)?;
    let (dry_run, all) = (query.flag("dry_run")?, query.flag("all")?);
    if range.prefix.is_empty() && !all {
        let detail = "Without a 'prefix' this would delete keys of every kind. Nothing was deleted; give one, or say \
                      all=true.";
        return Err(Problem::new(ProblemKind::BadParameter, detail));
    }
    if dry_run {
        let found = app.service.count(range).await?;
        let keys = limit.map_or(found, |limit| limit.min(found));
        return json(&DeletedView { keys, dry_run, next: None });
    }
    let RangeDeleted { keys, next } = app.service.delete_range(range, limit.unwrap_or(u64::MAX)).await?;
    json(&DeletedView { keys, dry_run, next })
}

/// What is said of one key must not be taken for said of many.
fn about_one_key(sent: &HeaderMap) -> Result<(), Problem> {
    let mut about_one =
        [CONTEXT, header::IF_MATCH, header::IF_NONE_MATCH, header::IF_UNMODIFIED_SINCE].into_iter();
    let Some(name) = about_one.find(|name| sent.contains_key(name)) else { return Ok(()) };
    let detail =
        format!("{name} is about one key, and this deletes many. Nothing was deleted; leave it out.");
    Err(Problem::new(ProblemKind::BadHeader, detail))
}

// A listing of any length, one JSON object a line, in constant memory.
//
// The next page is read while the one before it is on its way. A client that reads slowly holds two pages and nothing
// else: between pages nothing is open in the store. The last line says whether all of it came.

/// Rows that are read at a time.
const ROWS_A_PAGE: usize = 1_024;
/// Pages that wait for the client, beside the one on its way.
const PAGES_WAITING_MAX: usize = 1;

/// What is to be written.
struct Lines {
    pub request: ListRequest,
    /// Whether values are shown as text where they are.
    pub as_text: bool,
    /// How many rows at most.
    pub limit: u64,
    /// Who asked.
    pub access: Access,
}

/// The answer, once its first page is there; without its body where that is not wanted.
async fn stream<S: Service>(app: &App<S>, mut lines: Lines, parts: &Parts) -> Result<Response, Problem> {
    let place = app.place_to_stream()?;
    let first = app.service.list(lines.next_request()).await?;
    let body = match parts.method {
        Method::HEAD => unmeasured(),
        _ => written(Arc::clone(&app.service), lines, first, (place, app.token_ends(parts))),
    };
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(NDJSON));
    Ok(response)
}

/// Goes on until all is written, or until it must end.
fn written<S: Service>(
    service: Arc<S>,
    lines: Lines,
    first: ListPage,
    (place, ends): (OwnedSemaphorePermit, impl Future<Output = ()> + Send + 'static),
) -> Body {
    let (tell, told) = mpsc::channel(PAGES_WAITING_MAX);
    tokio::spawn(async move {
        let _place = place;
        tokio::select! {
            // An error is a client that has gone.
            _ = lines.write(&*service, first, &tell) => {}
            () = ends => {}
        }
    });
    Body::from_stream(unfold(told, async |mut told| {
        told.recv().await.map(|piece: Bytes| (Ok::<_, Infallible>(piece), told))
    }))
}

impl Lines {
    fn next_request(&mut self) -> ListRequest {
        self.request.limit = usize::try_from(self.limit).map_or(ROWS_A_PAGE, |left| left.min(ROWS_A_PAGE));
        self.request.clone()
    }

    async fn write<S: Service>(
        mut self,
        service: &S,
        mut page: ListPage,
        tell: &mpsc::Sender<Bytes>,
    ) -> Result<(), mpsc::error::SendError<Bytes>> {
        let mut count = 0;
        loop {
            let rows = page.rows.len() as u64;
            count += rows;
            self.limit = self.limit.saturating_sub(rows);
            let next = match page.next.take() {
                Some(next) if self.limit > 0 => next,
                next => {
                    let end = LastLine { complete: true, count, next, problem: None };
                    return tell.send(self.text(page, Some(&end))).await;
                }
            };
            self.go_on_from(&next);
            let following = service.list(self.next_request());
            let (following, sent) = tokio::join!(following, async { tell.send(self.text(page, None)).await });
            sent?;
            page = match following {
                Ok(page) => page,
                Err(error) => {
                    let problem = Some(self.access.told(Problem::from(error)).document());
                    let end = LastLine { complete: false, count, next: Some(next), problem };
                    return tell.send(self.text(ListPage::default(), Some(&end))).await;
                }
            };
        }
    }

    fn go_on_from(&mut self, next: &Key) {
        let next = Some(next.as_bytes().to_vec());
        if self.request.reverse {
            self.request.range.end = next;
        } else {
            self.request.range.start = next;
        }
    }

    fn text(&self, page: ListPage, end: Option<&LastLine>) -> Bytes {
        let mut text = Vec::with_capacity(page.rows.len() * 256 + 64);
        for row in page.rows {
            add(&mut text, &row_view(row, self.as_text));
        }
        if let Some(end) = end {
            add(&mut text, end);
        }
        text.into()
    }
}

/// Adds a line.
pub(crate) fn add(text: &mut Vec<u8>, line: &impl Serialize) {
    // Strings and numbers into memory: this cannot fail.
    let written = serde_json::to_writer(&mut *text, line);
    debug_assert!(written.is_ok());
    text.push(b'\n');
}

// The rows of a listing as JSON, and values in JSON.

/// Rows and operations, one JSON object a line.
pub(crate) const NDJSON: &str = "application/x-ndjson";

/// True when a client asks for one object a line.
fn wants_lines(sent: &HeaderMap) -> bool {
    accept::asks_for(sent, NDJSON)
}

/// True when this media type is that of one object a line, whatever its parameters.
pub(crate) fn is_ndjson(media_type: &str) -> bool {
    media_type.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case(NDJSON)
}

/// A value as JSON shows it: as text where that was asked for and it is UTF-8, else as it is.
pub(crate) fn content(value: Option<&Bytes>, as_text: bool) -> Content {
    match value.filter(|_| as_text).and_then(|value| str::from_utf8(value).ok()) {
        Some(text) => Content { value: None, text: Some(text.to_owned()) },
        None => Content { value: value.cloned(), text: None },
    }
}

/// One row of a listing.
fn row_view(row: ListRow, as_text: bool) -> RowView {
    match row {
        ListRow::Folder(prefix) => RowView::Folder(FolderView { prefix }),
        ListRow::Key(key, None) => RowView::Name(NameView { key }),
        ListRow::Key(key, Some(item)) => {
            let Content { value, text } = content(item.value.as_ref(), as_text);
            RowView::Item(ItemView { listed: Listed { value, ..listed(key, item) }, text })
        }
    }
}

/// A key with what there is to know of it.
pub(crate) fn listed(key: Key, item: ListItem) -> Listed {
    let ListItem { size, value, etag, content_type, dot, siblings, expires_ms } = item;
    let (time, expires) = (rfc3339(dot.hlc.millis()), expires_ms.and_then(rfc3339));
    Listed { key, size, etag, content_type, dot: dot.to_string(), time, siblings, expires, value }
}

#[cfg(test)]
pub(crate) mod described {
    use crate::openapi::describe::*;
    use api::{DeletedView, LastLine, ListView, RowView};

    pub(crate) fn operations() -> Vec<At> {
        vec![At("/v1/kv", Get, list()), At("/v1/kv", Delete, delete())]
    }

    fn list() -> Described {
        let about = "Live keys in key order, by bytes. A page of JSON says in `next` where to go on; with `Accept: \
                     application/x-ndjson` any number comes as lines, of which the last says whether all came. With `?key=` this is \
                     a GET of that key.";
        Described::new("list", "List keys", about)
            .tag(tag::MANY)
            .takes(take::range())
            .takes(take::of_a_listing())
            .answers(
                StatusCode::OK,
                "A page, a count, or lines.",
                &[],
                [json::<ListView>(), lines::<RowView, LastLine>()],
            )
            .refuses(&[COMMON, &[BadLimit]])
    }

    fn delete() -> Described {
        let about = "Each key as a DELETE without a context token would. Where `next` is not null there is more to delete: ask again \
                     with it as `start`. With `?key=` this is a DELETE of that key.";
        Described::new("deleteRange", "Delete the keys of a range", about)
            .tag(tag::MANY)
            .takes(take::range())
            .takes(take::of_a_range_delete())
            .shows::<DeletedView>("How many were deleted, or would be.")
            .refuses(&[COMMON, &[BadLimit, BadHeader, KeyMissing, Stopped]])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_text_only_where_that_is_wanted_and_possible() {
        let json = |value: &[u8], as_text| {
            serde_json::to_string(&content(Some(&Bytes::copy_from_slice(value)), as_text)).unwrap()
        };
        assert_eq!(json(b"hi\n", true), r#"{"text":"hi\n"}"#);
        assert_eq!(json(b"hi\n", false), r#"{"value":"aGkK"}"#);
        assert_eq!(json(b"\xff", true), r#"{"value":"/w=="}"#);
    }
}
