//! Reads CPU time, memory usage and loopback traffic from `/proc`.

use std::collections::BTreeMap;
use std::time::Duration;

/// The cumulative CPU time of a process, read from `/proc`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CpuSample {
    /// The CPU time of the whole process, including exited threads, in clock ticks.
    ticks: u64,
    /// The CPU time of each live thread, by thread ID.
    thread_nanos: BTreeMap<u32, u64>,
}

/// The tick rate that Linux reports to user space (`USER_HZ`), regardless of the kernel's internal rate.
const TICKS_PER_SECOND: u64 = 100;

impl CpuSample {
    /// Samples the process's CPU time. Returns `None` if it cannot be read from `/proc`.
    pub fn read(pid: u32) -> Option<Self> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let mut thread_nanos = BTreeMap::new();
        for entry in std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten() {
            let Some(id) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            // The thread may have exited since the directory was listed.
            let text = std::fs::read_to_string(entry.path().join("schedstat")).unwrap_or_default();
            if let Some(nanos) = text.split(' ').next().and_then(|field| field.parse().ok()) {
                thread_nanos.insert(id, nanos);
            }
        }
        Some(Self { ticks: parse_ticks(&stat)?, thread_nanos })
    }

    /// Returns the CPU time used since the process started, with 10 ms resolution.
    pub fn total(&self) -> Duration {
        Duration::from_millis(self.ticks.saturating_mul(1000 / TICKS_PER_SECOND))
    }

    /// Returns the CPU time used since `earlier`. The result has nanosecond resolution, but can be 10 ms
    /// off if a thread has exited in between.
    pub fn since(&self, earlier: &Self) -> Duration {
        let thread_delta = |(id, nanos): (&u32, &u64)| {
            nanos.saturating_sub(earlier.thread_nanos.get(id).copied().unwrap_or(0))
        };
        let of_live_threads = Duration::from_nanos(self.thread_nanos.iter().map(thread_delta).sum());
        let earlier_threads_still_exist = !self.thread_nanos.is_empty()
            && earlier.thread_nanos.keys().all(|id| self.thread_nanos.contains_key(id));
        if earlier_threads_still_exist {
            return of_live_threads;
        }
        // Only the ticks include an exited thread, but they can miss a short piece of work altogether.
        self.total().saturating_sub(earlier.total()).max(of_live_threads)
    }
}

/// Parses the sum of user and system time from `/proc/PID/stat`. Parsing starts at the last `)`, because the
/// process name may itself contain spaces and parentheses.
fn parse_ticks(stat: &str) -> Option<u64> {
    let (_, rest) = stat.rsplit_once(')')?;
    // `rest` starts at field 3 of proc(5). The user and system times are fields 14 and 15.
    let mut fields = rest.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    user.checked_add(system)
}

/// Reads the resident set size of a process from `/proc`.
pub fn resident_bytes(pid: u32) -> Option<u64> {
    status_bytes(pid, "VmRSS:")
}

/// Reads the highest resident set size that a process has had.
pub fn peak_resident_bytes(pid: u32) -> Option<u64> {
    status_bytes(pid, "VmHWM:")
}

fn status_bytes(pid: u32, label: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(label))?;
    line.split_whitespace().next()?.parse::<u64>().ok().map(|kib| kib << 10)
}

/// Counts the open sockets of a process, including those on which it listens.
pub fn socket_count(pid: u32) -> Option<usize> {
    let targets = std::fs::read_dir(format!("/proc/{pid}/fd"))
        .ok()?
        .flatten()
        .flat_map(|entry| entry.path().read_link());
    Some(targets.filter(|target| target.to_string_lossy().starts_with("socket:")).count())
}

/// Returns the total number of bytes received on the loopback interface, including other programs' traffic.
pub fn loopback_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/net/dev").ok()?;
    let line = text.lines().find_map(|line| line.trim().strip_prefix("lo:"))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn samples_cpu_time_of_existing_process() {
        let before = CpuSample::read(std::process::id()).unwrap();
        let mut sum = 0u64;
        for number in 0..3_000_000u64 {
            sum = std::hint::black_box(sum.wrapping_add(number));
        }
        let cpu_time = CpuSample::read(std::process::id()).unwrap().since(&before);
        assert!(cpu_time < Duration::from_secs(60), "{cpu_time:?}");
        assert_eq!(CpuSample::read(u32::MAX), None);
    }

    #[test]
    fn falls_back_to_ticks_after_thread_exits() {
        let sample = |ticks, threads: &[(u32, u64)]| CpuSample {
            ticks,
            thread_nanos: threads.iter().copied().collect(),
        };
        let earlier = sample(10, &[(1, 500), (2, 100)]);
        assert_eq!(sample(11, &[(1, 700), (2, 100), (3, 40)]).since(&earlier), Duration::from_nanos(240));
        assert_eq!(sample(13, &[(1, 700)]).since(&earlier), Duration::from_millis(30));
        assert_eq!(sample(10, &[(1, 700)]).since(&earlier), Duration::from_nanos(200));
    }

    #[test]
    fn parses_stat_with_parenthesis_in_process_name() {
        let stat = "7 (a ) b) S 1 2 3 4 5 6 7 8 9 10 31 12 0 0";
        assert_eq!(parse_ticks(stat), Some(43));
        assert_eq!(parse_ticks("7 (a"), None);
    }
}
