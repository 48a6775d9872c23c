//! Change notifications: `/v1/watch` streams server-sent events, and a GET with `wait` long-polls one key.

use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use api::{KeyContent, KeyRepr, WarningType, WatchInterruption};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::unfold;
use futures_util::{Stream, StreamExt};
use model::Key;
use serde::Serialize;
use service::{
    Access, ChangeStream, DisconnectReason, EventEncoder, EventId, EventStream, ListItem, ListRow,
    Permission, Readiness, ResetReason, Service, ServiceError, TIMEOUT_MIN, WatchEvent, WatchRequest,
};
use tokio::time::{Instant, sleep, timeout_at};

use crate::handlers::forward;
use crate::problem::{Problem, ProblemKind};
use crate::request::accept::{accepts_explicitly, with_vary_accept};
use crate::request::extensions::AdmittedRequest;
use crate::request::options::{parse_duration, parse_values, single_header};
use crate::request::target::{Query, check_key_length};
use crate::response::rows::{append_row, to_content};
use crate::state::app::App;

/// The maximum `wait` of a long poll.
pub const LONG_POLL_TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// The maximum `timeout` of a watch.
const WATCH_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

const HEARTBEAT_INTERVALS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(300);
const CONTACT_CHECK_INTERVAL: Duration = Duration::from_millis(500);

const EVENT_STREAM_TYPE: &str = "text/event-stream";
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// The header that stops nginx and similar proxies from buffering events.
const X_ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// Streams the changes to all keys under a prefix.
pub(crate) async fn watch<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, _) = request.into_parts();
    let mut query = Query::parse(
        parts.uri.query(),
        &["prefix", "values", "metadata", "initial", "renewals", "heartbeat", "timeout", "last_event_id"],
    )?;
    let prefix = check_key_length("prefix", query.take("prefix"))?.unwrap_or_default();
    access.check_prefix(Permission::Read, &prefix)?;
    let as_of = app.follower_as_of().for_prefix(&app, &prefix);
    let (include_values, as_text) = parse_values(&mut query)?;
    let encoder = sse_encoder(as_text, query.take_optional_bool("metadata")?.unwrap_or(true));
    let request = WatchRequest {
        prefix,
        include_values,
        resume_after: parse_last_event_id(&parts, query.take("last_event_id"))?,
        sends_snapshots: query.take_bool("initial")?,
        omits_renewals: query.take_optional_bool("renewals")? == Some(false),
        heartbeat_interval: parse_heartbeat_interval(query.take("heartbeat"))?,
    };
    if request.omits_renewals && !request.sends_snapshots {
        let detail = "'renewals=false' omits the values that this watch has already sent, so the watch must send the \
                      current values first. Add initial=true.";
        return Err(Problem::new(ProblemKind::BadParameter, detail));
    }
    let timeout = parse_watch_timeout(query.take("timeout"))?;
    let limits = ContactLimits::new(&app, &access, &parts.headers);
    let events = app.service.watch(&access, request, encoder).await?;
    let events = cut_on(events, async move { limits.exceeded(&app).await }).map(Ok::<_, Infallible>);
    let body = match timeout {
        None => Body::from_stream(events),
        Some(timeout) => Body::from_stream(events.take_until(Box::pin(sleep(timeout)))),
    };
    Ok(as_of.add_to(with_vary_accept(event_stream_response(body))))
}

/// Ends `events` with a disconnect event once `problem` occurs.
fn cut_on(events: EventStream, problem: impl Future<Output = Problem>) -> impl Stream<Item = Bytes> {
    unfold(events.take_until(Box::pin(problem)), |mut events| async {
        let chunk = match events.next().await {
            Some(chunk) => chunk,
            None => retry_event(DisconnectReason::NotReady, &events.take_result()?.detail),
        };
        Some((chunk, events))
    })
}

