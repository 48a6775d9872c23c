//! Reading a request's body off the wire, within its limits of size and time: a value, or a small JSON object.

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
use tokio::sync::{Mutex, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};

use crate::app::App;
use crate::middleware::AdmittedRequest;
use crate::problem::{Problem, ProblemKind, overloaded, value_too_large};
use crate::service::Service;

/// How much of a refused body is read and thrown away, so that the client gets to see the answer
/// instead of a reset connection.
const DISCARD_BYTES_MAX: usize = 64 * 1024 * 1024;
/// For how long.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Room that is made for a body because its length was announced; more only once it comes.
const PREALLOCATE_BYTES_MAX: usize = 1024 * 1024;

/// A body has memory for so many times what has come of it, if it announces as much: of those that come at the same time few are
/// refused with much of them sent, and who sends nothing has nothing.
const RESERVE_AHEAD_FACTOR: usize = 16;

/// For so long a request keeps its place while nothing of its body comes.
const PERMIT_RELEASE_DELAY: Duration = Duration::from_millis(50);

/// For so long it waits for another one, once the body is there.
const PERMIT_REACQUIRE_TIMEOUT: Duration = Duration::from_secs(1);

/// A body that arrives at least this fast never runs out of time. It is half of 64 kbit/s, the slowest link that is supported.
const BYTES_PER_SECOND_MIN: u32 = 4_000;

/// A request's body.
pub(crate) struct RequestBody {
    body: Body,
    /// Reading it has begun: a client that waits for "100 Continue" has been told to go on.
    read_started: bool,
    permit: RequestPermit,
    /// From where it comes.
    pub client_ip: Option<IpAddr>,
}

/// A request's place among those that are answered at once. While its client sends nothing others may have it.
#[derive(Debug, Default)]
struct RequestPermit {
    acquired: Option<OwnedSemaphorePermit>,
    released_to: Option<Arc<Semaphore>>,
}

/// What a body may cost.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyLimits {
    pub bytes_max: usize,
    /// Between two pieces of it.
    pub idle_timeout: Duration,
    /// In all, plus one second for every [`BYTES_PER_SECOND_MIN`] bytes that have arrived.
    pub total_timeout: Duration,
}

/// A body as the layer around a handler and the handler share it. It is not the handler's own, as axum would have it: what a refused
/// request has not read is read beside its answer, and while nothing comes its place is for others.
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

    /// The request has this place until it is answered.
    pub fn attach_permit(&mut self, permit: OwnedSemaphorePermit) {
        if let Some(body) = Arc::get_mut(&mut self.0) {
            body.get_mut().permit.acquired = Some(permit);
        }
    }

    /// See [`RequestBody::discard`].
    pub fn discard(self, expects_continue: bool) {
        if let Some(body) = Arc::into_inner(self.0) {
            body.into_inner().discard(expects_continue);
        }
    }
}

/// A request's body for its handler: nothing of it is read before that asks.
pub(crate) struct BodyGuard(OwnedMutexGuard<RequestBody>);

