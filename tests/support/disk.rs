//! A small file system of its own, to be filled up.

use std::path::Path;
use std::process::{Command, Stdio};

use tempfile::TempDir;

/// A mounted tmpfs; unmounted when dropped.
#[derive(Debug)]
pub struct SmallDisk {
    dir: TempDir,
}

impl SmallDisk {
    /// One of so many MiB; none where mounting is not allowed.
    pub fn with_size(mib: u32) -> Option<Self> {
        Self::with_options(&size_option(mib))
    }

    /// One with room for so many files, folders among them.
    pub fn with_inodes(inodes: u32) -> Option<Self> {
        Self::with_options(&format!("nr_inodes={inodes}"))
    }

    fn with_options(options: &str) -> Option<Self> {
        let dir = tempfile::Builder::new().prefix("mangrove-disk-").tempdir().unwrap();
        let is_mounted = mount(&["-t", "tmpfs", "-o", options, "mangrove-test"], dir.path());
        is_mounted.then_some(Self { dir })
    }

    /// Where it is mounted.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Makes it so many MiB large; what is on it stays.
    #[track_caller]
    pub fn grow(&self, mib: u32) {
        assert!(mount(&["-o", &format!("remount,{}", size_option(mib))], self.path()));
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily: a node that a failed test left behind may still have files open.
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
