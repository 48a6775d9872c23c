//! Watching keys: a stream of events, and a GET that waits for another value.

use std::convert::Infallible;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use api::{KeyRepr, WatchInterruption};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use model::{KEY_BYTES_MAX, Key, WriterId};
use serde::Serialize;
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout_at};

use crate::accept::{accepts_explicitly, with_vary_accept};
use crate::access::Permission;
use crate::app::App;
use crate::list;
use crate::middleware::AdmittedRequest;
use crate::options::{parse_ttl, single_header};
use crate::problem::{Problem, ProblemKind};
use crate::service::{ListItem, Service, Version};
use crate::target::Query;

/// Longest wait of a GET for another value.
pub const WAIT_TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// Longest time after which a watch may be told to end.
const WATCH_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Times are counted in milliseconds.
const TIMEOUT_MIN: Duration = Duration::from_millis(1);

const EVENT_STREAM_TYPE: &str = "text/event-stream";
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// Tells proxies of nginx' kind to hand events on as they come.
const X_ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// A client's watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchRequest {
    /// Only keys that begin with these bytes; 0 to 1,024 of them.
    pub prefix: Vec<u8>,
    /// Whether events carry values.
    pub include_values: bool,
    /// The last event that the client has seen: it is told what changed since. `None`: what changes from now on.
    pub resume_after: Option<EventId>,
}

/// A watch under way: server-sent events, each piece whole ones, until the watch ends.
pub type EventStream = BoxStream<'static, Bytes>;

/// Rings whenever something has changed, once for several changes in quick succession, and ends with the node's service.
pub type ChangeStream = BoxStream<'static, ()>;

/// The events of all keys under a prefix.
pub(crate) async fn watch<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, _) = request.into_parts();
    let mut query = Query::parse(parts.uri.query(), &["prefix", "values", "timeout", "last_event_id"])?;
    let prefix = query.take("prefix").unwrap_or_default();
    if prefix.len() > KEY_BYTES_MAX {
        let detail = format!("'prefix' has at most {KEY_BYTES_MAX} bytes, as a key has. Use a shorter one.");
        return Err(Problem::new(ProblemKind::BadParameter, detail));
    }
    access.check_prefix(Permission::Read, &prefix)?;
    let include_values = query.take_bool("values")?;
    let resume_after = parse_last_event_id(&parts, query.take("last_event_id"))?;
    let timeout = parse_watch_timeout(query.take("timeout"))?;
    let events = app.service.watch(WatchRequest { prefix, include_values, resume_after }).await?;
    let events = events.map(Ok::<_, Infallible>).take_until(Box::pin(app.wait_for_revocation(&parts)));
    Ok(with_vary_accept(event_stream_response(match timeout {
        None => Body::from_stream(events),
        Some(timeout) => Body::from_stream(events.take_until(Box::pin(sleep(timeout)))),
    })))
}

fn event_stream_response(events: Body) -> Response {
    let mut response = Response::new(events);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(EVENT_STREAM_TYPE));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_ACCEL_BUFFERING, HeaderValue::from_static("no"));
    response
}

/// Whether a request asks for events as a browser's `EventSource` does.
pub(crate) fn accepts_event_stream(parts: &Parts) -> bool {
    parts.method == Method::GET && accepts_explicitly(&parts.headers, EVENT_STREAM_TYPE)
}

/// An `EventSource` gives up for ever at any status but 200, and comes again after an answer that ends. So where a refusal passes, it is
/// told so by an event.
pub(crate) fn retry_event_response(problem: &Problem) -> Option<Response> {
    let is_retryable = problem.kind.status() == StatusCode::SERVICE_UNAVAILABLE;
    let reason = match problem.kind {
        ProblemKind::Overloaded => DisconnectReason::Overloaded,
        _ => DisconnectReason::NotReady,
    };
    is_retryable.then(|| with_vary_accept(event_stream_response(retry_event(reason, &problem.detail).into())))
}

/// Of header and parameter the header counts: whoever connects again by itself sends it, with the first URL.
fn parse_last_event_id(parts: &Parts, parameter: Option<Vec<u8>>) -> Result<Option<EventId>, Problem> {
    let header = single_header(&parts.headers, &LAST_EVENT_ID)?;
    let (kind, bytes) = match (header, &parameter) {
        (Some(header), _) => (ProblemKind::BadHeader, header.as_bytes()),
        (None, Some(parameter)) => (ProblemKind::BadParameter, parameter.as_slice()),
        (None, None) => return Ok(None),
    };
    let id = std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok());
    id.map(Some).ok_or_else(|| {
        let detail = "The last event's id is none of this API. Send the id of an event unchanged, or none and list \
                      the keys again.";
        Problem::new(kind, detail)
    })
}

/// After how long a watch is to end, if it is.
fn parse_watch_timeout(param: Option<Vec<u8>>) -> Result<Option<Duration>, Problem> {
    let Some(bytes) = param else { return Ok(None) };
    let timeout = parse_ttl(&String::from_utf8_lossy(&bytes)).ok();
    let timeout = timeout.filter(|timeout| (TIMEOUT_MIN..=WATCH_TIMEOUT_MAX).contains(timeout));
    timeout.map(Some).ok_or_else(|| {
        let detail = "'timeout' is a time from 1ms to 24h with its unit. Leave it out for a watch that does not end by itself.";
        Problem::new(ProblemKind::BadParameter, detail)
    })
}

