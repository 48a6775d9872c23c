//! The scan for unreplicated values, which runs after this node was evicted, or after it left the cluster
//! with `--force`.
//!
//! A write is *unreplicated* unless another member is known to have it. The scan copies each entry with such a write to
//! the quarantine file, from which `requests::recovery` applies it. The store stays unchanged, because a resumed scan
//! would take a removed sibling for a client's delete. This node cannot query the members, because they no longer
//! exchange data with it. It therefore considers a write replicated only in two cases:
//!
//! * The write is at or below the *watermark*, the time up to which every member has every write.
//! * The write predates the last anti-entropy session that found this node in sync with a current member.
//!   This case does not apply if a leaving member has handed data over to this node since that session. Such
//!   data can have older timestamps and still exist nowhere else.
//!
//! These rules are conservative. The file may contain values that other members have, but it never omits an
//! unreplicated write that this node accepted. When an operator imports the file, the import reports which
//! values the cluster already has.

use std::time::Duration;

use model::{Dot, Entry, Hlc, Key};
use storage::QuarantineBounds;

use super::local::LocalNode;
use super::{Action, Env, PendingOp};

/// The maximum number of bytes that one scan step reads.
const SCAN_BYTES_PER_STEP: usize = 1 << 20;
/// The maximum number of rows that one scan step reads.
const SCAN_ROWS_PER_STEP: usize = 1_024;

#[derive(Debug)]
struct ScanProgress {
    cursor: Option<Key>,
    /// Whether there are no more rows after `cursor`.
    reached_end: bool,
    bounds: QuarantineBounds,
    /// The ID of the `SaveUnreplicated` action in flight.
    op_in_flight: Option<u64>,
    quarantined_count: u64,
}

/// The time up to which this node's data is known to exist on another member: the later of the two fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicatedBound {
    watermark: Hlc,
    /// The start time of the last session that found this node in sync with a current member.
    synced_before: Hlc,
}

impl ReplicatedBound {
    /// Returns whether another member is known to have seen a write that this node stores. `dot` is the ID of
    /// the write.
    pub fn covers(self, dot: Dot) -> bool {
        dot.hlc <= self.watermark || dot.hlc < self.synced_before
    }

    /// Returns whether an entry has a value, a delete or a TTL update that another member may lack.
    pub fn has_unreplicated_write(self, entry: &Entry) -> bool {
        entry.context().max_timestamp() > self.last_covered()
    }

    fn last_covered(self) -> Hlc {
        self.watermark.max(Hlc::from_u64(self.synced_before.as_u64().saturating_sub(1)))
    }
}

/// The state of the scan for values that may exist only on this node.
#[derive(Debug, Default)]
pub(super) struct UnreplicatedScan {
    /// Whether the scan was requested but has not started. It first waits for the client writes in flight.
    requested: bool,
    progress: Option<ScanProgress>,
    /// Whether a store error ended the scan early.
    failed: bool,
}

impl UnreplicatedScan {
    pub(super) fn is_running(&self) -> bool {
        self.requested || self.progress.is_some()
    }

    /// Returns whether the store may still contain values that belong in quarantine.
    fn is_running_or_failed(&self) -> bool {
        self.is_running() || self.failed
    }

