//! Opening a member's store, whatever has become of it: what is damaged is put beside and never deleted, and a node that
//! has lost something notes that it is behind before it goes on without it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use gossip::driver::startup;
use gossip::meta::Meta;
use gossip::rules::Rules;
use storage::{
    DataLoss, Engine, EngineError, EngineKind, EngineOptions, OpenedEngine, ReadFailure, Store,
    find_missing_data_marker,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::files::NodeFiles;
use super::member::NodeState;
use super::patience::Patience;
use super::{Node, systemd, wall_ms};
use crate::driver::files::NODE;
use crate::exit::Fatal;
use crate::settings::Settings;

/// A store, and the record of the member that it belongs to, which may have been changed on disk by opening it.
pub struct Opened {
    pub store: Arc<Store>,
    pub meta: Meta,
    /// When opening it began, in milliseconds since 1970.
    pub began_ms: u64,
}

/// What opening needs, on a thread that may wait for the disk.
struct Opening {
    files: Arc<NodeFiles>,
    node_state: Arc<NodeState>,
    meta: Meta,
    cache_bytes: u64,
    /// The engine that was asked for.
    asked: Option<EngineKind>,
}

impl Node {
    /// Opens the store, saying how far it is; in this engine if it was given up by a store that met damaged records. What the
    /// system refuses is tried again for a while. None if the node is told to stop meanwhile. The thread that opens it then ends
    /// with the process, wherever it is, as by a kill: the engine reads its log for as long as that takes, and what it has written
    /// by then the next start can use.
    ///
    /// # Errors
    /// The data directory cannot be used.
    pub(super) async fn open_store(
        &self,
        meta: Meta,
        engine: Option<Arc<dyn Engine>>,
        shutdown: &CancellationToken,
    ) -> Result<Option<Opened>, Fatal> {
        let (files, node_state) = (Arc::clone(&self.files), Arc::clone(&self.node_state));
        let (cache_bytes, asked) = (self.settings.cache_memory, self.settings.engine);
        let mut opening = Opening { files, node_state, meta, cache_bytes, asked };
        let mut patience = Patience::new(self.settings.start_wait);
        let opened = tokio::task::spawn_blocking(move || {
            let began_ms = wall_ms();
            opening.node_state.set_starting("opening the store".into());
            let mut opened = match engine {
                Some(engine) => opening.open_in(engine),
                None => opening.open(),
            };
            let store = loop {
                match opened {
                    Ok(store) => break store,
                    Err(why) => {
                        opening.node_state.set_starting(why.to_string());
                        std::thread::sleep(patience.pause(why)?);
                    }
                }
                opened = opening.open();
            };
            Ok(Opened { store: Arc::new(store), meta: opening.meta, began_ms })
        });
        let Some(opened) = shutdown.run_until_cancelled(opened).await else {
            tracing::info!("told to stop before the store was open; the next start begins with that again");
            return Ok(None);
        };
        opened.map_err(|error| Fatal::Failed(format!("the store could not be opened: {error}")))?.map(Some)
    }
}

impl Opening {
    /// The system refuses something for now, as where a disk is full: the data directory itself could be taken.
    fn unusable(&self, reason: impl ToString) -> Fatal {
        unusable(&self.files, reason)
    }

    fn engine_failed(&self, error: EngineError) -> Fatal {
        match error {
            EngineError::Damaged { .. } => self.files.damaged_file(error),
            error => self.unusable(error),
        }
    }

    fn note_lost(&mut self) -> Result<(), Fatal> {
        note_lost(&self.files, &mut self.meta)
    }

    /// Opens the engine's folder. Where it cannot be read through, what can be read of it takes its place, or else an empty one,
    /// to be filled by the others; if there are none it stays, and the store takes no writes.
    fn open(&mut self) -> Result<Store, Fatal> {
        self.files.dir().unwatch_engine();
        let dir = self.files.engine();
        if dir.is_symlink() && !dir.exists() {
            return Err(self.unusable("engine is a symbolic link whose target is missing"));
        }
        let kind = self.kind()?;
        tracing::info!(engine = %kind.name(), "opening the store");
        // Noted before the engine makes its folder again: a node killed in between must not forget that it is behind.
        if !self.files.has_engine() {
            // Who has just joined, or founded, had none.
            if self.meta.caught_up && self.meta.should_record_data_loss() {
                self.node_state.damage.lost("the engine's folder was gone");
            }
            self.note_lost()?;
        }
        let mut store = self.open_folder(kind)?;
        for may_mend in [true, false] {
            let Some(why) = unreadable(&store).filter(|_| self.meta.has_other_members()) else { break };
            // Where the engine reads all that it holds, and records are damaged, a copy would hold the same.
            let mend = may_mend && store.open_report().read_failure.is_some();
            // Its threads and files must be gone before the folder is; an engine in that state may panic on its way.
            if catch_unwind(AssertUnwindSafe(|| drop(store))).is_err() {
                tracing::warn!("the engine panicked as it was closed");
            }
            kind.replace(&dir, &self.options(), &why, mend).map_err(|error| self.engine_failed(error))?;
            store = self.open_folder(kind)?;
        }
        self.files.dir().watch_engine().map_err(|error| self.unusable(error))?;
        Ok(store)
    }

    /// The engine that made the folder. A new one is made by that which was asked for.
    fn kind(&self) -> Result<EngineKind, Fatal> {
        match (EngineKind::detect(&self.files.engine()), self.asked) {
            (Some(made), Some(asked)) if made != asked => {
                let (made, asked) = (made.name(), asked.name());
                Err(Fatal::OtherEngine { path: self.files.path(), made, asked })
            }
            (made, asked) => Ok(made.or(asked).unwrap_or_default()),
        }
    }

    /// Only where others can fill it an empty engine may take the place of one that holds something.
    fn options(&self) -> EngineOptions {
        EngineOptions {
            cache_bytes: self.cache_bytes,
            allow_empty_replacement: self.meta.has_other_members(),
        }
    }

    fn open_folder(&mut self, kind: EngineKind) -> Result<Store, Fatal> {
        let dir = self.files.engine();
        let opened = kind.open(&dir, &self.options()).map_err(|error| self.engine_failed(error))?;
        // Only now can a full disk stop the start: the engine has removed what an interrupted merge left behind.
        self.files.dir().probe().map_err(|error| self.unusable(error))?;
        let OpenedEngine { engine, losses, created } = opened;
        if let Some(losses) = &losses {
            self.node_state.damage.lost(losses);
        }
        if created || losses.is_some() {
            self.note_lost()?;
        }
        storage::clear_losses(&dir).map_err(|error| self.unusable(error))?;
        self.open_in(engine)
    }

    /// Opens the store in an engine, without the records that are damaged.
    fn open_in(&mut self, engine: Arc<dyn Engine>) -> Result<Store, Fatal> {
        let (node_state, files) = (&self.node_state, &self.files);
        let mut progress = |entries: u64| {
            node_state.set_starting(format!("opening the store: {entries} entries read"));
        };
        let mut lost = |record: &mut Meta| note_lost(files, record).map_err(|error| error.to_string());
        let mut set_aside = |loss: DataLoss<'_>| match loss {
            DataLoss::Gap => {
                node_state.damage.lost(DataLoss::GAP_MESSAGE);
                Ok(())
            }
            DataLoss::Damaged(records) => node_state.damage.set_aside(files, records),
        };
        let opened = startup::open_store(engine, &mut self.meta, &mut progress, &mut lost, &mut set_aside);
        let store = opened.map_err(|error| self.unusable(error))?;
        let report = store.open_report();
        if report.wrong_digest_key {
            let (failed, all) = (report.corrupt_count, report.corrupt_count + report.entries);
            let why =
                format!("{failed} of its {all} records do not match the digest key in the file `member`");
            return Err(Fatal::WrongIdentity { path: self.files.path(), why });
        }
        Ok(store)
    }
}

