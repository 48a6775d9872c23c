//! The faults that one replica can have while writes are measured.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::ValueEnum;
use command::cluster::NodeSlot;
use rustix::process::{Pid, Signal, kill_process};

/// A library for `LD_PRELOAD`, which delays each sync while the file `$SLOW_DISK` exists.
const SLOW_DISK_SOURCE: &str = r#"
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
static int sync_file(long call, int fd) {
    if (access(getenv("SLOW_DISK"), F_OK) == 0) usleep(50000);
    return syscall(call, fd);
}
int fsync(int fd) { return sync_file(SYS_fsync, fd); }
int fdatasync(int fd) { return sync_file(SYS_fdatasync, fd); }
"#;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ReplicaFault {
    /// The process is stopped with SIGSTOP
    Frozen,
    /// The process is killed
    Killed,
    /// Each sync takes 50 ms longer. This needs a C compiler, and works only for Mangrove
    SlowDisk,
}

impl ReplicaFault {
    pub fn describe(self) -> &'static str {
        match self {
            Self::Frozen => "One replica is frozen.",
            Self::Killed => "One replica is killed.",
            Self::SlowDisk => "One replica has a slow disk.",
        }
    }

    pub fn inject(self, slot: &NodeSlot, pid: u32) -> io::Result<()> {
        let signal = match self {
            Self::Frozen => Signal::STOP,
            Self::Killed => Signal::KILL,
            Self::SlowDisk => return std::fs::write(slow_disk_marker(slot), ""),
        };
        Ok(kill_process(Pid::from_raw(pid.cast_signed()).ok_or(io::ErrorKind::NotFound)?, signal)?)
    }
}

fn slow_disk_marker(slot: &NodeSlot) -> PathBuf {
    slot.data_dir.with_extension("slow")
}

/// Returns a command for `program` whose disk becomes slow with [`ReplicaFault::SlowDisk`].
pub fn with_slow_disk(program: &Path, slot: &NodeSlot) -> io::Result<Command> {
    let source = slot.data_dir.with_extension("c");
    let library = slot.data_dir.with_extension("so");
    std::fs::write(&source, SLOW_DISK_SOURCE)?;
    if !Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status()?.success() {
        return Err(io::Error::other("cannot compile the library that slows the disk down"));
    }
    let mut command = Command::new("env");
    command
        .args([assignment("LD_PRELOAD=", &library), assignment("SLOW_DISK=", &slow_disk_marker(slot))])
        .arg(program);
    Ok(command)
}

fn assignment(prefix: &str, path: &Path) -> OsString {
    OsString::from_iter([prefix.as_ref(), path.as_os_str()])
}