/// The contact with other members that a watch or a long poll needs for as long as it is open.
pub(crate) struct ContactLimits {
    access: Access,
    requires_majority: bool,
    /// A load balancer moves only new requests away from an isolated node, so the node ends the older ones.
    ends_when_isolated: bool,
}

impl ContactLimits {
    pub fn new<S: Service>(app: &App<S>, access: &Access, headers: &HeaderMap) -> Self {
        let ends_when_isolated = !app.options.ready_when_isolated && !is_isolated(app, access);
        Self {
            access: access.clone(),
            requires_majority: forward::requires_majority(headers),
            ends_when_isolated,
        }
    }

    pub async fn exceeded<S: Service>(&self, app: &App<S>) -> Problem {
        if !self.requires_majority && !self.ends_when_isolated {
            return std::future::pending().await;
        }
        loop {
            sleep(CONTACT_CHECK_INTERVAL).await;
            if let Err(problem) = forward::check_majority(app, self.requires_majority) {
                return problem;
            }
            if self.ends_when_isolated && is_isolated(app, &self.access) {
                return ServiceError::NotReady {
                    reason: "this node is isolated from the other members".into(),
                }
                .into();
            }
        }
    }
}

fn is_isolated<S: Service>(app: &App<S>, access: &Access) -> bool {
    // The first check is much cheaper, and decides on a healthy node.
    !app.service.reaches_majority()
        && matches!(app.service.readiness(access), Readiness::Ready(warnings)
            if warnings.iter().any(|warning| warning.kind == WarningType::Isolated.name()))
}

fn event_stream_response(events: Body) -> Response {
    let mut response = Response::new(events);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(EVENT_STREAM_TYPE));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_ACCEL_BUFFERING, HeaderValue::from_static("no"));
    response
}

/// Returns whether the request asks for an event stream, as a browser's `EventSource` does.
pub(crate) fn accepts_event_stream(parts: &Parts) -> bool {
    parts.method == Method::GET && accepts_explicitly(&parts.headers, EVENT_STREAM_TYPE)
}

/// Converts a 503 problem to a 200 response that contains a single disconnect event. Returns `None` for other
/// problems.
///
/// An `EventSource` stops permanently after any status other than 200, but reconnects after a stream ends. A
/// temporary error must therefore be sent as an event.
pub(crate) fn retry_event_response(problem: &Problem) -> Option<Response> {
    let is_retryable = problem.kind.status() == StatusCode::SERVICE_UNAVAILABLE;
    let reason = match problem.kind {
        ProblemKind::Overloaded => DisconnectReason::Overloaded,
        _ => DisconnectReason::NotReady,
    };
    is_retryable.then(|| with_vary_accept(event_stream_response(retry_event(reason, &problem.detail).into())))
}

/// Parses the ID of the last event that the client received. The header takes precedence over the parameter.
/// When a client reconnects automatically, it reuses the original URL, so only the header has the latest ID.
fn parse_last_event_id(parts: &Parts, parameter: Option<Vec<u8>>) -> Result<Option<EventId>, Problem> {
    let header = single_header(&parts.headers, &LAST_EVENT_ID)?;
    let (kind, bytes) = match (header, &parameter) {
        (Some(header), _) => (ProblemKind::BadHeader, header.as_bytes()),
        (None, Some(parameter)) => (ProblemKind::BadParameter, parameter.as_slice()),
        (None, None) => return Ok(None),
    };
    let id = std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok());
    id.map(Some).ok_or_else(|| {
        let detail = "The last event id is malformed. Send the id of an event unchanged, or omit it and \
                      list the keys again.";
        Problem::new(kind, detail)
    })
}

fn parse_watch_timeout(param: Option<Vec<u8>>) -> Result<Option<Duration>, Problem> {
    let detail = "'timeout' must be a duration with a unit, from 1ms to 24h. Omit it to watch indefinitely.";
    parse_duration_within(param, TIMEOUT_MIN..=WATCH_TIMEOUT_MAX, detail)
}

