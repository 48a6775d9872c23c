//! Admits and acknowledges the writes of clients: single writes, batches, range deletes and imports.
//!
//! Admission checks that the node may accept a write and can reach the requested quorum, and counts the write as in
//! flight, so that a node which stops or leaves waits for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::FutureExt;
use gossip::policy::write_reads::{confirms_expiry, must_replicate};
use gossip::quorum::QuorumError;
use history::record::Cause;
use model::{Entry, HowMany, Key};
use requests::AccessKind;
use service::{Acknowledgement, MemoryPermit, ServiceError, Shortfall, WriteOptions};
use settings::Consistency;
use storage::{Seq, UpdateOutcome};
use tokio::sync::Semaphore;

use super::quorum::Quorum;
use super::quorum_batches::Replication;
use super::{MemberService, ServingMember};
use crate::member::history::Recorder;
use crate::member::state::WritePermit;
use crate::member::state::latency::{LatencyTracker, RequestTimer};

/// A pipeline or a transaction holds only entries up to this size for a quorum, and reads the others again.
const SMALL_ENTRY_BYTES_MAX: usize = 8 << 10;

/// The local part of a write, which ends when this guard is dropped. The wait for the replicas does not count
/// as in flight. It does not count as latency either, because the node throttles repairs only for local load.
struct LocalWrite {
    timer: RequestTimer<Arc<LatencyTracker>>,
    in_flight_guard: WritePermit,
}

impl MemberService {
    /// Applies this node's consistency to a write that names no level.
    pub(super) fn write_level(&self, options: &WriteOptions) -> HowMany {
        match self.node_state.consistency {
            Consistency::Majority => options.w,
            Consistency::Local => options.w.or(HowMany::ONE),
        }
    }

    /// Counts a request that has succeeded without a majority, and returns its shortfall.
    pub(super) fn record_shortfall(&self, shortfall: Shortfall) -> Shortfall {
        if !shortfall.is_empty() {
            self.node_state.degraded_writes.fetch_add(1, Ordering::Relaxed);
        }
        shortfall
    }

    /// Starts to wait for the replicas at once. A pipeline polls its acknowledgements one by one, and only at its end.
    pub(super) fn spawn_acknowledgement(
        &self,
        replication: impl Future<Output = Result<Shortfall, ServiceError>> + Send + 'static,
    ) -> Acknowledgement {
        let service = self.clone();
        let task = tokio::spawn(async move {
            Ok(service.record_shortfall(service.abort_on_disk_hang(replication).await?))
        });
        async move { task.await.map_err(|error| ServiceError::Internal { reason: error.to_string() })? }
            .boxed()
    }

    /// Like [`Self::spawn_acknowledgement`]. All keys fail if one does.
    pub(super) fn acknowledge_all(&self, mut write: MultiKeyWrite) -> Acknowledgement {
        let permits = Arc::clone(&self.replication_permits);
        self.spawn_acknowledgement(async move {
            write.wait_durable().await?;
            write.replicate(&permits).await.into_result()
        })
    }

    /// Checks that the node can accept a write with these options.
    pub(super) fn admit_write(&self, options: &WriteOptions) -> Result<AdmittedWrite, ServiceError> {
        self.admit_change(options, Cause::Request)
    }

