//! The messages that members exchange over a connection, and their encoding.
//!
//! Each message is one frame: a version byte followed by the bincode encoding of a [`Frame`]. The `transport`
//! crate handles length prefixes, handshakes and connections.

use bytes::Bytes;
use merkle::RangeDigest;
use model::{Entry, Hlc, Key, NodeId, Patch};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::decisions::{VoteRequest, VoteResponse};
use crate::links::LinkMessage;
use crate::membership::{Membership, MembershipVersion};
use crate::promise::{PromiseRequest, PromiseResponse};
use crate::quorum::{BatchEntries, BatchKeys, BatchRequest, KeyOperation, KeyRequest, KeyResponse};
use crate::ranges::{RangeRequest, RangeSummary};
use crate::repair::DownloadClaim;
use crate::repair::session::{SessionFrame, SessionId};
use crate::zones::ZoneAnnouncement;

/// The wire protocol version, which is the first byte of every frame.
pub const WIRE_VERSION: u8 = 5;
/// The maximum size of a frame, in bytes. Larger entries are sent in chunks.
pub const FRAME_BYTES_MAX: usize = 4 << 20;

/// A message between two members.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Frame {
    /// The sender's membership, to be merged into the receiver's.
    Membership(Box<Membership>),
    /// Entries that the sender has recently written or received.
    Rumor(Rumor),
    /// Reports which entries of a rumor were already known.
    RumorResponse {
        /// The `batch` number of the rumor.
        batch: u64,
        /// The indexes of the rumor's items that were already known, in ascending order.
        duplicates: Vec<u32>,
    },
    /// Asks the receiver to vote for the eviction of a member. The vote is a *promise*, as in Paxos.
    PromiseRequest(PromiseRequest),
    PromiseResponse(PromiseResponse),
    /// A message in an anti-entropy session.
    Session {
        id: SessionId,
        body: SessionFrame,
    },
    /// The sender is shutting down and can be marked as down immediately.
    Goodbye,
    /// Hashes of the sender's membership. They are sent in place of a large membership.
    MembershipVersions {
        /// The hash of the set of members.
        members_version: MembershipVersion,
        /// The hash of the members' contact records, which hold their addresses.
        contacts_version: MembershipVersion,
    },
    /// A partial membership with the complete state of each node that changed recently. It is merged like a
    /// full membership, and says nothing about the nodes that it omits.
    MembershipUpdate(Box<Membership>),
    /// A quorum read or write of one key, on behalf of the sender's client.
    KeyRequest(Box<KeyRequest>),
    KeyResponse {
        /// The ID from the request.
        request_id: u64,
        /// The responder's garbage collection watermark: the time up to which every member has every write.
        watermark: Hlc,
        response: KeyResponse,
    },
    /// A request for the summary of a range of tokens (key hash positions), on behalf of an operator.
    RangeRequest(RangeRequest),
    RangeResponse {
        /// The ID from the request.
        request_id: u64,
        /// The summary, or `None` if the responder cannot provide one.
        summary: Option<Box<RangeSummary>>,
    },
    /// The counts of the followers below the sender, for status reports. The `follow` crate defines the
    /// encoding, and the driver handles the frame.
    FleetSummary(Bytes),
    /// No supported release sends this variant or the next, which only keep the positions of the later ones.
    TypeSupportRequest(Vec<NodeId>),
    TypeSupportResponse {
        members: Vec<NodeId>,
        are_types_enabled: bool,
    },
    /// Version 0.14 sends this on every connection. It has no effect.
    ExpiryRulesEnabled,
    /// Changes to the roster of followers. As for `FleetSummary`, the `follow` crate defines the encoding.
    Roster(Bytes),
    /// A question about the changes that the receiver has recorded, or its answer. The driver defines the encoding.
    History(Bytes),
    /// A rumor in which some entries are blank, and must be rebuilt from patches.
    PatchedRumor {
        rumor: Rumor,
        /// Each patch with the index of its item.
        patches: Vec<(u32, Patch)>,
    },
    EntryRequest(EntryRequest),
    BatchRequest(Box<BatchRequest>),
    BatchResponse {
        /// The ID from the request.
        request_id: u64,
        /// The responder's watermark, as in `KeyResponse`.
        watermark: Hlc,
        /// One flag for each key of the request, or none if the responder is unavailable.
        confirmed: Vec<bool>,
    },
    Zones(ZoneAnnouncement),
    DownloadClaim(DownloadClaim),
    /// Whether the sender has returned and may still lack newer data. See [`crate::core::CatchUpStatus`].
    CatchingUp(bool),
    Link(LinkMessage),
    /// Asks for [`VerificationAges`]. The frame precedes the open request of the session with this number.
    VerificationRequest(u64),
    VerificationAges(Box<VerificationAges>),
    RelayRequest(RelayRequest),
    BatchEntries(Box<BatchEntries>),
    BatchKeys(Box<BatchKeys>),
    /// Asks for the receiver's wall clock. The time is that of the sender's monotonic clock.
    ClockRequest {
        sent_at_ms: u64,
    },
    ClockReading {
        /// The time from the request.
        sent_at_ms: u64,
        wall_ms: u64,
    },
    VoteRequest(Box<VoteRequest>),
    VoteResponse(Box<VoteResponse>),
}

