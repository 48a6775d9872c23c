//! Decides which edits a [`Patch`] for another member includes.
//!
//! Members do not acknowledge rumors, so the sender must estimate what the receiver has. It assumes that the receiver has
//! the edits that this node has sent to it, because a connection is ordered. It also assumes that the receiver has the
//! *settled* edits, which are older than `SETTLING_TIME`. A patch includes all other edits, even those that came from a
//! third member, because their rumors may still be on the way. Each edit thus crosses a link about once.

use std::collections::BTreeMap;
use std::time::Duration;

use model::{Entry, Key, NodeId, Patch};
use storage::{Seq, Store};

use super::Env;
use super::peers::Peers;
use super::rumors::ENTRY_BYTES_MAX;

/// An edit is settled after one to two of these intervals.
const SETTLING_TIME: Duration = Duration::from_millis(500);
/// The number of pairs of a peer and a key that are tracked. The patches of further pairs repeat unsettled edits.
const TRACKED_PAIRS_MAX: usize = 16_384;

/// What a peer has been sent of one key.
#[derive(Debug)]
struct Sent {
    last_edit: Seq,
    /// The whole entry was sent after the rumor with this batch number.
    whole_after_batch: u64,
}

#[derive(Debug, Default)]
pub(super) struct PatchSender {
    /// The keys with unsettled edits, by peer and token.
    sent: BTreeMap<(NodeId, u64), Sent>,
    settled: Seq,
    /// The next value of `settled`, and the time from which it applies.
    settling: (Seq, Duration),
}

impl PatchSender {
    /// Advances the settled edits. It needs no timer, because heartbeats cause enough events.
    pub(super) fn settle(&mut self, env: Env<'_>) {
        let (seq, due_at) = self.settling;
        if env.now.mono >= due_at {
            (self.settled, self.settling) =
                (seq, (env.store.last_assigned_seq(), env.now.mono + SETTLING_TIME));
            self.sent.retain(|_, sent| sent.last_edit > seq);
        }
    }

    /// Returns the patch to send to `peer`, or `None` if the caller must send the whole entry.
    pub(super) fn patch_for(
        &mut self,
        peer: NodeId,
        key: &Key,
        entry: &Entry,
        peers: &Peers,
        store: &Store,
    ) -> Option<Patch> {
        let edited = store.find_edit(key, entry).filter(|_| peers.has_connected(peer))?;
        // The edit that has produced the entry is included even if a slow disk has delayed it for long.
        let mut since = self.settled.min(Seq(edited.seq.0 - 1));
        let pair = (peer, key.token().0);
        if let Some(sent) = self.sent.get_mut(&pair) {
            // If a later edit has overtaken this one, it may have replaced siblings that the peer has thus never received.
            if sent.last_edit <= edited.seq {
                since = sent.last_edit;
                sent.last_edit = edited.seq;
            }
        } else if self.sent.len() < TRACKED_PAIRS_MAX {
            self.sent.insert(pair, Sent { last_edit: edited.seq, whole_after_batch: 0 });
        }
        edited.patch_since(since).filter(fits_frame)
    }

    /// Returns whether to send the whole entry for a patch of the rumor `batch` that did not apply. One entry answers all
    /// patches that were in flight, which are those up to `last_batch`.
    pub(super) fn should_send_whole(&mut self, peer: NodeId, key: &Key, batch: u64, last_batch: u64) -> bool {
        let Some(sent) = self.sent.get_mut(&(peer, key.token().0)) else { return true };
        let is_unanswered = batch > sent.whole_after_batch;
        if is_unanswered {
            sent.whole_after_batch = last_batch;
        }
        is_unanswered
    }
}

pub(super) fn fits_frame(patch: &Patch) -> bool {
    patch.0.len() <= ENTRY_BYTES_MAX
}
