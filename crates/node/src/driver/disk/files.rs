//! What a node keeps in its data directory apart from the data.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use gossip::meta::Meta;
use model::{ClusterId, Entry, Key, NodeId};
use storage::small_file::{self, SmallFileError};
use storage::{DamagedRecord, DataDir, DataDirError, EngineKind, QuarantineError, QuarantineWriter};

use crate::driver::runtime::clock::SharedClock;
use crate::exit::FatalError;

const FILE_VERSION: u32 = 1;
/// The file with the node's id: every data directory that was used has it.
pub(crate) const NODE_FILE: &str = "node";
const MEMBER_FILE: &str = "member";
const DAMAGED_FILE: &str = "damaged";

/// The data directory and the small files in it.
///
/// `node` holds the node's id from its first start on, `member` the durable record of a member, `clock` the clock's
/// reservation, `engine/` the data, `quarantine` values that only this node still had, `damaged` the bytes of damaged
/// records.
#[derive(Debug)]
pub struct NodeFiles {
    dir: DataDir,
    /// Held while the record is written.
    save_lock: Mutex<()>,
    /// Open once something has come into it.
    quarantine: Mutex<Option<QuarantineWriter>>,
}

impl NodeFiles {
    /// Takes the data directory for this process.
    ///
    /// # Errors
    /// It is in use, or cannot be written.
    pub fn open(path: &Path) -> Result<Self, FatalError> {
        let dir = DataDir::lock(path).map_err(|error| match error {
            DataDirError::InUse { path, .. } => FatalError::DataDirInUse { path },
            DataDirError::OtherOwner { path, uid, .. } => FatalError::OwnerMismatch { path, uid },
            DataDirError::NotWritable { path, source } => {
                let is_transient = matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
                FatalError::DataDirUnusable { path, reason: source.to_string(), is_transient }
            }
        })?;
        Ok(Self { dir, save_lock: Mutex::new(()), quarantine: Mutex::new(None) })
    }

    /// Checks, without creating anything, that `path` holds a member and its store.
    ///
    /// # Errors
    /// One of them is missing.
    pub fn require_data(path: &Path) -> Result<(), FatalError> {
        match path.join(MEMBER_FILE).try_exists() {
            Ok(true) if EngineKind::detect(&path.join("engine")).is_some() => Ok(()),
            Ok(_) => Err(FatalError::DataDirEmpty { path: path.into() }),
            Err(error) => Err(FatalError::DataDirUnusable {
                path: path.into(),
                reason: error.to_string(),
                is_transient: false,
            }),
        }
    }

    /// Checks that no store is left from an earlier cluster. A new cluster has a new digest key, which would not match its records.
    ///
    /// # Errors
    /// There is such a store.
    pub fn check_can_found_cluster(&self) -> Result<(), FatalError> {
        if self.has_engine_data() {
            let reason = "the file `member` is missing, and a new cluster could not read the store".into();
            return Err(FatalError::IdentityMismatch { path: self.path(), reason });
        }
        Ok(())
    }

    /// The locked directory.
    pub fn dir(&self) -> &DataDir {
        &self.dir
    }

    /// The disk refuses what the node cannot do without.
    pub fn unusable_error(&self, reason: impl ToString) -> FatalError {
        FatalError::DataDirUnusable { path: self.path(), reason: reason.to_string(), is_transient: false }
    }

    /// A small file that cannot be read, or is not as it was saved.
    fn read_error(&self, error: SmallFileError) -> FatalError {
        match error {
            SmallFileError::Damaged { .. } => self.damaged_error(error),
            error => self.unusable_error(error),
        }
    }

    /// What lies in the data directory is not what the node wrote.
    pub fn damaged_error(&self, reason: impl ToString) -> FatalError {
        FatalError::DataDirCorrupt { path: self.path(), reason: reason.to_string() }
    }

    /// This node's id, made at its first start here. A member goes on under the id of its record, also where the id's own
    /// file has gone.
    ///
    /// # Errors
    /// The file cannot be read or written, or is damaged.
    pub fn load_or_create_node_id(&self, member: Option<&Meta>) -> Result<NodeId, FatalError> {
        let path = self.dir.file_path(NODE_FILE);
        let damaged = || self.damaged_error(format!("{} is damaged", self.path().join(NODE_FILE).display()));
        if let Some(saved) = small_file::load(&path).map_err(|error| self.read_error(error))? {
            let bytes: [u8; 8] = saved.bytes.try_into().map_err(|_| damaged())?;
            return Ok(member.map_or(NodeId(u64::from_be_bytes(bytes)), |meta| meta.node));
        }
        let node = member.map_or_else(|| NodeId(rand::random()), |meta| meta.node);
        small_file::save(&path, FILE_VERSION, &node.0.to_be_bytes())
            .map_err(|error| self.unusable_error(error))?;
        Ok(node)
    }

    /// Leaves a marker beside the data directory, by which a later start recognizes an unmounted volume. If that fails, the first
    /// start logs a warning, unless `require_data` gives the same protection.
    pub fn write_volume_marker(&self, require_data: bool) {
        let Err(error) = storage::write_location_markers(self.dir.path(), NODE_FILE) else { return };
        if require_data || self.dir.file_path(MEMBER_FILE).exists() {
            tracing::debug!(%error, "the marker beside the data directory cannot be written");
        } else {
            tracing::warn!(
                %error,
                "the marker beside the data directory cannot be written, so this node cannot tell an unmounted volume from a new \
                 directory; if the data is on a volume, turn on require_data after this first start"
            );
        }
    }

