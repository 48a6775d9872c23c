//! All integration tests of this crate, in one binary. Building one binary per file would take minutes.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod bulk_reads;
mod change_log;
mod clean_stop;
mod commit_log;
mod common;
mod concurrent_writers;
mod conflicts;
mod conformance;
mod convert;
mod damage;
mod digest_key;
mod disk;
mod durability;
mod fail_stop;
mod flusher;
mod gaps;
mod gc;
mod gc_model;
mod interrupted_open;
mod journals;
mod key_index;
mod listing;
mod load;
mod merge;
mod power_cuts;
mod recovery;
mod replication_log;
mod resource_limits;
mod scrub;
mod sled_values;
mod snapshot_scans;
mod store_model;
mod update_many;
