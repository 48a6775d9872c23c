//! What is asked for on the command line.

use std::time::Duration;

pub const HELP: &str =
    "Three nodes of Mangrove, with each of its engines, beside three of etcd and three of NATS.

  cargo bench -p mangrove-benches --bench cluster -- [OPTIONS]

  --rows N       that a node misses, and that one is refilled with   [100000]
  --seconds N    of each measurement of a rate                       [4]
  --idle N       seconds in which nothing is asked                   [30]
  --clients N    connections                                         [32]
  --quick        a run of seconds, to see that it works: its figures say little
  --only TEXT    systems whose name contains this: Mangrove, etcd, NATS; TEXT alone says the same";

/// What is to be run.
pub struct Options {
    /// How many rows a node misses.
    pub rows: u64,
    /// How long writes are counted.
    pub duration: Duration,
    /// How long a cluster is left alone before it is looked at: Mangrove's nodes compare themselves less and less often, until
    /// after fifteen seconds it is every eighth.
    pub settle_delay: Duration,
    /// How long it is looked at then.
    pub idle_duration: Duration,
    /// Connections, each with one request under way.
    pub clients: usize,
    /// Writes that are followed to every node.
    pub visibility_samples: u64,
    filter: Option<String>,
}

impl Options {
    pub fn parse(args: &[&str]) -> Result<Options, String> {
        let mut options = Options {
            rows: 100_000,
            duration: Duration::from_secs(4),
            settle_delay: Duration::from_secs(15),
            idle_duration: Duration::from_secs(30),
            clients: 32,
            visibility_samples: 500,
            filter: None,
        };
        let mut args = args.iter();
        while let Some(flag) = args.next() {
            let mut next_value =
                || args.next().copied().ok_or_else(|| format!("{flag} needs a value; see --help"));
            let parse_number = |text: &str, max: u64| {
                let number = text.parse().ok().filter(|number| (1..=max).contains(number));
                number.ok_or_else(|| format!("{flag} takes 1 to {max}, not \"{text}\""))
            };
            match *flag {
                "--rows" => options.rows = parse_number(next_value()?, 10_000_000)?,
                "--seconds" => options.duration = Duration::from_secs(parse_number(next_value()?, 600)?),
                "--idle" => options.idle_duration = Duration::from_secs(parse_number(next_value()?, 3_600)?),
                "--clients" => options.clients = parse_number(next_value()?, 512)? as usize,
                "--quick" => {
                    options.rows = 2_000;
                    options.visibility_samples = 20;
                    (options.duration, options.idle_duration) =
                        (Duration::from_millis(500), Duration::from_secs(1));
                    options.settle_delay = Duration::ZERO;
                }
                "--only" => options.filter = Some(next_value()?.to_owned()),
                // A name to choose by, as criterion takes it.
                name if !name.starts_with('-') => {
                    options.filter = Some(name.strip_prefix("cluster/").unwrap_or(name).to_owned());
                }
                other => return Err(format!("there is no {other}; see --help")),
            }
        }
        Ok(options)
    }

    pub fn is_selected(&self, name: &str) -> bool {
        self.filter.as_ref().is_none_or(|filter| name.to_lowercase().contains(&filter.to_lowercase()))
    }
}