/// Whether a frame may change places with others in the send queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precedence {
    /// If the frame is small, it may overtake others. It depends on no earlier frame except the barriers.
    Urgent,
    /// The frame overtakes no other.
    Ordinary,
    /// The frame keeps its place, because it can change how the receiver treats later frames.
    Barrier,
}

impl Frame {
    /// Patches are not urgent, because they apply only after the earlier frames of their key. Nor is an empty batch,
    /// which asks whether an earlier one was lost.
    pub fn precedence(&self) -> Precedence {
        match self {
            Self::KeyRequest(request) if matches!(request.operation, KeyOperation::Patch { .. }) => {
                Precedence::Ordinary
            }
            Self::BatchRequest(request) if request.items.key_count() == 0 => Precedence::Ordinary,
            // A probe measures the backlog, and the end of a connection must follow its frames.
            Self::Link(LinkMessage::Probe { .. } | LinkMessage::Unused) => Precedence::Ordinary,
            Self::Rumor(_)
            | Self::Link(_)
            | Self::RumorResponse { .. }
            | Self::BatchRequest(_)
            | Self::BatchResponse { .. }
            | Self::BatchEntries(_)
            | Self::BatchKeys(_)
            | Self::EntryRequest(_)
            | Self::KeyRequest(_)
            | Self::KeyResponse { .. }
            | Self::Zones(_)
            | Self::DownloadClaim(_)
            | Self::ClockRequest { .. }
            | Self::ClockReading { .. }
            | Self::VoteRequest(_)
            | Self::VoteResponse(_)
            | Self::History(_) => Precedence::Urgent,
            Self::Session { .. }
            | Self::PatchedRumor { .. }
            | Self::RangeRequest(_)
            | Self::RangeResponse { .. }
            | Self::TypeSupportRequest(_)
            | Self::TypeSupportResponse { .. }
            | Self::FleetSummary(_)
            | Self::CatchingUp(_)
            | Self::VerificationRequest(_)
            | Self::VerificationAges(_)
            | Self::RelayRequest(_)
            | Self::Roster(_) => Precedence::Ordinary,
            Self::Membership(_)
            | Self::MembershipVersions { .. }
            | Self::MembershipUpdate(_)
            | Self::PromiseRequest(_)
            | Self::PromiseResponse(_)
            | Self::ExpiryRulesEnabled
            | Self::Goodbye => Precedence::Barrier,
        }
    }

    /// Returns whether the frame pushes writes, whose rumor depends on its arrival.
    pub fn has_writes(&self) -> bool {
        match self {
            Self::Rumor(_) | Self::PatchedRumor { .. } => true,
            Self::BatchRequest(request) => !request.items.is_read(),
            Self::KeyRequest(request) => !matches!(request.operation, KeyOperation::Read { .. }),
            _ => false,
        }
    }

    /// Returns whether the protocol tolerates the loss of this frame. If the send queue is full, such a frame
    /// is dropped. For any other frame, a full queue closes the connection, because later frames depend on
    /// the lost one.
    pub fn is_best_effort(&self) -> bool {
        matches!(
            self,
            Self::Rumor(_)
                | Self::PatchedRumor { .. }
                | Self::EntryRequest(_)
                | Self::RumorResponse { .. }
                | Self::KeyRequest(_)
                | Self::KeyResponse { .. }
                | Self::BatchRequest(_)
                | Self::BatchResponse { .. }
                | Self::BatchEntries(_)
                | Self::BatchKeys(_)
                | Self::RangeRequest(_)
                | Self::RangeResponse { .. }
                | Self::FleetSummary(_)
                | Self::Roster(_)
                | Self::History(_)
                | Self::DownloadClaim(_)
                | Self::Link(_)
                | Self::ClockRequest { .. }
                | Self::ClockReading { .. }
                | Self::VoteRequest(_)
                | Self::VoteResponse(_)
                | Self::VerificationRequest(_)
                | Self::VerificationAges(_)
                | Self::RelayRequest(_)
                | Self::ExpiryRulesEnabled
                | Self::TypeSupportRequest(_)
                | Self::TypeSupportResponse { .. }
        )
    }
}

