//! Reads and writes the data directory's files, except those of the store.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use command::exit::FatalError;
use files::ignore_not_found;
use gossip::meta::{Meta, MetaError};
use gossip::policy::reopen::PROBE_INTERVAL;
use model::{ClusterId, Entry, Key, NodeId};
use parking_lot::Mutex;
use rustix::fs::Mode;
use storage::small_file::{self, SmallFileError};
use storage::{
    DamagedRecord, DataDir, DataDirError, EngineKind, QuarantineError, QuarantineWriter, REPLICAS_DIR,
    Reserve,
};
use tokio_util::sync::CancellationToken;

use crate::host::clock::SharedClock;

const FILE_VERSION: u32 = 1;
/// The file that holds the node ID. It exists in every data directory that has been used.
pub(crate) const NODE_FILE: &str = "node";
const MEMBER_FILE: &str = "member";
/// This byte precedes the metadata in the `member` file. A binary that would ignore the commit log or amendments takes it for
/// an unknown format version, and refuses the directory.
const STORE_MARKER: &[u8] = &[11];
/// The files of earlier releases have this byte in its place, or none.
const OLD_STORE_MARKER: &[u8] = &[10];
const RETIRED_MEMBER_FILE: &str = "member.retired";
const DAMAGED_FILE: &str = "damaged";

/// The error returned when damaged records cannot be saved.
#[derive(Debug, thiserror::Error)]
#[error("{}: {error}", path.display())]
pub struct DamagedFileError {
    path: PathBuf,
    error: std::io::Error,
}

/// Makes every file that this process creates private, whichever library creates it. The operator may have made a
/// data directory that other users can enter.
pub(crate) fn create_only_private_files() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Rewrites the `member` file if it has an older format. Call this before writing to the store. An older binary then refuses
/// a directory that it would misread.
///
/// # Errors
/// Returns an error if the file cannot be read or written, or has a newer format.
pub(crate) fn update_member_file(dir: &DataDir) -> Result<(), String> {
    let path = dir.file_path(MEMBER_FILE);
    let Some(saved) = small_file::load(&path).map_err(|error| error.to_string())? else { return Ok(()) };
    let saved_meta = encoded_meta(&saved.bytes);
    if saved.bytes.starts_with(STORE_MARKER) && Meta::has_current_version(saved_meta) {
        return Ok(());
    }
    let meta = decode_meta(dir, &saved.bytes).map_err(|error| error.to_string())?.encode();
    let bytes = [STORE_MARKER, &meta].concat();
    small_file::save_with_spare(&path, FILE_VERSION, &bytes).map_err(|error| error.to_string())?;
    log_format_change(saved_meta.first().copied(), meta.first().copied());
    Ok(())
}

/// Reads the metadata in a directory that this process has not locked.
pub(crate) fn read_member_meta(dir: &Path) -> Result<Option<Meta>, String> {
    let saved = small_file::load(&dir.join(MEMBER_FILE)).map_err(|error| error.to_string())?;
    saved.map(|saved| Meta::decode(encoded_meta(&saved.bytes)).map_err(|error| error.to_string())).transpose()
}

fn encoded_meta(member_file: &[u8]) -> &[u8] {
    let unmarked = member_file.strip_prefix(STORE_MARKER);
    unmarked.or(member_file.strip_prefix(OLD_STORE_MARKER)).unwrap_or(member_file)
}

/// Logs that the format version, which is the first byte of the encoded metadata, has risen.
fn log_format_change(from: Option<u8>, to: Option<u8>) {
    if from.is_some() && from < to {
        tracing::info!(
            from,
            to,
            "upgraded the format of the data directory; a release that reads only the earlier format can no longer open it"
        );
    }
}

fn decode_meta(dir: &DataDir, bytes: &[u8]) -> Result<Meta, FatalError> {
    let path = dir.path().to_owned();
    Meta::decode(encoded_meta(bytes)).map_err(|error| match error {
        // The file's checksum is valid, and this binary reads the formats of all earlier releases.
        MetaError::UnsupportedVersion(_) => FatalError::NewerFormat { path, reason: error.to_string() },
        MetaError::Corrupt(_) => {
            let reason = format!("{} is damaged: {error}", path.join(MEMBER_FILE).display());
            FatalError::DataDirCorrupt { path, reason }
        }
    })
}

