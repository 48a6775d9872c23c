//! What takes the place of an engine's folder that cannot be used: what can still be read of it, or an empty one.
//!
//! That is made ready, and opened, beside the folder, which nothing touches meanwhile. So a folder is moved aside for something
//! that works; where nothing does, for want of room, files or threads, it stays where it is.

use std::fs;
use std::io;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};

use crate::engine::{Engine, EngineError, Part, Space};
use crate::loss::{beside, move_aside};
use crate::opening::{EngineOptions, OnDisk, Unopened};
use crate::small_file::{create_dir_durably, gone, sync_parent};

/// What is being made, and what is ready to take the folder's place.
const MAKING: &str = ".mending";
const READY: &str = ".mended";
/// What it takes the place of, where nobody needs that any more. It is deleted, so nobody else may think of this name.
const OLD: &str = ".before-convert";
/// What opening a copy writes, at most, beside as much as the copy takes: a snapshot and segments.
const ROOM_BYTES: u64 = 64 << 20;
const DOING: &str = "mend the engine's folder";

/// See [`crate::EngineKind::replace`].
pub(crate) fn replace<E: OnDisk>(
    dir: &Path,
    options: &EngineOptions,
    why: &str,
    mend: bool,
) -> Result<(), EngineError> {
    let refused = |error: io::Error| EngineError::io(DOING, &error);
    let (making, ready) = (beside(dir, MAKING).map_err(refused)?, beside(dir, READY).map_err(refused)?);
    let mended =
        if mend { mended::<E>(dir, &making, options, why) } else { Err(Unopened::Damaged(why.into())) };
    let instead = match mended {
        Ok(()) => "what can be read of it",
        Err(Unopened::Damaged(_)) if options.may_begin_empty => {
            gone(fs::remove_dir_all(&making)).map_err(refused)?;
            open::<E>(&making, options).map_err(|unopened| unopened.into_error(DOING))?;
            "an empty one"
        }
        Err(unopened) => {
            gone(fs::remove_dir_all(&making)).map_err(refused)?;
            return Err(unopened.into_error("open the engine"));
        }
    };
    fs::rename(&making, &ready).and_then(|()| sync_parent(&ready)).map_err(refused)?;
    let to = move_aside(dir, why).map_err(|error| refused(io::Error::other(error)))?;
    tracing::error!(why, to = %to.display(), instead, "the engine's folder is damaged and was moved aside");
    settle(dir).map_err(refused)
}

/// What takes the place of this folder once it is gone.
pub(crate) fn ready(dir: &Path) -> Option<PathBuf> {
    beside(dir, READY).ok().filter(|ready| ready.is_dir())
}

/// The same where an engine takes the place of another one, and nothing is lost.
pub(crate) fn converted(dir: &Path) -> Option<PathBuf> {
    ready(dir).filter(|_| beside(dir, OLD).is_ok_and(|old| old.is_dir()))
}

/// Where something can be made that is to take this folder's place. There is nothing.
pub(crate) fn making(dir: &Path) -> io::Result<PathBuf> {
    let making = beside(dir, MAKING)?;
    gone(fs::remove_dir_all(&making))?;
    Ok(making)
}

/// Puts what was made there in the place of this folder, which is removed. After a crash one of both is there, as a whole.
pub(crate) fn put_in_place(dir: &Path, making: &Path) -> io::Result<()> {
    let ready = beside(dir, READY)?;
    fs::rename(making, &ready)?;
    sync_parent(&ready)?;
    fs::rename(dir, beside(dir, OLD)?)?;
    settle(dir)
}

/// Ends what a crash has broken off: a folder that was moved aside has its successor, and any other is as it was.
pub(crate) fn settle(dir: &Path) -> io::Result<()> {
    let ready = beside(dir, READY)?;
    if ready.is_dir() && !dir.exists() {
        fs::rename(&ready, dir)?;
        sync_parent(dir)?;
    }
    if dir.exists() {
        gone(fs::remove_dir_all(beside(dir, OLD)?))?;
    }
    gone(fs::remove_dir_all(&ready))?;
    gone(fs::remove_dir_all(beside(dir, MAKING)?))
}

/// Makes an engine of what it can be made of again, and reads all of it.
fn mended<E: OnDisk>(dir: &Path, making: &Path, options: &EngineOptions, why: &str) -> Result<(), Unopened> {
    let refused = |error: io::Error| Unopened::Refused(EngineError::io(DOING, &error));
    gone(fs::remove_dir_all(making)).map_err(refused)?;
    let Some(bytes) = E::bytes_to_mend(dir) else { return Err(Unopened::Damaged(why.into())) };
    has_room(dir, bytes, why)?;
    tracing::warn!(why, bytes, "the engine's folder is damaged: mending a copy of it");
    create_dir_durably(making).map_err(refused)?;
    E::copy_to_mend(dir, making).map_err(refused)?;
    let engine = open::<E>(making, options)?;
    if read_through(&engine).map_err(Unopened::of)? { Ok(()) } else { Err(Unopened::Damaged(why.into())) }
}

fn open<E: OnDisk>(dir: &Path, options: &EngineOptions) -> Result<E, Unopened> {
    let (engine, _) = E::open_once(dir, options)?;
    engine.flush().map_err(Unopened::of)?;
    Ok(engine)
}

/// Whether there is anything in it.
fn read_through(engine: &dyn Engine) -> Result<bool, EngineError> {
    let mut rows = 0_u64;
    for space in Space::ALL {
        engine.range(space, Bound::Unbounded, Bound::Unbounded, Part::Whole, &mut |_, _| {
            rows += 1;
            ControlFlow::Continue(())
        })?;
    }
    Ok(rows > 0)
}

fn has_room(dir: &Path, bytes: u64, why: &str) -> Result<(), Unopened> {
    let Ok(disk) = rustix::fs::statvfs(dir) else { return Ok(()) };
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let needed = bytes.saturating_add(ROOM_BYTES);
    if free >= needed {
        return Ok(());
    }
    let why = format!(
        "{why}; that may be mended on a copy, for which {needed} bytes must be free on the disk, and {free} are"
    );
    Err(Unopened::Refused(EngineError::Io {
        doing: "open the engine",
        kind: io::ErrorKind::StorageFull,
        why,
    }))
}
