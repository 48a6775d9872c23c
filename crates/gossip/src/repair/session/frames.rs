//! The protocol messages of an anti-entropy session.
//!
//! The *diff* is the search for the keys that differ. It compares truncated digests. If a collision hides a
//! key, the diff runs again with full-width digests. One side then *offers* its differing keys, and the peer
//! *requests* those that it needs. The data is sent as *deltas*: the parts of an entry that the receiver
//! lacks.
//!
//! A node is *behind* if it may lack data that the other members assume it has. Its *root* is the digest at
//! the top of its Merkle tree.

use std::fmt;

use bytes::Bytes;
use merkle::{DiffMessage, RangeDigest, TreeSummary};
use model::{Hlc, NodeId};
use serde::{Deserialize, Serialize};
use storage::GcBounds;

use crate::membership::{Membership, MembershipVersion};
use crate::stability::{PackedPublication, PackedVector, as_step_number};

/// Identifies the session that a frame belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SessionId {
    pub initiator: NodeId,
    /// A random number chosen by the initiator.
    pub number: u64,
}

impl SessionId {
    /// Parses the format that `Display` produces.
    pub fn parse(text: &str) -> Option<Self> {
        let (initiator, number) = text.split_once('-')?;
        Some(Self { initiator: initiator.parse().ok()?, number: u64::from_str_radix(number, 16).ok()? })
    }
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.initiator, self.number)
    }
}

/// A session's messages. The order of the variants is part of the wire format.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SessionFrame {
    /// The initiator's request to open a session.
    Open(Box<OpenRequest>),
    /// The response to the open request.
    Opened(OpenResponse),
    /// A step of the diff. The responder sends the first one immediately after [`OpenResponse::Different`].
    Diff(DiffMessage),
    /// The keys that differ, with summaries of the sender's entries.
    Offers(Offers),
    /// Requests for offered keys whose data the sender lacks. The `packed` module defines the encoding.
    Requests(Bytes),
    /// Data that the receiver lacks, in the encoding of the `packed` module.
    Data(Bytes),
    /// A part of a [`SessionFrame::Data`] that is too large for one frame.
    Chunk {
        /// The number of bytes that follow in later chunks.
        remaining: u64,
        bytes: Bytes,
    },
    /// Allows the peer to send more. With both fields zero, it is a keepalive.
    Credit {
        /// The number of additional [`SessionFrame::Offers`] frames allowed.
        offer_frames: u32,
        /// The number of additional bytes allowed in [`SessionFrame::Data`] and [`SessionFrame::Chunk`]
        /// frames.
        data_bytes: u64,
    },
    /// The sender has no more data to send.
    Close(CloseFrame),
    /// Everything that the sender received is durable.
    Done {
        /// Whether some received deltas were inconsistent with the sender's store. If so, the sides are not
        /// verified in sync.
        has_invalid_deltas: bool,
        /// Whether the sender left some received entries unmerged. This happens if the sender lacks disk
        /// space. It also happens if the sender cannot tell whether an entry is new or was deleted long ago
        /// (`Rule::WithholdUndecidableEntries`).
        has_unmerged_keys: bool,
    },
    /// The sender has aborted the session.
    Abort(AbortReason),
    /// Replaces the diff with a bulk transfer of the tokens from `first_token` on, of which the sender has almost
    /// none. The sender sends this in place of its first diff message.
    ResumeLoad { first_token: u64 },
    /// Replaces the diff with the delivery of hints. A side that has hints sends this as its first frame of the
    /// repair, and the other side responds with the same frame.
    Handoff,
    /// Like `Open`, but starts a *pull*: a session in which only the responder sends entries. It shows a member that it has
    /// all of the peer's data, without waiting for its own upload.
    OpenPull(Box<OpenRequest>),
}

impl SessionFrame {
    /// Returns the stability information of an open request or its response.
    pub fn stability(&self) -> Option<&StabilityInfo> {
        match self {
            Self::Open(request) | Self::OpenPull(request) => Some(&request.stability),
            Self::Opened(
                OpenResponse::Identical { stability, .. }
                | OpenResponse::Different { stability, .. }
                | OpenResponse::GcBoundsMismatch(stability),
            ) => Some(stability),
            _ => None,
        }
    }

    /// A keepalive, which is a credit frame that grants no credit.
    pub const KEEPALIVE: Self = Self::Credit { offer_frames: 0, data_bytes: 0 };

    /// Returns the number of bytes that count against the data credit, which is 0 for frames without data.
    pub fn data_bytes(&self) -> u64 {
        match self {
            Self::Data(bytes) | Self::Chunk { bytes, .. } => bytes.len() as u64,
            _ => 0,
        }
    }
}

/// Returns the length that [`crate::wire::encode`] would produce for a session frame, without allocating the bytes.
pub fn session_frame_len(id: &SessionId, body: &SessionFrame) -> usize {
    struct ByteCounter(usize);
    impl bincode::enc::write::Writer for ByteCounter {
        fn write(&mut self, bytes: &[u8]) -> Result<(), bincode::error::EncodeError> {
            self.0 += bytes.len();
            Ok(())
        }
    }
    // The version and the variant tag take one byte each.
    let mut counter = ByteCounter(2);
    // A frame that cannot be encoded is never sent, so its length is irrelevant.
    let _ = bincode::serde::encode_into_writer((id, body), &mut counter, bincode::config::standard());
    counter.0
}

