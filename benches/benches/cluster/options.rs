//! Parses the benchmark's command line.

use std::time::Duration;

use crate::rows::Rows;

pub const HELP: &str = "Compares three-node clusters of Mangrove (with each storage engine), etcd and NATS.

  cargo bench -p mangrove-benches --bench cluster -- [OPTIONS]

  --rows N       rows to transfer in the catch-up and refill tests   [100000]
  --seconds N    duration of each write rate measurement             [4]
  --idle N       duration of the idle measurement, in seconds        [30]
  --clients N    number of connections                               [32]
  --json FILE    take the values from the array in FILE, instead of 64 random bytes
  --mbit N       limit all traffic to N Mbit/s during the catch-up and the refill
  --recovery     measure only the catch-up, the disk usage and the refill
  --quick        run a smoke test of a few seconds; its results are not meaningful
  --only TEXT    run only systems whose name contains TEXT (Mangrove, etcd, NATS); a bare TEXT also works";

pub struct Options {
    /// The number of rows written while a node is down.
    pub rows: u64,
    /// The duration of each write rate measurement.
    pub duration: Duration,
    /// The quiet period before idle cost is measured. Mangrove's anti-entropy backs off on an idle cluster,
    /// and reaches its maximum interval of 8 s after 15 s.
    pub settle_delay: Duration,
    /// The duration of the idle measurement.
    pub idle_duration: Duration,
    /// The number of connections, each with one request in flight.
    pub clients: usize,
    /// The number of writes whose replication latency is measured.
    pub visibility_samples: u64,
    pub row_source: Rows,
    /// The bandwidth during the catch-up and the refill, in Mbit/s.
    pub link_megabits: Option<u64>,
    pub recovery_only: bool,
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
            row_source: Rows::Random,
            link_megabits: None,
            recovery_only: false,
            filter: None,
        };
        let mut args = args.iter();
        while let Some(flag) = args.next() {
            let mut next_value =
                || args.next().copied().ok_or_else(|| format!("{flag} needs a value; see --help"));
            let parse_number = |text: &str, max: u64| {
                let number = text.parse().ok().filter(|number| (1..=max).contains(number));
                number.ok_or_else(|| format!("{flag} must be 1 to {max}, not \"{text}\""))
            };
            match *flag {
                "--rows" => options.rows = parse_number(next_value()?, 10_000_000)?,
                "--seconds" => options.duration = Duration::from_secs(parse_number(next_value()?, 600)?),
                "--idle" => options.idle_duration = Duration::from_secs(parse_number(next_value()?, 3_600)?),
                "--clients" => options.clients = parse_number(next_value()?, 512)? as usize,
                "--json" => options.row_source = Rows::from_json_file(next_value()?)?,
                "--mbit" => options.link_megabits = Some(parse_number(next_value()?, 10_000)?),
                "--recovery" => options.recovery_only = true,
                "--quick" => {
                    options.rows = 2_000;
                    options.visibility_samples = 20;
                    (options.duration, options.idle_duration) =
                        (Duration::from_millis(500), Duration::from_secs(1));
                    options.settle_delay = Duration::ZERO;
                }
                "--only" => options.filter = Some(next_value()?.to_owned()),
                // A positional argument is a name filter, as in Criterion.
                name if !name.starts_with('-') => {
                    options.filter = Some(name.strip_prefix("cluster/").unwrap_or(name).to_owned());
                }
                other => return Err(format!("unknown option {other}; see --help")),
            }
        }
        Ok(options)
    }

    pub fn is_selected(&self, name: &str) -> bool {
        self.filter.as_ref().is_none_or(|filter| name.to_lowercase().contains(&filter.to_lowercase()))
    }
}
