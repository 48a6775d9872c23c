//! A cost model of a fixed-segment Merkle tree, which the chart shows for comparison.

/// The tree has Riak's layout of 1,024 buckets with 1,024 segments each.
const BUCKETS: f64 = 1024.0;
const SEGMENTS: f64 = 1024.0 * 1024.0;

/// The size of one hash together with the index of its bucket or segment.
const HASH_BYTES: f64 = 20.0;

/// Returns the expected number of bytes that a fixed-segment tree needs to find `differing` uniformly
/// distributed keys.
///
/// Only one side sends hashes. It sends the root, all bucket hashes, the segment hashes of each differing
/// bucket, and every key with its hash in each differing segment.
pub(super) fn fixed_segment_tree_bytes(keys: u64, key_bytes: usize, differing: f64) -> f64 {
    if differing < 1.0 {
        return HASH_BYTES;
    }
    let expected_touched = |total: f64| total * -f64::exp_m1(differing * f64::ln_1p(-1.0 / total));
    let (buckets, segments) = (expected_touched(BUCKETS), expected_touched(SEGMENTS));
    // The differing segments contain all differing keys, plus a proportional share of the other keys.
    let keys_in_segments = differing.max(segments) + segments * (keys as f64 - differing).max(0.0) / SEGMENTS;
    HASH_BYTES * (1.0 + BUCKETS + buckets * BUCKETS) + keys_in_segments * (key_bytes as f64 + HASH_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixed_segment_model_gives_expected_byte_counts() {
        assert_eq!(fixed_segment_tree_bytes(1_000_000, 16, 0.0), 20.0);
        // One difference costs the 1,024 bucket hashes plus the 1,024 segment hashes of one bucket.
        assert!((40_000.0..42_000.0).contains(&fixed_segment_tree_bytes(1_000_000, 16, 1.0)));
        // Nearly all buckets differ long before all segments do, so the cost per key falls.
        let bytes_per_key = |differing: u32| {
            fixed_segment_tree_bytes(1_000_000, 16, f64::from(differing)) / f64::from(differing)
        };
        assert!((12_000.0..15_000.0).contains(&bytes_per_key(1_000)), "{}", bytes_per_key(1_000));
        assert!((2_000.0..2_500.0).contains(&bytes_per_key(10_000)), "{}", bytes_per_key(10_000));
        assert!((200.0..300.0).contains(&bytes_per_key(100_000)), "{}", bytes_per_key(100_000));
    }
}
