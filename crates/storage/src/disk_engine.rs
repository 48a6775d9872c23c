//! Opening an engine on disk, whichever made its folder and whatever state that is in.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::buffer::WriteBuffer;
use crate::engine::{Engine, EngineError};
use crate::fjall::FjallEngine;
use crate::recovery::{
    converted_dir, finish_replacement, read_losses, ready_dir, record_loss, replace_engine_dir,
};
use crate::sled::SledEngine;
use crate::small_file::SmallFileError;

/// An engine in use is tried again so often before that is an error: for about two seconds.
const LOCK_ATTEMPTS_MAX: u32 = 40;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);

/// How an engine on disk is opened.
#[derive(Debug, Clone)]
pub struct EngineOptions {
    /// About how much memory pages may take, in bytes. 8 MiB or more; less is raised to that.
    pub cache_bytes: u64,
    /// Whether an empty engine may take the place of a folder of which nothing can be read. Where nobody else holds what was in
    /// it, that would be one more loss.
    pub allow_empty_replacement: bool,
}

impl Default for EngineOptions {
    fn default() -> EngineOptions {
        EngineOptions { cache_bytes: 256 << 20, allow_empty_replacement: true }
    }
}

/// Why a folder could not be opened.
pub(crate) enum OpenError {
    /// Its contents are damaged: another try would end the same.
    Damaged(String),
    /// Not for its contents: access, space, another process.
    Refused(EngineError),
}

impl OpenError {
    pub(crate) fn from_engine_error(error: EngineError) -> OpenError {
        if error.is_damage() { OpenError::Damaged(error.to_string()) } else { OpenError::Refused(error) }
    }

    pub(crate) fn into_error(self, operation: &'static str) -> EngineError {
        match self {
            OpenError::Damaged(reason) => EngineError::Damaged { operation, reason },
            OpenError::Refused(error) => error,
        }
    }
}

/// What opening gave.
#[derive(Debug)]
pub struct OpenedEngine<E> {
    /// The engine, ready for use; empty if what was there could not be opened.
    pub engine: E,
    /// Which records were lost, in words, by this opening or an earlier one, until
    /// [`crate::clear_losses`] is called. The node must come up behind.
    pub losses: Option<String>,
    /// The folder was not there before. On a node that has run before, all of its records are gone.
    pub created: bool,
}

/// An engine whose folder can be opened.
pub(crate) trait DiskEngine: Engine + Sized + 'static {
    const KIND: EngineKind;

    /// How many bytes there are in this folder, about, that an engine can be made of again; none if there is nothing.
    fn recoverable_bytes(dir: &Path) -> Option<u64>;

    /// Copies them to a folder that is empty.
    fn copy_for_recovery(dir: &Path, to: &Path) -> io::Result<()>;

    /// Opens what is in the folder, creating it if need be. Touches nothing beside it. Says in words what is known to be lost.
    fn try_open(dir: &Path, options: &EngineOptions) -> Result<(Self, Option<String>), OpenError>;
}

/// How far an engine fell back, in words, if it did: it opened, but without flushes that had been durable.
pub(crate) fn describe_rollback(flushes_recovered: u64, flushes_completed: u64) -> Option<String> {
    let lost = flushes_completed.checked_sub(flushes_recovered).filter(|lost| *lost > 0)?;
    Some(format!("the newest records were lost: {lost} of {flushes_completed} flushes are not there"))
}

/// Opens the engine in `dir`, which it has to itself, creating it if need be. A folder whose contents cannot be opened is
/// moved aside, never deleted; what can be read of it takes its place, or an empty engine: see [`crate::EngineKind::replace`].
pub(crate) fn open<E: DiskEngine>(
    dir: &Path,
    options: &EngineOptions,
) -> Result<OpenedEngine<E>, EngineError> {
    const OPERATION: &str = "open the engine";
    finish_replacement(dir).map_err(|error| EngineError::io(OPERATION, &error))?;
    if let Some(created_by) = EngineKind::detect(dir).filter(|created_by| *created_by != E::KIND) {
        return Err(EngineError::WrongEngine { created_by: created_by.name(), requested: E::KIND.name() });
    }
    let created = !dir.exists();
    let opened = match open_with_retry::<E>(dir, options) {
        Err(OpenError::Damaged(reason)) => {
            replace_engine_dir::<E>(dir, options, &reason, true)?;
            open_with_retry(dir, options)
        }
        opened => opened,
    };
    let (engine, loss) = opened.map_err(|error| error.into_error(OPERATION))?;
    if let Some(description) = loss {
        record_loss(dir, &description).map_err(|e| loss_marker_error(&e))?;
    }
    Ok(OpenedEngine { engine, losses: read_losses(dir).map_err(|e| loss_marker_error(&e))?, created })
}

