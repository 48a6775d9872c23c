//! Injects faults into the system calls of a node.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// An `LD_PRELOAD` library that blocks `fsync` and `fdatasync` while the file named by `$HANG` exists. It also
/// blocks one large `pread` for each time that the file named by `$HANG_READ` is created. It renames that file to
/// `$HELD_READ`, and returns once the renamed file is gone.
///
/// While the file named by `$FAIL` exists, syncs fail, and likewise large reads for `$FAIL_READ`.
/// `$FAIL_STORE` fails only the syncs of the store's files. `$READ_ONLY` fails all changes of files, as after the kernel
/// has remounted a faulty disk; `mount` cannot do that while files are open for writing.
/// `$HANG_HISTORY` and `$FAIL_HISTORY` affect only the syncs of the history files.
/// `$HANG_CACHE` blocks the writes of the hints and the saved sketch, and `$FAIL_CACHE` fails their reads, writes and syncs.
/// While that named by `$CLOCK_AHEAD` does, the clock is two hours ahead. `$CLOCK_OFFSET` shifts it by that many seconds.
/// The first `$BAD_READS` reads at the start of a file whose path contains `$BAD_FILE` fail, and print `bad read`.
/// If the file named by `$BAD_SECTOR` contains an inode number and an offset, every read of that byte fails.
/// Once the file named by `$FAIL_DIRECTORY` exists, the syncs of the directory that contains it fail.
///
/// The store of a bundle's agent is its unpacked files. With `$KILL_AT=N`, Mangrove is killed before its Nth change of a file.
const SHIM_SOURCE: &str = r#"
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
static int is_on(const char *name) { return getenv(name) && access(getenv(name), F_OK) == 0; }
static void hold(const char *name) { while (is_on(name)) usleep(20000); }
static int is_in(int fd, const char *one, const char *other) {
    char link[32], path[4096] = {0};
    sprintf(link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && (strstr(path, one) || strstr(path, other));
}
static int is_in_bundle(int fd) { return is_in(fd, "/unpacking/", "/versions/"); }
static int is_in_store(int fd) { return is_in(fd, "/engine/", "/replicas/") || is_in_bundle(fd); }
static int is_in_history(int fd) { return is_in(fd, "/history/writes", "/history/deletes"); }
static int is_cache_file(int fd) { return is_in(fd, "/engine/hints", "/engine/sketch"); }
static int is_mangrove(void) { return strcmp(program_invocation_short_name, "mangrove") == 0; }
static int count_change(void) { static int count; return is_mangrove() && ++count == atoi(getenv("KILL_AT")) && raise(SIGKILL); }
static int is_data_file(int fd) { struct stat file; return fd > 2 && fstat(fd, &file) == 0 && S_ISREG(file.st_mode); }
#define CHANGE(applies, ...) (getenv("KILL_AT") && (applies) && count_change(), \
    is_on("READ_ONLY") && (applies) ? (errno = EROFS, -1) : syscall(__VA_ARGS__))
ssize_t write(int fd, const void *data, size_t count) { return CHANGE(is_data_file(fd), SYS_write, fd, data, count); }
ssize_t pwrite64(int fd, const void *data, size_t count, off64_t at) {
    if (is_on("HANG_CACHE") && is_cache_file(fd)) hold("HANG_CACHE");
    if (is_on("FAIL_CACHE") && is_cache_file(fd)) return errno = EIO, -1;
    return CHANGE(1, SYS_pwrite64, fd, data, count, at);
}
int ftruncate64(int fd, off64_t length) { return CHANGE(1, SYS_ftruncate, fd, length); }
int mkdir(const char *path, mode_t mode) { return CHANGE(1, SYS_mkdirat, AT_FDCWD, path, mode); }
int unlink(const char *path) { return CHANGE(1, SYS_unlinkat, AT_FDCWD, path, 0); }
int symlink(const char *target, const char *path) { return CHANGE(1, SYS_symlinkat, target, AT_FDCWD, path); }
int rename(const char *from, const char *to) { return CHANGE(1, SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, 0); }
int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int mode = flags & O_CREAT ? va_arg(rest, int) : 0600;
    va_end(rest);
    return CHANGE(flags & O_ACCMODE, SYS_openat, AT_FDCWD, path, flags, mode);
}
static int is_failing_directory(int fd) {
    return is_on("FAIL_DIRECTORY") && faccessat(fd, basename(getenv("FAIL_DIRECTORY")), F_OK, 0) == 0;
}
static int sync_file(long call, int fd) {
    if (is_on("FAIL_CACHE") && is_cache_file(fd)) return errno = EIO, -1;
    hold("HANG");
    if (is_failing_directory(fd)) return errno = EIO, -1;
    if (is_on("HANG_HISTORY") && is_in_history(fd)) hold("HANG_HISTORY");
    if (is_on("FAIL_HISTORY") && is_in_history(fd)) return errno = EIO, -1;
    return is_on("FAIL") || (is_on("FAIL_STORE") && is_in_store(fd)) ? (errno = EIO, -1) : CHANGE(1, call, fd);
}
int fsync(int fd) { return sync_file(SYS_fsync, fd); }
int fdatasync(int fd) { return sync_file(SYS_fdatasync, fd); }
int clock_gettime(clockid_t id, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, id, time);
    if (id == CLOCK_REALTIME && is_on("CLOCK_AHEAD")) time->tv_sec += 7200;
    if (id == CLOCK_REALTIME && getenv("CLOCK_OFFSET")) time->tv_sec += atol(getenv("CLOCK_OFFSET"));
    return result;
}
static int is_bad_read(int fd) {
    static int count;
    const char *name = getenv("BAD_FILE");
    return name && is_in(fd, name, name) && count++ < atoi(getenv("BAD_READS")) && syscall(SYS_write, 2, "bad read\n", 9);
}
static int has_bad_sector(int fd, long long offset, size_t count) {
    long long inode = 0, bad = -1;
    struct stat file;
    FILE *list = is_on("BAD_SECTOR") && is_in(fd, "/engine", "/replica") ? fopen(getenv("BAD_SECTOR"), "r") : NULL;
    if (!list) return 0;
    int is_listed = fscanf(list, "%lld %lld", &inode, &bad) == 2 && fstat(fd, &file) == 0 && file.st_ino == inode;
    fclose(list);
    if (offset < 0) offset = lseek(fd, 0, SEEK_CUR);
    return is_listed && offset <= bad && bad < offset + count;
}
ssize_t read(int fd, void *buffer, size_t count) {
    if (has_bad_sector(fd, -1, count)) return errno = EIO, -1;
    if (is_bad_read(fd)) return errno = EIO, -1;
    return is_on("FAIL_READ") && is_in_bundle(fd) ? (errno = EIO, -1) : syscall(SYS_read, fd, buffer, count);
}
ssize_t pread64(int fd, void *buffer, size_t count, off64_t offset) {
    if (count > 10000 && getenv("HANG_READ") && rename(getenv("HANG_READ"), getenv("HELD_READ")) == 0) hold("HELD_READ");
    if (has_bad_sector(fd, offset, count)) return errno = EIO, -1;
    if (offset == 0 && is_bad_read(fd)) return errno = EIO, -1;
    if (is_on("FAIL_CACHE") && is_cache_file(fd)) return errno = EIO, -1;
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
