//! The reasons why a node refuses a connection. The *caller* is the node that dialed.

use std::fmt;

const REASON_CHARS_MAX: usize = 300;

/// A node's response when it refuses a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The machine-readable reason.
    pub code: RefusalCode,
    /// The human-readable reason: at most 300 characters, without control characters.
    pub reason: String,
}

/// The machine-readable reason for a `Refusal`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RefusalCode {
    /// The two nodes belong to different clusters.
    WrongCluster,
    /// The two nodes have no transport version in common, or one lacks a capability that the other requires.
    NoCommonVersion,
    /// The node at this address is not the one that the caller wants to reach.
    WrongNode,
    /// The refusing node has reached a connection limit.
    TooManyConnections,
    /// The refusing node has not joined a cluster yet, or is shutting down.
    NotReady,
    /// The caller has connected to itself.
    SelfConnection,
    /// The caller failed authentication, or only one of the two nodes has a cluster secret.
    Unauthenticated,
    /// The refusing node is connected to another live process with the caller's node ID.
    DuplicateNode,
    /// A code that this release does not know.
    Other(u8),
}

impl Refusal {
    pub(super) fn new(code: RefusalCode, reason: impl Into<String>) -> Refusal {
        let reason = reason.into();
        let reason = reason.chars().filter(|c| !c.is_control()).take(REASON_CHARS_MAX).collect();
        Refusal { code, reason }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "refused: {}", self.reason)
    }
}

impl RefusalCode {
    pub(super) fn to_u8(self) -> u8 {
        match self {
            RefusalCode::WrongCluster => 1,
            RefusalCode::NoCommonVersion => 2,
            RefusalCode::WrongNode => 3,
            RefusalCode::TooManyConnections => 4,
            RefusalCode::NotReady => 5,
            RefusalCode::SelfConnection => 6,
            RefusalCode::Unauthenticated => 7,
            RefusalCode::DuplicateNode => 8,
            RefusalCode::Other(code) => code,
        }
    }

    pub(super) fn from_u8(code: u8) -> RefusalCode {
        match code {
            1 => RefusalCode::WrongCluster,
            2 => RefusalCode::NoCommonVersion,
            3 => RefusalCode::WrongNode,
            4 => RefusalCode::TooManyConnections,
            5 => RefusalCode::NotReady,
            6 => RefusalCode::SelfConnection,
            7 => RefusalCode::Unauthenticated,
            8 => RefusalCode::DuplicateNode,
            other => RefusalCode::Other(other),
        }
    }
}
