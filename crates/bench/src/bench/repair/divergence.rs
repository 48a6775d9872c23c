//! Generates the writes that make nodes diverge.

use crate::bench::dataset::{Dataset, SplitMix64, mix64};
use crate::bench::fill::WriteSpec;
use crate::error::CliError;

/// The pattern of differences between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DivergenceShape {
    /// Half of the differing keys are updated, and a quarter are missing on each side. Their tokens are
    /// uniformly distributed.
    Random,
    /// Like `Random`, but within one token range. Tokens are hashes, so keys with a common prefix are not
    /// adjacent in the tree, and only a token range can produce clustered differences.
    Clustered,
    /// The differing keys exist only on the first node.
    Missing,
    /// The differing keys exist on all nodes, but one node has a newer value.
    Updated,
}

impl DivergenceShape {
    pub(super) const ALL: [Self; 4] = [Self::Random, Self::Clustered, Self::Missing, Self::Updated];

    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Random => "random",
            Self::Clustered => "cluster",
            Self::Missing => "missing",
            Self::Updated => "updated",
        }
    }
}

/// The set of keys that all nodes store.
#[derive(Debug, Clone)]
pub(super) struct KeySet {
    pub(super) dataset: Dataset,
    /// The dataset indices of the keys. The `choose_*` methods reorder them.
    indices: Vec<u64>,
    /// The index at which the search for unused keys continues.
    next_index: u64,
    /// The value version, which each call to `diverge` increments.
    version: u64,
}

/// Limits the search for a key in a token range to this multiple of the expected number of attempts.
const SEARCH_LIMIT_FACTOR: u64 = 64;

impl KeySet {
    /// Creates a set with the keys `0..count` at version 0.
    pub(super) fn new(dataset: Dataset, count: u64) -> Self {
        Self { dataset, indices: (0..count).collect(), next_index: count, version: 0 }
    }

    pub(super) fn count(&self) -> u64 {
        self.indices.len() as u64
    }

    /// Returns the writes that make `differing` keys differ between `nodes` nodes, and adds any new keys to
    /// the set. The same sequence of calls always returns the same writes.
    pub(super) fn diverge(
        &mut self,
        differing: u64,
        shape: DivergenceShape,
        nodes: usize,
    ) -> Result<Vec<WriteSpec>, CliError> {
        self.version += 1;
        let created = match shape {
            DivergenceShape::Random | DivergenceShape::Clustered => differing / 4 * 2,
            DivergenceShape::Missing => differing,
            DivergenceShape::Updated => 0,
        };
        let updated = usize::try_from(differing - created).unwrap_or(usize::MAX).min(self.indices.len());
        let mut rng = SplitMix64::new(mix64(self.dataset.seed).wrapping_add(self.version));
        let range = if shape == DivergenceShape::Clustered {
            Some(self.choose_adjacent(updated, &mut rng))
        } else {
            None
        };
        if range.is_none() {
            self.choose_random(updated, &mut rng);
        }
        let version = self.version;
        let mut writes: Vec<WriteSpec> = self
            .indices
            .iter()
            .take(updated)
            .map(|index| (*index, version))
            .enumerate()
            .map(|(number, (index, version))| WriteSpec {
                node: number % nodes.max(1),
                key_number: index,
                version,
            })
            .collect();
        for number in 0..created {
            let node =
                if shape == DivergenceShape::Missing { 0 } else { (number % nodes.max(1) as u64) as usize };
            let index = self.next_unused(range)?;
            writes.push(WriteSpec { node, key_number: index, version });
            self.indices.push(index);
        }
        // Shuffle the writes, so that no node receives all of its writes before the others.
        for position in (1..writes.len()).rev() {
            writes.swap(position, rng.next_below(position as u64 + 1) as usize);
        }
        Ok(writes)
    }

    /// Moves `count` uniformly chosen keys to the front of `indices`.
    fn choose_random(&mut self, count: usize, rng: &mut SplitMix64) {
        for position in 0..count {
            let other = position as u64 + rng.next_below((self.indices.len() - position) as u64);
            self.indices.swap(position, other as usize);
        }
    }