fn unusable(files: &NodeFiles, reason: impl ToString) -> Fatal {
    Fatal::DataDirUnusable { path: files.path(), reason: reason.to_string(), may_pass: true }
}

/// Notes, durably, that records are lost.
fn note_lost(files: &NodeFiles, record: &mut Meta) -> Result<(), Fatal> {
    if record.should_record_data_loss() && record.caught_up && record.has_other_members() {
        tracing::warn!(
            "records were lost; this node is behind until a session with another member completes"
        );
    }
    let saved = startup::persist_data_loss(record, Rules::default(), |record| files.save_meta(record));
    saved.map_err(|error| unusable(files, error))
}

/// Why the engine of this store cannot be read, if what is on disk is at fault.
fn unreadable(store: &Store) -> Option<String> {
    let report = store.open_report();
    match &report.read_failure {
        Some(ReadFailure { reason: why, is_damage: true }) => Some(why.clone()),
        Some(ReadFailure { is_damage: false, .. }) => None,
        None => store.stop_reason(),
    }
}

// A start before the disk with the data is there: an empty folder in its place is left alone.

const LOOKED_EVERY: Duration = Duration::from_secs(1);

/// Waits while the data directory is empty and its data elsewhere. Whether to go on: not where the node is told to stop.
///
/// A folder that was moved away counts where nobody could fill a new one. Where there are seeds it is how a node is replaced.
pub(super) async fn until_there(settings: &Settings, shutdown: &CancellationToken) -> bool {
    let (dir, mut told) = (&settings.data_dir, false);
    while let Some(mark) = find_missing_data_marker(dir, NODE, settings.join.is_empty()) {
        if !std::mem::replace(&mut told, true) {
            let why = format!(
                "the data directory {} is empty, and what it held was not deleted: its disk is not mounted, or it was moved. \
                 This node waits for it. To begin with an empty one delete {}",
                dir.display(),
                mark.display()
            );
            tracing::warn!("{why}");
            systemd::status(&why);
        }
        if shutdown.run_until_cancelled(sleep(LOOKED_EVERY)).await.is_none() {
            return false;
        }
    }
    true
}
