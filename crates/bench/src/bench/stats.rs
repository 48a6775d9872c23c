//! Percentiles of a few measured values, for `mangrove bench` and for the benchmarks in `benches/`.

/// Measured values in ascending order.
#[derive(Debug)]
pub struct Samples(Vec<f64>);

impl FromIterator<f64> for Samples {
    fn from_iter<I: IntoIterator<Item = f64>>(values: I) -> Self {
        let mut values = Vec::from_iter(values);
        values.sort_by(f64::total_cmp);
        Self(values)
    }
}

impl Samples {
    /// Returns the smallest value that is at least as large as `percent` of the values (the nearest-rank
    /// method), or NaN if there are no values.
    pub fn percentile(&self, percent: usize) -> f64 {
        let rank = (self.0.len() * percent).div_ceil(100);
        self.0.get(rank.saturating_sub(1)).copied().unwrap_or(f64::NAN)
    }

    /// Returns the smallest value that ranks above `percent` of the values, or NaN if there is none.
    pub fn upper_percentile(&self, percent: usize) -> f64 {
        self.0.get(self.0.len() * percent / 100).copied().unwrap_or(f64::NAN)
    }

    /// Returns the median. For an even count, it is the lower of the two middle values.
    pub(super) fn median(&self) -> f64 {
        self.percentile(50)
    }

    /// Returns the median. For an even count, it is the mean of the two middle values.
    pub fn interpolated_median(&self) -> f64 {
        self.median().midpoint(self.upper_percentile(50))
    }

    /// Describes the spread of values that were measured once per round.
    pub(super) fn describe_rounds(&self, decimals: usize) -> String {
        let (min, max) = (self.percentile(0), self.percentile(100));
        match self.0.len() {
            1 => "one round".to_owned(),
            count => format!("median of {count} rounds, from {min:.decimals$} to {max:.decimals$}"),
        }
    }
}

/// Rounds to two decimal places. Further digits would be noise.
pub(super) fn round_to_hundredths(number: f64) -> f64 {
    (number * 100.0).round() / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let samples: Samples = (1..=200).rev().map(f64::from).collect();
        assert_eq!([0, 50, 99, 100].map(|percent| samples.percentile(percent)), [1.0, 100.0, 198.0, 200.0]);
        assert_eq!([50, 99].map(|percent| samples.upper_percentile(percent)), [101.0, 199.0]);
        assert_eq!(samples.interpolated_median(), 100.5);
        let samples = Samples::from_iter([3.0, 1.0, 2.0]);
        assert_eq!((samples.median(), samples.percentile(99)), (2.0, 3.0));
        assert_eq!(samples.describe_rounds(1), "median of 3 rounds, from 1.0 to 3.0");
    }
}
