//! Opens a member's store and recovers from any damage found in it.
//!
//! Damaged data is moved aside and never deleted. A node that has lost data durably records that it is
//! *behind* before it continues. In that state it answers 503 until it has caught up in a *session* (one
//! round of anti-entropy) with another member. A *bulk loss* is the loss of the whole store, or of an unknown
//! part of it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use command::exit::FatalError;
use gossip::meta::Meta;
use gossip::policy::startup;
use gossip::rules::Rules;
use settings::Settings;
use storage::{
    DataLoss, Engine, EngineError, EngineKind, EngineOptions, LossHandlerError, OpenedEngine, ReadFailure,
    Store, find_missing_data_marker,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::Node;
use crate::host::clock::wall_ms;
use crate::host::disk::files::{NODE_FILE, NodeFiles};
use crate::host::retry::Retry;
use crate::host::systemd;
use crate::member::runtime::disk_monitor;
use crate::member::state::NodeState;

/// An open store and the member's metadata. If data loss was found while opening the store, the metadata
/// records the loss and has been saved.
pub struct OpenedStore {
    pub store: Arc<Store>,
    pub meta: Meta,
    /// The time at which opening started, in milliseconds since the Unix epoch.
    pub open_started_ms: u64,
}

/// The state needed to open the store on a blocking thread.
struct StoreOpener {
    files: Arc<NodeFiles>,
    node_state: Arc<NodeState>,
    meta: Meta,
    cache_bytes: u64,
    /// The value of the `engine` setting.
    requested_engine: Option<EngineKind>,
}

impl Node {
    /// Opens the store and reports progress in the startup status. Transient errors are retried for as long
    /// as the `start_wait` setting allows, or without a limit if the node has served before.
    ///
    /// When a running store finds damaged records, the node reopens it. In that case, `reusable_engine` is
    /// the previous store's storage engine (sled or fjall), which is still open.
    ///
    /// Returns `None` if shutdown is requested first. The engine's log replay cannot be interrupted, so the
    /// opening thread is abandoned and dies with the process. This is as safe as a crash: the next start can
    /// use whatever the engine has written so far.
    ///
    /// # Errors
    /// Returns an error if the data directory cannot be used.
    pub(crate) async fn open_store(
        &self,
        meta: Meta,
        reusable_engine: Option<Arc<dyn Engine>>,
        shutdown: &CancellationToken,
    ) -> Result<Option<OpenedStore>, FatalError> {
        let (files, node_state) = (Arc::clone(&self.files), Arc::clone(&self.node_state));
        let (cache_bytes, requested_engine) = (self.settings.cache_memory, self.settings.engine);
        let mut opener = StoreOpener { files, node_state, meta, cache_bytes, requested_engine };
        let is_reopening = self.node_state.member().is_some();
        let mut retry = Retry::new(if is_reopening { Duration::MAX } else { self.settings.start_wait });
        let task = tokio::task::spawn_blocking(move || {
            let open_started_ms = wall_ms();
            opener.node_state.set_starting("opening the store".into());
            let mut result = match reusable_engine {
                Some(engine) => opener.open_with_engine(engine),
                None => opener.open(),
            };
            let store = loop {
                match result {
                    Ok(store) => break Arc::new(store),
                    Err(error) => {
                        opener.node_state.supervisor.record_failure_to_open();
                        opener.node_state.set_starting(error.to_string());
                        std::thread::sleep(retry.next_backoff(error)?);
                    }
                }
                result = opener.open();
            };
            opener.node_state.supervisor.add_store(opener.files.engine_dir(), &store);
            disk_monitor::measure_and_limit_hints(&opener.node_state.supervisor);
            Ok(OpenedStore { store, meta: opener.meta, open_started_ms })
        });
        let Some(result) = shutdown.run_until_cancelled(task).await else {
            tracing::info!(
                "shutdown was requested before the store was open; the next start will open it again"
            );
            return Ok(None);
        };
        result
            .map_err(|error| FatalError::Failed(format!("the store could not be opened: {error}")))?
            .map(Some)
    }
}

impl StoreOpener {
    /// Returns an error that makes the caller retry. The node has already locked the data directory, so the
    /// cause is probably temporary, such as a full disk.
    fn transient_error(&self, reason: impl ToString) -> FatalError {
        self.files.transient_dir_error(reason)
    }

    fn engine_error(&self, error: EngineError) -> FatalError {
        match error {
            EngineError::Damaged { .. } => self.files.corrupt_dir_error(error),
            error => self.transient_error(error),
        }
    }

    fn record_data_loss(&mut self) -> Result<(), FatalError> {
        record_data_loss(&self.files, &mut self.meta)
    }

    /// Opens the store in the engine directory.
    ///
    /// If the directory is damaged, it is replaced by a copy of its readable records. If the copy is unusable
    /// too, it is replaced by an empty directory, which the other members refill. A node with no other
    /// members leaves the directory in place, and its store rejects writes.
    fn open(&mut self) -> Result<Store, FatalError> {
        // The directory may be replaced below, so suspend the periodic check that it has not moved.
        self.files.dir().unwatch_engine_dir();
        let dir = self.files.engine_dir();
        if dir.is_symlink() && !dir.exists() {
            return Err(self.transient_error("`engine` is a symbolic link whose target is missing"));
        }
        let kind = self.engine_kind()?;
        self.node_state
            .damage
            .loss
            .load(&self.files, &self.meta)
            .map_err(|error| self.transient_error(error))?;
        self.node_state.supervisor.check_before_opening().map_err(|error| self.transient_error(error))?;
        tracing::info!(engine = %kind.name(), "opening the store");
        // The loss is recorded before the engine recreates its directory, so that a node killed in between
        // still knows that it is behind.
        if !self.files.has_engine_data() {
            // Report a loss to operators only if the node had data. `caught_up` is false on a node that has
            // just joined, and `should_record_data_loss` is false on one that has just created its cluster.
            if self.meta.caught_up && self.meta.should_record_data_loss() {
                self.node_state.damage.record_bulk_loss("the engine directory was missing");
                remember_loss(&self.node_state, &self.files, &self.meta)?;
            }
            self.record_data_loss()?;
        }
        let mut store = self.open_directory(kind)?;
        // The first attempt salvages (copies) the readable records. The second starts with an empty
        // directory.
        for may_salvage in [true, false] {
            let Some(reason) =
                self.meta.has_other_members().then(|| unreadable_reason(&store, &dir)).flatten()
            else {
                break;
            };
            // Salvaging helps only after a read failure. If the engine can read everything, a copy would
            // contain the same damaged records.
            let salvage = may_salvage && store.open_report().read_failure.is_some();
            // The engine must stop its threads and close its files before the directory is moved. A damaged
            // engine may panic while it does so.
            if catch_unwind(AssertUnwindSafe(|| drop(store))).is_err() {
                tracing::warn!("the engine panicked as it was closed");
            }
            kind.replace(&dir, &self.engine_options(), &reason, salvage)
                .map_err(|error| self.engine_error(error))?;
            store = self.open_directory(kind)?;
        }
        self.files.dir().watch_engine_dir().map_err(|error| self.transient_error(error))?;
        Ok(store)
    }

    /// Returns the kind of engine that created the directory. For a new directory, returns the requested
    /// kind.
    fn engine_kind(&self) -> Result<EngineKind, FatalError> {
        match (EngineKind::detect(&self.files.engine_dir()), self.requested_engine) {
            (Some(existing), Some(requested)) if existing != requested => {
                let (existing, requested) = (existing.name(), requested.name());
                Err(FatalError::EngineMismatch { path: self.files.path(), actual: existing, requested })
            }
            (existing, requested) => Ok(existing.or(requested).unwrap_or_default()),
        }
    }

    /// Returns the engine options. An engine with data may be replaced by an empty one only if other members
    /// can refill it.
    fn engine_options(&self) -> EngineOptions {
        EngineOptions {
            profile: storage::EngineProfile::Member,
            cache_bytes: self.cache_bytes,
            allow_empty_replacement: self.meta.has_other_members(),
        }
    }

    fn open_directory(&mut self, kind: EngineKind) -> Result<Store, FatalError> {
        let dir = self.files.engine_dir();
        let opened = kind.open(&dir, &self.engine_options()).map_err(|error| self.engine_error(error))?;
        // Test that the directory is writable. This runs after the engine has opened, because opening frees
        // the space left by an interrupted compaction.
        self.files.dir().check_writable().map_err(|error| self.transient_error(error))?;
        self.files.update_member_file().map_err(|error| self.transient_error(error))?;
        let OpenedEngine { engine, loss_description, created, cleared_pages } = opened;
        if !cleared_pages.is_empty() {
            let saved = self.node_state.damage.save_and_report_records(&self.files, &cleared_pages);
            saved.map_err(|error| self.transient_error(error))?;
        }
        if let Some(loss_description) = &loss_description {
            self.node_state.damage.record_bulk_loss(loss_description);
            remember_loss(&self.node_state, &self.files, &self.meta)?;
        }
        if created || loss_description.is_some() {
            self.record_data_loss()?;
        }
        // The metadata now records any loss, so the engine's marker file for it can be deleted.
        storage::remove_loss_marker(&dir).map_err(|error| self.transient_error(error))?;
        self.open_with_engine(engine)
    }

    /// Opens the store in `engine`, removing any damaged records.
    fn open_with_engine(&mut self, engine: Arc<dyn Engine>) -> Result<Store, FatalError> {
        let (node_state, files) = (&self.node_state, &self.files);
        let mut on_progress = |entries: u64| {
            node_state.set_starting(format!("opening the store: {entries} entries read"));
        };
        let mut persist_behind_state = |meta: &mut Meta| {
            record_data_loss(files, meta).and_then(|()| remember_loss(node_state, files, meta))
        };
        let mut report_damage = |loss: DataLoss<'_>| match loss {
            // A gap means that records are missing and their keys are unknown.
            DataLoss::Gap => {
                node_state.damage.record_bulk_loss(DataLoss::GAP_MESSAGE);
                Ok(())
            }
            DataLoss::Damaged(records) => node_state
                .damage
                .save_and_report_records(files, records)
                .map_err(|error| LossHandlerError::RecordsNotSaved(Arc::new(error))),
        };
        let result = startup::open_store(
            engine,
            &mut self.meta,
            &mut on_progress,
            &mut persist_behind_state,
            &mut report_damage,
        );
        let store = result.map_err(|error| self.transient_error(error))?;
        let report = store.open_report();
        // Records are verified with the cluster's digest key (the key of the keyed hash). A wrong key means
        // that the store and the metadata file do not belong together.
        if report.wrong_digest_key {
            let (damaged, total) = (report.damaged_count, report.damaged_count + report.intact_record_count);
            let reason =
                format!("{damaged} of its {total} records do not match the digest key in the file `member`");
            return Err(FatalError::IdentityMismatch { path: self.files.path(), reason });
        }
        Ok(store)
    }
}