/// How long a GET may wait.
pub(crate) fn parse_wait_timeout(param: Option<Vec<u8>>) -> Result<Option<Duration>, Problem> {
    let Some(bytes) = param else { return Ok(None) };
    let timeout = parse_ttl(&String::from_utf8_lossy(&bytes)).ok();
    let timeout = timeout.filter(|timeout| (TIMEOUT_MIN..=WAIT_TIMEOUT_MAX).contains(timeout));
    timeout.map(Some).ok_or_else(|| {
        let detail =
            "'wait' is a time from 1ms to 10m with its unit. Write it like wait=30s, and ask again after it.";
        Problem::new(ProblemKind::BadParameter, detail)
    })
}

/// A read that waits for something that its client does not hold.
pub(crate) struct LongPoll {
    changes: ChangeStream,
    deadline: Instant,
    client_has_value: bool,
    stream_ended: bool,
}

impl LongPoll {
    /// Begins to listen: before the first read, so that no change falls in between.
    pub async fn start<S: Service>(
        app: &App<S>,
        key: &Key,
        timeout: Duration,
        headers: &HeaderMap,
    ) -> Result<LongPoll, Problem> {
        let deadline = Instant::now() + timeout;
        let changes = app.service.watch_key(key.clone()).await?;
        Ok(LongPoll {
            changes,
            deadline,
            client_has_value: headers.contains_key(header::IF_NONE_MATCH),
            stream_ended: false,
        })
    }

    /// Whether an answer is what the client waits for.
    pub fn should_respond(&self, result: &Result<Response, Problem>) -> bool {
        match result {
            Ok(response) => response.status() != StatusCode::NOT_MODIFIED,
            Err(problem) => problem.kind != ProblemKind::KeyNotFound || self.client_has_value,
        }
    }

    /// Waits until another read may bring news. False after the time: there is none.
    pub async fn changed(&mut self) -> bool {
        if self.stream_ended {
            return false;
        }
        let next_change = timeout_at(self.deadline, self.changes.next()).await;
        // Why the bell has ended, one more read says.
        self.stream_ended = matches!(next_change, Ok(None));
        next_change.is_ok()
    }
}

// The events of a watch, as server-sent events.

/// How far a watch has come: a change of one incarnation of a node. Nothing is missing up to there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventId {
    /// The node's incarnation.
    pub incarnation: WriterId,
    /// The number of the change in that incarnation.
    pub sequence: u64,
}

/// A text that is no [`EventId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("an event id is 16 hexadecimal digits, a minus sign and a number")]
pub struct EventIdError;

impl fmt::Display for EventId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.incarnation, self.sequence)
    }
}

impl FromStr for EventId {
    type Err = EventIdError;

    fn from_str(text: &str) -> Result<Self, EventIdError> {
        let (incarnation, sequence) = text.split_once('-').ok_or(EventIdError)?;
        let is_numeric = !sequence.is_empty() && sequence.bytes().all(|byte| byte.is_ascii_digit());
        let sequence = sequence.parse().ok().filter(|_| is_numeric).ok_or(EventIdError)?;
        Ok(EventId { incarnation: incarnation.parse().map_err(|_| EventIdError)?, sequence })
    }
}

/// Why a watch cannot tell all changes since an event, or since it was connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ResetReason {
    /// The event is of another node, or from before this node's last start.
    OtherLife,
    /// The event lies too far back.
    TooOld,
    /// There were more changes at once than the node keeps.
    TooMany,
}

/// Why a watch ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum DisconnectReason {
    /// Its reader took the events so slowly that the node does not know any more what it lacks.
    TooSlow,
    /// The node does not serve clients, or not any more.
    NotReady,
    /// The node has as many watches as it takes.
    Overloaded,
}

/// What is under a key now, after a change: `put` with the latest of its siblings, and its value if `values`; `delete`
/// where there is none.
pub fn change_event(id: EventId, key: &Key, siblings: &[Version], include_values: bool) -> Bytes {
    let Some(winner) = siblings.first() else {
        return encode_event("delete", Some(id), &KeyRepr { key: key.clone() });
    };
    let put = list::to_listed(key.clone(), ListItem::from_winner(winner, siblings.len(), include_values));
    encode_event("put", Some(id), &put)
}

/// Changes may be missing in front of this one: the reader lists again, then goes on.
pub fn reset_event(id: EventId, reason: ResetReason) -> Bytes {
    let detail = match reason {
        ResetReason::OtherLife => {
            "The last event was of another node, or of this one before it was restarted. List again, then go on here."
        }
        ResetReason::TooOld => {
            "The last event is older than what this node remembers. List again, then go on here."
        }
        ResetReason::TooMany => {
            "More keys changed at once than this node can tell one by one. List again, then go on here."
        }
    };
    encode_event("reset", Some(id), &WatchInterruption { reason, detail: detail.to_owned() })
}