    /// Like `admit_write`, but a write that needs other members first merges their entries for `keys`.
    pub(super) async fn read_and_admit<'k>(
        &self,
        options: &WriteOptions,
        keys: impl IntoIterator<Item = &'k Key>,
    ) -> Result<AdmittedWrite, ServiceError> {
        let write = self.admit_write(options)?;
        if write.quorum.is_local_only() || options.skips_read {
            return Ok(write);
        }
        // This future is large, so boxing it keeps the future of a local write small.
        Box::pin(self.read_and_readmit(write, options, Vec::from_iter(keys))).await
    }

    /// The node may stop serving during the read, so the write is admitted again afterwards. It stays in flight meanwhile,
    /// so that a clean stop completes it.
    async fn read_and_readmit(
        &self,
        write: AdmittedWrite,
        options: &WriteOptions,
        keys: Vec<&Key>,
    ) -> Result<AdmittedWrite, ServiceError> {
        let AdmittedWrite { serving: ServingMember { member, recorder, .. }, quorum, local_write, .. } =
            write;
        let LocalWrite { mut timer, in_flight_guard } = local_write;
        timer.discard();
        drop(timer);
        let read_quorum = member.read_quorum_of(quorum);
        let lacks_read = match member.read_before_write(read_quorum, &keys, &self.replication_permits).await {
            Ok(()) => false,
            Err(QuorumError::NoMajority(_)) => true,
            Err(error) => return Err(member.write_read_error(read_quorum, error)),
        };
        let mut serving = self.member_for_write(recorder)?;
        if !Arc::ptr_eq(&serving.member, &member) {
            return Err(self.not_ready_error());
        }
        serving.snapshot.is_expiry_confirmed =
            !lacks_read && confirms_expiry(read_quorum.consistency_level, &member.status.borrow());
        let current_quorum =
            member.resolve_quorum(quorum.consistency_level, options.timeout, options.trace)?;
        Ok(AdmittedWrite {
            serving,
            quorum: current_quorum.started_with(quorum),
            shortfall: Shortfall { lacks_read, copies: None },
            local_write: self.start_local_write(in_flight_guard),
        })
    }

    /// Like `admit_write`, with the cause that the history shows.
    pub(super) fn admit_change(
        &self,
        options: &WriteOptions,
        cause: Cause,
    ) -> Result<AdmittedWrite, ServiceError> {
        let mut serving =
            self.member_for_write(Recorder::new(&self.node_state.changes, &options.author, cause))?;
        let quorum =
            serving.member.resolve_quorum(self.write_level(options), options.timeout, options.trace)?;
        serving.is_majority = quorum.is_local_only() && quorum.consistency_level != HowMany::ONE;
        let in_flight_guard = serving.member.write_gate.enter().ok_or_else(|| self.not_ready_error())?;
        let local_write = self.start_local_write(in_flight_guard);
        Ok(AdmittedWrite { serving, quorum, shortfall: Shortfall::default(), local_write })
    }

    fn member_for_write(&self, recorder: Recorder) -> Result<ServingMember, ServiceError> {
        if let Some(reason) = self.node_state.watchdog.hang_reason() {
            return Err(ServiceError::NotReady { reason });
        }
        Ok(ServingMember { recorder, ..self.member_for_access(AccessKind::Write)? })
    }

    fn start_local_write(&self, in_flight_guard: WritePermit) -> LocalWrite {
        LocalWrite { timer: RequestTimer::start(Arc::clone(&self.node_state.latency)), in_flight_guard }
    }

    /// Reserves memory for the stored entry if a write will hold it while it waits for other members. A small write
    /// can have a large entry. Call this before the admission, which starts the write's timeout.
    pub(super) async fn reserve_for_replication(
        &self,
        key: &Key,
        options: &WriteOptions,
    ) -> Result<MemoryPermit, ServiceError> {
        let level = self.write_level(options);
        let is_alone =
            || self.node_state.member().is_none_or(|member| member.status.borrow().members.len() <= 1);
        if level == HowMany::ONE || is_alone() {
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
    /// That of the read.
    shortfall: Shortfall,
    local_write: LocalWrite,
}

impl AdmittedWrite {
    /// Keeps a write that mostly waits for other members from counting as latency.
    pub fn without_timer(mut self) -> Self {
        self.local_write.timer.discard();
        self
    }

    /// Ends the local part of a write that the protocol has stored.
    pub fn into_parts(self) -> (ServingMember, Quorum) {
        (self.serving, self.quorum)
    }

    pub fn is_local_only(&self) -> bool {
        self.quorum.is_local_only()
    }

    pub fn needs_replicas(&self, updated: &UpdateOutcome) -> bool {
        !self.quorum.is_local_only() && must_replicate(updated, self.serving.member.limits.rules)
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
    pub async fn acknowledge(self, key: &Key, updated: &UpdateOutcome) -> Result<Shortfall, ServiceError> {
        if !self.needs_replicas(updated) {
            return self.acknowledge_locally(updated.seq).await;
        }
        // This future is large, so boxing it keeps the future of a local write small.
        let replication =
            Box::pin(self.serving.member.replicate_when_durable(self.quorum, key, updated, self.local_write));
        Ok(self.shortfall.and(replication.await?))
    }

    /// Like `acknowledge`, for the writes up to `seq`, which need no replicas.
    pub async fn acknowledge_locally(self, seq: Seq) -> Result<Shortfall, ServiceError> {
        if !self.is_acknowledgeable() {
            self.serving.member.wait_durable(seq).await?;
        }
        Ok(self.shortfall)
    }

    /// Turns this into a write to any number of keys. Its duration says nothing about the load, so it does not count
    /// as latency.
    pub fn for_many_keys(mut self) -> MultiKeyWrite {
        self.local_write.timer.discard();
        MultiKeyWrite {
            serving: self.serving,
            quorum: self.quorum,
            shortfall: self.shortfall,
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
    /// That of the read.
    shortfall: Shortfall,
    /// `None` once the keys are durable.
    local_write: Option<LocalWrite>,
    written: BTreeMap<Key, WrittenKey>,
    held_bytes: usize,
    /// The store's sequence number for the latest write.
    last_seq: Option<Seq>,
}

#[derive(Default)]
struct WrittenKey {
    /// The entry after the last write to the key, if it is held for a quorum.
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

    /// Like [`Self::record`], for a caller that has reserved no memory for the entry.
    pub fn record_within_budget(&mut self, key: Key, updated: UpdateOutcome) {
        if updated.entry.estimated_size() <= SMALL_ENTRY_BYTES_MAX {
            return self.record(key, updated);
        }
        let written = self.written.entry(key).or_default();
        written.is_changed |= updated.changed;
        self.held_bytes -= written.entry.take().map_or(0, |entry| entry.estimated_size());
        self.depend_on(updated.seq);
    }

    /// Records that the request's decided writes have ended with `shortfall`. Their time does not count toward the timeout.
    pub fn resume_after_decisions(&mut self, shortfall: Shortfall) {
        self.quorum = self.quorum.restarted();
        self.shortfall = self.shortfall.and(shortfall);
    }

    /// Makes the acknowledgement wait until the store's writes up to `seq` are durable.
    pub fn depend_on(&mut self, seq: Seq) {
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

    /// Waits until the quorum stores the last entry of each key. The keys must be durable. Each replication needs one of the
    /// `permits`.
    pub async fn replicate(mut self, permits: &Semaphore) -> Replication {
        if !self.needs_replicas() {
            return Replication::default();
        }
        let mut entries = Vec::with_capacity(self.written.len());
        let mut large_keys = Vec::new();
        for (key, written) in &mut self.written {
            match written.entry.take() {
                // Deleting an absent key yields a blank entry, which needs no replication.
                Some(entry) if entry.is_blank() => {}
                Some(entry) => entries.push((key.clone(), *entry)),
                None => large_keys.push(key.clone()),
            }
        }
        let member = &self.serving.member;
        let (mut replication, results) = tokio::join!(
            member.replicate_entries(self.quorum, entries, permits),
            member.replicate_stored(self.quorum, large_keys, permits)
        );
        results.into_iter().for_each(|(key, result)| replication.record(key, result));
        // These writes have been sent to all peers, or queued as rumors.
        self.written.clear();
        Replication { shortfall: replication.shortfall.and(self.shortfall), ..replication }
    }
}

impl Drop for MultiKeyWrite {
    fn drop(&mut self) {
        let changed = std::mem::take(&mut self.written).into_iter().filter(|(_, written)| written.is_changed);
        self.serving.member.written_keys.push(Vec::from_iter(changed.map(|(key, _)| key)));
    }
}
