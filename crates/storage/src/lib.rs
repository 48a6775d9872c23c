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
//! | file | contents |
//! |---|---|
//! | `engine` | the interface between the store and an engine |
//! | `sled`, `fjall` | the disk engines |
//! | `buffer` | the write buffer and the record cache in front of a disk engine |
//! | `commit_log` | the log that makes a member's buffered writes durable |
//! | `chunks` | the splitting of large values into chunks |
//! | `flusher`, `sync_thread` | group commit, and background syncs of the engine's log |
//! | `marker` | a persisted count of flushes, which reveals lost writes |
//! | `disk_engine`, `crash_cleanup` | opening an engine directory, and cleaning it up after a crash |
//! | `read_retry` | retries of failed reads during recovery |
//! | `recovery` | replacing a damaged engine directory |
//! | `convert` | conversion from one engine to another |
//! | `memory` | the in-memory engine for tests |
//! | `store` | entries, indexes and the Merkle tree |
//! | `checksum` | detection of silently lost records |
//! | `change_log` | the log of changed keys |
//! | `reserve` | disk space that is reserved for when the disk fills up |
//! | `scrub` | the scheduling of background verification |
//! | `quarantine`, `damaged_file` | files for operators to inspect |
//! | `data_dir` | the data directory, and the files that record its location |
//! | `small_file` | small files that are replaced atomically |

mod buffer;
mod change_log;
mod checksum;
mod chunks;
mod commit_log;
mod convert;
mod crash_cleanup;
mod damaged_file;
mod data_dir;
mod disk_engine;
mod engine;
#[expect(clippy::disallowed_types, reason = "this module wraps fjall")]
mod fjall;
mod flusher;
mod marker;
mod memory;
mod quarantine;
mod read_retry;
mod recovery;
mod reserve;
mod scrub;
#[expect(clippy::disallowed_types, reason = "this module wraps sled")]
mod sled;
pub mod small_file;
mod store;
mod sync_thread;

pub use change_log::ChangedKeys;
pub use commit_log::frame::{SegmentContents, read_segment};
pub use commit_log::replay_space_bytes;
pub use convert::{ConversionProgress, convert};
pub use data_dir::{DataDir, DataDirError, REPLICAS_DIR};
pub use data_dir::{find_missing_data_marker, write_location_markers};
pub use disk_engine::EngineKind;
pub use disk_engine::{EngineOptions, EngineProfile, OpenedEngine};
pub use engine::{
    Batch, DamagedPage, DiskUsage, Engine, EngineError, INLINE_PREFIX_BYTES, Ingest, KeyVisitor,
    MaintenanceContext, Space, ValuePart, Visitor, WriteOp,
};
pub use fjall::FjallEngine;
pub use flusher::{DurabilityCallback, DurabilityWaiters, FLUSH_DELAY_MAX, Flusher};
pub use memory::MemoryEngine;
pub use quarantine::{
    QuarantineBounds, QuarantineError, QuarantineReader, QuarantineWriter, QuarantinedEntry, quarantine_bytes,
};
pub use recovery::{DamagedDir, list_damaged_dirs, remove_loss_marker};
pub use reserve::Reserve;
pub use scrub::{SCRUB_INTERVAL, ScrubAction, ScrubCounts, ScrubProgress, ScrubScheduler};
pub use sled::SledEngine;
pub use store::{
    BatchMergeOutcome, CompactionScheduler, DAMAGED_RECORDS_MAX, DEFERRED_INDEX_BYTES_MAX, DamagedRecord,
    DamagedRecordInfo, DataLoss, DiskState, EditedEntry, EntryCounts, FlushCallback, FlushEvent, GapStatus,
    GcBounds, GcProgress, LIST_BYTES_MAX, LISTED_DAMAGED_RECORDS_MAX, ListingPage, ListingQuery, ListingRow,
    LossHandler, LossHandlerError, OpenReport, PurgeProgress, RangePage, ReadFailure, RecordBatch,
    RecordBatchBuilder, ReplicationLog, SNAPSHOT_CHANGES_MAX, SNAPSHOTS_MAX, ScrubBatch, Seq, SnapshotId,
    SnapshotPage, SnapshotRow, Store, StoreError, StoreSnapshot, StoredEntry, TombstoneStats,
    UnverifiedRecord, UpdateError, UpdateOutcome, read_all,
};

pub use crate::damaged_file::{DAMAGED_FILE_BYTES_MAX, save_damaged_records};

// Golden-file tests of the on-disk formats.
#[cfg(test)]
mod frozen;
