//! What is to be run.

/// What `--help` prints.
pub const HELP: &str = "The same reconciliation, by Mangrove and by others.

  cargo bench -p mangrove-benches --bench peers -- [OPTIONS]

  --keys N          keys in common                       [1000000]
  --differ A,B,...  keys that differ, several runs       [0,1,100,1000,10000,100000]
  --only TEXT       methods whose name contains this; TEXT or peers/TEXT alone says the same
  --no-upkeep       leave out what a write and a key cost
  --json            one object a row instead of a table

  PEERS_KEYS, PEERS_DIFFER and PEERS_ONLY in the environment say the same. A quick look:
  PEERS_KEYS=50000 PEERS_DIFFER=0,1,1000 cargo bench -p mangrove-benches --bench peers";

/// What differs where nobody says how much.
const DEFAULT_DIFFERING: [usize; 6] = [0, 1, 100, 1_000, 10_000, 100_000];
/// The number of keys nobody means.
const KEYS_MAX: usize = 20_000_000;

/// What is to be run.
pub struct Options {
    /// Keys that both sides have in common before they differ.
    pub keys: usize,
    /// How many differ, one run each.
    pub differing_counts: Vec<usize>,
    /// Only methods whose name contains this.
    pub filter: Option<String>,
    /// Whether the cost of a write and the memory of a key are taken.
    pub measure_overhead: bool,
    /// JSON instead of a table.
    pub json: bool,
    /// Of this process nothing else is wanted than the memory of one method.
    pub memory_probe_method: Option<String>,
}

impl Options {
    /// From the arguments, over the environment, over the defaults; none when help was asked for.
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
                // What cargo itself adds.
                "--bench" => {}
                "--keys" => options.keys = parse_number("--keys", &next_value()?)?,
                "--differ" => options.differing_counts = parse_numbers("--differ", &next_value()?)?,
                "--only" => options.filter = Some(next_value()?),
                "--memory-of" => options.memory_probe_method = Some(next_value()?),
                "--no-upkeep" => options.measure_overhead = false,
                "--json" => options.json = true,
                "--help" | "-h" => return Ok(None),
                // A name to choose by, as criterion takes it.
                name if !name.starts_with('-') => {
                    options.filter = Some(name.strip_prefix("peers/").unwrap_or(name).to_owned());
                }
                other => return Err(format!("there is no {other}; see --help")),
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
            None => Err("--differ names no number".into()),
            Some(largest) if *largest > self.keys => {
                Err(format!("{largest} keys cannot differ where there are {}", self.keys))
            }
            Some(_) => Ok(self),
        }
    }

    /// Whether a method of this name is to be run.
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
