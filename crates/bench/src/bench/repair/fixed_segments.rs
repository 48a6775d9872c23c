//! A cost model of a fixed-segment Merkle tree, which the chart of `mangrove bench repair` shows next to the
//! measured costs.

/// The tree has Riak's layout of 1,024 buckets with 1,024 segments each.
const BUCKETS: f64 = 1024.0;
const TOTAL_SEGMENTS: f64 = 1024.0 * 1024.0;

/// The size of one hash together with the index of its bucket or segment.
const HASH_BYTES: f64 = 20.0;

/// Returns the expected number of bytes that a fixed-segment tree transfers to find the differing keys, if
/// they are uniformly distributed.
///
/// Only one side sends hashes. It sends the root and all bucket hashes. For each bucket that differs, it
/// sends the segment hashes. For each segment that differs, it sends all keys with their hashes.
pub(super) fn fixed_segment_tree_bytes(key_count: u64, key_bytes: usize, differing_count: f64) -> f64 {
    if differing_count < 1.0 {
        return HASH_BYTES;
    }
    // The expected number of bins (buckets or segments) that contain a differing key is
    // `n * (1 - (1 - 1/n)^d)`, for `n` bins and `d` differing keys.
    let expected_differing_bins =
        |bin_count: f64| bin_count * -f64::exp_m1(differing_count * f64::ln_1p(-1.0 / bin_count));
    let (differing_buckets, differing_segments) =
        (expected_differing_bins(BUCKETS), expected_differing_bins(TOTAL_SEGMENTS));
    // The differing segments contain all differing keys, plus a proportional share of the other keys.
    let keys_in_differing_segments = differing_count.max(differing_segments)
        + differing_segments * (key_count as f64 - differing_count).max(0.0) / TOTAL_SEGMENTS;
    HASH_BYTES * (1.0 + BUCKETS + differing_buckets * BUCKETS)
        + keys_in_differing_segments * (key_bytes as f64 + HASH_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixed_segment_model_gives_expected_byte_counts() {
        assert_eq!(fixed_segment_tree_bytes(1_000_000, 16, 0.0), 20.0);
        // One difference costs the 1,024 bucket hashes plus the 1,024 segment hashes of one bucket.
        assert!((40_000.0..42_000.0).contains(&fixed_segment_tree_bytes(1_000_000, 16, 1.0)));
        // Once nearly all buckets differ, more differences add no segment hashes, so the cost per key falls.
        let bytes_per_key = |differing_count: u32| {
            fixed_segment_tree_bytes(1_000_000, 16, f64::from(differing_count)) / f64::from(differing_count)
        };
        assert!((12_000.0..15_000.0).contains(&bytes_per_key(1_000)), "{}", bytes_per_key(1_000));
        assert!((2_000.0..2_500.0).contains(&bytes_per_key(10_000)), "{}", bytes_per_key(10_000));
        assert!((200.0..300.0).contains(&bytes_per_key(100_000)), "{}", bytes_per_key(100_000));
    }
}
