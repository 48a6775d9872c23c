//! The events that the state machines consume and the actions that they return.

use bytes::Bytes;

use crate::frames::Address;

/// Identifies a connection. The driver numbers the connections of children, and the follower numbers the
/// connections that it dials. Neither reuses a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Connection {
    Child(u64),
    Upstream(u64),
}

/// The features that a follower must name in its request. Followers of 0.13 name them all too, so only `upgrade-check` refuses those.
const REQUIRED_FEATURES: [&str; 7] =
    ["types", "prompt-acks", "time", "roster", "interleaving", "patches", "scopes"];
const COMPRESSION_FEATURE: &str = "compression";

/// The optional features that the link to a child uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkFeatures {
    /// Whether the child accepts compressed entries and frame hashes, and this node sends them.
    pub compression: bool,
}

impl LinkFeatures {
    pub const ALL: Self = Self { compression: true };

    /// Returns the names for a follower's request.
    pub fn names(self) -> Vec<&'static str> {
        let mut names = REQUIRED_FEATURES.to_vec();
        if self.compression {
            names.push(COMPRESSION_FEATURE);
        }
        names
    }

    /// Returns the features of a request with these names, or `None` if it lacks a required one.
    pub fn from_names(names: &[String]) -> Option<Self> {
        let is_listed = |name: &str| names.iter().any(|listed| listed.eq_ignore_ascii_case(name));
        if !REQUIRED_FEATURES.into_iter().all(is_listed) {
            return None;
        }
        Some(Self { compression: is_listed(COMPRESSION_FEATURE) })
    }
}

#[derive(Clone, Debug)]
pub enum Event {
    /// A caller has opened the connection `Connection::Child(id)`, presenting this access token.
    Accepted { id: u64, access_token: Option<String>, features: LinkFeatures },
    /// The connection of an [`Action::Dial`] is open.
    Connected { id: u64 },
    /// The connection of an [`Action::Dial`] could not be opened.
    DialFailed { id: u64, error: DialError },
    /// Bytes have arrived. They need not end at a frame boundary.
    Received { connection: Connection, bytes: Bytes },
    /// The peer has closed the connection, or the connection has failed.
    Closed { connection: Connection },
}

#[derive(Clone, Debug)]
pub enum Action {
    /// Opens the connection `Connection::Upstream(id)`.
    Dial { id: u64, address: Address },
    /// Sends the chunks in order. Several connections may share a chunk.
    Send { connection: Connection, chunks: Vec<Bytes> },
    /// Closes a connection after a short attempt to send its queued bytes, or cancels a dial.
    Close { connection: Connection },
}

/// The reason why a connection to an upstream could not be opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DialError {
    /// The network or TLS failed, with this error message.
    Unreachable(String),
    /// The server is too old, is not a Mangrove node, or is behind a proxy that drops the upgrade. The text says
    /// which, and continues a sentence that starts with the URL.
    Unsupported(String),
    /// The node accepts no followers.
    Disabled,
    /// The node rejected the access token, with this explanation.
    Unauthorized(String),
    /// A node of the follower's own cluster no longer accepts the access token, and is current enough to know that.
    Revoked(String),
    /// The node cannot accept followers now, with this explanation.
    NotReady(String),
}