    /// The record of a member, if this node has been one.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged.
    pub fn load_meta(&self) -> Result<Option<Meta>, FatalError> {
        let path = self.dir.file_path(MEMBER_FILE);
        let saved = small_file::load(&path).map_err(|error| self.read_error(error))?;
        saved.map(|saved| Meta::decode(&saved.bytes)).transpose().map_err(|error| {
            self.damaged_error(format!("{} is damaged: {error}", self.path().join(MEMBER_FILE).display()))
        })
    }

    /// The clock, and its reservation.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged.
    pub fn open_clock(&self) -> Result<Arc<SharedClock>, FatalError> {
        SharedClock::open(self.dir.file_path("clock")).map_err(|error| self.read_error(error))
    }

    /// Puts the record on disk.
    ///
    /// # Errors
    /// The disk refuses; the former record stays.
    pub fn save_meta(&self, meta: &Meta) -> Result<(), SmallFileError> {
        let _guard = self.save_lock.lock();
        small_file::save(&self.dir.file_path(MEMBER_FILE), FILE_VERSION, &meta.encode())
    }

    /// Appends values that only this node still had to the quarantine file. They are durable when this returns.
    ///
    /// # Errors
    /// The disk refuses; the file may hold a part.
    pub fn append_to_quarantine(
        &self,
        cluster: ClusterId,
        at_ms: u64,
        entries: &[(Key, Entry)],
    ) -> Result<(), QuarantineError> {
        let mut open_file = self.quarantine.lock().unwrap_or_else(PoisonError::into_inner);
        // What a failed try has left in the file is looked at by the next opening.
        let mut file = match open_file.take().filter(QuarantineWriter::is_in_place) {
            Some(file) => file,
            None => QuarantineWriter::open(&self.dir.file_path("quarantine"), cluster)?,
        };
        file.append(at_ms, entries)?;
        *open_file = Some(file);
        Ok(())
    }

    /// How many bytes of values are in the quarantine file.
    pub fn quarantine_bytes(&self) -> u64 {
        storage::quarantine_bytes(&self.dir.file_path("quarantine"))
    }

    /// Appends the bytes of damaged records to their file, durably, and returns the file's path for messages.
    ///
    /// # Errors
    /// The file cannot be written. The text names it.
    pub fn save_damaged_records(
        &self,
        timestamp: &str,
        records: &[DamagedRecord],
    ) -> Result<PathBuf, String> {
        let display_path = self.path().join(DAMAGED_FILE);
        match storage::save_damaged_records(&self.dir.file_path(DAMAGED_FILE), timestamp, records) {
            Ok(()) => Ok(display_path),
            Err(error) => Err(format!("{}: {error}", display_path.display())),
        }
    }

    /// The path of the engine's folder, for file operations only: see [`DataDir::engine_path`].
    pub fn engine_dir(&self) -> PathBuf {
        self.dir.engine_path()
    }

    /// Whether there is an engine's folder with anything in it.
    pub fn has_engine_data(&self) -> bool {
        EngineKind::has_data(&self.dir.engine_path())
    }

    /// The path of the data directory, for messages only: see [`DataDir::path`].
    pub fn path(&self) -> PathBuf {
        self.dir.path().to_owned()
    }

    /// Forgets a cluster of one without keys, which gives way to another. The node id stays.
    ///
    /// # Errors
    /// The files cannot be removed.
    pub fn remove_cluster_data(&self) -> Result<(), FatalError> {
        let ignore_not_found = |result: std::io::Result<()>| match result {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(self.unusable_error(error)),
            _ => Ok(()),
        };
        ignore_not_found(std::fs::remove_file(self.dir.file_path(MEMBER_FILE)))?;
        self.dir.unwatch_engine();
        // The folder itself stays, because it may be a link or a mount point.
        let entries = std::fs::read_dir(self.dir.engine_path());
        ignore_not_found(entries.and_then(|mut entries| {
            entries.try_for_each(|entry| {
                let path = entry?.path();
                if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) }
            })
        }))
    }
}

#[cfg(test)]
mod tests {
    use model::{Context, Dot, Expiry, Hlc, Sibling, WriterId};
    use storage::QuarantineReader;

    use super::*;

    #[test]
    fn creates_new_quarantine_file_after_old_one_is_moved() {
        let dir = tempfile::tempdir().unwrap();
        let files = NodeFiles::open(dir.path()).unwrap();
        let quarantine_key = |key: &'static str| {
            let dot = Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) };
            let mut entry = Entry::default();
            entry.write(&Context::default(), dot, Some(Sibling::new(dot, "v".into(), None, Expiry::NEVER)));
            files.append_to_quarantine(ClusterId([7; 16]), 1, &[(Key::new(key).unwrap(), entry)]).unwrap();
        };
        let keys = |name: &str| {
            let reader = QuarantineReader::open(&dir.path().join(name)).unwrap();
            reader.map(|record| record.unwrap().key.to_percent()).collect::<Vec<_>>()
        };
        quarantine_key("a");
        quarantine_key("b");
        std::fs::rename(dir.path().join("quarantine"), dir.path().join("looked-at")).unwrap();
        quarantine_key("c");
        assert_eq!((keys("looked-at"), keys("quarantine")), (vec!["a".into(), "b".into()], vec!["c".into()]));
        assert!(files.quarantine_bytes() > 0);
    }
}
