//! Writes log lines to stderr, either as human-readable text or as one JSON object per line.
//!
//! Logging never blocks the caller. Lines go through a bounded queue to a dedicated writer thread, so a full
//! pipe blocks only that thread. If the queue is full, new lines are dropped and counted.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use anstream::{AutoStream, ColorChoice};
use command::exit::FatalError;
use settings::{LogFormat, Settings};
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::Directive;

/// The maximum time that an exiting process waits for the queued lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// The process-wide log queue, which `init` sets.
static LOG_QUEUE: OnceLock<LogQueue> = OnceLock::new();

/// Initializes logging for this process. `MANGROVE_LOG`, or else `RUST_LOG`, overrides the configured level
/// with a filter such as `info,gossip=debug`.
///
/// # Errors
/// Returns [`FatalError::InvalidSettings`] if the filter is invalid, or [`FatalError::Failed`] if logging is
/// already initialized.
pub fn init(settings: &Settings) -> Result<(), FatalError> {
    let filter = build_filter(settings.log_level.into())?;
    let on_dropped = |lines| tracing::warn!(lines, "log lines were dropped: stderr was not read fast enough");
    let init_error =
        |error: &dyn std::fmt::Display| FatalError::Failed(format!("cannot start logging: {error}"));
    let queue = LogQueue::spawn(std::io::stderr(), on_dropped);
    let writer = queue.clone();
    // Disable the subscriber's own error reports. It prints them directly to stderr, and would panic if
    // stderr were closed.
    let builder = tracing_subscriber::fmt()
        .with_writer(move || writer.clone())
        .with_env_filter(filter)
        .log_internal_errors(false);
    let result = match settings.log_format {
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
        LogFormat::Pretty => builder.compact().with_ansi(use_colour()).try_init(),
    };
    result.map_err(|error| init_error(&error))?;
    LOG_QUEUE.get_or_init(|| queue);
    // The default hook writes directly to stderr, which could block the panicking thread.
    std::panic::set_hook(Box::new(log_panic));
    Ok(())
}

/// Returns the number of log lines that were dropped because stderr was closed or not read fast enough.
#[must_use]
pub fn dropped_lines() -> u64 {
    LOG_QUEUE.get().map_or(0, LogQueue::dropped_lines)
}

/// Prints the last line of an exiting process to stderr, after all queued log lines. The line is lost if
/// stderr is not read in time.
pub fn print_final_line(line: &str) {
    match LOG_QUEUE.get() {
        Some(queue) => {
            queue.push(format!("{line}\n").as_bytes());
            flush();
        }
        None => {
            // The error is ignored, because there is nowhere left to report it.
            let _ = writeln!(std::io::stderr().lock(), "{line}");
        }
    }
}

/// Waits up to `FLUSH_TIMEOUT` for all queued lines to be written. Call this before the process exits.
pub fn flush() {
    if let Some(queue) = LOG_QUEUE.get() {
        queue.wait_until_drained(FLUSH_TIMEOUT);
    }
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let backtrace = Backtrace::capture();
    let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| backtrace.to_string());
    tracing::error!(thread = thread.name(), trace = backtrace, "{panic}");
}

fn use_colour() -> bool {
    AutoStream::choice(&std::io::stderr()) != ColorChoice::Never
}

fn build_filter(level: Directive) -> Result<EnvFilter, FatalError> {
    for variable in ["MANGROVE_LOG", "RUST_LOG"] {
        let Some(text) = std::env::var(variable).ok().filter(|text| !text.trim().is_empty()) else {
            continue;
        };
        return EnvFilter::builder().parse(&text).map_err(|error| {
            FatalError::InvalidSettings(format!(
                "{variable} is {text:?}, which is not a valid filter ({error}): use a filter such as info,gossip=debug"
            ))
        });
    }
    // At the `info` level, fjall logs every file that it opens or compacts, which is too noisy. The
    // certificate verifier logs every failure as an error, although its caller reports the failure too. Each tree that opens
    // warns of a small cache, which a follower has on purpose.
    let library_directives = if level == tracing::Level::INFO.into() {
        "fjall=warn,lsm_tree=warn,lsm_tree::tree=error,rustls_platform_verifier=off"
    } else {
        ""
    };
    Ok(EnvFilter::builder().parse_lossy(library_directives).add_directive(level))
}

/// The capacity of the queue.
const QUEUE_LINES_MAX: usize = 1_024;
/// A longer line is dropped, so that the queue's memory is bounded too. A part of it would not be valid JSON.
const LINE_BYTES_MAX: usize = 32 * 1024;

/// A handle to the bounded queue of lines that are waiting for the writer thread.
#[derive(Clone, Debug)]
struct LogQueue {
    sender: NonBlocking,
    counters: Arc<LineCounters>,
}

#[derive(Debug, Default)]
struct LineCounters {
    pushed: AtomicU64,
    written: AtomicU64,
    /// The lines that were too long, or that the output refused, as a closed pipe does.
    failed: AtomicU64,
    /// The lines that found the queue full.
    overflowed: OnceLock<ErrorCounter>,
}

impl LineCounters {
    fn dropped(&self) -> u64 {
        let overflowed = self.overflowed.get().map_or(0, ErrorCounter::dropped_lines);
        overflowed as u64 + self.failed.load(Ordering::Relaxed)
    }
}

