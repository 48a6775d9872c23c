//! What takes the place of an engine's folder that cannot be used: what can still be read of it, or an empty one.
//!
//! That is made ready, and opened, beside the folder, which nothing touches meanwhile. So a folder is moved aside for something
//! that works; where nothing does, for want of room, files or threads, it stays where it is.

mod attributes;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read};
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

pub(crate) use self::attributes::{inherit, link_or_mount};
use crate::data_dir::shown;
use crate::engine::{Engine, EngineError, Part, Space};
use crate::opening::{EngineOptions, OnDisk, Unopened};
use crate::small_file::{self, SmallFileError, create_dir_durably, gone, sync_parent};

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
    if let Some(what) = link_or_mount(dir).map_err(refused)? {
        let why = format!("{why}; the node does not replace the engine's folder itself, because {what}");
        return Err(EngineError::Damaged { doing: "open the engine", why });
    }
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
    if let Err(error) = inherit(dir, &making) {
        tracing::warn!(%error, "the new engine folder cannot be given the group and mode of the damaged one");
    }
    fs::rename(&making, &ready).and_then(|()| sync_parent(&ready)).map_err(refused)?;
    let to = move_aside(dir, why).map_err(|error| refused(io::Error::other(error)))?;
    tracing::error!(why, to = %shown(&to).display(), instead, "the engine's folder is damaged and was moved aside");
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
    // fjall creates its folder under yet another name first.
    gone(fs::remove_dir_all(beside(dir, &format!("{MAKING}.making"))?))?;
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

// What an engine has lost: noted beside its folder before anything else is done about it, so that no crash
// makes a node forget that it has forgotten.

const NOTE_VERSION: u32 = 1;
/// How the names of folders that were moved aside go on after the engine's own; a number follows.
const ASIDE: &str = ".damaged.";
/// In such a folder: why it was moved, in words.
const WHY: &str = "why";
/// No more of those words is read, in bytes.
const WHY_BYTES_MAX: u64 = 4 << 10;
/// So many folders are listed.
const ASIDE_LISTED_MAX: usize = 100;

/// An engine's folder that was moved aside, and that nobody has taken away since.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MovedAside {
    /// Where it is.
    pub folder: PathBuf,
    /// When it was moved, in milliseconds since 1970.
    pub at_ms: u64,
    /// What was wrong with it; none where that was not noted in it.
    pub why: Option<String>,
}

/// Notes that the records in an engine's folder are lost to this node, and moves the folder to a name
/// beside it that is free, for a person to look at later: it is never deleted. Both are durable when this
/// returns. `why` says what was wrong with it. Gives the folder's new name.
///
/// For an engine that is not open: one that cannot be, or whose records turned out to be damaged.
///
/// # Errors
/// When the note cannot be written or the folder cannot be renamed; it is then where it was.
pub(crate) fn move_aside(dir: &Path, why: &str) -> Result<PathBuf, SmallFileError> {
    let io = |source| SmallFileError::Io { path: dir.into(), source };
    let to = free_name(dir).map_err(io)?;
    // For people alone, and not worth a refusal: a full disk may be what is wrong.
    let _ = fs::write(dir.join(WHY), why);
    add_loss(dir, &format!("the engine's folder was damaged and is now {}: {why}", shown(&to).display()))?;
    fs::rename(dir, &to).and_then(|()| sync_parent(dir)).map_err(io)?;
    Ok(to)
}

/// The folders that were moved aside from `dir` and are still beside it, the oldest first. Somebody who has looked at one
/// ends this by moving or deleting it. Reads the disk; what cannot be read is left out.
#[must_use]
pub fn moved_aside(dir: &Path) -> Vec<MovedAside> {
    let (Some(parent), Some(name)) = (dir.parent(), dir.file_name()) else { return Vec::new() };
    let begins = format!("{}{ASIDE}", name.to_string_lossy());
    let Ok(beside) = fs::read_dir(parent) else { return Vec::new() };
    let folders = beside.flatten().filter(|entry| {
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(&begins));
        number.is_some_and(|number| number.parse::<u32>().is_ok())
            && entry.file_type().is_ok_and(|is| is.is_dir())
    });
    let mut found: Vec<MovedAside> =
        folders.take(ASIDE_LISTED_MAX).map(|entry| aside(entry.path())).collect();
    found.sort_by(|one, other| (one.at_ms, &one.folder).cmp(&(other.at_ms, &other.folder)));
    found
}

fn aside(folder: PathBuf) -> MovedAside {
    let note = folder.join(WHY);
    let written = |path: &Path| {
        let at = path.metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
        u64::try_from(at.as_millis()).ok()
    };
    let at_ms = written(&note).or_else(|| written(&folder)).unwrap_or_default();
    let mut why = Vec::new();
    let read = File::open(note).and_then(|file| file.take(WHY_BYTES_MAX).read_to_end(&mut why));
    let why = read.is_ok_and(|bytes| bytes > 0).then(|| String::from_utf8_lossy(&why).into_owned());
    MovedAside { folder, at_ms, why }
}

