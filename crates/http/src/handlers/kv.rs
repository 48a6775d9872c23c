//! Handlers for PUT, GET, HEAD and DELETE of a single key.
//!
//! A key can have several concurrent values, or *siblings*. A plain GET returns the latest one, called the
//! *winner*. A *context token* records which siblings a client has seen, so that its next write replaces
//! exactly those.
//!
//! Errors are returned as a `Problem`, an RFC 9457 error response.

use std::sync::Arc;
use std::time::Duration;

use api::{Sibling, SiblingsView};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use model::{Key, Part, SiblingSelection};
use service::{
    Access, DeleteRequest, GetResponse, PutRequest, ReadOptions, Service, ServiceError, SiblingData, rfc3339,
};

use crate::handlers::forward::Forwarding;
use crate::handlers::unless_prefix;
use crate::handlers::update::{self, Update};
use crate::handlers::watch::{self, LongPoll};
use crate::headers::{CONTEXT, EXPIRES, SIBLINGS, TYPE, UNLESS_PREFIX, timestamp_header};
use crate::problem::{Problem, ProblemKind, bad_ttl, key_not_found, read_precondition_failed};
use crate::request::accept::{self, with_vary_accept};
use crate::request::access::AuthRequirement;
use crate::request::extensions::BodyGuard;
use crate::request::key::KeyRequest;
use crate::request::options::{self, parse_duration, parse_etags};
use crate::response::{
    HEADER_CAPACITY, context_header_value, empty_body_without_length, etag_header, json_response,
    response_with_status, set_context_header, set_expires_header, set_fence_header, set_shortfall_headers,
    set_siblings_header,
};
use crate::state::app::App;

/// The media type of a value that was stored without one.
const OCTET_STREAM: HeaderValue = HeaderValue::from_static("application/octet-stream");

/// Handles a PUT of one key.
pub(crate) async fn put<S: Service>(
    State(app): State<Arc<App<S>>>,
    KeyRequest { access, key, mut query }: KeyRequest,
    mut body: BodyGuard,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, _) = request.into_parts();
    let request_headers = &parts.headers;
    // With `add`, the value becomes an additional sibling and replaces nothing.
    let (ttl, add_as_sibling) = (parse_ttl_param(query.take("ttl"))?, query.take_bool("add")?);
    let options = options::parse_write_options(&mut query, request_headers)?;
    options::reject_partial_or_encoded_body(request_headers)?;
    let content_type = options::parse_content_type(request_headers)?;
    let context = options::parse_context(request_headers)?;
    if add_as_sibling && context.is_some() {
        let detail = "'add' keeps all existing values, so it cannot be combined with a context token. Send \
                      only one of them.";
        return Err(Problem::new(ProblemKind::BadParameter, detail));
    }
    let part = options::parse_part(&mut query)?;
    let (value, _memory_reservation) = app.read_value(&mut body).await?;
    if let Some(prefix) = request_headers.get(UNLESS_PREFIX) {
        Box::pin(unless_prefix::check(&app.service, &access, prefix)).await?;
    }
    if let Some(part) = part {
        let update = Update::put_part(part, value.clone(), ttl.is_some() || add_as_sibling);
        return Box::pin(update::respond(&app, &access, key, update, options, (&parts, value))).await;
    }
    let forwarding = Forwarding::new(&app, &parts).map(|forwarding| (forwarding, key.clone(), value.clone()));
    let request = PutRequest { key, value, content_type, context, add_as_sibling, ttl, options };
    let put_response = match (app.service.put(&access, request).await, forwarding) {
        (Err(ServiceError::MemberRequired { .. }), Some((forwarding, key, value))) => {
            return Box::pin(forwarding.forward_key(key, value)).await;
        }
        (result, _) => result?,
    };
    let status = if put_response.created { StatusCode::CREATED } else { StatusCode::NO_CONTENT };
    let mut response = empty_response(status);
    let headers = response.headers_mut();
    headers.insert(header::ETAG, etag_header(&put_response.etag)?);
    set_siblings_header(headers, put_response.sibling_count);
    set_shortfall_headers(headers, put_response.shortfall);
    set_fence_header(headers, put_response.fence);
    set_expires_header(headers, put_response.expires_ms);
    set_context_header(headers, put_response.context)?;
    crate::handlers::forward::set_dot_header(headers, put_response.dot);
    Ok(response)
}

