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
use crate::layers::Admitted;
use crate::problem::{Problem, ProblemKind, overloaded, too_large};
use crate::service::Service;

/// How much of a refused body is read and thrown away, so that the client gets to see the answer
/// instead of a reset connection.
const DISCARD_BYTES_MAX: usize = 64 * 1024 * 1024;
/// For how long.
const DISCARD_TIME_MAX: Duration = Duration::from_secs(5);

/// Room that is made for a body because its length was announced; more only once it comes.
const ROOM_BYTES_MAX: usize = 1024 * 1024;

/// A body has memory for so many times what has come of it, if it announces as much: of those that come at the same time few are
/// refused with much of them sent, and who sends nothing has nothing.
const AHEAD: usize = 16;

/// For so long a request keeps its place while nothing of its body comes.
const PLACE_KEPT: Duration = Duration::from_millis(50);

/// For so long it waits for another one, once the body is there.
const PLACE_WAIT_MAX: Duration = Duration::from_secs(1);

/// A body that arrives at least this fast never runs out of time. It is half of 64 kbit/s, the slowest link that is supported.
const BYTES_PER_SECOND_MIN: u32 = 4_000;

/// A request's body.
pub(crate) struct Inbound {
    body: Body,
    /// Reading it has begun: a client that waits for "100 Continue" has been told to go on.
    begun: bool,
    place: Place,
    /// From where it comes.
    pub caller: Option<IpAddr>,
}

/// A request's place among those that are answered at once. While its client sends nothing others may have it.
#[derive(Debug, Default)]
struct Place {
    held: Option<OwnedSemaphorePermit>,
    freed: Option<Arc<Semaphore>>,
}

/// What a body may cost.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyLimits {
    pub bytes_max: usize,
    /// Between two pieces of it.
    pub idle_max: Duration,
    /// In all, plus one second for every [`BYTES_PER_SECOND_MIN`] bytes that have arrived.
    pub time_max: Duration,
}

/// A body as the layer around a handler and the handler share it. It is not the handler's own, as axum would have it: what a refused
/// request has not read is read beside its answer, and while nothing comes its place is for others.
#[derive(Clone)]
pub(crate) struct SharedBody(Arc<Mutex<Inbound>>);

impl SharedBody {
    pub fn new(body: Body, caller: Option<IpAddr>) -> Self {
        SharedBody(Arc::new(Mutex::new(Inbound { body, begun: false, place: Place::default(), caller })))
    }

    /// The request has this place until it is answered.
    pub fn admitted(&mut self, place: OwnedSemaphorePermit) {
        if let Some(body) = Arc::get_mut(&mut self.0) {
            body.get_mut().place.held = Some(place);
        }
    }

    /// See [`Inbound::discard`].
    pub fn discard(self, waits_for_continue: bool) {
        if let Some(body) = Arc::into_inner(self.0) {
            body.into_inner().discard(waits_for_continue);
        }
    }
}

/// A request's body for its handler: nothing of it is read before that asks.
pub(crate) struct Upload(OwnedMutexGuard<Inbound>);

impl Upload {
    pub fn of(parts: &Parts) -> Result<Self, Problem> {
        let body = Admitted::of(parts)?.body.clone().unwrap_or_else(|| SharedBody::new(Body::empty(), None));
        body.0.try_lock_owned().map(Upload).map_err(|_| Problem::internal("a body that is read twice"))
    }
}

impl<S: Sync> FromRequestParts<S> for Upload {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Upload::of(parts)
    }
}

impl Deref for Upload {
    type Target = Inbound;

    fn deref(&self) -> &Inbound {
        &self.0
    }
}

impl DerefMut for Upload {
    fn deref_mut(&mut self) -> &mut Inbound {
        &mut self.0
    }
}

impl Inbound {
    /// Reads it whole. An announced length over the limit is refused before anything is read.
    pub async fn read(&mut self, limits: &BodyLimits) -> Result<Bytes, Problem> {
        self.read_sharing(limits, |_| Ok(())).await
    }

