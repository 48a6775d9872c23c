//! Opens an engine directory. Detects which engine created the directory, and replaces a damaged directory.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::buffer::WriteBuffer;
use crate::buffer::commit_log::replay::{self, RecoveredLog};
use crate::directory::recovery::{
    can_recover_on_copy, finish_replacement, pending_conversion_dir, pending_replacement_dir, read_losses,
    record_loss, replace_engine_dir,
};
use crate::engine::disk::{
    DiskEngine, EngineKind, EngineOptions, EngineProfile, OpenError, retry_while_locked,
};
use crate::engine::fjall::FjallEngine;
use crate::engine::read_retry::find_bad_block;
use crate::engine::sled::SledEngine;
use crate::engine::small_file::SmallFileError;
use crate::engine::{Engine, EngineError};
use crate::store::DamagedRecord;

/// The result of opening an engine directory.
#[derive(Debug)]
pub struct OpenedEngine<E> {
    /// The engine. If the previous contents were unreadable, it has only the writes of the commit log.
    pub engine: E,
    /// A description of any data loss that was detected now or on an earlier open. Every open reports the
    /// loss until [`crate::directory::recovery::remove_loss_marker`] is called. A node with such a loss must reject clients until
    /// it has caught up with its peers.
    pub loss_description: Option<String>,
    /// Whether the directory had to be created. If the node has run before, a new directory means that the
    /// node has lost all of its records.
    pub created: bool,
    /// The damaged pages that were cleared so that the commit log could be replayed. Their loss is already recorded.
    pub cleared_pages: Vec<DamagedRecord>,
}

impl<E> OpenedEngine<E> {
    fn buffered<B: Engine + 'static>(
        self,
        add_buffer: impl FnOnce(E) -> Result<B, EngineError>,
    ) -> Result<OpenedEngine<Arc<dyn Engine>>, EngineError> {
        let OpenedEngine { engine, loss_description, created, cleared_pages } = self;
        Ok(OpenedEngine { engine: Arc::new(add_buffer(engine)?), loss_description, created, cleared_pages })
    }
}

/// Opens or creates the engine in `dir`, which must contain nothing else. A damaged directory is moved aside,
/// never deleted, and is replaced by its readable data or by an empty engine (see
/// [`EngineKind::replace`]).
fn open<E: DiskEngine>(dir: &Path, options: &EngineOptions) -> Result<OpenedEngine<E>, EngineError> {
    let may_resume_log = false;
    open_with_log(dir, options, may_resume_log).map(|(opened, _)| opened)
}

/// Like [`open`], but may return the commit log for the caller to resume, instead of draining it.
fn open_with_log<E: DiskEngine>(
    dir: &Path,
    options: &EngineOptions,
    may_resume_log: bool,
) -> Result<(OpenedEngine<E>, Option<RecoveredLog>), EngineError> {
    const OPERATION: &str = "open the engine";
    finish_replacement(dir).map_err(|error| EngineError::io(OPERATION, &error))?;
    if let Some(created_by) = EngineKind::detect(dir).filter(|created_by| *created_by != E::KIND) {
        return Err(EngineError::WrongEngine { created_by: created_by.name(), requested: E::KIND.name() });
    }
    let created = !dir.exists();
    let mut cleared_pages = Vec::new();
    let mut try_open = || {
        let (engine, loss) = retry_while_locked(|| check_and_open::<E>(dir, options))?;
        let log = recover_log(&engine, dir, loss, may_resume_log, &mut cleared_pages);
        Ok((engine, log.map_err(OpenError::from_engine_error)?))
    };
    let opened = match try_open().map_err(|error| attribute_to_bad_block(error, dir)) {
        // A follower fills a new store instead, so a recovered copy would only take space.
        Err(OpenError::Damaged(reason)) if options.profile == EngineProfile::Member => {
            let try_recover = true;
            replace_engine_dir::<E>(dir, options, &reason, try_recover)?;
            try_open()
        }
        opened => opened,
    };
    let (engine, log) = opened.map_err(|error| error.into_error(OPERATION))?;
    let loss_description = read_losses(dir).map_err(|e| loss_marker_error(&e))?;
    Ok((OpenedEngine { engine, loss_description, created, cleared_pages }, log))
}

