//! The directory for the data and logs of `mangrove dev`.
//!
//! `dev` writes a marker file into a new or empty directory. It modifies or deletes the contents of a
//! directory only if that marker is present.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use command::error::CliError;

use crate::formats::secret_file::write_new_secret;

const MARKER_FILE_NAME: &str = ".mangrove-dev";
/// A marker is valid only with exactly this text, so changing the text would orphan existing directories.
const MARKER_TEXT: &str = "Made by `mangrove dev`; `mangrove dev --fresh` empties this folder.\n";

/// The dev directory, locked against other `dev` processes until this value is dropped.
#[derive(Debug)]
pub(super) struct DevDirectory {
    /// An absolute path, so that the printed commands work from any directory.
    pub(super) path: PathBuf,
    marker: File,
}

impl Drop for DevDirectory {
    /// Unlocks explicitly, because closing the file may not release the lock. If another thread has just
    /// forked, the child process shares the lock until it calls `exec`.
    fn drop(&mut self) {
        let _ = self.marker.unlock();
    }
}

impl DevDirectory {
    /// Creates or opens the directory and locks it. Rejects a non-empty directory that has no marker.
    pub(super) fn open(path: &Path) -> Result<Self, CliError> {
        files::create_dir_durably(path).map_err(|error| directory_error(path, &error))?;
        let path = path.canonicalize().map_err(|error| directory_error(path, &error))?;
        let marker_path = path.join(MARKER_FILE_NAME);
        if !is_valid_marker(&marker_path) {
            if !is_empty(&path).map_err(|error| directory_error(&path, &error))? {
                return Err(CliError::Refused(format!(
                    "{} was not created by mangrove dev and is not empty: choose another directory with --dir",
                    path.display()
                )));
            }
            fs::write(&marker_path, MARKER_TEXT).map_err(|error| directory_error(&path, &error))?;
        }
        let file = File::open(&marker_path).map_err(|error| directory_error(&path, &error))?;
        match file.try_lock() {
            Ok(()) => Ok(Self { path, marker: file }),
            Err(TryLockError::WouldBlock) => Err(CliError::Refused(format!(
                "{} is in use by another mangrove dev: stop that process, or choose another directory with --dir",
                path.display()
            ))),
            Err(TryLockError::Error(error)) => Err(directory_error(&path, &error)),
        }
    }

    /// Removes everything in the directory except the marker.
    pub(super) fn clear(&self) -> Result<(), CliError> {
        let remove_entries = || -> io::Result<()> {
            for entry in fs::read_dir(&self.path)? {
                let entry = entry?;
                if entry.file_name() == MARKER_FILE_NAME {
                    continue;
                }
                // `file_type` does not follow symlinks, so only the link itself is removed.
                if entry.file_type()?.is_dir() {
                    fs::remove_dir_all(entry.path())?;
                } else {
                    fs::remove_file(entry.path())?;
                }
            }
            Ok(())
        };
        self.ensure_not_in_use()?;
        remove_entries().map_err(|error| directory_error(&self.path, &error))
    }

    /// Returns the path of the cluster secret file, creating the file if necessary.
    pub(super) fn ensure_secret(&self) -> Result<PathBuf, CliError> {
        let path = self.path.join("secret");
        match write_new_secret(&path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                Err(directory_error(&self.path, &error))
            }
            _ => Ok(path),
        }
    }

    /// Fails if a running node uses a data directory inside this one. A node that was restarted manually can
    /// outlive `dev`, and its data must not be deleted.
    fn ensure_not_in_use(&self) -> Result<(), CliError> {
        let entries = fs::read_dir(&self.path).map_err(|error| directory_error(&self.path, &error))?;
        for node_dir in entries.filter_map(Result::ok).map(|entry| entry.path()) {
            if !node_dir.join("lock").is_file() {
                continue;
            }
            if let Err(error @ storage::DataDirError::InUse { .. }) = storage::DataDir::lock(&node_dir) {
                return Err(CliError::Refused(format!("nothing was deleted: {error}; stop that node first")));
            }
        }
        Ok(())
    }
}

fn is_valid_marker(marker: &Path) -> bool {
    let is_regular_file = fs::symlink_metadata(marker).is_ok_and(|metadata| metadata.is_file());
    is_regular_file && fs::read(marker).is_ok_and(|text| text == MARKER_TEXT.as_bytes())
}

fn is_empty(path: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(path)?.next().is_none())
}

fn directory_error(path: &Path, error: &io::Error) -> CliError {
    CliError::Refused(format!(
        "cannot use the directory {}: {error}; correct its owner and mode, or choose another with --dir",
        path.display()
    ))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn clear_keeps_only_marker() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("deep/dev");
        let dev_dir = DevDirectory::open(&path).unwrap();
        fs::create_dir_all(path.join("n1/db")).unwrap();
        fs::write(path.join("n1.log"), "x").unwrap();
        dev_dir.clear().unwrap();
        let remaining: Vec<_> =
            fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(remaining, [MARKER_FILE_NAME]);
        drop(dev_dir);
        DevDirectory::open(&path).unwrap();
    }

    #[test]
    fn refuses_directory_without_marker() {
        let temp_dir = tempfile::tempdir().unwrap();
        fs::write(temp_dir.path().join("thesis.txt"), "user data").unwrap();
        let error = DevDirectory::open(temp_dir.path()).unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(error.message().unwrap().contains("was not created by mangrove dev"));
        fs::write(temp_dir.path().join(MARKER_FILE_NAME), "not the marker text").unwrap();
        assert!(DevDirectory::open(temp_dir.path()).is_err());
        assert!(temp_dir.path().join("thesis.txt").exists());
    }

    #[test]
    fn clear_removes_symlink_without_following_it() {
        let temp_dir = tempfile::tempdir().unwrap();
        let outside = temp_dir.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("kept"), "x").unwrap();
        let dev_dir = DevDirectory::open(&temp_dir.path().join("dev")).unwrap();
        std::os::unix::fs::symlink(&outside, dev_dir.path.join("link")).unwrap();
        dev_dir.clear().unwrap();
        assert!(outside.join("kept").exists());
        assert!(!dev_dir.path.join("link").exists());
    }

    #[test]
    fn refuses_to_clear_data_of_running_node() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dev_dir = DevDirectory::open(&temp_dir.path().join("dev")).unwrap();
        fs::create_dir_all(dev_dir.path.join("n1")).unwrap();
        let running_node_lock = storage::DataDir::lock(&dev_dir.path.join("n3")).unwrap();
        let error = dev_dir.clear().unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(error.message().unwrap().contains("nothing was deleted"));
        assert!(dev_dir.path.join("n1").exists());
        drop(running_node_lock);
        // If another test has just forked, its child process shares the lock until it calls `exec`, so retry.
        let try_clear =
            |_| dev_dir.clear().inspect_err(|_| std::thread::sleep(Duration::from_millis(10))).is_ok();
        assert!((0..1_000).any(try_clear));
        assert!(!dev_dir.path.join("n1").exists());
    }

    #[test]
    fn second_dev_cannot_open_same_directory() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("dev");
        let _locked = DevDirectory::open(&path).unwrap();
        assert!(
            DevDirectory::open(&path)
                .unwrap_err()
                .message()
                .unwrap()
                .contains("in use by another mangrove dev")
        );
    }
}