    /// The same, where `share` is asked for memory for so many bytes before they are held. It may refuse.
    pub async fn read_sharing(
        &mut self,
        limits: &BodyLimits,
        mut share: impl FnMut(usize) -> Result<(), Problem>,
    ) -> Result<Bytes, Problem> {
        let hint = self.body.size_hint();
        if hint.lower() > limits.bytes_max as u64 {
            return Err(too_large(limits.bytes_max));
        }
        let announced = hint.upper().and_then(|upper| usize::try_from(upper).ok());
        let announced = announced.unwrap_or(usize::MAX).min(limits.bytes_max);
        let mut first = Bytes::new();
        let mut whole = BytesMut::new();
        let mut until = Instant::now() + limits.time_max;
        self.begun = true;
        while let Some(piece) = self.piece(limits, until).await? {
            let held = first.len().max(whole.len());
            if piece.len() > limits.bytes_max.saturating_sub(held) {
                return Err(too_large(limits.bytes_max));
            }
            until += Duration::from_secs(piece.len() as u64) / BYTES_PER_SECOND_MIN;
            let come = held + piece.len();
            share(come.max(announced.min(come.saturating_mul(AHEAD))))?;
            // Mostly the whole value comes in one piece, and is taken without a copy.
            if first.is_empty() && whole.is_empty() {
                first = piece;
                continue;
            }
            if whole.is_empty() {
                let room = if hint.exact().is_some() { announced.min(ROOM_BYTES_MAX) } else { 0 };
                whole.reserve(room.max(come));
                whole.extend_from_slice(&first);
                first = Bytes::new();
            }
            whole.extend_from_slice(&piece);
        }
        self.place.take_again().await?;
        Ok(if whole.is_empty() { first } else { whole.freeze() })
    }

    async fn piece(&mut self, limits: &BodyLimits, until: Instant) -> Result<Option<Bytes>, Problem> {
        loop {
            if self.body.is_end_stream() {
                return Ok(None);
            }
            let now = Instant::now();
            let at = until.min(now + limits.idle_max);
            let mut next = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx));
            let frame = match timeout_at(at.min(now + PLACE_KEPT), &mut next).await {
                Ok(frame) => frame,
                Err(_) => {
                    self.place.free();
                    timeout_at(at, next).await.map_err(|_| too_slow(limits, at == until))?
                }
            };
            match frame {
                None => return Ok(None),
                Some(Err(error)) => return Err(broken(&error)),
                // Trailers carry nothing for us.
                Some(Ok(frame)) => {
                    if let Ok(piece) = frame.into_data() {
                        return Ok(Some(piece));
                    }
                }
            }
        }
    }

    /// What remains of a refused request's body is read and thrown away beside the answer: a
    /// connection closed with bytes unread is reset, and the client would lose the answer. A
    /// client that still waits for "100 Continue" gets no chance to send it.
    pub fn discard(mut self, waits_for_continue: bool) {
        self.place = Place::default();
        if self.body.is_end_stream() || (waits_for_continue && !self.begun) {
            return;
        }
        tokio::spawn(timeout(DISCARD_TIME_MAX, async move {
            let mut left = DISCARD_BYTES_MAX;
            while let Some(Ok(frame)) = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await {
                let length = frame.data_ref().map_or(0, Bytes::len);
                match left.checked_sub(length) {
                    Some(rest) => left = rest,
                    None => break,
                }
            }
        }));
    }
}

impl Place {
    fn free(&mut self) {
        if let Some(place) = self.held.take() {
            self.freed = Some(Arc::clone(place.semaphore()));
        }
    }

    /// Who waits here goes before those that only begin.
    async fn take_again(&mut self) -> Result<(), Problem> {
        if let Some(places) = self.freed.take() {
            let place = timeout(PLACE_WAIT_MAX, places.acquire_owned()).await;
            self.held = Some(place.ok().and_then(Result::ok).ok_or_else(overloaded)?);
        }
        Ok(())
    }
}

fn too_slow(limits: &BodyLimits, is_out_of_time: bool) -> Problem {
    let cause = if is_out_of_time {
        format!("The body arrived at less than {BYTES_PER_SECOND_MIN} bytes a second for too long")
    } else {
        format!("No part of the body arrived for {} s", limits.idle_max.as_secs_f32())
    };
    Problem::new(ProblemKind::RequestTimeout, format!("{cause}. Nothing was stored; send it again."))
}

fn broken(error: &axum::Error) -> Problem {
    Problem::new(
        ProblemKind::BadBody,
        format!(
            "The body broke off or its framing is wrong ({error}). Nothing was stored; send the request again."
        ),
    )
}

/// No body, and no word of how long the one of a GET would be: a HEAD and a 304 must not say another length than that.
pub(crate) fn unmeasured() -> Body {
    Body::from_stream(empty::<Result<Bytes, Infallible>>())
}

