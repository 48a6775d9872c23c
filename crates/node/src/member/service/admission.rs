//! Admits and acknowledges the writes of clients: single writes, batches, range deletes and imports.
//!
//! Admission checks that the node may accept a write and can reach the requested quorum, and counts the write as in
//! flight, so that a node which stops or leaves waits for it.

use std::collections::BTreeMap;
use std::sync::Arc;

use history::record::Cause;
use model::{Entry, HowMany, Key};
use requests::AccessKind;
use service::{MemoryPermit, ServiceError, WriteOptions};
use storage::{Seq, UpdateOutcome};
use tokio::sync::Semaphore;

use super::quorum::Quorum;
use super::{MemberService, ServingMember};
use crate::member::history::Recorder;
use crate::member::state::WritePermit;
use crate::member::state::latency::{LatencyTracker, RequestTimer};

/// The local part of a write, which ends when this guard is dropped. The wait for the replicas does not count
/// as in flight. It does not count as latency either, because the node throttles repairs only for local load.
struct LocalWrite {
    timer: RequestTimer<Arc<LatencyTracker>>,
    _in_flight_guard: WritePermit,
}

impl MemberService {
    /// Checks that the node can accept a write with these options.
    pub(super) fn admit_write(&self, options: &WriteOptions) -> Result<AdmittedWrite, ServiceError> {
        self.admit_change(options, Cause::Request)
    }

    /// Like `admit_write`, with the cause that the history shows.
    pub(super) fn admit_change(
        &self,
        options: &WriteOptions,
        cause: Cause,
    ) -> Result<AdmittedWrite, ServiceError> {
        if let Some(reason) = self.node_state.watchdog.hang_reason() {
            return Err(ServiceError::NotReady { reason });
        }
        let mut serving = self.member_for_access(AccessKind::Write)?;
        serving.recorder = Recorder::new(&self.node_state.changes, &options.author, cause);
        let quorum = serving.member.resolve_quorum(options.w, options.timeout, options.trace)?;
        let in_flight_guard = serving.member.write_gate.enter().ok_or_else(|| self.not_ready_error())?;
        let local_write = LocalWrite {
            timer: RequestTimer::start(Arc::clone(&self.node_state.latency)),
            _in_flight_guard: in_flight_guard,
        };
        Ok(AdmittedWrite { serving, quorum, local_write })
    }

    /// Reserves memory for the stored entry if a write will hold it while it waits for other members. A small write
    /// can have a large entry. Call this before the admission, which starts the write's timeout.
    pub(super) async fn reserve_for_replication(
        &self,
        key: &Key,
        options: &WriteOptions,
    ) -> Result<MemoryPermit, ServiceError> {
        if options.w == HowMany::default() {
            return Ok(None);
        }
        // This future is large, so boxing it keeps the future of a local write small.
        Box::pin(self.abort_on_disk_hang(self.replica_for_read()?.reserve_for_entry(key))).await
    }
}

/// A write, from its admission until its acknowledgement.
pub(super) struct AdmittedWrite {
    pub serving: ServingMember,
    quorum: Quorum,
    local_write: LocalWrite,
}

impl AdmittedWrite {
    /// Deleting an absent key yields a blank entry (no siblings and no context), which needs no replication.
    pub fn needs_replicas(&self, updated: &UpdateOutcome) -> bool {
        !self.quorum.is_local_only() && !updated.entry.is_blank()
    }

    /// Queues the rumor of an applied write, unless a quorum request will spread it. The rumor is prepared during the
    /// flush, and leaves the send queue once the write is durable.
    pub fn announce(&self, key: &Key, updated: &UpdateOutcome) {
        if updated.changed && !self.needs_replicas(updated) {
            self.serving.member.written_keys.push([key.clone()]);
        }
    }

    /// Returns whether the write can be acknowledged at once, as a local-only write with `--durability interval` can.
    pub fn is_acknowledgeable(&self) -> bool {
        self.quorum.is_local_only() && self.serving.member.replica.acknowledges_before_flush
    }

    /// Waits until the write is durable on enough members.
    pub async fn acknowledge(self, key: &Key, updated: &UpdateOutcome) -> Result<(), ServiceError> {
        if !self.needs_replicas(updated) {
            return self.acknowledge_locally(updated.seq).await;
        }
        // This future is large, so boxing it keeps the future of a local write small.
        Box::pin(self.serving.member.replicate_when_durable(self.quorum, key, updated, self.local_write))
            .await
    }

