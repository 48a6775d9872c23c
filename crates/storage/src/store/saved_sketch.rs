//! Saves the Merkle tree's sketch at a clean stop, because building it is the most expensive part of the next start.

use std::io;
use std::slice;

use merkle::{TreeBuilder, sketch_bytes_max};

use super::Store;
use super::seal::{SEAL_BYTES, Sealer};
use crate::engine::Engine;
use crate::engine::cache_files::CacheFile;

const FORMAT: &[u8; 8] = b"MGVSKCH1";
/// The sketch of a smaller store is built in a few milliseconds.
const SAVED_ENTRIES_MIN: u64 = 4_096;

impl Store {
    /// Saves the sketch of a closed store, unless the disk is short of space.
    pub(super) fn save_sketch(&self) -> io::Result<()> {
        let Some(files) = self.engine.cache_files() else { return Ok(()) };
        let state = self.lock();
        let root = state.tree.root();
        if root.count < SAVED_ENTRIES_MIN || state.tree.memory_bytes() as u64 > self.peer_budget() {
            return Ok(());
        }
        let mut bytes = state.tree.encode_sketch(SEAL_BYTES);
        drop(state);
        Sealer { root, digest_key: &self.digest_key }.seal(FORMAT, &mut bytes);
        let result = files.write(CacheFile::Sketch, 0, &bytes);
        result.inspect_err(|_| remove(&*self.engine))
    }
}

/// Returns a builder that has the saved sketch, if there is one for the root of `sealer`.
pub(super) fn load(engine: &dyn Engine, sealer: Sealer<'_>) -> Option<TreeBuilder> {
    let files = engine.cache_files()?;
    let size_max = sketch_bytes_max(sealer.root.count) + SEAL_BYTES as u64;
    let size = files.size(CacheFile::Sketch).ok().filter(|size| (1..=size_max).contains(size))?;
    let sealed = files.read(CacheFile::Sketch, slice::from_ref(&(0..size))).ok()?;
    TreeBuilder::with_sketch(sealer.unseal(FORMAT, &sealed)?)
}

/// Removes the file, which the first write would outdate. A file that remains is harmless.
pub(super) fn remove(engine: &dyn Engine) {
    if let Some(files) = engine.cache_files() {
        let _ = files.remove(CacheFile::Sketch);
    }
}
