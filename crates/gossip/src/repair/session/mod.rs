//! Anti-entropy sessions, in which two members compare snapshots of their Merkle trees and exchange the
//! entries that differ.
//!
//! A session consists of these frames. `I` is the initiator, `R` the responder, and `*` both sides. The
//! *diff* is the search for the keys that differ. After it, one side becomes the offerer (`O`) and the other
//! the requester (`Q`).
//! ```text
//! I  Open      The membership version and the root of the initiator's snapshot.
//! I  OpenPull  Replaces Open if only the responder is to send entries. It then makes the offers.
//! R  Opened    If the roots are equal, the session ends after this round trip. Otherwise the diff starts.
//!              If the memberships or the GC bounds differ, the sides merge them and the session restarts.
//! *  Diff      The messages of the diff, until both sides know which keys or token ranges differ.
//! O  ResumeLoad
//!              Replaces the diff if a bulk transfer was interrupted. It names the token at which to continue.
//! *  Handoff   Replaces the diff, the offers and the requests if a side has hints for the other.
//! O  Offers    The differing keys, each with a summary of the offerer's entry.
//! Q  Requests  The offered keys for which the requester lacks data.
//! *  Data      The data that the other side lacks, in both directions concurrently.
//! *  Close     The remainder: the snapshot's root minus the digests of all differing keys. Equal remainders
//!              prove that the diff missed nothing. Otherwise the diff repeats with full-width digests.
//! *  Done      All received data is durable. Both sides then record that they were in sync, and the initiator
//!              also records the start of the session as the time of that.
//! ```
//! The *GC bounds* are two times. The *watermark* is the time up to which every member has every write, so
//! older tombstones are garbage-collected. The *expiry horizon* is the time up to which expired values are
//! garbage-collected.
//!
//! For anti-entropy, see Demers et al. 1987, section 1.3. For the tree, see Merkle, "A Digital Signature
//! Based on a Conventional Encryption Function", 1987. The remainder check is specific to Mangrove. It is
//! needed because the first diff compares truncated digests, which can collide.
//!
//! | Module | Contents |
//! |---|---|
//! | `frames` | The protocol messages |
//! | `machine` | The state machine of one side, which consumes frames and returns actions |
//! | `repair` | The part of that state machine that runs if the roots differ |
//! | `steps` | The queue that runs a repair outside the protocol's thread |
//! | `bulk` | The choice of a bulk transfer, which replaces the diff |
//! | `exchange` | The phase after the diff: offers, requests and data, or the handoff of hints |
//! | `packed` | The encoding of offers, requests and data |
//! | `flow` | Credit-based flow control |
//! | `incoming` | The conversion of received deltas (partial entries) into entries |
//! | `report` | Progress and traffic statistics for operators |
//!
//! Sessions have these limits:
//!
//! * A session starts with credit for 8 frames of offers and 512 KiB of data. Once data flows, its [`Windows`]
//!   follow the rate and the round trip.
//! * Each side handles at most 125,000 differing keys. If there are more, the session exchanges those 125,000
//!   without verifying that the sides are in sync, and the next session starts immediately. A partial session
//!   fails if neither it nor the one before it has made progress.
//! * A session fails after 15 s without a byte from the peer, or if it transfers less than 2 kB per second
//!   (see [`crate::repair::SessionConfig`]). Data that was already merged is kept.
//! * After a failure, the peer is retried with exponential backoff, from 1 s up to 5 minutes.
//! * If two nodes open sessions with each other concurrently, only the session opened by the node with the
//!   smaller ID continues.
//!
//! A session sends only durable data. It waits once for its snapshot to be durable. After that, a frame waits
//! for a flush only if it contains an entry that has changed since the snapshot.

mod bulk;
mod exchange;
mod flow;
mod frames;
mod incoming;
mod machine;
pub mod packed;
mod repair;
mod report;
mod steps;

use model::{Entry, Key};
use storage::{RecordBatch, Seq, StoreError};
use thiserror::Error;

use crate::membership::Membership;