/// Records a loss until it is healed or accepted. A failure does not keep a member from its peers, which may heal it.
fn remember_loss(node_state: &NodeState, files: &NodeFiles, meta: &Meta) -> Result<(), FatalError> {
    match node_state.damage.loss.record(files, (meta.cluster, meta.node)) {
        Err(error) if !meta.has_other_members() => Err(files.transient_dir_error(error)),
        _ => Ok(()),
    }
}

/// Durably records in the member's metadata that data was lost.
fn record_data_loss(files: &NodeFiles, meta: &mut Meta) -> Result<(), FatalError> {
    if meta.should_record_data_loss() && meta.caught_up && meta.has_other_members() {
        tracing::warn!(
            "records were lost; this node is behind until a session with another member completes"
        );
    }
    let saved = startup::persist_data_loss(meta, Rules::default(), |meta| files.try_save_meta(meta));
    saved.map_err(|error| files.transient_dir_error(error))
}

/// Returns the reason why the store is unreadable, if the cause is damaged data on disk.
fn unreadable_reason(store: &Store, dir: &Path) -> Option<String> {
    let report = store.open_report();
    match &report.read_failure {
        Some(ReadFailure { reason, is_damage: true }) => Some(reason.clone()),
        Some(ReadFailure { is_damage: false, .. }) => storage::find_bad_block(dir),
        None => store.stop_reason(),
    }
}

const DATA_DIR_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until the data directory is available. It is unavailable if it is empty and a marker file shows that
/// its data is elsewhere, for example on a volume that is not mounted yet. Returns false if shutdown is
/// requested first.
///
/// If the directory was moved away, the node waits only if it has no seeds (the addresses in the `join`
/// setting). A node with seeds can refill an empty directory from the cluster. For such a node, moving the
/// directory away is the normal way to start over.
pub(crate) async fn wait_for_data_dir(settings: &Settings, shutdown: &CancellationToken) -> bool {
    let (dir, mut warned) = (&settings.data_dir, false);
    let wait_if_moved = settings.join.is_empty();
    while let Some(marker) = find_missing_data_marker(dir, NODE_FILE, wait_if_moved) {
        if !std::mem::replace(&mut warned, true) {
            // The runbook quotes "what it held was not deleted". It means that the data exists elsewhere.
            let message = format!(
                "the data directory {} is empty, and what it held was not deleted: its disk is not mounted, or it was moved. \
                 This node waits for the data. To start with an empty directory, delete {}",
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
