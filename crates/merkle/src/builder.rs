//! Builds the tree of existing entries, and reuses their sketch if that was saved. Otherwise several threads can build it.
//!
//! A saved sketch is the prefix length of the leaves in one byte, followed by the elements of all cells as little-endian
//! 32-bit numbers.

use crate::sketch::{Sketch, sketch_cell_count};
use crate::tree::{LEAF_BITS_MAX, LEAF_BITS_MIN, Tree, leaf_bits_for};

const ELEMENT_BYTES: usize = size_of::<u32>();
const CELL_BYTES: usize = 3 * ELEMENT_BYTES;
/// A tree shrinks before it has more than four times the leaves that its keys need.
const SPARE_LEAF_BITS: u8 = 2;

/// A tree that is still receiving its initial entries.
#[derive(Debug)]
pub struct TreeBuilder {
    tree: Tree,
    /// Whether the tree's sketch already includes all entries.
    has_sketch: bool,
}

/// The sketch of some of a builder's entries. Sketches are sums, so each thread can fill a part of its own.
#[derive(Debug)]
pub struct SketchPart(Sketch);

impl SketchPart {
    /// Adds entries, each as its token and digest. They must also be passed to [`TreeBuilder::add_without_sketch`].
    pub fn add(&mut self, entries: &[(u64, u128)]) {
        let updates: Vec<_> = entries.iter().map(|(token, digest)| (*token, None, Some(*digest))).collect();
        self.0.update_many(&updates);
    }
}

impl TreeBuilder {
    /// Starts a tree for about `expected_keys` keys.
    pub fn with_capacity(expected_keys: u64) -> TreeBuilder {
        TreeBuilder { tree: Tree::with_capacity(expected_keys), has_sketch: false }
    }

    /// Starts a tree with the result of [`Tree::encode_sketch`]. The caller must add exactly the entries of that tree.
    /// Returns `None` if the encoding is invalid.
    pub fn with_sketch(encoded: &[u8]) -> Option<TreeBuilder> {
        let (&leaf_bits, cells) = encoded.split_first()?;
        let is_valid = (LEAF_BITS_MIN..=LEAF_BITS_MAX).contains(&leaf_bits)
            && cells.len() == sketch_cell_count(leaf_bits) * CELL_BYTES;
        if !is_valid {
            return None;
        }
        let (elements, _) = cells.as_chunks::<ELEMENT_BYTES>();
        let cells = elements.as_chunks::<3>().0.iter().map(|cell| cell.map(u32::from_le_bytes));
        let mut tree = Tree::with_leaf_bits(leaf_bits);
        tree.sketch = Sketch::from_cells(leaf_bits, cells.collect());
        Some(TreeBuilder { tree, has_sketch: true })
    }

    /// Returns up to `count` empty parts that together take at most `bytes_max`, or none if the sketch is complete.
    pub fn sketch_parts(&self, count: usize, bytes_max: usize) -> Vec<SketchPart> {
        let affordable_count = if self.has_sketch { 0 } else { bytes_max / self.tree.sketch.memory_bytes() };
        (0..count.min(affordable_count)).map(|_| SketchPart(Sketch::new(self.tree.leaf_bits()))).collect()
    }

    /// Adds entries, each as its token and digest.
    pub fn add(&mut self, entries: &[(u64, u128)]) {
        match self.has_sketch {
            true => self.add_without_sketch(entries),
            false => {
                self.tree.update_many(entries.iter().map(|(token, digest)| (*token, None, Some(*digest))))
            }
        }
    }

    /// Adds entries that are in a [`SketchPart`].
    pub fn add_without_sketch(&mut self, entries: &[(u64, u128)]) {
        for (token, digest) in entries {
            self.tree.update_digests(*token, None, Some(*digest));
        }
    }

    pub fn add_part(&mut self, part: &SketchPart) {
        self.tree.sketch.add_sketch(&part.0);
    }

    pub fn finish(self) -> Tree {
        self.tree
    }
}

impl Tree {
    /// Encodes the sketch, in a vector that has room for `spare_bytes` more.
    pub fn encode_sketch(&self, spare_bytes: usize) -> Vec<u8> {
        let mut encoded = Vec::with_capacity(1 + self.sketch.len() * CELL_BYTES + spare_bytes);
        encoded.push(self.leaf_bits());
        for element in self.sketch.cells().flatten() {
            encoded.extend_from_slice(&element.to_le_bytes());
        }
        encoded
    }
}

/// Returns the size above which an encoded sketch is too large to be worth reading for a tree of `key_count` keys.
pub fn sketch_bytes_max(key_count: u64) -> u64 {
    1 + (sketch_cell_count(leaf_bits_for(key_count) + SPARE_LEAF_BITS) * CELL_BYTES) as u64
}
