//! What the two sides of a session say to each other.

use std::fmt;

use bytes::Bytes;
use merkle::{DiffMessage, RangeDigest, TreeSummary};
use model::{Hlc, NodeId};
use serde::{Deserialize, Serialize};
use storage::GcBounds;

use super::packed::{DataItem, UnpackError, unpack_data};
use crate::membership::{Membership, MembershipVersion};
use crate::stability::{PackedPublication, PackedVector, as_step_number};

/// Which session a frame belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SessionId {
    /// Who began it.
    pub initiator: NodeId,
    /// Random, its own.
    pub number: u64,
}

impl SessionId {
    /// The id that is shown as this text.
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

/// A session's messages, in the order in which they first occur.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SessionFrame {
    /// The initiator's opening.
    Open(Box<OpenRequest>),
    /// The responder's answer.
    Opened(OpenResponse),
    /// A step towards what differs; the responder's first rides right behind its [`Opened::Different`].
    Diff(DiffMessage),
    /// Names of entries that differ, and what the sender holds of them.
    Offers(Offers),
    /// Of which names the sender lacks something: packed, see `packed`.
    Requests(Bytes),
    /// What the receiver lacks.
    Data(DataFrame),
    /// A piece of a [`SessionFrame::Data`] that is too large for a frame.
    Chunk {
        /// How many bytes are still to come after these.
        remaining: u64,
        /// The bytes.
        bytes: Bytes,
    },
    /// The receiver has taken in so much, or, with zeroes, is still there.
    Credit {
        /// [`SessionFrame::Offers`] frames.
        offer_frames: u32,
        /// Bytes of [`SessionFrame::Data`] and [`SessionFrame::Chunk`] frames, stored.
        data_bytes: u64,
    },
    /// The sender has sent all it had to.
    Close(CloseFrame),
    /// Everything the sender received is on its disk.
    Done {
        /// Whether it left anything out: then neither side claims anything.
        incomplete: bool,
        /// Whether it did so because nobody could say what of it was replaced long ago (H28).
        withheld: bool,
    },
    /// The sender gives up, and why.
    Abort(AbortReason),
}

impl SessionFrame {
    /// A frame that only says that the sender is still there. It returns no credit.
    pub const KEEPALIVE: Self = Self::Credit { offer_frames: 0, data_bytes: 0 };

    /// The bytes of data in it, which count against credit; 0 where it is no data.
    pub fn data_bytes(&self) -> u64 {
        match self {
            Self::Data(DataFrame { bytes, .. }) | Self::Chunk { bytes, .. } => bytes.len() as u64,
            _ => 0,
        }
    }
}

/// Entries as they travel: packed, see `packed`. Any thread may unpack them, which verifies each value, before the session takes them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DataFrame {
    bytes: Bytes,
    #[serde(skip)]
    items: Option<Result<Vec<DataItem>, UnpackError>>,
}

impl From<Bytes> for DataFrame {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, items: None }
    }
}

impl DataFrame {
    /// Does the work of [`Data::into_items`] now.
    pub(crate) fn unpack(&mut self) {
        self.items = Some(unpack_data(self.bytes.clone()));
    }

    pub(super) fn into_items(self) -> Result<Vec<DataItem>, UnpackError> {
        self.items.unwrap_or_else(|| unpack_data(self.bytes))
    }
}

/// The initiator's opening.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OpenRequest {
    /// The initiator's membership, by version: unequal memberships merge before anything else. The membership itself travels in a frame of its
    /// own, as each connection begins and when it changes: here it would make each check that finds nothing longer.
    pub membership_version: MembershipVersion,
    /// Whether the initiator is behind.
    pub behind: bool,
    /// The initiator's root and what helps to find what differs.
    pub tree: TreeSummary,
    /// What deletes need to be forgotten safely.
    pub stability: StabilityInfo,
}

