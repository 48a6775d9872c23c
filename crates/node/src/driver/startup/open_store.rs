//! Opening a member's store, whatever has become of it: what is damaged is put beside and never deleted, and a node that
//! has lost something notes that it is behind before it goes on without it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use gossip::meta::Meta;
use gossip::policy::startup;
use gossip::rules::Rules;
use storage::{
    DataLoss, Engine, EngineError, EngineKind, EngineOptions, OpenedEngine, ReadFailure, Store,
    find_missing_data_marker,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::retry::Retry;
use super::systemd;
use crate::driver::Node;
use crate::driver::disk::files::NODE_FILE;
use crate::driver::disk::files::NodeFiles;
use crate::driver::state::NodeState;
use crate::driver::wall_ms;
use crate::exit::FatalError;
use crate::settings::Settings;

/// A store, and the record of the member that it belongs to, which may have been changed on disk by opening it.
pub struct OpenedStore {
    pub store: Arc<Store>,
    pub meta: Meta,
    /// When opening it began, in milliseconds since 1970.
    pub open_started_ms: u64,
}

/// What opening needs, on a thread that may wait for the disk.
struct StoreOpener {
    files: Arc<NodeFiles>,
    node_state: Arc<NodeState>,
    meta: Meta,
    cache_bytes: u64,
    /// The engine that was asked for.
    requested_engine: Option<EngineKind>,
}

impl Node {
    /// Opens the store, saying how far it is; in this engine if it was given up by a store that met damaged records. What the
    /// system refuses is tried again for a while. None if the node is told to stop meanwhile. The thread that opens it then ends
    /// with the process, wherever it is, as by a kill: the engine reads its log for as long as that takes, and what it has written
    /// by then the next start can use.
    ///
    /// # Errors
    /// The data directory cannot be used.
    pub(crate) async fn open_store(
        &self,
        meta: Meta,
        engine: Option<Arc<dyn Engine>>,
        shutdown: &CancellationToken,
    ) -> Result<Option<OpenedStore>, FatalError> {
        let (files, node_state) = (Arc::clone(&self.files), Arc::clone(&self.node_state));
        let (cache_bytes, requested_engine) = (self.settings.cache_memory, self.settings.engine);
        let mut opener = StoreOpener { files, node_state, meta, cache_bytes, requested_engine };
        let mut retry = Retry::new(self.settings.start_wait);
        let task = tokio::task::spawn_blocking(move || {
            let open_started_ms = wall_ms();
            opener.node_state.set_starting("opening the store".into());
            let mut result = match engine {
                Some(engine) => opener.open_with_engine(engine),
                None => opener.open(),
            };
            let store = loop {
                match result {
                    Ok(store) => break store,
                    Err(error) => {
                        opener.node_state.set_starting(error.to_string());
                        std::thread::sleep(retry.next_backoff(error)?);
                    }
                }
                result = opener.open();
            };
            Ok(OpenedStore { store: Arc::new(store), meta: opener.meta, open_started_ms })
        });
        let Some(result) = shutdown.run_until_cancelled(task).await else {
            tracing::info!("told to stop before the store was open; the next start begins with that again");
            return Ok(None);
        };
        result
            .map_err(|error| FatalError::Failed(format!("the store could not be opened: {error}")))?
            .map(Some)
    }
}

impl StoreOpener {
    /// The system refuses something for now, as where a disk is full: the data directory itself could be taken.
    fn unusable_error(&self, reason: impl ToString) -> FatalError {
        unusable_error(&self.files, reason)
    }

    fn engine_error(&self, error: EngineError) -> FatalError {
        match error {
            EngineError::Damaged { .. } => self.files.damaged_error(error),
            error => self.unusable_error(error),
        }
    }

    fn record_data_loss(&mut self) -> Result<(), FatalError> {
        record_data_loss(&self.files, &mut self.meta)
    }

    /// Opens the engine's folder. Where it cannot be read through, what can be read of it takes its place, or else an empty one,
    /// to be filled by the others; if there are none it stays, and the store takes no writes.
    fn open(&mut self) -> Result<Store, FatalError> {
        self.files.dir().unwatch_engine();
        let dir = self.files.engine_dir();
        if dir.is_symlink() && !dir.exists() {
            return Err(self.unusable_error("engine is a symbolic link whose target is missing"));
        }
        let kind = self.engine_kind()?;
        tracing::info!(engine = %kind.name(), "opening the store");
        // Noted before the engine makes its folder again: a node killed in between must not forget that it is behind.
        if !self.files.has_engine_data() {
            // Who has just joined, or founded, had none.
            if self.meta.caught_up && self.meta.should_record_data_loss() {
                self.node_state.damage.record_bulk_loss("the engine's folder was gone");
            }
            self.record_data_loss()?;
        }
        let mut store = self.open_directory(kind)?;
        for may_salvage in [true, false] {
            let Some(reason) = unreadable_reason(&store).filter(|_| self.meta.has_other_members()) else {
                break;
            };
            // Where the engine reads all that it holds, and records are damaged, a copy would hold the same.
            let salvage = may_salvage && store.open_report().read_failure.is_some();
            // Its threads and files must be gone before the folder is; an engine in that state may panic on its way.
            if catch_unwind(AssertUnwindSafe(|| drop(store))).is_err() {
                tracing::warn!("the engine panicked as it was closed");
            }
            kind.replace(&dir, &self.engine_options(), &reason, salvage)
                .map_err(|error| self.engine_error(error))?;
            store = self.open_directory(kind)?;
        }
        self.files.dir().watch_engine().map_err(|error| self.unusable_error(error))?;
        Ok(store)
    }

    /// The engine that made the folder. A new one is made by that which was asked for.
    fn engine_kind(&self) -> Result<EngineKind, FatalError> {
        match (EngineKind::detect(&self.files.engine_dir()), self.requested_engine) {
            (Some(existing), Some(requested)) if existing != requested => {
                let (existing, requested) = (existing.name(), requested.name());
                Err(FatalError::EngineMismatch { path: self.files.path(), actual: existing, requested })
            }
            (existing, requested) => Ok(existing.or(requested).unwrap_or_default()),
        }
    }

    /// Only where others can fill it an empty engine may take the place of one that holds something.
    fn engine_options(&self) -> EngineOptions {
        EngineOptions {
            cache_bytes: self.cache_bytes,
            allow_empty_replacement: self.meta.has_other_members(),
        }
    }

    fn open_directory(&mut self, kind: EngineKind) -> Result<Store, FatalError> {
        let dir = self.files.engine_dir();
        let opened = kind.open(&dir, &self.engine_options()).map_err(|error| self.engine_error(error))?;
        // Only now can a full disk stop the start: the engine has removed what an interrupted merge left behind.
        self.files.dir().probe().map_err(|error| self.unusable_error(error))?;
        let OpenedEngine { engine, losses, created } = opened;
        if let Some(losses) = &losses {
            self.node_state.damage.record_bulk_loss(losses);
        }
        if created || losses.is_some() {
            self.record_data_loss()?;
        }
        storage::clear_losses(&dir).map_err(|error| self.unusable_error(error))?;
        self.open_with_engine(engine)
    }

    /// Opens the store in an engine, without the records that are damaged.
    fn open_with_engine(&mut self, engine: Arc<dyn Engine>) -> Result<Store, FatalError> {
        let (node_state, files) = (&self.node_state, &self.files);
        let mut on_progress = |entries: u64| {
            node_state.set_starting(format!("opening the store: {entries} entries read"));
        };
        let mut on_data_loss =
            |meta: &mut Meta| record_data_loss(files, meta).map_err(|error| error.to_string());
        let mut on_damage = |loss: DataLoss<'_>| match loss {
            DataLoss::Gap => {
                node_state.damage.record_bulk_loss(DataLoss::GAP_MESSAGE);
                Ok(())
            }
            DataLoss::Damaged(records) => node_state.damage.record_damaged(files, records),
        };
        let result =
            startup::open_store(engine, &mut self.meta, &mut on_progress, &mut on_data_loss, &mut on_damage);
        let store = result.map_err(|error| self.unusable_error(error))?;
        let report = store.open_report();
        if report.wrong_digest_key {
            let (corrupt, total) = (report.corrupt_count, report.corrupt_count + report.entries);
            let reason =
                format!("{corrupt} of its {total} records do not match the digest key in the file `member`");
            return Err(FatalError::IdentityMismatch { path: self.files.path(), reason });
        }
        Ok(store)
    }
}