    /// Returns an immediate deadline while the scan is running and no `SaveUnreplicated` action is in flight.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.progress.as_ref().filter(|progress| progress.op_in_flight.is_none()).map(|_| Duration::ZERO)
    }

    /// Requests the scan if this node was evicted (removed by another member) or has left by force, unless it has
    /// completed the scan since.
    pub(super) fn request_if_needed(&mut self, node: &mut LocalNode) {
        if node.meta.membership.removal(node.meta.node).is_some() && node.meta.quarantine_pending {
            self.request(node);
        }
    }

    /// Requests the scan, and stops accepting client writes. The scan starts once the writes in flight have
    /// finished, because it could otherwise miss them.
    pub(super) fn request(&mut self, node: &mut LocalNode) {
        self.requested = true;
        node.emit(Action::CloseWrites);
    }

    /// Starts the scan if it was requested. Call this only after all client writes have finished.
    pub(super) fn handle_writes_closed(&mut self, node: &LocalNode) {
        if !std::mem::take(&mut self.requested) {
            return;
        }
        let bound = replicated_bound(node);
        let replicated_until = bound.last_covered();
        let saved_after =
            if node.config.deletes_store_after_removal { bound.watermark } else { replicated_until };
        self.progress = Some(ScanProgress {
            cursor: None,
            reached_end: false,
            bounds: QuarantineBounds { saved_after, replicated_until },
            op_in_flight: None,
            quarantined_count: 0,
        });
    }

    /// Returns whether this node was removed and has not yet quarantined all of its unreplicated values.
    pub(super) fn is_quarantine_pending(&self, node: &LocalNode) -> bool {
        !node.is_member() && (node.meta.quarantine_pending || self.is_running_or_failed())
    }

    pub(super) fn poll(&mut self, node: &mut LocalNode, env: Env<'_>) {
        let Some(progress) = self.progress.as_mut().filter(|progress| progress.op_in_flight.is_none()) else {
            return;
        };
        if progress.reached_end {
            let write_count = progress.quarantined_count;
            self.progress = None;
            node.status_dirty = true;
            if std::mem::take(&mut node.meta.quarantine_pending) {
                node.persist();
            }
            if write_count > 0 {
                tracing::warn!(
                    siblings = write_count,
                    "quarantined the values that no other member is known to have"
                );
            }
            return;
        }
        // The range from 0 to `u64::MAX` includes the hash positions of all keys.
        let page = env.store.read_range(
            progress.cursor.as_ref(),
            0,
            u64::MAX,
            SCAN_BYTES_PER_STEP,
            SCAN_ROWS_PER_STEP,
        );
        let Ok(page) = page else {
            // The store reports its own failure. The node repeats the scan after its next restart.
            self.progress = None;
            self.failed = true;
            node.status_dirty = true;
            return;
        };
        progress.reached_end = !page.has_more;
        progress.cursor = page.rows.last().map(|(key, _)| key.clone()).or(progress.cursor.take());
        let bounds = progress.bounds;
        let rows = page.rows.into_iter().map(|(key, stored)| (key, stored.entry));
        let entries: Vec<(Key, Entry)> =
            rows.filter(|(_, entry)| entry.context().max_timestamp() > bounds.saved_after).collect();
        if entries.is_empty() {
            return;
        }
        // An entry without an unreplicated sibling has a removal or a TTL update.
        let count_writes = |(_, entry): &(Key, Entry)| {
            entry.siblings().iter().filter(|sibling| sibling.dot().hlc > bounds.saved_after).count().max(1)
                as u64
        };
        let write_count = entries.iter().map(count_writes).sum::<u64>();
        progress.quarantined_count += write_count;
        node.counters.quarantined += write_count;
        let op = node.register_op(PendingOp::QuarantineUnreplicated);
        if let Some(progress) = &mut self.progress {
            progress.op_in_flight = Some(op);
        }
        node.emit(Action::SaveUnreplicated { op, entries, bounds });
    }

    /// Lets the scan continue after a batch of entries has been saved in the quarantine file.
    pub(super) fn handle_quarantined(&mut self, op: u64) {
        if let Some(progress) = &mut self.progress {
            progress.op_in_flight.take_if(|in_flight| *in_flight == op);
        }
    }
}

/// Returns the time up to which this node's data is known to exist on another member.
pub(super) fn replicated_bound(node: &LocalNode) -> ReplicatedBound {
    let meta = &node.meta;
    let last_in_sync_ms = meta
        .last_identical_ms
        .iter()
        .filter(|(id, _)| meta.membership.contains(**id))
        .map(|(_, at_ms)| *at_ms);
    // A session does not count if a leaving member handed over data after it. That data can be older than the
    // session and still exist only on this node.
    let last_in_sync_ms =
        last_in_sync_ms.max().filter(|at_ms| *at_ms > meta.stability.last_handover_ms).unwrap_or(0);
    // If no other member is left, the watermark does not imply that another copy exists.
    let watermark = if node.other_members().next().is_none() { Hlc::ZERO } else { meta.stability.watermark };
    ReplicatedBound { watermark, synced_before: Hlc::new(last_in_sync_ms, 0) }
}