fn free_name(dir: &Path) -> io::Result<PathBuf> {
    dir.symlink_metadata()?;
    let names = (1_u32..).map(|number| beside(dir, &format!("{ASIDE}{number}")));
    names
        .into_iter()
        .find_map(|name| match name {
            Ok(name) if name.symlink_metadata().is_ok() => None,
            name => Some(name),
        })
        .unwrap_or(Err(io::ErrorKind::AlreadyExists.into()))
}

/// Adds to what is noted as lost.
pub(crate) fn add_loss(dir: &Path, what: &str) -> Result<(), SmallFileError> {
    let note = note(dir)?;
    let noted = losses(dir)?.map(|noted| format!("{noted}; ")).unwrap_or_default();
    small_file::save(&note, NOTE_VERSION, format!("{noted}{what}").as_bytes())
}

/// What is noted as lost. A note that cannot be read stands for a loss, too.
pub(crate) fn losses(dir: &Path) -> Result<Option<String>, SmallFileError> {
    match small_file::load(&note(dir)?) {
        Ok(note) => Ok(note.map(|note| String::from_utf8_lossy(&note.bytes).into_owned())),
        Err(SmallFileError::Damaged { why, .. }) => {
            Ok(Some(format!("the note of what was lost is damaged: {why}")))
        }
        Err(error) => Err(error),
    }
}

/// Forgets what the engine in this folder has lost. Only once the node has durably noted itself that it is
/// behind.
///
/// # Errors
/// When the note cannot be removed: it is then told again at the next opening.
pub fn forget_losses(dir: &Path) -> Result<(), SmallFileError> {
    let note = note(dir)?;
    let removed = match fs::remove_file(&note) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(()) => sync_parent(&note),
    };
    removed.map_err(|source| SmallFileError::Io { path: note, source })
}

fn note(dir: &Path) -> Result<PathBuf, SmallFileError> {
    beside(dir, ".lost").map_err(|source| SmallFileError::Io { path: dir.into(), source })
}

pub(crate) fn beside(dir: &Path, suffix: &str) -> io::Result<PathBuf> {
    let mut name = OsString::from(dir.file_name().ok_or(io::ErrorKind::InvalidInput)?);
    name.push(suffix);
    Ok(dir.with_file_name(name))
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn each_damaged_folder_gets_a_name_of_its_own_and_all_are_noted() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("engine");
        for number in 1..=3 {
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join("db"), [number]).unwrap();
            let to = move_aside(&dir, &format!("reason {number}")).unwrap();
            assert_eq!(to, home.path().join(format!("engine.damaged.{number}")));
            assert_eq!(fs::read(to.join("db")).unwrap(), [number]);
            assert!(!dir.exists());
        }
        let noted = losses(&dir).unwrap().unwrap();
        assert!(noted.contains("reason 1") && noted.contains("reason 3"), "{noted}");
        forget_losses(&dir).unwrap();
        forget_losses(&dir).unwrap();
        assert_eq!(losses(&dir).unwrap(), None);
    }

    #[test]
    fn what_was_moved_aside_is_told_until_somebody_has_taken_it_away() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("engine");
        assert_eq!(moved_aside(&dir), []);
        // One that an earlier version has moved, and what is none.
        let earlier = home.path().join("engine.damaged.7");
        fs::create_dir(&earlier).unwrap();
        let long_ago = UNIX_EPOCH + std::time::Duration::from_secs(1_700_000_000);
        File::open(&earlier).unwrap().set_modified(long_ago).unwrap();
        fs::create_dir(home.path().join("engine.damaged.copy")).unwrap();
        fs::write(home.path().join("engine.damaged.8"), b"").unwrap();
        fs::create_dir(&dir).unwrap();
        let to = move_aside(&dir, "a torn page").unwrap();
        forget_losses(&dir).unwrap();
        let told = moved_aside(&dir);
        let whys: Vec<_> = told.iter().map(|one| (&one.folder, one.why.as_deref())).collect();
        assert_eq!(whys, [(&earlier, None), (&to, Some("a torn page"))]);
        assert!(told[0].at_ms == 1_700_000_000_000 && told[1].at_ms > told[0].at_ms, "{told:?}");
        fs::rename(&to, home.path().join("looked-at")).unwrap();
        assert_eq!(moved_aside(&dir).len(), 1);
    }

    #[test]
    fn a_damaged_note_is_a_loss() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("engine");
        add_loss(&dir, "something").unwrap();
        fs::write(note(&dir).unwrap(), b"noise").unwrap();
        assert!(losses(&dir).unwrap().unwrap().contains("damaged"));
        add_loss(&dir, "more").unwrap();
        assert!(losses(&dir).unwrap().unwrap().ends_with("more"));
    }

    #[test]
    fn a_folder_that_is_not_there_is_not_moved() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("none");
        assert!(move_aside(&dir, "test").is_err());
        assert_eq!(losses(&dir).unwrap(), None);
    }
}
