//! Limits the memory of transactions, and runs those that only read.

use std::collections::BTreeSet;

use model::Key;
use service::{MemoryPermit, OutcomeCollector, PendingTransaction, Step, TransactionError};
use storage::StoreError;
use tokio::task::coop::consume_budget;

use super::Replica;
use super::errors::to_service_error;
use super::operations::evaluate;

/// The keys of a transaction may have this size, or that of `response_memory_max` if it is less.
const BYTES_MAX: u64 = 128 << 20;
/// The memory that a key needs beside its record.
const KEY_OVERHEAD_BYTES: usize = 512;

/// The share of the memory for reads that covers the entries of one transaction.
pub(crate) struct TransactionMemory<'a> {
    replica: &'a Replica,
    permit: MemoryPermit,
    overhead_bytes: usize,
    record_bytes: usize,
    bytes_max: usize,
}

impl<'a> TransactionMemory<'a> {
    pub fn new(replica: &'a Replica, key_count: usize) -> Self {
        let bytes_max = match key_count {
            // A single key must stay accessible, however many siblings it has.
            0 | 1 => usize::MAX,
            _ => replica.supervisor.settings.response_memory_max.min(BYTES_MAX) as usize,
        };
        let overhead_bytes = key_count.saturating_mul(KEY_OVERHEAD_BYTES);
        Self { replica, permit: None, overhead_bytes, record_bytes: 0, bytes_max }
    }

    fn bytes(&self) -> usize {
        self.overhead_bytes.saturating_add(self.record_bytes)
    }

    /// Adds the size of a record. After `false`, the caller must drop its entries and call [`Self::wait_to_restart`].
    pub fn try_add(&mut self, record_bytes: usize) -> bool {
        self.record_bytes = self.record_bytes.saturating_add(record_bytes);
        let bytes = self.bytes();
        bytes <= self.bytes_max && self.replica.read_memory.try_reserve_read(&mut self.permit, bytes)
    }

    /// Waits for twice the memory that was refused, so that a transaction restarts only a few times.
    pub async fn wait_to_restart(&mut self) -> Result<(), TransactionError> {
        let bytes = self.bytes();
        if bytes > self.bytes_max {
            return Err(TransactionError::TooLarge);
        }
        self.restart();
        Ok(self.replica.read_memory.reserve_read(&mut self.permit, bytes.saturating_mul(2)).await?)
    }

    /// Forgets the records, but keeps the memory.
    pub fn restart(&mut self) {
        self.record_bytes = 0;
    }
}

/// Evaluates steps that are not writes, on the entries that `keys` had at one moment.
pub(crate) async fn read(
    replica: &Replica,
    steps: &[Step],
    keys: &BTreeSet<&Key>,
    collector: &mut dyn OutcomeCollector,
) -> Result<PendingTransaction, TransactionError> {
    let mut memory = TransactionMemory::new(replica, keys.len());
    let entries = loop {
        let read_entry = |key: &Key| {
            if !memory.try_add(0) {
                return Err(StoreError::MemoryRefused { bytes: 0 });
            }
            // The store may report the size of one record twice.
            let mut added_bytes = 0;
            let entry = replica.read_from_store(key, |bytes| {
                memory.try_add(bytes.saturating_sub(std::mem::replace(&mut added_bytes, bytes)))
            });
            entry.map(Option::unwrap_or_default)
        };
        match replica.blocking_limiter.run(|| replica.store.read_together(keys, read_entry)).await {
            Ok(entries) => break entries,
            Err(StoreError::MemoryRefused { .. }) => memory.wait_to_restart().await?,
            Err(error) => return Err(to_service_error(&error).into()),
        }
    };
    let now = replica.now_for_expiry();
    for step in steps {
        consume_budget().await;
        if let Step::Apply(key, operation) = step
            && let Some(entry) = entries.get(key)
            && !collector.collect(evaluate(
                entry,
                operation,
                replica.visibility_at(replica.read_time(key, now)),
            ))
        {
            return Err(TransactionError::Declined);
        }
    }
    Ok(PendingTransaction::default())
}