fn check_and_open<E: DiskEngine>(
    dir: &Path,
    options: &EngineOptions,
) -> Result<(E, Option<String>), OpenError> {
    let has_peers = options.profile == EngineProfile::Member && options.allow_empty_replacement;
    match E::check_before_open(dir, options.profile) {
        Err(OpenError::Damaged(reason)) if has_peers && !can_recover_on_copy::<E>(dir) => {
            tracing::warn!(%reason, "the store is damaged and cannot be copied, so it is recovered in place");
        }
        result => result?,
    }
    E::try_open(dir, options)
}

/// Turns an I/O error into damage if the directory has a block that stays unreadable.
fn attribute_to_bad_block(error: OpenError, dir: &Path) -> OpenError {
    let device_error = io::Error::from(rustix::io::Errno::IO).kind();
    match &error {
        OpenError::External(EngineError::Io { kind, .. }) if *kind == device_error => {
            find_bad_block(dir).map_or(error, OpenError::Damaged)
        }
        _ => error,
    }
}

/// Records the losses of a newly opened engine and of its commit log. Returns the log, unless it has drained it.
fn recover_log(
    engine: &dyn Engine,
    dir: &Path,
    engine_loss: Option<String>,
    may_resume: bool,
    cleared_pages: &mut Vec<DamagedRecord>,
) -> Result<Option<RecoveredLog>, EngineError> {
    let record = |description: &String| record_loss(dir, description).map_err(|e| loss_marker_error(&e));
    engine_loss.iter().try_for_each(record)?;
    let Some(log) = replay::recover(engine, dir, engine_loss.is_some())? else {
        return crate::buffer::commit_log::remove(dir)
            .map(|()| None)
            .map_err(|e| EngineError::io("remove the commit log", &e));
    };
    log.loss.iter().try_for_each(record)?;
    if may_resume && !log.needs_draining && engine_loss.is_none() {
        return Ok(Some(log));
    }
    log.drain(engine, dir, |pages| {
        cleared_pages.extend(pages.iter().map(DamagedRecord::from));
        record(&EngineError::DamagedPage.to_string())
    })?;
    Ok(None)
}

/// Converts an error from reading or writing the marker file that records data losses.
fn loss_marker_error(error: &SmallFileError) -> EngineError {
    let kind = match error {
        SmallFileError::Io { source, .. } => source.kind(),
        _ => io::ErrorKind::InvalidData,
    };
    EngineError::Io { operation: "record a data loss", kind, reason: error.to_string() }
}

impl SledEngine {
    /// Opens or creates the engine in `dir`, which must contain nothing else. A damaged directory is moved
    /// aside, never deleted. The new directory then contains the data that was still readable, or is empty
    /// (see [`EngineKind::replace`]).
    ///
    /// # Errors
    /// Returns an error, and leaves the directory unchanged, in these cases:
    /// - The directory stays locked for two seconds. The wait is needed because a dropped engine releases its
    ///   files only after its threads have exited.
    /// - The directory is not writable, or the disk is faulty or full.
    /// - No data is readable, and `options` does not allow an empty replacement.
    pub fn open(dir: &Path, options: &EngineOptions) -> Result<OpenedEngine<SledEngine>, EngineError> {
        open(dir, options)
    }
}

