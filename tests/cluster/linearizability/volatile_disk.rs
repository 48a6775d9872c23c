//! A file system that can lose everything that was not synced, as in a power cut.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tempfile::TempDir;

/// The image is sparse. It must exceed the free space that a node reserves.
const IMAGE_BYTES: u64 = 8 << 30;

/// Stops ext4 without writing its journal or its page cache: `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`. The
/// workspace forbids the unsafe code that this call would need in Rust.
const SHUTDOWN_SCRIPT: &str = "import fcntl, os, struct, sys; fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587d, struct.pack('I', 2))";

/// An ext4 file system on a loop device. It is unmounted on drop.
#[derive(Debug)]
pub struct VolatileDisk {
    dir: TempDir,
}

impl VolatileDisk {
    /// Returns `None` without Linux, root, loop devices, `mkfs.ext4` or Python.
    pub fn create() -> Option<Self> {
        let disk = Self { dir: tempfile::Builder::new().prefix("mangrove-disk-").tempdir().unwrap() };
        fs::create_dir(disk.path()).unwrap();
        File::create(disk.image()).unwrap().set_len(IMAGE_BYTES).unwrap();
        let options = ["-qF", "-N4096", "-Jsize=16", "-Enodiscard,lazy_journal_init=1"];
        let is_usable = succeeds(Command::new("python3").arg("--version"))
            && succeeds(Command::new("mkfs.ext4").args(options).arg(disk.image()))
            && disk.mount();
        is_usable.then_some(disk)
    }

    /// Returns the mount point.
    pub fn path(&self) -> PathBuf {
        self.dir.path().join("mount")
    }

    /// Discards the changes that have not reached the device. No process may have a file open.
    pub fn cut_power(&self) {
        assert!(succeeds(Command::new("python3").args(["-c", SHUTDOWN_SCRIPT]).arg(self.path())));
        assert!(succeeds(Command::new("umount").arg(self.path())));
        assert!(self.mount());
    }

    fn image(&self) -> PathBuf {
        self.dir.path().join("image")
    }

    fn mount(&self) -> bool {
        succeeds(
            Command::new("mount").args(["-text4", "-oloop,noinit_itable"]).args([self.image(), self.path()]),
        )
    }
}

impl Drop for VolatileDisk {
    fn drop(&mut self) {
        // The unmount is lazy because a node from a failed test may still have open files.
        succeeds(Command::new("umount").arg("-l").arg(self.path()));
    }
}

fn succeeds(command: &mut Command) -> bool {
    command.stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|status| status.success())
}

#[test]
fn power_cut_keeps_only_synced_files() {
    let Some(disk) = VolatileDisk::create() else { return println!("skipped: no disk can be mounted") };
    // A `sync` of another process can save the second file too.
    let has_lost_a_file = (0..5).any(|round| {
        let [synced, unsynced] =
            ["synced", "unsynced"].map(|name| disk.path().join(format!("{name}{round}")));
        fs::write(&synced, "v").unwrap();
        File::open(&synced).unwrap().sync_all().unwrap();
        fs::write(&unsynced, "v").unwrap();
        disk.cut_power();
        assert_eq!(fs::read(synced).unwrap(), b"v");
        fs::read(unsynced).unwrap_or_default().is_empty()
    });
    assert!(has_lost_a_file);
}
