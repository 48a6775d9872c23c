//! Reads request bodies within size and time limits, and parses the small JSON bodies of admin requests.
//! Errors are returned as a `Problem`, an RFC 9457 error response.

use std::convert::Infallible;
use std::fmt;
use std::future::poll_fn;
use std::net::IpAddr;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderValue, header};
use bytes::{Bytes, BytesMut};
use futures_util::stream::empty;
use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::Value;
use service::Service;
use tokio::sync::{Mutex, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};

use crate::problem::{Problem, ProblemKind, overloaded, value_too_large};
use crate::router::middleware::AdmittedRequest;
use crate::state::app::App;

/// The maximum number of bytes to drain from the body of a rejected request. Draining lets the client receive
/// the response instead of a connection reset.
const DRAIN_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The maximum time to spend draining such a body.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of bytes to preallocate based on `Content-Length`. Beyond this, the buffer grows only
/// as data arrives.
const PREALLOCATE_BYTES_MAX: usize = 1024 * 1024;

/// All request bodies share a memory budget. A request reserves this multiple of the bytes that it has
/// received, but never more than the declared length of its body. Reserving ahead means that an almost
/// complete upload is rarely rejected, while a client that sends nothing cannot use up the budget.
const RESERVE_AHEAD_FACTOR: usize = 16;

/// How long a body may stall before its request releases its concurrency permit.
const PERMIT_RELEASE_DELAY: Duration = Duration::from_millis(50);

/// How long a request may wait to reacquire its permit after the whole body has arrived.
const PERMIT_REACQUIRE_TIMEOUT: Duration = Duration::from_secs(1);

/// A body that arrives at least this fast never times out. This rate is half the speed of the slowest
/// supported link (64 kbit/s).
const BYTES_PER_SECOND_MIN: u32 = 4_000;

/// A request body, together with the request's concurrency permit.
pub(crate) struct RequestBody {
    body: Body,
    /// Whether reading has started. The first read sends `100 Continue` if the client expects it.
    read_started: bool,
    permit: RequestPermit,
    pub client_ip: Option<IpAddr>,
}

/// A request's permit from the semaphore that limits concurrent requests. It is released while the body is
/// stalled, so that slow clients do not block other requests.
#[derive(Debug, Default)]
struct RequestPermit {
    acquired: Option<OwnedSemaphorePermit>,
    /// The semaphore from which to reacquire the permit. It is set only while the permit is released.
    reacquire_from: Option<Arc<Semaphore>>,
}

/// The size and time limits for reading a body.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyLimits {
    pub bytes_max: usize,
    /// The maximum time between two chunks.
    pub idle_timeout: Duration,
    /// The time limit for the whole body. It grows by one second for every [`BYTES_PER_SECOND_MIN`] bytes
    /// received.
    pub total_timeout: Duration,
}

/// A request body that the middleware and the handler share.
///
/// In axum the handler normally owns the body. Here the middleware needs the body too: it attaches the
/// request's permit to the body, and drains the unread part after an error.
#[derive(Clone)]
pub(crate) struct SharedBody(Arc<Mutex<RequestBody>>);

impl SharedBody {
    pub fn new(body: Body, client_ip: Option<IpAddr>) -> Self {
        SharedBody(Arc::new(Mutex::new(RequestBody {
            body,
            read_started: false,
            permit: RequestPermit::default(),
            client_ip,
        })))
    }

    /// Stores the request's permit in the body, which keeps it until the response is ready.
    pub fn attach_permit(&mut self, permit: OwnedSemaphorePermit) {
        if let Some(body) = Arc::get_mut(&mut self.0) {
            body.get_mut().permit.acquired = Some(permit);
        }
    }

    /// See [`RequestBody::drain`].
    pub fn drain(self, expects_continue: bool) {
        if let Some(body) = Arc::into_inner(self.0) {
            body.into_inner().drain(expects_continue);
        }
    }
}

/// Gives a handler exclusive access to the request body. Nothing is read until the handler asks for it.
pub(crate) struct BodyGuard(OwnedMutexGuard<RequestBody>);

