//! Estimates the size of the difference between two sketches (rateless IBLTs), before that difference can be
//! decoded.
//!
//! A sketch is an array of *cells* that contain *units*, which are small ranges of key hashes. A cell of the
//! difference is *empty*, *pure* (it contains one unit) or *mixed* (it contains several). The estimate is
//! based on the proportions of these three kinds. The *load* of a cell is the expected number of units in it.

use super::sequence::inclusion_probability;

/// The histogram groups adjacent cells into blocks. A block that starts at cell `i` has
/// `i / BLOCK_LEN_DIVISOR` cells. The load falls as the cell index grows. With this block length, all cells
/// of a block have about the same load.
const BLOCK_LEN_DIVISOR: u64 = 8;
/// The number of bisection steps for the estimate, which gives a precision of 0.1%.
const BISECTION_STEPS: u32 = 14;
/// Above this load, a cell is practically certain to be mixed.
const LOAD_SATURATED: f64 = 24.0;
/// Below this load, the probability of a mixed cell is so small that rounding errors would dominate it.
const LOAD_NEGLIGIBLE: f64 = 1e-4;
/// A lower bound on the Fisher information. The relative error is `1 / sqrt(information)`, so this bound
/// keeps the error finite.
const FISHER_INFORMATION_MIN: f64 = 0.3;
/// The relative step size for the numerical derivative.
const DERIVATIVE_STEP: f64 = 0.02;

/// An estimate of the number of differing units.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnitCountEstimate {
    pub(crate) unit_count: f64,
    /// The relative standard deviation of the estimate.
    pub(crate) relative_error: f64,
}

/// An initial estimate of the number of differing units, which `DiffEstimator` provides before any cells
/// arrive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PriorEstimate {
    pub(crate) unit_count: f64,
    /// How many of the `DiffEstimator`'s counters the estimate is based on. More counters give the estimate
    /// more weight.
    pub(crate) counter_count: f64,
}

/// Counts of the empty and pure cells before decoding starts, grouped into blocks of adjacent cells.
#[derive(Clone, Debug, Default)]
pub(super) struct OccupancyHistogram {
    blocks: Vec<OccupancyBlock>,
    cell_count: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct OccupancyBlock {
    start: u64,
    len: u64,
    empty: u64,
    pure: u64,
}

impl OccupancyHistogram {
    /// Records whether the next cell is empty or looks pure.
    pub(super) fn record(&mut self, is_empty: bool, is_pure: bool) {
        let is_full = |block: &OccupancyBlock| block.len >= (block.start / BLOCK_LEN_DIVISOR).max(1);
        if self.blocks.last().is_none_or(is_full) {
            self.blocks.push(OccupancyBlock { start: self.cell_count, ..OccupancyBlock::default() });
        }
        if let Some(block) = self.blocks.last_mut() {
            block.len += 1;
            block.empty += u64::from(is_empty);
            block.pure += u64::from(is_pure);
        }
        self.cell_count += 1;
    }

