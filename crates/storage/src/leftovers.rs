//! What a start that was broken off may leave in an engine's folder: taken away, or made good, before the engine reads it.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use crate::data_dir::shown;
use crate::mark::FailedWrite;

/// The engine's settings as it writes them, with their check. They are the same in every folder.
const CONF: &[u8] = b"segment_size: 2097152\nuse_compression: false\nversion: 0.34\n\x27\x9c\x3d\xb8";

/// Makes a folder ready to be opened. Nothing that is whole is removed.
pub(crate) fn clear(dir: &Path) -> io::Result<()> {
    for file in fs::read_dir(dir)? {
        let file = file?;
        let name = file.file_name();
        let name = name.to_string_lossy();
        // The engine renames a snapshot once it is whole, and goes by the last name there is. The one before, or the log, holds
        // the same.
        if name.starts_with("snap.") && name.ends_with(".generating") {
            // Said to nobody but who looks for it: a start on a full disk meets one at each try.
            tracing::debug!(file = %shown(&file.path()).display(), "removing a snapshot that was not finished");
            fs::remove_file(file.path())?;
        }
    }
    let conf = dir.join("conf");
    match fs::read(&conf) {
        // Written again where it is not there.
        Ok(bytes) if bytes.len() < CONF.len() && CONF.starts_with(&bytes) => fs::remove_file(&conf)?,
        _ => {}
    }
    sync_log(dir)
}

/// What a killed process had written may be in the system's memory alone. The engine takes it for durable, and writes over what
/// it holds twice.
fn sync_log(dir: &Path) -> io::Result<()> {
    let log = match File::open(dir.join("db")) {
        Ok(log) => log,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    settle_log(&log, &FailedWrite::open(&dir.join("mark"))?)
}

/// Syncs a log, of which it may be noted that the system could not write all.
pub(crate) fn settle_log(log: &File, failed: &FailedWrite) -> io::Result<()> {
    settle(log.sync_data(), failed, || forget_cached(log))
}

/// The system tells of what it could not write once, and shows it on: that is noted until its memory is given up.
fn settle(
    synced: io::Result<()>,
    failed: &FailedWrite,
    forget: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    if synced.is_err() {
        failed.leave()?;
    }
    if failed.is_left()? {
        forget()?;
        failed.take()?;
    }
    synced
}

/// What the system could not write it takes for written, and shows it for as long as it has the memory.
#[cfg(target_os = "linux")]
fn forget_cached(log: &File) -> io::Result<()> {
    Ok(rustix::fs::fadvise(log, 0, None, rustix::fs::Advice::DontNeed)?)
}

#[cfg(not(target_os = "linux"))]
fn forget_cached(_: &File) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EngineOptions, SledEngine};

    #[test]
    fn what_could_not_be_written_is_noted_until_it_is_not_shown_any_more() {
        let home = tempfile::tempdir().unwrap();
        let failed = FailedWrite::open(&home.path().join("mark")).unwrap();
        let lost = || Err(io::Error::other("lost"));
        settle(Ok(()), &failed, || panic!("nothing has failed")).unwrap();
        // The start that is told of it ends, and so does the next one, which is not told.
        assert!(settle(lost(), &failed, lost).is_err() && settle(Ok(()), &failed, lost).is_err());
        let mut forgotten = 0;
        for _ in 0..2 {
            let forget = || {
                forgotten += 1;
                Ok(())
            };
            settle(Ok(()), &failed, forget).unwrap();
        }
        assert_eq!(forgotten, 1);
        assert!(settle(lost(), &failed, || Ok(())).is_err(), "no node goes on with what it was");
    }

    #[test]
    fn only_what_is_not_whole_is_removed() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("engine");
        drop(SledEngine::open(&dir, &EngineOptions::default()).unwrap());
        let conf = dir.join("conf");
        assert_eq!(fs::read(&conf).unwrap(), CONF, "the engine writes other settings by now");
        fs::write(dir.join("snap.0000000000000001"), b"whole").unwrap();
        fs::write(dir.join("snap.0000000000000002.generating"), b"half").unwrap();
        clear(&dir).unwrap();
        assert!(conf.exists() && dir.join("snap.0000000000000001").exists());
        assert!(!dir.join("snap.0000000000000002.generating").exists());
        for cut in 0..CONF.len() {
            fs::write(&conf, &CONF[..cut]).unwrap();
            clear(&dir).unwrap();
            assert!(!conf.exists(), "cut at {cut}");
        }
        fs::write(&conf, b"segment_size: 7").unwrap();
        clear(&dir).unwrap();
        assert!(conf.exists(), "somebody else's");
    }
}
