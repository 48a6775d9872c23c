//! Handlers that list, count or delete a range of keys. A listing is either a JSON page or an NDJSON stream.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use api::history::{RangeDeleteOutcome, UndoMode};
use api::{CountView, DeletedView, KeyRange, LastLine, ListView, Show};
use axum::RequestExt;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::unfold;
use listener::{BudgetExhausted, BudgetReservation, MemoryBudget, Requester};
use model::Key;
use service::{
    Access, ListPage, ListRequest, Permission, RangeDeleteRequest, Service, ServiceError, ServiceHandle,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::handlers::forward::Forwarding;
use crate::handlers::kv;
use crate::headers::{CONTEXT, IMPORT, TIME, timestamp_header};
use crate::problem::{Problem, ProblemKind, redact_problem};
use crate::request::accept::{self, with_vary_accept};
use crate::request::extensions::{AdmittedRequest, ClientInfo};
use crate::request::options::{LIST_LIMIT_DEFAULT, LIST_LIMIT_MAX, parse_values, parse_write_options};
use crate::request::target::{Query, check_key_length, has_any_param};
use crate::response::budget::{BUDGETED_RESPONSE_BYTES_MIN, budgeted_chunk};
use crate::response::rows::{NDJSON, append_json_line, encode_page, row_line_encoder};
use crate::response::{empty_body_without_length, encoded_json_response, json_response};
use crate::state::app::{App, StreamPermit};

const LIST_PARAMETERS: [&str; 9] =
    ["prefix", "start", "end", "limit", "reverse", "delimiter", "keys", "values", "count"];

/// The parsed query of a listing.
struct ListOptions {
    request: ListRequest,
    /// Whether to return values as text if they are valid UTF-8.
    as_text: bool,
}

/// Lists or counts a range of keys. With `?key=`, reads that single key instead.
pub(crate) async fn list<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    mut request: Request,
) -> Result<Response, Problem> {
    if has_any_param(request.uri().query(), &["key"]) {
        let key_request = request.extract_parts().await?;
        return kv::get(State(app), key_request, request).await;
    }
    let (parts, _) = request.into_parts();
    let mut query = Query::parse(parts.uri.query(), &LIST_PARAMETERS)?;
    let range = parse_range(&mut query)?;
    let now_ms = UNIX_EPOCH.elapsed().ok().and_then(|elapsed| elapsed.as_millis().try_into().ok());
    let as_of = app.as_of().for_prefix(&app, &range.prefix);
    let mut response = with_vary_accept(list_range(&app, &parts, &access, range, query).await?);
    response.headers_mut().extend(timestamp_header(now_ms).map(|time| (TIME, time)));
    Ok(as_of.add_to(response))
}

async fn list_range<S: Service>(
    app: &App<S>,
    parts: &Parts,
    access: &Access,
    range: KeyRange,
    mut query: Query,
) -> Result<Response, Problem> {
    access.check_prefix(Permission::Read, &range.prefix)?;
    if query.take_bool("count")? {
        if let Some(other) = query.first_unused_name() {
            let detail = format!(
                "'count' counts all keys in a range, so it cannot be combined with the listing option \
                 '{other}'. Omit one of them."
            );
            return Err(Problem::new(ProblemKind::BadParameter, detail));
        }
        let count = app.service.count(access, vec![range]).await?;
        return json_response(&ListView::Count(CountView { count }));
    }
    let use_ndjson = accepts_ndjson(&parts.headers);
    let limit = parse_limit(query.take("limit"), if use_ndjson { u64::MAX } else { LIST_LIMIT_MAX as u64 })?;
    let ListOptions { mut request, as_text } = parse_list_options(range, query)?;
    let is_import = parts.headers.contains_key(IMPORT);
    if use_ndjson {
        let listing = StreamedListing {
            request,
            is_import,
            as_text,
            remaining: limit.unwrap_or(u64::MAX),
            access: access.clone(),
            sent_rows: 0,
            budget: app.options.limits.response_memory.clone(),
            requester: ClientInfo::requester(parts),
        };
        return stream_response(app, listing, parts).await;
    }
    request.limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(LIST_LIMIT_DEFAULT);
    let has_delimiter = !request.delimiter.is_empty();
    let page = list_page(&app.service, access, request, is_import).await?;
    Ok(encoded_json_response(encode_page(&page, has_delimiter, as_text)))
}

