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

use crate::accept::{self, with_vary_accept};
use crate::access::{Access, Permission};
use crate::app::{App, json_response};
use crate::body::empty_body_without_length;
use crate::middleware::AdmittedRequest;
use crate::options::CONTEXT;
use crate::problem::{Problem, ProblemKind};
use crate::service::{ListItem, ListPage, ListRequest, ListRow, Service};
use crate::target::{Query, has_any_param};
use crate::view::rfc3339;
use crate::{LIST_LIMIT_DEFAULT, LIST_LIMIT_MAX, kv};

const LIST_PARAMETERS: [&str; 9] =
    ["prefix", "start", "end", "limit", "reverse", "delimiter", "keys", "values", "count"];

/// What a query asks for.
struct ListOptions {
    request: ListRequest,
    as_text: bool,
}

/// The keys of a range, in the form asked for; or with `?key=` that one.
pub(crate) async fn list<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    mut request: Request,
) -> Result<Response, Problem> {
    if has_any_param(request.uri().query(), &["key"]) {
        let key = request.extract_parts().await?;
        return kv::get(State(app), key, request).await;
    }
    let (parts, _) = request.into_parts();
    list_range(&app, &parts, &access).await.map(with_vary_accept)
}

async fn list_range<S: Service>(app: &App<S>, parts: &Parts, access: &Access) -> Result<Response, Problem> {
    let mut query = Query::parse(parts.uri.query(), &LIST_PARAMETERS)?;
    let range = parse_range(&mut query)?;
    access.check_prefix(Permission::Read, &range.prefix)?;
    if query.take_bool("count")? {
        if let Some(other) = query.first_remaining() {
            let detail = format!(
                "'count' counts all keys of a range, and '{other}' says how a listing looks. Leave one of them away."
            );
            return Err(Problem::new(ProblemKind::BadParameter, detail));
        }
        return json_response(&ListView::Count(CountView { count: app.service.count(range).await? }));
    }
    let use_ndjson = accepts_ndjson(&parts.headers);
    let limit = parse_limit(query.take("limit"), if use_ndjson { u64::MAX } else { LIST_LIMIT_MAX as u64 })?;
    let ListOptions { mut request, as_text } = parse_list_options(range, query)?;
    if use_ndjson {
        let listing = StreamedListing {
            request,
            as_text,
            remaining: limit.unwrap_or(u64::MAX),
            access: access.clone(),
        };
        return stream_response(app, listing, parts).await;
    }
    request.limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(LIST_LIMIT_DEFAULT);
    let has_delimiter = !request.delimiter.is_empty();
    let ListPage { rows, next } = app.service.list(request).await?;
    let common_prefix = |row: &ListRow| match row {
        ListRow::CommonPrefix(prefix) => Some(prefix.clone()),
        ListRow::Key(..) => None,
    };
    json_response(&ListView::Page(PageView {
        prefixes: has_delimiter.then(|| rows.iter().filter_map(common_prefix).collect()),
        items: rows
            .into_iter()
            .filter(|row| matches!(row, ListRow::Key(..)))
            .map(|row| to_row_view(row, as_text))
            .collect(),
        next,
    }))
}

/// Takes `prefix`, `start` and `end`.
fn parse_range(query: &mut Query) -> Result<KeyRange, Problem> {
    Ok(KeyRange {
        prefix: check_key_length("prefix", query.take("prefix"))?.unwrap_or_default(),
        start: check_key_length("start", query.take("start"))?,
        end: check_key_length("end", query.take("end"))?,
    })
}

