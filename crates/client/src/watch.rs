//! Watching keys: a stream of changes that outlives connections and nodes.

use std::collections::VecDeque;
use std::time::Duration;

use api::{Interruption, KeyForm};
use bytes::Bytes;
use futures_util::stream::{self, Stream};
use hyper::Method;
use model::Key;
use serde::Deserialize;
use tokio::time::sleep;

use crate::Listed;
use crate::endpoint::encoded;
use crate::http::Response;
use crate::send::{Call, another_may_help, piece};
use crate::{Client, Error};

/// A node says something every 15 s: a connection that is silent for so long is dead.
const SILENCE_MAX: Duration = Duration::from_secs(45);
/// A watch is one request, which would otherwise end like any other. After this it connects again.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// The pause before connecting again: doubled each time that fails.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// What is watched, beside the prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// Whether events carry values.
    pub values: bool,
    /// The id of the last event that was seen, of an earlier watch: what changed since is told first, or a
    /// [`Change::Reset`].
    pub after: Option<String>,
}

/// One event of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchEvent {
    /// For [`WatchOptions::after`]. `None` only for [`Change::Disconnected`].
    pub id: Option<String>,
    /// What happened.
    pub change: Change,
}

/// What happened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// There is a new value under a key. Of several quick changes the latest is told, and it may be told twice.
    Put {
        /// What a listing would show.
        listed: Listed,
        /// The value, if it was asked for.
        value: Option<Bytes>,
    },
    /// There is no value under a key any more: it was deleted, or has expired.
    Delete {
        /// The key.
        key: Key,
    },
    /// Changes may be missing in front of this event: list again, then go on.
    Reset {
        /// `other-life`, `too-old` or `too-many`.
        reason: String,
    },
    /// The connection has ended, and is being made again, to another node where this one does not serve. What changes
    /// meanwhile follows, or a [`Change::Reset`].
    Disconnected {
        /// Why.
        reason: String,
    },
}

/// A watch under way.
struct Watching {
    client: Client,
    target: String,
    last: Option<String>,
    connection: Option<Connection>,
    /// Events that have come and were not given yet.
    ready: VecDeque<WatchEvent>,
    pause: Duration,
    /// After an error that no other attempt can mend.
    over: bool,
}

struct Connection {
    endpoint: String,
    response: Response,
    events: Events,
}

impl Client {
    /// Watches all keys under a prefix: once this has returned, every write that begins later will be told. To
    /// follow a set of keys, watch first, then list them; after a [`Change::Reset`] list again.
    ///
    /// The stream connects again by itself, and ends only after an error.
    ///
    /// ```no_run
    /// # async fn example(client: client::Client) -> Result<(), client::Error> {
    /// use client::{Change, WatchOptions};
    /// use futures_util::TryStreamExt;
    ///
    /// let mut events = client.watch(b"flags/", WatchOptions::default()).await?;
    /// while let Some(event) = events.try_next().await? {
    ///     match event.change {
    ///         Change::Put { listed, .. } => println!("{} is now {}", listed.key, listed.etag),
    ///         Change::Delete { key } => println!("{key} is gone"),
    ///         Change::Reset { .. } => println!("list the keys again"),
    ///         Change::Disconnected { reason } => println!("connecting again: {reason}"),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Any [`Error`], where no endpoint takes the watch.
    pub async fn watch(
        &self,
        prefix: &[u8],
        options: WatchOptions,
    ) -> Result<impl Stream<Item = Result<WatchEvent, Error>> + Send + Unpin + use<>, Error> {
        let target = format!("/v1/watch?values={}&prefix={}", options.values, encoded(prefix));
        let mut watching = Watching {
            client: self.clone(),
            target,
            last: options.after,
            connection: None,
            ready: VecDeque::new(),
            pause: PAUSE,
            over: false,
        };
        watching.connect().await?;
        let events = stream::unfold(watching, |mut watching| async {
            watching.next().await.map(|event| (event, watching))
        });
        Ok(Box::pin(events))
    }
}

