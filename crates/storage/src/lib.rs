//! Where entries live: engines, and the store that keeps entries, names and tree in step.
//!
//! * [`Engine`]: ordered keys, ordered writes, and a flush after which they are on disk.
//!   [`SledEngine`] and [`FjallEngine`] are those on disk, see [`EngineKind`]; [`MemoryEngine`] is the one that crashes on
//!   demand. One suite of tests runs on all.
//! * [`Store`]: entries by token and key, names of live keys, and the tree over all of it, changed in one
//!   critical section. Frozen views for sessions. A failed write or flush, or a damaged record, stops all
//!   writing for good and says why; nothing is ever answered as if it had not happened. After damaged records a store can
//!   be opened again in the same engine, without them: [`Store::open_healing`].
//! * [`Flusher`]: group commit.
//! * [`Changes`]: which keys changed lately, for whoever follows the store.
//! * [`Quarantine`]: what a node that was behind alone still had.
//! * [`keep_damaged`]: the bytes of damaged records, for people.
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

mod behind;
mod buffer;
mod changes;
mod checksum;
mod convert;
mod damaged_file;
mod data_dir;
mod engine;
mod fjall;
mod flusher;
mod leftovers;
mod mark;
mod memory;
mod mend;
mod opening;
mod parts;
mod quarantine;
mod reserve;
mod scrub;
mod sled;
pub mod small_file;
mod store;

pub use changes::Changes;
pub use convert::{Converted, convert};
pub use data_dir::{DataDir, DirError};
pub use data_dir::{mark_beside, marked_elsewhere};
pub use engine::{
    Batch, DiskUse, Engine, EngineError, FIRST_BYTES_CHEAP, Part, Space, Upkeep, Visit, VisitKey, Write,
};
pub use fjall::FjallEngine;
pub use flusher::{FLUSH_AT_LATEST, Flusher, Waiters, WhenDurable};
pub use memory::MemoryEngine;
pub use mend::{MovedAside, forget_losses, moved_aside};
pub use opening::EngineKind;
pub use opening::{EngineOptions, OpenedEngine};
pub use quarantine::{Quarantine, QuarantineError, QuarantineReader, Quarantined, quarantine_bytes};
pub use reserve::Reserve;
pub use scrub::{Progress, SCRUB_INTERVAL, Scrub, ScrubCounts, ScrubNext};
pub use sled::SledEngine;
pub use store::{
    Advance, CORRUPT_LISTED_MAX, CorruptRecord, Counts, DAMAGED_TAKEN_OUT_MAX, DamagedRecord, DiskState,
    FlushStep, Forgot, FrozenRow, Gap, LIST_BYTES_MAX, Listing, Loss, Marks, MergedBatch, OnFlush,
    OpenReport, Page, RangeRows, Reclaimer, Row, Scrubbed, Seq, SetAside, Store, StoreError, Stored,
    Unreadable, UpdateError, Updated, VIEW_CHANGES_MAX, VIEWS_MAX, View, ViewId, WAITING_NAMES_BYTES_MAX,
    Waiting, read_all,
};

pub use crate::damaged_file::{DAMAGED_FILE_BYTES_MAX, keep_damaged};

#[cfg(test)]
mod frozen;
