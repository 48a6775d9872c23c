//! Local storage for a node: the storage engines, and the store that is built on them.
//!
//! * [`Engine`] is an ordered key-value interface with ordered writes and an explicit flush. [`SledEngine`]
//!   and [`FjallEngine`] store data on disk (see [`EngineKind`]), and [`MemoryEngine`] simulates crashes for
//!   tests. One test suite runs against all three.
//! * [`Store`] holds the entries, an index of live keys and the Merkle tree, and updates them in one critical
//!   section. It provides snapshots for anti-entropy sessions. After a failed write, a failed flush or a
//!   damaged record, the store permanently stops writing and reports the reason.
//!   [`Store::open_with_recovery`] reopens the same engine without the damaged records.
//! * [`Flusher`] implements group commit.
//! * [`ChangedKeys`] lists recently changed keys from the change log, which serves watch requests.
//! * [`QuarantineWriter`] writes a separate file of values that this node still has, but that the rest of the
//!   cluster may have deleted.
//! * [`save_damaged_records`] saves the bytes of damaged records for operators to inspect.
//! * [`small_file`] and [`DataDir`] manage the node's other files.
//!
//! This crate reads no wall clock, uses randomness only to number the commit log, and spawns no async tasks. Its only threads are the flusher,
//! the write buffer's thread, the thread that syncs the engine's log, and the threads that scan a store while
//! it opens.
//!
//! The crate has four layers. Each imports only from those below it, and by their own paths instead of the re-exports here.
//!
//! | folder | contents |
//! |---|---|
//! | `directory` | the data directory, and the opening, recovery and conversion of the engine in it |
//! | `store` | entries, indexes and the Merkle tree |
//! | `buffer` | the write buffer, the commit log and the record cache in front of a disk engine |
//! | `engine` | the engine interface, its implementations, and the files that they need |

mod buffer;
mod directory;
mod engine;
mod store;

pub use buffer::commit_log::frame::{SegmentContents, read_segment};
pub use buffer::commit_log::replay_space_bytes;
pub use directory::convert::{ConversionProgress, convert};
pub use directory::damaged_file::{DAMAGED_FILE_BYTES_MAX, save_damaged_records};
pub use directory::data_dir::{DataDir, DataDirError, REPLICAS_DIR};
pub use directory::data_dir::{find_missing_data_marker, write_location_markers};
pub use directory::open::OpenedEngine;
pub use directory::quarantine::{
    QuarantineBounds, QuarantineError, QuarantineReader, QuarantineWriter, QuarantinedEntry, quarantine_bytes,
};
pub use directory::recovery::{DamagedDir, list_damaged_dirs, remove_loss_marker};
pub use directory::salvage::{KeySample, SalvageDamage, salvage};
pub use engine::cache_files::{CacheFile, CacheFiles};
pub use engine::disk::{EngineKind, EngineOptions, EngineProfile};
pub use engine::fjall::FjallEngine;
pub use engine::memory::MemoryEngine;
pub use engine::read_retry::find_bad_block;
pub use engine::reserve::Reserve;
pub use engine::sled::SledEngine;
pub use engine::small_file;
pub use engine::{
    Batch, BufferControl, DAMAGED_RECORDS_MAX, DamagedPage, DiskUsage, Engine, EngineError, EngineProperties,
    INLINE_PREFIX_BYTES, Ingest, KeyVisitor, MaintenanceContext, RowKey, Space, ValuePart, Visitor, WriteOp,
};
pub use store::change_log::ChangedKeys;
pub use store::flusher::{DurabilityCallback, DurabilityWaiters, FLUSH_DELAY_MAX, Flusher};
pub use store::hints::{HINT_BYTES_MAX, HintPage, HintReader, Hints};
pub use store::scrub::{SCRUB_INTERVAL, ScrubAction, ScrubCounts, ScrubProgress, ScrubScheduler};
pub use store::{
    BatchMergeOutcome, CompactionScheduler, CountStep, DEFERRED_INDEX_BYTES_MAX, DamagedRecord,
    DamagedRecordInfo, DataLoss, DiskState, EditedEntry, EntryCounts, FlushCallback, FlushEvent, GapStatus,
    GcBounds, GcProgress, KeyCursor, KeyDigests, LIST_BYTES_MAX, LISTED_DAMAGED_RECORDS_MAX, ListingPage,
    ListingQuery, ListingRow, LossHandler, LossHandlerError, OpenReport, PerKey, PurgeProgress, RangePage,
    ReadFailure, RecordBatch, RecordBatchBuilder, ReplicationLog, SNAPSHOT_CHANGES_MAX, SNAPSHOTS_MAX,
    ScannedKeys, ScrubBatch, Seq, SharedEntry, SlotRowChanges, SnapshotId, SnapshotPage, SnapshotRow, Store,
    StoreError, StoreSnapshot, StoreTransaction, StoredEntry, Tally, TombstoneStats, Totals,
    TransactionWrites, UnverifiedRecord, UpdateError, UpdateOutcome, enclosing_prefixes, read_all,
};
pub use store::{PrefixUsage, live_until_ms, stored_bytes};

// Golden-file tests of the on-disk formats.
#[cfg(test)]
mod frozen;
