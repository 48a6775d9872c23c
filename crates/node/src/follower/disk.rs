//! A follower's files.
//!
//! | file | contents |
//! |---|---|
//! | `node` | the node ID, which only status reports show |
//! | `follower` | the metadata (`FollowerMeta`), which names the store in use |
//! | `requires-token`, `revoked` | nothing; they stand for flags of the metadata that a full disk has refused |
//! | `redis-db0-prefix` | the prefix of the cluster's Redis database 0 |
//! | `replicas/N/` | a store. There are two only during a reset, or after damage |
//! | `replica.damaged/` | a copy that cannot be served, until it has a replacement |
//! | `reserve` | no data, only disk space that is released when the disk is full |

use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use command::exit::FatalError;
use follow::{Disk, FollowerMeta, RecoveredReplica};
use model::{DigestKey, NodeId};
use settings::Settings;
use storage::small_file::{self, SmallFileError};
use storage::{
    EngineError, EngineKind, EngineOptions, EngineProfile, GcBounds, MemoryEngine, REPLICAS_DIR, Store,
    StoreError,
};

use super::access_markers;
use super::damaged_copy::{self, META_FILE};
use crate::host::disk::disk_space::{DiskMeasurement, ROOM_BYTES_MIN};
use crate::host::disk::files::{NODE_FILE, NodeFiles, is_member_directory};
use crate::replica::Supervisor;

/// How long reopening waits for the requests and threads that use the stopped store.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct FollowerDisk {
    /// `None` if the follower keeps its data in memory.
    files: Option<Arc<NodeFiles>>,
    supervisor: Arc<Supervisor>,
    /// The engine that the settings request, or else the engine of the saved replica.
    engine: Option<EngineKind>,
    options: EngineOptions,
    kept_free: Option<u64>,
    /// The stores that have a directory, by number.
    stores: Vec<(u64, Weak<Store>)>,
    /// The store that the saved metadata names.
    saved_number: Option<u64>,
    last_number: u64,
    /// Whether the saved store has lost records, so that it is kept when the follower gives it up.
    has_lost_records: bool,
}

impl FollowerDisk {
    /// Locks the data directory.
    pub fn open(settings: &Settings, supervisor: &Arc<Supervisor>) -> Result<Self, FatalError> {
        let path = &settings.data_dir;
        if !settings.memory && is_member_directory(path) {
            return Err(FatalError::InvalidSettings(format!(
                "the data directory {} belongs to a member, which cannot become a follower: remove --follow, or \
                 choose an empty --data-dir",
                path.display()
            )));
        }
        if settings.require_data && !path.join(META_FILE).exists() {
            return Err(FatalError::DataDirEmpty { path: path.clone() });
        }
        let files = (!settings.memory).then(|| supervisor.lock_data_dir()).transpose()?;
        if let Some(files) = &files {
            files::create_dir_durably(&files.dir().file_path(REPLICAS_DIR))
                .map_err(|error| files.unusable_dir_error(error))?;
        }
        Ok(Self {
            supervisor: Arc::clone(supervisor),
            files,
            engine: settings.engine,
            options: EngineOptions {
                cache_bytes: settings.cache_memory,
                allow_empty_replacement: true,
                profile: EngineProfile::Follower,
            },
            kept_free: settings.disk_kept_free,
            stores: Vec::new(),
            saved_number: None,
            last_number: 0,
            has_lost_records: false,
        })
    }

    /// Returns the saved node ID. Only status reports use it, so a damaged file is replaced.
    pub fn node_id(&self) -> Result<Option<NodeId>, FatalError> {
        let load = |files: &NodeFiles| {
            files.load_or_create_node_id(None).or_else(|error| {
                small_file::remove(&files.dir().file_path(NODE_FILE)).map_err(|_| error)?;
                files.load_or_create_node_id(None)
            })
        };
        self.files.as_deref().map(load).transpose()
    }

    /// Opens the saved replica, and deletes all other stores. A replica that is too damaged to open is moved
    /// aside.
    pub fn recover(&mut self) -> Result<Option<RecoveredReplica>, FatalError> {
        self.try_recover().inspect_err(|_| self.supervisor.record_failure_to_open())
    }

