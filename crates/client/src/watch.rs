//! Watches a key prefix for changes, using server-sent events (SSE). The stream reconnects automatically, to
//! another node if necessary.

use std::collections::VecDeque;
use std::future::pending;
use std::pin::Pin;
use std::time::Duration;

use api::{FreshnessReport, KeyContent, KeyRepr, Listed, WatchFreshness, WatchInterruption};
use bytes::Bytes;
use futures_util::stream::{self, Stream};
use hyper::Method;
use model::Key;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::endpoint::url_encode;
use crate::error::Error;
use crate::http::Response;
use crate::send::{PreparedRequest, RequestKind, can_fail_over, next_chunk};

const DEFAULT_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// The connection is considered dead if no data arrives for three heartbeat intervals, and for at least this long.
const IDLE_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// How long a watch stays on a node that is cut off after a better node has refused it.
const REFUSAL_PAUSE: Duration = Duration::from_secs(10);
/// How long a stale node gets to recover once a majority is reachable. Right after a partition, the majority lacks its writes.
const RECOVERY_GRACE: Duration = Duration::from_secs(5);
/// The timeout for the whole watch, which is a single long request. The watcher reconnects when it expires.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// The bounds of the exponential backoff between reconnection attempts. Each delay is randomly up to twice as long.
const RECONNECT_BACKOFF_MIN: Duration = Duration::from_millis(50);
const RECONNECT_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Only a connection that has lasted this long resets the backoff, because a node may close each watch at once.
const LASTING_CONNECTION: Duration = Duration::from_secs(1);
/// The node's clock is assumed to be slower than the client's by at most this fraction.
const CLOCK_DRIFT_MAX: f64 = 0.001;

/// Options for a watch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// Whether events include the values.
    pub values: bool,
    /// The ID of the last event from an earlier watch. If set, the stream starts with the changes since that
    /// event. If the node does not have those changes, the stream starts with a [`Change::Reset`].
    pub after: Option<String>,
    /// Whether the node sends a *snapshot* at the start, and whenever changes were missed. A snapshot is a
    /// [`Change::Reset`], a [`Change::Put`] for each key, and [`Notification::Synced`]. It replaces all earlier events.
    /// It also contains the puts and deletes that happen while it loads.
    pub initial: bool,
    /// The time between two heartbeats, from 100 ms to 5 min. The client leaves a node that is silent for three of them,
    /// and for at least 5 s. The default is 15 s.
    pub heartbeat: Option<Duration>,
}

/// One item of [`Client::watch`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[allow(clippy::large_enum_variant, reason = "the largest variant is also the most frequent one")]
pub enum Notification {
    /// A change to a key, a reset or a disconnection.
    Event(WatchEvent),
    /// The snapshot is complete, or the changes since the last connection have arrived.
    Synced {
        /// The event ID, for resuming.
        id: Option<String>,
        /// How current the events are.
        freshness: WatchFreshness,
    },
    /// The node is alive. It sends this only with `initial` or `heartbeat`.
    Heartbeat {
        /// The event ID, for resuming.
        id: Option<String>,
        /// How current the events are.
        freshness: WatchFreshness,
    },
}

/// One event of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchEvent {
    /// The event ID, for resuming with [`WatchOptions::after`]. It is `None` only for
    /// [`Change::Disconnected`] and within a snapshot.
    pub id: Option<String>,
    /// The content of the event.
    pub change: Change,
}

/// A change to a key, or a notification about the watch itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// A key has a new value. Rapid changes may be coalesced into the latest one, and the same change may be
    /// delivered twice.
    Put {
        /// The key and the value's metadata, in the form in which a key listing returns them.
        listed: Listed,
        /// The value, if `WatchOptions::values` is set.
        value: Option<Bytes>,
    },
    /// A key no longer has a value, because it was deleted or has expired.
    Delete {
        /// The affected key.
        key: Key,
    },
    /// Changes before this event may have been missed. List the keys again, and then continue with this
    /// stream.
    Reset {
        /// The cause of the reset:
        ///
        /// - `other-life`: the last received event came from another node, or from before this node
        ///   restarted.
        /// - `too-old`: the last received event is no longer in the node's change log.
        /// - `too-many`: a burst of changes overflowed the change log.
        /// - `initial`: the first snapshot follows.
        reason: String,
    },
    /// The connection was lost, and the client is reconnecting, to another node if necessary. The stream
    /// continues with the missed changes, or with a [`Change::Reset`].
    Disconnected {
        /// A human-readable reason for the disconnection.
        reason: String,
    },
}

