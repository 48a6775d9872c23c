//! Writes log lines to stderr, either as human-readable text or as one JSON object per line.
//!
//! Logging never blocks the caller. Lines go through a bounded queue to a dedicated writer thread, so a full
//! pipe blocks only that thread. If the queue is full, new lines are dropped and counted.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use anstream::{AutoStream, ColorChoice};
use command::exit::FatalError;
use parking_lot::{Condvar, Mutex};
use settings::{LogFormat, Settings};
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
    let queue = LogQueue::spawn(std::io::stderr(), on_dropped).map_err(|error| init_error(&error))?;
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
    // certificate verifier logs every failure as an error, although its caller reports the failure too.
    let library_directives = if level == tracing::Level::INFO.into() {
        "fjall=warn,lsm_tree=warn,rustls_platform_verifier=off"
    } else {
        ""
    };
    Ok(EnvFilter::builder().parse_lossy(library_directives).add_directive(level))
}

/// The capacity of the queue. Lines that would exceed it are dropped, but an empty queue accepts a line of
/// any size.
const QUEUE_BYTES_MAX: usize = 1 << 18;

/// A handle to the bounded queue of lines that are waiting for the writer thread.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogQueue(Arc<SharedQueue>);

#[derive(Debug, Default)]
struct SharedQueue {
    state: Mutex<QueueState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
pub(crate) struct QueueState {
    pending: VecDeque<Vec<u8>>,
    pending_bytes: usize,
    dropped: u64,
    /// Whether the writer thread has taken a line from the queue but not finished writing it.
    write_in_progress: bool,
}

impl LogQueue {
    /// Creates a queue and starts its writer thread. If lines were dropped, that thread calls `on_dropped` as
    /// soon as the queue is empty again. The argument is the number of lines dropped since the previous call.
    fn spawn(
        mut output: impl Write + Send + 'static,
        on_dropped: impl Fn(u64) + Send + 'static,
    ) -> io::Result<Self> {
        let queue = Self::default();
        let worker_queue = queue.clone();
        let write_loop = move || {
            let mut reported_drops = 0;
            loop {
                let (line, dropped) = worker_queue.pop_blocking();
                let write_succeeded = output.write_all(&line).and_then(|()| output.flush()).is_ok();
                if write_succeeded
                    && dropped > reported_drops
                    && worker_queue.0.state.lock().pending.is_empty()
                {
                    on_dropped(dropped - reported_drops);
                    reported_drops = dropped;
                }
                worker_queue.finish_write(write_succeeded);
            }
        };
        thread::Builder::new().name("log".into()).spawn(write_loop)?;
        Ok(queue)
    }

    /// Enqueues a line, or drops and counts it if the queue is full. This never waits for the output.
    fn push(&self, line: &[u8]) {
        let mut state = self.0.state.lock();
        if state.pending_bytes > 0 && state.pending_bytes + line.len() > QUEUE_BYTES_MAX {
            state.dropped += 1;
            return;
        }
        state.pending_bytes += line.len();
        state.pending.push_back(line.to_vec());
        drop(state);
        self.0.changed.notify_all();
    }

    fn dropped_lines(&self) -> u64 {
        self.0.state.lock().dropped
    }

    /// Waits until all lines are written. `timeout` bounds the total wait, even if new lines keep arriving.
    fn wait_until_drained(&self, timeout: Duration) {
        let has_unwritten = |state: &mut QueueState| state.write_in_progress || !state.pending.is_empty();
        // A timeout is not an error: the remaining lines are abandoned.
        self.0.changed.wait_while_for(&mut self.0.state.lock(), has_unwritten, timeout);
    }

    /// Waits for the next line, and returns it with the total number of lines dropped so far.
    fn pop_blocking(&self) -> (Vec<u8>, u64) {
        let is_empty = |state: &mut QueueState| state.pending.is_empty();
        let mut state = self.0.state.lock();
        self.0.changed.wait_while(&mut state, is_empty);
        let line = state.pending.pop_front().unwrap_or_default();
        state.pending_bytes -= line.len();
        state.write_in_progress = true;
        (line, state.dropped)
    }

    /// Marks the current write as finished. A failed write, such as to a closed pipe, counts as a dropped
    /// line.
    fn finish_write(&self, write_succeeded: bool) {
        let mut state = self.0.state.lock();
        state.write_in_progress = false;
        state.dropped += u64::from(!write_succeeded);
        drop(state);
        self.0.changed.notify_all();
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
        let queue =
            LogQueue::spawn(BlockingPipe(pipe), move |count| dropped_tx.send(count).unwrap()).unwrap();
        let line = vec![b'x'; QUEUE_BYTES_MAX / 8];
        for _ in 0..100 {
            queue.push(&line);
        }
        let dropped = queue.dropped_lines();
        // The queue has space for 8 lines, and the writer thread may already have taken one more.
        assert!((91..=92).contains(&dropped), "{dropped}");
        queue.wait_until_drained(Duration::from_millis(1));
        for _ in dropped..100 {
            assert_eq!(reader.recv_timeout(TEST_TIMEOUT).unwrap(), line);
        }
        assert_eq!(dropped_rx.recv_timeout(TEST_TIMEOUT).unwrap(), dropped);
        queue.push(b"more");
        assert_eq!(reader.recv_timeout(TEST_TIMEOUT).unwrap(), b"more");
    }

    /// At the `trace` level, new lines can arrive as fast as they are read, so the queue never drains.
    #[test]
    fn continuous_logging_does_not_delay_exit() {
        let (pipe, reader) = mpsc::sync_channel(0);
        let queue = LogQueue::spawn(BlockingPipe(pipe), |_| {}).unwrap();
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
        let queue = LogQueue::spawn(BlockingPipe(pipe), |_| {}).unwrap();
        for _ in 0..1_000 {
            queue.push(b"line");
        }
        queue.wait_until_drained(TEST_TIMEOUT);
        assert_eq!(reader.try_iter().count(), 1_000);
    }
}
