//! Searches for invariant violations by running one simulation per seed, in parallel, and shows the progress.

use std::io::IsTerminal;
use std::ops::Range;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use parking_lot::Mutex;
use sim::RunStats;
use sim::plan::{Plan, PlanOptions};
use sim::run;

use crate::output;

/// The maximum number of worker threads. It exceeds any realistic processor count.
const JOBS_MAX: usize = 1_024;
/// The minimum interval between progress lines when stderr is not a terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SearchResult {
    pub(super) seeds_run: u64,
    /// The totals over all runs.
    pub(super) stats: RunStats,
    /// The lowest seed that failed, if any.
    pub(super) failed_seed: Option<u64>,
    pub(super) elapsed: Duration,
}

struct SearchState {
    next_seed: u64,
    result: SearchResult,
    last_printed_at: Instant,
}

/// Simulates `seeds` on up to `jobs` threads. Stops when all seeds are done, a seed fails, or `time_limit`
/// expires.
pub(super) fn search(
    seeds: Range<u64>,
    jobs: usize,
    time_limit: Duration,
    options: PlanOptions,
) -> SearchResult {
    let started_at = Instant::now();
    let bar = std::io::stderr().is_terminal().then(|| new_progress_bar(seeds.end - seeds.start));
    let shared_state = Mutex::new(SearchState {
        next_seed: seeds.start,
        result: SearchResult::default(),
        last_printed_at: started_at,
    });
    let worker = || {
        loop {
            let mut state = shared_state.lock();
            if state.next_seed >= seeds.end
                || state.result.failed_seed.is_some()
                || started_at.elapsed() >= time_limit
            {
                return;
            }
            let seed = state.next_seed;
            state.next_seed += 1;
            drop(state);
            let (violation, stats) = run::run_untraced(&Plan::random(seed, options));
            let mut state = shared_state.lock();
            state.result.record(seed, stats, violation.is_some());
            show_progress(bar.as_ref(), &mut state, seeds.end - seeds.start);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..thread_count(jobs, &seeds) {
            scope.spawn(worker);
        }
    });
    if let Some(bar) = bar {
        bar.finish_and_clear();
    }
    let result = shared_state.lock().result;
    SearchResult { elapsed: started_at.elapsed(), ..result }
}

/// Returns the number of worker threads, which never exceeds the number of seeds.
fn thread_count(jobs: usize, seeds: &Range<u64>) -> usize {
    let seed_count = usize::try_from(seeds.end.saturating_sub(seeds.start)).unwrap_or(usize::MAX);
    jobs.min(seed_count).min(JOBS_MAX)
}

impl SearchResult {
    fn record(&mut self, seed: u64, stats: RunStats, has_failed: bool) {
        self.seeds_run += 1;
        self.stats = self.stats.plus(stats);
        if has_failed {
            self.failed_seed = Some(self.failed_seed.map_or(seed, |lowest| lowest.min(seed)));
        }
    }
}

fn show_progress(bar: Option<&ProgressBar>, state: &mut SearchState, total: u64) {
    // `faults` counts the faults that the simulator injected, not violations.
    let (seeds_run, faults) = (state.result.seeds_run, state.result.stats.faults);
    if let Some(bar) = bar {
        bar.set_position(seeds_run);
        bar.set_message(format!("{faults} faults"));
    } else if state.last_printed_at.elapsed() >= PROGRESS_LINE_INTERVAL {
        state.last_printed_at = Instant::now();
        output::print_stderr(&format!("{seeds_run} of {total} seeds, {faults} faults"));
    }
}

fn new_progress_bar(seed_count: u64) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(seed_count), ProgressDrawTarget::stderr());
    if let Ok(style) = ProgressStyle::with_template("{wide_bar} {pos}/{len} seeds  {msg}  {eta} left") {
        bar.set_style(style);
    }
    bar
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caps_thread_count_by_seeds_and_maximum() {
        assert_eq!(
            (thread_count(100_000_000, &(5..9)), thread_count(100_000_000, &(0..u64::MAX))),
            (4, JOBS_MAX)
        );
        assert_eq!((thread_count(3, &(0..1_000)), thread_count(1, &(0..1))), (3, 1));
    }
}