pub(crate) use flow::DATA_CREDIT_BATCH;
pub use flow::{RepairBudget, Windows};
pub use frames::{
    AbortReason, CloseFrame, Offers, OpenRequest, OpenResponse, SessionFrame, SessionId, StabilityInfo,
    session_frame_len,
};
pub use machine::{Session, SessionEnv, SessionParams};
pub use merkle::MethodPreference;
pub use report::{Direction, SessionReporter};
pub use steps::{FinishedStep, RepairStep};

/// The optional features that one side of a repair uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransferOptions {
    /// Whether a bulk transfer may use record frames, which only the receiver verifies.
    pub sends_records: bool,
    /// Whether this side may send [`SessionFrame::ResumeLoad`].
    pub may_resume_load: bool,
    /// Whether a sibling is sent in full if the peer lacks only its TTL update (`Rule::DeltaCarriesTtlUpdate`).
    pub sends_ttl_updates: bool,
    /// The number of keys from which this side sends its hints, or `None` if it sends none.
    pub hints_min: Option<u64>,
    /// Whether a session that opens now is [a pull](SessionFrame::OpenPull).
    pub is_pull: bool,
}

impl TransferOptions {
    /// Every feature of this version.
    pub const ALL: Self = Self {
        sends_records: true,
        may_resume_load: true,
        sends_ttl_updates: true,
        hints_min: Some(1),
        is_pull: false,
    };
}

/// Entries that a repair has received.
#[derive(Clone, Debug)]
pub enum LoadInput {
    Entries(Vec<(Key, Entry)>),
    /// The contents of a record frame.
    Records(RecordBatch),
}

impl LoadInput {
    pub fn into_entries(self) -> Vec<(Key, Entry)> {
        match self {
            Self::Entries(entries) => entries,
            Self::Records(batch) => batch.to_entries(),
        }
    }
}

/// An entry in the local snapshot that differs from the peer's, or that the peer lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiffEntry {
    /// The key's hash position.
    pub token: u64,
    pub key: Key,
    /// The entry's digest in the snapshot.
    pub digest: u128,
}

impl DiffEntry {
    fn from_snapshot_entry(entry: merkle::SnapshotEntry) -> Result<Self, SessionError> {
        let (token, key, digest) = entry;
        let key = Key::new(Vec::from(key)).map_err(|_| SessionError::Protocol("invalid key"))?;
        Ok(Self { token, key, digest })
    }
}

/// An action that the caller must perform for a session. Actions must be performed in order.
#[derive(Debug)]
pub enum SessionAction {
    /// Send a frame to the peer.
    Send {
        frame: SessionFrame,
        /// The frame must not be sent until the store is durable up to this sequence number.
        required_seq: Seq,
    },
    /// Run this step on another thread, then call [`Session::handle_step`].
    RunStep(Box<RepairStep>),
    /// Merge these entries into the store, then call [`Session::handle_stored`].
    Load(LoadInput),
    /// Move these siblings (concurrent values) from the store to the quarantine file, where an operator can
    /// inspect them. Then call [`Session::handle_stored`].
    Quarantine(Vec<(Key, Entry)>),
    /// Call [`Session::resume`] once other pending events are handled and the rate limiter (the governor)
    /// allows more repair.
    ScheduleResume,
    /// Flush the store, then call [`Session::handle_flushed`].
    Flush(Seq),
    /// The session has ended. Release its snapshot.
    End(SessionOutcome),
}

/// How a session ended.
#[derive(Debug)]
pub enum SessionOutcome {
    /// The two sides are verified in sync as of the start of the session.
    Identical,
    /// Only some of the differences were repaired. Another session should start immediately.
    Partial,
    /// One side did not merge some entries. Either its disk is full, or it cannot tell whether those entries
    /// were deleted. The sides are not verified in sync, and an immediate retry would not help.
    EntriesUnmerged,
    /// The memberships differ. Contains the peer's membership.
    MembershipMismatch(Box<Membership>),
    /// The watermarks or the expiry horizons differ.
    GcBoundsMismatch,
    /// The peer has no capacity for a session.
    Busy,
    /// The peer aborted the session.
    Aborted(AbortReason),
    /// This node aborted the session.
    Failed(SessionError),
}

