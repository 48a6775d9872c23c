//! Computes the defaults of the memory settings from the process's *memory limit*: the
//! machine's total memory, or a cgroup limit if that is lower.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;

/// The upper limits of the defaults for the cache and for the bodies of requests and responses.
const DEFAULT_CACHE_BYTES_MAX: u64 = 256 << 20;
const DEFAULT_BODY_MEMORY_BYTES_MAX: u64 = 256 << 20;
const DEFAULT_HINT_BYTES_MAX: u64 = 64 << 20;
/// The smallest accepted sizes. The minimum for request bodies is enough for one import request.
pub(super) const CACHE_BYTES_MIN: u64 = 8 << 20;
pub(super) const BODY_MEMORY_BYTES_MIN: u64 = 72 << 20;
pub(super) const RESPONSE_MEMORY_BYTES_MIN: u64 = 32 << 20;

/// Returns the default cache size, an eighth of the memory limit.
pub(super) fn default_cache_memory() -> u64 {
    memory_share(memory_limit(), 8, CACHE_BYTES_MIN, DEFAULT_CACHE_BYTES_MAX)
}

/// Returns the default memory for request bodies, a quarter of the memory limit.
pub(super) fn default_body_memory() -> u64 {
    memory_share(memory_limit(), 4, BODY_MEMORY_BYTES_MIN, DEFAULT_BODY_MEMORY_BYTES_MAX)
}

/// Returns the default memory for responses, an eighth of the memory limit. They need a smaller share than requests,
/// because the allocator keeps the memory of the reads that have produced them.
pub(super) fn default_response_memory() -> u64 {
    memory_share(memory_limit(), 8, RESPONSE_MEMORY_BYTES_MIN, DEFAULT_BODY_MEMORY_BYTES_MAX)
}

/// Returns the default limit on hints, an eighth of the memory limit. They are on disk, but a handoff indexes them in memory.
pub(super) fn default_hint_bytes() -> u64 {
    memory_share(memory_limit(), 8, 0, DEFAULT_HINT_BYTES_MAX)
}

/// Returns this process's memory limit. The result is cached, because every load of the settings starts from
/// the defaults.
pub(super) fn memory_limit() -> Option<u64> {
    static MEMORY_LIMIT: OnceLock<Option<u64>> = OnceLock::new();
    *MEMORY_LIMIT.get_or_init(|| {
        let limit = read_memory_limit(Path::new("/"));
        #[cfg(not(target_os = "linux"))]
        let limit = limit.or_else(total_memory);
        limit
    })
}

#[cfg(not(target_os = "linux"))]
fn total_memory() -> Option<u64> {
    let mut system = sysinfo::System::new();
    system.refresh_memory();
    Some(system.total_memory()).filter(|bytes| *bytes > 0)
}

/// Returns `limit / divisor`, clamped to `min..=max`. Returns `max` if the limit is unknown.
fn memory_share(limit: Option<u64>, divisor: u64, min: u64, max: u64) -> u64 {
    limit.map_or(max, |bytes| (bytes / divisor).clamp(min, max))
}

/// Returns the lowest of the machine's total memory and this process's cgroup limits, in bytes, or `None` if
/// neither is known. `root` is the directory that contains `proc` and `sys`.
fn read_memory_limit(root: &Path) -> Option<u64> {
    let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
    let meminfo = read("proc/meminfo");
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let total_kib = total.and_then(|total| total.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    let cgroups = read("proc/self/cgroup");
    let limits = cgroups.lines().flat_map(|cgroup| cgroup_limits(root, cgroup));
    total_kib.map(|kib| kib.saturating_mul(1024)).into_iter().chain(limits).min()
}

/// Returns the memory limits of a cgroup and of all its ancestors. `cgroup` is a line of `/proc/self/cgroup`,
/// in the format `number:controllers:path`. The ancestors include the root, because a container may mount its
/// own cgroup there.
fn cgroup_limits(root: &Path, cgroup: &str) -> Vec<u64> {
    let mut fields = cgroup.splitn(3, ':').skip(1);
    let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { return Vec::new() };
    let (mount_point, files) = match controllers {
        // cgroup v2 lists no controllers. cgroup v1 has a separate hierarchy for the memory controller.
        "" => ("sys/fs/cgroup", ["memory.max", "memory.high"].as_slice()),
        list if list.split(',').any(|controller| controller == "memory") => {
            ("sys/fs/cgroup/memory", ["memory.limit_in_bytes"].as_slice())
        }
        _ => return Vec::new(),
    };
    let ancestors = Path::new(path.trim_start_matches('/')).ancestors();
    let files = ancestors.flat_map(|ancestor| files.iter().map(move |file| ancestor.join(file)));
    // The limit file of an unlimited cgroup contains either `max`, which fails to parse and is skipped, or a
    // number larger than any machine's memory.
    files
        .filter_map(|file| fs::read_to_string(root.join(mount_point).join(file)).ok()?.trim().parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns the memory limit of a simulated 4 GiB machine that has the given files.
    fn limit_mib(files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let meminfo = ("proc/meminfo", "MemTotal:        4194304 kB\nMemFree:  1 kB\n");
        for (path, text) in files.iter().chain([&meminfo]) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        read_memory_limit(root.path()).map(|bytes| bytes / MIB)
    }

    #[test]
    fn uses_lowest_memory_limit_of_all_cgroups() {
        assert_eq!(limit_mib(&[]), Some(4096));
        let cgroup_v2 = ("proc/self/cgroup", "0::/system.slice/mangrove.service\n");
        let own_limit = "sys/fs/cgroup/system.slice/mangrove.service/memory.max";
        assert_eq!(limit_mib(&[cgroup_v2, (own_limit, "max\n")]), Some(4096));
        assert_eq!(limit_mib(&[cgroup_v2, (own_limit, "268435456\n")]), Some(256));
        let slice_limit = ("sys/fs/cgroup/system.slice/memory.high", "134217728\n");
        assert_eq!(limit_mib(&[cgroup_v2, (own_limit, "268435456\n"), slice_limit]), Some(128));
        // These cases show the view from inside a container, with cgroup v2 and then v1.
        let container = ("proc/self/cgroup", "0::/\n");
        assert_eq!(limit_mib(&[container, ("sys/fs/cgroup/memory.max", "536870912")]), Some(512));
        let cgroup_v1 = ("proc/self/cgroup", "5:devices:/docker/ab\n4:cpu,memory:/docker/ab\n0::/\n");
        let limit = |bytes| ("sys/fs/cgroup/memory/memory.limit_in_bytes", bytes);
        assert_eq!(limit_mib(&[cgroup_v1, limit("268435456\n")]), Some(256));
        assert_eq!(limit_mib(&[cgroup_v1, limit("9223372036854771712\n")]), Some(4096));
        assert_eq!(read_memory_limit(Path::new("/nowhere")), None);
    }

    #[test]
    fn default_cache_scales_with_memory_up_to_cap() {
        let cache =
            |mib: u64| memory_share(Some(mib * MIB), 8, CACHE_BYTES_MIN, DEFAULT_CACHE_BYTES_MAX) / MIB;
        assert_eq!([32, 256, 1024, 2048, 65536].map(cache), [8, 32, 128, 256, 256]);
        assert_eq!(memory_share(None, 8, CACHE_BYTES_MIN, DEFAULT_CACHE_BYTES_MAX), DEFAULT_CACHE_BYTES_MAX);
    }
}
