//! How much memory this process may use, and what follows from that where nobody says it.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;

/// On a machine with enough memory, in bytes.
const CACHE_BYTES: u64 = 256 << 20;
const BODY_BYTES: u64 = 256 << 20;
/// The least that works.
pub(super) const CACHE_BYTES_MIN: u64 = 8 << 20;
pub(super) const BODY_BYTES_MIN: u64 = 72 << 20;

/// For the store's cache: an eighth.
pub(super) fn for_cache() -> u64 {
    part(allowed_here(), 8, CACHE_BYTES_MIN, CACHE_BYTES)
}

/// For what clients are sending: a quarter.
pub(super) fn for_bodies() -> u64 {
    part(allowed_here(), 4, BODY_BYTES_MIN, BODY_BYTES)
}

/// Looked up once: every command that reads settings begins with the defaults.
fn allowed_here() -> Option<u64> {
    static ALLOWED: OnceLock<Option<u64>> = OnceLock::new();
    *ALLOWED.get_or_init(|| allowed(Path::new("/")))
}

fn part(allowed: Option<u64>, of: u64, least: u64, most: u64) -> u64 {
    allowed.map_or(most, |bytes| (bytes / of).clamp(least, most))
}

/// What the machine has, or the least that this process's control groups leave it, in bytes. None where the system says neither.
/// `root` is where the system's files lie.
fn allowed(root: &Path) -> Option<u64> {
    let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
    let memory = read("proc/meminfo");
    let total = memory.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let machine = total.and_then(|total| total.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    let groups = read("proc/self/cgroup");
    let limits = groups.lines().flat_map(|group| limits(root, group));
    machine.map(|kib| kib.saturating_mul(1024)).into_iter().chain(limits).min()
}

/// The limits of a control group, `number:controllers:path`, and of all above it. Within a container its own one may be shown as the
/// topmost.
fn limits(root: &Path, group: &str) -> Vec<u64> {
    let mut fields = group.splitn(3, ':').skip(1);
    let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { return Vec::new() };
    let (top, files) = match controllers {
        "" => ("sys/fs/cgroup", ["memory.max", "memory.high"].as_slice()),
        some if some.split(',').any(|one| one == "memory") => {
            ("sys/fs/cgroup/memory", ["memory.limit_in_bytes"].as_slice())
        }
        _ => return Vec::new(),
    };
    let above = Path::new(path.trim_start_matches('/')).ancestors();
    let files = above.flat_map(|above| files.iter().map(move |file| above.join(file)));
    // Where there is no limit stands a word, or a number beyond all memory.
    files.filter_map(|file| fs::read_to_string(root.join(top).join(file)).ok()?.trim().parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A machine of 4 GiB with these files.
    fn machine(files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let memory = ("proc/meminfo", "MemTotal:        4194304 kB\nMemFree:  1 kB\n");
        for (path, text) in files.iter().chain([&memory]) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        allowed(root.path()).map(|bytes| bytes / MIB)
    }

    #[test]
    fn the_least_limit_counts_of_all_groups_that_the_process_is_in() {
        assert_eq!(machine(&[]), Some(4096));
        let unified = ("proc/self/cgroup", "0::/system.slice/mangrove.service\n");
        let own = "sys/fs/cgroup/system.slice/mangrove.service/memory.max";
        assert_eq!(machine(&[unified, (own, "max\n")]), Some(4096));
        assert_eq!(machine(&[unified, (own, "268435456\n")]), Some(256));
        let slice = ("sys/fs/cgroup/system.slice/memory.high", "134217728\n");
        assert_eq!(machine(&[unified, (own, "268435456\n"), slice]), Some(128));
        // As containers see it, with one version and the other.
        let contained = ("proc/self/cgroup", "0::/\n");
        assert_eq!(machine(&[contained, ("sys/fs/cgroup/memory.max", "536870912")]), Some(512));
        let first = ("proc/self/cgroup", "5:devices:/docker/ab\n4:cpu,memory:/docker/ab\n0::/\n");
        let limit = |bytes| ("sys/fs/cgroup/memory/memory.limit_in_bytes", bytes);
        assert_eq!(machine(&[first, limit("268435456\n")]), Some(256));
        assert_eq!(machine(&[first, limit("9223372036854771712\n")]), Some(4096));
        assert_eq!(allowed(Path::new("/nowhere")), None);
    }

    #[test]
    fn a_small_machine_has_a_small_cache_and_a_large_one_no_more_than_ever() {
        let cache = |mib: u64| part(Some(mib * MIB), 8, CACHE_BYTES_MIN, CACHE_BYTES) / MIB;
        assert_eq!([32, 256, 1024, 2048, 65536].map(cache), [8, 32, 128, 256, 256]);
        assert_eq!(part(None, 8, CACHE_BYTES_MIN, CACHE_BYTES), CACHE_BYTES);
    }
}
