/* An LD_PRELOAD shim that injects faults into a test process and traces its file operations. It intercepts
 * only the files under DISK_DIR. These environment variables enable its features:
 *
 * DISK_FREE_BYTES  Limits the free space to this many bytes. Files grow in whole blocks, and a write that
 *                  fits only partly becomes a short write, as on a real disk.
 * DISK_KILL_AT     Kills the process at the file change with this zero-based index. If that change is a
 *                  write, half of its bytes are written first.
 * DISK_TRACE       Appends every file change and sync to this file, in order, for `replay.rs` to parse.
 *                  Writes and syncs are traced twice: before they start and after they complete. The trace
 *                  also contains the standard output of the process.
 * DISK_BLOCK_SYNC  Blocks new syncs while this file exists.
 * DISK_FAIL_SPAWN  Makes thread creation fail while this file exists.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define BLOCK_BYTES 4096
#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static const char *base_dir;
static long long free_bytes = -1;
static long long changes_until_kill = -1;
static int trace_fd = -1;
static long long last_call_id;

__attribute__((constructor)) static void init(void) {
    base_dir = getenv("DISK_DIR");
    if (getenv("DISK_FREE_BYTES")) free_bytes = atoll(getenv("DISK_FREE_BYTES"));
    if (getenv("DISK_KILL_AT")) changes_until_kill = atoll(getenv("DISK_KILL_AT"));
    if (getenv("DISK_TRACE"))
        trace_fd = (int)syscall(SYS_openat, AT_FDCWD, getenv("DISK_TRACE"),
                                O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
}

static void trace_bytes(const void *data, size_t len) {
    for (const char *cursor = data; len > 0;) {
        ssize_t n = syscall(SYS_write, trace_fd, cursor, len);
        if (n <= 0) abort();
        cursor += n;
        len -= (size_t)n;
    }
}

/* Appends a line and then `data` to the trace. Returns the call ID that a later "done" line refers to. */
__attribute__((format(printf, 3, 4)))
static long long trace_event(const void *data, size_t len, const char *format, ...) {
    if (trace_fd < 0) return 0;
    char line[9000];
    va_list args;
    pthread_mutex_lock(&lock);
    long long call_id = ++last_call_id;
    int used = snprintf(line, 40, "%lld ", call_id);
    va_start(args, format);
    used += vsnprintf(line + used, sizeof line - 50, format, args);
    va_end(args);
    line[used++] = '\n';
    trace_bytes(line, (size_t)used);
    trace_bytes(data, len);
    pthread_mutex_unlock(&lock);
    return call_id;
}

/* Counts a file change, and returns whether the process must be killed at this change. */
static int should_kill(void) {
    pthread_mutex_lock(&lock);
    int is_due = changes_until_kill >= 0 && changes_until_kill-- == 0;
    pthread_mutex_unlock(&lock);
    return is_due;
}

static void kill_self(void) {
    kill(getpid(), SIGKILL);
    pause();
}

static int is_intercepted(const char *path) {
    return base_dir && path && strncmp(path, base_dir, strlen(base_dir)) == 0;
}

/* Stores the path of `fd` in `path`, and returns whether that path is under DISK_DIR. */
static int resolve_intercepted_path(int fd, char *path) {
    char link[40];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t n = readlink(link, path, 4095);
    path[n > 0 ? n : 0] = 0;
    return is_intercepted(path);
}

static unsigned long long inode(int fd) {
    struct stat st;
    return fstat(fd, &st) == 0 ? st.st_ino : 0;
}

static long long round_up_to_block(long long bytes) {
    return (bytes + BLOCK_BYTES - 1) / BLOCK_BYTES * BLOCK_BYTES;
}

/* Returns the disk space that a file uses. The unwritten parts of a sparse file use none. */
static long long allocated_bytes(const struct stat *st) {
    long long size = round_up_to_block(st->st_size), on_disk = round_up_to_block(st->st_blocks * 512LL);
    return size < on_disk ? size : on_disk;
}

/* Deducts the space for a write from the free space, and returns how many of its bytes fit. */
static size_t reserve_space(int fd, long long offset, size_t len) {
    if (free_bytes < 0) return len;
    struct stat st;
    if (fstat(fd, &st) != 0) return len;
    pthread_mutex_lock(&lock);
    long long allocated = allocated_bytes(&st), end = offset + (long long)len;
    long long needed = round_up_to_block(end) - allocated;
    if (needed > free_bytes) {
        end = allocated + free_bytes / BLOCK_BYTES * BLOCK_BYTES;
        len = end > offset ? (size_t)(end - offset) : 0;
        needed = free_bytes / BLOCK_BYTES * BLOCK_BYTES;
    }
    if (needed > 0) free_bytes -= needed;
    pthread_mutex_unlock(&lock);
    return len;
}

