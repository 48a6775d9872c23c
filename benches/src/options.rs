//! The command-line options that the comparisons share.

use std::ops::RangeInclusive;

/// Selects the parts of a benchmark by name.
#[derive(Clone, clap::Args)]
pub struct NameFilter {
    /// Run only the parts whose name contains TEXT
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// The same as --only. It may start with the benchmark's name and a slash, as in Criterion
    text: Option<String>,
    /// Cargo passes this flag to every benchmark.
    #[arg(long = "bench", hide = true)]
    _bench: bool,
}

impl NameFilter {
    /// Returns whether the part `name` of `benchmark` should run.
    pub fn matches(&self, benchmark: &str, name: &str) -> bool {
        self.text.as_ref().or(self.only.as_ref()).is_none_or(|text| {
            let text = text.strip_prefix(&format!("{benchmark}/")).unwrap_or(text);
            name.to_lowercase().contains(&text.to_lowercase())
        })
    }
}

/// Returns a parser for a number in `range`, which may contain underscores.
pub fn number_in<T: TryFrom<u64>>(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |text| {
        let number = text.trim().replace('_', "").parse().ok().filter(|number| range.contains(number));
        let number = number.and_then(|number| T::try_from(number).ok());
        number.ok_or_else(|| format!("expected a number from {} to {}", range.start(), range.end()))
    }
}
