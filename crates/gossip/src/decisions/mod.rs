//! The messages and the durable state with which a majority decides conditional writes.
//!
//! Each key runs its own instance of CASPaxos (Rystsov, "CASPaxos: Replicated State Machines without logs", 2018). A
//! [`Proposal`] waits in a [`Slot`] beside the store until a majority has accepted it, and then becomes an ordinary write.
//! `docs/internals/conditions.md` explains the design, and `core::decisions` has the state machines.

mod electorate;
mod slots;
#[cfg(test)]
mod tests;

pub use electorate::{Electorate, Voter};
use model::{Context, Entry, Hlc, Key};
use serde::{Deserialize, Serialize};
pub use slots::{Slot, Slots};

/// The maximum size of a proposal's entry. A [`Vote`] with two such entries fits into a frame.
pub const PROPOSAL_BYTES_MAX: usize = 2_000_000;
/// The maximum number of requests that share a proposal. Ballots are multiples of this number, so that each request has a
/// fencing token of its own between its ballot and the next.
pub const REQUESTS_PER_PROPOSAL_MAX: u64 = 256;

/// Returns the first ballot above `time`. A *ballot* is the timestamp that orders a key's proposals. Voters promise each
/// ballot only once, so two coordinators never both have a majority for it.
pub fn ballot_after(time: Hlc) -> Hlc {
    Hlc::from_u64((time.as_u64() | (REQUESTS_PER_PROPOSAL_MAX - 1)).saturating_add(1))
}

/// Returns the ballot up to which a key's proposals are *settled*: each is either part of `entry`, or can never be chosen.
/// A ballot's mark disappears only below a floor or with the whole entry, and both happen only at a watermark. A sole
/// member's mark settles nothing, so it may expire with its entry.
pub fn settled_up_to(entry: &Entry, watermark: Hlc) -> Hlc {
    entry.context().mark().max(entry.context().floor()).max(watermark)
}

/// A new entry for a key. Its [mark](Context::mark) is its ballot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Proposal {
    pub ballot: Hlc,
    pub entry: Entry,
}

/// One *round*: a coordinator asks all members to vote on one step of several keys.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct VoteRequest {
    /// An ID chosen by the sender and echoed in the responses.
    pub round: u64,
    /// The timestamp of the sender's contact record, which a restart raises.
    pub contact_stamp: Hlc,
    pub items: VoteItems,
}

/// The keys of a [`VoteRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum VoteItems {
    Prepare(Vec<Prepare>),
    /// The voter writes these proposals into its slots, and votes once those are durable.
    Accept(Vec<(Key, Proposal)>),
}

/// Asks for the state of a key, and for the promise to accept no proposal below `ballot`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Prepare {
    pub key: Key,
    /// `None` only reads, so that it disturbs no other coordinator.
    pub ballot: Option<Hlc>,
    /// The context of the coordinator's entry.
    pub known: Context,
    /// The ballot of the last open proposal that the coordinator has, or zero. Voters return only later ones.
    pub known_proposal: Hlc,
    /// Whether the proposal may have a value. A voter with a full disk then refuses at once, because its refusal of the
    /// proposal would leave the outcome unknown.
    pub needs_space: bool,
}

/// Some of a member's votes in one round. Large votes take several responses.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct VoteResponse {
    pub round: u64,
    /// The voter's watermark, as in [`crate::wire::Frame::KeyResponse`].
    pub watermark: Hlc,
    /// See [`Voter::may_have_lost_votes`].
    pub may_have_lost_votes: bool,
    /// Each vote with the index of its key.
    pub votes: Vec<(u32, Vote)>,
}

/// A member's answer for one key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Vote {
    Granted(Box<Grant>),
    /// The voter has promised this ballot, which is too high.
    Outbid(Hlc),
    /// The voter cannot take part.
    Refused,
}

/// The contents of a positive vote. Only that on a [`Prepare`] has an entry or a proposal.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Grant {
    /// The voter's entry, if it has writes that the coordinator lacks.
    pub entry: Option<Entry>,
    /// The voter's last accepted proposal, unless that is settled. Its entry is blank if the coordinator only reads.
    pub open: Option<Proposal>,
    /// Whether the voter has requests of its own that wait for a turn.
    pub wants_turn: bool,
}

impl Vote {
    /// Returns the approximate size of the vote in a frame.
    pub fn estimated_size(&self) -> usize {
        let Self::Granted(grant) = self else { return 16 };
        let entries = grant.entry.iter().chain(grant.open.iter().map(|open| &open.entry));
        16 + entries.map(Entry::estimated_size).sum::<usize>()
    }
}