/// The reason why this node aborted a session. Data that was already merged is kept, so the next session only
/// transfers the rest.
#[derive(Debug, Error)]
pub enum SessionError {
    #[error("the peer violated the protocol: {0}")]
    Protocol(&'static str),
    #[error("the peer sent a malformed frame: {0}")]
    Unpack(packed::UnpackError),
    /// The peer's diff messages are inconsistent.
    #[error("the diff failed: {0}")]
    Diff(#[from] merkle::DiffError),
    /// The store dropped the snapshot, because too much data changed after it was taken.
    #[error("the snapshot was lost")]
    SnapshotLost,
    #[error("the store failed: {0}")]
    Store(StoreError),
    #[error("the peer stopped responding")]
    TimedOut,
    /// The throughput was too low to count as progress. The next session continues the repair.
    #[error("the transfer was too slow")]
    TooSlow,
    /// The remainders in the two `Close` frames differ even after a diff with full-width digests.
    #[error("the roots differ, but a full-width diff did not find all differences")]
    DiffMissedKeys,
    /// Consecutive sessions were partial, and repaired next to nothing.
    #[error("repeated sessions left differences and made no progress")]
    NoProgress,
    /// This node is stopping or was removed, or its store failed.
    #[error("this node has stopped replicating")]
    Stopping,
    /// The peer restarted, became unreachable, or is no longer a member.
    #[error("the peer went away")]
    PeerGone,
    /// The peer opened another session while this one was still open here.
    #[error("the peer started another session")]
    Replaced,
}

impl SessionError {
    /// Returns the actions that notify the peer and end the session with this error.
    pub fn into_actions(self) -> Vec<SessionAction> {
        let abort = SessionAction::Send {
            frame: SessionFrame::Abort(self.abort_reason()),
            required_seq: Seq::default(),
        };
        vec![abort, SessionAction::End(SessionOutcome::Failed(self))]
    }

    fn abort_reason(&self) -> AbortReason {
        match self {
            Self::SnapshotLost | Self::Diff(merkle::DiffError::Snapshot(_)) => AbortReason::SnapshotLost,
            Self::Protocol(_) | Self::Unpack(_) | Self::Diff(_) | Self::NoProgress => AbortReason::Protocol,
            Self::Store(_) | Self::Stopping => AbortReason::Stopped,
            Self::TimedOut | Self::PeerGone | Self::Replaced => AbortReason::TimedOut,
            Self::TooSlow => AbortReason::TooSlow,
            Self::DiffMissedKeys => AbortReason::DiffMissedKeys,
        }
    }
}

impl SessionError {
    /// Returns the metric label for this failure. The labels are public, so some differ from the variant
    /// names.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Protocol(_) | Self::Unpack(_) => "protocol",
            Self::Diff(merkle::DiffError::Snapshot(_)) | Self::SnapshotLost => "view_lost",
            Self::Diff(_) => "search",
            Self::Store(_) => "store",
            Self::TimedOut => "timed_out",
            Self::TooSlow => "overlong",
            Self::DiffMissedKeys => "unequal",
            Self::NoProgress => "no_progress",
            Self::PeerGone => "peer_gone",
            Self::Replaced => "replaced",
            Self::Stopping => "stopping",
        }
    }
}

/// The counters of a session, for reporting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionCounters {
    /// The number of keys that either side found to differ.
    pub differing_keys: u64,
    /// The number of entries sent.
    pub entries_sent: u64,
    /// How many of those were sent in record frames, without being verified.
    pub unverified_entries_sent: u64,
    /// The number of entries received.
    pub entries_received: u64,
    /// The size of the keys and encoded siblings that either side lacked. This is the transfer size without
    /// protocol overhead.
    pub ideal_bytes: u64,
    /// The number of diffs started: 1, or 2 if the first missed a difference.
    pub diff_attempts: u8,
    /// The number of received siblings that were rejected because they had been replaced or deleted long ago.
    pub obsolete_siblings: u64,
    /// The number of keys whose values were rejected for lack of disk space.
    pub disk_full_keys: u64,
}