/// Consumes the `prefix`, `start` and `end` parameters.
fn parse_range(query: &mut Query) -> Result<KeyRange, Problem> {
    Ok(KeyRange {
        prefix: check_key_length("prefix", query.take("prefix"))?.unwrap_or_default(),
        start: check_key_length("start", query.take("start"))?,
        end: check_key_length("end", query.take("end"))?,
    })
}

/// Parses the remaining listing parameters. The returned `limit` is a placeholder that the caller overwrites.
fn parse_list_options(range: KeyRange, mut query: Query) -> Result<ListOptions, Problem> {
    let reverse = query.take_bool("reverse")?;
    let delimiter = check_key_length("delimiter", query.take("delimiter"))?.unwrap_or_default();
    let keys_only = query.take_bool("keys")?;
    let (with_values, as_text) = parse_values(&mut query)?;
    let show = match (keys_only, with_values) {
        // The default, `Heads`, returns each key with its metadata but without its value.
        (false, false) => Show::Heads,
        (true, false) => Show::Keys,
        (false, true) => Show::Values,
        (true, true) => {
            let detail =
                "'keys' omits the values, so it cannot be combined with 'values'. Send only one of them.";
            return Err(Problem::new(ProblemKind::BadParameter, detail));
        }
    };
    Ok(ListOptions { request: ListRequest { range, reverse, delimiter, show, limit: 1 }, as_text })
}

/// Parses an optional `limit` between 1 and `max`.
fn parse_limit(bytes: Option<Vec<u8>>, max: u64) -> Result<Option<u64>, Problem> {
    let Some(bytes) = bytes else { return Ok(None) };
    let digits =
        std::str::from_utf8(&bytes).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()));
    let valid_limit = digits.and_then(|text| text.parse().ok()).filter(|limit| (1..=max).contains(limit));
    valid_limit.map(Some).ok_or_else(|| {
        let detail = if max == u64::MAX {
            "'limit' must be a positive integer. Omit it for no limit.".to_owned()
        } else {
            format!(
                "'limit' must be a number from 1 to {max}. Continue from 'next' in the response, or stream \
                 any number of keys with Accept: application/x-ndjson."
            )
        };
        Problem::new(ProblemKind::BadLimit, detail)
    })
}

const DELETE_PARAMETERS: [&str; 6] = ["prefix", "start", "end", "limit", "dry_run", "all"];

/// Returns whether the query of a DELETE selects a range, meaning that it has a range parameter and no `key`.
pub(crate) fn is_range_delete(query: Option<&str>) -> bool {
    !has_any_param(query, &["key"]) && has_any_param(query, &DELETE_PARAMETERS)
}

