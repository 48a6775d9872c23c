//! Log lines on stderr: for people on a terminal, or one JSON object a line. Nothing waits for whoever reads them.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;
use std::time::Duration;

use anstream::{AutoStream, ColorChoice};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::Directive;

use crate::exit::Fatal;
use crate::settings::{LogFormat, Settings};

/// At its end the process waits no longer than this for somebody to read the last lines.
const READ_WITHIN: Duration = Duration::from_millis(500);

/// Where this process's lines go, once logging has started.
static LINES: OnceLock<Lines> = OnceLock::new();

/// Starts logging for this process as the settings say. `MANGROVE_LOG`, or else `RUST_LOG`, replaces the level
/// by a filter such as `info,gossip=debug`.
///
/// # Errors
/// [`Fatal::Settings`] for a filter that cannot be read; [`Fatal::Failed`] when logging was started before.
pub fn start(settings: &Settings) -> Result<(), Fatal> {
    let filter = filter(settings.log_level.into())?;
    let missed = |lines| tracing::warn!(lines, "log lines were dropped: nobody read them in time");
    let failed = |error: &dyn std::fmt::Display| Fatal::Failed(format!("logging cannot be started: {error}"));
    let lines = Lines::begin(std::io::stderr(), missed).map_err(|error| failed(&error))?;
    let writer = lines.clone();
    // A log line that cannot be written is dropped: the default would report that on stderr, and panic there
    // when stderr itself is gone.
    let builder = tracing_subscriber::fmt()
        .with_writer(move || writer.clone())
        .with_env_filter(filter)
        .log_internal_errors(false);
    let started = match settings.log_format {
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
        LogFormat::Pretty => builder.compact().with_ansi(colour()).try_init(),
    };
    started.map_err(|error| failed(&error))?;
    LINES.get_or_init(|| lines);
    // The default writes to stderr itself, and would hold up whatever panics.
    std::panic::set_hook(Box::new(panicked));
    Ok(())
}

/// How many log lines were dropped since the start, since nobody read them in time.
#[must_use]
pub fn dropped() -> u64 {
    LINES.get().map_or(0, Lines::dropped)
}

/// Writes a line to stderr behind all log lines, as the last one of a process that ends. What nobody reads is given up.
pub fn say_last(line: &str) {
    match LINES.get() {
        Some(lines) => {
            lines.push(format!("{line}\n").as_bytes());
            finish();
        }
        None => {
            // Nowhere is left to say that it cannot be written.
            let _ = writeln!(std::io::stderr().lock(), "{line}");
        }
    }
}

/// Waits until all log lines are written, for half a second at most: before the process ends.
pub fn finish() {
    if let Some(lines) = LINES.get() {
        lines.finish(READ_WITHIN);
    }
}

fn panicked(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let trace = Backtrace::capture();
    let trace = (trace.status() == BacktraceStatus::Captured).then(|| trace.to_string());
    tracing::error!(thread = thread.name(), trace, "{panic}");
}

fn colour() -> bool {
    AutoStream::choice(&std::io::stderr()) != ColorChoice::Never
}

fn filter(level: Directive) -> Result<EnvFilter, Fatal> {
    for variable in ["MANGROVE_LOG", "RUST_LOG"] {
        let Some(text) = std::env::var(variable).ok().filter(|text| !text.trim().is_empty()) else {
            continue;
        };
        return EnvFilter::builder().parse(&text).map_err(|error| {
            Fatal::Settings(format!(
                "{variable} is {text:?}, which is no filter ({error}): write one like info,gossip=debug"
            ))
        });
    }
    // fjall tells of every file that it opens or merges, and calls that information.
    let engines = if level == tracing::Level::INFO.into() { "fjall=warn,lsm_tree=warn" } else { "" };
    Ok(EnvFilter::builder().parse_lossy(engines).add_directive(level))
}

// Lines on their way to somebody who may not read them: a full pipe holds up the thread that writes here, and nobody else.

/// So many bytes wait to be written; what comes beyond that is dropped. A line always fits where nothing waits.
const BYTES_MAX: usize = 1 << 18;

/// Lines that wait, and how many were dropped.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lines(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    waiting: VecDeque<Vec<u8>>,
    bytes: usize,
    dropped: u64,
    /// Whether a line has left the queue that is not written yet.
    writing: bool,
}

