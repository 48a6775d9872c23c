//! The store's interface to the change log, a bounded in-memory list of recently changed keys. Watch requests
//! read from that log.

use model::Key;

use super::txn::WriteTxn;
use super::{Seq, Store, StoreState};
use crate::store::change_log::ChangedKeys;

impl Store {
    /// Returns up to `limit` keys whose values changed after the write with the sequence number `seq`, oldest
    /// first. Returns `None` if the bounded change log no longer reaches back to `seq`. The log omits writes
    /// that changed only an entry's causal context. The changes may not be durable yet.
    ///
    /// If `notify_if_empty` is set and the result is empty, the next change invokes the [`Store::on_change`]
    /// callback once.
    #[must_use]
    pub fn changes_after(&self, seq: Seq, limit: usize, notify_if_empty: bool) -> Option<ChangedKeys> {
        self.change_log.changes_after(seq, limit, notify_if_empty)
    }

    /// Returns the sequence number of the last logged change, or 0 if there has been none.
    #[must_use]
    pub fn last_change_seq(&self) -> Seq {
        self.change_log.last_seq()
    }

    /// Sets the change callback, replacing any previous one. To arm the callback for the next change, call
    /// `changes_after` with `notify_if_empty`. The callback runs under the store's write lock, so it must be
    /// fast and must not call the store.
    pub fn on_change(&self, callback: Box<dyn Fn() + Send + Sync>) {
        self.change_log.set_change_callback(callback);
    }

    /// Appends keys that have changed for readers without a write. Each key gets its own sequence number, as a write does,
    /// because readers of the log track their position by it. The write lock only keeps these numbers in order.
    pub(super) fn append_unwritten_changes<'a>(
        &self,
        _write_lock: &StoreState,
        keys: impl ExactSizeIterator<Item = &'a Key>,
    ) {
        let count = keys.len() as u64;
        if count > 0 {
            let base_seq = self.assign_seqs(count).0 - count;
            self.change_log
                .append(keys.zip(1..).map(|(key, offset)| (Seq(base_seq + offset), key.as_bytes())));
        }
    }

    /// Appends the keys that a transaction changed to the change log. `last_seq` is the sequence number of
    /// the transaction's last write.
    pub(super) fn append_to_change_log(&self, txn: &WriteTxn<'_>, write_count: u64, last_seq: Seq) {
        let base_seq = last_seq.0.saturating_sub(write_count);
        let changed_keys = txn.changes.iter().filter_map(|change| {
            // The offset is the write's position in the transaction. It is `None` if the write left the
            // siblings unchanged, and such a write is not logged.
            let offset = change.change_log_offset?;
            Some((Seq(base_seq + offset + 1), change.key))
        });
        self.change_log.append(changed_keys);
    }
}
