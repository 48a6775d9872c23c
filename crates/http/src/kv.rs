//! PUT, GET, HEAD and DELETE of one key.

use std::sync::Arc;
use std::time::Duration;

use api::{Sibling, SiblingsView};
use axum::body::Body;
use axum::extract::{FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use model::Key;

use crate::accept::{self, varies};
use crate::access::{Permission, Required};
use crate::app::{App, json};
use crate::body::{Upload, unmeasured};
use crate::layers::Admitted;
use crate::options::{
    self, AS_OF, CONTEXT, EXPIRES, ReadOptions, SIBLINGS, WriteOptions, other_version, parse_ttl, tags,
};
use crate::problem::{Problem, ProblemKind, bad_ttl, not_found};
use crate::service::{DeleteRequest, PutRequest, Read, Service, Version};
use crate::target::{self, Query};
use crate::view::rfc3339;
use crate::watch::{self, Waiting};

/// About as many headers as an answer has.
const HEADERS: usize = 12;
/// What a value is when nobody said.
const OCTETS: HeaderValue = HeaderValue::from_static("application/octet-stream");

/// The key of a request, in its path or its query, and what else the query says. Whoever may not do with that key what is asked is
/// refused.
pub(crate) struct OneKey(Key, Query);

impl<S: Sync> FromRequestParts<S> for OneKey {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let (permission, known): (_, &[&str]) = match parts.method {
            Method::PUT => (Permission::Write, &["key", "ttl", "add", "w", "timeout"]),
            Method::DELETE => (Permission::Write, &["key", "w", "timeout"]),
            _ => (Permission::Read, &["key", "siblings", "r", "timeout", "wait"]),
        };
        let (key, query) = match parts.uri.path().strip_prefix("/v1/kv/") {
            Some(raw) => {
                // By a path no query names it, too.
                (
                    target::key_of_path(raw)?,
                    Query::parse(parts.uri.query(), known.get(1..).unwrap_or_default())?,
                )
            }
            None => {
                let mut query = Query::parse(parts.uri.query(), known)?;
                let key = query.take("key").ok_or_else(|| {
                    let detail =
                        "Say which key: put it after /v1/kv/, or into ?key=. DELETE takes a ?prefix=, too.";
                    Problem::new(ProblemKind::KeyMissing, detail)
                })?;
                (target::key(key)?, query)
            }
        };
        Admitted::of(parts)?.access.key(permission, &key)?;
        Ok(OneKey(key, query))
    }
}

/// PUT of one key.
pub(crate) async fn put<S: Service>(
    State(app): State<Arc<App<S>>>,
    OneKey(key, mut query): OneKey,
    mut body: Upload,
    request: Request,
) -> Result<Response, Problem> {
    let sent = request.headers();
    let (ttl, add) = (ttl(query.take("ttl"))?, query.flag("add")?);
    let options = WriteOptions::of(&mut query, sent)?;
    options::refuse_partial(sent)?;
    let content_type = options::content_type(sent)?;
    let context = options::context(sent)?;
    if add && context.is_some() {
        let detail = "'add' replaces nothing, and a context token says what to replace. Send one of the two.";
        return Err(Problem::new(ProblemKind::BadParameter, detail));
    }
    let (value, _share) = app.read_value(&mut body).await?;
    let request = PutRequest { key, value, content_type, context, add, ttl, options };
    let written = app.service.put(request).await?;
    let status = if written.created { StatusCode::CREATED } else { StatusCode::NO_CONTENT };
    let mut response = empty(status);
    let headers = response.headers_mut();
    headers.insert(header::ETAG, options::etag(&written.etag)?);
    headers.insert(SIBLINGS, HeaderValue::from(written.siblings));
    put_expires(headers, written.expires_ms);
    put_context(headers, written.context)?;
    Ok(response)
}

