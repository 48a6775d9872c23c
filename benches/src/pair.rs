//! Defines pairs of replicas that differ in a known number of keys.

use merkle::MethodPreference;

use crate::SearchCost;

/// The way in which a key differs between two replicas. Of every four differing keys, two are updated and one
/// is missing on each side. The performance targets assume this mix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyDifference {
    /// The second side has a newer entry.
    Updated,
    /// The first side lacks the key.
    MissingInFirst,
    /// The second side lacks the key.
    MissingInSecond,
}

impl KeyDifference {
    /// Returns the kind of difference for the key with this number.
    pub fn for_key(number: u64) -> KeyDifference {
        match number % 4 {
            0 => KeyDifference::MissingInFirst,
            1 => KeyDifference::MissingInSecond,
            _ => KeyDifference::Updated,
        }
    }

    /// Returns the number of sides that have the key and therefore report it in a search.
    pub fn holder_count(self) -> usize {
        match self {
            KeyDifference::Updated => 2,
            KeyDifference::MissingInFirst | KeyDifference::MissingInSecond => 1,
        }
    }
}

/// Two replicas of keys numbered from 0. The lowest-numbered keys differ, and their tokens are spread over
/// the whole token range.
pub trait ReplicaPair {
    /// Creates two equal replicas with the given number of 16-byte keys.
    fn new(keys: u64) -> Self;

    /// Makes all keys numbered below `differing` differ. Existing differences remain.
    fn diverge_to(&mut self, differing: u64);

    /// Runs both sides of a diff search on this thread. `preference` is the responder's preferred method.
    fn search(&self, preference: MethodPreference) -> SearchCost;
}