impl BodyGuard {
    pub fn from_parts(parts: &Parts) -> Result<Self, Problem> {
        let body = AdmittedRequest::from_parts(parts)?
            .body
            .clone()
            .unwrap_or_else(|| SharedBody::new(Body::empty(), None));
        body.0.try_lock_owned().map(BodyGuard).map_err(|_| Problem::internal("a body that is read twice"))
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
    /// Reads it whole. An announced length over the limit is refused before anything is read.
    pub async fn read(&mut self, limits: &BodyLimits) -> Result<Bytes, Problem> {
        self.read_with_budget(limits, |_| Ok(())).await
    }

    /// The same, where `share` is asked for memory for so many bytes before they are held. It may refuse.
    pub async fn read_with_budget(
        &mut self,
        limits: &BodyLimits,
        mut reserve_memory: impl FnMut(usize) -> Result<(), Problem>,
    ) -> Result<Bytes, Problem> {
        let hint = self.body.size_hint();
        if hint.lower() > limits.bytes_max as u64 {
            return Err(value_too_large(limits.bytes_max));
        }
        let declared_len = hint.upper().and_then(|upper| usize::try_from(upper).ok());
        let declared_len = declared_len.unwrap_or(usize::MAX).min(limits.bytes_max);
        let mut first_chunk = Bytes::new();
        let mut buffer = BytesMut::new();
        let mut deadline = Instant::now() + limits.total_timeout;
        self.read_started = true;
        while let Some(chunk) = self.next_chunk(limits, deadline).await? {
            let buffered = first_chunk.len().max(buffer.len());
            if chunk.len() > limits.bytes_max.saturating_sub(buffered) {
                return Err(value_too_large(limits.bytes_max));
            }
            deadline += Duration::from_secs(chunk.len() as u64) / BYTES_PER_SECOND_MIN;
            let received = buffered + chunk.len();
            reserve_memory(received.max(declared_len.min(received.saturating_mul(RESERVE_AHEAD_FACTOR))))?;
            // Mostly the whole value comes in one piece, and is taken without a copy.
            if first_chunk.is_empty() && buffer.is_empty() {
                first_chunk = chunk;
                continue;
            }
            if buffer.is_empty() {
                let capacity =
                    if hint.exact().is_some() { declared_len.min(PREALLOCATE_BYTES_MAX) } else { 0 };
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
                // Trailers carry nothing for us.
                Some(Ok(frame)) => {
                    if let Ok(chunk) = frame.into_data() {
                        return Ok(Some(chunk));
                    }
                }
            }
        }
    }

    /// What remains of a refused request's body is read and thrown away beside the answer: a
    /// connection closed with bytes unread is reset, and the client would lose the answer. A
    /// client that still waits for "100 Continue" gets no chance to send it.
    pub fn discard(mut self, expects_continue: bool) {
        self.permit = RequestPermit::default();
        if self.body.is_end_stream() || (expects_continue && !self.read_started) {
            return;
        }
        tokio::spawn(timeout(DISCARD_TIMEOUT, async move {
            let mut remaining = DISCARD_BYTES_MAX;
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
            self.released_to = Some(Arc::clone(permit.semaphore()));
        }
    }

    /// Who waits here goes before those that only begin.
    async fn reacquire(&mut self) -> Result<(), Problem> {
        if let Some(semaphore) = self.released_to.take() {
            let permit = timeout(PERMIT_REACQUIRE_TIMEOUT, semaphore.acquire_owned()).await;
            self.acquired = Some(permit.ok().and_then(Result::ok).ok_or_else(overloaded)?);
        }
        Ok(())
    }
}

fn timeout_problem(limits: &BodyLimits, total_timeout_elapsed: bool) -> Problem {
    let cause = if total_timeout_elapsed {
        format!("The body arrived at less than {BYTES_PER_SECOND_MIN} bytes a second for too long")
    } else {
        format!("No part of the body arrived for {} s", limits.idle_timeout.as_secs_f32())
    };
    Problem::new(ProblemKind::RequestTimeout, format!("{cause}. Nothing was stored; send it again."))
}

fn read_error_problem(error: &axum::Error) -> Problem {
    Problem::new(
        ProblemKind::BadBody,
        format!(
            "The body broke off or its framing is wrong ({error}). Nothing was stored; send the request again."
        ),
    )
}

/// No body, and no word of how long the one of a GET would be: a HEAD and a 304 must not say another length than that.
pub(crate) fn empty_body_without_length() -> Body {
    Body::from_stream(empty::<Result<Bytes, Infallible>>())
}

// Small JSON bodies: one object, each field known and given once.

/// Longest JSON body that is read, in bytes.
const JSON_BYTES_MAX: usize = 4 * 1024;

/// Longest piece of a client's text that a problem repeats, in characters.
const EXCERPT_CHARS_MAX: usize = 64;

/// The fields of an object as they were sent.
#[derive(Debug)]
pub(crate) struct JsonFields(Vec<(String, Value)>);

/// A body of such an object, read within its bounds.
pub(crate) struct JsonBody(pub Bytes);

impl<S: Service> FromRequestParts<Arc<App<S>>> for JsonBody {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App<S>>) -> Result<Self, Problem> {
        require_json_content_type(parts)?;
        let limits = BodyLimits { bytes_max: JSON_BYTES_MAX, ..app.body_limits };
        BodyGuard::from_parts(parts)?.read(&limits).await.map(JsonBody).map_err(map_json_too_large)
    }
}

impl JsonFields {
    /// Reads an object in which only `known` may appear.
    pub fn parse(bytes: &[u8], allowed_fields: &[&str]) -> Result<JsonFields, Problem> {
        let bytes = strip_bom(bytes)?;
        let fields: JsonFields =
            serde_json::from_slice(bytes).map_err(|error| bad_json(&error, allowed_fields))?;
        for (index, (name, _)) in fields.0.iter().enumerate() {
            if !allowed_fields.contains(&name.as_str()) {
                let detail =
                    format!("'{}' is not known here. Known: {}.", excerpt(name), allowed_fields.join(", "));
                return Err(Problem::new(ProblemKind::UnknownField, detail));
            }
            if fields.0.iter().take(index).any(|(earlier, _)| earlier == name) {
                let detail = format!("'{name}' is given more than once. Give it once.");
                return Err(Problem::new(ProblemKind::BadField, detail));
            }
        }
        Ok(fields)
    }

    /// Takes a field that must be there and be a text; `like` is an example of it.
    pub fn take_string(&mut self, name: &str, example: &str) -> Result<String, Problem> {
        let index = self.0.iter().position(|(field_name, _)| field_name == name);
        match index.map(|index| self.0.swap_remove(index).1) {
            Some(Value::String(text)) => Ok(text),
            Some(_) => Err(bad_field(format!("'{name}' is a text. Send {{\"{name}\": \"{example}\"}}."))),
            None => Err(bad_field(format!("'{name}' is missing. Send {{\"{name}\": \"{example}\"}}."))),
        }
    }

    /// Takes a text that may be missing.
    pub fn take_optional_string(&mut self, name: &str) -> Result<Option<String>, Problem> {
        let is_present = self.0.iter().any(|(field_name, _)| field_name == name);
        if is_present { self.take_string(name, "...").map(Some) } else { Ok(None) }
    }

    /// Takes a list of texts, and none where it is missing.
    pub fn take_string_list(&mut self, name: &str) -> Result<Vec<String>, Problem> {
        let Some(index) = self.0.iter().position(|(field_name, _)| field_name == name) else {
            return Ok(Vec::new());
        };
        serde_json::from_value(self.0.swap_remove(index).1)
            .map_err(|_| bad_field(format!("'{name}' is a list of texts. Send {{\"{name}\": [\"app/\"]}}.")))
    }

    /// Takes a field that is true or false, and false where it is missing.
    pub fn take_bool(&mut self, name: &str) -> Result<bool, Problem> {
        let index = self.0.iter().position(|(field_name, _)| field_name == name);
        match index.map(|index| self.0.swap_remove(index).1) {
            None => Ok(false),
            Some(Value::Bool(flag)) => Ok(flag),
            Some(_) => Err(bad_field(format!(
                "'{name}' is true or false. Send {{\"{name}\": true}}, or leave it out."
            ))),
        }
    }

    /// Takes a duration such as `30s` that must be there and lie within `least` and `most`.
    pub fn take_duration(&mut self, name: &str, min: Duration, max: Duration) -> Result<Duration, Problem> {
        let text = self.take_string(name, "30s")?;
        let duration = humantime::parse_duration(&text).ok();
        duration.filter(|duration| (min..=max).contains(duration)).ok_or_else(|| {
            let (min, max) = (humantime::format_duration(min), humantime::format_duration(max));
            bad_field(format!(
                "'{name}' is a duration with its unit from {min} to {max}, not '{}'. Send \
                 {{\"{name}\": \"30s\"}}.",
                excerpt(&text)
            ))
        })
    }
}

/// Fields in the order in which they stand, one that stands twice included.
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

/// JSON as it may have been saved into a file: with a byte-order mark.
pub(crate) fn strip_bom(json: &[u8]) -> Result<&[u8], Problem> {
    model::text::strip_bom(json).map_err(|error| {
        let detail = format!("The body is no JSON: {error}. Nothing was done.");
        Problem::new(ProblemKind::BadJson, detail)
    })
}

/// A web page of another origin may send any body without being asked, but not with this type.
fn require_json_content_type(parts: &Parts) -> Result<(), Problem> {
    let content_type = parts.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let essence = content_type.and_then(|text| text.split(';').next()).unwrap_or_default().trim();
    if essence.eq_ignore_ascii_case("application/json") {
        return Ok(());
    }
    let detail = "The body of this request is JSON. Send it with Content-Type: application/json.";
    Err(Problem::new(ProblemKind::UnsupportedMediaType, detail)
        .with_header(header::ACCEPT, HeaderValue::from_static("application/json")))
}

fn bad_json(error: &serde_json::Error, allowed_fields: &[&str]) -> Problem {
    let detail = format!(
        "The body is no JSON object ({error}). Send one with these fields: {}.",
        allowed_fields.join(", ")
    );
    Problem::new(ProblemKind::BadJson, detail)
}

pub(crate) fn bad_field(detail: String) -> Problem {
    Problem::new(ProblemKind::BadField, detail)
}

/// The refusal of a long body in the words of this kind of body.
fn map_json_too_large(problem: Problem) -> Problem {
    if problem.kind != ProblemKind::ValueTooLarge {
        return problem;
    }
    let detail = format!("The body of this request has at most {JSON_BYTES_MAX} bytes. Send a shorter one.");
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