    /// Like `acknowledge`, for the writes up to `seq`, which need no replicas.
    pub async fn acknowledge_locally(self, seq: Seq) -> Result<(), ServiceError> {
        if self.is_acknowledgeable() { Ok(()) } else { self.serving.member.wait_durable(seq).await }
    }

    /// Turns this into a write to any number of keys. Its duration says nothing about the load, so it does not count
    /// as latency.
    pub fn for_many_keys(mut self) -> MultiKeyWrite {
        self.local_write.timer.discard();
        MultiKeyWrite {
            serving: self.serving,
            quorum: self.quorum,
            local_write: Some(self.local_write),
            written: BTreeMap::new(),
            held_bytes: 0,
            last_seq: None,
        }
    }
}

/// An admitted write to several keys, which waits only once for the disk and once for replication.
///
/// Dropping this value queues the rumors of the keys that have not been replicated, even if the client has disconnected.
pub(super) struct MultiKeyWrite {
    pub serving: ServingMember,
    quorum: Quorum,
    /// `None` once the keys are durable.
    local_write: Option<LocalWrite>,
    written: BTreeMap<Key, WrittenKey>,
    held_bytes: usize,
    /// The store's sequence number for the latest write.
    last_seq: Option<Seq>,
}

#[derive(Default)]
struct WrittenKey {
    /// The entry after the last write to the key, if a quorum needs it.
    entry: Option<Box<Entry>>,
    is_changed: bool,
}

impl MultiKeyWrite {
    pub fn needs_replicas(&self) -> bool {
        !self.quorum.is_local_only()
    }

    /// Returns the total size of the entries that are held for the quorum.
    pub fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    pub fn key_count(&self) -> usize {
        self.written.len()
    }

    /// Records an applied write, even one that changed nothing.
    pub fn record(&mut self, key: Key, UpdateOutcome { entry, seq, changed }: UpdateOutcome) {
        let needs_replicas = self.needs_replicas();
        let written = self.written.entry(key).or_default();
        written.is_changed |= changed;
        if needs_replicas {
            self.held_bytes += entry.estimated_size();
            self.held_bytes -=
                written.entry.replace(Box::new(entry)).map_or(0, |entry| entry.estimated_size());
        }
        self.last_seq = self.last_seq.max(Some(seq));
    }

    /// Records a key that a bulk load has changed. It is spread only as a rumor.
    pub fn record_loaded_key(&mut self, key: Key) {
        self.written.entry(key).or_default().is_changed = true;
    }

    /// Records the end of a bulk load and schedules its flush, which the load does not do itself.
    pub fn record_load(&mut self, seq: Seq) {
        drop(self.serving.member.replica.flusher.wait_durable(seq));
        self.last_seq = self.last_seq.max(Some(seq));
    }

    /// Waits until the local disk allows the writes to be acknowledged or replicated.
    pub async fn wait_durable(&mut self) -> Result<(), ServiceError> {
        let member = &self.serving.member;
        // A write must be on the local disk before it is replicated, even with `--durability interval`.
        if let Some(seq) =
            self.last_seq.filter(|_| self.needs_replicas() || !member.replica.acknowledges_before_flush)
        {
            member.wait_durable(seq).await?;
        }
        drop(self.local_write.take());
        Ok(())
    }

    /// Waits until the quorum stores the last entry of each key, and returns the keys for which that failed. The keys
    /// must be durable. Each replication needs one of the `permits`.
    pub async fn replicate(mut self, permits: &Semaphore) -> BTreeMap<Key, ServiceError> {
        if !self.needs_replicas() {
            return BTreeMap::new();
        }
        // Deleting an absent key yields a blank entry, which needs no replication.
        let entries: Vec<(Key, Entry)> = (self.written.iter_mut())
            .filter_map(|(key, written)| Some((key.clone(), *written.entry.take()?)))
            .filter(|(_, entry)| !entry.is_blank())
            .collect();
        let failures = self.serving.member.replicate_entries(self.quorum, entries, permits).await;
        // The protocol has already sent these writes to all peers.
        self.written.clear();
        failures
    }
}

impl Drop for MultiKeyWrite {
    fn drop(&mut self) {
        let changed = std::mem::take(&mut self.written).into_iter().filter(|(_, written)| written.is_changed);
        self.serving.member.written_keys.push(Vec::from_iter(changed.map(|(key, _)| key)));
    }
}