impl Watching {
    async fn next(&mut self) -> Option<Result<WatchEvent, Error>> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Some(Ok(event));
            }
            if self.over {
                return None;
            }
            if self.connection.is_none() {
                sleep(self.pause).await;
                self.pause = (self.pause * 2).min(PAUSE_MAX);
                match self.connect().await {
                    Ok(()) => {}
                    Err(error) if another_may_help(&error, true) => continue,
                    Err(error) => {
                        self.over = true;
                        return Some(Err(error));
                    }
                }
            }
            match self.read().await {
                Ok(()) => {}
                Err(Error::Unreachable { reason, .. }) => self.disconnected(reason),
                Err(error) => {
                    self.over = true;
                    return Some(Err(error));
                }
            }
        }
    }

    /// Asks one endpoint after the other, beginning with the one that answered last.
    async fn connect(&mut self) -> Result<(), Error> {
        let mut call = Call::new(Method::GET, self.target.clone());
        if let Some(last) = &self.last {
            call = call.header("last-event-id", last)?;
        }
        let (endpoint, response) = self.client.begun(&call, SILENCE_MAX, REQUEST_TIME_MAX).await?;
        let events = Events::new(self.client.answer_bytes_max);
        self.connection = Some(Connection { endpoint, response, events });
        Ok(())
    }

    /// Waits for the next piece of the answer, and takes in what it brings.
    async fn read(&mut self) -> Result<(), Error> {
        let Some(connection) = &mut self.connection else { return Ok(()) };
        let endpoint = connection.endpoint.clone();
        let Some(piece) = piece(&endpoint, &mut connection.response, SILENCE_MAX).await? else {
            let reason = "the node has ended the watch".to_owned();
            return Err(Error::Unreachable { endpoint, reason, sent: true });
        };
        let sent = connection.events.add(&piece).map_err(|_| Error::AnswerTooLarge {
            endpoint: endpoint.clone(),
            limit_bytes: self.client.answer_bytes_max,
        })?;
        for event in sent {
            self.take_in(event).map_err(|reason| Error::Decode { endpoint: endpoint.clone(), reason })?;
        }
        Ok(())
    }

    fn take_in(&mut self, sent: Sent) -> Result<(), String> {
        if let Some(id) = &sent.id {
            self.last = Some(id.clone());
            self.pause = PAUSE;
        }
        let Some(data) = sent.data else { return Ok(()) };
        let change = match sent.name.as_str() {
            "put" => {
                let mut listed: Listed = form(&data)?;
                Change::Put { value: listed.value.take(), listed }
            }
            "delete" => Change::Delete { key: form::<KeyForm>(&data)?.key },
            "reset" => Change::Reset { reason: form::<Interruption>(&data)?.reason },
            "cut" => {
                let Interruption::<String> { reason, detail } = form(&data)?;
                self.disconnected(if detail.is_empty() { reason } else { detail });
                return Ok(());
            }
            // Of a later version: what it does not know a client leaves out.
            _ => return Ok(()),
        };
        self.ready.push_back(WatchEvent { id: sent.id, change });
        Ok(())
    }

    fn disconnected(&mut self, reason: String) {
        if self.connection.take().is_some() {
            self.ready.push_back(WatchEvent { id: None, change: Change::Disconnected { reason } });
        }
    }
}

fn form<T: for<'de> Deserialize<'de>>(data: &str) -> Result<T, String> {
    serde_json::from_str(data).map_err(|error| error.to_string())
}

// Server-sent events out of the pieces that a connection brings.

/// One event, or a beat: then there is no data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Sent {
    /// Empty where the event has no name.
    pub name: String,
    pub id: Option<String>,
    pub data: Option<String>,
}

/// Puts lines and events together.
#[derive(Debug)]
pub(crate) struct Events {
    rest: Vec<u8>,
    /// So much of it has no line's end.
    looked_at: usize,
    next: Sent,
    bytes_max: usize,
}

/// An event is longer than it may be.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TooLong;

impl Events {
    /// Takes events of so many bytes at most.
    pub fn new(bytes_max: usize) -> Self {
        Events { rest: Vec::new(), looked_at: 0, next: Sent::default(), bytes_max }
    }

    /// Adds a piece, and gives the events that are whole with it.
    pub fn add(&mut self, piece: &[u8]) -> Result<Vec<Sent>, TooLong> {
        self.rest.extend_from_slice(piece);
        let mut events = Vec::new();
        let mut from = 0;
        while let Some(length) = line_length(&self.rest, from.max(self.looked_at)) {
            let line = self.rest.get(from..length).unwrap_or_default();
            let line = line.strip_suffix(b"\r").unwrap_or(line);
            if line.is_empty() {
                let event = std::mem::take(&mut self.next);
                events.extend((event != Sent::default()).then_some(event));
            } else {
                self.next.take_in(&String::from_utf8_lossy(line));
            }
            from = length + 1;
            self.looked_at = from;
        }
        self.rest.drain(..from);
        self.looked_at = self.rest.len();
        let held = self.rest.len() + self.next.data.as_ref().map_or(0, String::len);
        if held > self.bytes_max { Err(TooLong) } else { Ok(events) }
    }
}

/// Where the line ends that goes on at `from`.
fn line_length(bytes: &[u8], from: usize) -> Option<usize> {
    let rest = bytes.get(from..)?;
    rest.iter().position(|byte| *byte == b'\n').map(|length| from + length)
}

impl Sent {
    fn take_in(&mut self, line: &str) {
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
            // Comments have no field.
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = ": beat\nid: a-1\n\nevent: put\nid: a-2\ndata: {\"key\":\"x\"}\n\n\r\n: nothing\r\n\r\nevent: cut\r\ndata: 1\r\ndata:2\r\n\r\nid: a-3\n";

    fn sent(name: &str, id: Option<&str>, data: Option<&str>) -> Sent {
        Sent { name: name.into(), id: id.map(str::to_owned), data: data.map(str::to_owned) }
    }

    #[test]
    fn events_are_the_same_in_pieces_of_any_size() {
        let whole = [
            sent("", Some("a-1"), None),
            sent("put", Some("a-2"), Some("{\"key\":\"x\"}")),
            sent("cut", None, Some("1\n2")),
        ];
        for size in 1..=TEXT.len() {
            let mut events = Events::new(100);
            let found: Vec<Sent> =
                TEXT.as_bytes().chunks(size).flat_map(|piece| events.add(piece).unwrap()).collect();
            assert_eq!(found, whole, "pieces of {size}");
        }
    }

    #[test]
    fn an_endless_event_is_given_up() {
        let mut events = Events::new(1_000);
        assert!((0..2_000).any(|_| events.add(b"x") == Err(TooLong)));
        let mut events = Events::new(1_000);
        assert!((0..2_000).any(|_| events.add(b"data: xx\n") == Err(TooLong)));
    }
}