ssize_t pwrite64(int fd, const void *data, size_t len, off64_t offset) {
    char path[4096];
    if (!resolve_intercepted_path(fd, path)) return REAL(pwrite64)(fd, data, len, offset);
    if (should_kill()) REAL(pwrite64)(fd, data, len / 2, offset), kill_self();
    size_t allowed_len = reserve_space(fd, offset, len);
    if (len > 0 && allowed_len == 0) return errno = ENOSPC, -1;
    long long call_id =
        trace_event(data, allowed_len, "write %llu %lld %zu", inode(fd), (long long)offset, allowed_len);
    ssize_t written = REAL(pwrite64)(fd, data, allowed_len, offset);
    trace_event("", 0, "done %lld", call_id);
    return written;
}

ssize_t write(int fd, const void *data, size_t len) {
    char path[4096];
    if (fd == 1) trace_event(data, len, "stdout %zu", len);
    if (fd <= 2 || fd == trace_fd || !resolve_intercepted_path(fd, path))
        return syscall(SYS_write, fd, data, len);
    if (should_kill()) syscall(SYS_write, fd, data, len / 2), kill_self();
    off64_t offset = lseek64(fd, 0, fcntl(fd, F_GETFL) & O_APPEND ? SEEK_END : SEEK_CUR);
    size_t allowed_len = reserve_space(fd, offset, len);
    if (len > 0 && allowed_len == 0) return errno = ENOSPC, -1;
    long long call_id =
        trace_event(data, allowed_len, "write %llu %lld %zu", inode(fd), (long long)offset, allowed_len);
    ssize_t written = syscall(SYS_write, fd, data, allowed_len);
    trace_event("", 0, "done %lld", call_id);
    return written;
}

static int fault_file_exists(const char *env_var) {
    const char *path = getenv(env_var);
    return path && access(path, F_OK) == 0;
}

int pthread_create(pthread_t *thread, const pthread_attr_t *attr, void *(*start)(void *), void *arg) {
    return fault_file_exists("DISK_FAIL_SPAWN") ? EAGAIN : REAL(pthread_create)(thread, attr, start, arg);
}

static int intercept_sync(int fd, int (*sync)(int)) {
    char path[4096];
    if (!resolve_intercepted_path(fd, path)) return sync(fd);
    while (fault_file_exists("DISK_BLOCK_SYNC")) usleep(1000);
    long long call_id = trace_event("", 0, "sync %llu %s", inode(fd), path);
    int result = sync(fd);
    if (result == 0) trace_event("", 0, "done %lld", call_id);
    return result;
}

int fsync(int fd) { return intercept_sync(fd, REAL(fsync)); }
int fdatasync(int fd) { return intercept_sync(fd, REAL(fdatasync)); }

int ftruncate64(int fd, off64_t len) {
    char path[4096];
    struct stat st;
    if (!resolve_intercepted_path(fd, path)) return REAL(ftruncate64)(fd, len);
    if (should_kill()) kill_self();
    if (free_bytes >= 0 && fstat(fd, &st) == 0) {
        pthread_mutex_lock(&lock);
        long long freed = allocated_bytes(&st) - round_up_to_block(len);
        free_bytes += freed > 0 ? freed : 0;
        pthread_mutex_unlock(&lock);
    }
    trace_event("", 0, "truncate %llu %lld", inode(fd), (long long)len);
    return REAL(ftruncate64)(fd, len);
}

int open64(const char *path, int flags, ...) {
    va_list args;
    va_start(args, flags);
    mode_t mode = flags & (O_CREAT | O_TMPFILE) ? va_arg(args, mode_t) : 0;
    va_end(args);
    int is_new = is_intercepted(path) && (flags & O_CREAT) && access(path, F_OK) != 0;
    if (is_new && should_kill()) kill_self();
    int fd = REAL(open64)(path, flags, mode);
    if (fd >= 0 && is_new) trace_event("", 0, "create %llu %s", inode(fd), path);
    if (fd >= 0 && is_intercepted(path) && (flags & O_TRUNC))
        trace_event("", 0, "truncate %llu 0", inode(fd));
    return fd;
}

int rename(const char *from, const char *to) {
    if (is_intercepted(from) && should_kill()) kill_self();
    int result = REAL(rename)(from, to);
    if (result == 0 && is_intercepted(from)) trace_event("", 0, "rename %s\t%s", from, to);
    return result;
}

int unlink(const char *path) {
    struct stat st;
    if (is_intercepted(path) && should_kill()) kill_self();
    if (free_bytes >= 0 && is_intercepted(path) && stat(path, &st) == 0) {
        pthread_mutex_lock(&lock);
        free_bytes += allocated_bytes(&st);
        pthread_mutex_unlock(&lock);
    }
    int result = REAL(unlink)(path);
    if (result == 0 && is_intercepted(path)) trace_event("", 0, "unlink %s", path);
    return result;
}

int mkdir(const char *path, mode_t mode) {
    if (is_intercepted(path) && free_bytes == 0 && access(path, F_OK) != 0) return errno = ENOSPC, -1;
    int result = REAL(mkdir)(path, mode);
    if (result == 0 && is_intercepted(path)) trace_event("", 0, "mkdir %s", path);
    return result;
}
