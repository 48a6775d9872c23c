//! Parses the command-line options and environment variables.

pub const HELP: &str = "Compares Mangrove's set reconciliation with other methods.

  cargo bench -p mangrove-benches --bench peers -- [OPTIONS]

  --keys N          number of keys that both sides share        [1000000]
  --differ A,B,...  numbers of differing keys, one run for each [0,1,100,1000,10000,100000]
  --only TEXT       run only the methods whose name contains TEXT; a positional TEXT or peers/TEXT is equivalent
  --no-upkeep       do not measure the CPU time per write and the memory per key
  --json            print one JSON object per row instead of a table

  The environment variables PEERS_KEYS, PEERS_DIFFER and PEERS_ONLY set the same options. For a quick run:
  PEERS_KEYS=50000 PEERS_DIFFER=0,1,1000 cargo bench -p mangrove-benches --bench peers";

const DEFAULT_DIFFERING: [usize; 6] = [0, 1, 100, 1_000, 10_000, 100_000];
/// A sanity limit for `--keys`.
const KEYS_MAX: usize = 20_000_000;

pub struct Options {
    /// The number of keys that both sides share before they diverge.
    pub keys: usize,
    /// The number of differing keys in each run.
    pub differing_counts: Vec<usize>,
    /// A substring that selects methods by name.
    pub filter: Option<String>,
    /// Whether to measure the CPU time per write and the memory per key.
    pub measure_overhead: bool,
    pub json: bool,
    /// If set, the process only measures and prints the memory usage of this method.
    pub memory_probe_method: Option<String>,
}

impl Options {
    /// Parses the options. Arguments override environment variables. Returns `None` if help was requested.
    pub fn parse() -> Result<Option<Options>, String> {
        let mut options = Options {
            keys: 1_000_000,
            differing_counts: Vec::new(),
            filter: std::env::var("PEERS_ONLY").ok(),
            measure_overhead: true,
            json: false,
            memory_probe_method: None,
        };
        if let Ok(keys) = std::env::var("PEERS_KEYS") {
            options.keys = parse_number("PEERS_KEYS", &keys)?;
        }
        if let Ok(differing_counts) = std::env::var("PEERS_DIFFER") {
            options.differing_counts = parse_numbers("PEERS_DIFFER", &differing_counts)?;
        }
        let mut arguments = std::env::args().skip(1);
        while let Some(argument) = arguments.next() {
            let mut next_value =
                || arguments.next().ok_or_else(|| format!("{argument} needs a value; see --help"));
            match argument.as_str() {
                // Cargo adds this flag.
                "--bench" => {}
                "--keys" => options.keys = parse_number("--keys", &next_value()?)?,
                "--differ" => options.differing_counts = parse_numbers("--differ", &next_value()?)?,
                "--only" => options.filter = Some(next_value()?),
                "--memory-of" => options.memory_probe_method = Some(next_value()?),
                "--no-upkeep" => options.measure_overhead = false,
                "--json" => options.json = true,
                "--help" | "-h" => return Ok(None),
                // Accept a positional filter, as Criterion does.
                name if !name.starts_with('-') => {
                    options.filter = Some(name.strip_prefix("peers/").unwrap_or(name).to_owned());
                }
                other => return Err(format!("unknown option {other}; see --help")),
            }
        }
        options.validate().map(Some)
    }

    fn validate(mut self) -> Result<Options, String> {
        if !(1..=KEYS_MAX).contains(&self.keys) {
            return Err(format!("--keys takes 1 to {KEYS_MAX}, not {}", self.keys));
        }
        if self.differing_counts.is_empty() {
            self.differing_counts
                .extend(DEFAULT_DIFFERING.iter().filter(|differing| **differing <= self.keys));
        }
        match self.differing_counts.iter().max() {
            None => Err("--differ needs at least one number".into()),
            Some(largest) if *largest > self.keys => {
                Err(format!("--differ {largest} exceeds the number of keys, {}", self.keys))
            }
            Some(_) => Ok(self),
        }
    }

    pub fn is_selected(&self, name: &str) -> bool {
        self.filter.as_ref().is_none_or(|filter| name.to_lowercase().contains(&filter.to_lowercase()))
    }
}

fn parse_number(source: &str, text: &str) -> Result<usize, String> {
    text.trim().replace('_', "").parse().map_err(|_| format!("{source} takes a number, not \"{text}\""))
}

fn parse_numbers(source: &str, text: &str) -> Result<Vec<usize>, String> {
    text.split(',').map(|part| parse_number(source, part)).collect()
}
