//! Generates the writes that make nodes diverge. A key's token is its hash, which determines its position in
//! the Merkle tree.

use crate::bench::dataset::{Dataset, SplitMix64, mix64};
use crate::bench::fill::WriteSpec;
use crate::error::CliError;

/// The pattern of differences between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DivergencePattern {
    /// Half of the differing keys have a newer value on one node. The other half exist on only one node. The
    /// keys' tokens are uniformly distributed.
    Random,
    /// Like `Random`, but all differing keys are in one token range, so they are adjacent in the tree. A
    /// common key prefix would not achieve this, because tokens are hashes.
    Clustered,
    /// The differing keys exist only on the first node.
    Missing,
    /// The differing keys exist on all nodes, but one node has a newer value.
    Updated,
    /// Like `Updated`, but the caller turns half of the writes into deletes.
    Changed,
}

impl DivergencePattern {
    pub(super) const ALL: [Self; 5] =
        [Self::Random, Self::Clustered, Self::Missing, Self::Updated, Self::Changed];

    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Random => "random",
            Self::Clustered => "cluster",
            Self::Missing => "missing",
            Self::Updated => "updated",
            Self::Changed => "changed",
        }
    }
}

/// The keys that every node stores once the nodes are in sync.
#[derive(Debug, Clone)]
pub(super) struct KeySet {
    pub(super) dataset: Dataset,
    /// The numbers of the keys in the dataset. The `move_*` methods reorder this list.
    key_numbers: Vec<u64>,
    /// The key number at which the search for unused keys continues.
    next_key_number: u64,
    /// The version of the values to write. Each call to `diverge` increments it, so that its writes differ
    /// from the stored values.
    value_version: u64,
}

/// Limits the search for an unused key in a token range, as a multiple of the expected number of attempts.
const SEARCH_LIMIT_FACTOR: u64 = 64;

impl KeySet {
    /// Creates a set with the keys `0..count` at version 0.
    pub(super) fn new(dataset: Dataset, count: u64) -> Self {
        Self { dataset, key_numbers: (0..count).collect(), next_key_number: count, value_version: 0 }
    }

    pub(super) fn count(&self) -> u64 {
        self.key_numbers.len() as u64
    }

    /// Returns writes that make `differing_count` keys differ between the nodes, and adds any new keys to the
    /// set. The same sequence of calls always returns the same writes.
    pub(super) fn diverge(
        &mut self,
        differing_count: u64,
        pattern: DivergencePattern,
        node_count: usize,
    ) -> Result<Vec<WriteSpec>, CliError> {
        self.value_version += 1;
        // With `Random` and `Clustered`, half of the differing keys are new. Their number is rounded down to
        // an even number, so that two nodes get equal shares.
        let create_count = match pattern {
            DivergencePattern::Random | DivergencePattern::Clustered => differing_count / 4 * 2,
            DivergencePattern::Missing => differing_count,
            DivergencePattern::Updated | DivergencePattern::Changed => 0,
        };
        let update_count =
            usize::try_from(differing_count - create_count).unwrap_or(usize::MAX).min(self.key_numbers.len());
        let mut rng = SplitMix64::new(mix64(self.dataset.seed).wrapping_add(self.value_version));
        let token_range = if pattern == DivergencePattern::Clustered {
            Some(self.move_adjacent_keys_to_front(update_count, &mut rng))
        } else {
            None
        };
        if token_range.is_none() {
            self.move_random_keys_to_front(update_count, &mut rng);
        }
        let version = self.value_version;
        let mut writes: Vec<WriteSpec> = self
            .key_numbers
            .iter()
            .take(update_count)
            .copied()
            .enumerate()
            .map(|(write_number, key_number)| WriteSpec {
                node_index: write_number % node_count.max(1),
                key_number,
                value_version: version,
            })
            .collect();
        for write_number in 0..create_count {
            let node_index = if pattern == DivergencePattern::Missing {
                0
            } else {
                (write_number % node_count.max(1) as u64) as usize
            };
            let key_number = self.next_unused_key(token_range)?;
            writes.push(WriteSpec { node_index, key_number, value_version: version });
            self.key_numbers.push(key_number);
        }
        // Shuffle the writes, so that the writes to different nodes are interleaved.
        for position in (1..writes.len()).rev() {
            writes.swap(position, rng.next_below(position as u64 + 1) as usize);
        }
        Ok(writes)
    }

    /// Moves `count` uniformly chosen keys to the front of `key_numbers`.
    fn move_random_keys_to_front(&mut self, count: usize, rng: &mut SplitMix64) {
        for position in 0..count {
            let chosen_position =
                position as u64 + rng.next_below((self.key_numbers.len() - position) as u64);
            self.key_numbers.swap(position, chosen_position as usize);
        }
    }