/// Deletes a range of keys, or only counts them in a dry run. With `?key=`, deletes that single key instead.
pub(crate) async fn delete<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    mut request: Request,
) -> Result<Response, Problem> {
    if !is_range_delete(request.uri().query()) {
        let key_request = request.extract_parts().await?;
        return kv::delete(State(app), key_request, request).await;
    }
    let (parts, _) = request.into_parts();
    reject_single_key_headers(&parts.headers)?;
    let mut query =
        Query::parse(parts.uri.query(), &[&DELETE_PARAMETERS[..], &["undo", "w", "r", "timeout"]].concat())?;
    let range = parse_range(&mut query)?;
    access.check_prefix(Permission::Write, &range.prefix)?;
    let limit = parse_limit(query.take("limit"), u64::MAX)?;
    let (dry_run, allow_empty_prefix) = (query.take_bool("dry_run")?, query.take_bool("all")?);
    if range.prefix.is_empty() && !allow_empty_prefix {
        let detail = "Without a 'prefix', this request could delete any key. Nothing was deleted; specify a \
                      prefix, or confirm with all=true.";
        return Err(Problem::new(ProblemKind::BadParameter, detail));
    }
    let undo = query.take("undo").map(|text| match &text[..] {
        b"true" => UndoMode::On,
        b"false" => UndoMode::Off,
        id => UndoMode::Continue(String::from_utf8_lossy(id).into_owned()),
    });
    let options = parse_write_options(&mut query, &parts.headers)?;
    if dry_run {
        if matches!(undo, Some(UndoMode::Continue(_))) {
            return Err(Problem::new(
                ProblemKind::BadParameter,
                "In a dry run, 'undo' must be true or false.",
            ));
        }
        // The estimate reads the values, so it is made only on request.
        let wants_estimate = undo == Some(UndoMode::On);
        if let Some(forwarding) = Forwarding::new(&app, &parts).filter(|_| wants_estimate) {
            return forwarding.relay(forwarding.send(Bytes::new()).await?);
        }
        let as_of = app.follower_as_of();
        let keys = app.service.count_deletable(&access, range.clone()).await?.min(limit.unwrap_or(u64::MAX));
        let undo =
            if wants_estimate { Some(app.service.estimate_undo(&access, range, keys).await?) } else { None };
        return Ok(as_of.add_to(json_response(&DeletedView { keys, dry_run, next: None, undo })?));
    }
    let request = RangeDeleteRequest {
        range: range.clone(),
        limit,
        undo: undo.unwrap_or_default(),
        is_flush: false,
        options,
    };
    let result = app.service.delete_range(&access, request).await;
    let (RangeDeleteOutcome { keys, next, undo }, shortfall) = match (result, Forwarding::new(&app, &parts)) {
        (Err(ServiceError::MemberRequired { .. }), Some(forwarding)) => {
            return forwarding.forward_range_delete(range).await;
        }
        (result, _) => result?,
    };
    let mut response = json_response(&DeletedView { keys, dry_run, next, undo })?;
    crate::response::set_shortfall_headers(response.headers_mut(), shortfall);
    Ok(response)
}

/// Rejects the precondition headers and the context token header. They describe a single key, so they cannot
/// apply to a range.
fn reject_single_key_headers(headers: &HeaderMap) -> Result<(), Problem> {
    let mut single_key_headers =
        [CONTEXT, header::IF_MATCH, header::IF_NONE_MATCH, header::IF_UNMODIFIED_SINCE].into_iter();
    let Some(name) = single_key_headers.find(|name| headers.contains_key(name)) else { return Ok(()) };
    let detail = format!(
        "{name} applies to a single key, but this request deletes a range. Nothing was deleted; omit the \
         header."
    );
    Err(Problem::new(ProblemKind::BadHeader, detail))
}

/// The number of rows that a streamed listing reads at a time.
const ROWS_PER_PAGE: usize = 1_024;
/// The number of pages that may be queued in addition to the one being sent.
const QUEUED_PAGES_MAX: usize = 1;

/// How long a stream waits for memory for its next page before it ends with a problem.
const MEMORY_WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A listing of any length that is streamed as NDJSON in constant memory.
///
/// The next page is read while the previous one is being sent. No iterator stays open in the store between
/// pages, so a slow client ties up only the memory of two pages, which are charged to the budget for responses.
/// The last line of the response reports whether the listing is complete.
struct StreamedListing {
    is_import: bool,
    pub request: ListRequest,
    /// Whether to return values as text if they are valid UTF-8.
    pub as_text: bool,
    /// The number of rows that may still be sent.
    pub remaining: u64,
    pub access: Access,
    sent_rows: u64,
    budget: MemoryBudget,
    requester: Requester,
}

/// The lines of one page.
struct EncodedPage {
    chunk: Bytes,
    row_count: u64,
    /// The key from which the stream continues, or `None` if the chunk ends with the last line.
    next: Option<Key>,
}