/// Takes all that says how a listing looks, but the limit.
fn parse_list_options(range: KeyRange, mut query: Query) -> Result<ListOptions, Problem> {
    let reverse = query.take_bool("reverse")?;
    let delimiter = check_key_length("delimiter", query.take("delimiter"))?.unwrap_or_default();
    let keys_only = query.take_bool("keys")?;
    let (values, as_text) = match query.take("values").as_deref() {
        None | Some(b"false") => (false, false),
        Some(b"true") => (true, false),
        Some(b"text") => (true, true),
        Some(_) => {
            let detail = "'values' is true (in base64), text (as text, where a value is UTF-8) or false.";
            return Err(Problem::new(ProblemKind::BadParameter, detail));
        }
    };
    let show = match (keys_only, values) {
        (false, false) => Show::Heads,
        (true, false) => Show::Keys,
        (false, true) => Show::Values,
        (true, true) => {
            let detail = "'keys' asks for keys alone and 'values' for their values, too. Give one of them.";
            return Err(Problem::new(ProblemKind::BadParameter, detail));
        }
    };
    Ok(ListOptions { request: ListRequest { range, reverse, delimiter, show, limit: 1 }, as_text })
}

pub(crate) fn check_key_length(name: &str, bytes: Option<Vec<u8>>) -> Result<Option<Vec<u8>>, Problem> {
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
fn parse_limit(bytes: Option<Vec<u8>>, max: u64) -> Result<Option<u64>, Problem> {
    let Some(bytes) = bytes else { return Ok(None) };
    let digits =
        std::str::from_utf8(&bytes).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()));
    let number = digits.and_then(|text| text.parse().ok()).filter(|limit| (1..=max).contains(limit));
    number.map(Some).ok_or_else(|| {
        let detail = if max == u64::MAX {
            "'limit' is a number from 1 on. Leave it out for no limit.".to_owned()
        } else {
            format!(
                "'limit' is a number from 1 to {max}. Go on from where the answer says 'next', or ask for any number \
                 with Accept: application/x-ndjson."
            )
        };
        Problem::new(ProblemKind::BadLimit, detail)
    })
}

// Deleting the keys of a range.

const DELETE_PARAMETERS: [&str; 6] = ["prefix", "start", "end", "limit", "dry_run", "all"];

/// Whether a query names a range: a part of one, and no key.
pub(crate) fn is_range_query(query: Option<&str>) -> bool {
    !has_any_param(query, &["key"]) && has_any_param(query, &DELETE_PARAMETERS)
}

/// Deletes keys, or says how many that would be; or with `?key=` deletes that one.
pub(crate) async fn delete<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    mut request: Request,
) -> Result<Response, Problem> {
    if !is_range_query(request.uri().query()) {
        let key = request.extract_parts().await?;
        return kv::delete(State(app), key, request).await;
    }
    reject_single_key_headers(request.headers())?;
    let mut query = Query::parse(request.uri().query(), &DELETE_PARAMETERS)?;
    let range = parse_range(&mut query)?;
    access.check_prefix(Permission::Write, &range.prefix)?;
    let limit = parse_limit(query.take("limit"), u64::MAX)?;
    let (dry_run, all) = (query.take_bool("dry_run")?, query.take_bool("all")?);
    if range.prefix.is_empty() && !all {
        let detail = "Without a 'prefix' this would delete keys of every kind. Nothing was deleted; give one, or say \
                      all=true.";
        return Err(Problem::new(ProblemKind::BadParameter, detail));
    }
    if dry_run {
        let matching = app.service.count(range).await?;
        let keys = limit.map_or(matching, |limit| limit.min(matching));
        return json_response(&DeletedView { keys, dry_run, next: None });
    }
    let RangeDeleted { keys, next } = app.service.delete_range(range, limit.unwrap_or(u64::MAX)).await?;
    json_response(&DeletedView { keys, dry_run, next })
}

/// What is said of one key must not be taken for said of many.
fn reject_single_key_headers(headers: &HeaderMap) -> Result<(), Problem> {
    let mut single_key_headers =
        [CONTEXT, header::IF_MATCH, header::IF_NONE_MATCH, header::IF_UNMODIFIED_SINCE].into_iter();
    let Some(name) = single_key_headers.find(|name| headers.contains_key(name)) else { return Ok(()) };
    let detail =
        format!("{name} is about one key, and this deletes many. Nothing was deleted; leave it out.");
    Err(Problem::new(ProblemKind::BadHeader, detail))
}

// A listing of any length, one JSON object a line, in constant memory.
//
// The next page is read while the one before it is on its way. A client that reads slowly holds two pages and nothing
// else: between pages nothing is open in the store. The last line says whether all of it came.

