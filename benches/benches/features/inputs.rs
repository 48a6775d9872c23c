//! Generates keys, values and files. They are the same in every run with the same options.

use std::path::Path;
use std::{fmt, fs, io};

use clap::ValueEnum;
use mangrove_benches::number_in;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::rows::Rows;

/// A key and its value.
pub type Row = (String, Vec<u8>);

/// The text that long keys have in common.
const LONG_STEM: &str = "organisations/northern-freight-and-logistics/regions/europe-central/environments/production/\
                         clusters/primary/services/shipment-tracking/components/scheduler/settings/";

#[derive(Clone, Copy, Debug, ValueEnum)]
enum KeyShape {
    /// About 12 bytes, in 50 folders
    Short,
    /// About 190 bytes, of which only the last few differ
    Long,
    /// 12 to 100 random letters and digits
    Random,
}

#[derive(Clone, Copy, clap::Args)]
pub struct Inputs {
    /// The shape of keys, members of collections and paths of files
    #[arg(long = "keys", value_name = "SHAPE", default_value = "short")]
    shape: KeyShape,
    /// Length of each value, in the cases that do not choose it
    #[arg(long = "value-size", value_name = "BYTES", default_value_t = 64)]
    #[arg(value_parser = number_in::<usize>(1..=100_000))]
    pub value_bytes: usize,
    /// Multiply the sizes of the cases, and their other amounts of data, by this factor
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0, value_parser = parse_scale)]
    pub scale: f64,
}

fn parse_scale(text: &str) -> Result<f64, &'static str> {
    let scale = text.parse().ok().filter(|scale| (0.01..=10.0).contains(scale));
    scale.ok_or("expected a number from 0.01 to 10")
}

impl fmt::Display for Inputs {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        let Self { shape, value_bytes, scale } = self;
        write!(formatter, "{shape:?} keys, values of {value_bytes} bytes by default, scale {scale}.")
    }
}

/// Returns an incompressible value, which differs for each `number`.
pub fn value(number: usize, bytes: usize) -> Vec<u8> {
    Rows::Random(bytes).get(number as u64).1
}

impl Inputs {
    pub fn scaled(self, amount: usize) -> usize {
        (amount as f64 * self.scale).ceil() as usize
    }

    /// Returns distinct keys in random order. No protocol or shell needs to escape them.
    pub fn keys(self, prefix: &str, count: usize) -> Vec<String> {
        let mut random = StdRng::seed_from_u64(0);
        let key = |number: usize| match self.shape {
            KeyShape::Short => format!("{prefix}{}/{number}", number % 50),
            KeyShape::Long => format!("{prefix}{LONG_STEM}{number}"),
            KeyShape::Random => {
                let length = random.random_range(12..=100);
                format!("{prefix}{}", Alphanumeric.sample_string(&mut random, length))
            }
        };
        let mut keys: Vec<String> = (0..count).map(key).collect();
        keys.shuffle(&mut random);
        keys
    }

    pub fn rows(self, prefix: &str, count: usize, value_bytes: usize) -> Vec<Row> {
        self.keys(prefix, count).into_iter().zip((0..).map(|number| value(number, value_bytes))).collect()
    }

    /// Returns rows with values of the default length.
    pub fn default_rows(self, prefix: &str, count: usize) -> Vec<Row> {
        self.rows(prefix, count, self.value_bytes)
    }

    /// Writes compressible text files to `source` in `dir`, and returns their paths relative to `dir`.
    pub fn write_files(self, dir: &Path, count: usize, bytes: usize) -> io::Result<Vec<String>> {
        let mut random = StdRng::seed_from_u64(0);
        let mut word = || Alphanumeric.sample_string(&mut random, 14);
        let lines: Vec<String> = (0..2_000).map(|_| format!("{}: {}\n", word(), word())).collect();
        let paths = self.keys("source/", count);
        for path in paths.iter().map(|path| dir.join(path)) {
            let mut text = String::new();
            while text.len() < bytes {
                text += &lines[random.random_range(..lines.len())];
            }
            fs::create_dir_all(path.parent().unwrap())?;
            fs::write(path, &text[..bytes])?;
        }
        Ok(paths)
    }
}