/// Parses the `ttl` parameter. The service checks its range.
fn parse_ttl_param(param: Option<Vec<u8>>) -> Result<Option<Duration>, Problem> {
    let Some(bytes) = param else { return Ok(None) };
    let text = String::from_utf8_lossy(&bytes);
    parse_duration(&text).map(Some).map_err(|error| bad_ttl(&error.to_string()))
}

/// Handles a DELETE of one key.
pub(crate) async fn delete<S: Service>(
    State(app): State<Arc<App<S>>>,
    KeyRequest { access, key, mut query }: KeyRequest,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, _) = request.into_parts();
    let options = options::parse_write_options(&mut query, &parts.headers)?;
    if let Some(part) = options::parse_part(&mut query)? {
        let update = Ok(Update::delete_part(part));
        return Box::pin(update::respond(&app, &access, key, update, options, (&parts, Bytes::new()))).await;
    }
    let context = options::parse_context(&parts.headers)?;
    let request = DeleteRequest { key: key.clone(), context, options };
    let delete_response = match (app.service.delete(&access, request).await, Forwarding::new(&app, &parts)) {
        (Err(ServiceError::MemberRequired { .. }), Some(forwarding)) => {
            return Box::pin(forwarding.forward_key(key, Bytes::new())).await;
        }
        (result, _) => result?,
    };
    let mut response = empty_response(StatusCode::NO_CONTENT);
    set_siblings_header(response.headers_mut(), delete_response.remaining_sibling_count);
    set_shortfall_headers(response.headers_mut(), delete_response.shortfall);
    set_fence_header(response.headers_mut(), delete_response.fence);
    set_context_header(response.headers_mut(), delete_response.context)?;
    Ok(response)
}

/// Handles a GET or HEAD of one key.
pub(crate) async fn get<S: Service>(
    State(app): State<Arc<App<S>>>,
    KeyRequest { access, key, mut query }: KeyRequest,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, _) = request.into_parts();
    let options = options::parse_read_options(&mut query, &parts.method, &parts.headers)?;
    match watch::parse_long_poll_timeout(query.take("wait"))? {
        None => get_immediately(&app, &access, key, options, &parts).await,
        Some(wait_timeout) if options.siblings == SiblingSelection::Winner => {
            Box::pin(long_poll(&app, access, key, wait_timeout, options, &parts)).await
        }
        Some(_) => Err(wait_with_siblings_error()),
    }
}

async fn get_immediately<S: Service>(
    app: &App<S>,
    access: &Access,
    key: Key,
    options: ReadOptions,
    parts: &Parts,
) -> Result<Response, Problem> {
    let as_of = app.as_of().for_prefix(app, key.as_bytes());
    match (read_key(app, access, &key, options, &parts.headers).await, as_of) {
        (Ok(response), as_of) => Ok(as_of.add_to(response)),
        // A 404 gets the header too, because the absence of a value is just as up to date.
        (Err(problem), as_of) if problem.kind == ProblemKind::KeyNotFound => {
            Err(as_of.headers().fold(problem, |problem, (name, value)| problem.with_header(name, value)))
        }
        (Err(problem), _) if problem.kind == ProblemKind::MemberRequired => {
            Box::pin(Forwarding::new(app, parts).ok_or(problem)?.forward_key(key, Bytes::new())).await
        }
        (result, _) => result,
    }
}

async fn read_key<S: Service>(
    app: &App<S>,
    access: &Access,
    key: &Key,
    options: ReadOptions,
    headers: &HeaderMap,
) -> Result<Response, Problem> {
    let if_match = parse_etags(headers, &header::IF_MATCH)?;
    let include_siblings = options.siblings != SiblingSelection::Winner;
    let part_label = options.part.as_ref().map(Part::label);
    let Some(entry) = app.service.get(access, key.clone(), options).await? else {
        let context = if part_label.is_none() { app.service.empty_context_token(key) } else { None };
        return Err(with_context_header(key_not_found(key, "Nothing is stored under"), context)?);
    };
    if let Some(label) = part_label.filter(|_| entry.siblings.is_empty() && entry.sibling_count > 0) {
        let detail = format!("The key has no such {label}. Omit '{label}' to read the whole key.");
        return Err(Problem::new(ProblemKind::KeyNotFound, detail));
    }
    let Some(winner) = entry.winner() else {
        return tombstone_response(key, entry.context);
    };
    // `If-Match` must list the ETag of every returned sibling. `names` returns whether the header matches an
    // ETag, and its `false` argument rules out weak matches.
    if !if_match.is_none_or(|tags| entry.siblings.iter().all(|sibling| tags.names(&sibling.etag, false))) {
        return Err(read_precondition_failed(&winner.etag, entry.sibling_count));
    }
    let mut response = if include_siblings {
        with_vary_accept(siblings_response(key, &entry, headers)?)
    } else {
        value_response(winner, headers)?
    };
    set_siblings_header(response.headers_mut(), entry.sibling_count);
    set_context_header(response.headers_mut(), entry.context)?;
    Ok(response)
}

