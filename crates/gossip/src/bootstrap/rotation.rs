//! Takes a long list of seeds in turns.

use model::NodeId;

/// A list of up to this many seeds is contacted whole in every round.
const WHOLE_LIST_SEEDS_MAX: usize = 8;
/// The number of seeds per round from a longer list, while seeds respond.
const SEEDS_PER_ROUND_MIN: usize = 3;

/// Chooses the seeds of each round. If every node listed and contacted all others, a round would open a
/// quadratic number of connections. Every round includes the first seed, which is usually the node that creates
/// the cluster, and is then the only one that can admit others for a while.
#[derive(Clone, Debug)]
pub struct SeedRotation {
    /// The position of the next seed among those after the first, modulo their number.
    cursor: u64,
    seeds_per_round: usize,
}

impl SeedRotation {
    /// Creates a rotation. Node IDs are random, so nodes with the same list start at different seeds.
    pub fn new(local_id: NodeId) -> Self {
        Self { cursor: local_id.0, seeds_per_round: SEEDS_PER_ROUND_MIN }
    }

    /// Returns whether the next round covers only part of the seeds.
    pub fn omits_seeds(&self, seed_count: usize) -> bool {
        seed_count > WHOLE_LIST_SEEDS_MAX.max(self.seeds_per_round)
    }

    /// Returns the indexes of the seeds to contact next.
    pub fn next_round(&mut self, seed_count: usize) -> Vec<usize> {
        if !self.omits_seeds(seed_count) {
            return (0..seed_count).collect();
        }
        let rotating_count = seed_count - 1;
        let start = (self.cursor % rotating_count as u64) as usize;
        let end = start + self.seeds_per_round - 1;
        self.cursor = end as u64;
        std::iter::once(0).chain((start..end).map(|position| 1 + position % rotating_count)).collect()
    }

    /// Records whether a seed responded. If none did, the next round has twice as many seeds, so that a node
    /// quickly finds the live seeds among many dead ones.
    pub fn finish_round(&mut self, has_response: bool) {
        self.seeds_per_round =
            if has_response { SEEDS_PER_ROUND_MIN } else { self.seeds_per_round.saturating_mul(2) };
    }
}
