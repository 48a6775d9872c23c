//! Generates benchmark keys and values. Each key is identified by a key number. The same seed and key number
//! produce the same data on every machine, in any order of generation.

/// The key prefix used on external clusters, which separates benchmark keys from user data.
pub(crate) const KEY_PREFIX: &str = "bench/";

/// The minimum key length, excluding the prefix. Eight hex digits allow four billion distinct keys.
pub(crate) const KEY_BYTES_MIN: usize = 8;

/// A deterministic generator of keys and values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Dataset {
    /// The prefix of every key. It must be ASCII that needs no percent-encoding.
    pub(crate) prefix: &'static str,
    /// The key length in bytes, including the prefix.
    pub(crate) key_bytes: usize,
    pub(crate) value_bytes: usize,
    pub(crate) seed: u64,
}

impl Dataset {
    /// Returns the number of distinct keys that can be generated.
    pub(crate) fn distinct_key_count(&self) -> u64 {
        // Each hex digit holds 4 bits, and a key has at most 16 digits.
        match self.suffix_len() {
            16.. => u64::MAX,
            suffix_len => 1u64 << (4 * suffix_len),
        }
    }

    /// Returns the text that all keys start with. A key ends in at most 16 hex digits, so longer keys have
    /// padding after the prefix.
    pub(crate) fn padded_prefix(&self) -> String {
        let padding = self.suffix_len().saturating_sub(16);
        // Pad with the letter `k`.
        format!("{}{:k<padding$}", self.prefix, "")
    }

    /// Returns the number of characters after the prefix, including any padding.
    fn suffix_len(&self) -> usize {
        self.key_bytes.saturating_sub(self.prefix.len())
    }

    /// Returns the key with the given number. Every number below [`Dataset::distinct_key_count`] yields a
    /// distinct key.
    pub(crate) fn key(&self, key_number: u64) -> String {
        let suffix_len = self.suffix_len();
        let bits = 4 * suffix_len.min(16) as u32;
        let scrambled = permute(key_number ^ (mix64(self.seed) & low_mask(bits)), bits);
        let width = suffix_len.min(16);
        format!("{}{scrambled:0width$x}", self.padded_prefix())
    }

    /// Replaces the contents of `buffer` with a value for the key. Each `version` yields a different value.
    /// Values are incompressible.
    pub(crate) fn generate_value(&self, key_number: u64, version: u64, buffer: &mut Vec<u8>) {
        buffer.clear();
        let mut state = mix64(self.seed ^ mix64(key_number) ^ mix64(version).rotate_left(17));
        while buffer.len() < self.value_bytes {
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            buffer.extend_from_slice(&mix64(state).to_le_bytes());
        }
        buffer.truncate(self.value_bytes);
    }
}

/// The SplitMix64 finalizer, which is a bijection on 64-bit integers.
pub(crate) fn mix64(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

fn low_mask(bits: u32) -> u64 {
    if bits >= 64 { u64::MAX } else { (1 << bits) - 1 }
}

/// Scrambles the low `bits` bits of `x`. Distinct inputs of that width yield distinct outputs, because both
/// steps are invertible: multiplying by an odd number, and `x ^= x >> shift`.
fn permute(x: u64, bits: u32) -> u64 {
    let mask = low_mask(bits);
    let shift = bits / 2;
    let mut x = x & mask;
    for factor in [0xbf58_476d_1ce4_e5b9_u64, 0x94d0_49bb_1331_11eb] {
        x = x.wrapping_mul(factor) & mask;
        x ^= x >> shift;
    }
    x
}

/// The SplitMix64 pseudorandom number generator.
#[derive(Debug, Clone)]
pub(crate) struct SplitMix64(u64);

impl SplitMix64 {
    pub(crate) fn new(seed: u64) -> Self {
        Self(mix64(seed))
    }

    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix64(self.0)
    }

    /// Returns a number in `0..bound`, or 0 if `bound` is 0.
    pub(crate) fn next_below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const DATASET: Dataset = Dataset { prefix: "", key_bytes: 8, value_bytes: 20, seed: 7 };

    #[test]
    fn keys_are_unique_fixed_length_and_url_safe() {
        for dataset in [
            DATASET,
            Dataset { key_bytes: 16, ..DATASET },
            Dataset { prefix: KEY_PREFIX, key_bytes: 40, ..DATASET },
        ] {
            let keys: BTreeSet<String> = (0..20_000).map(|key_number| dataset.key(key_number)).collect();
            assert_eq!(keys.len(), 20_000);
            for key in keys {
                assert_eq!(key.len(), dataset.key_bytes);
                let parsed = model::Key::new(key.clone()).unwrap();
                assert_eq!(parsed.to_percent(), key);
            }
        }
        assert_eq!(DATASET.distinct_key_count(), 1 << 32);
        let permute_16_bits = |key_number| permute(key_number, 16);
        assert_eq!((0..1 << 16).map(permute_16_bits).collect::<BTreeSet<_>>().len(), 1 << 16);
    }

    #[test]
    fn same_seed_generates_same_data() {
        let other = Dataset { seed: 8, ..DATASET };
        assert_eq!(DATASET.key(3), DATASET.key(3));
        assert_ne!(DATASET.key(3), other.key(3));
        let (mut first, mut second) = (Vec::new(), vec![9; 99]);
        DATASET.generate_value(3, 1, &mut first);
        DATASET.generate_value(3, 1, &mut second);
        assert_eq!((first.len(), &first), (20, &second));
        DATASET.generate_value(3, 2, &mut second);
        assert_ne!(first, second);
    }

    #[test]
    fn next_below_returns_every_number_in_range() {
        let mut rng = SplitMix64::new(1);
        let mut seen = [false; 5];
        for _ in 0..200 {
            seen[rng.next_below(5) as usize] = true;
        }
        assert_eq!(seen, [true; 5]);
        assert_eq!(rng.next_below(0), 0);
    }
}