/// The locked data directory and the files in it.
///
/// | file | contents |
/// |---|---|
/// | `node` | the node ID, which is generated at the first start |
/// | `member` | the member's metadata (`Meta`) |
/// | `member.spare` | no data, only an inode for saving `member` on a disk that has none left |
/// | `member.retired` | the metadata of a former member, whose ID and store the next start deletes |
/// | `clock` | an upper bound on the timestamps that the clock has issued |
/// | `engine/` | the store |
/// | `quarantine` | unreplicated values, set aside for an operator after this node was removed or restored from a backup |
/// | `history/` | the changes that this member has recorded |
/// | `reserve` | no data, only disk space that is released when the disk is full |
/// | `damaged` | the raw bytes of damaged records |
/// | `loss` | a loss of data that is neither healed nor accepted |
/// | `former-peers` | the members that a node joins after losing its disk, until it has joined |
#[derive(Debug)]
pub struct NodeFiles {
    dir: DataDir,
    /// Whether the directory had no member when it was opened, so that no earlier release has used its data.
    is_new: bool,
    /// Serializes writes to the `member` file, and holds the format version of the last one.
    save_lock: Mutex<Option<u8>>,
    /// The writer of the quarantine file, which is opened on first use.
    quarantine: Mutex<Option<QuarantineWriter>>,
    /// Unset if the operator has disabled the reserve.
    reserve: OnceLock<Arc<Reserve>>,
    /// If this is set, `save_meta` retries until it is cancelled.
    pub retries_saves_until: Option<CancellationToken>,
    save_error: Mutex<Option<String>>,
}

impl NodeFiles {
    /// Locks the data directory for this process.
    ///
    /// # Errors
    /// Returns an error if the directory is in use, belongs to another user, or is not writable.
    pub fn open(path: &Path) -> Result<Self, FatalError> {
        let dir = DataDir::lock(path).map_err(|error| match error {
            DataDirError::InUse { path, .. } => FatalError::DataDirInUse { path },
            DataDirError::OtherOwner { path, uid, .. } => FatalError::OwnerMismatch { path, uid },
            DataDirError::NotWritable { path, source } if source.kind() == ErrorKind::PermissionDenied => {
                FatalError::DataDirDenied { path, uid: rustix::process::geteuid().as_raw() }
            }
            DataDirError::NotWritable { path, source } => {
                let is_transient = matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
                FatalError::DataDirUnusable { path, reason: source.to_string(), is_transient }
            }
        })?;
        Ok(Self {
            is_new: !dir.file_path(MEMBER_FILE).exists(),
            dir,
            save_lock: Mutex::new(None),
            quarantine: Mutex::new(None),
            reserve: OnceLock::new(),
            retries_saves_until: None,
            save_error: Mutex::default(),
        })
    }

    /// Opens the reserve file, whose space [`NodeFiles::save_meta`] then uses if the disk is full.
    pub fn open_reserve(&self) -> Arc<Reserve> {
        Arc::clone(self.reserve.get_or_init(|| Arc::new(Reserve::open(&self.dir.file_path("")))))
    }

    /// Implements the `require_data` setting: checks that `path` contains both a `member` file and a store.
    /// Creates nothing.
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

    /// Checks that this node can found (create) a cluster. No store may remain from an earlier cluster. Each
    /// cluster hashes records with its own secret key, so the old records would fail verification.
    pub fn check_can_found_cluster(&self) -> Result<(), FatalError> {
        if self.has_engine_data() {
            let reason = "the file `member` is missing, and the store cannot be read without it".into();
            return Err(FatalError::IdentityMismatch { path: self.path(), reason });
        }
        Ok(())
    }

    pub fn dir(&self) -> &DataDir {
        &self.dir
    }