async fn list_page<S: Service>(
    service: &ServiceHandle<S>,
    access: &Access,
    request: ListRequest,
    is_import: bool,
) -> Result<ListPage, ServiceError> {
    if is_import {
        service.list_for_restore(access, request).await
    } else {
        service.list(access, request).await
    }
}

/// Reads the first page and returns the streaming response. A HEAD request gets no body.
async fn stream_response<S: Service>(
    app: &App<S>,
    listing: StreamedListing,
    parts: &Parts,
) -> Result<Response, Problem> {
    let permit = app.try_acquire_stream_permit(&listing.access).await?;
    let first_page = listing.read_page_within_budget(&app.service, Duration::ZERO).await?;
    let body = match parts.method {
        Method::HEAD => empty_body_without_length(),
        _ => spawn_stream_body(app.service.clone(), listing, first_page, permit),
    };
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(NDJSON));
    Ok(response)
}

/// Spawns a task that sends pages until the listing ends, the client disconnects or its access token is
/// revoked.
fn spawn_stream_body<S: Service>(
    service: ServiceHandle<S>,
    listing: StreamedListing,
    first_page: EncodedPage,
    permit: StreamPermit,
) -> Body {
    let revocation = service.wait_for_revocation(&listing.access);
    let (sender, receiver) = mpsc::channel(QUEUED_PAGES_MAX);
    tokio::spawn(async move {
        let _permit = permit;
        tokio::select! {
            // A send error means that the client has disconnected.
            _ = listing.send_pages(&service, first_page, &sender) => {}
            () = sender.closed() => {}
            () = revocation => {}
        }
    });
    Body::from_stream(unfold(receiver, async |mut receiver| {
        receiver.recv().await.map(|chunk: Bytes| (Ok::<_, Infallible>(chunk), receiver))
    }))
}

impl StreamedListing {
    async fn read_page<S: Service>(&self, service: &ServiceHandle<S>) -> Result<EncodedPage, ServiceError> {
        let limit =
            usize::try_from(self.remaining).map_or(ROWS_PER_PAGE, |remaining| remaining.min(ROWS_PER_PAGE));
        let request = ListRequest { limit, ..self.request.clone() };
        let encoder = row_line_encoder(self.as_text);
        let mut page = if self.is_import {
            service.list_for_restore(&self.access, request).await?.encode(encoder)
        } else {
            service.list_encoded(&self.access, request, encoder).await?
        };
        let row_count = page.row_count;
        let (next, last_line) = match page.next_page_key.take() {
            Some(next) if self.remaining > row_count => (Some(next), None),
            next => (
                None,
                Some(LastLine { complete: true, count: self.sent_rows + row_count, next, problem: None }),
            ),
        };
        if let Some(last_line) = last_line {
            append_json_line(&mut page.bytes, &last_line);
        }
        Ok(EncodedPage { chunk: page.bytes.into(), row_count, next })
    }

    /// Reads the next page and charges it to the budget. If it does not fit, the page is dropped, and is read again
    /// once its memory is reserved.
    async fn read_page_within_budget<S: Service>(
        &self,
        service: &ServiceHandle<S>,
        timeout: Duration,
    ) -> Result<EncodedPage, ServiceError> {
        let deadline = Instant::now() + timeout;
        let mut reservation = self.budget.empty_reservation(self.requester.clone());
        loop {
            let page = self.read_page(service).await?;
            let bytes = page.chunk.len();
            if bytes < BUDGETED_RESPONSE_BYTES_MIN || self.budget.grow(&mut reservation, bytes).is_ok() {
                return Ok(EncodedPage { chunk: budgeted_chunk(page.chunk, reservation), ..page });
            }
            drop((page, reservation));
            reservation = self.wait_for_budget(bytes, deadline).await?;
        }
    }