fn parse_heartbeat_interval(param: Option<Vec<u8>>) -> Result<Option<Duration>, Problem> {
    let detail = "'heartbeat' must be a duration with a unit, from 100ms to 5m. Omit it for 15s.";
    parse_duration_within(param, HEARTBEAT_INTERVALS, detail)
}

/// Parses the `wait` parameter of a GET.
pub(crate) fn parse_long_poll_timeout(param: Option<Vec<u8>>) -> Result<Option<Duration>, Problem> {
    let detail = "'wait' must be a duration with a unit, from 1ms to 10m. Use wait=30s, for example, and repeat \
                  the request when it returns.";
    parse_duration_within(param, TIMEOUT_MIN..=LONG_POLL_TIMEOUT_MAX, detail)
}

fn parse_duration_within(
    param: Option<Vec<u8>>,
    range: RangeInclusive<Duration>,
    detail: &'static str,
) -> Result<Option<Duration>, Problem> {
    let Some(bytes) = param else { return Ok(None) };
    let duration =
        parse_duration(&String::from_utf8_lossy(&bytes)).ok().filter(|duration| range.contains(duration));
    duration.map(Some).ok_or_else(|| Problem::new(ProblemKind::BadParameter, detail))
}

/// The state of a GET that waits until the key differs from the client's version.
pub(crate) struct LongPoll {
    changes: ChangeStream,
    deadline: Instant,
    /// Whether the client named a version in `If-None-Match`.
    client_has_value: bool,
    stream_ended: bool,
}

impl LongPoll {
    /// Subscribes to the key's changes. Call this before the first read, so that no change is missed.
    pub async fn start<S: Service>(
        app: &App<S>,
        access: &Access,
        key: &Key,
        timeout: Duration,
        headers: &HeaderMap,
    ) -> Result<LongPoll, Problem> {
        let deadline = Instant::now() + timeout;
        let changes = app.service.watch_key(access, key.clone()).await?;
        Ok(LongPoll {
            changes,
            deadline,
            client_has_value: headers.contains_key(header::IF_NONE_MATCH),
            stream_ended: false,
        })
    }

    /// Returns whether the result of a read ends the wait.
    pub fn should_respond(&self, result: &Result<Response, Problem>) -> bool {
        match result {
            // A follower relays a member's 404 as a response rather than as a problem.
            Ok(response) if response.status() == StatusCode::NOT_FOUND => self.client_has_value,
            Ok(response) => response.status() != StatusCode::NOT_MODIFIED,
            // If the client has a value, a missing key means that the value is gone, which is a change. A
            // client without a value waits for the key to be created.
            Err(problem) => problem.kind != ProblemKind::KeyNotFound || self.client_has_value,
        }
    }

    /// Waits for a change to the key or for the end of the change stream. Returns true in both cases, so that
    /// the caller reads the key again. Returns false if the timeout elapses, or if the stream had already
    /// ended in an earlier call.
    pub async fn wait_for_change(&mut self) -> bool {
        if self.stream_ended {
            return false;
        }
        let next_change = timeout_at(self.deadline, self.changes.next()).await;
        // If the stream has ended, one more read will return the error that explains why.
        self.stream_ended = matches!(next_change, Ok(None));
        next_change.is_ok()
    }
}

/// Returns an encoder of server-sent events. With `as_text`, it sends values as text if they are UTF-8.
fn sse_encoder(as_text: bool, with_metadata: bool) -> EventEncoder {
    match (as_text, with_metadata) {
        (false, true) => EventEncoder { name: "server-sent events", encode: encode_watch_event },
        (true, true) => EventEncoder {
            name: "server-sent events with text",
            encode: |event| encode_in_format(event, true, true),
        },
        (false, false) => EventEncoder {
            name: "server-sent events without metadata",
            encode: |event| encode_in_format(event, false, false),
        },
        (true, false) => EventEncoder {
            name: "server-sent events with text and without metadata",
            encode: |event| encode_in_format(event, true, false),
        },
    }
}

