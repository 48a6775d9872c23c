//! A small file system for tests that fill a disk.

use std::path::Path;
use std::process::{Command, Stdio};

use tempfile::TempDir;

/// A tmpfs that is unmounted on drop.
#[derive(Debug)]
pub struct SmallDisk {
    dir: TempDir,
}

impl SmallDisk {
    /// Mounts a file system of `mib` MiB. Returns `None` if mounting is not permitted.
    pub fn with_size(mib: u32) -> Option<Self> {
        Self::with_options(&size_option(mib))
    }

    /// Mounts a file system that can hold `inodes` files and directories.
    pub fn with_inodes(inodes: u32) -> Option<Self> {
        Self::with_options(&format!("nr_inodes={inodes}"))
    }

    fn with_options(options: &str) -> Option<Self> {
        let dir = tempfile::Builder::new().prefix("mangrove-disk-").tempdir().unwrap();
        let is_mounted = mount(&["-t", "tmpfs", "-o", options, "mangrove-test"], dir.path());
        is_mounted.then_some(Self { dir })
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Resizes the file system to `mib` MiB and keeps its contents.
    #[track_caller]
    pub fn grow(&self, mib: u32) {
        assert!(mount(&["-o", &format!("remount,{}", size_option(mib))], self.path()));
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The unmount is lazy because a node from a failed test may still have open files.
        let _ = Command::new("umount").arg("-l").arg(self.dir.path()).stderr(Stdio::null()).status();
    }
}

fn size_option(mib: u32) -> String {
    format!("size={mib}m")
}

fn mount(arguments: &[&str], mount_point: &Path) -> bool {
    let result = Command::new("mount").args(arguments).arg(mount_point).stderr(Stdio::null()).status();
    result.is_ok_and(|status| status.success())
}