fn unusable_error(files: &NodeFiles, reason: impl ToString) -> FatalError {
    FatalError::DataDirUnusable { path: files.path(), reason: reason.to_string(), is_transient: true }
}

/// Notes, durably, that records are lost.
fn record_data_loss(files: &NodeFiles, meta: &mut Meta) -> Result<(), FatalError> {
    if meta.should_record_data_loss() && meta.caught_up && meta.has_other_members() {
        tracing::warn!(
            "records were lost; this node is behind until a session with another member completes"
        );
    }
    let saved = startup::persist_data_loss(meta, Rules::default(), |meta| files.save_meta(meta));
    saved.map_err(|error| unusable_error(files, error))
}

/// Why the engine of this store cannot be read, if what is on disk is at fault.
fn unreadable_reason(store: &Store) -> Option<String> {
    let report = store.open_report();
    match &report.read_failure {
        Some(ReadFailure { reason, is_damage: true }) => Some(reason.clone()),
        Some(ReadFailure { is_damage: false, .. }) => None,
        None => store.stop_reason(),
    }
}

// A start before the disk with the data is there: an empty folder in its place is left alone.

const DATA_DIR_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits while the data directory is empty and its data elsewhere. Whether to go on: not where the node is told to stop.
///
/// A folder that was moved away counts where nobody could fill a new one. Where there are seeds it is how a node is replaced.
pub(crate) async fn wait_for_data_dir(settings: &Settings, shutdown: &CancellationToken) -> bool {
    let (dir, mut warned) = (&settings.data_dir, false);
    while let Some(marker) = find_missing_data_marker(dir, NODE_FILE, settings.join.is_empty()) {
        if !std::mem::replace(&mut warned, true) {
            let message = format!(
                "the data directory {} is empty, and what it held was not deleted: its disk is not mounted, or it was moved. \
                 This node waits for it. To begin with an empty one delete {}",
                dir.display(),
                marker.display()
            );
            tracing::warn!("{message}");
            systemd::notify_status(&message);
        }
        if shutdown.run_until_cancelled(sleep(DATA_DIR_POLL_INTERVAL)).await.is_none() {
            return false;
        }
    }
    true
}