/// Handles a GET with `wait`. It responds once the key differs from the client's version, or when the timeout
/// elapses. A follower waits for changes to its own replica, even if it forwards the reads.
async fn long_poll<S: Service>(
    app: &App<S>,
    mut access: Access,
    key: Key,
    wait_timeout: Duration,
    options: ReadOptions,
    parts: &Parts,
) -> Result<Response, Problem> {
    let limits = watch::ContactLimits::new(app, &access, &parts.headers);
    let mut poll = LongPoll::start(app, &access, &key, wait_timeout, &parts.headers).await?;
    loop {
        let result = get_immediately(app, &access, key.clone(), options.clone(), parts).await;
        if poll.should_respond(&result) {
            return result;
        }
        tokio::select! {
            has_changed = poll.wait_for_change() => if !has_changed { return result },
            problem = limits.exceeded(app) => return Err(problem),
        }
        // The access token may have been revoked while the client waited.
        access = app.authorize(AuthRequirement::KeyAccess, parts).await?;
    }
}

fn wait_with_siblings_error() -> Problem {
    let detail = "'wait' cannot be combined with 'siblings'. Wait with a plain GET, and request all \
                  siblings if Mangrove-Siblings is greater than 1.";
    Problem::new(ProblemKind::BadParameter, detail)
}

/// Returns the winning sibling's value, or 304 if the client already has that version.
fn value_response(winner: &SiblingData, request_headers: &HeaderMap) -> Result<Response, Problem> {
    let etag = etag_header(&winner.etag)?;
    let mut response = if options::matches_if_none_match(request_headers, &etag) {
        response_with_status(StatusCode::NOT_MODIFIED, empty_body_without_length())
    } else {
        let mut response = Response::new(Body::from(winner.value.clone()));
        response.headers_mut().reserve(HEADER_CAPACITY);
        let stored_type = winner.content_type.as_deref().and_then(|text| HeaderValue::from_str(text).ok());
        response.headers_mut().insert(header::CONTENT_TYPE, stored_type.unwrap_or(OCTET_STREAM));
        response
    };
    let headers = response.headers_mut();
    set_expires_header(headers, winner.expires_ms);
    if let Some(name) = winner.content_type.as_deref().and_then(api::type_name) {
        headers.insert(TYPE, HeaderValue::from_static(name));
    }
    headers.insert(header::ETAG, etag);
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    // Any client with write access controls this content, so browsers must not run it under the node's
    // origin.
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    Ok(response)
}

/// Returns the 404 for a deleted or expired key.
fn tombstone_response(key: &Key, context: Option<String>) -> Result<Response, Problem> {
    let problem =
        key_not_found(key, "No value remains under").with_header(SIBLINGS, HeaderValue::from(0_u64));
    Err(with_context_header(problem, context)?)
}

/// Adds the context token to a 404. A write with that token spares a value that another client creates in the meantime.
fn with_context_header(problem: Problem, context: Option<String>) -> Result<Problem, Problem> {
    let Some(context_token) = context else { return Ok(problem) };
    Ok(problem.with_header(CONTEXT, context_header_value(context_token)?))
}

fn empty_response(status: StatusCode) -> Response {
    response_with_status(status, Body::empty())
}

/// Returns all siblings, newest first. The body is JSON, or multipart if the client prefers that.
fn siblings_response(key: &Key, entry: &GetResponse, headers: &HeaderMap) -> Result<Response, Problem> {
    if prefers_multipart(headers) {
        return multipart_response(entry, rand::random());
    }
    let siblings = entry.siblings.iter().map(|sibling| Sibling {
        value: sibling.value.clone(),
        content_type: sibling.content_type.clone(),
        etag: sibling.etag.clone(),
        // The dot is the ID of the write, and contains its timestamp.
        dot: sibling.dot.to_string(),
        time: rfc3339(sibling.dot.hlc.millis()),
        expires: sibling.expires_ms.and_then(rfc3339),
    });
    json_response(&SiblingsView { key: key.clone(), siblings: siblings.collect() })
}