impl Lines {
    /// Starts the thread that writes. `missed` is called there with a number of lines that were dropped, once all that came
    /// before is written.
    fn begin(mut to: impl Write + Send + 'static, missed: impl Fn(u64) + Send + 'static) -> io::Result<Self> {
        let lines = Self::default();
        let own = lines.clone();
        let write = move || {
            let mut told = 0;
            loop {
                let (line, dropped) = own.next();
                let written = to.write_all(&line).and_then(|()| to.flush()).is_ok();
                if written && dropped > told && own.state().waiting.is_empty() {
                    missed(dropped - told);
                    told = dropped;
                }
                own.end_line(written);
            }
        };
        thread::Builder::new().name("log".into()).spawn(write)?;
        Ok(lines)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a line, or drops it and counts that. Never waits for whoever reads.
    fn push(&self, line: &[u8]) {
        let mut state = self.state();
        if state.bytes > 0 && state.bytes + line.len() > BYTES_MAX {
            state.dropped += 1;
            return;
        }
        state.bytes += line.len();
        state.waiting.push_back(line.to_vec());
        drop(state);
        self.0.changed.notify_all();
    }

    /// How many lines were dropped.
    fn dropped(&self) -> u64 {
        self.state().dropped
    }

    /// Waits until all is written, for no longer than this, however much is read meanwhile, and comes.
    fn finish(&self, within: Duration) {
        let unwritten = |state: &mut State| state.writing || !state.waiting.is_empty();
        // What is left then is given up.
        drop(self.0.changed.wait_timeout_while(self.state(), within, unwritten));
    }

    /// The next line to write, and how many were dropped by then.
    fn next(&self) -> (Vec<u8>, u64) {
        let waits = |state: &mut State| state.waiting.is_empty();
        let mut state =
            self.0.changed.wait_while(self.state(), waits).unwrap_or_else(PoisonError::into_inner);
        let line = state.waiting.pop_front().unwrap_or_default();
        state.bytes -= line.len();
        state.writing = true;
        (line, state.dropped)
    }

    /// A line is written, or cannot be: whoever read is gone.
    fn end_line(&self, written: bool) {
        let mut state = self.state();
        state.writing = false;
        state.dropped += u64::from(!written);
        drop(state);
        self.0.changed.notify_all();
    }
}

/// Each call writes a whole line.
impl Write for Lines {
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

    const LONG: Duration = Duration::from_secs(60);

    /// A pipe with room for nothing: each write waits until somebody reads.
    struct Pipe(mpsc::SyncSender<Vec<u8>>);

    impl Write for Pipe {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.send(bytes.to_vec()).map_err(|_| io::ErrorKind::BrokenPipe)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn lines_that_nobody_reads_are_dropped_and_counted_and_told_of_once_somebody_does() {
        let ((pipe, read), (tell, told)) = (mpsc::sync_channel(0), mpsc::channel());
        let lines = Lines::begin(Pipe(pipe), move |missed| tell.send(missed).unwrap()).unwrap();
        let line = vec![b'x'; BYTES_MAX / 8];
        for _ in 0..100 {
            lines.push(&line);
        }
        let dropped = lines.dropped();
        assert!((91..=92).contains(&dropped), "{dropped}");
        lines.finish(Duration::from_millis(1));
        for _ in dropped..100 {
            assert_eq!(read.recv_timeout(LONG).unwrap(), line);
        }
        assert_eq!(told.recv_timeout(LONG).unwrap(), dropped);
        lines.push(b"more");
        assert_eq!(read.recv_timeout(LONG).unwrap(), b"more");
    }

    /// With a level of `trace` lines come as fast as they are read.
    #[test]
    fn a_log_that_goes_on_holds_up_no_end() {
        let (pipe, read) = mpsc::sync_channel(0);
        let lines = Lines::begin(Pipe(pipe), |_| {}).unwrap();
        (0..10).for_each(|_| lines.push(b"line"));
        let goes_on = lines.clone();
        thread::spawn(move || read.iter().for_each(|line| goes_on.push(&line)));
        let (tell, told) = mpsc::channel();
        thread::spawn(move || {
            lines.finish(Duration::from_millis(10));
            tell.send(())
        });
        told.recv_timeout(LONG).unwrap();
    }

    #[test]
    fn the_last_lines_come_out() {
        let (pipe, read) = mpsc::sync_channel(1_000);
        let lines = Lines::begin(Pipe(pipe), |_| {}).unwrap();
        for _ in 0..1_000 {
            lines.push(b"line");
        }
        lines.finish(LONG);
        assert_eq!(read.try_iter().count(), 1_000);
    }
}
