//! A member's three logs of changes: the writes under its `history_prefix`, the keys that its range deletes have saved,
//! and the removals that an undo must respect.
//!
//! `service::history` answers the requests that read them.

pub mod exchange;
mod recorder;
mod rollback;

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::UNIX_EPOCH;

use command::exit::FatalError;
use history::record::{Body, Link, Record};
use history::removals::RemovalIndex;
use history::{ChangeId, Log, LogConfig, LogStats, STALL_TIMEOUT};
use http_api::metric;
use model::prefix_to_percent;
use service::MetricsEncoder;
use settings::Settings;
use storage::small_file;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use self::exchange::Exchange;
pub use self::recorder::{Recorder, to_client};
pub use self::rollback::RollbackDetector;
use crate::host::disk::files::NodeFiles;

/// Times follow a clock that is set back by more than this.
const CLOCK_STEP_US: u64 = 1_000_000;

pub struct ChangeHistory {
    pub writes: Arc<Log>,
    pub deletes: Arc<Log>,
    pub removals: Arc<Log>,
    /// The index of the last task of an undo that needed one, with the ID of that task.
    pub removal_index: parking_lot::Mutex<Option<(u64, Arc<RemovalIndex>)>>,
    pub prefixes: Vec<Vec<u8>>,
    pub exchange: Exchange,
    running_deletes: parking_lot::Mutex<Vec<Weak<ChangeId>>>,
    last_time_us: AtomicU64,
    reader: Arc<Mutex<()>>,
    files: Arc<NodeFiles>,
}

pub fn wall_us() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64
}

/// The seal is the clock's reservation, because every run raises it, even one of a version without history.
/// It includes the creation time of that file, which tells a copy from the original.
fn read_seal(files: &NodeFiles) -> u64 {
    let path = files.dir().file_path("clock");
    let saved = small_file::load(&path).ok().flatten();
    let created = path.metadata().and_then(|file| file.created()).unwrap_or(UNIX_EPOCH);
    let reservation = saved.and_then(|saved| saved.bytes.try_into().ok()).map_or(0, u64::from_be_bytes);
    reservation ^ created.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64
}

/// Closes an existing directory of logs to other users, because the logs hold replaced and deleted values.
fn make_private(dir: &Path) {
    if dir.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o077 != 0)
        && let Err(error) = std::fs::set_permissions(dir, Permissions::from_mode(0o700))
    {
        tracing::warn!(%error, "other users may be able to read the directory `history`");
    }
}

impl ChangeHistory {
    /// Call this before the clock is opened.
    pub fn start(
        settings: &Settings,
        files: &Arc<NodeFiles>,
        is_new_member: bool,
    ) -> Result<Arc<Self>, FatalError> {
        make_private(&files.dir().file_path("history"));
        let start = |name, bytes_max, retention, prefixes, link| {
            let dir = files.dir().file_path("history").join(name);
            let config =
                LogConfig { name, dir, bytes_max, retention, prefixes, discards_existing: is_new_member };
            Log::start(config, wall_us(), link)
                .map_err(|error| FatalError::Failed(format!("cannot start the history thread: {error}")))
        };
        let prefixes =
            if settings.history_bytes_max > 0 { settings.history_prefix.clone() } else { Vec::new() };
        let encoded = prefixes.iter().map(|prefix| prefix_to_percent(prefix) + ",").collect();
        let link = if is_new_member { Link::Anything } else { Link::Seal(read_seal(files)) };
        // A new member marks its log of deletes as complete by creating the directory. If that is missing later, it was
        // removed, or the member has run a version without history.
        let deletes_dir = files.dir().file_path("history").join("deletes");
        if is_new_member {
            let _ = std::fs::create_dir_all(&deletes_dir);
        }
        // Removals must outlast the records of the changes before them, which can stay for a part of their time longer.
        let offered_for = match prefixes.is_empty() {
            true => settings.undo_retention,
            false => settings.undo_retention.max(settings.history_retention),
        };
        Ok(Arc::new(Self {
            removals: start(
                "removals",
                settings.undo_bytes_max / 4,
                offered_for + offered_for / 8,
                String::new(),
                link,
            )?,
            writes: start("writes", settings.history_bytes_max, settings.history_retention, encoded, link)?,
            // Saved keys are durable before they are deleted, so a crash leaves no gap in this log.
            deletes: start(
                "deletes",
                settings.undo_bytes_max,
                settings.undo_retention,
                String::new(),
                if deletes_dir.is_dir() { Link::Anything } else { link },
            )?,
            prefixes,
            exchange: Exchange::default(),
            removal_index: Default::default(),
            running_deletes: Default::default(),
            last_time_us: AtomicU64::new(0),
            reader: Arc::default(),
            files: Arc::clone(files),
        }))
    }