impl FjallEngine {
    /// Opens or creates the engine in `dir`, which must contain nothing else. A damaged directory is renamed,
    /// never deleted, and a new one replaces it. The new directory contains the data that was still readable,
    /// or is empty (see [`EngineKind::replace`]).
    ///
    /// # Errors
    /// Returns an error, and leaves the directory unchanged, in these cases:
    ///
    /// - The directory is locked or not writable.
    /// - The disk is faulty or full.
    /// - No data is readable, and `options` does not allow starting with an empty engine.
    pub fn open(dir: &Path, options: &EngineOptions) -> Result<OpenedEngine<FjallEngine>, EngineError> {
        open(dir, options)
    }
}

impl EngineKind {
    /// Returns the engine that created `dir`, based on the files that it contains.
    #[must_use]
    pub fn detect(dir: &Path) -> Option<EngineKind> {
        // If a crash interrupted a replacement, `dir` is missing and its replacement has not been renamed
        // yet.
        let dir = if dir.exists() { dir.to_path_buf() } else { pending_replacement_dir(dir)? };
        let contains_any = |names: &[&str]| names.iter().any(|name| dir.join(name).exists());
        // fjall is checked first, because a fjall directory also contains `db`.
        if contains_any(&["keyspaces", "version"]) {
            Some(EngineKind::Fjall)
        } else {
            contains_any(&["db", "conf", "blobs"]).then_some(EngineKind::Sled)
        }
    }

    /// Returns whether `dir` contains an engine's data. Also returns true if a conversion to another engine
    /// has finished, but its output has not yet been renamed to `dir`.
    #[must_use]
    pub fn has_data(dir: &Path) -> bool {
        let dir = if dir.exists() { Some(dir.to_path_buf()) } else { pending_conversion_dir(dir) };
        dir.is_some_and(|dir| match EngineKind::detect(&dir) {
            // sled stores all data in `db`, so its other files do not count.
            Some(EngineKind::Sled) => dir.join("db").exists(),
            kind => kind.is_some(),
        })
    }

    /// Opens an engine directory like [`SledEngine::open`] or [`FjallEngine::open`], and puts a write buffer
    /// in front of the engine. Writes exist only in memory until a flush, or until the buffer's thread applies them.
    /// With [`EngineProfile::Follower`], fjall's buffer holds only the batches of a bulk load.
    ///
    /// # Errors
    /// Returns the errors of those functions. Returns [`EngineError::WrongEngine`], and leaves the directory
    /// unchanged, if a different engine created it.
    pub fn open(
        self,
        dir: &Path,
        options: &EngineOptions,
    ) -> Result<OpenedEngine<Arc<dyn Engine>>, EngineError> {
        fn open_member<E: DiskEngine>(
            dir: &Path,
            options: &EngineOptions,
        ) -> Result<OpenedEngine<Arc<dyn Engine>>, EngineError> {
            let may_resume_log = true;
            let (opened, log) = open_with_log::<E>(dir, options, may_resume_log)?;
            opened.buffered(|engine| WriteBuffer::with_log(engine, dir, options, log)?.start())
        }
        match (self, options.profile) {
            (EngineKind::Sled, EngineProfile::Member) => open_member::<SledEngine>(dir, options),
            (EngineKind::Fjall, EngineProfile::Member) => open_member::<FjallEngine>(dir, options),
            (EngineKind::Sled, EngineProfile::Follower) => {
                open::<SledEngine>(dir, options)?.buffered(|engine| WriteBuffer::without_log(engine).start())
            }
            (EngineKind::Fjall, EngineProfile::Follower) => {
                open::<FjallEngine>(dir, options)?.buffered(|engine| Ok(WriteBuffer::write_through(engine)))
            }
        }
    }

    /// Moves an unusable engine directory aside, records the data loss with `reason`, and installs a working
    /// replacement. The engine must not be open.
    ///
    /// If `try_recover` is set and any data can be recovered, the replacement contains that data. It may lack
    /// recent records or contain outdated ones. Otherwise the replacement starts empty, which requires
    /// `options.allow_empty_replacement`. Either replacement receives the commit log, if one remains.
    ///
    /// # Errors
    /// Returns an error, and leaves the directory unchanged, if no replacement could be built.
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