// Multipart responses (RFC 2046, 5.1) return all siblings as raw bytes.

const MULTIPART: &str = "multipart/mixed";
const JSON: &str = "application/json";
/// The approximate size of a part's boundary and headers.
const PART_OVERHEAD_BYTES: usize = 256;

/// Returns whether `Accept` ranks `multipart/mixed` above JSON. With equal weights, the type listed first
/// wins.
fn prefers_multipart(headers: &HeaderMap) -> bool {
    let (mut best_type, mut best_weight) = ("", 0);
    for (media_type, weight) in accept::media_ranges(headers) {
        let supported =
            [MULTIPART, JSON].into_iter().find(|supported| supported.eq_ignore_ascii_case(media_type));
        let (Some(media_type), Some(weight)) = (supported, weight) else { continue };
        if weight > best_weight {
            (best_type, best_weight) = (media_type, weight);
        }
    }
    best_type == MULTIPART
}

/// Returns one part per sibling. `boundary` must be unpredictable, so that no writer can embed it in a value.
fn multipart_response(entry: &GetResponse, boundary: u128) -> Result<Response, Problem> {
    let boundary = format!("{boundary:032x}");
    let parts_bytes: usize =
        entry.siblings.iter().map(|sibling| sibling.value.len() + PART_OVERHEAD_BYTES).sum();
    let mut body = Vec::with_capacity(parts_bytes + PART_OVERHEAD_BYTES);
    for sibling in &entry.siblings {
        body.extend_from_slice(part_headers(&boundary, sibling).as_bytes());
        body.extend_from_slice(&sibling.value);
        body.extend_from_slice(b"\r\n");
    }
    body.extend_from_slice(format!("--{boundary}--\r\n").as_bytes());
    let mut response = Response::new(Body::from(body));
    let content_type = HeaderValue::from_str(&format!("{MULTIPART}; boundary={boundary}"))
        .map_err(|_| Problem::internal("the multipart boundary is not a valid header value"))?;
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    Ok(response)
}

/// Returns the boundary and headers of one part. The content type is safe to embed, because the API rejects
/// content types with line breaks.
fn part_headers(boundary: &str, sibling: &SiblingData) -> String {
    let content_type = sibling.content_type.as_deref().unwrap_or("application/octet-stream");
    let mut text = format!("--{boundary}\r\nContent-Type: {content_type}\r\nETag: \"{}\"\r\n", sibling.etag);
    let expires = timestamp_header(sibling.expires_ms);
    if let Some(expires_at) = expires.as_ref().and_then(|expires_at| expires_at.to_str().ok()) {
        text.push_str(&format!("{EXPIRES}: {expires_at}\r\n"));
    }
    text.push_str("\r\n");
    text
}

#[cfg(test)]
pub(crate) mod spec {
    use crate::openapi::builder::*;
    use utoipa::openapi::Required;

    const READ_PROBLEMS: &[ProblemKind] =
        &[KeyNotFound, ConditionFailed, TooFewResponses, Undecided, ContextNotReplicated, WrongType];
    const PUT_PROBLEMS: &[ProblemKind] = &[
        BadTtl,
        BadBody,
        TooManySiblings,
        TooManyComponents,
        QuotaExceeded,
        ValueTooLarge,
        UnsupportedEncoding,
        RequestTimeout,
        DiskNearlyFull,
    ];

    pub(crate) fn operations() -> Vec<Endpoint> {
        let path = "/v1/kv/{key}";
        vec![
            Endpoint(path, Put, put("put", "Store a value").parameters([params::key_in_path()])),
            Endpoint(
                "/v1/kv",
                Put,
                put("putByQuery", "Store a value under a key named in the query").parameters([key_param()]),
            ),
            Endpoint(path, Get, get()),
            Endpoint(path, Head, head()),
            Endpoint(path, Delete, delete()),
        ]
    }

    fn key_param() -> utoipa::openapi::path::Parameter {
        params::key_in_query(Required::True)
    }