impl LogQueue {
    /// Creates a queue and starts its writer thread. If lines were dropped, that thread calls `on_dropped` as
    /// soon as the queue is empty again. The argument is the number of lines dropped since the previous call.
    fn spawn(output: impl Write + Send + 'static, on_dropped: impl Fn(u64) + Send + 'static) -> Self {
        let counters = Arc::<LineCounters>::default();
        let output = CountingOutput {
            output,
            on_dropped,
            counters: Arc::clone(&counters),
            is_failing: false,
            reported_drops: 0,
        };
        let (sender, guard) = NonBlockingBuilder::default()
            .lossy(true)
            .buffered_lines_limit(QUEUE_LINES_MAX)
            .thread_name("log")
            .finish(output);
        // If the queue is full, dropping the guard prints to stdout, which may be the same hung pipe as stderr.
        // `wait_until_drained` takes its place.
        std::mem::forget(guard);
        counters.overflowed.get_or_init(|| sender.error_counter());
        Self { sender, counters }
    }

    /// Enqueues a line, or drops and counts it if it does not fit. This never waits for the output.
    fn push(&self, line: &[u8]) {
        self.counters.pushed.fetch_add(1, Ordering::Relaxed);
        if line.len() > LINE_BYTES_MAX {
            self.counters.failed.fetch_add(1, Ordering::Relaxed);
            return;
        }
        // A lossy sender never fails.
        let _ = self.sender.clone().write_all(line);
    }

    fn dropped_lines(&self) -> u64 {
        self.counters.dropped()
    }

    /// Waits until all lines are written. `timeout` bounds the total wait, even if new lines keep arriving.
    fn wait_until_drained(&self, timeout: Duration) {
        let LineCounters { pushed, written, .. } = &*self.counters;
        let deadline = Instant::now() + timeout;
        // A timeout is not an error: the remaining lines are abandoned.
        while written.load(Ordering::Relaxed) + self.dropped_lines() < pushed.load(Ordering::Relaxed)
            && Instant::now() < deadline
        {
            thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Each call to `write` must pass one complete line.
impl Write for LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The output of the writer thread, which calls `write` for each line, and `flush` when the queue is empty.
struct CountingOutput<W, F> {
    output: W,
    on_dropped: F,
    counters: Arc<LineCounters>,
    /// True if the last write failed. A report of dropped lines would then be dropped too.
    is_failing: bool,
    reported_drops: u64,
}

impl<W: Write, F: Fn(u64)> Write for CountingOutput<W, F> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.is_failing = self.output.write_all(line).is_err();
        let counter = if self.is_failing { &self.counters.failed } else { &self.counters.written };
        counter.fetch_add(1, Ordering::Relaxed);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let dropped = self.counters.dropped();
        if dropped > self.reported_drops && !self.is_failing {
            (self.on_dropped)(dropped - self.reported_drops);
            self.reported_drops = dropped;
        }
        self.output.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    /// A pipe without a buffer, so each write blocks until it is read.
    struct BlockingPipe(mpsc::SyncSender<Vec<u8>>);

    impl Write for BlockingPipe {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.send(bytes.to_vec()).map_err(|_| io::ErrorKind::BrokenPipe)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn drops_lines_when_full_and_reports_the_count() {
        let ((pipe, reader), (dropped_tx, dropped_rx)) = (mpsc::sync_channel(0), mpsc::channel());
        let queue = LogQueue::spawn(BlockingPipe(pipe), move |count| dropped_tx.send(count).unwrap());
        let line = b"line".to_vec();
        let line_count = QUEUE_LINES_MAX as u64 + 100;
        for _ in 0..line_count {
            queue.push(&line);
        }
        let dropped = queue.dropped_lines();
        // The writer thread may already have taken one line from the queue.
        assert!((99..=100).contains(&dropped), "{dropped}");
        queue.wait_until_drained(Duration::from_millis(1));
        for _ in dropped..line_count {
            assert_eq!(reader.recv_timeout(TEST_TIMEOUT).unwrap(), line);
        }
        assert_eq!(dropped_rx.recv_timeout(TEST_TIMEOUT).unwrap(), dropped);
        queue.push(b"more");
        assert_eq!(reader.recv_timeout(TEST_TIMEOUT).unwrap(), b"more");
    }

    #[test]
    fn counts_long_lines_and_failed_writes_as_dropped() {
        let (pipe, reader) = mpsc::sync_channel(0);
        let queue = LogQueue::spawn(BlockingPipe(pipe), |_| {});
        queue.push(&vec![b'x'; 2 * LINE_BYTES_MAX]);
        queue.push(b"short");
        assert_eq!(reader.recv_timeout(TEST_TIMEOUT).unwrap(), b"short");
        drop(reader);
        queue.push(b"line");
        queue.wait_until_drained(TEST_TIMEOUT);
        assert_eq!(queue.dropped_lines(), 2);
    }

    /// At the `trace` level, new lines can arrive as fast as they are read, so the queue never drains.
    #[test]
    fn continuous_logging_does_not_delay_exit() {
        let (pipe, reader) = mpsc::sync_channel(0);
        let queue = LogQueue::spawn(BlockingPipe(pipe), |_| {});
        (0..10).for_each(|_| queue.push(b"line"));
        let producer = queue.clone();
        thread::spawn(move || reader.iter().for_each(|line| producer.push(&line)));
        let (done_tx, done_rx) = mpsc::channel();
        thread::spawn(move || {
            queue.wait_until_drained(Duration::from_millis(10));
            done_tx.send(())
        });
        done_rx.recv_timeout(TEST_TIMEOUT).unwrap();
    }

    #[test]
    fn flush_writes_all_queued_lines() {
        let (pipe, reader) = mpsc::sync_channel(1_000);
        let queue = LogQueue::spawn(BlockingPipe(pipe), |_| {});
        for _ in 0..1_000 {
            queue.push(b"line");
        }
        queue.wait_until_drained(TEST_TIMEOUT);
        assert_eq!(reader.try_iter().count(), 1_000);
    }
}