/// How long a value is to live. Whether it may is the service's to say.
fn ttl(given: Option<Vec<u8>>) -> Result<Option<Duration>, Problem> {
    let Some(bytes) = given else { return Ok(None) };
    let text = String::from_utf8_lossy(&bytes);
    parse_ttl(&text).map(Some).map_err(|wrong| bad_ttl(&wrong.to_string()))
}

/// DELETE of one key.
pub(crate) async fn delete<S: Service>(
    State(app): State<Arc<App<S>>>,
    OneKey(key, mut query): OneKey,
    request: Request,
) -> Result<Response, Problem> {
    let options = WriteOptions::of(&mut query, request.headers())?;
    let context = options::context(request.headers())?;
    let deleted = app.service.delete(DeleteRequest { key, context, options }).await?;
    let mut response = empty(StatusCode::NO_CONTENT);
    response.headers_mut().insert(SIBLINGS, HeaderValue::from(deleted.siblings));
    put_context(response.headers_mut(), deleted.context)?;
    Ok(response)
}

/// GET and HEAD of one key.
pub(crate) async fn get<S: Service>(
    State(app): State<Arc<App<S>>>,
    OneKey(key, mut query): OneKey,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, _) = request.into_parts();
    let options = ReadOptions::of(&mut query, &parts.headers)?;
    let (all, wait) = (query.flag("siblings")?, watch::wait_time(query.take("wait"))?);
    match wait {
        None => get_now(&app, key, (all, parts.method == Method::HEAD), options, &parts.headers).await,
        Some(time) if !all => get_news(&app, key, time, options, &parts).await,
        Some(_) => Err(waits_for_all()),
    }
}

async fn get_now<S: Service>(
    app: &App<S>,
    key: Key,
    how: (bool, bool),
    options: ReadOptions,
    sent: &HeaderMap,
) -> Result<Response, Problem> {
    // Before the value is read: what is known later may be of a later value.
    let as_of = options::time(app.service.agreed());
    match (read(app, key, how, options, sent).await, as_of) {
        (Ok(mut response), Some(as_of)) => {
            response.headers_mut().insert(AS_OF, as_of);
            Ok(response)
        }
        // That there is nothing is an answer, too.
        (Err(problem), Some(as_of)) if problem.kind == ProblemKind::KeyNotFound => {
            Err(problem.with(AS_OF, as_of))
        }
        (answer, _) => answer,
    }
}

async fn read<S: Service>(
    app: &App<S>,
    key: Key,
    (all, is_head): (bool, bool),
    options: ReadOptions,
    sent: &HeaderMap,
) -> Result<Response, Problem> {
    let wanted = tags(sent, &header::IF_MATCH)?;
    let Some(read) = app.service.get(key.clone(), options).await? else {
        return Err(not_found(&key, "Nothing is stored under"));
    };
    let Some(winner) = read.winner() else {
        return deleted(&key, read.context);
    };
    let count = read.siblings.len();
    let shown = if all { read.siblings.as_slice() } else { std::slice::from_ref(winner) };
    if !wanted.is_none_or(|wanted| shown.iter().all(|version| wanted.names(&version.etag, false))) {
        return Err(other_version(&winner.etag, count));
    }
    let mut response = if all { varies(all_siblings(&key, &read, sent)?) } else { value(winner, sent)? };
    response.headers_mut().insert(SIBLINGS, HeaderValue::from(count));
    // No token may cover what its holder was not shown. Of several siblings a HEAD shows not even the tags.
    if count == 1 || (all && !is_head) {
        let Read { context, .. } = read;
        put_context(response.headers_mut(), context)?;
    }
    Ok(response)
}

/// Answers as a GET does, once there is something that the client does not hold, or the time is over.
async fn get_news<S: Service>(
    app: &App<S>,
    key: Key,
    time: Duration,
    options: ReadOptions,
    parts: &Parts,
) -> Result<Response, Problem> {
    let sent = &parts.headers;
    let mut waiting = Waiting::begin(app, &key, time, sent).await?;
    loop {
        let answer = get_now(app, key.clone(), (false, false), options.clone(), sent).await;
        if waiting.is_news(&answer) || !waiting.rings().await {
            return answer;
        }
        // The token may have been revoked while the client waited.
        app.access(Required::Keys, parts).await?.key(Permission::Read, &key)?;
    }
}