fn encode_watch_event(event: &WatchEvent<'_>) -> Bytes {
    encode_in_format(event, false, true)
}

fn encode_in_format(event: &WatchEvent<'_>, as_text: bool, with_metadata: bool) -> Bytes {
    let put = |id, key: &Key, item: &ListItem| {
        if !with_metadata {
            let content = to_content(item.value.as_ref(), as_text);
            return encode_event("put", id, &KeyContent { key: key.clone(), content });
        }
        let mut data = Vec::new();
        append_row(&ListRow::Key(key.clone(), Some(item.clone())), as_text, &mut data);
        frame_event("put", id, &data)
    };
    match *event {
        WatchEvent::Put { id, key, ref item } => put(Some(id), key, item),
        WatchEvent::SnapshotItem { key, item: Some(ref item) } => put(None, key, item),
        WatchEvent::SnapshotItem { key, item: None } => {
            encode_event("delete", None, &KeyRepr { key: key.clone() })
        }
        WatchEvent::SnapshotStart { reason } => {
            let detail =
                format!("{} The current values follow, up to the event 'synced'.", reset_cause(reason));
            // The empty ID clears the client's last one, so that a reconnect starts the snapshot again.
            [b"id: \n", &encode_event("reset", None, &WatchInterruption { reason, detail })[..]]
                .concat()
                .into()
        }
        WatchEvent::SnapshotPending => ": beat\n\n".into(),
        WatchEvent::Synced { id, report } => encode_event("synced", Some(id), &report),
        WatchEvent::Freshness { id, report } => encode_event("heartbeat", id, &report),
        WatchEvent::Delete { id, key } | WatchEvent::Expire { id, key } => {
            encode_event("delete", Some(id), &KeyRepr { key: key.clone() })
        }
        WatchEvent::Reset { id, reason } => {
            let detail =
                format!("{} List the keys again, then continue with this watch.", reset_cause(reason));
            encode_event("reset", Some(id), &WatchInterruption { reason, detail })
        }
        // Clients ignore the comment line `: beat`. The `id` line updates their last event ID.
        WatchEvent::Heartbeat { id } => format!(": beat\nid: {id}\n\n").into(),
        WatchEvent::Disconnect { reason, detail } => {
            // On the wire, the disconnect event is called `cut`.
            encode_event("cut", None, &WatchInterruption { reason, detail: detail.to_owned() })
        }
    }
}

fn reset_cause(reason: ResetReason) -> &'static str {
    match reason {
        ResetReason::Initial => "The watch has started.",
        ResetReason::OtherIncarnation => {
            "The last event came from another node, or from before this node restarted."
        }
        ResetReason::TooOld => "The last event is older than this node's change log.",
        ResetReason::TooMany => "Too many keys changed for this node to report them individually.",
    }
}

/// How long a browser should wait before it reconnects after a temporary error.
const RETRY_DELAY_MS: u32 = 2_000;

/// Encodes a disconnect event that also sets the client's reconnection delay.
fn retry_event(reason: DisconnectReason, detail: &str) -> Bytes {
    let event = encode_watch_event(&WatchEvent::Disconnect { reason, detail });
    [format!("retry: {RETRY_DELAY_MS}\n").as_bytes(), &event].concat().into()
}

fn encode_event(name: &str, id: Option<EventId>, data: &impl Serialize) -> Bytes {
    // Serializing strings and numbers cannot fail. Compact JSON has no line breaks, so it fits on one `data`
    // line.
    frame_event(name, id, &serde_json::to_vec(data).unwrap_or_default())
}

fn frame_event(name: &str, id: Option<EventId>, data: &[u8]) -> Bytes {
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    [format!("event: {name}\n{id}data: ").as_bytes(), data, b"\n\n"].concat().into()
}