pub(crate) fn open_with_retry<E: DiskEngine>(
    dir: &Path,
    options: &EngineOptions,
) -> Result<(E, Option<String>), OpenError> {
    for _ in 0..LOCK_ATTEMPTS_MAX {
        match E::try_open(dir, options) {
            Err(OpenError::Refused(EngineError::InUse { .. })) => std::thread::sleep(LOCK_RETRY_DELAY),
            opened => return opened,
        }
    }
    E::try_open(dir, options)
}

fn loss_marker_error(error: &SmallFileError) -> EngineError {
    let kind = match error {
        SmallFileError::Io { source, .. } => source.kind(),
        _ => io::ErrorKind::InvalidData,
    };
    EngineError::Io { operation: "note that records were lost", kind, reason: error.to_string() }
}

// Which engines there are on disk, and which of them made a folder.

/// An engine that keeps what it holds on disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum EngineKind {
    /// [`SledEngine`].
    #[default]
    Sled,
    /// [`FjallEngine`].
    Fjall,
}

impl EngineKind {
    /// Every one.
    pub const ALL: [EngineKind; 2] = [EngineKind::Sled, EngineKind::Fjall];

    /// What people call it. Never changes.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            EngineKind::Sled => "sled",
            EngineKind::Fjall => "fjall",
        }
    }

    /// The one that made this folder, as far as what is in it tells.
    #[must_use]
    pub fn detect(dir: &Path) -> Option<EngineKind> {
        // Where a crash has left none there is one ready to take its place.
        let dir = if dir.exists() { dir.to_path_buf() } else { ready_dir(dir)? };
        let contains_any = |names: &[&str]| names.iter().any(|name| dir.join(name).exists());
        if contains_any(&["keyspaces", "version"]) {
            Some(EngineKind::Fjall)
        } else {
            contains_any(&["db", "conf", "blobs"]).then_some(EngineKind::Sled)
        }
    }

    /// Whether there is a folder with anything in it, or one that was converted and is to take its place.
    #[must_use]
    pub fn has_data(dir: &Path) -> bool {
        let dir = if dir.exists() { Some(dir.to_path_buf()) } else { converted_dir(dir) };
        dir.is_some_and(|dir| match EngineKind::detect(&dir) {
            // Its other files hold nothing without this one.
            Some(EngineKind::Sled) => dir.join("db").exists(),
            kind => kind.is_some(),
        })
    }

    /// Opens the folder of an engine, as [`SledEngine::open`] and [`FjallEngine::open`] do. Writes wait in memory until a flush, or
    /// a thread of their own, gives them to the engine.
    ///
    /// # Errors
    /// As those; and [`EngineError::WrongEngine`] where another engine made the folder, which is as it was.
    pub fn open(
        self,
        dir: &Path,
        options: &EngineOptions,
    ) -> Result<OpenedEngine<Arc<dyn Engine>>, EngineError> {
        fn wrap_in_buffer<E: DiskEngine>(
            opened: OpenedEngine<E>,
        ) -> Result<OpenedEngine<Arc<dyn Engine>>, EngineError> {
            let OpenedEngine { engine, losses, created } = opened;
            Ok(OpenedEngine { engine: Arc::new(WriteBuffer::start(engine)?), losses, created })
        }
        match self {
            EngineKind::Sled => open::<SledEngine>(dir, options).and_then(wrap_in_buffer),
            EngineKind::Fjall => open::<FjallEngine>(dir, options).and_then(wrap_in_buffer),
        }
    }

    /// Puts an engine that works in the place of one that is not open and cannot be used, for the reason `why`. The folder is
    /// moved aside, and the loss noted.
    ///
    /// With `mend`, what can be read of it takes its place, if there is anything and this engine can do so: the newest records
    /// may be missing, or old ones be there. Otherwise an empty engine does, if `options` allow that.
    ///
    /// # Errors
    /// When neither could be made. The folder is as it was.
    pub fn replace(
        self,
        dir: &Path,
        options: &EngineOptions,
        reason: &str,
        try_recover: bool,
    ) -> Result<(), EngineError> {
        match self {
            EngineKind::Sled => replace_engine_dir::<SledEngine>(dir, options, reason, try_recover),
            EngineKind::Fjall => replace_engine_dir::<FjallEngine>(dir, options, reason, try_recover),
        }
    }
}