/// The first frame of a session.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OpenRequest {
    /// The version of the initiator's membership. If the versions differ, the memberships are merged first.
    /// The membership itself is sent separately, on connect and on change, to keep this frequent request
    /// small.
    pub membership_version: MembershipVersion,
    /// Whether the initiator is behind.
    pub behind: bool,
    /// The initiator's root, with statistics for planning the diff.
    pub tree: TreeSummary,
    pub stability: StabilityInfo,
}

/// The state that peers exchange when they open a session, so that tombstones can be garbage-collected
/// safely.
///
/// A node's *summary vector* records, for each member, the time up to which the node has all of that member's
/// data. Each node periodically gossips an extract of its vector, called a *publication*. From the
/// publications of all members, a node computes the *watermark*: the time up to which every member has every
/// write. Writes up to that time are *stable*.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StabilityInfo {
    /// The sender's watermark. Both sides must agree on it before data flows. This field and `horizon` are
    /// encoded in units of 10 seconds.
    #[serde(with = "as_step_number")]
    pub watermark: Hlc,
    /// The time up to which expired values can be removed. Both sides must agree on it before data flows.
    #[serde(with = "as_step_number")]
    pub horizon: Hlc,
    /// Whether the sender knows that all members, including itself, are behind.
    pub all_behind: bool,
    /// Whether the sender's disk may be a restored backup. This is true after each start of the sender, until
    /// a session with a peer shows that the disk is current.
    pub unvalidated: bool,
    /// The time of the sender's latest publication. The times in `vector` and `publications` are encoded
    /// relative to it.
    pub published_at: Hlc,
    /// The sender's summary vector, as of just before the sender took its snapshot for this session. The
    /// receiver merges the vector into its own if the session completes. `None` if the sender has made no
    /// publication since the membership last changed, or if it withholds the vector.
    pub vector: Option<PackedVector>,
    /// The publications that the receiver may not have seen yet, from any member.
    pub publications: Vec<PackedPublication>,
}

impl StabilityInfo {
    /// Returns whether the sender has a vector, but has left it out to save traffic.
    pub fn is_vector_withheld(&self) -> bool {
        self.vector.is_none() && self.published_at > Hlc::ZERO
    }

    pub fn gc_bounds(&self) -> GcBounds {
        GcBounds { watermark: self.watermark, horizon: self.horizon, ..GcBounds::default() }
    }
}

/// The response to an open request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum OpenResponse {
    /// The roots are equal, so the sides are in sync as of the start of the session.
    Identical {
        /// Whether the responder is behind.
        behind: bool,
        stability: StabilityInfo,
    },
    /// The roots differ, so a repair starts.
    Different {
        /// Whether the responder is behind.
        behind: bool,
        /// The responder's root, with statistics for planning the diff.
        tree: Box<TreeSummary>,
        stability: StabilityInfo,
    },
    /// The memberships differ. The initiator merges the responder's membership, sends the result, and opens a
    /// new session.
    MembershipMismatch(Box<Membership>),
    /// The responder has no capacity for a session.
    Busy,
    /// The watermarks or horizons differ, so the roots are not comparable. The responder has raised its
    /// values to at least the initiator's, and returns them. The initiator raises its own values and opens a
    /// new session.
    GcBoundsMismatch(StabilityInfo),
}

/// A batch of offers. Offers are sorted by token (the key's hash position) and then by key, across all
/// batches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offers {
    /// The keys and entry summaries, in the encoding of the `packed` module.
    pub packed: Bytes,
    /// Whether this is the last batch.
    pub is_last: bool,
    /// Whether the sender found more differing keys than it offers. A later session handles the rest.
    pub truncated: bool,
}

/// Ends the data from one side, and allows the peer to verify that the diff missed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloseFrame {
    /// The root digest of the sender's snapshot, minus the digests of all keys that either side found to
    /// differ. If every difference was found, only identical entries remain, so both sides compute the same
    /// remainder.
    pub remainder: RangeDigest,
    /// Whether the sender knows that either side found more differing keys than one session handles. If so,
    /// the remainders are meaningless.
    pub truncated: bool,
}

/// The reason why the sender aborted a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AbortReason {
    /// The sender received a malformed or unexpected frame.
    Protocol,
    /// The sender's snapshot of its store is no longer readable.
    SnapshotLost,
    /// The sender received no frame for too long.
    TimedOut,
    /// The session exceeded its time limit.
    TooSlow,
    /// The sender or its store has stopped.
    Stopped,
    /// Even a diff with full-width digests missed some keys: the two `CloseFrame::remainder` values differ.
    DiffMissedKeys,
    /// The receiver is not in the sender's membership.
    NotMember,
    /// The sender is busy with other repairs.
    Busy,
}

impl AbortReason {
    /// Returns the metric label for this reason. The labels are public, so some differ from the variant
    /// names.
    pub fn kind(self) -> &'static str {
        match self {
            Self::Protocol => "protocol",
            Self::SnapshotLost => "view_lost",
            Self::TimedOut => "timed_out",
            Self::TooSlow => "overlong",
            Self::Stopped => "store",
            Self::DiffMissedKeys => "unequal",
            Self::NotMember => "not_member",
            Self::Busy => "busy",
        }
    }
}

impl fmt::Display for AbortReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Protocol => "the peer received an unexpected frame",
            Self::SnapshotLost => "the peer lost its snapshot",
            Self::TimedOut => "the peer timed out waiting for this node",
            Self::TooSlow => "the session exceeded the peer's time limit",
            Self::Stopped => "the peer's store stopped",
            Self::DiffMissedKeys => "a full-width diff did not find all differences",
            Self::NotMember => "the peer does not consider this node a member",
            Self::Busy => "the peer is repairing with another member",
        })
    }
}
