//! Anti-entropy: two members compare frozen views of their trees, find what differs, and exchange it.
//!
//! A session, as a row of frames (`I` began it, `R` answers):
//! ```text
//! I  Open      membership version, root                    R  freezes its view
//! R  Opened    roots equal: done, one round trip       or: the search begins
//!              memberships, watermarks or horizons differ: those first, then from the beginning
//! *  Find      whole frontiers, one level a message, until both know what differs
//! N  Names     one side, the namer: keys that differ, and what it holds of them
//! J  Wants     the other, the joiner: which of them it lacks something of
//! *  Data      both at once: only what the other lacks, within windows
//! *  Close     frozen root less all that was named: equal remainders prove nothing was missed
//!              (unequal: once more from Find, at full width)
//! *  Done      after a flush begun later than the last frame; then both record "identical as of
//!              the session's start"
//! ```
//! (Demers et al. 1987, section 1.3, for anti-entropy; Merkle, "A Digital Signature Based on a
//! Conventional Encryption Function", 1987, for the tree; the closing check is our own.)
//!
//! | file | what it holds |
//! |---|---|
//! | `frames` | what the two sides say |
//! | `machine` | one side of a session: it takes frames, finds what differs and returns steps |
//! | `exchange` | naming what differs and streaming what the other lacks |
//! | `packed` | names, wants and data as bytes |
//! | `flow` | how much may be on its way |
//! | `incoming` | received deltas made into entries |
//! | `report` | what a session says of itself to people |
//!
//! What bounds a session:
//!
//! * Names and data on their way have windows, which the receiver opens: 8 frames of names, 512 KiB of data, 4 MiB once data
//!   comes (`flow`). While clients wait longer than without repair, slices are smaller: see [`crate::governor`].
//! * More than 125,000 names on a side are cut. Their data counts, nothing is claimed, and the next session begins at once.
//! * It ends after 15 s without a byte from the peer, or if it moves less than 2 kB a second: see [`crate::repair`]. What was merged stays.
//! * A peer whose session failed is left alone for a second, then for twice as long each time, up to 5 minutes.
//! * Of two openings that cross, that of the smaller node id stands.
//!
//! Nearly all that a session tells was durable before it began: an entry whose digest is that of the frozen view needs no flush. So
//! a frame waits for one only if something newer was read for it.

mod exchange;
mod flow;
mod frames;
mod incoming;
mod machine;
pub mod packed;
mod report;

use model::{Entry, Key};
use storage::{Seq, StoreError};
use thiserror::Error;

use crate::membership::Membership;
pub use crate::repair::SessionConfig;

pub use flow::RepairBudget;
pub use frames::{
    AbortReason, CloseFrame, DataFrame, Offers, OpenRequest, OpenResponse, SessionFrame, SessionId,
    StabilityInfo,
};
pub use machine::{Session, SessionEnv, SessionParams};
pub use merkle::MethodPreference;
pub use report::{Direction, SessionReporter};

/// An entry of the frozen view that differs from the other side's, or is missing there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiffEntry {
    /// The key's token.
    pub token: u64,
    /// The key.
    pub key: Key,
    /// The entry's frozen digest.
    pub digest: u128,
}

impl DiffEntry {
    /// An entry that a view gave.
    fn from_snapshot_entry((token, key, digest): merkle::SnapshotEntry) -> Result<Self, SessionError> {
        let key = Key::new(Vec::from(key)).map_err(|_| SessionError::Protocol("a key that is none"))?;
        Ok(Self { token, key, digest })
    }
}

/// What a session wants done, in this order.
#[derive(Debug)]
pub enum SessionAction {
    /// Send this to the peer once everything up to `after` is durable.
    Send {
        /// The frame.
        frame: SessionFrame,
        /// What it may depend on.
        after_durable: Seq,
    },
    /// Merge these entries, and say so with [`Session::handle_stored`].
    Merge(Vec<(Key, Entry)>),
    /// Put these siblings into quarantine and take them out of the store, and say so with [`Session::handle_stored`].
    Quarantine(Vec<(Key, Entry)>),
    /// There is more to do: call [`Session::resume`] soon, after what else has come, once repair may go on.
    ScheduleResume,
    /// Flush, and say so with [`Session::flushed`].
    Flush(Seq),
    /// The session is over; release its view.
    End(SessionOutcome),
}

