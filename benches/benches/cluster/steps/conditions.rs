//! Measures compare-and-set. Each part has a new cluster.

mod distinct_keys;
mod failover;
mod kill;
mod one_key;

use std::fmt::Write;
use std::io;
use std::time::{Duration, Instant};

use bench::bench::stats::Samples;
use clap::ValueEnum;
use tokio::time::timeout;

use super::{Cluster, Measurement};
use crate::nodes::BOOTSTRAP_REQUEST_TIMEOUT;
use crate::options::{Options, Part};
use crate::samples::sample_line;
use crate::system::{CasClient, Freshness, System};

/// The number of clients, unless a part has its own.
const CLIENTS: usize = 32;
/// The time limit for a request while all nodes are up.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The titles and values that a part has measured.
type Figures = Vec<(&'static str, f64)>;

pub struct Conditions;

impl Measurement for Conditions {
    type Run = Vec<(String, f64)>;

    async fn run_once<S: System>(system: &S, options: &Options) -> io::Result<Self::Run> {
        let mut run = Vec::new();
        for part in options.parts() {
            let figures = match part {
                Part::Distinct32 => distinct_keys::measure(system, CLIENTS, options).await?,
                Part::Distinct256 => distinct_keys::measure(system, 256, options).await?,
                Part::OneKey => one_key::measure(system, Freshness::Local, options).await?,
                Part::OneKeyLinearizable => {
                    one_key::measure(system, Freshness::Linearizable, options).await?
                }
                Part::Kill => kill::measure(system, options).await?,
            };
            for (title, value) in figures {
                let title = format!("{}: {title}", part.to_possible_value().unwrap().get_name());
                eprintln!("{}: {title}: {value:.1}", system.name());
                run.push((title, value));
            }
        }
        Ok(run)
    }
}

impl<S: System> Cluster<'_, S> {
    /// Waits until each node answers a linearizable read, which a new cluster may be unable to do at first.
    async fn wait_until_deciding(&mut self) -> io::Result<()> {
        let started_at = Instant::now();
        for slot in self.nodes.slots().to_vec() {
            let system = self.system;
            let read =
                async || system.connect_for_cas(&slot).await?.read("probe", Freshness::Linearizable).await;
            while !matches!(timeout(BOOTSTRAP_REQUEST_TIMEOUT, read()).await, Ok(Ok(_))) {
                self.wait_before_retry(started_at, &format!("{} answers no read", slot.name)).await?;
            }
        }
        Ok(())
    }
}

/// The name of a system, and its runs.
type SystemRuns = (String, Vec<<Conditions as Measurement>::Run>);

/// Returns all measured values of the named systems.
pub fn to_samples(systems: &[SystemRuns]) -> String {
    let mut text = String::new();
    for (name, runs) in systems {
        text.extend(runs.iter().flatten().map(|(title, value)| sample_line(name, title, *value)));
    }
    text
}

/// Returns the table of the named systems and their runs.
pub fn to_text(systems: &[SystemRuns], options: &Options) -> String {
    let mut text = format!(
        "Compare-and-set on three nodes with fsync, {}.\n\
         Medians of {} alternating runs of {:?}, with the range in parentheses.\n\n{:52}",
        options.row_source().describe(),
        options.repeat,
        options.duration,
        ""
    );
    systems.iter().for_each(|(name, _)| _ = write!(text, "{name:>27}"));
    // All runs have the same rows.
    let first_run = systems.iter().flat_map(|(_, runs)| runs).next();
    for (row, (title, _)) in first_run.into_iter().flatten().enumerate() {
        let _ = write!(text, "\n{title:52}");
        for (_, runs) in systems {
            let samples = Samples::from_iter(runs.iter().map(|run| run[row].1));
            let [min, median, max] = [0, 50, 100].map(|percent| samples.percentile(percent));
            let decimals = usize::from(median < 100.0 && median.fract() != 0.0);
            let cell = format!("{median:.decimals$} ({min:.decimals$} to {max:.decimals$})");
            let _ = write!(text, "{cell:>27}");
        }
    }
    text + "\n"
}