    /// Returns a non-transient error that reports the data directory as unusable.
    pub fn unusable_dir_error(&self, reason: impl ToString) -> FatalError {
        FatalError::DataDirUnusable { path: self.path(), reason: reason.to_string(), is_transient: false }
    }

    /// Like [`Self::unusable_dir_error`], but for a cause that may end by itself.
    pub fn transient_dir_error(&self, reason: impl ToString) -> FatalError {
        FatalError::DataDirUnusable { path: self.path(), reason: reason.to_string(), is_transient: true }
    }

    /// Converts an error from reading a file. A damaged file makes the data directory corrupt, and any other
    /// error makes it unusable.
    fn convert_read_error(&self, error: SmallFileError) -> FatalError {
        match error {
            SmallFileError::Damaged { .. } => self.corrupt_dir_error(error),
            error => self.unusable_dir_error(error),
        }
    }

    /// Returns the error for a data directory whose contents are corrupt.
    pub fn corrupt_dir_error(&self, reason: impl ToString) -> FatalError {
        FatalError::DataDirCorrupt { path: self.path(), reason: reason.to_string() }
    }

    /// Returns this node's ID, generating and saving one at the first start. If the node is a member, the ID
    /// in its metadata overrides the `node` file, and is used to recreate that file if it is missing.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read or written, or is damaged.
    pub fn load_or_create_node_id(&self, member_meta: Option<&Meta>) -> Result<NodeId, FatalError> {
        let path = self.dir.file_path(NODE_FILE);
        let damaged =
            || self.corrupt_dir_error(format!("{} is damaged", self.path().join(NODE_FILE).display()));
        if let Some(saved) = small_file::load(&path).map_err(|error| self.convert_read_error(error))? {
            let bytes: [u8; 8] = saved.bytes.try_into().map_err(|_| damaged())?;
            return Ok(member_meta.map_or(NodeId(u64::from_be_bytes(bytes)), |meta| meta.node));
        }
        let node = member_meta.map_or_else(|| NodeId(rand::random()), |meta| meta.node);
        small_file::save(&path, FILE_VERSION, &node.0.to_be_bytes())
            .map_err(|error| self.unusable_dir_error(error))?;
        Ok(node)
    }

    /// Writes a marker file beside the data directory. If a later start finds the marker but no data, the
    /// data volume is probably not mounted.
    ///
    /// A failure is logged as a warning only at the first start, and only if the marker `is_needed`. With
    /// `require_data`, the node detects an unmounted volume without it. With `rejoin`, the node is meant to be
    /// refilled without an operator.
    pub fn write_volume_marker(&self, is_needed: bool) {
        let Err(error) = storage::write_location_markers(self.dir.path(), NODE_FILE) else { return };
        if !is_needed || self.dir.file_path(MEMBER_FILE).exists() {
            tracing::debug!(%error, "the marker beside the data directory cannot be written");
        } else {
            tracing::warn!(
                %error,
                "the marker beside the data directory cannot be written, so this node cannot tell an unmounted volume from a new \
                 directory; if the data is on a volume, turn on require_data after this first start"
            );
        }
    }

    /// Loads the member's metadata, or returns `None` if this node is not a member of a cluster.
    ///
    /// # Errors
    /// Returns an error if the file is unreadable or damaged.
    pub fn load_meta(&self) -> Result<Option<Meta>, FatalError> {
        let path = self.dir.file_path(MEMBER_FILE);
        let saved = small_file::load(&path).map_err(|error| self.convert_read_error(error))?;
        saved.map(|saved| decode_meta(&self.dir, &saved.bytes)).transpose()
    }

    /// Opens the clock, which resumes above the timestamp limit that is saved in the `clock` file.
    ///
    /// # Errors
    /// Returns an error if the file is unreadable or damaged.
    pub fn open_clock(&self) -> Result<Arc<SharedClock>, FatalError> {
        SharedClock::open(self.dir.file_path("clock")).map_err(|error| self.convert_read_error(error))
    }