/// How a session ended.
#[derive(Debug)]
pub enum SessionOutcome {
    /// The two were proven identical as of the session's start.
    Identical,
    /// Data was exchanged, but nothing is claimed: there is more than one session takes. Go on at once.
    Partial,
    /// Something was withheld on one of the sides: nothing is claimed, and going on at once would not help.
    Withheld,
    /// The memberships differ; this is the peer's.
    MembershipMismatch(Box<Membership>),
    /// Watermark or horizon differ.
    GcBoundsMismatch,
    /// The peer has no time now.
    Busy,
    /// The peer gave up.
    Aborted(AbortReason),
    /// This side gave up.
    Failed(SessionError),
}

/// Why this side gives a session up. What was merged stays; the next session finds only what is left.
#[derive(Debug, Error)]
pub enum SessionError {
    /// The peer sent what has no place here.
    #[error("the peer broke the protocol: {0}")]
    Protocol(&'static str),
    /// The peer's names, wants or data cannot be read.
    #[error("the peer sent what cannot be read: {0}")]
    Unpack(packed::UnpackError),
    /// The peer's search messages do not hold together.
    #[error("the search failed: {0}")]
    Diff(#[from] merkle::DiffError),
    /// Too much changed since the view was frozen.
    #[error("the frozen view was lost")]
    SnapshotLost,
    /// The store failed.
    #[error("the store failed: {0}")]
    Store(StoreError),
    /// Too long without a frame.
    #[error("the peer has fallen silent")]
    TimedOut,
    /// Its throughput was too low to count as progress. The next one continues.
    #[error("it has moved too little for the time that it has run")]
    TooSlow,
    /// Even at full width not all that differs was named.
    #[error("the roots differ, yet a search at full width did not name what differs")]
    RemainderMismatch,
    /// This node stops, was removed, or its store failed.
    #[error("this node takes no part any more")]
    Stopping,
    /// The peer restarted, went away, or is no member any more.
    #[error("the peer went away")]
    PeerGone,
    /// The peer opened another session while this one was still open here.
    #[error("the peer began another session")]
    Replaced,
}

impl SessionError {
    fn abort_reason(&self) -> AbortReason {
        match self {
            Self::SnapshotLost | Self::Diff(merkle::DiffError::Snapshot(_)) => AbortReason::SnapshotLost,
            Self::Protocol(_) | Self::Unpack(_) | Self::Diff(_) => AbortReason::Protocol,
            Self::Store(_) | Self::Stopping => AbortReason::Stopped,
            Self::TimedOut | Self::PeerGone | Self::Replaced => AbortReason::TimedOut,
            Self::TooSlow => AbortReason::TooSlow,
            Self::RemainderMismatch => AbortReason::RemainderMismatch,
        }
    }
}

impl SessionError {
    /// Under which name failures of this kind are counted.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Protocol(_) | Self::Unpack(_) => "protocol",
            Self::Diff(merkle::DiffError::Snapshot(_)) | Self::SnapshotLost => "view_lost",
            Self::Diff(_) => "search",
            Self::Store(_) => "store",
            Self::TimedOut => "timed_out",
            Self::TooSlow => "overlong",
            Self::RemainderMismatch => "unequal",
            Self::PeerGone => "peer_gone",
            Self::Replaced => "replaced",
            Self::Stopping => "stopping",
        }
    }
}

/// What a session did so far, for people.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionCounters {
    /// Keys named as differing by either side.
    pub differing_keys: u64,
    /// Entries sent.
    pub sent: u64,
    /// Entries received.
    pub received: u64,
    /// Bytes, both directions, of the keys and the encoded siblings that the other side lacked.
    pub ideal_bytes: u64,
    /// Searches made: 1, or 2 when the first missed something.
    pub searches: u8,
    /// Siblings that were not taken, since they were replaced long ago.
    pub refused_siblings: u64,
    /// Keys whose values were not taken for lack of disk space.
    pub declined_keys: u64,
}
