//! The replication log: a bounded in-memory list of the keys whose entries have changed, which feeds followers.
//!
//! The change log, which feeds watches, omits writes that change only an entry's causal context. A follower
//! needs those too: a delete that arrives before its value changes nothing else. The replication log is
//! separate so that a node without followers does not pay for it.

use super::txn::WriteTxn;
use super::{Seq, Store};
use crate::store::change_log::{ChangedKeys, SharedChangeLog};

/// A handle for reading a store's replication log.
#[derive(Clone, Copy, Debug)]
pub struct ReplicationLog<'a>(&'a SharedChangeLog);

impl Store {
    /// Returns the replication log. The first call starts the log, so a reader must call this before it takes
    /// the snapshot from which it continues.
    pub fn replication_log(&self) -> ReplicationLog<'_> {
        ReplicationLog(self.replication_log.get_or_init(SharedChangeLog::default))
    }

    /// Appends the keys of a transaction. `last_seq` is the sequence number of its last write.
    pub(super) fn append_to_replication_log(&self, txn: &WriteTxn<'_>, write_count: u64, last_seq: Seq) {
        let Some(log) = self.replication_log.get().filter(|_| !txn.is_gc) else { return };
        let seqs = (last_seq.0.saturating_sub(write_count) + 1..).map(Seq);
        log.append(seqs.zip(txn.changes.iter().map(|change| change.key)));
    }
}

impl ReplicationLog<'_> {
    /// Returns up to `limit` changes after `seq`, oldest first, or `None` if the log no longer reaches back to
    /// `seq`. The changes may not be durable yet.
    #[must_use]
    pub fn changes_after(self, seq: Seq, limit: usize) -> Option<ChangedKeys> {
        self.0.changes_after(seq, limit, false)
    }

    /// Returns the sequence number of the last logged change, or 0 if there has been none.
    #[must_use]
    pub fn last_seq(self) -> Seq {
        self.0.last_seq()
    }

    /// Sets the callback for [`ReplicationLog::notify_after`], replacing any previous one. It runs under the
    /// store's write lock, so it must be fast and must not call the store.
    pub fn on_change(self, callback: Box<dyn Fn() + Send + Sync>) {
        self.0.set_change_callback(callback);
    }

    /// Makes the next change invoke the callback once. Returns false, and does nothing, if the log already has
    /// a change after `seq`.
    #[must_use]
    pub fn notify_after(self, seq: Seq) -> bool {
        self.0.changes_after(seq, 1, true).is_some_and(|changes| changes.is_empty())
    }
}
