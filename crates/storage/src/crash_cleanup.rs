//! What a start that was broken off may leave in an engine's folder: taken away, or made good, before the engine reads it.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use crate::data_dir::display_path;
use crate::marker::WriteFailureFlag;

/// The engine's settings as it writes them, with their check. They are the same in every folder.
const SLED_CONF: &[u8] = b"segment_size: 2097152\nuse_compression: false\nversion: 0.34\n\x27\x9c\x3d\xb8";

/// Makes a folder ready to be opened. Nothing that is whole is removed.
pub(crate) fn clean_sled_dir(dir: &Path) -> io::Result<()> {
    for file in fs::read_dir(dir)? {
        let file = file?;
        let name = file.file_name();
        let name = name.to_string_lossy();
        // The engine renames a snapshot once it is whole, and goes by the last name there is. The one before, or the log, holds
        // the same.
        if name.starts_with("snap.") && name.ends_with(".generating") {
            // Said to nobody but who looks for it: a start on a full disk meets one at each try.
            tracing::debug!(file = %display_path(&file.path()).display(), "removing a snapshot that was not finished");
            fs::remove_file(file.path())?;
        }
    }
    let conf = dir.join("conf");
    match fs::read(&conf) {
        // Written again where it is not there.
        Ok(bytes) if bytes.len() < SLED_CONF.len() && SLED_CONF.starts_with(&bytes) => {
            fs::remove_file(&conf)?
        }
        _ => {}
    }
    sync_sled_log(dir)
}

/// What a killed process had written may be in the system's memory alone. The engine takes it for durable, and writes over what
/// it holds twice.
fn sync_sled_log(dir: &Path) -> io::Result<()> {
    let log = match File::open(dir.join("db")) {
        Ok(log) => log,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    sync_log_after_crash(&log, &WriteFailureFlag::open(&dir.join("mark"))?)
}

/// Syncs a log, of which it may be noted that the system could not write all.
pub(crate) fn sync_log_after_crash(log: &File, failure_flag: &WriteFailureFlag) -> io::Result<()> {
    handle_sync_result(log.sync_data(), failure_flag, || drop_page_cache(log))
}

/// The system tells of what it could not write once, and shows it on: that is noted until its memory is given up.
fn handle_sync_result(
    sync_result: io::Result<()>,
    failure_flag: &WriteFailureFlag,
    drop_cache: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    if sync_result.is_err() {
        failure_flag.set()?;
    }
    if failure_flag.is_set()? {
        drop_cache()?;
        failure_flag.clear()?;
    }
    sync_result
}

/// What the system could not write it takes for written, and shows it for as long as it has the memory.
#[cfg(target_os = "linux")]
fn drop_page_cache(log: &File) -> io::Result<()> {
    Ok(rustix::fs::fadvise(log, 0, None, rustix::fs::Advice::DontNeed)?)
}

#[cfg(not(target_os = "linux"))]
fn drop_page_cache(_: &File) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EngineOptions, SledEngine};

    #[test]
    fn write_failure_flag_persists_until_page_cache_is_dropped() {
        let temp_dir = tempfile::tempdir().unwrap();
        let failure_flag = WriteFailureFlag::open(&temp_dir.path().join("mark")).unwrap();
        let fail = || Err(io::Error::other("lost"));
        handle_sync_result(Ok(()), &failure_flag, || panic!("nothing has failed")).unwrap();
        // The start that is told of it ends, and so does the next one, which is not told.
        assert!(
            handle_sync_result(fail(), &failure_flag, fail).is_err()
                && handle_sync_result(Ok(()), &failure_flag, fail).is_err()
        );
        let mut drop_count = 0;
        for _ in 0..2 {
            let drop_cache = || {
                drop_count += 1;
                Ok(())
            };
            handle_sync_result(Ok(()), &failure_flag, drop_cache).unwrap();
        }
        assert_eq!(drop_count, 1);
        assert!(
            handle_sync_result(fail(), &failure_flag, || Ok(())).is_err(),
            "no node goes on with what it was"
        );
    }

    #[test]
    fn removes_only_incomplete_files() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("engine");
        drop(SledEngine::open(&dir, &EngineOptions::default()).unwrap());
        let conf = dir.join("conf");
        assert_eq!(fs::read(&conf).unwrap(), SLED_CONF, "the engine writes other settings by now");
        fs::write(dir.join("snap.0000000000000001"), b"whole").unwrap();
        fs::write(dir.join("snap.0000000000000002.generating"), b"half").unwrap();
        clean_sled_dir(&dir).unwrap();
        assert!(conf.exists() && dir.join("snap.0000000000000001").exists());
        assert!(!dir.join("snap.0000000000000002.generating").exists());
        for len in 0..SLED_CONF.len() {
            fs::write(&conf, &SLED_CONF[..len]).unwrap();
            clean_sled_dir(&dir).unwrap();
            assert!(!conf.exists(), "cut at {len}");
        }
        fs::write(&conf, b"segment_size: 7").unwrap();
        clean_sled_dir(&dir).unwrap();
        assert!(conf.exists(), "somebody else's");
    }
}
