//! A pair of replicas that is made when first needed.

use merkle::MethodPreference;

use crate::{KeyDifference, ReplicaPair, SearchCost};

/// A pair that is made when first needed, and diverges further from one bench to the next.
pub struct LazyPair<P: ReplicaPair> {
    keys: u64,
    pair: Option<P>,
    reported: Vec<(u64, MethodPreference)>,
}

impl<P: ReplicaPair> LazyPair<P> {
    /// A pair of replicas of so many keys.
    pub fn new(keys: u64) -> LazyPair<P> {
        LazyPair { keys, pair: None, reported: Vec::new() }
    }

    /// The pair with exactly `differing` keys apart, provided that it is asked for rising numbers only. What a search
    /// costs is told once for each number and way.
    ///
    /// # Panics
    /// When the search does not find what differs.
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
    // Units hold a few more keys than those that differ.
    let reported_max =
        if preference == MethodPreference::Tree { reported_min } else { reported_min + reported_min / 4 + 2 };
    assert!(
        (reported_min..=reported_max).contains(&cost.reported_entries),
        "not what differs was found: {cost:?}"
    );
    let SearchCost { bytes, messages, turns, .. } = cost;
    let per_key = bytes as f64 / differing.max(1) as f64;
    eprintln!(
        "{name}: {differing} differ: {bytes} bytes ({per_key:.1} a key), {messages} messages in {turns} turns, \
         without the openings"
    );
}