    fn try_recover(&mut self) -> Result<Option<RecoveredReplica>, FatalError> {
        let Some(files) = &self.files else { return Ok(None) };
        self.supervisor.check_before_opening().map_err(|error| files.unusable_dir_error(error))?;
        let recovered = match self.open_saved_replica(files) {
            Ok(recovered) => recovered,
            Err(RecoveryError::Fatal(error)) => return Err(error),
            Err(RecoveryError::Damaged(reason)) => {
                tracing::error!(%reason, "the store is damaged; this follower starts again with an empty one");
                damaged_copy::keep(files)
                    .and_then(|()| remove_meta_file(files))
                    .map_err(|error| files.unusable_dir_error(error))?;
                None
            }
        };
        let kept_dir = recovered.as_ref().map(|recovered| store_dir(files, recovered.meta.store_number));
        self.engine = self.engine.or(kept_dir.as_deref().and_then(EngineKind::detect));
        let remove_others = || {
            for entry in fs::read_dir(files.dir().file_path(REPLICAS_DIR))? {
                let path = entry?.path();
                if Some(&path) != kept_dir.as_ref() && path.is_dir() && !damaged_copy::is_copy(&path) {
                    fs::remove_dir_all(path)?;
                }
            }
            io::Result::Ok(())
        };
        remove_others().map_err(|error| files.unusable_dir_error(error))?;
        self.stores.clear();
        self.has_lost_records = recovered.as_ref().is_some_and(|recovered| recovered.has_lost_records);
        self.saved_number = None;
        if let Some(RecoveredReplica { meta, store, .. }) = &recovered {
            (self.saved_number, self.last_number) = (Some(meta.store_number), meta.store_number);
            self.supervisor.is_replacing_copy.store(meta.complete.is_none(), Ordering::Relaxed);
            self.stores.push((meta.store_number, Arc::downgrade(store)));
            self.supervisor.add_store(store_dir(files, meta.store_number), store);
        }
        Ok(recovered)
    }

    fn open_saved_replica(&self, files: &NodeFiles) -> Result<Option<RecoveredReplica>, RecoveryError> {
        let fatal =
            |reason: &dyn ToString| RecoveryError::Fatal(files.unusable_dir_error(reason.to_string()));
        let mut meta = match small_file::load(&files.dir().file_path(META_FILE)) {
            Ok(None) => return Ok(None),
            Ok(Some(saved)) if !(1..=FollowerMeta::VERSION).contains(&saved.version) => {
                let reason =
                    format!("its format has version {}, not {}", saved.version, FollowerMeta::VERSION);
                return Err(RecoveryError::Fatal(FatalError::NewerFormat { path: files.path(), reason }));
            }
            Ok(Some(saved)) => FollowerMeta::decode(&saved.bytes).map_err(RecoveryError::damaged)?,
            Err(error @ SmallFileError::Damaged { .. }) => return Err(RecoveryError::damaged(error)),
            Err(error) => return Err(fatal(&error)),
        };
        access_markers::apply(files, &mut meta);
        let dir = store_dir(files, meta.store_number);
        let kind =
            EngineKind::detect(&dir).ok_or_else(|| RecoveryError::damaged("its directory is missing"))?;
        if let Some(requested) = self.engine.filter(|requested| *requested != kind) {
            return Err(RecoveryError::Fatal(FatalError::InvalidSettings(format!(
                "the data directory was created with {}, not {}: remove --engine, or choose an empty --data-dir",
                kind.name(),
                requested.name()
            ))));
        }
        let opened =
            kind.open(&dir, &self.options).map_err(|error| RecoveryError::from_engine(files, error))?;
        let store = Store::open_unamended(opened.engine, meta.digest_key.clone(), meta.gc_bounds()).map_err(
            |error| match error {
                StoreError::Engine(error) => RecoveryError::from_engine(files, error),
                error => fatal(&error),
            },
        )?;
        // A read fails by itself if its record is damaged or unreadable, so the other records can still be served.
        let report = store.open_report();
        let has_lost_records =
            opened.loss_description.is_some() || report.gap.is_some() || report.wrong_digest_key;
        Ok(Some(RecoveredReplica { meta, store: Arc::new(store), has_lost_records }))
    }

    /// Deletes the stores that have been replaced and have no readers left. A failed attempt is repeated.
    pub fn remove_unused_stores(&mut self) {
        let Some(files) = &self.files else { return };
        self.stores.retain(|(number, store)| {
            store.strong_count() > 0
                || self.saved_number == Some(*number)
                || fs::remove_dir_all(store_dir(files, *number))
                    .is_err_and(|error| error.kind() != ErrorKind::NotFound)
        });
    }
}

impl Disk for FollowerDisk {
    fn refresh_budgets(&self) {
        self.supervisor.refresh_budgets();
    }

