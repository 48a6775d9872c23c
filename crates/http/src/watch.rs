//! Watching keys: a stream of events, and a GET that waits for another value.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use model::{KEY_BYTES_MAX, Key};
use tokio::time::{Instant, sleep, timeout_at};

use crate::accept::{asks_for, varies};
use crate::access::Permission;
use crate::app::App;
use crate::layers::Admitted;
use crate::options::{parse_ttl, single};
use crate::problem::{Problem, ProblemKind};
use crate::service::Service;
use crate::stream::{CutReason, EventId, turned_away};
use crate::target::Query;

/// Longest wait of a GET for another value.
pub const WAIT_TIME_MAX: Duration = Duration::from_secs(600);

/// Longest time after which a watch may be told to end.
const WATCH_TIME_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Times are counted in milliseconds.
const TIME_MIN: Duration = Duration::from_millis(1);

const EVENTS: &str = "text/event-stream";
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// Tells proxies of nginx' kind to hand events on as they come.
const BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// A client's watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchRequest {
    /// Only keys that begin with these bytes; 0 to 1,024 of them.
    pub prefix: Vec<u8>,
    /// Whether events carry values.
    pub values: bool,
    /// The last event that the client has seen: it is told what changed since. `None`: what changes from now on.
    pub after: Option<EventId>,
}

/// A watch under way: server-sent events, each piece whole ones, until the watch ends.
pub type Watch = BoxStream<'static, Bytes>;

/// Rings whenever something has changed, once for several changes in quick succession, and ends with the node's service.
pub type Bell = BoxStream<'static, ()>;

/// The events of all keys under a prefix.
pub(crate) async fn watch<S: Service>(
    State(app): State<Arc<App<S>>>,
    Admitted { access, .. }: Admitted,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, _) = request.into_parts();
    let mut query = Query::parse(parts.uri.query(), &["prefix", "values", "timeout", "last_event_id"])?;
    let prefix = query.take("prefix").unwrap_or_default();
    if prefix.len() > KEY_BYTES_MAX {
        let detail = format!("'prefix' has at most {KEY_BYTES_MAX} bytes, as a key has. Use a shorter one.");
        return Err(Problem::new(ProblemKind::BadParameter, detail));
    }
    access.range(Permission::Read, &prefix)?;
    let values = query.flag("values")?;
    let after = last_event(&parts, query.take("last_event_id"))?;
    let time = watch_time(query.take("timeout"))?;
    let events = app.service.watch(WatchRequest { prefix, values, after }).await?;
    let events = events.map(Ok::<_, Infallible>).take_until(Box::pin(app.token_ends(&parts)));
    Ok(varies(stream(match time {
        None => Body::from_stream(events),
        Some(time) => Body::from_stream(events.take_until(Box::pin(sleep(time)))),
    })))
}

fn stream(events: Body) -> Response {
    let mut response = Response::new(events);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(EVENTS));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(BUFFERING, HeaderValue::from_static("no"));
    response
}

/// Whether a request asks for events as a browser's `EventSource` does.
pub(crate) fn asks_for_events(parts: &Parts) -> bool {
    parts.method == Method::GET && asks_for(&parts.headers, EVENTS)
}

/// An `EventSource` gives up for ever at any status but 200, and comes again after an answer that ends. So where a refusal passes, it is
/// told so by an event.
pub(crate) fn refusal_that_passes(problem: &Problem) -> Option<Response> {
    let passes = problem.kind.status() == StatusCode::SERVICE_UNAVAILABLE;
    let reason = match problem.kind {
        ProblemKind::Overloaded => CutReason::Overloaded,
        _ => CutReason::NotReady,
    };
    passes.then(|| varies(stream(turned_away(reason, &problem.detail).into())))
}

/// Of header and parameter the header counts: whoever connects again by itself sends it, with the first URL.
fn last_event(parts: &Parts, parameter: Option<Vec<u8>>) -> Result<Option<EventId>, Problem> {
    let header = single(&parts.headers, &LAST_EVENT_ID)?;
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
fn watch_time(given: Option<Vec<u8>>) -> Result<Option<Duration>, Problem> {
    let Some(bytes) = given else { return Ok(None) };
    let time = parse_ttl(&String::from_utf8_lossy(&bytes)).ok();
    let time = time.filter(|time| (TIME_MIN..=WATCH_TIME_MAX).contains(time));
    time.map(Some).ok_or_else(|| {
        let detail = "'timeout' is a time from 1ms to 24h with its unit. Leave it out for a watch that does not end by itself.";
        Problem::new(ProblemKind::BadParameter, detail)
    })
}

/// How long a GET may wait.
pub(crate) fn wait_time(given: Option<Vec<u8>>) -> Result<Option<Duration>, Problem> {
    let Some(bytes) = given else { return Ok(None) };
    let time = parse_ttl(&String::from_utf8_lossy(&bytes)).ok();
    let time = time.filter(|time| (TIME_MIN..=WAIT_TIME_MAX).contains(time));
    time.map(Some).ok_or_else(|| {
        let detail =
            "'wait' is a time from 1ms to 10m with its unit. Write it like wait=30s, and ask again after it.";
        Problem::new(ProblemKind::BadParameter, detail)
    })
}

/// A read that waits for something that its client does not hold.
pub(crate) struct Waiting {
    bell: Bell,
    until: Instant,
    holds_a_value: bool,
    over: bool,
}

impl Waiting {
    /// Begins to listen: before the first read, so that no change falls in between.
    pub async fn begin<S: Service>(
        app: &App<S>,
        key: &Key,
        time: Duration,
        sent: &HeaderMap,
    ) -> Result<Waiting, Problem> {
        let until = Instant::now() + time;
        let bell = app.service.changes(key.clone()).await?;
        Ok(Waiting { bell, until, holds_a_value: sent.contains_key(header::IF_NONE_MATCH), over: false })
    }

    /// Whether an answer is what the client waits for.
    pub fn is_news(&self, answer: &Result<Response, Problem>) -> bool {
        match answer {
            Ok(response) => response.status() != StatusCode::NOT_MODIFIED,
            Err(problem) => problem.kind != ProblemKind::KeyNotFound || self.holds_a_value,
        }
    }

    /// Waits until another read may bring news. False after the time: there is none.
    pub async fn rings(&mut self) -> bool {
        if self.over {
            return false;
        }
        let rung = timeout_at(self.until, self.bell.next()).await;
        // Why the bell has ended, one more read says.
        self.over = matches!(rung, Ok(None));
        rung.is_ok()
    }
}

#[cfg(test)]
pub(crate) mod described {
    use crate::openapi::describe::*;

    pub(crate) fn operations() -> Vec<At> {
        vec![At("/v1/watch", Get, watch())]
    }

    fn watch() -> Described {
        let about = "Server-sent events: `put` and `delete` with the key and what is there now, `reset` where changes may be missing \
                     (list again), `cut` where the node ends the watch, with the reason. Changes come whatever road they took: a \
                     client's write, another member, a repair.";
        Described::new("watch", "Follow what changes", about)
            .tag(tag::MANY)
            .takes([take::prefix()])
            .takes(take::of_a_watch())
            .answers(StatusCode::OK, "Events, as they happen.", &[], [events()])
            .refuses(&[COMMON, &[BadHeader]])
    }

    /// Each event of a stream.
    fn events() -> Shape {
        let names = take::string().enum_values(Some(["put", "delete", "reset", "cut"]));
        let event =
            object().property("event", names).property("id", take::string()).property("data", take::string());
        Shape::new("text/event-stream", event)
    }
}