    /// Durably saves the member's metadata. After a failure, it blocks and retries. The protocol then stands still as on
    /// a hung disk, while the node serves reads. A restarted node could not open its store on that disk.
    ///
    /// # Errors
    /// Returns the failure if the node is stopping, or if `meta` says that it must not serve reads.
    pub fn save_meta(&self, meta: &Meta) -> Result<(), SmallFileError> {
        let may_serve = meta.caught_up && meta.membership.contains(meta.node);
        loop {
            let result = self.try_save_meta(meta);
            let reason = result.as_ref().err().map(ToString::to_string);
            let previous = std::mem::replace(&mut *self.save_error.lock(), reason);
            let may_retry =
                may_serve && self.retries_saves_until.as_ref().is_some_and(|stop| !stop.is_cancelled());
            let Some(error) = result.as_ref().err().filter(|_| may_retry) else { return result };
            if previous.is_none() {
                tracing::error!(%error, "the member's metadata cannot be saved; replication waits until a retry succeeds");
            }
            std::thread::sleep(PROBE_INTERVAL);
        }
    }

    /// Returns the failure while [`NodeFiles::save_meta`] is retrying.
    pub fn save_error(&self) -> Option<String> {
        self.save_error.lock().clone()
    }

    /// Makes one attempt to durably save the member's metadata.
    ///
    /// # Errors
    /// Returns an error if the write fails. The previous metadata then remains on disk.
    pub fn try_save_meta(&self, meta: &Meta) -> Result<(), SmallFileError> {
        let mut saved_version = self.save_lock.lock();
        let (path, bytes) = (self.dir.file_path(MEMBER_FILE), meta.encode());
        let previous_version =
            saved_version.or_else(|| encoded_meta(&small_file::load(&path).ok()??.bytes).first().copied());
        // A failed save halts the protocol, and the disk may have filled up since the disk monitor last measured it.
        if let Some(reserve) = self.reserve.get() {
            reserve.make_space_for(bytes.len() as u64);
        }
        small_file::save_with_spare(&path, FILE_VERSION, &[STORE_MARKER, &bytes].concat())?;
        *saved_version = bytes.first().copied();
        if !self.is_new {
            log_format_change(previous_version, *saved_version);
        }
        Ok(())
    }

    /// Calls [`update_member_file`] between any saves of the metadata.
    pub(crate) fn update_member_file(&self) -> Result<(), String> {
        let _save_lock = self.save_lock.lock();
        update_member_file(&self.dir)
    }

    /// Durably appends unreplicated values to the quarantine file, where an operator can inspect them. `bounds`
    /// is set if the entries are whole.
    ///
    /// # Errors
    /// Returns an error if the write fails. The file may then contain some of the entries.
    pub fn append_to_quarantine(
        &self,
        cluster: ClusterId,
        at_ms: u64,
        bounds: Option<storage::QuarantineBounds>,
        entries: &[(Key, Entry)],
    ) -> Result<(), QuarantineError> {
        let mut cached_writer = self.quarantine.lock();
        // After a failed append the writer is dropped, so that the next call reopens the file and checks for
        // a partial write.
        let mut writer = match cached_writer.take().filter(QuarantineWriter::is_file_still_at_path) {
            Some(writer) => writer,
            None => QuarantineWriter::open(&self.dir.file_path("quarantine"), cluster)?,
        };
        match bounds {
            Some(bounds) => writer.append_whole(at_ms, bounds, entries)?,
            None => writer.append(at_ms, entries)?,
        }
        *cached_writer = Some(writer);
        Ok(())
    }

    /// Returns the total size of the values in the quarantine file, in bytes.
    pub fn quarantine_bytes(&self) -> u64 {
        storage::quarantine_bytes(&self.dir.file_path("quarantine"))
    }

