//! How far long work is: a bar where a person watches, a line now and then where output is piped. On stderr, so that stdout
//! holds the result alone.
//!
//! [`Progress`] counts steps and words them itself; a [`StatusLine`] shows what its caller says.

use std::io::IsTerminal;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::output;

/// Between two lines where output is piped.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(10);

/// One piece of long work. May be shared by threads.
#[derive(Debug)]
pub struct Progress {
    label: String,
    total: u64,
    done: AtomicU64,
    bar: Option<ProgressBar>,
    last_printed: Mutex<Instant>,
}

impl Progress {
    /// Begins to show work of `total` steps.
    pub fn new(label: impl Into<String>, total: u64) -> Self {
        let label = label.into();
        let bar = std::io::stderr().is_terminal().then(|| progress_bar(&label, total));
        Self { label, total, done: AtomicU64::new(0), bar, last_printed: Mutex::new(Instant::now()) }
    }

    /// So many more steps are done.
    pub fn add(&self, steps: u64) {
        self.set(self.done.fetch_add(steps, Ordering::Relaxed).saturating_add(steps));
    }

    /// So many steps are done in all.
    pub fn set(&self, done: u64) {
        self.done.store(done, Ordering::Relaxed);
        if let Some(bar) = &self.bar {
            // Drawing is limited by the bar itself.
            bar.set_position(done);
        } else if done.is_multiple_of(64)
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
    bar.set_message(label.to_owned());
    bar
}

/// Between two lines of a [`StatusLine`] where output is piped.
const STATUS_LINE_INTERVAL: Duration = Duration::from_secs(2);

/// Long work in the words of whoever does it. Its end need not be known.
#[derive(Debug)]
pub struct StatusLine {
    bar: Option<ProgressBar>,
    is_quiet: bool,
    last_printed: Instant,
}

impl StatusLine {
    /// Of work that is done at `whole`; 0 where that is not known. `is_quiet`: no lines where there is no terminal.
    pub fn new(total: u64, is_quiet: bool) -> Self {
        let bar = std::io::stderr().is_terminal().then(|| status_bar(total));
        Self { bar, is_quiet, last_printed: Instant::now() }
    }

    /// So much is done. `text` is called only if it is shown.
    pub fn update(&mut self, done: u64, text: impl FnOnce() -> String) {
        if let Some(bar) = &self.bar {
            bar.set_position(done);
            bar.set_message(text());
        } else if !self.is_quiet && self.last_printed.elapsed() >= STATUS_LINE_INTERVAL {
            self.last_printed = Instant::now();
            output::print_stderr(&text());
        }
    }
}

impl Drop for StatusLine {
    /// Whatever ends the work, the bar does not stay.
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
