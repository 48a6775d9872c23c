//! The reasons why a follower has no upstream.

use std::fmt;

use merkle::DiffError;
use storage::StoreError;

use crate::codec::FrameError;
use crate::event::DialError;
use crate::frames::Refusal;

/// The failure of a connection to an upstream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub url: String,
    pub kind: FailureKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailureKind {
    Dial(DialError),
    Refused(Refusal),
    Closed,
    TimedOut,
    Protocol(String),
    /// The upstream has another lineage, which no seed has confirmed.
    UnconfirmedLineage,
    /// A redirect led from HTTPS to HTTP.
    Downgrade,
    TooManyRedirects,
    /// The follower's snapshot overflowed, so it continues with a new session.
    SnapshotLost,
    /// The follower's own disk failed.
    Disk(String),
}

impl FailureKind {
    /// Returns the name used in JSON and in metric labels.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Dial(DialError::Unreachable(_)) | Self::Closed | Self::TimedOut => "unreachable",
            Self::Dial(DialError::Unsupported(_)) => "unsupported",
            Self::Dial(DialError::Disabled) => "disabled",
            Self::Dial(DialError::Unauthorized(_) | DialError::Revoked(_)) => Refusal::Token.name(),
            Self::Dial(DialError::NotReady(_)) => Refusal::NotReady.name(),
            Self::Refused(refusal) => refusal.name(),
            Self::UnconfirmedLineage => Refusal::Generation.name(),
            Self::Protocol(_) | Self::Downgrade | Self::TooManyRedirects | Self::SnapshotLost => {
                Refusal::Protocol.name()
            }
            Self::Disk(_) => "disk",
        }
    }

    pub(super) fn unexpected_frame() -> Self {
        Self::Protocol("a frame arrived out of sequence".into())
    }
}

impl From<FrameError> for FailureKind {
    fn from(error: FrameError) -> Self {
        Self::Protocol(error.to_string())
    }
}

impl From<StoreError> for FailureKind {
    fn from(error: StoreError) -> Self {
        Self::Disk(error.to_string())
    }
}

impl From<DiffError> for FailureKind {
    fn from(error: DiffError) -> Self {
        match error {
            DiffError::Snapshot(_) => Self::SnapshotLost,
            error => Self::Protocol(error.to_string()),
        }
    }
}

/// Formats the failure as a sentence without a full stop.
impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = &self.url;
        match &self.kind {
            FailureKind::Dial(DialError::Unreachable(reason)) => write!(f, "{url} is unreachable: {reason}"),
            FailureKind::Dial(DialError::Unsupported(reason)) => write!(f, "{url} {reason}"),
            FailureKind::Dial(DialError::Disabled) => {
                write!(f, "{url} accepts no followers; start it with --followers-max")
            }
            FailureKind::Dial(DialError::Unauthorized(reason) | DialError::Revoked(reason)) => {
                write!(f, "{url} {}: {reason}", Refusal::Token)
            }
            FailureKind::Dial(DialError::NotReady(reason)) => {
                write!(f, "{url} {}: {reason}", Refusal::NotReady)
            }
            FailureKind::Refused(refusal) => write!(f, "{url} {refusal}"),
            FailureKind::Closed => write!(f, "{url} closed the connection"),
            FailureKind::TimedOut => write!(f, "{url} did not respond in time"),
            FailureKind::Protocol(reason) => write!(f, "{url} violated the protocol: {reason}"),
            FailureKind::UnconfirmedLineage => {
                write!(f, "{url} has another cluster or generation than the seeds")
            }
            FailureKind::Downgrade => write!(f, "{url} is a relay without HTTPS, and was offered over HTTPS"),
            FailureKind::TooManyRedirects => write!(f, "{url} was reached after too many redirects"),
            FailureKind::SnapshotLost => {
                write!(f, "the session with {url} changed too many keys, and is repeated")
            }
            FailureKind::Disk(reason) => write!(f, "the data from {url} cannot be stored: {reason}"),
        }
    }
}