/// Rows that are read at a time.
const ROWS_PER_PAGE: usize = 1_024;
/// Pages that wait for the client, beside the one on its way.
const QUEUED_PAGES_MAX: usize = 1;

/// What is to be written.
struct StreamedListing {
    pub request: ListRequest,
    /// Whether values are shown as text where they are.
    pub as_text: bool,
    /// How many rows at most.
    pub remaining: u64,
    /// Who asked.
    pub access: Access,
}

/// The answer, once its first page is there; without its body where that is not wanted.
async fn stream_response<S: Service>(
    app: &App<S>,
    mut listing: StreamedListing,
    parts: &Parts,
) -> Result<Response, Problem> {
    let permit = app.try_acquire_stream_permit()?;
    let first_page = app.service.list(listing.next_request()).await?;
    let body = match parts.method {
        Method::HEAD => empty_body_without_length(),
        _ => spawn_stream_body(
            Arc::clone(&app.service),
            listing,
            first_page,
            (permit, app.wait_for_revocation(parts)),
        ),
    };
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(NDJSON));
    Ok(response)
}

/// Goes on until all is written, or until it must end.
fn spawn_stream_body<S: Service>(
    service: Arc<S>,
    listing: StreamedListing,
    first_page: ListPage,
    (permit, revoked): (OwnedSemaphorePermit, impl Future<Output = ()> + Send + 'static),
) -> Body {
    let (sender, receiver) = mpsc::channel(QUEUED_PAGES_MAX);
    tokio::spawn(async move {
        let _permit = permit;
        tokio::select! {
            // An error is a client that has gone.
            _ = listing.send_pages(&*service, first_page, &sender) => {}
            () = revoked => {}
        }
    });
    Body::from_stream(unfold(receiver, async |mut receiver| {
        receiver.recv().await.map(|chunk: Bytes| (Ok::<_, Infallible>(chunk), receiver))
    }))
}

impl StreamedListing {
    fn next_request(&mut self) -> ListRequest {
        self.request.limit =
            usize::try_from(self.remaining).map_or(ROWS_PER_PAGE, |remaining| remaining.min(ROWS_PER_PAGE));
        self.request.clone()
    }

    async fn send_pages<S: Service>(
        mut self,
        service: &S,
        mut page: ListPage,
        sender: &mpsc::Sender<Bytes>,
    ) -> Result<(), mpsc::error::SendError<Bytes>> {
        let mut count = 0;
        loop {
            let row_count = page.rows.len() as u64;
            count += row_count;
            self.remaining = self.remaining.saturating_sub(row_count);
            let next = match page.next.take() {
                Some(next) if self.remaining > 0 => next,
                next => {
                    let last_line = LastLine { complete: true, count, next, problem: None };
                    return sender.send(self.encode_page(page, Some(&last_line))).await;
                }
            };
            self.advance_to(&next);
            let next_page = service.list(self.next_request());
            let (next_page, send_result) =
                tokio::join!(next_page, async { sender.send(self.encode_page(page, None)).await });
            send_result?;
            page = match next_page {
                Ok(page) => page,
                Err(error) => {
                    let problem = Some(self.access.redact_problem(Problem::from(error)).to_document());
                    let last_line = LastLine { complete: false, count, next: Some(next), problem };
                    return sender.send(self.encode_page(ListPage::default(), Some(&last_line))).await;
                }
            };
        }
    }

    fn advance_to(&mut self, next: &Key) {
        let next = Some(next.as_bytes().to_vec());
        if self.request.reverse {
            self.request.range.end = next;
        } else {
            self.request.range.start = next;
        }
    }

    fn encode_page(&self, page: ListPage, last_line: Option<&LastLine>) -> Bytes {
        let mut buffer = Vec::with_capacity(page.rows.len() * 256 + 64);
        for row in page.rows {
            append_json_line(&mut buffer, &to_row_view(row, self.as_text));
        }
        if let Some(last_line) = last_line {
            append_json_line(&mut buffer, last_line);
        }
        buffer.into()
    }
}

/// Adds a line.
pub(crate) fn append_json_line(buffer: &mut Vec<u8>, line: &impl Serialize) {
    // Strings and numbers into memory: this cannot fail.
    let result = serde_json::to_writer(&mut *buffer, line);
    debug_assert!(result.is_ok());
    buffer.push(b'\n');
}

// The rows of a listing as JSON, and values in JSON.

/// Rows and operations, one JSON object a line.
pub(crate) const NDJSON: &str = "application/x-ndjson";

/// True when a client asks for one object a line.
fn accepts_ndjson(headers: &HeaderMap) -> bool {
    accept::accepts_explicitly(headers, NDJSON)
}

/// True when this media type is that of one object a line, whatever its parameters.
pub(crate) fn is_ndjson(media_type: &str) -> bool {
    media_type.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case(NDJSON)
}

/// A value as JSON shows it: as text where that was asked for and it is UTF-8, else as it is.
pub(crate) fn to_content(value: Option<&Bytes>, as_text: bool) -> Content {
    match value.filter(|_| as_text).and_then(|value| str::from_utf8(value).ok()) {
        Some(text) => Content { value: None, text: Some(text.to_owned()) },
        None => Content { value: value.cloned(), text: None },
    }
}

/// One row of a listing.
fn to_row_view(row: ListRow, as_text: bool) -> RowView {
    match row {
        ListRow::CommonPrefix(prefix) => RowView::Folder(FolderView { prefix }),
        ListRow::Key(key, None) => RowView::Name(NameView { key }),
        ListRow::Key(key, Some(item)) => {
            let Content { value, text } = to_content(item.value.as_ref(), as_text);
            RowView::Item(ItemView { listed: Listed { value, ..to_listed(key, item) }, text })
        }
    }
}

/// A key with what there is to know of it.
pub(crate) fn to_listed(key: Key, item: ListItem) -> Listed {
    let ListItem { size, value, etag, content_type, dot, siblings, expires_ms } = item;
    let (time, expires) = (rfc3339(dot.hlc.millis()), expires_ms.and_then(rfc3339));
    Listed { key, size, etag, content_type, dot: dot.to_string(), time, siblings, expires, value }
}

#[cfg(test)]
pub(crate) mod spec {
    use crate::openapi::builder::*;
    use api::{DeletedView, LastLine, ListView, RowView};

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![Endpoint("/v1/kv", Get, list()), Endpoint("/v1/kv", Delete, delete())]
    }

    fn list() -> OperationSpec {
        let description = "Live keys in key order, by bytes. A page of JSON says in `next` where to go on; with `Accept: \
                     application/x-ndjson` any number comes as lines, of which the last says whether all came. With `?key=` this is \
                     a GET of that key.";
        OperationSpec::new("list", "List keys", description)
            .tag(tag::BULK)
            .parameters(take::range())
            .parameters(take::list_params())
            .response(
                StatusCode::OK,
                "A page, a count, or lines.",
                &[],
                [json::<ListView>(), ndjson::<RowView, LastLine>()],
            )
            .problems(&[COMMON_PROBLEMS, &[BadLimit]])
    }

    fn delete() -> OperationSpec {
        let description = "Each key as a DELETE without a context token would. Where `next` is not null there is more to delete: ask again \
                     with it as `start`. With `?key=` this is a DELETE of that key.";
        OperationSpec::new("deleteRange", "Delete the keys of a range", description)
            .tag(tag::BULK)
            .parameters(take::range())
            .parameters(take::range_delete_params())
            .json_response::<DeletedView>("How many were deleted, or would be.")
            .problems(&[COMMON_PROBLEMS, &[BadLimit, BadHeader, KeyMissing, Stopped]])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_text_only_if_requested_and_valid_utf8() {
        let json = |value: &[u8], as_text| {
            serde_json::to_string(&to_content(Some(&Bytes::copy_from_slice(value)), as_text)).unwrap()
        };
        assert_eq!(json(b"hi\n", true), r#"{"text":"hi\n"}"#);
        assert_eq!(json(b"hi\n", false), r#"{"value":"aGkK"}"#);
        assert_eq!(json(b"\xff", true), r#"{"value":"/w=="}"#);
    }
}