    fn put(id: &str, summary: &str) -> OperationSpec {
        let description = "Stores the whole body, unchanged, as the value. Without a context token, the \
                           write replaces all siblings that this node has. With a token, it replaces \
                           exactly the siblings that the client has seen.";
        let headers = [ETAG, SIBLINGS, CONTEXT, EXPIRES, FENCE, DEGRADED, DEGRADED_COPIES];
        OperationSpec::new(id, summary, description)
            .tag(tag::KEYS)
            .parameters(params::write_options())
            .parameters(params::put_params())
            .parameters(params::part_params("to write"))
            .parameters(params::write_conditions())
            .parameters([
                params::context_token_header("The context token of the siblings to replace."),
                params::content_type_header(),
                params::unless_prefix_header(),
            ])
            .request_body(
                "The value, from 0 bytes up to the node's limit (1 MiB by default).",
                [bytes("application/octet-stream")],
            )
            .response(StatusCode::CREATED, "Stored. The key had no value before.", &headers, [])
            .response(StatusCode::NO_CONTENT, "Stored. The key already had at least one value.", &headers, [])
            .problems(&[
                COMMON_PROBLEMS,
                KEY_PROBLEMS,
                FORWARDING_PROBLEMS,
                QUORUM_PROBLEMS,
                WRITE_PROBLEMS,
                CONDITION_PROBLEMS,
                PUT_PROBLEMS,
            ])
    }

    fn read_operation(id: &str, summary: &str, description: &str) -> OperationSpec {
        let headers = [ETAG, SIBLINGS, CONTEXT, EXPIRES, TYPE, AS_OF, STALE];
        OperationSpec::new(id, summary, description)
            .tag(tag::KEYS)
            .parameters([params::key_in_path()])
            .parameters(params::read_options())
            .parameters(params::get_params())
            .parameters(params::part_params("to read"))
            .parameters([
                params::context_token_header(
                    "The response includes at least the writes that this context token covers.",
                ),
                params::if_none_match_for_read(),
                params::if_match_for_read(),
            ])
            .response(StatusCode::NOT_MODIFIED, "The client already has the latest version.", &headers, [])
            .problems(&[
                COMMON_PROBLEMS,
                KEY_PROBLEMS,
                FORWARDING_PROBLEMS,
                QUORUM_PROBLEMS,
                READ_PROBLEMS,
                &[ResponseTooLarge],
            ])
    }

    fn get() -> OperationSpec {
        let description = "Returns the latest sibling. With `siblings=true`, returns all siblings as JSON \
                           or, depending on `Accept`, as a multipart body.";
        let headers = [ETAG, SIBLINGS, CONTEXT, EXPIRES, TYPE, AS_OF, STALE];
        // A generated client uses the first media type that it supports. No such client supports `*/*`, so
        // `application/octet-stream` comes first.
        let bodies = [
            bytes("application/octet-stream"),
            bytes("*/*"),
            json::<api::SiblingsView>(),
            bytes("multipart/mixed"),
            json_as::<api::HashView>(api::HASH_CONTENT_TYPE),
            json_as::<api::SetView>(api::SET_CONTENT_TYPE),
        ];
        read_operation("get", "Read a value", description).response(
            StatusCode::OK,
            "The value, or all siblings.",
            &headers,
            bodies,
        )
    }

    fn head() -> OperationSpec {
        let headers = [ETAG, SIBLINGS, CONTEXT, EXPIRES, TYPE, AS_OF, STALE];
        read_operation("head", "Read a value's version", "Like GET, but without the value.").response(
            StatusCode::OK,
            "The key has a value.",
            &headers,
            [],
        )
    }

    fn delete() -> OperationSpec {
        let description = "Succeeds whether or not the key had a value. With a context token, deletes \
                           exactly the siblings that the client has seen.";
        OperationSpec::new("delete", "Delete a key", description)
            .tag(tag::KEYS)
            .parameters([params::key_in_path()])
            .parameters(params::write_options())
            .parameters(params::write_conditions())
            .parameters(params::part_params("to remove"))
            .parameters([params::context_token_header("The context token of the siblings to delete.")])
            .response(
                StatusCode::NO_CONTENT,
                "Deleted, or the key had no value.",
                &[ETAG, SIBLINGS, CONTEXT, EXPIRES, FENCE],
                [],
            )
            .problems(&[
                COMMON_PROBLEMS,
                KEY_PROBLEMS,
                FORWARDING_PROBLEMS,
                QUORUM_PROBLEMS,
                WRITE_PROBLEMS,
                CONDITION_PROBLEMS,
            ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_multipart_only_when_client_prefers_it() {
        for (accept, expected) in [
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
            let headers = HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(accept))]);
            assert_eq!(prefers_multipart(&headers), expected, "{accept}");
        }
        assert!(!prefers_multipart(&HeaderMap::new()));
    }
}
