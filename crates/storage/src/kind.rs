//! Which engines there are on disk, and which of them made a folder.

use std::path::Path;
use std::sync::Arc;

use crate::buffer::WriteBuffer;
use crate::engine::{Engine, EngineError};
use crate::fjall::FjallEngine;
use crate::mend::{converted, ready, replace};
use crate::opening::{self, EngineOptions, OnDisk, OpenedEngine};
use crate::sled::SledEngine;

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
    pub fn of(dir: &Path) -> Option<EngineKind> {
        // Where a crash has left none there is one ready to take its place.
        let dir = if dir.exists() { dir.to_path_buf() } else { ready(dir)? };
        let has = |names: &[&str]| names.iter().any(|name| dir.join(name).exists());
        if has(&["keyspaces", "version"]) {
            Some(EngineKind::Fjall)
        } else {
            has(&["db", "conf", "blobs"]).then_some(EngineKind::Sled)
        }
    }

    /// Whether there is a folder with anything in it, or one that was converted and is to take its place.
    #[must_use]
    pub fn has_data(dir: &Path) -> bool {
        let dir = if dir.exists() { Some(dir.to_path_buf()) } else { converted(dir) };
        dir.is_some_and(|dir| match EngineKind::of(&dir) {
            // Its other files hold nothing without this one.
            Some(EngineKind::Sled) => dir.join("db").exists(),
            made => made.is_some(),
        })
    }

    /// Opens the folder of an engine, as [`SledEngine::open`] and [`FjallEngine::open`] do. Writes wait in memory until a flush, or
    /// a thread of their own, gives them to the engine.
    ///
    /// # Errors
    /// As those; and [`EngineError::MadeByOther`] where another engine made the folder, which is as it was.
    pub fn open(
        self,
        dir: &Path,
        options: &EngineOptions,
    ) -> Result<OpenedEngine<Arc<dyn Engine>>, EngineError> {
        fn shared<E: OnDisk>(opened: OpenedEngine<E>) -> Result<OpenedEngine<Arc<dyn Engine>>, EngineError> {
            let OpenedEngine { engine, losses, created } = opened;
            Ok(OpenedEngine { engine: Arc::new(WriteBuffer::start(engine)?), losses, created })
        }
        match self {
            EngineKind::Sled => opening::open::<SledEngine>(dir, options).and_then(shared),
            EngineKind::Fjall => opening::open::<FjallEngine>(dir, options).and_then(shared),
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
        why: &str,
        mend: bool,
    ) -> Result<(), EngineError> {
        match self {
            EngineKind::Sled => replace::<SledEngine>(dir, options, why, mend),
            EngineKind::Fjall => replace::<FjallEngine>(dir, options, why, mend),
        }
    }
}