/// What an opening says so that deletes can be forgotten: watermark and horizon, and what members have published.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StabilityInfo {
    /// The watermark; on both sides the same once data flows.
    #[serde(with = "as_step_number")]
    pub watermark: Hlc,
    /// The expiry horizon; the same.
    #[serde(with = "as_step_number")]
    pub horizon: Hlc,
    /// Whether the sender knows every member to be behind, itself too.
    pub all_behind: bool,
    /// Whether the sender's disk may be an old one: no session has shown otherwise since its start.
    pub unvalidated: bool,
    /// When the sender published last: the time beside which all others here are told, its own component too.
    pub published_at: Hlc,
    /// The sender's vector, read before it froze its view: merged if the session completes. None before it has published
    /// anything under this membership.
    pub vector: Option<PackedVector>,
    /// Publications that the receiver may not know, of any member.
    pub publications: Vec<PackedPublication>,
}

impl StabilityInfo {
    /// Watermark and horizon together.
    pub fn gc_bounds(&self) -> GcBounds {
        GcBounds { watermark: self.watermark, horizon: self.horizon }
    }
}

/// The responder's answer to an opening.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum OpenResponse {
    /// The roots are equal: the two are identical as of the session's start.
    Identical {
        /// Whether the responder is behind.
        behind: bool,
        /// The responder's own.
        stability: StabilityInfo,
    },
    /// They differ; the search begins.
    Different {
        /// Whether the responder is behind.
        behind: bool,
        /// The responder's root and what helps to find what differs.
        tree: Box<TreeSummary>,
        /// The responder's own.
        stability: StabilityInfo,
    },
    /// The memberships differ: here is the responder's. The initiator merges it, sends the outcome and opens
    /// again.
    MembershipMismatch(Box<Membership>),
    /// Not now.
    Busy,
    /// Watermark or horizon differ: here are the responder's, which it has raised to the initiator's. The initiator
    /// raises its own and opens again, so that roots are compared at equal marks.
    GcBoundsMismatch(StabilityInfo),
}

/// Names of entries that differ, in ascending order of token and key over all such frames.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offers {
    /// Keys, and what the sender holds under them: packed, see `packed`.
    pub packed: Bytes,
    /// Nothing comes after these.
    pub is_last: bool,
    /// The sender found more than it names; the rest is left to a next session.
    pub truncated: bool,
}

/// The end of what a side sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloseFrame {
    /// The frozen root less the frozen digests of all that either side named: equal on both sides if
    /// everything that differed was named.
    pub remainder: RangeDigest,
    /// Whether the sender knows of names cut off on either side: then the remainders say nothing.
    pub truncated: bool,
}

/// Why a side gave up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AbortReason {
    /// A frame that does not belong where it came.
    Protocol,
    /// The frozen view could not be kept.
    SnapshotLost,
    /// Too long without a frame.
    TimedOut,
    /// It ran for as long as one may.
    TooSlow,
    /// The store stopped.
    Stopped,
    /// Even the search at full width did not name all that differs.
    RemainderMismatch,
    /// The other side is not a member here, or no longer.
    NotMember,
    /// The sender is repairing with somebody else by now.
    Busy,
}

impl AbortReason {
    /// Under which name it is counted.
    pub fn kind(self) -> &'static str {
        match self {
            Self::Protocol => "protocol",
            Self::SnapshotLost => "view_lost",
            Self::TimedOut => "timed_out",
            Self::TooSlow => "overlong",
            Self::Stopped => "store",
            Self::RemainderMismatch => "unequal",
            Self::NotMember => "not_member",
            Self::Busy => "busy",
        }
    }
}

impl fmt::Display for AbortReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Protocol => "a frame had no place where it came",
            Self::SnapshotLost => "its frozen view was lost",
            Self::TimedOut => "it heard nothing for too long",
            Self::TooSlow => "it has run for as long as a session may",
            Self::Stopped => "its store stopped",
            Self::RemainderMismatch => "a search at full width missed something",
            Self::NotMember => "this node is no member there",
            Self::Busy => "it is repairing with another member",
        })
    }
}