    /// Moves `count` keys with adjacent tokens to the front of `key_numbers`, and returns their token range.
    fn move_adjacent_keys_to_front(&mut self, count: usize, rng: &mut SplitMix64) -> (u64, u64) {
        let dataset = self.dataset;
        self.key_numbers.sort_by_cached_key(|key_number| token_of(&dataset, *key_number));
        let offset = rng.next_below((self.key_numbers.len() - count) as u64 + 1) as usize;
        self.key_numbers.rotate_left(offset);
        let token_at = |position: usize| {
            self.key_numbers.get(position).map(|key_number| token_of(&dataset, *key_number))
        };
        // The range ends at the token of the first key that was not chosen. If no key has a higher token
        // than the chosen keys, the range ends at the maximum token instead.
        let first_token = token_at(0).unwrap_or(0);
        let last_token = token_at(count).filter(|last_token| *last_token > first_token).unwrap_or(u64::MAX);
        (first_token, last_token)
    }

    /// Returns the number of an unused key. If `token_range` is given, the key's token is in that range.
    fn next_unused_key(&mut self, token_range: Option<(u64, u64)>) -> Result<u64, CliError> {
        let Some((first_token, last_token)) = token_range else {
            self.next_key_number += 1;
            return Ok(self.next_key_number - 1);
        };
        let token_space_fraction = (last_token - first_token) as f64 / u64::MAX as f64;
        let attempts_max = (SEARCH_LIMIT_FACTOR as f64 / token_space_fraction.max(1e-15)) as u64;
        for key_number in self.next_key_number
            ..self.next_key_number.saturating_add(attempts_max).min(self.dataset.distinct_key_count())
        {
            if (first_token..=last_token).contains(&token_of(&self.dataset, key_number)) {
                self.next_key_number = key_number + 1;
                return Ok(key_number);
            }
        }
        Err(CliError::Failed("no unused key is in the token range: choose a larger --key-size".to_owned()))
    }
}

fn token_of(dataset: &Dataset, key_number: u64) -> u64 {
    model::Key::new(dataset.key(key_number)).map_or(0, |key| key.token().0)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::bench::repair::args::build_plan;
    use crate::bench::repair::test_support::parse_args;

    fn key_set(count: u64) -> KeySet {
        KeySet::new(build_plan(&parse_args(&[])).unwrap().dataset, count)
    }

    #[test]
    fn same_seed_generates_same_differences() {
        let (mut first, mut second) = (key_set(1_000), key_set(1_000));
        for pattern in DivergencePattern::ALL {
            let writes = first.diverge(100, pattern, 2).unwrap();
            assert_eq!(writes, second.diverge(100, pattern, 2).unwrap());
            assert_ne!(writes, second.clone().diverge(100, pattern, 2).unwrap(), "calls must differ");
            let written: BTreeSet<u64> = writes.iter().map(|write| write.key_number).collect();
            assert_eq!(written.len(), 100, "{pattern:?}: a key was written twice");
        }
        // `Random` and `Clustered` each create 50 keys, and `Missing` creates 100.
        assert_eq!(first.count(), 1_000 + 50 + 50 + 100);
    }

    #[test]
    fn each_pattern_generates_expected_writes() {
        let count_created = |writes: &[WriteSpec], node| {
            writes.iter().filter(|write| write.key_number >= 1_000 && write.node_index == node).count()
        };
        let count_updated =
            |writes: &[WriteSpec]| writes.iter().filter(|write| write.key_number < 1_000).count();
        let writes_for = |pattern| key_set(1_000).diverge(40, pattern, 2).unwrap();
        let random = writes_for(DivergencePattern::Random);
        assert_eq!(
            (count_updated(&random), count_created(&random, 0), count_created(&random, 1)),
            (20, 10, 10)
        );
        let missing = writes_for(DivergencePattern::Missing);
        assert_eq!(
            (count_updated(&missing), count_created(&missing, 0), count_created(&missing, 1)),
            (0, 40, 0)
        );
        assert_eq!(count_updated(&writes_for(DivergencePattern::Updated)), 40);
        let clustered = writes_for(DivergencePattern::Clustered);
        assert_eq!(
            (count_updated(&clustered), count_created(&clustered, 0), count_created(&clustered, 1)),
            (20, 10, 10)
        );
        let dataset = build_plan(&parse_args(&[])).unwrap().dataset;
        let token = |write: &WriteSpec| model::Key::new(dataset.key(write.key_number)).unwrap().token().0;
        let tokens: Vec<u64> = clustered.iter().map(token).collect();
        let token_span = tokens.iter().max().unwrap() - tokens.iter().min().unwrap();
        assert!(
            token_span < u64::MAX / 20,
            "{token_span}: 20 of 1,000 keys should span under 5% of all tokens"
        );
        for differing_count in [0, 1, 3, 4, 999, 1_000] {
            for pattern in DivergencePattern::ALL {
                assert_eq!(
                    key_set(1_000).diverge(differing_count, pattern, 3).unwrap().len() as u64,
                    differing_count,
                    "{pattern:?}"
                );
            }
        }
    }
}
