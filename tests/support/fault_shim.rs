//! Injects faults into the system calls of a node.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// An `LD_PRELOAD` library that blocks `fsync` and `fdatasync` while the file named by `$HANG` exists. It also
/// blocks one large `pread` for each time that the file named by `$HANG_READ` is created. It renames that file to
/// `$HELD_READ`, and returns once the renamed file is gone.
///
/// While the file named by `$FAIL` exists, syncs fail, and likewise large reads for `$FAIL_READ`.
/// While that named by `$CLOCK_AHEAD` does, the clock is two hours ahead.
const SHIM_SOURCE: &str = r#"
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
static int is_on(const char *name) { return getenv(name) && access(getenv(name), F_OK) == 0; }
static void hold(const char *name) { while (is_on(name)) usleep(20000); }
static int sync_file(long call, int fd) { hold("HANG"); return is_on("FAIL") ? (errno = EIO, -1) : syscall(call, fd); }
int fsync(int fd) { return sync_file(SYS_fsync, fd); }
int fdatasync(int fd) { return sync_file(SYS_fdatasync, fd); }
int clock_gettime(clockid_t id, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, id, time);
    if (id == CLOCK_REALTIME && is_on("CLOCK_AHEAD")) time->tv_sec += 7200;
    return result;
}
ssize_t pread64(int fd, void *buffer, size_t count, off64_t offset) {
    if (count > 10000 && getenv("HANG_READ") && rename(getenv("HANG_READ"), getenv("HELD_READ")) == 0) hold("HELD_READ");
    if (count > 10000 && is_on("FAIL_READ")) return errno = EIO, -1;
    return syscall(SYS_pread64, fd, buffer, count, offset);
}
"#;

pub fn build_fault_shim(temp_dir: &Path) -> PathBuf {
    let (source, library) = (temp_dir.join("hang.c"), temp_dir.join("hang.so"));
    fs::write(&source, SHIM_SOURCE).unwrap();
    assert!(
        Command::new("cc")
            .args(["-shared", "-fPIC", "-o"])
            .arg(&library)
            .arg(source)
            .status()
            .unwrap()
            .success()
    );
    library
}