impl BodyGuard {
    pub fn from_parts(parts: &Parts) -> Result<Self, Problem> {
        let body = AdmittedRequest::from_parts(parts)?
            .body
            .clone()
            .unwrap_or_else(|| SharedBody::new(Body::empty(), None));
        body.0
            .try_lock_owned()
            .map(BodyGuard)
            .map_err(|_| Problem::internal("the request body was extracted twice"))
    }
}

impl<S: Sync> FromRequestParts<S> for BodyGuard {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        BodyGuard::from_parts(parts)
    }
}

impl Deref for BodyGuard {
    type Target = RequestBody;

    fn deref(&self) -> &RequestBody {
        &self.0
    }
}

impl DerefMut for BodyGuard {
    fn deref_mut(&mut self) -> &mut RequestBody {
        &mut self.0
    }
}

impl RequestBody {
    /// Reads the whole body. If the declared length exceeds the limit, this fails without reading anything.
    pub async fn read(&mut self, limits: &BodyLimits) -> Result<Bytes, Problem> {
        self.read_with_budget(limits, |_| Ok(())).await
    }

    /// Like `read`, but calls `reserve_memory` before it buffers each chunk. The argument is the total number
    /// of bytes that the request needs from the memory budget. An error from the callback aborts the read.
    pub async fn read_with_budget(
        &mut self,
        limits: &BodyLimits,
        mut reserve_memory: impl FnMut(usize) -> Result<(), Problem>,
    ) -> Result<Bytes, Problem> {
        let size_hint = self.body.size_hint();
        if size_hint.lower() > limits.bytes_max as u64 {
            return Err(value_too_large(limits.bytes_max));
        }
        let declared_len = size_hint.upper().and_then(|upper| usize::try_from(upper).ok());
        let declared_len = declared_len.unwrap_or(usize::MAX).min(limits.bytes_max);
        let mut first_chunk = Bytes::new();
        let mut buffer = BytesMut::new();
        let mut deadline = Instant::now() + limits.total_timeout;
        self.read_started = true;
        while let Some(chunk) = self.next_chunk(limits, deadline).await? {
            // The data is in either `first_chunk` or `buffer`, and the other one is empty.
            let buffered = first_chunk.len().max(buffer.len());
            if chunk.len() > limits.bytes_max.saturating_sub(buffered) {
                return Err(value_too_large(limits.bytes_max));
            }
            deadline += Duration::from_secs(chunk.len() as u64) / BYTES_PER_SECOND_MIN;
            let received = buffered + chunk.len();
            reserve_memory(received.max(declared_len.min(received.saturating_mul(RESERVE_AHEAD_FACTOR))))?;
            // Most values arrive in a single chunk, which is returned without copying.
            if first_chunk.is_empty() && buffer.is_empty() {
                first_chunk = chunk;
                continue;
            }
            if buffer.is_empty() {
                let capacity =
                    if size_hint.exact().is_some() { declared_len.min(PREALLOCATE_BYTES_MAX) } else { 0 };
                buffer.reserve(capacity.max(received));
                buffer.extend_from_slice(&first_chunk);
                first_chunk = Bytes::new();
            }
            buffer.extend_from_slice(&chunk);
        }
        self.permit.reacquire().await?;
        Ok(if buffer.is_empty() { first_chunk } else { buffer.freeze() })
    }