#[cfg(test)]
pub(crate) mod spec {
    use crate::openapi::builder::*;

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![Endpoint("/v1/watch", Get, watch())]
    }

    fn watch() -> OperationSpec {
        let description = "Streams server-sent events. `put` and `delete` carry the key and its current \
                           state. `reset` means that changes may be missing, so the client must list the \
                           keys again. `cut` means that the node is ending the watch, and gives the reason. \
                           Changes are reported whether they came from a client, another member or a \
                           repair. With `initial`, each `reset` is followed by the current values and `synced`. \
                           `synced` and `heartbeat` tell how current the events are.";
        OperationSpec::new("watch", "Watch for changes", description)
            .tag(tag::BULK)
            .parameters([params::prefix_param()])
            .parameters(params::watch_params())
            .response(
                StatusCode::OK,
                "Events, as they happen.",
                &[FOLLOWER_AS_OF, STALE],
                [event_stream_body()],
            )
            .problems(&[COMMON_PROBLEMS, &[BadHeader]])
    }

    /// Describes a single event of the stream.
    fn event_stream_body() -> BodySpec {
        let event_names =
            params::string().enum_values(Some(["put", "delete", "reset", "cut", "synced", "heartbeat"]));
        let event = strict_object()
            .property("event", event_names)
            .property("id", params::string())
            .property("data", params::string());
        BodySpec::new("text/event-stream", event)
    }
}

#[cfg(test)]
mod tests {
    use model::{Dot, Hlc, WriterId};
    use service::SiblingData;

    use super::*;

    // An incarnation is one run of a node. Event IDs are valid only within one incarnation.
    const ID: EventId = EventId { incarnation: WriterId(0xab), sequence: 17 };

    /// Returns a sibling, which is one of a key's concurrent values. Its `dot` is the ID of its write.
    fn sibling(value: &'static str) -> SiblingData {
        let dot = Dot { hlc: Hlc::new(1_700_000_000_123, 0), writer: WriterId(1) };
        let content_type = Some("text/plain".to_owned());
        SiblingData { value: value.into(), content_type, etag: "e1".into(), dot, expires_ms: None }
    }

    #[test]
    fn encodes_events_as_name_id_and_single_json_line() {
        let key = Key::new("a b\n").unwrap();
        let text = |event: WatchEvent<'_>| String::from_utf8(encode_watch_event(&event).to_vec()).unwrap();
        assert_eq!(
            text(WatchEvent::from_change(ID, &key, &[sibling("x\ny"), sibling("z")], true)),
            "event: put\nid: 00000000000000ab-17\ndata: {\"key\":\"a%20b%0A\",\"size\":3,\"etag\":\"e1\",\
             \"content_type\":\"text/plain\",\"dot\":\"1700000000123.0@0000000000000001\",\
             \"time\":\"2023-11-14T22:13:20.123Z\",\"siblings\":2,\"expires\":null,\"value\":\"eAp5\"}\n\n"
        );
        assert!(!text(WatchEvent::from_change(ID, &key, &[sibling("x")], false)).contains("value"));
        assert_eq!(
            text(WatchEvent::from_change(ID, &key, &[], true)),
            "event: delete\nid: 00000000000000ab-17\ndata: {\"key\":\"a%20b%0A\"}\n\n"
        );
        // On the wire, `OtherIncarnation` is called `other-life`.
        assert!(
            text(WatchEvent::Reset { id: ID, reason: ResetReason::OtherIncarnation })
                .contains("\"reason\":\"other-life\"")
        );
        let disconnect =
            text(WatchEvent::Disconnect { reason: DisconnectReason::TooSlow, detail: "Read faster." });
        assert_eq!(disconnect, "event: cut\ndata: {\"reason\":\"too-slow\",\"detail\":\"Read faster.\"}\n\n");
        assert_eq!(text(WatchEvent::Heartbeat { id: ID }), ": beat\nid: 00000000000000ab-17\n\n");
    }
}