    /// Durably appends the raw bytes of `records` to the `damaged` file, and returns the file's path for use
    /// in messages.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn save_damaged_records(
        &self,
        timestamp: &str,
        records: &[DamagedRecord],
    ) -> Result<PathBuf, DamagedFileError> {
        let display_path = self.path().join(DAMAGED_FILE);
        match storage::save_damaged_records(&self.dir.file_path(DAMAGED_FILE), timestamp, records) {
            Ok(()) => Ok(display_path),
            Err(error) => Err(DamagedFileError { path: display_path, error }),
        }
    }

    /// Returns the path of the engine directory. Use it for file operations, not in messages. See
    /// [`DataDir::engine_path`].
    pub fn engine_dir(&self) -> PathBuf {
        self.dir.engine_path()
    }

    /// Returns true if the engine directory exists and contains data.
    pub fn has_engine_data(&self) -> bool {
        EngineKind::has_data(&self.dir.engine_path())
    }

    /// Returns the path of the data directory. Use it in messages, not for file operations. See
    /// [`DataDir::path`].
    pub fn path(&self) -> PathBuf {
        self.dir.path().to_owned()
    }

    /// Durably marks the node's ID and store for deletion by [`NodeFiles::delete_retired_member`].
    pub fn retire_member(&self) -> Result<(), FatalError> {
        std::fs::rename(self.dir.file_path(MEMBER_FILE), self.dir.file_path(RETIRED_MEMBER_FILE))
            .and_then(|()| files::sync(&self.dir.file_path("")))
            .map_err(|error| self.unusable_dir_error(error))
    }

    /// Deletes the ID and the store of a retired member, if there is one. The quarantine file is kept. Call this
    /// before the store is opened.
    pub fn delete_retired_member(&self) -> Result<(), FatalError> {
        let marker = self.dir.file_path(RETIRED_MEMBER_FILE);
        let delete = || {
            if !marker.try_exists()? {
                return Ok(());
            }
            // If `member` exists too, an operator has put it there, and the store belongs to it.
            if !self.dir.file_path(MEMBER_FILE).try_exists()? {
                ignore_not_found(self.empty_engine_dir())?;
                ignore_not_found(std::fs::remove_file(self.dir.file_path(NODE_FILE)))?;
                files::sync(&self.dir.file_path(""))?;
            }
            // The marker goes last, so that a start after a crash finishes the deletion.
            std::fs::remove_file(&marker)?;
            files::sync(&self.dir.file_path(""))
        };
        delete().map_err(|error| self.unusable_dir_error(error))
    }

    /// Deletes the metadata and the store of an empty single-node cluster, so that the node can join another
    /// cluster. The node ID is retained.
    pub fn remove_cluster_data(&self) -> Result<(), FatalError> {
        ignore_not_found(std::fs::remove_file(self.dir.file_path(MEMBER_FILE)))
            .and_then(|()| ignore_not_found(self.empty_engine_dir()))
            .map_err(|error| self.unusable_dir_error(error))
    }

    /// Durably deletes the store. The directory itself stays, because it may be a symbolic link or a mount point.
    fn empty_engine_dir(&self) -> std::io::Result<()> {
        // Stop the periodic check that the engine directory has not been moved or replaced.
        self.dir.unwatch_engine_dir();
        for entry in std::fs::read_dir(self.dir.engine_path())? {
            let path = entry?.path();
            let removed =
                if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
            ignore_not_found(removed)?;
        }
        files::sync(&self.dir.engine_path())
    }
}

/// Fails if a member is about to use a follower's data directory.
pub fn refuse_follower_directory(path: &Path) -> Result<(), FatalError> {
    match is_follower_directory(path) {
        true => Err(FatalError::InvalidSettings(format!(
            "the data directory {} belongs to a follower, which cannot become a member: add --follow, or choose an \
             empty --data-dir",
            path.display()
        ))),
        false => Ok(()),
    }
}

/// Returns whether `path` is the data directory of a follower.
pub(crate) fn is_follower_directory(path: &Path) -> bool {
    path.join(REPLICAS_DIR).is_dir() && !is_member_directory(path)
}

pub fn is_member_directory(path: &Path) -> bool {
    path.join("member").exists() || EngineKind::has_data(&path.join("engine"))
}

#[cfg(test)]
mod tests {
    use model::{Context, DigestKey, Dot, Expiry, Hlc, Sibling, WriterId};
    use storage::QuarantineReader;
    use test_support::small_disk::SmallDisk;

    use super::*;

