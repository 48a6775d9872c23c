//! Supervises the disk of a member or a follower: hangs, free space, compaction, a moved data directory, and whether a
//! stopped store can be opened again.
//!
//! A `Supervisor` lives as long as the process, while stores and their `Replica`s are replaced. The watchdog is its only
//! permanent thread. Each role calls [`Supervisor::check_disk`] at its own pace, so an idle follower stays cheap.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use command::exit::FatalError;
use parking_lot::Mutex;
use settings::Settings;
use storage::{Reserve, Store};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use walkdir::WalkDir;

use super::batch;
use super::compaction::Compactor;
use super::tree::TREE_READS_MAX;
use crate::host::connection_limits::CONCURRENT_EXPORTS_MAX;
use crate::host::disk::disk_space::{DiskMeasurement, DiskSpace, ROOM_BYTES_MIN};
use crate::host::disk::files::NodeFiles;
use crate::host::disk::watchdog::{DiskOperation, Watchdog};

pub struct Supervisor {
    pub settings: Settings,
    pub watchdog: Arc<Watchdog>,
    pub disk_space: DiskSpace,
    pub tree_read_permits: Arc<Semaphore>,
    pub export_permits: Arc<Semaphore>,
    pub batch_permits: Arc<Semaphore>,
    /// Cancelled when the node must stop: after a shutdown has drained its clients, or if its data directory has moved.
    pub stop: CancellationToken,
    /// Unset until the data directory is locked, and on a follower that keeps its data in memory.
    files: OnceLock<Arc<NodeFiles>>,
    /// The stores on the disk, oldest first, each with its directory.
    stores: Mutex<Vec<(PathBuf, Weak<Store>)>>,
    compactor: Mutex<Compactor>,
    path_change_reason: OnceLock<String>,
    has_failed_to_open: AtomicBool,
    /// Set while a follower replaces a copy that it has given up, or resumes an incomplete one. The new copy
    /// may use the engine's headroom, so that it fits wherever the old one did.
    pub is_replacing_copy: AtomicBool,
}

impl Supervisor {
    pub fn new(settings: &Settings) -> Arc<Self> {
        Arc::new(Self {
            settings: settings.clone(),
            watchdog: Arc::default(),
            disk_space: DiskSpace::default(),
            tree_read_permits: Arc::new(Semaphore::new(TREE_READS_MAX)),
            export_permits: Arc::new(Semaphore::new(CONCURRENT_EXPORTS_MAX)),
            batch_permits: Arc::new(batch::permits(settings)),
            stop: CancellationToken::new(),
            files: OnceLock::new(),
            stores: Mutex::default(),
            compactor: Mutex::default(),
            path_change_reason: OnceLock::new(),
            has_failed_to_open: false.into(),
            is_replacing_copy: false.into(),
        })
    }

    /// Locks the data directory. If the disk is full, this also releases the reserve, so that the store can open.
    pub fn lock_data_dir(&self) -> Result<Arc<NodeFiles>, FatalError> {
        let mut files = self.track_opening(|| NodeFiles::open(&self.settings.data_dir))?;
        files.retries_saves_until = Some(self.stop.clone());
        let files = Arc::new(files);
        self.files.get_or_init(|| Arc::clone(&files));
        self.reserve();
        Ok(files)
    }

    /// Runs a short step of opening the data directory under the watchdog.
    pub fn track_opening<T>(&self, step: impl FnOnce() -> T) -> T {
        self.watchdog.tracker(DiskOperation::DataDirOpen).track(step)
    }

    fn reserve(&self) -> Option<Arc<Reserve>> {
        self.files.get().filter(|_| self.settings.disk_kept_free != Some(0)).map(|files| files.open_reserve())
    }

    /// Supervises a newly opened store until it is dropped.
    pub fn add_store(&self, dir: PathBuf, store: &Arc<Store>) {
        self.reserve().into_iter().for_each(|reserve| store.set_reserve(reserve));
        self.has_failed_to_open.store(false, Ordering::Relaxed);
        self.stores.lock().push((dir, Arc::downgrade(store)));
        self.refresh_budgets();
    }

    pub fn record_failure_to_open(&self) {
        self.has_failed_to_open.store(true, Ordering::Relaxed);
    }

