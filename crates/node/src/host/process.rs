//! Reads the metrics of this process: from `/proc` on Linux, and through `sysinfo` elsewhere.

use std::fs;

use http_api::metric;
use service::MetricsEncoder;

use super::connection_limits;

#[cfg(target_os = "linux")]
use std::sync::OnceLock;

/// The process start time, cached on first use. The start time is computed from the boot time, which the
/// kernel derives from the current wall clock. Without the cache, every clock adjustment would look like a
/// restart.
#[cfg(target_os = "linux")]
static START_TIME: OnceLock<f64> = OnceLock::new();

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ProcessStats {
    cpu_seconds: f64,
    resident_bytes: u64,
    virtual_bytes: u64,
    /// The start time of the process, in seconds since the Unix epoch.
    start_time_seconds: f64,
    /// The number of open file descriptors, including sockets.
    open_files: u64,
    /// The limit on open file descriptors, or `None` if there is no limit.
    open_files_max: Option<u64>,
}

impl ProcessStats {
    pub fn encode(&self, encoder: &mut MetricsEncoder) {
        encoder.write_value(&metric::CPU_SECONDS, self.cpu_seconds);
        encoder.write_value(&metric::RESIDENT_MEMORY, self.resident_bytes);
        encoder.write_value(&metric::VIRTUAL_MEMORY, self.virtual_bytes);
        encoder.write_value(&metric::START_TIME, self.start_time_seconds);
        encoder.write_value(&metric::OPEN_FDS, self.open_files);
        encoder.write_optional(&metric::OPEN_FDS_MAX, self.open_files_max);
    }
}

pub fn resident_bytes() -> Option<u64> {
    read_times_and_memory().map(|stats| stats.resident_bytes)
}

/// Reads the statistics of this process. Returns `None` if the operating system does not provide them.
pub fn read_stats() -> Option<ProcessStats> {
    let descriptors_dir = if cfg!(target_os = "linux") { "/proc/self/fd" } else { "/dev/fd" };
    Some(ProcessStats {
        open_files: fs::read_dir(descriptors_dir).ok()?.count() as u64,
        open_files_max: connection_limits::open_files_limit().map(|files| files as u64),
        ..read_times_and_memory()?
    })
}

#[cfg(target_os = "linux")]
fn read_times_and_memory() -> Option<ProcessStats> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    let system_stat = fs::read_to_string("/proc/stat").ok()?;
    let (ticks_per_second, page_size) = (rustix::param::clock_ticks_per_second(), rustix::param::page_size());
    parse_stats(&stat, &system_stat, ticks_per_second, page_size, &START_TIME)
}

#[cfg(not(target_os = "linux"))]
fn read_times_and_memory() -> Option<ProcessStats> {
    use sysinfo::{Pid, ProcessRefreshKind, ProcessesToUpdate, System};
    let (pid, mut system) = (Pid::from_u32(std::process::id()), System::new());
    let details = ProcessRefreshKind::nothing().with_cpu().with_memory();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, details);
    let process = system.process(pid)?;
    Some(ProcessStats {
        cpu_seconds: process.accumulated_cpu_time() as f64 / 1_000.0,
        start_time_seconds: process.start_time() as f64,
        virtual_bytes: process.virtual_memory(),
        resident_bytes: process.memory(),
        ..ProcessStats::default()
    })
}

/// Parses the contents of `/proc/self/stat` (`stat`) and `/proc/stat` (`system_stat`).
#[cfg(target_os = "linux")]
fn parse_stats(
    stat: &str,
    system_stat: &str,
    ticks_per_second: u64,
    page_size: usize,
    cached_start_time: &OnceLock<f64>,
) -> Option<ProcessStats> {
    // The second field is the command name in parentheses, which can contain any character. `rest` starts at
    // the third field.
    let (_, rest) = stat.rsplit_once(')')?;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    // Fields are numbered from 1, as in proc(5): 14 is `utime`, 15 `stime`, 22 `starttime`, 23 `vsize` and 24
    // `rss`.
    let field = |field_number: usize| fields.get(field_number - 3)?.parse::<u64>().ok();
    let boot_time: u64 =
        system_stat.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
    let to_seconds = |ticks: u64| ticks as f64 / ticks_per_second.max(1) as f64;
    let start_time = boot_time as f64 + to_seconds(field(22)?);
    Some(ProcessStats {
        cpu_seconds: to_seconds(field(14)?.saturating_add(field(15)?)),
        start_time_seconds: *cached_start_time.get_or_init(|| start_time),
        virtual_bytes: field(23)?,
        resident_bytes: field(24)?.saturating_mul(page_size as u64),
        ..ProcessStats::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn parses_proc_stat_fields() {
        let stat = "7 (a ) b) S 4 5 6 7 8 9 10 11 12 13 250 150 16 17 18 19 20 21 4200 8192 3 25\n";
        let cached_start_time = OnceLock::new();
        let parse = |stat, system_stat| parse_stats(stat, system_stat, 100, 4_096, &cached_start_time);
        let process = parse(stat, "cpu 1 2\nbtime 1700000000\nprocesses 5\n").unwrap();
        assert_eq!(process.cpu_seconds, 4.0);
        assert_eq!(process.start_time_seconds, 1_700_000_042.0);
        assert_eq!((process.virtual_bytes, process.resident_bytes), (8_192, 12_288));
        assert_eq!(parse("7 (a", "btime 1"), None);
        assert_eq!(parse(stat, ""), None);
        let after_clock_adjustment = parse(stat, "btime 1700000007\n").unwrap();
        assert_eq!(
            after_clock_adjustment.start_time_seconds, 1_700_000_042.0,
            "a clock adjustment must not change the start time"
        );
    }

    #[test]
    fn reads_plausible_stats_for_current_process() {
        let process = read_stats().unwrap();
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs_f64();
        assert!(
            process.start_time_seconds < now + 1.0 && process.start_time_seconds > now - 86_400.0,
            "{process:?}"
        );
        assert!(process.resident_bytes > 0 && process.resident_bytes <= process.virtual_bytes, "{process:?}");
        assert!(process.open_files > 2 && process.open_files_max != Some(0), "{process:?}");
        assert_eq!(read_stats().unwrap().start_time_seconds, process.start_time_seconds);
    }
}
