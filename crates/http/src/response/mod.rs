//! Builds the parts of a response.

pub(crate) mod budget;
pub(crate) mod rows;

use std::convert::Infallible;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::empty;

use crate::headers::{CONTEXT, COPIES, DEGRADED, EXPIRES, FENCE, SIBLINGS, timestamp_header};
use crate::problem::Problem;

/// The approximate number of headers in a response.
pub(crate) const HEADER_CAPACITY: usize = 12;

/// A response extension that selects [`listener::ServeOptions::slow_reader_timeout`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct TolerateSlowReader;

pub(crate) fn json_response(value: &impl serde::Serialize) -> Result<Response, Problem> {
    let body = serde_json::to_vec(value)
        .map_err(|error| Problem::internal(format!("failed to serialize the response: {error}")))?;
    Ok(encoded_json_response(body))
}

pub(crate) fn encoded_json_response(body: Vec<u8>) -> Response {
    let mut response = Response::new(Body::from(body));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

pub(crate) fn response_with_status(status: StatusCode, body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().reserve(HEADER_CAPACITY);
    *response.status_mut() = status;
    response
}

/// Returns an empty body that does not produce `Content-Length: 0`. A HEAD or 304 response must not declare a
/// different length than the corresponding GET.
pub(crate) fn empty_body_without_length() -> Body {
    Body::from_stream(empty::<Result<Bytes, Infallible>>())
}

/// Quotes an entity tag for use as a header value.
pub(crate) fn etag_header(tag: &str) -> Result<HeaderValue, Problem> {
    HeaderValue::from_maybe_shared(Bytes::from(["\"", tag, "\""].concat()))
        .map_err(|_| Problem::internal("the entity tag is not a valid header value"))
}

pub(crate) fn set_siblings_header(headers: &mut HeaderMap, count: usize) {
    // Formatting a number takes two allocations, and nearly all keys have one value.
    headers.insert(SIBLINGS, if count == 1 { HeaderValue::from_static("1") } else { count.into() });
}

pub(crate) fn set_shortfall_headers(headers: &mut HeaderMap, shortfall: service::Shortfall) {
    let steps = match (shortfall.lacks_read, shortfall.copies) {
        (false, None) => return,
        (true, None) => "read",
        (false, Some(_)) => "write",
        (true, Some(_)) => "read, write",
    };
    headers.insert(DEGRADED, HeaderValue::from_static(steps));
    if let Some(copies) = shortfall.copies {
        headers.insert(COPIES, copies.into());
    }
}

pub(crate) fn set_fence_header(headers: &mut HeaderMap, fence: Option<u64>) {
    if let Some(fence) = fence {
        headers.insert(FENCE, fence.into());
    }
}

pub(crate) fn set_expires_header(headers: &mut HeaderMap, expires_ms: Option<u64>) {
    if let Some(value) = timestamp_header(expires_ms) {
        headers.insert(EXPIRES, value);
    }
}

pub(crate) fn set_context_header(headers: &mut HeaderMap, context: Option<String>) -> Result<(), Problem> {
    if let Some(context_token) = context {
        headers.insert(CONTEXT, context_header_value(context_token)?);
    }
    Ok(())
}

pub(crate) fn context_header_value(context_token: String) -> Result<HeaderValue, Problem> {
    HeaderValue::from_maybe_shared(Bytes::from(context_token))
        .map_err(|_| Problem::internal("the context token is not a valid header value"))
}