    async fn next_chunk(&mut self, limits: &BodyLimits, deadline: Instant) -> Result<Option<Bytes>, Problem> {
        loop {
            if self.body.is_end_stream() {
                return Ok(None);
            }
            let now = Instant::now();
            let chunk_deadline = deadline.min(now + limits.idle_timeout);
            let mut next_frame = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx));
            let frame =
                match timeout_at(chunk_deadline.min(now + PERMIT_RELEASE_DELAY), &mut next_frame).await {
                    Ok(frame) => frame,
                    Err(_) => {
                        self.permit.release();
                        timeout_at(chunk_deadline, next_frame)
                            .await
                            .map_err(|_| timeout_problem(limits, chunk_deadline == deadline))?
                    }
                };
            match frame {
                None => return Ok(None),
                Some(Err(error)) => return Err(read_error_problem(&error)),
                // Trailers are ignored.
                Some(Ok(frame)) => {
                    if let Ok(chunk) = frame.into_data() {
                        return Ok(Some(chunk));
                    }
                }
            }
        }
    }

    /// Drains the rest of a rejected request's body in the background.
    ///
    /// Without draining, closing the connection would reset it, and the client would lose the response.
    /// Nothing is drained if the client is still waiting for `100 Continue`. That client has not sent the
    /// body, and a read would tell it to start sending.
    pub fn drain(mut self, expects_continue: bool) {
        self.permit = RequestPermit::default();
        if self.body.is_end_stream() || (expects_continue && !self.read_started) {
            return;
        }
        tokio::spawn(timeout(DRAIN_TIMEOUT, async move {
            let mut remaining = DRAIN_BYTES_MAX;
            while let Some(Ok(frame)) = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await {
                let length = frame.data_ref().map_or(0, Bytes::len);
                match remaining.checked_sub(length) {
                    Some(new_remaining) => remaining = new_remaining,
                    None => break,
                }
            }
        }));
    }
}

impl RequestPermit {
    fn release(&mut self) {
        if let Some(permit) = self.acquired.take() {
            self.reacquire_from = Some(Arc::clone(permit.semaphore()));
        }
    }

    /// Acquires a permit again after `release`. This request waits in the semaphore's queue, whereas new
    /// requests never wait. It therefore gets the next free permit.
    async fn reacquire(&mut self) -> Result<(), Problem> {
        if let Some(semaphore) = self.reacquire_from.take() {
            let permit = timeout(PERMIT_REACQUIRE_TIMEOUT, semaphore.acquire_owned()).await;
            self.acquired = Some(permit.ok().and_then(Result::ok).ok_or_else(overloaded)?);
        }
        Ok(())
    }
}

fn timeout_problem(limits: &BodyLimits, total_timeout_elapsed: bool) -> Problem {
    let cause = if total_timeout_elapsed {
        format!("The body arrived at less than {BYTES_PER_SECOND_MIN} bytes per second for too long")
    } else {
        format!("No part of the body arrived for {} s", limits.idle_timeout.as_secs_f32())
    };
    Problem::new(ProblemKind::RequestTimeout, format!("{cause}. Nothing was stored; send it again."))
}

fn read_error_problem(error: &axum::Error) -> Problem {
    Problem::new(
        ProblemKind::BadBody,
        format!(
            "The body was truncated or its framing is invalid ({error}). Nothing was stored; send the \
             request again."
        ),
    )
}

/// Returns an empty body that does not produce `Content-Length: 0`. A HEAD or 304 response must not declare a
/// different length than the corresponding GET.
pub(crate) fn empty_body_without_length() -> Body {
    Body::from_stream(empty::<Result<Bytes, Infallible>>())
}

// The rest of this file parses small JSON bodies: a single object without unknown or duplicate fields.

/// The maximum size of a JSON body.
const JSON_BYTES_MAX: usize = 4 * 1024;

/// The maximum length of client input that is quoted in an error message.
const EXCERPT_CHARS_MAX: usize = 64;

/// The fields of a JSON object, in their original order.
#[derive(Debug)]
pub(crate) struct JsonFields(Vec<(String, Value)>);

/// Extracts the bytes of a small JSON body, after checking its content type and size.
pub(crate) struct JsonBody(pub Bytes);

impl<S: Service> FromRequestParts<Arc<App<S>>> for JsonBody {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App<S>>) -> Result<Self, Problem> {
        require_json_content_type(parts)?;
        let limits = BodyLimits { bytes_max: JSON_BYTES_MAX, ..app.body_limits };
        BodyGuard::from_parts(parts)?.read(&limits).await.map(JsonBody).map_err(reword_too_large_error)
    }
}