/// Entries pushed to a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rumor {
    /// A number chosen by the sender and echoed in the response.
    pub batch: u64,
    /// Whether the sender wants to know which items were duplicates. The sender sets this flag if it still
    /// has other members to send the rumor to.
    pub wants_response: bool,
    /// The members that have already been sent this rumor, in ascending order. The receiver need not forward
    /// it to them.
    pub already_sent_to: Vec<NodeId>,
    pub items: Vec<(Key, Entry)>,
}

/// Asks for a rumor with the whole entries of the keys whose patches did not apply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryRequest {
    /// The `batch` of the rumor with the patches.
    pub batch: u64,
    /// The `already_sent_to` of that rumor.
    pub already_sent_to: Vec<NodeId>,
    pub keys: Vec<Key>,
}

/// Asks the receiver, which has been sent these keys, for a rumor to a member that the sender cannot reach.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayRequest {
    pub to: NodeId,
    pub already_sent_to: Vec<NodeId>,
    pub keys: Vec<Key>,
}

/// How recent the sender's copy of the other members' data is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationAges {
    /// The number from the request.
    pub session_number: u64,
    pub membership_version: MembershipVersion,
    /// The sender's root.
    pub root: RangeDigest,
    /// One number for each member except the two of the session, in the order of their IDs. It is 0 if the age is unknown.
    /// Otherwise it is twice the age in seconds plus 2, and 1 more if the member had `root`.
    pub ages: Vec<u32>,
}

/// The error returned when a frame cannot be encoded or decoded. The node closes the connection and keeps
/// running.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum WireError {
    /// The frame has an unsupported wire version.
    #[error("unsupported frame version {0}; this node uses version {WIRE_VERSION}")]
    UnsupportedVersion(u8),
    /// The frame is too long, truncated or otherwise invalid.
    #[error("malformed frame: {0}")]
    Malformed(String),
}

/// Encodes a frame, or returns an error if it exceeds `FRAME_BYTES_MAX`.
pub fn encode(frame: &Frame) -> Result<Bytes, WireError> {
    let mut bytes = Vec::with_capacity(256);
    bytes.push(WIRE_VERSION);
    bincode::serde::encode_into_std_write(frame, &mut bytes, bincode::config::standard())
        .map_err(|error| WireError::Malformed(error.to_string()))?;
    if bytes.len() > FRAME_BYTES_MAX {
        return Err(WireError::Malformed(format!(
            "{} bytes exceed the limit of {FRAME_BYTES_MAX}",
            bytes.len()
        )));
    }
    Ok(bytes.into())
}

/// Returns whether `bytes` is an encoded [`Frame::Session`].
pub fn is_session_frame(bytes: &[u8]) -> bool {
    const SESSION_VARIANT: u8 = 5;
    bytes.starts_with(&[WIRE_VERSION, SESSION_VARIANT])
}

/// Decodes a frame. Trailing bytes are an error.
pub fn decode(bytes: &[u8]) -> Result<Frame, WireError> {
    let (version, body) = bytes.split_first().ok_or_else(|| WireError::Malformed("empty".into()))?;
    if *version != WIRE_VERSION {
        return Err(WireError::UnsupportedVersion(*version));
    }
    let config = bincode::config::standard().with_limit::<FRAME_BYTES_MAX>();
    let (frame, consumed) = bincode::serde::decode_from_slice(body, config)
        .map_err(|error| WireError::Malformed(error.to_string()))?;
    if consumed != body.len() {
        return Err(WireError::Malformed(format!("{} trailing bytes", body.len() - consumed)));
    }
    Ok(frame)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repair::session::{AbortReason, session_frame_len};

    #[test]
    fn session_frame_len_matches_encoded_length() {
        let id = SessionId { initiator: NodeId(u64::MAX), number: 7 };
        for body in [
            SessionFrame::Abort(AbortReason::Busy),
            SessionFrame::Chunk { remaining: 7, bytes: Bytes::from(vec![1; 70_000]) },
        ] {
            let len = session_frame_len(&id, &body);
            assert_eq!(len, encode(&Frame::Session { id, body }).unwrap().len());
        }
    }
}