    /// Returns whether the store cannot be opened, or a member's metadata cannot be saved.
    pub fn has_disk_error(&self) -> bool {
        self.has_failed_to_open.load(Ordering::Relaxed)
            || self.files.get().is_some_and(|files| files.save_error().is_some())
    }

    /// Returns the stores that are on disk and open, oldest first, each with its directory.
    pub fn open_stores(&self) -> Vec<(PathBuf, Arc<Store>)> {
        let mut stores = self.stores.lock();
        stores.retain(|(_, store)| store.strong_count() > 0);
        stores.iter().filter_map(|(dir, store)| Some((dir.clone(), store.upgrade()?))).collect()
    }

    /// Limits the data that each store accepts from other nodes, so that replication cannot fill the disk. Returns the
    /// measurement for the newest store.
    pub fn refresh_budgets(&self) -> Option<DiskMeasurement> {
        let mut newest = None;
        for (dir, store) in self.open_stores() {
            self.reserve().inspect(|reserve| reserve.release_or_refill());
            let keeps_headroom = !self.is_replacing_copy.load(Ordering::Relaxed);
            newest = DiskMeasurement::measure(&dir, keeps_headroom.then_some(&store)).inspect(|measured| {
                store.set_peer_budget(measured.peer_budget(self.settings.disk_kept_free))
            });
        }
        newest
    }

    /// Starts compaction if it may have work, and stops the node if its data directory has moved. The node would otherwise
    /// keep writing to a directory that it would not find after a restart. This may block on the disk.
    pub fn check_disk(self: &Arc<Self>) {
        if let Some(reason) = self.files.get().and_then(|files| files.dir().path_change_reason())
            && !self.stop.is_cancelled()
        {
            tracing::error!("{reason}; stopping");
            self.path_change_reason.get_or_init(|| reason);
            self.stop.cancel();
        }
        // The newest store is the one that receives entries.
        if let Some((dir, store)) =
            self.open_stores().pop().filter(|(_, store)| store.stop_reason().is_none())
        {
            self.compactor.lock().poll(self, dir, &store);
        }
    }

    /// Returns an error if the node has stopped because its data directory has moved.
    pub fn ensure_not_moved(&self) -> Result<(), FatalError> {
        let Some(reason) = self.path_change_reason.get() else { return Ok(()) };
        Err(FatalError::Failed(format!(
            "{reason}. The node stopped. Its data is still in the original directory; restart the node once \
             the path leads to the right data"
        )))
    }

    /// Fails if the disk rejects writes, which an engine could mistake for damage. A full disk passes, because opening
    /// the store may free space.
    pub fn check_before_opening(&self) -> io::Result<()> {
        match self.check_writable() {
            Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => Ok(()),
            result => result,
        }
    }

    fn check_writable(&self) -> io::Result<()> {
        self.files.get().map_or(Ok(()), |files| self.track_opening(|| files.dir().check_writable()))
    }

    /// Returns whether a store in `dir` could be opened again after a failure. This may block on the disk.
    ///
    /// An engine must be closed before it can be opened again, so a failed attempt leaves the node without reads. The
    /// stopped store therefore stays open while any cause of a failure is visible.
    pub fn can_reopen(&self, dir: &Path) -> bool {
        // An export keeps the engine open until it notices that the store has stopped.
        self.export_permits.available_permits() == CONCURRENT_EXPORTS_MAX
            && DiskMeasurement::measure(dir, None).is_none_or(|measured| {
                measured.peer_budget(None) >= ROOM_BYTES_MIN + storage::replay_space_bytes(dir)
            })
            && self.check_writable().is_ok()
            && are_files_writable(dir)
    }
}

/// Returns whether each file below `dir` can be opened for writing, be synced and grow. These files may be on another
/// disk than the data directory.
fn are_files_writable(dir: &Path) -> bool {
    let size_max = rlimit::Resource::FSIZE.get_soft().unwrap_or(u64::MAX);
    let is_writable = |path: &Path| {
        let file = File::options().write(true).open(path)?;
        file.sync_data()?;
        io::Result::Ok(file.metadata()?.len().saturating_add(ROOM_BYTES_MIN) <= size_max)
    };
    let mut files = WalkDir::new(dir).into_iter().flatten().filter(|entry| entry.file_type().is_file());
    files.all(|file| is_writable(file.path()).unwrap_or_else(|error| error.kind() == ErrorKind::NotFound))
}