/// The state of a running watch.
pub(crate) struct Watcher {
    client: Client,
    path_and_query: String,
    last_event_id: Option<String>,
    connection: Option<Connection>,
    /// The events that were received but not yet returned to the caller, each with its `elapsed_ms` if it has one.
    pending_events: VecDeque<(Notification, Option<u64>)>,
    /// The clock of the last connection, from which all pending events have come.
    clock: StreamClock,
    backoff: Duration,
    /// The start of the last connection, until the next attempt.
    connected_at: Option<Instant>,
    idle_timeout: Duration,
    is_mirror: bool,
    has_snapshots: bool,
    is_in_snapshot: bool,
}

struct Connection {
    index: usize,
    /// Completes when the watch should leave a node that is cut off.
    end_of_fallback: Pin<Box<dyn Future<Output = ()> + Send + Sync>>,
    has_fallback_ended: bool,
    /// Whether the node has last reported that it is not stale.
    is_fresh: bool,
    response: Response,
    parser: SseParser,
}

/// Bounds the time that the events of one connection spend in transit and in buffers.
struct StreamClock {
    /// The earliest time at which the node can have opened the stream. It advances slowly to absorb clock drift.
    origin: Instant,
    updated_at: Instant,
}

impl StreamClock {
    fn new(requested_at: Instant) -> Self {
        Self { origin: requested_at, updated_at: requested_at }
    }

    /// Returns the delay of an event that the node sent `elapsed` after it opened the stream.
    fn delay(&mut self, elapsed: Duration, now: Instant) -> Duration {
        let Some(latest_origin) = now.checked_sub(elapsed) else { return Duration::ZERO };
        self.origin = latest_origin.min(self.origin + (now - self.updated_at).mul_f64(CLOCK_DRIFT_MAX));
        self.updated_at = now;
        latest_origin - self.origin
    }
}

impl Client {
    /// Watches all keys that have the given prefix. The stream reports every write that starts after this
    /// call returns. To keep a copy of the keys, use [`Client::mirror`].
    ///
    /// The stream reconnects automatically, and ends only after it yields an error.
    ///
    /// ```no_run
    /// # async fn example(client: client::Client) -> Result<(), client::Error> {
    /// use client::{Change, Notification, WatchOptions};
    /// use futures_util::TryStreamExt;
    ///
    /// let mut events = client.watch(b"flags/", WatchOptions::default()).await?;
    /// while let Some(notification) = events.try_next().await? {
    ///     let Notification::Event(event) = notification else { continue };
    ///     match event.change {
    ///         Change::Put { listed, .. } => println!("{} is now {}", listed.key, listed.etag),
    ///         Change::Delete { key } => println!("{key} was deleted"),
    ///         Change::Reset { .. } => println!("list the keys again"),
    ///         Change::Disconnected { reason } => println!("reconnecting: {reason}"),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns an error if no endpoint accepts the initial request.
    pub async fn watch(
        &self,
        prefix: &[u8],
        options: WatchOptions,
    ) -> Result<impl Stream<Item = Result<Notification, Error>> + Send + Unpin + use<>, Error> {
        let mut watcher = Watcher::new(self, prefix, options);
        watcher.reconnect().await?;
        Ok(Box::pin(stream::try_unfold(watcher, |mut watcher| async {
            while let Err(error) = watcher.reconnect().await {
                if !can_fail_over(&error, RequestKind::Read) {
                    return Err(error);
                }
            }
            Ok(Some((watcher.next().await?, watcher)))
        })))
    }
}

impl Watcher {
    pub fn new(client: &Client, prefix: &[u8], options: WatchOptions) -> Self {
        let mut path_and_query = format!("/v1/watch?values={}&prefix={}", options.values, url_encode(prefix));
        path_and_query.extend(options.initial.then_some("&initial=true"));
        path_and_query
            .extend(options.heartbeat.map(|interval| format!("&heartbeat={}ms", interval.as_millis())));
        let heartbeat = options.heartbeat.unwrap_or(DEFAULT_HEARTBEAT_INTERVAL);
        Self {
            client: client.clone(),
            path_and_query,
            last_event_id: options.after,
            connection: None,
            pending_events: VecDeque::new(),
            clock: StreamClock::new(Instant::now()),
            backoff: Duration::ZERO,
            connected_at: None,
            idle_timeout: heartbeat.saturating_mul(3).max(IDLE_TIMEOUT_MIN),
            is_mirror: false,
            has_snapshots: options.initial,
            is_in_snapshot: false,
        }
    }

