//! The diff protocol, which finds the entries that differ between two nodes' snapshots. Both sides run the
//! same pure state machine.
//!
//! A *token* is a key's hash position, and the tree divides the tokens into ranges. The *initiator* opens the
//! session, and the *responder* accepts it. They first exchange *tree summaries*: the root digest, the depth
//! of the leaves, and counters for estimating how many keys differ. The responder uses the summaries to
//! choose one of two methods. The initiator learns the method from the type of the responder's first message.
//!
//! The **sketch** method (a rateless IBLT) is used if at most a fifth of the keys differ. A sketch is an
//! array of *cells*. The responder sends the first cells of its sketch. The initiator subtracts its own
//! cells and *peels* the result, which recovers the differences one by one. It requests more cells until it
//! has recovered all differences. It then sends the *units* (small token ranges) that differ, and each side
//! reports all of its entries in those units. If the sketch does not decode, the initiator tells the
//! responder, and both fall back to the tree.
//!
//! In the **tree** method the two sides take turns of up to 16 messages. Both maintain the same list of
//! unresolved ranges, the *frontier*. Each turn replies to the peer's last query with a bitmap of the
//! mismatches. It then sends a new query about the frontier, lowest tokens first. A query contains the
//! sender's truncated digests of the children of those ranges. At the leaves, it contains *fingerprints*
//! (truncated digests) of the sender's entries instead.
//!
//! Both sides send digests, so every turn moves further down the tree. The search therefore needs half as
//! many round trips as a protocol in which only one side sends digests. The price is about 5% more bytes,
//! because a query must contain the digests of all children. A one-sided protocol could omit the last child,
//! because the receiver could derive that digest from the sender's earlier digest of the parent. Here the
//! parent's digest came from the other side.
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
pub use self::sketch_exchange::DifferingUnits;

pub use crate::diff::message::MESSAGE_BYTES_MAX;
pub use crate::diff::plan::{ChoiceReason, DiffMethod, DigestWidth, MethodChoice, MethodPreference};

#[cfg(test)]
mod frozen;
