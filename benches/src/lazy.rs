//! Builds a pair of replicas on first use, so that benchmarks that are filtered out need no setup.

use merkle::MethodPreference;

use crate::{KeyDifference, ReplicaPair, SearchCost};

/// A replica pair that is built on first use and diverges further with each benchmark.
pub struct LazyPair<P: ReplicaPair> {
    keys: u64,
    pair: Option<P>,
    reported: Vec<(u64, MethodPreference)>,
}

impl<P: ReplicaPair> LazyPair<P> {
    /// Creates a lazy pair of replicas with `keys` keys each.
    pub fn new(keys: u64) -> LazyPair<P> {
        LazyPair { keys, pair: None, reported: Vec::new() }
    }

    /// Returns the pair with exactly `differing` differing keys. `differing` must not decrease between calls.
    /// Prints the cost of a search once for each combination of `differing` and `preference`.
    ///
    /// # Panics
    /// Panics if the search reports an unexpected number of entries.
    pub fn diverged_by(&mut self, name: &str, differing: u64, preference: MethodPreference) -> &P {
        let keys = self.keys;
        let pair = self.pair.get_or_insert_with(|| P::new(keys));
        pair.diverge_to(differing);
        if !self.reported.contains(&(differing, preference)) {
            self.reported.push((differing, preference));
            verify_and_report(name, differing, preference, pair.search(preference));
        }
        pair
    }
}

fn verify_and_report(name: &str, differing: u64, preference: MethodPreference, cost: SearchCost) {
    let reported_min =
        (0..differing).map(|number| KeyDifference::for_key(number).holder_count()).sum::<usize>();
    // The sketch identifies small groups of keys, so it also reports a few identical keys.
    let reported_max =
        if preference == MethodPreference::Tree { reported_min } else { reported_min + reported_min / 4 + 2 };
    assert!(
        (reported_min..=reported_max).contains(&cost.reported_entries),
        "the search reported an unexpected number of entries: {cost:?}"
    );
    let SearchCost { bytes, messages, turns, .. } = cost;
    let per_key = bytes as f64 / differing.max(1) as f64;
    eprintln!(
        "{name}: {differing} keys differ: {bytes} bytes ({per_key:.1} per key), {messages} messages in {turns} turns, \
         excluding the initial tree summaries"
    );
}
