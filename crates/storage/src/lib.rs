//! Where entries live: engines, and the store that keeps entries, names and tree in step.
//!
//! * [`Engine`]: ordered keys, ordered writes, and a flush after which they are on disk.
//!   [`SledEngine`] and [`FjallEngine`] are those on disk, see [`EngineKind`]; [`MemoryEngine`] is the one that crashes on
//!   demand. One suite of tests runs on all.
//! * [`Store`]: entries by token and key, names of live keys, and the tree over all of it, changed in one
//!   critical section. Frozen views for sessions. A failed write or flush, or a damaged record, stops all
//!   writing for good and says why; nothing is ever answered as if it had not happened. After damaged records a store can
//!   be opened again in the same engine, without them: [`Store::open_with_recovery`].
//! * [`Flusher`]: group commit.
//! * [`ChangedKeys`]: which keys changed lately, for whoever follows the store.
//! * [`QuarantineWriter`]: what a node that was behind alone still had.
//! * [`save_damaged_records`]: the bytes of damaged records, for people.
//! * [`small_file`] and [`DataDir`]: the rest of what a node keeps on disk.
//!
//! No clock, no randomness and, but for the flusher's one thread, one that writes, one that syncs behind the writes and those
//! that read while opening, no task.
//!
//! | file | what it holds |
//! |---|---|
//! | `engine` | what the store needs of an engine |
//! | `sled`, `fjall` | the engines on disk |
//! | `buffer` | writes that wait in memory for them |
//! | `parts` | how a value lies in one |
//! | `flusher`, `behind`, `mark` | group commit, the thread that syncs the log, and a count that proves it |
//! | `opening`, `leftovers`, `mend` | which engine made a folder, a folder in whatever state it is, and a note of what was lost |
//! | `convert` | from one engine to another |
//! | `memory` | the engine of tests |
//! | `store` | entries, names, indexes and tree in step |
//! | `checksum` | noticing records that are gone without a trace |
//! | `changes` | the log of changed keys |
//! | `reserve` | disk space that is held back for a full disk |
//! | `scrub` | when to read what again |
//! | `quarantine`, `damaged_file` | files for people |
//! | `data_dir`, `small_file` | the data directory with the marks beside it, and small files in it |

mod buffer;
mod change_log;
mod checksum;
mod chunks;
mod convert;
mod crash_cleanup;
mod damaged_file;
mod data_dir;
mod disk_engine;
mod engine;
mod fjall;
mod flusher;
mod marker;
mod memory;
mod quarantine;
mod recovery;
mod reserve;
mod scrub;
mod sled;
pub mod small_file;
mod store;
mod sync_thread;

pub use change_log::ChangedKeys;
pub use convert::{ConversionProgress, convert};
pub use data_dir::{DataDir, DataDirError};
pub use data_dir::{find_missing_data_marker, write_location_markers};
pub use disk_engine::EngineKind;
pub use disk_engine::{EngineOptions, OpenedEngine};
pub use engine::{
    Batch, DiskUsage, Engine, EngineError, INLINE_PREFIX_BYTES, KeyVisitor, MaintenanceContext, Space,
    ValuePart, Visitor, WriteOp,
};
pub use fjall::FjallEngine;
pub use flusher::{DurabilityCallback, DurabilityWaiters, FLUSH_DELAY_MAX, Flusher};
pub use memory::MemoryEngine;
pub use quarantine::{
    QuarantineError, QuarantineReader, QuarantineWriter, QuarantinedEntry, quarantine_bytes,
};
pub use recovery::{DamagedDir, clear_losses, list_damaged_dirs};
pub use reserve::Reserve;
pub use scrub::{SCRUB_INTERVAL, ScrubAction, ScrubCounts, ScrubProgress, ScrubScheduler};
pub use sled::SledEngine;
pub use store::{
    BatchMergeOutcome, CORRUPT_LISTED_MAX, CompactionScheduler, CorruptRecordInfo, DAMAGED_REMOVED_MAX,
    DEFERRED_INDEX_BYTES_MAX, DamagedRecord, DataLoss, DiskState, EntryCounts, FlushCallback, FlushEvent,
    GapStatus, GcBounds, GcProgress, LIST_BYTES_MAX, ListingPage, ListingQuery, ListingRow, LossHandler,
    OpenReport, PurgeProgress, RangePage, ReadFailure, SNAPSHOT_CHANGES_MAX, SNAPSHOTS_MAX, ScrubBatch, Seq,
    SnapshotId, SnapshotRow, Store, StoreError, StoreSnapshot, StoredEntry, TombstoneStats, UpdateError,
    UpdateOutcome, read_all,
};

pub use crate::damaged_file::{DAMAGED_FILE_BYTES_MAX, save_damaged_records};

#[cfg(test)]
mod frozen;
