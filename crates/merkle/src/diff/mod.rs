//! Finding what differs between two frozen views: a pure state machine, the same type on both sides.
//!
//! There are two ways; the responder chooses by the two openings, and its first message tells which. Where up to a fifth
//! of the keys differs, **by the sketch**: the responder sends cells, a few more than it thinks it takes. The initiator
//! subtracts its own from them and peels, asks for more until nothing is left, and tells which units differ; both then
//! name all their entries of those units. A sketch that does not decode costs a message, and both walk the tree.
//!
//! **By the tree**: the two sides take turns. A turn is up to 16 messages; it answers what the other side
//! asked in its last turn, and asks about the ranges that are still open, lowest tokens first. Asking is showing:
//! one's own truncated digests of the ranges one level down, or, at the leaves, one's own tags of the entries.
//! The answer is a bitmap of what differed. Both sides keep the same list of open ranges, the frontier.
//!
//! Every turn goes one step down, so a side never knows the other's digests of the very ranges it is shown the
//! children of: those were its own question. That is why the last child of a range is shown too, where a walk that
//! goes one way only could derive it from its parent. It buys half of the round trips for a twentieth of the bytes.
//!
//! | file | what it holds |
//! |---|---|
//! | `finder` | the state machine, its list of open ranges, and reading entries in bounded steps |
//! | `plan` | which way, why, and how much of it |
//! | `tree_walk` | by the tree: sending digests and tags, and receiving them |
//! | `by_sketch` | by the sketch: sending cells, and receiving them |
//! | `message` | what is sent, its bounds, and what can be wrong with it |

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
