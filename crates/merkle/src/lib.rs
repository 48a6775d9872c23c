//! The range tree over token space, its digests, frozen views of it, and the walk that finds what differs.
//!
//! This crate knows neither entries nor engines: a key is bytes, a token is the `u64` that places the key, a digest
//! is the keyed 128-bit hash of a key with all that is stored under it. It has no clock, no IO and no randomness.
//!
//! * [`Tree`]: flat arrays of [`RangeDigest`], one array a level, and the [`SketchCells`] of a sketch, kept in step with the
//!   store by [`Tree::update`].
//! * [`TreeSnapshot`]: the tree as of one instant, as the live tree minus a bounded record of what changed since.
//! * [`SnapshotReader`]: what a search reads; the store implements it over a view.
//! * [`SketchDecoder`]: from the difference of two sketches to the units that differ.
//! * [`DiffSearch`]: the search, the same pure state machine on both sides of a session.
//! * [`RootRemainder`]: the closing check of a session.

mod diff;
mod estimator;
mod sketch;
mod snapshot;
mod tree;

pub use diff::{
    ChoiceReason, DiffError, DiffMessage, DiffMethod, DiffSearch, DiffStep, DigestWidth, MESSAGE_BYTES_MAX,
    MethodChoice, MethodPreference, NextAction,
};
pub use estimator::DiffEstimator;
pub use sketch::{
    DecodeStatus, SketchCells, SketchDecoder, SketchField, SnapshotCells, pack_cells, sketch_cell_count,
    unpack_cells,
};
pub use snapshot::{ChangedKey, SnapshotEntry, SnapshotError, SnapshotReader, SpanVisitor, TreeSnapshot};
pub use tree::{KEYS_PER_LEAF_MAX, LEAF_BITS_MAX, LEAF_BITS_MIN, RangeDigest, Tree};

pub use snapshot::{RootRemainder, SnapshotOverlay, TreeSummary, root_remainder};
pub use tree::{DriftError, ResizeError, TokenPrefix};

// Unit tests share the stores and the driver of the tests beside them, which name the crate from outside.
#[cfg(test)]
extern crate self as merkle;

#[cfg(test)]
#[path = "../tests/support/mod.rs"]
mod support;