fn waits_for_all() -> Problem {
    let detail = "'wait' is for the value of a plain GET. Leave 'siblings' out, and ask for all of them when \
                  Mangrove-Siblings says that there are several.";
    Problem::new(ProblemKind::BadParameter, detail)
}

/// The value of the greatest dot, or 304 to a client that holds it.
fn value(winner: &Version, sent: &HeaderMap) -> Result<Response, Problem> {
    let etag = options::etag(&winner.etag)?;
    let mut response = if options::holds(sent, &etag) {
        with_status(StatusCode::NOT_MODIFIED, unmeasured())
    } else {
        let mut response = Response::new(Body::from(winner.value.clone()));
        response.headers_mut().reserve(HEADERS);
        let stored = winner.content_type.as_deref().and_then(|text| HeaderValue::from_str(text).ok());
        response.headers_mut().insert(header::CONTENT_TYPE, stored.unwrap_or(OCTETS));
        response
    };
    let headers = response.headers_mut();
    put_expires(headers, winner.expires_ms);
    headers.insert(header::ETAG, etag);
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    // Anyone who may write chooses the content: a browser must not run it as this node's own page.
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    Ok(response)
}

/// 404 where all was deleted or has expired; with the token of a tombstone, which was shown whole, for there is
/// nothing to show.
fn deleted(key: &Key, context: Option<String>) -> Result<Response, Problem> {
    let mut problem = not_found(key, "Nothing is left under").with(SIBLINGS, HeaderValue::from(0_u64));
    if let Some(token) = context {
        problem = problem.with(CONTEXT, token_value(token)?);
    }
    Err(problem)
}

fn put_expires(headers: &mut HeaderMap, millis: Option<u64>) {
    if let Some(value) = options::time(millis) {
        headers.insert(EXPIRES, value);
    }
}

fn put_context(headers: &mut HeaderMap, context: Option<String>) -> Result<(), Problem> {
    if let Some(token) = context {
        headers.insert(CONTEXT, token_value(token)?);
    }
    Ok(())
}

fn token_value(token: String) -> Result<HeaderValue, Problem> {
    HeaderValue::from_maybe_shared(Bytes::from(token))
        .map_err(|_| Problem::internal("a context token that no header can hold"))
}

fn empty(status: StatusCode) -> Response {
    with_status(status, Body::empty())
}

fn with_status(status: StatusCode, body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().reserve(HEADERS);
    *response.status_mut() = status;
    response
}

/// Every sibling, the one of the greatest dot first: as JSON, or in parts to a client that would rather have those.
fn all_siblings(key: &Key, read: &Read, sent: &HeaderMap) -> Result<Response, Problem> {
    if wants_multipart(sent) {
        return multipart(read, rand::random());
    }
    let siblings = read.siblings.iter().map(|sibling| Sibling {
        value: sibling.value.clone(),
        content_type: sibling.content_type.clone(),
        etag: sibling.etag.clone(),
        dot: sibling.dot.to_string(),
        time: rfc3339(sibling.dot.hlc.millis()),
        expires: sibling.expires_ms.and_then(rfc3339),
    });
    json(&SiblingsView { key: key.clone(), siblings: siblings.collect() })
}

// All siblings of a key as parts of one body (RFC 2046, 5.1), for clients that want the bytes as they are.

const MULTIPART: &str = "multipart/mixed";
const JSON: &str = "application/json";
/// What a part takes beside its value, about.
const PART_BYTES: usize = 256;

