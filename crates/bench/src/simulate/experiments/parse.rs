//! Parses the `mangrove simulate` flags `--nodes`, `--loss`, `--partition` and `--simulated`.

use std::time::Duration;

use sim::experiments::Partition;

/// The smaller cluster sizes that `NodeCounts::UpTo` runs before the requested size.
const INTERMEDIATE_SIZES: [usize; 9] = [10, 30, 100, 300, 1_000, 3_000, 10_000, 30_000, 50_000];
/// The highest accepted packet loss. A network that loses more packets is unusable.
const LOSS_PERCENT_MAX: f64 = 50.0;
/// The upper bound for `--simulated` and for the duration of a partition.
const DURATION_MAX: Duration = Duration::from_secs(3_600);

/// The value of `--nodes` or `--followers`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::simulate) enum NodeCounts {
    /// Increasing cluster sizes, up to and including the given size.
    UpTo(usize),
    /// Exactly these sizes.
    List(Vec<usize>),
}

impl NodeCounts {
    /// Returns the cluster sizes to simulate.
    pub(in crate::simulate) fn sizes(&self) -> Vec<usize> {
        match self {
            Self::UpTo(limit) => {
                let smaller_sizes = INTERMEDIATE_SIZES.iter().copied().filter(|size| size < limit);
                smaller_sizes.chain([*limit]).collect()
            }
            Self::List(list) => list.clone(),
        }
    }
}

pub(in crate::simulate) fn parse_node_counts(text: &str) -> Result<NodeCounts, String> {
    let parse_count = |text: &str| match text.trim().parse::<usize>() {
        Ok(0) => Err("a cluster needs at least one node".to_owned()),
        Ok(number) => Ok(number),
        Err(_) => Err(format!("{text:?} is not a node count or a list such as 10,100")),
    };
    if !text.contains(',') {
        return parse_count(text).map(NodeCounts::UpTo);
    }
    // A trailing comma marks a list with a single element.
    let list = text.strip_suffix(',').unwrap_or(text);
    list.split(',').map(parse_count).collect::<Result<_, _>>().map(NodeCounts::List)
}

/// Parses a percentage such as `30%` or `30`.
fn parse_percent(text: &str) -> Result<f64, String> {
    let number = text.strip_suffix('%').unwrap_or(text).trim();
    let percent: f64 = number.parse().map_err(|_| format!("{text:?} is not a percentage such as 1%"))?;
    if (0.0..=100.0).contains(&percent) {
        Ok(percent)
    } else {
        Err(format!("{text} is not between 0% and 100%"))
    }
}

/// Parses a percentage and returns it in permille, so `1%` yields 10.
pub(super) fn parse_loss_permille(text: &str) -> Result<u32, String> {
    let percent = parse_percent(text)?;
    if percent > LOSS_PERCENT_MAX {
        return Err(format!("the loss must be at most {LOSS_PERCENT_MAX}% to give meaningful results"));
    }
    let permille = percent * 10.0;
    if (permille - permille.round()).abs() > 1e-9 {
        return Err(format!("{text} is too precise: use a multiple of 0.1%"));
    }
    Ok(permille.round() as u32)
}

pub(super) fn parse_partition(text: &str) -> Result<Partition, String> {
    let invalid =
        || format!("{text:?} is not a partition such as 30%:10s (percentage of nodes, then duration)");
    let (percent_text, duration_text) = text.split_once(':').ok_or_else(invalid)?;
    let percent = parse_percent(percent_text)?;
    if !(1.0..=99.0).contains(&percent) || percent.fract() != 0.0 {
        return Err(format!("{percent}% is not a whole number between 1% and 99%"));
    }
    let duration = self::parse_duration(duration_text)?;
    Ok(Partition { first_side_percent: percent as u32, duration })
}

pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text).map_err(|error| format!("{text:?}: {error}"))?;
    if duration > DURATION_MAX {
        return Err(format!("{text} is too long: the maximum is one hour"));
    }
    Ok(duration)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_single_node_count_and_keeps_lists() {
        assert_eq!(parse_node_counts("1000").unwrap().sizes(), [10, 30, 100, 300, 1_000]);
        assert_eq!(parse_node_counts("42").unwrap().sizes(), [10, 30, 42]);
        assert_eq!(parse_node_counts("4").unwrap().sizes(), [4]);
        assert_eq!(parse_node_counts("5,2").unwrap().sizes(), [5, 2]);
        assert_eq!(parse_node_counts("1000,").unwrap().sizes(), [1_000]);
        for invalid in ["0", "", ",", "5,,", "5,0", "-1", "many", "1.5"] {
            assert!(parse_node_counts(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn parses_loss_up_to_fifty_percent() {
        assert_eq!(
            (parse_loss_permille("1%"), parse_loss_permille("0.5"), parse_loss_permille("0%")),
            (Ok(10), Ok(5), Ok(0))
        );
        for invalid in ["101%", "-1%", "60%", "0.01%", "NaN", "x", ""] {
            assert!(parse_loss_permille(invalid).is_err(), "{invalid}");
        }
        assert!(parse_loss_permille("150%").unwrap_err().contains("between 0% and 100%"));
    }

    #[test]
    fn parses_partition_percent_and_duration() {
        assert_eq!(
            parse_partition("30%:10s"),
            Ok(Partition { first_side_percent: 30, duration: Duration::from_secs(10) })
        );
        for invalid in ["30%", "0%:1s", "100%:1s", "200%:1s", "30%:", "30%:2h", "1.5%:1s", ":"] {
            assert!(parse_partition(invalid).is_err(), "{invalid}");
        }
    }
}
