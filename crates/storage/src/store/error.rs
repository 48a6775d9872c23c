//! The errors of store operations.

use std::sync::Arc;

use model::Key;
use thiserror::Error;

use super::Seq;
use crate::engine::EngineError;

/// An error from a store operation.
#[derive(Debug, Clone, Error)]
pub enum StoreError {
    /// The store has permanently stopped writing because the engine failed or a record is damaged. Reads
    /// continue where possible. To write again, the store must be reopened: see
    /// [`super::Store::engine_for_recovery`].
    #[error("the store has stopped writing: {0}")]
    Stopped(Arc<str>),
    /// The store was shut down in an orderly way by [`super::Store::record_clean_stop`], and accepts no more
    /// writes.
    #[error("the store is closed because the node is shutting down")]
    Closed,
    /// A record failed verification. The store has stopped.
    #[error("the record of {key} is damaged: {reason}")]
    Corrupt {
        /// The key of the damaged record.
        key: Key,
        /// A description of the damage.
        reason: String,
    },
    /// A read from the engine failed. The store has stopped.
    #[error("the engine failed: {0}")]
    Engine(#[from] EngineError),
    /// A damaged record could not be saved for inspection, so it remains in the engine.
    #[error("a damaged record could not be saved for inspection: {0}")]
    LossHandlerFailed(LossHandlerError),
    /// The caller of a read did not grant the memory for it. The store is not affected.
    #[error("no memory was reserved for a read of {bytes} bytes")]
    MemoryRefused {
        /// An estimate of the size of the complete read.
        bytes: usize,
    },
    /// The maximum number of snapshots is already open.
    #[error("the limit of {0} open snapshots has been reached")]
    TooManySnapshots(usize),
    /// The store has not assigned this sequence number to any write.
    #[error("no write has the sequence number {0:?}")]
    UnknownSeq(Seq),
    /// The background flush thread shut down before it could confirm that the write was durable.
    #[error("the flusher has stopped")]
    FlusherStopped,
}

/// An error from a [`super::LossHandler`], which the store calls when it drops damaged records. Each variant
/// contains the handler's own error.
#[derive(Debug, Clone, Error)]
pub enum LossHandlerError {
    /// The handler could not durably record that the node has lost data.
    #[error(transparent)]
    LossNotRecorded(Arc<dyn std::error::Error + Send + Sync>),
    /// The handler could not save the bytes of the damaged records.
    #[error(transparent)]
    RecordsNotSaved(Arc<dyn std::error::Error + Send + Sync>),
}

/// An error from [`super::Store::update`].
#[derive(Debug, Clone, Error)]
pub enum UpdateError<E> {
    /// The store failed or is closed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The closure that computes the new entry rejected the update.
    #[error("{0}")]
    Rejected(E),
}