    async fn wait_for_budget(
        &self,
        bytes: usize,
        deadline: Instant,
    ) -> Result<BudgetReservation, ServiceError> {
        let mut reservation = self.budget.empty_reservation(self.requester.clone());
        let mut exhausted = BudgetExhausted::Full;
        while Instant::now() < deadline {
            sleep(MEMORY_RETRY_INTERVAL).await;
            match self.budget.grow(&mut reservation, bytes) {
                Ok(()) => return Ok(reservation),
                Err(error) => exhausted = error,
            }
        }
        Err(exhausted.refuse())
    }

    async fn send_pages<S: Service>(
        mut self,
        service: &ServiceHandle<S>,
        mut page: EncodedPage,
        sender: &mpsc::Sender<Bytes>,
    ) -> Result<(), mpsc::error::SendError<()>> {
        let mut slot = sender.reserve().await?;
        loop {
            slot.send(page.chunk);
            let Some(next) = page.next else { return Ok(()) };
            self.sent_rows += page.row_count;
            self.remaining = self.remaining.saturating_sub(page.row_count);
            self.advance_to(&next);
            slot = sender.reserve().await?;
            page = self.read_page_within_budget(service, MEMORY_WAIT_TIMEOUT).await.unwrap_or_else(|error| {
                let problem = Some(redact_problem(error.into(), self.access.is_admin()).to_document());
                let last_line =
                    LastLine { complete: false, count: self.sent_rows, next: Some(next), problem };
                let mut line = Vec::new();
                append_json_line(&mut line, &last_line);
                EncodedPage { chunk: line.into(), row_count: 0, next: None }
            });
        }
    }

    /// Narrows the range so that the following page continues from `next`, the continuation key of the
    /// previous page.
    fn advance_to(&mut self, next: &Key) {
        let next = Some(next.as_bytes().to_vec());
        if self.request.reverse {
            self.request.range.end = next;
        } else {
            self.request.range.start = next;
        }
    }
}

fn accepts_ndjson(headers: &HeaderMap) -> bool {
    accept::accepts_explicitly(headers, NDJSON)
}

#[cfg(test)]
pub(crate) mod spec {
    use crate::openapi::builder::*;
    use api::{DeletedView, LastLine, ListView, RowView};

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![Endpoint("/v1/kv", Get, list()), Endpoint("/v1/kv", Delete, delete())]
    }

    fn list() -> OperationSpec {
        let description = "Lists live keys in byte order. In a JSON page, `next` is the position from which \
                           to continue. With `Accept: application/x-ndjson`, the response streams any \
                           number of keys, one per line, and the last line reports whether the listing is \
                           complete. With `?key=`, this is a GET of that key.";
        let time = ("Mangrove-Time", "The node's current time, for comparison with `Mangrove-As-Of`.");
        OperationSpec::new("list", "List keys", description)
            .tag(tag::BULK)
            .parameters(params::range_params())
            .parameters(params::list_params())
            .response(
                StatusCode::OK,
                "A page, a count, or a stream of rows.",
                &[AS_OF, time, STALE],
                [json::<ListView>(), ndjson::<RowView, LastLine>()],
            )
            .problems(&[COMMON_PROBLEMS, &[BadLimit]])
    }

    fn delete() -> OperationSpec {
        let description = "Deletes all values that this node has for each key in the range. If `next` is not \
                           null, more keys remain: repeat the request with that value as `start`. With \
                           `?key=`, this is a DELETE of that key.";
        OperationSpec::new("deleteRange", "Delete a range of keys", description)
            .tag(tag::BULK)
            .parameters(params::range_params())
            .parameters(params::range_delete_params())
            .parameters(params::write_options())
            .json_response::<DeletedView>("The number of keys that were deleted, or would be in a dry run.")
            .problems(&[
                COMMON_PROBLEMS,
                FORWARDING_PROBLEMS,
                &[
                    BadLimit,
                    BadHeader,
                    KeyMissing,
                    WritesStopped,
                    NoSuchChange,
                    ClusterTooSmall,
                    TooFewMembers,
                    TooFewCopies,
                    TooFewResponses,
                ],
            ])
    }
}