    /// Asks only for keys and values, which load in fewer round trips, and for no renewals. The other fields of each
    /// [`Listed`] are then empty.
    pub fn for_mirror(mut self) -> Self {
        self.path_and_query.push_str("&metadata=false&renewals=false");
        self.is_mirror = true;
        self
    }

    /// Returns the next notification. After an error, the next call reconnects.
    pub async fn next(&mut self) -> Result<Notification, Error> {
        self.reconnect().await?;
        loop {
            if let Some((mut event, elapsed_ms)) = self.pending_events.pop_front() {
                if let Notification::Synced { freshness, .. } | Notification::Heartbeat { freshness, .. } =
                    &mut event
                    && let Some(elapsed_ms) = elapsed_ms
                {
                    let delay = self.clock.delay(Duration::from_millis(elapsed_ms), Instant::now());
                    let delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
                    freshness.staleness_ms =
                        freshness.staleness_ms.map(|millis| millis.saturating_add(delay_ms));
                }
                return Ok(event);
            }
            match self.read_chunk().await {
                Ok(()) => {}
                Err(Error::Unreachable { reason, .. }) => self.handle_disconnect(reason),
                Err(error) => {
                    // An event is lost, so the watch must not resume after it.
                    (self.connection, self.last_event_id) = (None, None);
                    self.pending_events.clear();
                    return Err(error);
                }
            }
        }
    }

    /// Makes one attempt to connect after the backoff, unless there is still something to read.
    async fn reconnect(&mut self) -> Result<(), Error> {
        if self.connection.is_some() || !self.pending_events.is_empty() {
            return Ok(());
        }
        if self.connected_at.take().is_some_and(|time| time.elapsed() >= LASTING_CONNECTION) {
            self.backoff = Duration::ZERO;
        }
        sleep(self.backoff.mul_f64(rand::random_range(1.0..2.0))).await;
        self.backoff = (self.backoff * 2).clamp(RECONNECT_BACKOFF_MIN, RECONNECT_BACKOFF_MAX);
        self.connect().await
    }

    /// Opens the event stream on the first endpoint that responds, resuming after `last_event_id`.
    async fn connect(&mut self) -> Result<(), Error> {
        let mut request = PreparedRequest::new(Method::GET, self.path_and_query.clone());
        if let Some(last_event_id) = &self.last_event_id {
            request = request.header("last-event-id", last_event_id)?;
        }
        let (client, attempt, response) =
            self.client.open_stream(&request, self.idle_timeout, REQUEST_TIMEOUT).await?;
        self.client = client;
        self.clock = StreamClock::new(response.requested_at);
        let (client, was_refused) = (self.client.clone(), !self.client.connections.chooser.is_falling_back());
        let end_of_fallback = Box::pin(async move {
            if attempt.requires_majority || client.connections.endpoints.len() < 2 {
                pending::<()>().await;
            } else if was_refused {
                sleep(REFUSAL_PAUSE).await;
            }
            client.wait_for_majority().await;
            sleep(RECOVERY_GRACE).await;
        });
        let parser = SseParser::new(self.client.response_bytes_max);
        self.connection = Some(Connection {
            index: attempt.index,
            end_of_fallback,
            has_fallback_ended: false,
            is_fresh: false,
            response,
            parser,
        });
        self.connected_at = Some(Instant::now());
        Ok(())
    }