// Small JSON bodies: one object, each field known and given once.

/// Longest JSON body that is read, in bytes.
const JSON_BYTES_MAX: usize = 4 * 1024;

/// Longest piece of a client's text that a problem repeats, in characters.
const SHOWN_CHARS_MAX: usize = 64;

/// The fields of an object as they were sent.
#[derive(Debug)]
pub(crate) struct Fields(Vec<(String, Value)>);

/// A body of such an object, read within its bounds.
pub(crate) struct JsonBody(pub Bytes);

impl<S: Service> FromRequestParts<Arc<App<S>>> for JsonBody {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App<S>>) -> Result<Self, Problem> {
        is_json(parts)?;
        let limits = BodyLimits { bytes_max: JSON_BYTES_MAX, ..app.body_limits };
        Upload::of(parts)?.read(&limits).await.map(JsonBody).map_err(json_too_large)
    }
}

impl Fields {
    /// Reads an object in which only `known` may appear.
    pub fn parse(bytes: &[u8], known: &[&str]) -> Result<Fields, Problem> {
        let bytes = unmarked(bytes)?;
        let fields: Fields = serde_json::from_slice(bytes).map_err(|error| bad_json(&error, known))?;
        for (at, (name, _)) in fields.0.iter().enumerate() {
            if !known.contains(&name.as_str()) {
                let detail = format!("'{}' is not known here. Known: {}.", shown(name), known.join(", "));
                return Err(Problem::new(ProblemKind::UnknownField, detail));
            }
            if fields.0.iter().take(at).any(|(earlier, _)| earlier == name) {
                let detail = format!("'{name}' is given more than once. Give it once.");
                return Err(Problem::new(ProblemKind::BadField, detail));
            }
        }
        Ok(fields)
    }

    /// Takes a field that must be there and be a text; `like` is an example of it.
    pub fn text(&mut self, name: &str, like: &str) -> Result<String, Problem> {
        let at = self.0.iter().position(|(given, _)| given == name);
        match at.map(|at| self.0.swap_remove(at).1) {
            Some(Value::String(text)) => Ok(text),
            Some(_) => Err(bad(format!("'{name}' is a text. Send {{\"{name}\": \"{like}\"}}."))),
            None => Err(bad(format!("'{name}' is missing. Send {{\"{name}\": \"{like}\"}}."))),
        }
    }

    /// Takes a text that may be missing.
    pub fn optional_text(&mut self, name: &str) -> Result<Option<String>, Problem> {
        let is_there = self.0.iter().any(|(given, _)| given == name);
        if is_there { self.text(name, "...").map(Some) } else { Ok(None) }
    }

    /// Takes a list of texts, and none where it is missing.
    pub fn texts(&mut self, name: &str) -> Result<Vec<String>, Problem> {
        let Some(at) = self.0.iter().position(|(given, _)| given == name) else { return Ok(Vec::new()) };
        serde_json::from_value(self.0.swap_remove(at).1)
            .map_err(|_| bad(format!("'{name}' is a list of texts. Send {{\"{name}\": [\"app/\"]}}.")))
    }

    /// Takes a field that is true or false, and false where it is missing.
    pub fn flag(&mut self, name: &str) -> Result<bool, Problem> {
        let at = self.0.iter().position(|(given, _)| given == name);
        match at.map(|at| self.0.swap_remove(at).1) {
            None => Ok(false),
            Some(Value::Bool(flag)) => Ok(flag),
            Some(_) => {
                Err(bad(format!("'{name}' is true or false. Send {{\"{name}\": true}}, or leave it out.")))
            }
        }
    }

    /// Takes a duration such as `30s` that must be there and lie within `least` and `most`.
    pub fn duration(&mut self, name: &str, least: Duration, most: Duration) -> Result<Duration, Problem> {
        let text = self.text(name, "30s")?;
        let time = humantime::parse_duration(&text).ok();
        time.filter(|time| (least..=most).contains(time)).ok_or_else(|| {
            let (least, most) = (humantime::format_duration(least), humantime::format_duration(most));
            bad(format!(
                "'{name}' is a duration with its unit from {least} to {most}, not '{}'. Send \
                 {{\"{name}\": \"30s\"}}.",
                shown(&text)
            ))
        })
    }
}

