//! Data structures and a protocol for finding the keys that differ between two replicas: a Merkle tree, and a
//! sketch (a rateless IBLT, or invertible Bloom lookup table).
//!
//! This crate does not depend on the format of entries or on a storage engine. A *key* is a byte string, its
//! *token* is its `u64` hash position, and its *digest* is a keyed 128-bit hash of the key and everything
//! stored under it. The crate uses no clock, I/O or randomness.
//!
//! * [`Tree`] stores one flat array of [`RangeDigest`] per level. It also stores the sketch, which is an
//!   array of *cells* ([`SketchCells`]). The store calls [`Tree::update`] whenever an entry changes.
//! * [`TreeSnapshot`] is the tree at a point in time. It copies nothing from the tree. Instead it records a
//!   bounded number of later changes. To answer a read, it reads the live tree and undoes those changes in
//!   the result.
//! * [`SnapshotReader`] is the interface through which a diff reads a snapshot. The store implements it.
//! * [`SketchDecoder`] decodes the difference of two sketches into the *units* (small token ranges) that
//!   differ.
//! * [`DiffSearch`] is the pure state machine that both sides of an anti-entropy session run to compute the
//!   diff.
//! * [`RootRemainder`] is the root digest without the keys that the diff reported. The sides compare their
//!   remainders at the end of a session, to check that the diff missed nothing.

mod builder;
mod diff;
mod estimator;
mod sketch;
mod snapshot;
#[cfg(test)]
mod tests;
mod tree;

pub use builder::{SketchPart, TreeBuilder, sketch_bytes_max};
pub use diff::{
    ChoiceReason, DiffError, DiffMessage, DiffMethod, DiffSearch, DiffStep, DifferingUnits, DigestWidth,
    MESSAGE_BYTES_MAX, MethodChoice, MethodPreference, NextAction,
};
pub use estimator::DiffEstimator;
pub use sketch::{
    DecodeStatus, DigestUpdate, SketchCells, SketchDecoder, SketchField, SnapshotCells, pack_cells,
    sketch_cell_count, unpack_cells,
};
pub use snapshot::{ChangedKey, SnapshotEntry, SnapshotError, SnapshotReader, SpanVisitor, TreeSnapshot};
pub use tree::{KEYS_PER_LEAF_MAX, LEAF_BITS_MAX, LEAF_BITS_MIN, RangeDigest, Tree};

pub use snapshot::{RootRemainder, SnapshotOverlay, TreeSummary, root_remainder};
pub use tree::{LevelMismatchError, ResizeError, TokenPrefix};
