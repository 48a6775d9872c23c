//! The tests of this crate as one program: one for each file would take minutes to build.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod bulk;
mod clean_stop;
mod common;
mod conformance;
mod convert;
mod damage;
mod disk;
mod durability;
mod flusher;
mod follow;
mod forget_model;
mod forgetting;
mod gaps;
mod heal;
mod identity;
mod journals;
mod listing;
mod many_ranges;
mod merge;
mod names;
mod openings;
mod power_cuts;
mod scrub;
mod shortages;
mod side_by_side;
mod sled_values;
mod stops;
mod store_model;