    /// Returns the maximum likelihood estimate of the number of differing units, given the cells and the
    /// prior. The result is at least 1, and at most 64 times the number of cells.
    ///
    /// The number of units in a cell is modeled as a Poisson variable whose mean is the cell's load.
    /// Bisection finds the zero of the log-likelihood's derivative. The second derivative at that point gives
    /// the error.
    pub(super) fn estimate_with_prior(&self, prior: Option<PriorEstimate>) -> UnitCountEstimate {
        let blocks: Vec<_> = self.blocks.iter().copied().map(OccupancyBlock::to_observation).collect();
        let prior = prior.unwrap_or(PriorEstimate { unit_count: 1.0, counter_count: 0.0 });
        let log_likelihood_slope = |unit_count: f64| {
            let observed_slope: f64 = blocks.iter().map(|block| block.log_likelihood_slope(unit_count)).sum();
            observed_slope + prior.counter_count / 2.0 * (prior.unit_count / unit_count - 1.0)
        };
        let (mut low, mut high) = (0.0_f64, (64.0 * self.cell_count as f64).max(1.0).ln());
        for _ in 0..BISECTION_STEPS {
            let middle = (low + high) / 2.0;
            if log_likelihood_slope(middle.exp()) > 0.0 {
                low = middle;
            } else {
                high = middle;
            }
        }
        let unit_count = ((low + high) / 2.0).exp();
        let fisher_information = (log_likelihood_slope(unit_count * (1.0 - DERIVATIVE_STEP))
            - log_likelihood_slope(unit_count * (1.0 + DERIVATIVE_STEP)))
            / (2.0 * DERIVATIVE_STEP);
        UnitCountEstimate {
            unit_count,
            relative_error: 1.0 / fisher_information.max(FISHER_INFORMATION_MIN).sqrt(),
        }
    }
}

impl OccupancyBlock {
    fn to_observation(self) -> BlockObservation {
        let mixed = self.len - (self.empty + self.pure).min(self.len);
        BlockObservation {
            inclusion_probability: inclusion_probability(self.start + self.len / 2),
            empty_or_pure: (self.empty + self.pure) as f64,
            pure: self.pure as f64,
            mixed: mixed as f64,
        }
    }
}

/// The number of cells of each kind in one block, and the probability that a unit is in a given cell of that
/// block.
struct BlockObservation {
    inclusion_probability: f64,
    empty_or_pure: f64,
    pure: f64,
    mixed: f64,
}

impl BlockObservation {
    /// Returns the derivative of the log-likelihood with respect to the logarithm of the number of units.
    fn log_likelihood_slope(&self, unit_count: f64) -> f64 {
        let load = self.inclusion_probability * unit_count;
        let empty_or_pure_term = self.pure - load * self.empty_or_pure;
        if load > LOAD_SATURATED || self.mixed == 0.0 {
            return empty_or_pure_term;
        }
        let empty_probability = (-load).exp();
        // For a tiny load, rounding errors would dominate the quotient below. Use 2, which the quotient
        // approaches as the load goes to zero.
        let mixed_term = if load < LOAD_NEGLIGIBLE {
            2.0
        } else {
            load * load * empty_probability / (1.0 - empty_probability * (1.0 + load))
        };
        empty_or_pure_term + self.mixed * mixed_term
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a histogram from the occupancy of each cell: 0 for empty, 1 for pure and 2 for mixed.
    fn build_histogram(cell_occupancies: impl IntoIterator<Item = u8>) -> OccupancyHistogram {
        let mut histogram = OccupancyHistogram::default();
        cell_occupancies.into_iter().for_each(|occupancy| histogram.record(occupancy == 0, occupancy == 1));
        histogram
    }

    #[test]
    fn estimate_is_bounded_for_any_cells() {
        let prior = |unit_count| Some(PriorEstimate { unit_count, counter_count: 16.0 });
        for cell_count in [0, 1, 4, 300, 100_000] {
            for occupancy in 0..3 {
                let histogram = build_histogram(std::iter::repeat_n(occupancy, cell_count));
                for prior in [None, prior(1.0), prior(1e6), prior(1e19)] {
                    let UnitCountEstimate { unit_count, relative_error } =
                        histogram.estimate_with_prior(prior);
                    assert!(
                        (1.0..=64.1 * cell_count.max(1) as f64).contains(&unit_count),
                        "{cell_count} cells with occupancy {occupancy}: estimated {unit_count} units"
                    );
                    assert!(
                        relative_error > 0.0 && relative_error < 2.0,
                        "{cell_count} cells with occupancy {occupancy}: relative error {relative_error}"
                    );
                }
            }
        }
        assert!(build_histogram([0; 50]).estimate_with_prior(None).unit_count < 1.1);
        assert!(build_histogram([2; 50]).estimate_with_prior(None).unit_count > 300.0);
    }

    #[test]
    fn prior_matters_less_with_more_cells() {
        // Simulate the occupancy that 100 units would produce.
        let simulated_histogram = |cell_count: u64| {
            build_histogram((0..cell_count).map(|index| {
                let load = inclusion_probability(index) * 100.0;
                let sample = ((index * 619 + 500) % 1_000) as f64 / 1_000.0;
                u8::from(sample > (-load).exp()) + u8::from(sample > (-load).exp() * (1.0 + load))
            }))
        };
        let [from_few_cells, from_many_cells] = [90, 400].map(|cell_count| {
            let estimate = simulated_histogram(cell_count)
                .estimate_with_prior(Some(PriorEstimate { unit_count: 200.0, counter_count: 16.0 }));
            assert!(
                (estimate.unit_count / 100.0).ln().abs() < 2.0 * estimate.relative_error,
                "{estimate:?} from {cell_count} cells"
            );
            estimate
        });
        assert!(
            from_many_cells.unit_count < from_few_cells.unit_count
                && from_many_cells.relative_error < from_few_cells.relative_error,
            "{from_few_cells:?}, {from_many_cells:?}"
        );
    }
}
