//! Cleans up an engine directory after a crash or an interrupted startup, before the engine reads it.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use crate::engine::marker::WriteFailureFlag;
use crate::engine::paths::display_path;

/// The contents of sled's `conf` file, including its checksum. They are the same in every engine directory.
const SLED_CONF: &[u8] = b"segment_size: 2097152\nuse_compression: false\nversion: 0.34\n\x27\x9c\x3d\xb8";

/// Removes partially written files from a sled directory and syncs its log. Complete files are never removed.
pub(crate) fn clean_sled_dir(dir: &Path) -> io::Result<()> {
    for file in fs::read_dir(dir)? {
        let file = file?;
        let name = file.file_name();
        let name = name.to_string_lossy();
        // sled renames a snapshot when it is complete. On open, however, it loads the snapshot whose name
        // sorts last, even an incomplete one. Removing that file loses nothing, because the previous snapshot
        // and the log contain the same data.
        if name.starts_with("snap.") && name.ends_with(".generating") {
            // This is logged at debug level because, on a full disk, every startup attempt finds such a file.
            tracing::debug!(file = %display_path(&file.path()).display(), "removing an incomplete snapshot");
            fs::remove_file(file.path())?;
        }
    }
    let conf = dir.join("conf");
    match fs::read(&conf) {
        // sled recreates a missing `conf` file, so a truncated one can be removed.
        Ok(bytes) if bytes.len() < SLED_CONF.len() && SLED_CONF.starts_with(&bytes) => {
            fs::remove_file(&conf)?
        }
        _ => {}
    }
    sync_sled_log(dir)
}

/// Syncs sled's log, because the last writes of a killed process may exist only in the page cache. Without
/// the sync, sled would assume that these writes are durable and overwrite the older copies of the same data.
fn sync_sled_log(dir: &Path) -> io::Result<()> {
    let log = match File::open(dir.join("db")) {
        Ok(log) => log,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    // The file `mark` holds the flag that records a failed write across restarts.
    sync_log_after_crash(&log, &WriteFailureFlag::open(&dir.join("mark"))?)
}

/// Syncs a log. If `failure_flag` records an earlier write failure, also drops the log's cached pages.
pub(crate) fn sync_log_after_crash(log: &File, failure_flag: &WriteFailureFlag) -> io::Result<()> {
    handle_sync_result(log.sync_data(), failure_flag, || drop_page_cache(log))
}

/// Drops the page cache if `sync_result` is an error or an earlier write failed. Returns `sync_result`.
///
/// The OS reports a writeback error only once, and continues to serve the unwritten data from the page cache.
/// `failure_flag` therefore stays set until the cache has been dropped.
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

/// Evicts the log from the page cache. Linux marks pages as clean even if their writeback failed, so reads
/// would otherwise return data that is not on disk.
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
    use crate::engine::disk::EngineOptions;
    use crate::engine::sled::SledEngine;

    #[test]
    fn write_failure_flag_persists_until_page_cache_is_dropped() {
        let temp_dir = tempfile::tempdir().unwrap();
        let failure_flag = WriteFailureFlag::open(&temp_dir.path().join("mark")).unwrap();
        let fail = || Err(io::Error::other("lost"));
        handle_sync_result(Ok(()), &failure_flag, || panic!("nothing has failed")).unwrap();
        // Two startups in a row fail to drop the cache. The first sees the sync error, and the second sees
        // only the flag.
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
            "a failed sync is an error even if the cache was dropped"
        );
    }

    #[test]
    fn removes_only_incomplete_files() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("engine");
        drop(SledEngine::open(&dir, &EngineOptions::default()).unwrap());
        let conf = dir.join("conf");
        assert_eq!(fs::read(&conf).unwrap(), SLED_CONF, "sled's conf file has changed");
        fs::write(dir.join("snap.0000000000000001"), b"whole").unwrap();
        fs::write(dir.join("snap.0000000000000002.generating"), b"half").unwrap();
        clean_sled_dir(&dir).unwrap();
        assert!(conf.exists() && dir.join("snap.0000000000000001").exists());
        assert!(!dir.join("snap.0000000000000002.generating").exists());
        for len in 0..SLED_CONF.len() {
            fs::write(&conf, &SLED_CONF[..len]).unwrap();
            clean_sled_dir(&dir).unwrap();
            assert!(!conf.exists(), "truncated at {len}");
        }
        fs::write(&conf, b"segment_size: 7").unwrap();
        clean_sled_dir(&dir).unwrap();
        assert!(conf.exists(), "a conf file with different settings is kept");
    }
}
