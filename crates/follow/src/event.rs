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

/// The optional features that the link to a child uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkFeatures {
    /// Whether the child accepts compressed entries and frame hashes, and this node sends them.
    pub compression: bool,
    /// Whether the child can store extended siblings: counters, hashes, sets and TTL updates.
    pub types: bool,
    /// Whether the child acknowledges even small amounts of data at once, so that the upstream can measure the link.
    pub prompt_acks: bool,
    /// Whether the child can decode [`crate::frames::Control::Time`].
    pub time: bool,
    /// Whether the child reports to the roster.
    pub roster: bool,
    /// Whether the child accepts fragments, and early entries outside of rounds.
    pub interleaving: bool,
    /// Whether the child accepts patches, and the entries that it asks for outside of rounds.
    pub patches: bool,
    /// Whether the child can decode [`crate::Refusal::Scope`].
    pub scopes: bool,
}

impl LinkFeatures {
    pub const ALL: Self = Self {
        compression: true,
        types: true,
        prompt_acks: true,
        time: true,
        roster: true,
        interleaving: true,
        patches: true,
        scopes: true,
    };

    /// Returns each feature with its name in a follower's request.
    fn by_name(&mut self) -> impl Iterator<Item = (&'static str, &mut bool)> {
        let Self { compression, types, prompt_acks, time, roster, interleaving, patches, scopes } = self;
        [
            ("types", types),
            ("prompt-acks", prompt_acks),
            ("time", time),
            ("roster", roster),
            ("interleaving", interleaving),
            ("patches", patches),
            ("scopes", scopes),
            ("compression", compression),
        ]
        .into_iter()
    }

    pub fn names(mut self) -> Vec<&'static str> {
        self.by_name().filter_map(|(name, is_used)| is_used.then_some(name)).collect()
    }

    /// Keeps only the features that have these names.
    #[must_use]
    pub fn limited_to(mut self, names: &[String]) -> Self {
        for (name, is_used) in self.by_name() {
            *is_used &= names.iter().any(|listed| listed.eq_ignore_ascii_case(name));
        }
        self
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
