//! Reports the progress of long operations, as a bar on a terminal and as periodic lines otherwise. Progress
//! goes to stderr, so that stdout contains only the result.
//!
//! [`Progress`] displays a step count, and [`StatusLine`] displays text supplied by the caller.

use std::io::IsTerminal;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::output;
use super::terminal::filter_for_stderr;

/// The minimum interval between progress lines when stderr is not a terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(10);

/// The clock is read only when the step count is a multiple of this number, which keeps updates cheap.
const STEPS_PER_CLOCK_CHECK: u64 = 64;

/// A progress indicator for a known number of steps. Threads can share the indicator.
#[derive(Debug)]
pub struct Progress {
    label: String,
    total: u64,
    done: AtomicU64,
    bar: Option<ProgressBar>,
    last_printed: Mutex<Instant>,
}

impl Progress {
    /// Starts displaying the progress of an operation with `total` steps.
    pub fn new(label: impl Into<String>, total: u64) -> Self {
        let label = label.into();
        let bar = std::io::stderr().is_terminal().then(|| progress_bar(&label, total));
        Self { label, total, done: AtomicU64::new(0), bar, last_printed: Mutex::new(Instant::now()) }
    }

    /// Adds to the number of completed steps.
    pub fn add(&self, steps: u64) {
        self.set(self.done.fetch_add(steps, Ordering::Relaxed).saturating_add(steps));
    }

    /// Sets the number of completed steps.
    pub fn set(&self, done: u64) {
        self.done.store(done, Ordering::Relaxed);
        if let Some(bar) = &self.bar {
            // The bar limits its own redraw rate.
            bar.set_position(done);
        } else if done.is_multiple_of(STEPS_PER_CLOCK_CHECK)
            && let Ok(mut last_printed) = self.last_printed.try_lock()
            && last_printed.elapsed() >= PROGRESS_LINE_INTERVAL
        {
            *last_printed = Instant::now();
            output::print_stderr(&format!("{}: {done} of {}", self.label, self.total));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

fn progress_bar(label: &str, total: u64) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::stderr());
    let template = "{msg}  {wide_bar} {human_pos}/{human_len}  {per_sec}  {eta} left";
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar.set_message(filter_for_stderr(label));
    bar
}

/// The minimum interval between [`StatusLine`] updates when stderr is not a terminal.
const STATUS_LINE_INTERVAL: Duration = Duration::from_secs(2);

/// A progress indicator with text supplied by the caller. The total may be unknown.
#[derive(Debug)]
pub struct StatusLine {
    bar: Option<ProgressBar>,
    is_quiet: bool,
    last_printed: Instant,
}

impl StatusLine {
    /// Creates a status line. A `total` of 0 means that the total is unknown. `is_quiet` suppresses the
    /// periodic lines that are printed when stderr is not a terminal.
    pub fn new(total: u64, is_quiet: bool) -> Self {
        let bar = std::io::stderr().is_terminal().then(|| status_bar(total));
        Self { bar, is_quiet, last_printed: Instant::now() }
    }

    /// Updates the progress. `text` is called only if its result will be displayed.
    pub fn update(&mut self, done: u64, text: impl FnOnce() -> String) {
        if let Some(bar) = &self.bar {
            bar.set_position(done);
            bar.set_message(filter_for_stderr(&text()));
        } else if !self.is_quiet && self.last_printed.elapsed() >= STATUS_LINE_INTERVAL {
            self.last_printed = Instant::now();
            output::print_stderr(&text());
        }
    }
}

impl Drop for StatusLine {
    /// Clears the bar, even if the operation failed or was cancelled.
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

fn status_bar(total: u64) -> ProgressBar {
    let target = ProgressDrawTarget::stderr();
    let bar = ProgressBar::with_draw_target(Some(total).filter(|total| *total > 0), target);
    let template = if total > 0 { "{wide_bar} {msg}  {eta} left" } else { "{spinner} {msg}" };
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}