impl JsonFields {
    /// Parses an object, and rejects duplicate fields and fields that are not in `allowed_fields`.
    pub fn parse(bytes: &[u8], allowed_fields: &[&str]) -> Result<JsonFields, Problem> {
        let bytes = strip_bom(bytes)?;
        let fields: JsonFields =
            serde_json::from_slice(bytes).map_err(|error| bad_json(&error, allowed_fields))?;
        for (index, (name, _)) in fields.0.iter().enumerate() {
            if !allowed_fields.contains(&name.as_str()) {
                let detail =
                    format!("Unknown field '{}'. Known: {}.", excerpt(name), allowed_fields.join(", "));
                return Err(Problem::new(ProblemKind::UnknownField, detail));
            }
            if fields.0.iter().take(index).any(|(earlier, _)| earlier == name) {
                let detail = format!("'{name}' is given more than once. Give it once.");
                return Err(Problem::new(ProblemKind::BadField, detail));
            }
        }
        Ok(fields)
    }

    /// Removes and returns a required string field. `example` is used in the error message.
    pub fn take_string(&mut self, name: &str, example: &str) -> Result<String, Problem> {
        let index = self.0.iter().position(|(field_name, _)| field_name == name);
        match index.map(|index| self.0.swap_remove(index).1) {
            Some(Value::String(text)) => Ok(text),
            Some(_) => {
                Err(bad_field(format!("'{name}' must be a string. Send {{\"{name}\": \"{example}\"}}.")))
            }
            None => Err(bad_field(format!("'{name}' is missing. Send {{\"{name}\": \"{example}\"}}."))),
        }
    }

    /// Removes and returns an optional string field.
    pub fn take_optional_string(&mut self, name: &str) -> Result<Option<String>, Problem> {
        let is_present = self.0.iter().any(|(field_name, _)| field_name == name);
        if is_present { self.take_string(name, "...").map(Some) } else { Ok(None) }
    }

    /// Removes and returns an array of strings, which defaults to empty.
    pub fn take_string_list(&mut self, name: &str) -> Result<Vec<String>, Problem> {
        let Some(index) = self.0.iter().position(|(field_name, _)| field_name == name) else {
            return Ok(Vec::new());
        };
        serde_json::from_value(self.0.swap_remove(index).1).map_err(|_| {
            bad_field(format!("'{name}' must be an array of strings. Send {{\"{name}\": [\"app/\"]}}."))
        })
    }

    /// Removes and returns a boolean field, which defaults to false.
    pub fn take_bool(&mut self, name: &str) -> Result<bool, Problem> {
        let index = self.0.iter().position(|(field_name, _)| field_name == name);
        match index.map(|index| self.0.swap_remove(index).1) {
            None => Ok(false),
            Some(Value::Bool(flag)) => Ok(flag),
            Some(_) => Err(bad_field(format!(
                "'{name}' must be true or false. Send {{\"{name}\": true}}, or omit it."
            ))),
        }
    }

    /// Removes and returns a required duration such as `30s`, which must be between `min` and `max`.
    pub fn take_duration(&mut self, name: &str, min: Duration, max: Duration) -> Result<Duration, Problem> {
        let text = self.take_string(name, "30s")?;
        let duration = humantime::parse_duration(&text).ok();
        duration.filter(|duration| (min..=max).contains(duration)).ok_or_else(|| {
            let (min, max) = (humantime::format_duration(min), humantime::format_duration(max));
            bad_field(format!(
                "'{name}' must be a duration with a unit, from {min} to {max}, not '{}'. Send {{\"{name}\": \
                 \"30s\"}}.",
                excerpt(&text)
            ))
        })
    }
}

/// Preserves duplicate fields, so that `parse` can reject them.
impl<'de> Deserialize<'de> for JsonFields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ObjectVisitor;
        impl<'de> Visitor<'de> for ObjectVisitor {
            type Value = JsonFields;
            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("an object")
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<JsonFields, A::Error> {
                let mut fields = Vec::new();
                while let Some(field) = map.next_entry()? {
                    fields.push(field);
                }
                Ok(JsonFields(fields))
            }
        }
        deserializer.deserialize_map(ObjectVisitor)
    }
}

/// Removes a leading byte-order mark, which some editors write at the start of a JSON file.
pub(crate) fn strip_bom(json: &[u8]) -> Result<&[u8], Problem> {
    model::text::strip_bom(json).map_err(|error| {
        let detail = format!("The body is not JSON: {error}. Nothing was done.");
        Problem::new(ProblemKind::BadJson, detail)
    })
}

