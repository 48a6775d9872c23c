//! The requests that a majority decides, and their results.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use model::{Entry, Key, WriterId};
use thiserror::Error;

use crate::clock::ReservationRequired;
use crate::core::{Env, ReplyId};
use crate::quorum::QuorumError;

/// What a request does to the entry of its key. The core may apply it many times, each time to a copy of a newer entry, and at
/// most one of those [attempts](Attempt) takes effect.
pub trait Change: Debug + Send + Sync {
    /// Returns whether [`Self::apply`] is likely to change `entry`. A wrong answer only costs a round.
    fn may_change(&self, entry: &Entry, env: Env<'_>) -> bool;

    /// Returns whether the request may leave a value, unlike a read or a delete.
    fn needs_space(&self) -> bool;

    /// Applies the request to `entry`, and keeps its result under the attempt's number. Returns whether `entry` has changed. A
    /// change must have a dot of the attempt's writer, and must leave at most [`crate::decisions::PROPOSAL_BYTES_MAX`] bytes.
    ///
    /// # Errors
    /// Returns an error if the clock cannot issue a timestamp. The core then discards `entry`.
    fn apply(&self, entry: &mut Entry, attempt: Attempt, env: Env<'_>) -> Result<bool, ReservationRequired>;
}

/// One application of a [`Change`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// A number that differs from those of the request's other attempts.
    pub number: u64,
    /// The attempts with lower numbers can no longer count.
    pub oldest_open: u64,
    /// The writer ID of the change's dots.
    pub writer: WriterId,
    /// The fencing token of a change. It is greater than those of all changes to the key that were decided before.
    pub fence: u64,
}

/// A conditional write or a linearizable read of one key. It cannot be cancelled. The requests of one key are applied in the
/// order in which they arrive.
#[derive(Clone, Debug)]
pub struct DecisionRequest {
    /// The ID to use in the response, which is [`crate::core::CoreResponse::Decision`].
    pub reply: ReplyId,
    pub key: Key,
    pub change: Arc<dyn Change>,
    /// The writer ID of this run of the node.
    pub incarnation: WriterId,
    pub timeout: Duration,
}

/// The result of a request that a majority has decided. Any change is durable in this node's store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The [`Attempt::number`] of the attempt that counts.
    pub attempt: u64,
    /// The result of copying the entry as a write with the default level does. It is `Ok` if there was nothing to copy.
    pub copies: Result<(), QuorumError>,
}

/// The reason why a request has no [`Decision`].
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum DecisionError {
    /// No attempt takes effect.
    #[error("no majority was available")]
    NoMajority,
    /// One of the attempts may take effect at any later time.
    #[error("the outcome is unknown")]
    OutcomeUnknown,
    /// No attempt takes effect, and the caller must check the conditions itself, because this node is the only member.
    #[error("the members cannot vote")]
    NoVoters,
}