    /// Returns the time for a new record, which differs from all recent ones.
    pub fn next_time_us(&self) -> u64 {
        let now = wall_us();
        let next = |last: u64| if (now..now + CLOCK_STEP_US).contains(&last) { last + 1 } else { now };
        self.last_time_us
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(next(last)))
            .map_or(now, next)
    }

    pub fn append_removal(&self, body: Body<'_>) {
        if self.removals.config.bytes_max > 0 {
            self.removals.append(&Record { time_us: self.next_time_us(), body });
        }
    }

    /// Counts a range delete as running until the result is dropped.
    pub fn begin_delete(&self, id: ChangeId) -> Arc<ChangeId> {
        let (id, mut running) = (Arc::new(id), self.running_deletes.lock());
        running.retain(|other| other.strong_count() > 0);
        running.push(Arc::downgrade(&id));
        id
    }

    pub fn is_deleting(&self, id: &ChangeId) -> bool {
        let running = self.running_deletes.lock();
        running.iter().filter_map(Weak::upgrade).any(|other| *other == *id)
    }

    /// Runs `task` on a blocking thread. Tasks run one at a time, which bounds their memory, and the threads that a hung
    /// disk can hold.
    pub async fn with_files<T: Send + 'static>(
        self: &Arc<Self>,
        task: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (history, guard) = (Arc::clone(self), Arc::clone(&self.reader).lock_owned().await);
        spawn_blocking(move || {
            let _guard = guard;
            task(&history)
        })
        .await?
    }

    pub async fn purge(self: &Arc<Self>, prefix: Vec<u8>) -> io::Result<u64> {
        self.with_files(move |history| {
            let (writes, deletes) = (history.writes.purge(&prefix), history.deletes.purge(&prefix));
            Ok(writes? + deletes?)
        })
        .await
    }

    /// Lets the logs grow by `spare_bytes`, or shrinks them if that is negative. Saved deletes take precedence. Returns
    /// whether files were removed.
    pub fn fit_into(&self, spare_bytes: i64) -> bool {
        let (writes, deletes) = (self.writes.stats().bytes, self.deletes.stats().bytes);
        let removals = self.removals.stats().bytes;
        let available = (writes + deletes + removals).saturating_add_signed(spare_bytes);
        let for_removals = available / 8;
        let total = available - removals.min(for_removals);
        let for_writes = total.saturating_sub(deletes).min(total / 2);
        self.removals.limit_to(for_removals)
            | self.writes.limit_to(for_writes)
            | self.deletes.limit_to(total - writes.min(for_writes))
    }

    /// Records a clean stop. No write may be in flight. A start that has failed before the store was open leaves a gap
    /// among the removals instead, so that a restart loop adds no files.
    pub async fn close(self: Arc<Self>, has_store: bool) {
        let close = move || {
            // Only a further record reveals that the last ones were lost.
            if self.deletes.stats().lost > 0 {
                self.deletes.append(&Record { time_us: self.next_time_us(), body: Body::Stop { seal: 0 } });
            }
            self.deletes.close();
            for (log, is_on) in [
                (&self.writes, !self.prefixes.is_empty()),
                (&self.removals, has_store && self.removals.config.bytes_max > 0),
            ] {
                if is_on {
                    log.append(&Record {
                        time_us: self.next_time_us(),
                        body: Body::Stop { seal: read_seal(&self.files) },
                    });
                }
                log.close();
            }
        };
        let _ = timeout(STALL_TIMEOUT, spawn_blocking(close)).await;
    }

    pub fn encode_metrics(&self, encoder: &mut MetricsEncoder) {
        let series = |value: fn(LogStats) -> u64| {
            [&self.writes, &self.deletes, &self.removals].map(|log| ([log.config.name], value(log.stats())))
        };
        encoder.write_series(&metric::HISTORY_BYTES, series(|stats| stats.bytes));
        encoder.write_series(&metric::HISTORY_RECORDS, series(|stats| stats.written));
        encoder.write_series(&metric::HISTORY_LOST, series(|stats| stats.lost));
        encoder.write_series(&metric::HISTORY_FAILING, series(|stats| stats.is_failing.into()));
    }
}
