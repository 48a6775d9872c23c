//! A listing of any length, one JSON object a line, in constant memory.
//!
//! The next page is read while the one before it is on its way. A client that reads slowly holds two pages and nothing
//! else: between pages nothing is open in the store. The last line says whether all of it came.

use std::convert::Infallible;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use api::{Interruption, KeyForm};
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::unfold;
use model::{Key, WriterId};
use serde::Serialize;
use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::access::Access;
use crate::app::App;
use crate::body::unmeasured;
use crate::many::{ListItem, ListPage, ListRequest};
use crate::problem::Problem;
use crate::row::{self, NDJSON};
use crate::service::{Service, Version};

/// Rows that are read at a time.
const ROWS_A_PAGE: usize = 1_024;
/// Pages that wait for the client, beside the one on its way.
const PAGES_WAITING_MAX: usize = 1;

/// What is to be written.
pub(crate) struct Lines {
    pub request: ListRequest,
    /// Whether values are shown as text where they are.
    pub as_text: bool,
    /// How many rows at most.
    pub limit: u64,
    /// Who asked.
    pub access: Access,
}

/// The last line.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = LastLine))]
pub(crate) struct End {
    complete: bool,
    /// How many lines were before it.
    count: u64,
    /// Where to go on, percent-encoded in JSON: the next `start`, or `end` from the last key to the first. Null where nothing is left.
    next: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<api::Problem>,
}

/// The answer, once its first page is there; without its body where that is not wanted.
pub(crate) async fn lines<S: Service>(
    app: &App<S>,
    mut lines: Lines,
    parts: &Parts,
) -> Result<Response, Problem> {
    let place = app.place_to_stream()?;
    let first = app.service.list(lines.next_request()).await?;
    let body = match parts.method {
        Method::HEAD => unmeasured(),
        _ => written(Arc::clone(&app.service), lines, first, (place, app.token_ends(parts))),
    };
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(NDJSON));
    Ok(response)
}

/// Goes on until all is written, or until it must end.
fn written<S: Service>(
    service: Arc<S>,
    lines: Lines,
    first: ListPage,
    (place, ends): (OwnedSemaphorePermit, impl Future<Output = ()> + Send + 'static),
) -> Body {
    let (tell, told) = mpsc::channel(PAGES_WAITING_MAX);
    tokio::spawn(async move {
        let _place = place;
        tokio::select! {
            // An error is a client that has gone.
            _ = lines.write(&*service, first, &tell) => {}
            () = ends => {}
        }
    });
    Body::from_stream(unfold(told, async |mut told| {
        told.recv().await.map(|piece: Bytes| (Ok::<_, Infallible>(piece), told))
    }))
}

impl Lines {
    fn next_request(&mut self) -> ListRequest {
        self.request.limit = usize::try_from(self.limit).map_or(ROWS_A_PAGE, |left| left.min(ROWS_A_PAGE));
        self.request.clone()
    }

    async fn write<S: Service>(
        mut self,
        service: &S,
        mut page: ListPage,
        tell: &mpsc::Sender<Bytes>,
    ) -> Result<(), mpsc::error::SendError<Bytes>> {
        let mut count = 0;
        loop {
            let rows = page.rows.len() as u64;
            count += rows;
            self.limit = self.limit.saturating_sub(rows);
            let next = match page.next.take() {
                Some(next) if self.limit > 0 => next,
                last => {
                    let next = last.as_ref().map(Key::to_percent);
                    let end = End { complete: true, count, next, problem: None };
                    return tell.send(self.text(page, Some(&end))).await;
                }
            };
            self.go_on_from(&next);
            let following = service.list(self.next_request());
            let (following, sent) = tokio::join!(following, async { tell.send(self.text(page, None)).await });
            sent?;
            page = match following {
                Ok(page) => page,
                Err(error) => {
                    let problem = self.access.told(Problem::from(error));
                    let (next, problem) = (Some(next.to_percent()), Some(problem.document()));
                    let end = End { complete: false, count, next, problem };
                    return tell.send(self.text(ListPage::default(), Some(&end))).await;
                }
            };
        }
    }

    fn go_on_from(&mut self, next: &Key) {
        let next = Some(next.as_bytes().to_vec());
        if self.request.reverse {
            self.request.range.end = next;
        } else {
            self.request.range.start = next;
        }
    }

    fn text(&self, page: ListPage, end: Option<&End>) -> Bytes {
        let mut text = Vec::with_capacity(page.rows.len() * 256 + 64);
        for row in page.rows {
            add(&mut text, &row::view(row, self.as_text));
        }
        if let Some(end) = end {
            add(&mut text, end);
        }
        text.into()
    }
}

/// Adds a line.
pub(crate) fn add(text: &mut Vec<u8>, line: &impl Serialize) {
    // Strings and numbers into memory: this cannot fail.
    let written = serde_json::to_writer(&mut *text, line);
    debug_assert!(written.is_ok());
    text.push(b'\n');
}

// The events of a watch, as server-sent events.

/// How far a watch has come: a change of one incarnation of a node. Nothing is missing up to there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventId {
    /// The node's incarnation.
    pub incarnation: WriterId,
    /// The number of the change in that incarnation.
    pub change: u64,
}

/// A text that is no [`EventId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("an event id is 16 hexadecimal digits, a minus sign and a number")]
pub struct EventIdError;