    /// Moves `count` keys with adjacent tokens to the front of `indices`, and returns their token range.
    fn choose_adjacent(&mut self, count: usize, rng: &mut SplitMix64) -> (u64, u64) {
        let dataset = self.dataset;
        self.indices.sort_by_cached_key(|index| token_of(&dataset, *index));
        let offset = rng.next_below((self.indices.len() - count) as u64 + 1) as usize;
        self.indices.rotate_left(offset);
        let token_at = |number: usize| self.indices.get(number).map(|index| token_of(&dataset, *index));
        // The range extends to the next key's token, or to the maximum token if it would wrap around.
        let first = token_at(0).unwrap_or(0);
        let last = token_at(count).filter(|last| *last > first).unwrap_or(u64::MAX);
        (first, last)
    }

    /// Returns the index of an unused key. If `range` is given, the key's token is in that range.
    fn next_unused(&mut self, range: Option<(u64, u64)>) -> Result<u64, CliError> {
        let Some((first, last)) = range else {
            self.next_index += 1;
            return Ok(self.next_index - 1);
        };
        let fraction = (last - first) as f64 / u64::MAX as f64;
        let attempts_max = (SEARCH_LIMIT_FACTOR as f64 / fraction.max(1e-15)) as u64;
        for index in
            self.next_index..self.next_index.saturating_add(attempts_max).min(self.dataset.keys_max())
        {
            if (first..=last).contains(&token_of(&self.dataset, index)) {
                self.next_index = index + 1;
                return Ok(index);
            }
        }
        Err(CliError::Failed("no unused key is in the token range: choose a larger --key-size".to_owned()))
    }
}

fn token_of(dataset: &Dataset, index: u64) -> u64 {
    model::Key::new(dataset.key(index)).map_or(0, |key| key.token().0)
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
        for shape in DivergenceShape::ALL {
            let writes = first.diverge(100, shape, 2).unwrap();
            assert_eq!(writes, second.diverge(100, shape, 2).unwrap());
            assert_ne!(writes, second.clone().diverge(100, shape, 2).unwrap(), "calls must differ");
            let written: BTreeSet<u64> = writes.iter().map(|write| write.key_number).collect();
            assert_eq!(written.len(), 100, "{shape:?}: a key was written twice");
        }
        assert_eq!(first.count(), 1_000 + 50 + 50 + 100);
    }

    #[test]
    fn each_shape_generates_expected_writes() {
        let count_created = |writes: &[WriteSpec], node| {
            writes.iter().filter(|write| write.key_number >= 1_000 && write.node == node).count()
        };
        let count_updated =
            |writes: &[WriteSpec]| writes.iter().filter(|write| write.key_number < 1_000).count();
        let writes_for = |shape| key_set(1_000).diverge(40, shape, 2).unwrap();
        let random = writes_for(DivergenceShape::Random);
        assert_eq!(
            (count_updated(&random), count_created(&random, 0), count_created(&random, 1)),
            (20, 10, 10)
        );
        let missing = writes_for(DivergenceShape::Missing);
        assert_eq!(
            (count_updated(&missing), count_created(&missing, 0), count_created(&missing, 1)),
            (0, 40, 0)
        );
        assert_eq!(count_updated(&writes_for(DivergenceShape::Updated)), 40);
        let cluster = writes_for(DivergenceShape::Clustered);
        assert_eq!(
            (count_updated(&cluster), count_created(&cluster, 0), count_created(&cluster, 1)),
            (20, 10, 10)
        );
        let dataset = build_plan(&parse_args(&[])).unwrap().dataset;
        let token = |write: &WriteSpec| model::Key::new(dataset.key(write.key_number)).unwrap().token().0;
        let tokens: Vec<u64> = cluster.iter().map(token).collect();
        let width = tokens.iter().max().unwrap() - tokens.iter().min().unwrap();
        assert!(width < u64::MAX / 20, "{width}: 20 of 1,000 keys should span under 5% of all tokens");
        for differing in [0, 1, 3, 4, 999, 1_000] {
            for shape in DivergenceShape::ALL {
                assert_eq!(
                    key_set(1_000).diverge(differing, shape, 3).unwrap().len() as u64,
                    differing,
                    "{shape:?}"
                );
            }
        }
    }
}