/// Whether a client would rather have parts than JSON: it names them in Accept, and JSON not before them.
fn wants_multipart(sent: &HeaderMap) -> bool {
    let mut best = ("", 0);
    for (kind, weight) in accept::named(sent) {
        let known = [MULTIPART, JSON].into_iter().find(|known| known.eq_ignore_ascii_case(kind));
        let (Some(kind), Some(weight)) = (known, weight) else { continue };
        if weight > best.1 {
            best = (kind, weight);
        }
    }
    best.0 == MULTIPART
}

/// Every sibling, the one of the greatest dot first. `boundary` is nothing that whoever wrote a value could foresee.
fn multipart(read: &Read, boundary: u128) -> Result<Response, Problem> {
    let boundary = format!("{boundary:032x}");
    let values: usize = read.siblings.iter().map(|sibling| sibling.value.len() + PART_BYTES).sum();
    let mut body = Vec::with_capacity(values + PART_BYTES);
    for sibling in &read.siblings {
        body.extend_from_slice(part_head(&boundary, sibling).as_bytes());
        body.extend_from_slice(&sibling.value);
        body.extend_from_slice(b"\r\n");
    }
    body.extend_from_slice(format!("--{boundary}--\r\n").as_bytes());
    let mut response = Response::new(Body::from(body));
    let kind = HeaderValue::from_str(&format!("{MULTIPART}; boundary={boundary}"))
        .map_err(|_| Problem::internal("a boundary that no header can hold"))?;
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    Ok(response)
}

/// What stands before a value. Its content type holds no line's end: the API takes none that does.
fn part_head(boundary: &str, sibling: &Version) -> String {
    let kind = sibling.content_type.as_deref().unwrap_or("application/octet-stream");
    let mut head = format!("--{boundary}\r\nContent-Type: {kind}\r\nETag: \"{}\"\r\n", sibling.etag);
    let expires = options::time(sibling.expires_ms);
    if let Some(at) = expires.as_ref().and_then(|at| at.to_str().ok()) {
        head.push_str(&format!("{EXPIRES}: {at}\r\n"));
    }
    head.push_str("\r\n");
    head
}

#[cfg(test)]
pub(crate) mod described {
    use crate::openapi::describe::*;
    use utoipa::openapi::Required;

    const KEY: &[ProblemKind] = &[KeyEmpty, KeyTooLong, BadContext, BadHeader];
    const QUORUM: &[ProblemKind] = &[NotSoManyMembers, TooFewMembers];
    const READ: &[ProblemKind] = &[KeyNotFound, ConditionFailed, TooFewAnswers, NotSeenYet];
    const WRITE: &[ProblemKind] =
        &[ConditionFailed, ContextTooLarge, UnsupportedCondition, Stopped, TooFewCopies];
    const PUT: &[ProblemKind] = &[
        BadTtl,
        BadBody,
        TooManySiblings,
        ValueTooLarge,
        UnsupportedEncoding,
        RequestTimeout,
        DiskNearlyFull,
    ];
    const ETAG: Sent = ("ETag", "The version of the value.");
    const SIBLINGS: Sent = ("Mangrove-Siblings", "How many siblings the key has; 0 is a delete.");
    const CONTEXT: Sent =
        ("Mangrove-Context", "What was seen, for the next write; where every sibling was shown.");
    const EXPIRES: Sent =
        ("Mangrove-Expires", "When the value expires, in RFC 3339; not there where it does not.");
    const AS_OF: Sent = (
        "Mangrove-As-Of",
        "All that more than half of the members held at this time is in the answer, or was replaced; where that is known.",
    );

    pub(crate) fn operations() -> Vec<At> {
        let path = "/v1/kv/{key}";
        vec![
            At(path, Put, put("put", "Store a value").takes([take::key_in_path()])),
            At(
                "/v1/kv",
                Put,
                put("putByQuery", "Store a value under a key named in the query").takes([key()]),
            ),
            At(path, Get, get()),
            At(path, Head, head()),
            At(path, Delete, delete()),
        ]
    }

    fn key() -> utoipa::openapi::path::Parameter {
        take::key_in_query(Required::True)
    }

