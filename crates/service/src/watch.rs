//! Requests and events of watches. A *watch* streams the changes under a key prefix to a client.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use api::FreshnessReport;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use model::{Key, WriterId};
use serde::Serialize;
use thiserror::Error;

use crate::{ListItem, SiblingData};

/// A request to watch the keys under a prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WatchRequest {
    /// The key prefix, of 0 to 1,024 bytes.
    pub prefix: Vec<u8>,
    /// Whether events carry values.
    pub include_values: bool,
    /// The last event that the client has seen. If it is `None`, the watch reports only future changes.
    pub resume_after: Option<EventId>,
    /// Whether the watch sends a *snapshot*, the current value of every key, whenever it cannot continue from an event.
    pub sends_snapshots: bool,
    /// Whether the watch may omit a change after which an expiring key has the value and the content type that it has last
    /// sent. This needs snapshots, because a client that lists the keys itself may have seen another value.
    pub omits_renewals: bool,
    /// The time between heartbeats, if the client has chosen one.
    pub heartbeat_interval: Option<Duration>,
}

/// The encoded events of a watch. Each item contains one or more complete events.
pub type EventStream = BoxStream<'static, Bytes>;

/// A stream that yields after each change, and may coalesce changes in quick succession. It ends when the
/// node stops serving.
pub type ChangeStream = BoxStream<'static, ()>;

/// An event of a watch, independent of any protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent<'a> {
    /// The key has changed, and `item` describes its current value.
    Put { id: EventId, key: &'a Key, item: ListItem },
    /// The key was deleted.
    Delete { id: EventId, key: &'a Key },
    /// The key has expired.
    Expire { id: EventId, key: &'a Key },
    /// Earlier changes may be missing. The client must list the keys again before it continues.
    Reset { id: EventId, reason: ResetReason },
    /// Keeps the connection alive and advances the client's position.
    Heartbeat { id: EventId },
    /// Replaces `Heartbeat` for a client that has asked for snapshots or an interval.
    Freshness { id: Option<EventId>, report: FreshnessReport },
    /// Keeps the connection alive while a snapshot waits for a busy node.
    SnapshotPending,
    /// A snapshot follows. The client cannot resume until it has received `Synced`.
    SnapshotStart { reason: ResetReason },
    /// One key of a snapshot. It has no item if it has lost its value during the snapshot.
    SnapshotItem { key: &'a Key, item: Option<ListItem> },
    /// The snapshot is complete, or a resumed watch has caught up without one.
    Synced { id: EventId, report: FreshnessReport },
    /// The node is closing the watch, and may not have reported all earlier changes. This event has no ID, so
    /// the client resumes from the previous event.
    Disconnect { reason: DisconnectReason, detail: &'a str },
}

impl<'a> WatchEvent<'a> {
    /// Returns the event for the state of a key after a change. `siblings` holds the key's concurrent values.
    /// The first is the winner, which a plain get returns.
    pub fn from_change(id: EventId, key: &'a Key, siblings: &[SiblingData], include_values: bool) -> Self {
        match siblings.first() {
            Some(winner) => WatchEvent::Put {
                id,
                key,
                item: ListItem::from_winner(winner, siblings.len(), include_values),
            },
            None => WatchEvent::Delete { id, key },
        }
    }
}

/// The wire format in which a front end, such as the HTTP server, sends events.
///
/// The node, not the front end, calls the encoder. The node can then encode a change once for all watches
/// with the same format, and can limit each watch's queue by its actual size in bytes.
#[derive(Debug, Clone, Copy)]
pub struct EventEncoder {
    /// The name of the format. Encoders with the same name must produce the same bytes.
    pub name: &'static str,
    /// Encodes one event. The result must be self-delimiting, because the node concatenates events.
    pub encode: fn(&WatchEvent<'_>) -> Bytes,
}

impl PartialEq for EventEncoder {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for EventEncoder {}

/// A position in a node's change log. The watch has reported all changes up to this position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventId {
    /// The ID of the node's incarnation (one run of the node). It changes with every restart.
    pub incarnation: WriterId,
    /// The sequence number of the change within that incarnation.
    pub sequence: u64,
}

/// The error for a string that is not a valid [`EventId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("an event id must be 16 hexadecimal digits, a hyphen and a number")]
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

/// The reason why a watch may have missed changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ResetReason {
    /// The client has received no event yet.
    Initial,
    /// The client's last event came from another node, or from a previous incarnation of this node. The
    /// JSON value is part of the API, and says "life" for incarnation.
    #[serde(rename = "other-life")]
    OtherIncarnation,
    /// The client's last event is no longer in the change log.
    TooOld,
    /// A burst of changes overflowed the change log.
    TooMany,
}

/// The reason why the node ends a watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum DisconnectReason {
    /// The client read so slowly that the node no longer knows which changes it has missed.
    TooSlow,
    /// The node is not serving clients.
    NotReady,
    /// The node has reached its limit of watches.
    Overloaded,
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: EventId = EventId { incarnation: WriterId(0xab), sequence: 17 };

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
}
