//! The diff protocol, which finds the entries that differ between two nodes' snapshots. Both sides run the
//! same pure state machine.
//!
//! The responder chooses one of two methods from the two tree summaries, and the type of its first message
//! tells the initiator which.
//!
//! The **sketch** method (a rateless IBLT) is used if at most a fifth of the keys differ. The responder sends
//! an initial batch of cells. The initiator subtracts its own cells, peels the result, and requests more
//! cells until the difference decodes. It then sends the *units* (small token ranges) that differ, and each
//! side reports all of its entries in those units. If the sketch does not decode, the initiator sends one
//! message and both sides fall back to the tree.
//!
//! In the **tree** method the two sides take turns of up to 16 messages. Each turn replies to the peer's last
//! query and sends a new query about the unresolved ranges, lowest tokens first. A query contains the
//! sender's truncated digests of the ranges one step down or, at the leaves, *fingerprints* (truncated
//! digests) of its entries. The reply is a bitmap of the mismatches. Both sides maintain the same list of
//! unresolved ranges, the *frontier*.
//!
//! Because every turn descends one step, a side that receives the digests of a range's children has never
//! received the digest of that range. It therefore cannot derive the last child from the parent, as a one-way
//! walk could, and all children are sent. This halves the round trips for about 5% more bytes.
//!
//! | file | contents |
//! |---|---|
//! | `search` | the state machine, the frontier, and reading entries in bounded steps |
//! | `plan` | the choice of method and its parameters |
//! | `tree_walk` | the tree method: sending and receiving digests and fingerprints |
//! | `sketch_exchange` | the sketch method: sending and receiving cells and units |
//! | `message` | the messages, their limits, and protocol errors |

mod message;
mod plan;
mod search;
mod sketch_exchange;
mod tree_walk;

pub use self::message::{DiffError, DiffMessage};
pub use self::search::{DiffSearch, DiffStep, NextAction};

pub use crate::diff::message::MESSAGE_BYTES_MAX;
pub use crate::diff::plan::{ChoiceReason, DiffMethod, DigestWidth, MethodChoice, MethodPreference};

#[cfg(test)]
mod frozen;