    /// Reads the next chunk of the response, and queues the events that it completes.
    async fn read_chunk(&mut self) -> Result<(), Error> {
        let Some(connection) = &mut self.connection else { return Ok(()) };
        if connection.has_fallback_ended && !connection.is_fresh && !self.is_in_snapshot {
            self.handle_disconnect("a node reaches the majority again".to_owned());
            return Ok(());
        }
        let (endpoint, started_at) =
            (self.client.endpoint(connection.index)?.as_str().to_owned(), Instant::now());
        let chunk = tokio::select! {
            chunk = next_chunk(&endpoint, &mut connection.response, self.idle_timeout) => chunk,
            () = &mut connection.end_of_fallback, if !connection.has_fallback_ended => {
                connection.has_fallback_ended = true;
                return Ok(());
            }
        };
        // After any failure but silence, the same node is tried first, because only it can resume the watch.
        if chunk.is_err() && started_at.elapsed() >= self.idle_timeout {
            self.client.connections.chooser.leave(connection.index);
        }
        let Some(chunk) = chunk? else {
            let reason = "the node closed the watch".to_owned();
            return Err(Error::Unreachable { endpoint, reason, sent: true });
        };
        let events = connection.parser.feed(&chunk).map_err(|_| Error::AnswerTooLarge {
            endpoint: endpoint.clone(),
            limit_bytes: self.client.response_bytes_max,
        })?;
        for event in events {
            self.handle_event(event)
                .map_err(|reason| Error::Decode { endpoint: endpoint.clone(), reason })?;
        }
        Ok(())
    }

    fn handle_event(&mut self, event: SseEvent) -> Result<(), String> {
        match event.name.as_str() {
            "reset" if self.has_snapshots => (self.is_in_snapshot, self.last_event_id) = (true, None),
            "synced" => self.is_in_snapshot = false,
            _ => {}
        }
        // An incomplete snapshot cannot be resumed.
        let id = event.id.filter(|_| !self.is_in_snapshot);
        if id.is_some() {
            self.last_event_id.clone_from(&id);
        }
        let Some(data) = event.data else { return Ok(()) };
        let change = match event.name.as_str() {
            "put" if self.is_mirror => {
                let KeyContent { key, content } = parse_json(&data)?;
                Change::Put { listed: listed_without_metadata(key), value: content.value }
            }
            "put" => {
                let mut listed: Listed = parse_json(&data)?;
                Change::Put { value: listed.value.take(), listed }
            }
            "delete" => Change::Delete { key: parse_json::<KeyRepr>(&data)?.key },
            "reset" => Change::Reset { reason: parse_json::<WatchInterruption>(&data)?.reason },
            name @ ("synced" | "heartbeat") => {
                let FreshnessReport { freshness, elapsed_ms } = parse_json(&data)?;
                if let Some(connection) = &mut self.connection {
                    connection.is_fresh = !freshness.stale;
                }
                let notification = match name {
                    "synced" => Notification::Synced { id, freshness },
                    _ => Notification::Heartbeat { id, freshness },
                };
                self.pending_events.push_back((notification, elapsed_ms));
                return Ok(());
            }
            // With a `cut` event, the node announces that it is closing the stream.
            "cut" => {
                let WatchInterruption::<String> { reason, detail } = parse_json(&data)?;
                self.handle_disconnect(if detail.is_empty() { reason } else { detail });
                return Ok(());
            }
            // Unknown event types come from a newer node, and are ignored.
            _ => return Ok(()),
        };
        self.pending_events.push_back((Notification::Event(WatchEvent { id, change }), None));
        Ok(())
    }

    fn handle_disconnect(&mut self, reason: String) {
        if self.connection.take().is_some() {
            let change = Change::Disconnected { reason };
            self.pending_events.push_back((Notification::Event(WatchEvent { id: None, change }), None));
        }
    }
}

fn listed_without_metadata(key: Key) -> Listed {
    let (etag, dot) = (String::new(), String::new());
    Listed {
        key,
        size: 0,
        etag,
        content_type: None,
        dot,
        time: None,
        siblings: 0,
        expires: None,
        value: None,
    }
}

fn parse_json<T: for<'de> Deserialize<'de>>(data: &str) -> Result<T, String> {
    serde_json::from_str(data).map_err(|error| error.to_string())
}

// An incremental parser for server-sent events.

/// A server-sent event. A comment has no `data`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SseEvent {
    /// The event type, or an empty string if the event has none.
    pub name: String,
    pub id: Option<String>,
    pub data: Option<String>,
}

/// Assembles events from body chunks, which may be split at any byte.
#[derive(Debug)]
pub(crate) struct SseParser {
    buffer: Vec<u8>,
    /// The length of the prefix of `buffer` that is known to contain no newline.
    scanned_len: usize,
    partial_event: SseEvent,
    event_bytes_max: usize,
}