/// Requires `application/json`. This prevents CSRF, because browsers do not send that type cross-origin
/// without a preflight request.
fn require_json_content_type(parts: &Parts) -> Result<(), Problem> {
    let content_type = parts.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let media_type = content_type.and_then(|text| text.split(';').next()).unwrap_or_default().trim();
    if media_type.eq_ignore_ascii_case("application/json") {
        return Ok(());
    }
    let detail = "The body of this request must be JSON. Send it with Content-Type: application/json.";
    Err(Problem::new(ProblemKind::UnsupportedMediaType, detail)
        .with_header(header::ACCEPT, HeaderValue::from_static("application/json")))
}

fn bad_json(error: &serde_json::Error, allowed_fields: &[&str]) -> Problem {
    let detail = format!(
        "The body is not a JSON object ({error}). Send an object with these fields: {}.",
        allowed_fields.join(", ")
    );
    Problem::new(ProblemKind::BadJson, detail)
}

pub(crate) fn bad_field(detail: String) -> Problem {
    Problem::new(ProblemKind::BadField, detail)
}

/// Rewords a "value too large" error for a JSON body.
fn reword_too_large_error(problem: Problem) -> Problem {
    if problem.kind != ProblemKind::ValueTooLarge {
        return problem;
    }
    let detail =
        format!("The body of this request is limited to {JSON_BYTES_MAX} bytes. Send a shorter one.");
    Problem::new(ProblemKind::BodyTooLarge, detail)
}

fn excerpt(text: &str) -> String {
    text.chars().take(EXCERPT_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_error_kind(body: &str) -> ProblemKind {
        let result = JsonFields::parse(body.as_bytes(), &["peer"])
            .and_then(|mut fields| fields.take_string("peer", "n2"));
        result.unwrap_err().kind
    }

    #[test]
    fn rejects_malformed_json_and_unknown_or_duplicate_fields() {
        for body in [" {\"peer\": \"n2\"} ", "\u{feff}{\"peer\": \"n2\"}\r\n"] {
            let mut fields = JsonFields::parse(body.as_bytes(), &["peer"]).unwrap();
            assert_eq!(fields.take_string("peer", "n2").unwrap(), "n2");
        }
        for body in ["", "{", "[]", "7", "null", "\"peer\"", "{\"peer\":\"a\"} x", "{\"peer\":}", "peer=n2"] {
            assert_eq!(parse_error_kind(body), ProblemKind::BadJson, "{body}");
        }
        for body in ["{\"pear\":\"n2\"}", "{\"peer\":\"n2\",\"x\":1}", "{\"\":1}", "{\"Peer\":\"n2\"}"] {
            assert_eq!(parse_error_kind(body), ProblemKind::UnknownField, "{body}");
        }
        for body in ["{}", "{\"peer\":7}", "{\"peer\":null}", "{\"peer\":\"a\",\"p\\u0065er\":\"b\"}"] {
            assert_eq!(parse_error_kind(body), ProblemKind::BadField, "{body}");
        }
        assert_eq!(parse_error_kind(&"[".repeat(1_000_000)), ProblemKind::BadJson);
    }

    #[test]
    fn duration_requires_unit_and_must_be_in_range() {
        let (min, max) = (Duration::from_secs(1), Duration::from_secs(600));
        let parse = |text: &str| {
            let body = serde_json::json!({ "isolate": text }).to_string();
            JsonFields::parse(body.as_bytes(), &["isolate"]).unwrap().take_duration("isolate", min, max)
        };
        for (text, seconds) in [("30s", 30), ("1s", 1), ("10m", 600), ("1m 30s", 90), ("1000ms", 1)] {
            assert_eq!(parse(text).unwrap(), Duration::from_secs(seconds), "{text}");
        }
        for text in ["", "30", "0s", "999ms", "601s", "-1s", "1h", "99999999999999999999s", "s"] {
            assert_eq!(parse(text).unwrap_err().kind, ProblemKind::BadField, "{text}");
        }
        assert!(parse("").unwrap_err().detail.contains("from 1s to 10m"));
    }
}