    #[test]
    fn saves_member_file_on_disk_filled_by_another_process() {
        let Some(disk) = SmallDisk::with_size(64) else {
            println!("SKIPPED: cannot mount a small disk here");
            return;
        };
        let files = NodeFiles::open(&disk.path().join("data")).unwrap();
        files.open_reserve().release_or_refill();
        let mut filler = std::fs::File::create(disk.path().join("filler")).unwrap();
        std::io::copy(&mut std::io::repeat(1), &mut filler).unwrap_err();
        files.save_meta(&sample_meta()).unwrap();
    }

    #[test]
    fn saves_meta_on_disk_without_inodes() {
        let Some(disk) = SmallDisk::with_inodes(20) else {
            return println!("SKIPPED: cannot mount a small disk here");
        };
        let files = NodeFiles::open(&disk.path().join("data")).unwrap();
        files.save_meta(&sample_meta()).unwrap();
        for name in ["a-longer-name", "short"] {
            assert!((0..20).any(|number| std::fs::write(disk.path().join(number.to_string()), "").is_err()));
            let meta = Meta { name: name.into(), ..sample_meta() };
            files.save_meta(&meta).unwrap();
            assert_eq!(
                encoded_meta(&small_file::load(&files.path().join(MEMBER_FILE)).unwrap().unwrap().bytes),
                meta.encode()
            );
        }
    }

    fn sample_meta() -> Meta {
        Meta {
            node: NodeId(1),
            name: "n1".into(),
            cluster: ClusterId([7; 16]),
            digest_key: DigestKey([3; 32]),
            membership: Default::default(),
            promises: Default::default(),
            caught_up: true,
            stability: Default::default(),
            last_identical_ms: Default::default(),
            converged_ms: 0,
            quarantine_pending: false,
        }
    }

    #[test]
    fn creates_new_quarantine_file_after_old_one_is_moved() {
        let dir = tempfile::tempdir().unwrap();
        let files = NodeFiles::open(dir.path()).unwrap();
        let append_key = |key: &'static str| {
            let dot = Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) };
            let mut entry = Entry::default();
            entry.write(&Context::default(), dot, Some(Sibling::new(dot, "v".into(), None, Expiry::NEVER)));
            files
                .append_to_quarantine(ClusterId([7; 16]), 1, None, &[(Key::new(key).unwrap(), entry)])
                .unwrap();
        };
        let keys_in_file = |name: &str| {
            let reader = QuarantineReader::open(&dir.path().join(name)).unwrap();
            reader.map(|record| record.unwrap().key.to_percent()).collect::<Vec<_>>()
        };
        append_key("a");
        append_key("b");
        std::fs::rename(dir.path().join("quarantine"), dir.path().join("inspected")).unwrap();
        append_key("c");
        assert_eq!(
            (keys_in_file("inspected"), keys_in_file("quarantine")),
            (vec!["a".into(), "b".into()], vec!["c".into()])
        );
        assert!(files.quarantine_bytes() > 0);
    }

    #[test]
    fn failed_save_is_retried_only_while_the_node_may_serve() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = NodeFiles::open(dir.path()).unwrap();
        files.retries_saves_until = Some(CancellationToken::new());
        let obstacle = dir.path().join(MEMBER_FILE);
        std::fs::create_dir(&obstacle).unwrap();
        let mut meta = sample_meta();
        let addition =
            gossip::membership::Addition { added_at: Hlc::ZERO, introducer: meta.node, name: "n1".into() };
        meta.membership.add(meta.node, addition).unwrap();
        assert!(files.save_meta(&Meta { caught_up: false, ..meta.clone() }).is_err());
        *files.save_error.lock() = None;
        std::thread::scope(|scope| {
            let save = scope.spawn(|| files.save_meta(&meta));
            while files.save_error().is_none() && !save.is_finished() {
                std::thread::yield_now();
            }
            std::fs::remove_dir(&obstacle).unwrap();
            save.join().unwrap().unwrap();
        });
        assert!(files.save_error().is_none() && files.load_meta().unwrap().is_some());
    }
}
