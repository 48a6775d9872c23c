//! Estimates how large the tables would be after a full merge, which decides whether that merge fits on the disk
//! and is worthwhile.

use fjall::{AbstractTree, CompressionType, Keyspace};

use super::OpenDatabase;
use crate::engine::chunks::{EncodedValue, decode_value};

/// The approximate size of a row in a table, excluding its key and value.
const ROW_OVERHEAD_BYTES: u64 = 24;
/// The size of the blocks that fjall compresses.
const BLOCK_BYTES: usize = 4 << 10;
/// One in this many large values is read, to find out how well they compress.
const LARGE_VALUE_SAMPLE_INTERVAL: u64 = 16;

/// Adds up the size that rows take in the tables of one tree.
struct TableSize {
    is_compressed: bool,
    block: Vec<u8>,
    bytes: u64,
}

impl TableSize {
    fn new(tree: &Keyspace) -> Self {
        let policy = &tree.tree.tree_config().data_block_compression_policy;
        Self { is_compressed: policy.last() == Some(&CompressionType::Lz4), block: Vec::new(), bytes: 0 }
    }

    fn add_row(&mut self, key: &[u8], value: &[u8]) {
        self.block.extend_from_slice(key);
        self.block.extend_from_slice(value);
        self.bytes += ROW_OVERHEAD_BYTES;
        if self.block.len() >= BLOCK_BYTES {
            self.finish_block();
        }
    }

    fn finish_block(&mut self) {
        let len =
            if self.is_compressed { lz4_flex::block::compress(&self.block).len() } else { self.block.len() };
        self.bytes += len as u64;
        self.block.clear();
    }

    fn total(mut self) -> u64 {
        self.finish_block();
        self.bytes
    }
}

impl OpenDatabase {
    /// Returns the approximate size of the live data on disk. This reads every row, but only a sample of the large
    /// values.
    pub(super) fn live_bytes(&self) -> fjall::Result<u64> {
        let (mut bytes, mut sample) = (0, TableSize::new(&self.trees.large_values));
        let (mut large_count, mut large_bytes, mut sampled_bytes) = (0_u64, 0, 0);
        for tree in [&self.trees.entries, &self.trees.indexes] {
            let mut size = TableSize::new(tree);
            for row in tree.iter() {
                let (key, encoded) = row.into_inner()?;
                size.add_row(&key, &encoded);
                let Some(EncodedValue::Large(header)) = decode_value(&encoded) else { continue };
                if large_count.is_multiple_of(LARGE_VALUE_SAMPLE_INTERVAL)
                    && let Some(value) = self.trees.large_values.get(&key)?
                {
                    sample.add_row(&key, &value);
                    sampled_bytes += value.len() as u64;
                }
                (large_count, large_bytes) = (large_count + 1, large_bytes + header.len);
            }
            bytes += size.total();
        }
        let large_ratio = if sampled_bytes == 0 { 1.0 } else { sample.total() as f64 / sampled_bytes as f64 };
        Ok(bytes + (large_bytes as f64 * large_ratio) as u64)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::engine::disk::EngineOptions;
    use crate::engine::fjall::directory::WorkerThreads;
    use crate::engine::{Batch, MaintenanceContext, Space};

    #[test]
    fn estimate_is_close_to_the_size_after_a_full_merge() {
        for (value_bytes, random_bytes) in [(1_000, 200), (1_000, 1_000), (50_000, 10_000), (50_000, 50_000)]
        {
            let (temp_dir, mut rng) = (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(1));
            let dir = temp_dir.path().join("engine");
            let (engine, _) =
                OpenDatabase::open(&dir, &EngineOptions::default(), WorkerThreads::Enabled).ok().unwrap();
            for number in 0..200_u32 {
                let mut value = vec![b' '; value_bytes];
                rng.fill(&mut value[..random_bytes]);
                engine.apply(Batch::new().put(Space::Entries, number.to_be_bytes(), value)).unwrap();
                if !number.is_multiple_of(3) {
                    engine.apply(Batch::new().remove(Space::Entries, number.to_be_bytes())).unwrap();
                }
            }
            let estimate = engine.live_bytes().unwrap();
            let maintenance =
                MaintenanceContext { disk_is_low: true, may_rewrite_data: true, should_continue: &|| true };
            assert!(engine.compact(&maintenance).unwrap());
            let ratio = estimate as f64 / engine.current_table_bytes() as f64;
            assert!(
                (0.8..1.25).contains(&ratio),
                "{ratio}, with {random_bytes} of {value_bytes} bytes random"
            );
        }
    }
}
