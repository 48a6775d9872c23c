//! Queues records in memory, and writes them on the log's own thread.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::record::{Body, Link, RECORD_BYTES_MAX, Record};
use crate::segments::{Segment, Segments};

/// Nobody waits for a write to the disk once it has taken this long.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The queue is written once it is this old or this large, so a record rarely wakes the thread.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
const FLUSH_BYTES: u64 = 1 << 20;
/// A queue of this size drops further records.
const QUEUE_BYTES_MAX: usize = 8 << 20;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub struct LogConfig {
    /// The name in log lines and metrics.
    pub name: &'static str,
    /// The first record creates this directory and its parent.
    pub dir: PathBuf,
    pub bytes_max: u64,
    pub retention: Duration,
    /// The prefixes for [`Body::Checkpoint`].
    pub prefixes: String,
    /// Whether the existing files belong to a former member.
    pub discards_existing: bool,
}

impl LogConfig {
    pub(crate) fn segment_path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{number:010}"))
    }

    pub(crate) fn segment_bytes(log_bytes_max: u64) -> u64 {
        (log_bytes_max / 16).min(4 << 20)
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct LogStats {
    pub bytes: u64,
    /// The records that this run has written, and those that it has dropped.
    pub written: u64,
    pub lost: u64,
    /// Whether the latest write failed or hangs.
    pub is_failing: bool,
}

/// The files after a flush.
#[derive(Clone)]
pub(crate) struct Snapshot {
    pub segments: Vec<Segment>,
    /// The time and link of the next checkpoint, which reveal whether the latest records are missing.
    pub tail: (u64, Link),
}

struct State {
    queue: Vec<u8>,
    queued_records: u64,
    needs_checkpoint: bool,
    tail: (u64, Link),
    flush_at: Option<Instant>,
    flushes_started: u64,
    flushes_finished: u64,
    busy_since: Option<Instant>,
    /// The configured limit, or less if the disk is short of space.
    bytes_max: u64,
    snapshot: Result<Snapshot, String>,
    stats: LogStats,
    is_closed: bool,
}

pub struct Log {
    pub config: LogConfig,
    /// This lock is never held during I/O.
    state: Mutex<State>,
    changed: Condvar,
    /// `None` until the directory has been read. Lock this before `state`.
    segments: Mutex<Option<Segments>>,
}

impl Log {
    /// Starts the log's thread, without waiting for the disk. `link` says what precedes this run.
    pub fn start(config: LogConfig, now_us: u64, link: Link) -> io::Result<Arc<Self>> {
        let state = State {
            queue: Vec::new(),
            queued_records: 0,
            needs_checkpoint: true,
            tail: (now_us, link),
            flush_at: Some(Instant::now()),
            flushes_started: 0,
            flushes_finished: 0,
            busy_since: None,
            bytes_max: config.bytes_max,
            snapshot: Err(String::new()),
            stats: LogStats::default(),
            is_closed: false,
        };
        let log = Arc::new(Self {
            config,
            state: state.into(),
            changed: Condvar::new(),
            segments: Mutex::default(),
        });
        let writer = Arc::clone(&log);
        std::thread::Builder::new().name("history".into()).spawn(move || {
            while writer.wait_until_due() {
                writer.write_queue();
            }
        })?;
        Ok(log)
    }

    /// Queues a record, or drops it if the queue is full.
    pub fn append(&self, record: &Record<'_>) {
        let state = &mut *self.state.lock();
        let (start, (time_us, link)) = (state.queue.len(), state.tail);
        if start < QUEUE_BYTES_MAX {
            if state.needs_checkpoint {
                let body = Body::Checkpoint { link, prefixes: &self.config.prefixes };
                Record { time_us, body }.encode_into(&mut state.queue);
            }
            record.encode_into(&mut state.queue);
        }
        if !(1..=RECORD_BYTES_MAX).contains(&(state.queue.len() - start)) {
            state.queue.truncate(start);
            return state.skip(record.time_us);
        }
        (state.tail, state.needs_checkpoint) = ((record.time_us, Link::Previous), false);
        state.queued_records += 1;
        let flush_bytes = LogConfig::segment_bytes(self.config.bytes_max).min(FLUSH_BYTES) as usize;
        if (start..state.queue.len()).contains(&flush_bytes) {
            self.schedule(state, Duration::ZERO);
        } else if start == 0 {
            self.schedule(state, FLUSH_INTERVAL);
        }
    }

    /// Leaves a gap in place of a record that is too large to encode.
    pub fn skip(&self, time_us: u64) {
        self.state.lock().skip(time_us);
    }

    fn schedule(&self, state: &mut State, delay: Duration) {
        let due = Instant::now() + delay;
        state.flush_at = Some(state.flush_at.map_or(due, |earlier| earlier.min(due)));
        self.changed.notify_all();
    }

    /// Blocks until the queued records are durable or lost. Returns false after at most [`STALL_TIMEOUT`] otherwise.
    pub fn flush(&self) -> bool {
        let mut state = self.state.lock();
        self.schedule(&mut state, Duration::ZERO);
        let (started, timeout) =
            (state.flushes_started, if state.is_stalled() { Duration::ZERO } else { STALL_TIMEOUT });
        self.changed.wait_while_for(&mut state, |state| state.flushes_finished <= started, timeout);
        state.flushes_finished > started
    }

    /// Appends a record, flushes, and returns whether the record is known to be durable.
    pub fn append_durably(&self, record: &Record<'_>) -> bool {
        let lost = self.stats().lost;
        if self.state.lock().is_stalled() {
            self.skip(record.time_us);
            return false;
        }
        self.append(record);
        self.flush() && self.stats().lost == lost
    }

    /// Flushes, and ends the log's thread.
    pub fn close(&self) {
        self.flush();
        self.state.lock().is_closed = true;
        self.changed.notify_all();
    }

    pub fn stats(&self) -> LogStats {
        let state = self.state.lock();
        LogStats { is_failing: state.stats.is_failing || state.is_stalled(), ..state.stats }
    }

    /// Limits the log to the space that the disk can spare. If files must go, this waits as [`Log::flush`] does, and
    /// returns true.
    pub fn limit_to(&self, bytes: u64) -> bool {
        self.state.lock().bytes_max = bytes.min(self.config.bytes_max);
        self.stats().bytes > bytes && self.flush()
    }

    /// Returns how much can be appended without displacing a record from `time_us` or later. An eighth of the log stays
    /// free for the small records that follow.
    pub fn room_since(&self, time_us: u64) -> u64 {
        let state = self.state.lock();
        let segments = state.snapshot.iter().flat_map(|snapshot| &snapshot.segments);
        let used: u64 = segments
            .rev()
            .take_while(|segment| segment.newest_us >= time_us)
            .map(|segment| segment.bytes)
            .sum();
        (state.bytes_max / 8 * 7).saturating_sub(used + state.queue.len() as u64)
    }

    pub(crate) fn snapshot(&self) -> io::Result<Snapshot> {
        if !self.flush() {
            return Err(io::Error::other("the disk does not respond"));
        }
        self.state.lock().snapshot.clone().map_err(io::Error::other)
    }

    /// Durably removes the keys that start with `prefix` from all records, and returns their number. This moves the
    /// other records, so it must not run during a scan.
    pub fn purge(&self, prefix: &[u8]) -> io::Result<u64> {
        let purge = |segment: &Segment| {
            let count = self
                .segments
                .lock()
                .as_mut()
                .map_or(Ok(0), |segments| segments.purge(segment.number, prefix));
            // The lock is not fair, so the log's thread needs an explicit turn.
            self.flush();
            count
        };
        self.snapshot()?.segments.iter().map(purge).sum()
    }

    /// Returns false once the log is closed.
    fn wait_until_due(&self) -> bool {
        let mut state = self.state.lock();
        while !state.is_closed {
            let delay = state
                .flush_at
                .map_or(self.config.retention, |due| due.saturating_duration_since(Instant::now()));
            if delay.is_zero() {
                return true;
            }
            self.changed.wait_for(&mut state, delay);
        }
        false
    }

    fn write_queue(&self) {
        let mut state = self.state.lock();
        let (frames, records) = (std::mem::take(&mut state.queue), std::mem::take(&mut state.queued_records));
        let (tail, bytes_max) = (state.tail, state.bytes_max);
        (state.flush_at, state.busy_since, state.needs_checkpoint) = (None, Some(Instant::now()), true);
        state.flushes_started += 1;
        drop(state);

        let mut segments = self.segments.lock();
        let result = segments.take().map_or_else(|| Segments::load(&self.config), Ok).and_then(|loaded| {
            let loaded = segments.insert(loaded);
            if frames.is_empty() { loaded.trim(bytes_max) } else { loaded.append(&frames, tail.0, bytes_max) }
        });
        let list: Vec<Segment> = segments.iter().flat_map(|loaded| &loaded.list).cloned().collect();

        let state = &mut *self.state.lock();
        if let Some(oldest) = list.first() {
            self.schedule(
                state,
                oldest.expires_at.saturating_duration_since(Instant::now()).max(RETRY_INTERVAL),
            );
        }
        let stats = &mut state.stats;
        if let Some(error) = result.as_ref().err().filter(|_| !stats.is_failing) {
            tracing::warn!(log = self.config.name, %error, "the history cannot be written; writes and deletes continue without it");
        }
        stats.is_failing = result.is_err() || (stats.is_failing && records == 0);
        *(if result.is_ok() { &mut stats.written } else { &mut stats.lost }) += records;
        stats.bytes = list.iter().map(|segment| segment.bytes).sum();
        state.snapshot = match result {
            Err(error) if segments.is_none() => Err(error.to_string()),
            _ => Ok(Snapshot { segments: list, tail }),
        };
        (state.flushes_finished, state.busy_since) = (state.flushes_started, None);
        self.changed.notify_all();
    }
}

impl State {
    fn skip(&mut self, time_us: u64) {
        (self.tail, self.needs_checkpoint) = ((time_us, Link::Previous), true);
        self.stats.lost += 1;
    }

    fn is_stalled(&self) -> bool {
        self.busy_since.is_some_and(|since| since.elapsed() >= STALL_TIMEOUT)
    }
}
