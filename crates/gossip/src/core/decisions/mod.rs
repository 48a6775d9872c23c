//! Decides conditional writes and linearizable reads. [`crate::decisions`] has the messages and defines the terms.
//!
//! A member coordinates one proposal per key at a time, which all waiting requests of that key share. Different keys share
//! rounds and flushes. A request passes through these steps:
//!
//! 1. **Prepare.** A quorum promises a ballot and returns its entries and open proposals. If the local entry already fails the
//!    conditions, the round only reads, so that pollers do not disturb a lock's holder.
//! 2. **Evaluate.** The requests are applied to the merged entries and the highest open proposal. If nothing is open and
//!    nothing changes, they are answered.
//! 3. **Accept.** A quorum writes the new entry into its slots.
//! 4. **Commit.** The entry is stored and copied like any write, and the requests are answered.
//!
//! | module | contents |
//! |---|---|
//! | `request` | the requests and their results |
//! | `voter` | a member's promises, and its answers to other coordinators |
//! | `key_decision` | the steps of one key |
//! | `turns` | when a coordinator starts a round while others want the same key |
//! | `coordinator` | the rounds that the keys share, and the recovery of abandoned slots |
//! | `commits` | storing and copying chosen proposals |

mod commits;
pub(super) mod coordinator;
mod key_decision;
mod request;
mod turns;
pub(super) mod voter;

use model::{Entry, Hlc, Key, NodeId};
pub use request::{Attempt, Change, Decision, DecisionError, DecisionRequest};
use storage::Seq;

use super::local::LocalNode;
use super::{Action, Env, PendingOp};
use crate::decisions::{VoteResponse, Voter, settled_up_to};
use crate::rules::Rule;
use crate::stability::filter_rumor;

/// What follows a store operation of a decision.
#[derive(Debug)]
pub enum DecisionOp {
    /// This node has written slots for another coordinator, which gets these responses once they are durable.
    SendVotes {
        to: NodeId,
        responses: Vec<VoteResponse>,
    },
    /// This node has written slots for its own round, and must flush them.
    FlushOwnVotes {
        round: u64,
        keys: Vec<Key>,
    },
    /// The votes for these keys count. They have waited for a flush, or for the merge of their entries.
    CountVotes {
        round: u64,
        voter: Voter,
        keys: Vec<Key>,
    },
    /// The proposals of this commit are in the store.
    CommitStored(u64),
    CommitFlushed(u64),
    /// The store has all that has made some rows of slots obsolete, and must flush it.
    FlushForRemoval,
    RemoveRows(Vec<u64>),
}

/// Returns the stored entry of a key with the ballot up to which it is settled, or `None` if the store has failed. The store
/// reports that itself.
pub(super) fn read_entry(key: &Key, node: &LocalNode, env: Env<'_>) -> Option<(Entry, Hlc)> {
    let entry = env.store.get(key).ok()?.unwrap_or_default();
    let settled = settled_up_to(&entry, node.meta.stability.watermark);
    Some((entry, settled))
}

/// Removes the values from a proposal that were deleted and garbage-collected while it was open. Unlike a rumor, a proposal
/// cannot be left to a session, because it may be in no store.
///
/// The result is valid only together with the stored entry, and must not be sent by itself. It also lacks the values that a
/// plain write of this node has replaced, without having that write.
fn filter_proposal(key: &Key, entry: Entry, node: &LocalNode, env: Env<'_>) -> Option<Entry> {
    if !node.config.rules.is_enabled(Rule::ProposalsPassRumorFilter) {
        return Some(entry);
    }
    Some(filter_rumor(entry, node.meta.stability.watermark, || env.store.get(key)).ok()?.entry)
}

/// Writes the changed slots to the store, and then continues with `next`.
fn save_slots(next: Option<DecisionOp>, node: &mut LocalNode) {
    let op = next.map(|next| node.register_op(PendingOp::Decision(next)));
    let changes = node.slots.take_writes();
    node.emit(Action::SaveSlots { op, changes });
}

fn await_durable(next: DecisionOp, seq: Seq, node: &mut LocalNode) {
    let op = node.register_op(PendingOp::Decision(next));
    node.emit(Action::AwaitDurable { op, seq });
}

/// Splits items into consecutive groups of at most `bytes_max`. A larger item forms a group by itself.
fn split_by_size<T>(
    items: impl IntoIterator<Item = T>,
    bytes_max: usize,
    size_of: impl Fn(&T) -> usize,
) -> Vec<Vec<T>> {
    let mut groups: Vec<Vec<T>> = Vec::new();
    let mut bytes = 0;
    for item in items {
        let size = size_of(&item);
        match groups.last_mut() {
            Some(group) if bytes + size <= bytes_max => group.push(item),
            _ => {
                groups.push(vec![item]);
                bytes = 0;
            }
        }
        bytes += size;
    }
    groups
}