    fn put(id: &str, summary: &str) -> Described {
        let text = "The body, whole and as it is, becomes the value. Without a context token it replaces all that the node asked \
                    holds; with one exactly what its holder was shown.";
        let headers = [ETAG, SIBLINGS, CONTEXT, EXPIRES];
        Described::new(id, summary, text)
            .tag(tag::KEYS)
            .takes(take::write_options())
            .takes(take::of_a_put())
            .takes(take::conditions())
            .takes([take::context("What was seen, and is replaced."), take::kept_type()])
            .reads(
                "The value, 0 bytes to the node's limit: 1 MiB by default.",
                [bytes("application/octet-stream")],
            )
            .answers(StatusCode::CREATED, "Stored: there was no value.", &headers, [])
            .answers(StatusCode::NO_CONTENT, "Stored: there was a value, or several.", &headers, [])
            .refuses(&[COMMON, KEY, QUORUM, WRITE, PUT])
    }

    fn read(id: &str, summary: &str, text: &str) -> Described {
        let headers = [ETAG, SIBLINGS, CONTEXT, EXPIRES, AS_OF];
        Described::new(id, summary, text)
            .tag(tag::KEYS)
            .takes([take::key_in_path()])
            .takes(take::read_options())
            .takes(take::of_a_get())
            .takes([
                take::context("The answer is no older than what was seen."),
                take::known_version(),
                take::wanted_version(),
            ])
            .answers(StatusCode::NOT_MODIFIED, "The client holds the latest version.", &headers, [])
            .refuses(&[COMMON, KEY, QUORUM, READ])
    }

    fn get() -> Described {
        let text = "Of several siblings it is the latest; `siblings=true` shows all of them, as JSON or, by `Accept`, in parts.";
        let headers = [ETAG, SIBLINGS, CONTEXT, EXPIRES, AS_OF];
        // A program that is made from this takes the first type that it knows, and any type at all none does.
        let shapes = [
            bytes("application/octet-stream"),
            bytes("*/*"),
            json::<api::SiblingsView>(),
            bytes("multipart/mixed"),
        ];
        read("get", "Read a value", text).answers(
            StatusCode::OK,
            "The value, or every sibling.",
            &headers,
            shapes,
        )
    }

    fn head() -> Described {
        let headers = [ETAG, SIBLINGS, CONTEXT, EXPIRES, AS_OF];
        read("head", "Ask for a value's version", "As GET, without the value.").answers(
            StatusCode::OK,
            "There is one.",
            &headers,
            [],
        )
    }

    fn delete() -> Described {
        let text = "Answers the same whether or not there was a value. With a context token it deletes exactly what was seen.";
        Described::new("delete", "Delete a key", text)
            .tag(tag::KEYS)
            .takes([take::key_in_path()])
            .takes(take::write_options())
            .takes(take::conditions())
            .takes([take::context("What was seen, and is deleted.")])
            .answers(StatusCode::NO_CONTENT, "Deleted, or there was nothing.", &[SIBLINGS, CONTEXT], [])
            .refuses(&[COMMON, KEY, QUORUM, WRITE])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_come_only_to_who_asks_for_them() {
        for (accept, wanted) in [
            ("multipart/mixed", true),
            ("Multipart/Mixed; q=0.5", true),
            ("text/html, multipart/mixed;q=0.9, */*;q=0.1", true),
            ("application/json;q=0.5, multipart/mixed;q=0.6", true),
            ("multipart/mixed, application/json", true),
            ("application/json, multipart/mixed", false),
            ("application/json, multipart/mixed;q=0.999", false),
            ("multipart/mixed;q=0", false),
            ("multipart/mixed;q=2", false),
            ("multipart/mixed;q=x", false),
            ("multipart/*", false),
            ("*/*", false),
            ("", false),
        ] {
            let sent = HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(accept))]);
            assert_eq!(wants_multipart(&sent), wanted, "{accept}");
        }
        assert!(!wants_multipart(&HeaderMap::new()));
    }
}
