//! Estimates how many keys differ between two stores from a few signed counters, in the manner of an AMS
//! (tug-of-war) sketch.

use serde::{Deserialize, Serialize};

/// The number of counters. With 16, the average error is about a third. More counters would improve the
/// estimate, but each group of four adds seven bytes to the first message of every anti-entropy session.
pub(crate) const ESTIMATOR_COUNTERS: usize = 16;
/// The width of a counter. If the stores differ in very many keys, the counter differences overflow and
/// become effectively random. The estimate is then about 45 million. That is good enough, because the search
/// for differences treats all large estimates alike: it starts at the leaves of the Merkle tree, or, if it
/// tries a rateless IBLT first, soon falls back to the tree.
const COUNTER_BITS: u32 = 14;
/// Counters are packed in groups of four, which take exactly seven bytes.
const COUNTERS_PER_GROUP: usize = 4;
const GROUP_BYTES: usize = COUNTERS_PER_GROUP * COUNTER_BITS as usize / 8;
const ENCODED_BYTES: usize = ESTIMATOR_COUNTERS * COUNTER_BITS as usize / 8;

/// Counters that summarize a store. Counter j uses bit j of the top 16 bits of each entry's digest. The bit
/// is added or subtracted, depending on bit j of the entry's token (its key's hash position). The counters
/// wrap modulo 2^14.
///
/// The mean squared difference between two stores' counters is half the number of differing keys, for any mix
/// of changed and missing keys. The estimate affects only how a diff starts, so wrong or malicious counters
/// waste bandwidth but cannot affect correctness.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[u8; 28]", into = "[u8; 28]")]
pub struct DiffEstimator {
    counters: [i16; ESTIMATOR_COUNTERS],
}

impl DiffEstimator {
    /// Records that the digest of the entry at `token` changed from `old` to `new`. `None` means that there
    /// is no entry.
    pub fn update(&mut self, token: u64, old: Option<u128>, new: Option<u128>) {
        let (old, new) = (top_bits(old), top_bits(new));
        for (j, counter) in self.counters.iter_mut().enumerate() {
            let bit = |bits: u16| (bits >> j & 1) as i16;
            let sign = 1 - 2 * ((token >> j & 1) as i16);
            *counter = wrap_counter(*counter + sign * (bit(new) - bit(old)));
        }
    }

    /// Returns the approximate number of keys that differ between the two stores.
    pub fn estimate_diff(&self, other: &DiffEstimator) -> u64 {
        let squares = self.counters.iter().zip(&other.counters).map(|(local, remote)| {
            let difference = u64::from(wrap_counter(local - remote).unsigned_abs());
            difference * difference
        });
        2 * squares.sum::<u64>() / ESTIMATOR_COUNTERS as u64
    }
}

/// Returns the top 16 bits of a digest. The search for differences compares only lower bits, so its hash
/// collisions are independent of the counters.
fn top_bits(digest: Option<u128>) -> u16 {
    digest.map_or(0, |digest| (digest >> 112) as u16)
}

/// Wraps a value to a signed `COUNTER_BITS`-bit integer.
fn wrap_counter(counter: i16) -> i16 {
    let unused_bits = i16::BITS - COUNTER_BITS;
    (counter << unused_bits) >> unused_bits
}

/// Unpacks four counters from every seven bytes.
impl From<[u8; ENCODED_BYTES]> for DiffEstimator {
    fn from(bytes: [u8; ENCODED_BYTES]) -> DiffEstimator {
        let mut estimator = DiffEstimator::default();
        let (groups, _) = estimator.counters.as_chunks_mut::<COUNTERS_PER_GROUP>();
        for (group, group_bytes) in groups.iter_mut().zip(bytes.as_chunks::<GROUP_BYTES>().0) {
            let packed = group_bytes.iter().rev().fold(0, |packed, byte| packed << 8 | u64::from(*byte));
            for (index, counter) in (0..).zip(group) {
                *counter = wrap_counter((packed >> (index * COUNTER_BITS)) as i16);
            }
        }
        estimator
    }
}

impl From<DiffEstimator> for [u8; ENCODED_BYTES] {
    fn from(estimator: DiffEstimator) -> [u8; ENCODED_BYTES] {
        let mut bytes = [0; ENCODED_BYTES];
        let (groups, _) = estimator.counters.as_chunks::<COUNTERS_PER_GROUP>();
        for (group_bytes, group) in bytes.as_chunks_mut::<GROUP_BYTES>().0.iter_mut().zip(groups) {
            let packed = (0..).zip(group).fold(0, |packed, (index, counter)| {
                packed | (u64::from(*counter as u16) & ((1 << COUNTER_BITS) - 1)) << (index * COUNTER_BITS)
            });
            group_bytes.copy_from_slice(packed.to_le_bytes().get(..GROUP_BYTES).unwrap_or(&[0; GROUP_BYTES]));
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn updates_are_reversible_and_encoding_round_trips() {
        let mut estimator = DiffEstimator::default();
        estimator.update(7, None, Some(u128::MAX));
        estimator.update(9, None, Some(u128::MAX / 3));
        let before = estimator;
        estimator.update(7, Some(u128::MAX), Some(1));
        estimator.update(7, Some(1), Some(u128::MAX));
        assert_eq!(estimator, before);
        for token in 0..40_000 {
            estimator.update(token & 0x5555, None, Some(u128::MAX));
            estimator.update(!token, Some(u128::from(token) << 112), None);
        }
        assert!(estimator.counters.iter().any(|counter| *counter < 0));
        assert!(estimator.counters.iter().all(|counter| (-8192..8192).contains(counter)));
        assert_eq!(DiffEstimator::from(<[u8; ENCODED_BYTES]>::from(estimator)), estimator);
    }

    #[test]
    fn estimate_is_close_to_number_of_differing_keys() {
        for diff_count in [10_u64, 1_000, 20_000] {
            let mut rng = StdRng::seed_from_u64(diff_count);
            let mut good_estimate_count = 0;
            for _ in 0..20 {
                let (mut a, mut b) = (DiffEstimator::default(), DiffEstimator::default());
                for _ in 0..diff_count {
                    let token = rng.random();
                    a.update(token, None, Some(rng.random()));
                    if rng.random() {
                        b.update(token, None, Some(rng.random()));
                    }
                }
                let estimate = a.estimate_diff(&b);
                good_estimate_count += u32::from(estimate >= diff_count / 3 && estimate <= diff_count * 3);
            }
            assert!(
                good_estimate_count >= 18,
                "only {good_estimate_count} of 20 estimates are near {diff_count}"
            );
        }
    }
}