impl fmt::Display for EventId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.incarnation, self.change)
    }
}

impl FromStr for EventId {
    type Err = EventIdError;

    fn from_str(text: &str) -> Result<Self, EventIdError> {
        let (incarnation, change) = text.split_once('-').ok_or(EventIdError)?;
        let digits = !change.is_empty() && change.bytes().all(|byte| byte.is_ascii_digit());
        let change = change.parse().ok().filter(|_| digits).ok_or(EventIdError)?;
        Ok(EventId { incarnation: incarnation.parse().map_err(|_| EventIdError)?, change })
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
pub enum CutReason {
    /// Its reader took the events so slowly that the node does not know any more what it lacks.
    TooSlow,
    /// The node does not serve clients, or not any more.
    NotReady,
    /// The node has as many watches as it takes.
    Overloaded,
}

/// What is under a key now, after a change: `put` with the latest of its siblings, and its value if `values`; `delete`
/// where there is none.
pub fn changed_event(id: EventId, key: &Key, siblings: &[Version], values: bool) -> Bytes {
    let Some(winner) = siblings.first() else {
        return event("delete", Some(id), &KeyForm { key: key.clone() });
    };
    let put = row::listed(key.clone(), ListItem::of(winner, siblings.len(), values));
    event("put", Some(id), &put)
}

/// Changes may be missing in front of this one: the reader lists again, then goes on.
pub fn reset_event(id: EventId, reason: ResetReason) -> Bytes {
    let detail = match reason {
        ResetReason::OtherLife => {
            "The last event was of another node, or of this one before it was started anew. List again, then go on here."
        }
        ResetReason::TooOld => {
            "The last event is older than what this node remembers. List again, then go on here."
        }
        ResetReason::TooMany => {
            "More keys changed at once than this node can tell one by one. List again, then go on here."
        }
    };
    event("reset", Some(id), &Interruption { reason, detail: detail.to_owned() })
}

/// The last event of a watch that the node ends. Not all that happened before it may have been told: it has no id, so that
/// a reader goes on from the one before.
pub fn cut_event(reason: CutReason, detail: &str) -> Bytes {
    event("cut", None, &Interruption { reason, detail: detail.to_owned() })
}

/// How long a browser is to leave a node alone that has turned it away.
const RETRY_MS: u32 = 2_000;

/// The same to a reader that is turned away, and is to come again.
pub(crate) fn turned_away(reason: CutReason, detail: &str) -> Bytes {
    [format!("retry: {RETRY_MS}\n").as_bytes(), &cut_event(reason, detail)].concat().into()
}

/// No event: it says that the connection lives, and how far the watch has come.
pub fn beat(id: EventId) -> Bytes {
    format!(": beat\nid: {id}\n\n").into()
}

fn event(name: &str, id: Option<EventId>, data: &impl Serialize) -> Bytes {
    // Strings and numbers: this cannot fail. JSON has no line break of its own.
    let data = serde_json::to_string(data).unwrap_or_default();
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    format!("event: {name}\n{id}data: {data}\n\n").into()
}

#[cfg(test)]
mod tests {
    use model::{Dot, Hlc};

    use super::*;

    const ID: EventId = EventId { incarnation: WriterId(0xab), change: 17 };

    fn version(value: &'static str) -> Version {
        let dot = Dot { hlc: Hlc::new(1_700_000_000_123, 0), writer: WriterId(1) };
        let content_type = Some("text/plain".to_owned());
        Version { value: value.into(), content_type, etag: "e1".into(), dot, expires_ms: None }
    }

    #[test]
    fn an_id_is_read_as_it_is_written_and_nothing_else_is_one() {
        assert_eq!(ID.to_string(), "00000000000000ab-17");
        assert_eq!("00000000000000ab-17".parse(), Ok(ID));
        for bad in [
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
            assert_eq!(bad.parse::<EventId>(), Err(EventIdError), "{bad}");
        }
    }

    #[test]
    fn events_are_a_name_an_id_and_one_line_of_json() {
        let key = Key::new("a b\n").unwrap();
        let text = |event: Bytes| String::from_utf8(event.to_vec()).unwrap();
        assert_eq!(
            text(changed_event(ID, &key, &[version("x\ny"), version("z")], true)),
            "event: put\nid: 00000000000000ab-17\ndata: {\"key\":\"a%20b%0A\",\"size\":3,\"etag\":\"e1\",\
             \"content_type\":\"text/plain\",\"dot\":\"1700000000123.0@0000000000000001\",\
             \"time\":\"2023-11-14T22:13:20.123Z\",\"siblings\":2,\"expires\":null,\"value\":\"eAp5\"}\n\n"
        );
        assert!(!text(changed_event(ID, &key, &[version("x")], false)).contains("value"));
        assert_eq!(
            text(changed_event(ID, &key, &[], true)),
            "event: delete\nid: 00000000000000ab-17\ndata: {\"key\":\"a%20b%0A\"}\n\n"
        );
        assert!(text(reset_event(ID, ResetReason::OtherLife)).contains("\"reason\":\"other-life\""));
        let cut = text(cut_event(CutReason::TooSlow, "Read faster."));
        assert_eq!(cut, "event: cut\ndata: {\"reason\":\"too-slow\",\"detail\":\"Read faster.\"}\n\n");
        assert_eq!(text(beat(ID)), ": beat\nid: 00000000000000ab-17\n\n");
    }
}