/// The last event of a watch that the node ends. Not all that happened before it may have been told: it has no id, so that
/// a reader goes on from the one before.
pub fn disconnect_event(reason: DisconnectReason, detail: &str) -> Bytes {
    encode_event("cut", None, &WatchInterruption { reason, detail: detail.to_owned() })
}

/// How long a browser is to leave a node alone that has turned it away.
const RETRY_DELAY_MS: u32 = 2_000;

/// The same to a reader that is turned away, and is to come again.
fn retry_event(reason: DisconnectReason, detail: &str) -> Bytes {
    [format!("retry: {RETRY_DELAY_MS}\n").as_bytes(), &disconnect_event(reason, detail)].concat().into()
}

/// No event: it says that the connection lives, and how far the watch has come.
pub fn heartbeat_event(id: EventId) -> Bytes {
    format!(": beat\nid: {id}\n\n").into()
}

fn encode_event(name: &str, id: Option<EventId>, data: &impl Serialize) -> Bytes {
    // Strings and numbers: this cannot fail. JSON has no line break of its own.
    let data = serde_json::to_string(data).unwrap_or_default();
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    format!("event: {name}\n{id}data: {data}\n\n").into()
}

#[cfg(test)]
pub(crate) mod spec {
    use crate::openapi::builder::*;

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![Endpoint("/v1/watch", Get, watch())]
    }

    fn watch() -> OperationSpec {
        let description = "Server-sent events: `put` and `delete` with the key and what is there now, `reset` where changes may be missing \
                     (list again), `cut` where the node ends the watch, with the reason. Changes come whatever road they took: a \
                     client's write, another member, a repair.";
        OperationSpec::new("watch", "Follow what changes", description)
            .tag(tag::BULK)
            .parameters([take::prefix()])
            .parameters(take::watch_params())
            .response(StatusCode::OK, "Events, as they happen.", &[], [event_stream_body()])
            .problems(&[COMMON_PROBLEMS, &[BadHeader]])
    }

    /// Each event of a stream.
    fn event_stream_body() -> BodySpec {
        let names = take::string().enum_values(Some(["put", "delete", "reset", "cut"]));
        let event = strict_object()
            .property("event", names)
            .property("id", take::string())
            .property("data", take::string());
        BodySpec::new("text/event-stream", event)
    }
}

#[cfg(test)]
mod tests {
    use model::{Dot, Hlc};

    use super::*;

    const ID: EventId = EventId { incarnation: WriterId(0xab), sequence: 17 };

    fn version(value: &'static str) -> Version {
        let dot = Dot { hlc: Hlc::new(1_700_000_000_123, 0), writer: WriterId(1) };
        let content_type = Some("text/plain".to_owned());
        Version { value: value.into(), content_type, etag: "e1".into(), dot, expires_ms: None }
    }

    #[test]
    fn event_id_round_trips_and_rejects_malformed_input() {
        assert_eq!(ID.to_string(), "00000000000000ab-17");
        assert_eq!("00000000000000ab-17".parse(), Ok(ID));
        for malformed in [
            "",
            "-",
            "17",
            "ab-17",
            "00000000000000ab-",
            "00000000000000ab--1",
            "00000000000000ab-+1",
            "00000000000000ab-1 ",
            "00000000000000ab-18446744073709551616",
            "00000000000000zz-1",
            "00000000000000ab17",
        ] {
            assert_eq!(malformed.parse::<EventId>(), Err(EventIdError), "{malformed}");
        }
    }

    #[test]
    fn encodes_events_as_name_id_and_single_json_line() {
        let key = Key::new("a b\n").unwrap();
        let text = |event: Bytes| String::from_utf8(event.to_vec()).unwrap();
        assert_eq!(
            text(change_event(ID, &key, &[version("x\ny"), version("z")], true)),
            "event: put\nid: 00000000000000ab-17\ndata: {\"key\":\"a%20b%0A\",\"size\":3,\"etag\":\"e1\",\
             \"content_type\":\"text/plain\",\"dot\":\"1700000000123.0@0000000000000001\",\
             \"time\":\"2023-11-14T22:13:20.123Z\",\"siblings\":2,\"expires\":null,\"value\":\"eAp5\"}\n\n"
        );
        assert!(!text(change_event(ID, &key, &[version("x")], false)).contains("value"));
        assert_eq!(
            text(change_event(ID, &key, &[], true)),
            "event: delete\nid: 00000000000000ab-17\ndata: {\"key\":\"a%20b%0A\"}\n\n"
        );
        assert!(text(reset_event(ID, ResetReason::OtherLife)).contains("\"reason\":\"other-life\""));
        let disconnect = text(disconnect_event(DisconnectReason::TooSlow, "Read faster."));
        assert_eq!(disconnect, "event: cut\ndata: {\"reason\":\"too-slow\",\"detail\":\"Read faster.\"}\n\n");
        assert_eq!(text(heartbeat_event(ID)), ": beat\nid: 00000000000000ab-17\n\n");
    }
}