    fn reopen(&mut self) -> io::Result<Option<RecoveredReplica>> {
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while !self.supervisor.open_stores().is_empty() {
            if Instant::now() >= deadline {
                return Err(io::Error::other("a request still uses the stopped store"));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        self.recover().map_err(|error| io::Error::other(error.to_string()))
    }

    fn has_room(&self) -> bool {
        self.files
            .as_ref()
            .is_none_or(|files| self.supervisor.can_reopen(&files.dir().file_path(REPLICAS_DIR)))
    }

    fn has_room_for_one_copy(&self, missing_bytes: Option<u64>) -> bool {
        let stores = self.supervisor.open_stores();
        let [(dir, served), .., (_, staged)] = &stores[..] else { return false };
        // The new copy is no larger than the old one. It is much smaller if data was deleted or overwritten.
        let growth = missing_bytes.map_or(u64::MAX, |bytes| bytes.saturating_add(bytes / 4));
        let freed = served.disk_usage().stored.saturating_sub(growth).max(staged.disk_usage().stored);
        DiskMeasurement::measure(dir, Some(served)).is_none_or(|measured| {
            measured.after_freeing(freed).with_half_headroom().peer_budget(self.kept_free) >= ROOM_BYTES_MIN
        })
    }

    fn create_store(&mut self, digest_key: &DigestKey) -> io::Result<(u64, Arc<Store>)> {
        self.last_number += 1;
        let open = |engine| {
            Store::open(engine, digest_key.clone(), GcBounds::default(), &mut |_| {})
                .map(Arc::new)
                .map_err(io::Error::other)
        };
        let Some(files) = &self.files else {
            return Ok((self.last_number, open(Arc::new(MemoryEngine::new()))?));
        };
        // An upstream of the same cluster has the data, so the damaged copy must not keep the new one from fitting.
        if !damaged_copy::leaves_room(files, self.kept_free) {
            damaged_copy::remove_if(files, |old| old.digest_key.0 == digest_key.0);
        }
        let opened = self
            .engine
            .unwrap_or(EngineKind::Fjall)
            .open(&store_dir(files, self.last_number), &self.options)
            .map_err(io::Error::other);
        let store = opened.and_then(|opened| open(opened.engine));
        // The directory of a failed attempt is registered too, so that it is deleted.
        self.stores.push((self.last_number, store.as_ref().map_or_else(|_| Weak::new(), Arc::downgrade)));
        let store = store?;
        self.supervisor.add_store(store_dir(files, self.last_number), &store);
        Ok((self.last_number, store))
    }

    fn save_meta(&mut self, meta: &FollowerMeta) -> io::Result<()> {
        if let Some(files) = &self.files {
            if let Err(error) =
                small_file::save(&files.dir().file_path(META_FILE), meta.version(), &meta.encode())
            {
                access_markers::set(files, meta)?;
                return Err(io::Error::other(error));
            }
            access_markers::clear(files)?;
            if meta.complete.is_some() {
                self.supervisor.is_replacing_copy.store(false, Ordering::Relaxed);
                damaged_copy::remove_if(files, |old| {
                    old.lineage == meta.lineage || meta.lineage.succeeds(&old.lineage)
                });
            }
        }
        self.saved_number = Some(meta.store_number);
        Ok(())
    }

    fn remove_meta(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.has_lost_records) {
            self.files.as_deref().map_or(Ok(()), damaged_copy::keep)?;
        }
        self.files.as_deref().map_or(Ok(()), remove_meta_file)?;
        self.supervisor.is_replacing_copy.store(true, Ordering::Relaxed);
        self.saved_number = None;
        Ok(())
    }
}

enum RecoveryError {
    Damaged(String),
    Fatal(FatalError),
}

impl RecoveryError {
    fn damaged(reason: impl ToString) -> Self {
        Self::Damaged(reason.to_string())
    }

    fn from_engine(files: &NodeFiles, error: EngineError) -> Self {
        match error {
            EngineError::Io { .. } => Self::Fatal(files.transient_dir_error(error)),
            _ if error.is_damage() => Self::damaged(error),
            _ => Self::Fatal(files.unusable_dir_error(error)),
        }
    }
}

fn store_dir(files: &NodeFiles, number: u64) -> PathBuf {
    files.dir().file_path(REPLICAS_DIR).join(number.to_string())
}

fn remove_meta_file(files: &NodeFiles) -> io::Result<()> {
    small_file::remove(&files.dir().file_path(META_FILE))
}