/// The error for an event that exceeds the size limit.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct EventTooLargeError;

impl SseParser {
    pub fn new(event_bytes_max: usize) -> Self {
        SseParser { buffer: Vec::new(), scanned_len: 0, partial_event: SseEvent::default(), event_bytes_max }
    }

    /// Appends a chunk, and returns the events that it completes.
    pub fn feed(&mut self, chunk: &[u8]) -> Result<Vec<SseEvent>, EventTooLargeError> {
        self.buffer.extend_from_slice(chunk);
        let mut events = Vec::new();
        let mut line_start = 0;
        while let Some(line_end) = find_line_end(&self.buffer, line_start.max(self.scanned_len)) {
            let line = self.buffer.get(line_start..line_end).unwrap_or_default();
            let line = line.strip_suffix(b"\r").unwrap_or(line);
            if line.is_empty() {
                let event = std::mem::take(&mut self.partial_event);
                events.extend((event != SseEvent::default()).then_some(event));
            } else {
                self.partial_event.parse_line(&String::from_utf8_lossy(line));
            }
            line_start = line_end + 1;
            self.scanned_len = line_start;
        }
        self.buffer.drain(..line_start);
        self.scanned_len = self.buffer.len();
        let buffered_len = self.buffer.len() + self.partial_event.data.as_ref().map_or(0, String::len);
        if buffered_len > self.event_bytes_max { Err(EventTooLargeError) } else { Ok(events) }
    }
}

/// Returns the index of the first newline at or after `start`.
fn find_line_end(bytes: &[u8], start: usize) -> Option<usize> {
    let rest = bytes.get(start..)?;
    rest.iter().position(|byte| *byte == b'\n').map(|offset| start + offset)
}

impl SseEvent {
    fn parse_line(&mut self, line: &str) {
        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "event" => self.name = value.to_owned(),
            "id" => self.id = Some(value.to_owned()),
            "data" => match &mut self.data {
                None => self.data = Some(value.to_owned()),
                Some(data) => {
                    data.push('\n');
                    data.push_str(value);
                }
            },
            // Comment lines, which have an empty field name, and unknown fields are ignored.
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SSE_STREAM: &str = ": beat\nid: a-1\n\nevent: put\nid: a-2\ndata: {\"key\":\"x\"}\n\n\r\n: nothing\r\n\r\nevent: cut\r\ndata: 1\r\ndata:2\r\n\r\nid: a-3\n";

    fn sse_event(name: &str, id: Option<&str>, data: Option<&str>) -> SseEvent {
        SseEvent { name: name.into(), id: id.map(str::to_owned), data: data.map(str::to_owned) }
    }

    #[test]
    fn parses_same_events_at_any_chunk_size() {
        let expected = [
            sse_event("", Some("a-1"), None),
            sse_event("put", Some("a-2"), Some("{\"key\":\"x\"}")),
            sse_event("cut", None, Some("1\n2")),
        ];
        for chunk_len in 1..=SSE_STREAM.len() {
            let mut parser = SseParser::new(100);
            let parsed: Vec<SseEvent> = SSE_STREAM
                .as_bytes()
                .chunks(chunk_len)
                .flat_map(|chunk| parser.feed(chunk).unwrap())
                .collect();
            assert_eq!(parsed, expected, "chunk size {chunk_len}");
        }
    }

    #[test]
    fn clock_drift_neither_counts_as_delay_nor_hides_one() {
        for node_minute in [59_970, 60_030].map(Duration::from_millis) {
            let (start, minute) = (Instant::now(), Duration::from_secs(60));
            let mut clock = StreamClock::new(start);
            assert!((1..1_000).all(|i| clock.delay(node_minute * i, start + minute * i).is_zero()));
            assert_eq!(clock.delay(node_minute * 1_000, start + minute * 1_001).as_secs(), 59);
        }
    }

    #[test]
    fn rejects_event_over_size_limit() {
        let mut parser = SseParser::new(1_000);
        assert!((0..2_000).any(|_| parser.feed(b"x") == Err(EventTooLargeError)));
        let mut parser = SseParser::new(1_000);
        assert!((0..2_000).any(|_| parser.feed(b"data: xx\n") == Err(EventTooLargeError)));
    }
}