/// Fields in the order in which they stand, one that stands twice included.
impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Object;
        impl<'de> Visitor<'de> for Object {
            type Value = Fields;
            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("an object")
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Fields, A::Error> {
                let mut fields = Vec::new();
                while let Some(field) = map.next_entry()? {
                    fields.push(field);
                }
                Ok(Fields(fields))
            }
        }
        from.deserialize_map(Object)
    }
}

/// JSON as it may have been saved into a file: with a byte-order mark.
pub(crate) fn unmarked(json: &[u8]) -> Result<&[u8], Problem> {
    model::text::strip_bom(json).map_err(|error| {
        let detail = format!("The body is no JSON: {error}. Nothing was done.");
        Problem::new(ProblemKind::BadJson, detail)
    })
}

/// A web page of another origin may send any body without being asked, but not with this type.
fn is_json(parts: &Parts) -> Result<(), Problem> {
    let sent = parts.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let essence = sent.and_then(|text| text.split(';').next()).unwrap_or_default().trim();
    if essence.eq_ignore_ascii_case("application/json") {
        return Ok(());
    }
    let detail = "The body of this request is JSON. Send it with Content-Type: application/json.";
    Err(Problem::new(ProblemKind::UnsupportedMediaType, detail)
        .with(header::ACCEPT, HeaderValue::from_static("application/json")))
}

fn bad_json(error: &serde_json::Error, known: &[&str]) -> Problem {
    let detail =
        format!("The body is no JSON object ({error}). Send one with these fields: {}.", known.join(", "));
    Problem::new(ProblemKind::BadJson, detail)
}

pub(crate) fn bad(detail: String) -> Problem {
    Problem::new(ProblemKind::BadField, detail)
}

/// The refusal of a long body in the words of this kind of body.
fn json_too_large(problem: Problem) -> Problem {
    if problem.kind != ProblemKind::ValueTooLarge {
        return problem;
    }
    let detail = format!("The body of this request has at most {JSON_BYTES_MAX} bytes. Send a shorter one.");
    Problem::new(ProblemKind::BodyTooLarge, detail)
}

fn shown(text: &str) -> String {
    text.chars().take(SHOWN_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(body: &str) -> ProblemKind {
        let taken =
            Fields::parse(body.as_bytes(), &["peer"]).and_then(|mut fields| fields.text("peer", "n2"));
        taken.unwrap_err().kind
    }

    #[test]
    fn an_object_has_known_fields_each_given_once() {
        for body in [" {\"peer\": \"n2\"} ", "\u{feff}{\"peer\": \"n2\"}\r\n"] {
            let mut fields = Fields::parse(body.as_bytes(), &["peer"]).unwrap();
            assert_eq!(fields.text("peer", "n2").unwrap(), "n2");
        }
        for body in ["", "{", "[]", "7", "null", "\"peer\"", "{\"peer\":\"a\"} x", "{\"peer\":}", "peer=n2"] {
            assert_eq!(refused(body), ProblemKind::BadJson, "{body}");
        }
        for body in ["{\"pear\":\"n2\"}", "{\"peer\":\"n2\",\"x\":1}", "{\"\":1}", "{\"Peer\":\"n2\"}"] {
            assert_eq!(refused(body), ProblemKind::UnknownField, "{body}");
        }
        for body in ["{}", "{\"peer\":7}", "{\"peer\":null}", "{\"peer\":\"a\",\"p\\u0065er\":\"b\"}"] {
            assert_eq!(refused(body), ProblemKind::BadField, "{body}");
        }
        assert_eq!(refused(&"[".repeat(1_000_000)), ProblemKind::BadJson);
    }

    #[test]
    fn a_duration_has_a_unit_and_bounds() {
        let (least, most) = (Duration::from_secs(1), Duration::from_secs(600));
        let read = |text: &str| {
            let body = serde_json::json!({ "isolate": text }).to_string();
            Fields::parse(body.as_bytes(), &["isolate"]).unwrap().duration("isolate", least, most)
        };
        for (text, seconds) in [("30s", 30), ("1s", 1), ("10m", 600), ("1m 30s", 90), ("1000ms", 1)] {
            assert_eq!(read(text).unwrap(), Duration::from_secs(seconds), "{text}");
        }
        for text in ["", "30", "0s", "999ms", "601s", "-1s", "1h", "99999999999999999999s", "s"] {
            assert_eq!(read(text).unwrap_err().kind, ProblemKind::BadField, "{text}");
        }
        assert!(read("").unwrap_err().detail.contains("from 1s to 10m"));
    }
}
