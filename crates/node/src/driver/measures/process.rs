//! The process as Linux sees it, from `/proc`.

use std::fs;
use std::sync::OnceLock;

use http_api::{Encoder, metric};

use crate::driver::limits;

/// When this process began, as it was first reckoned. The system gives the time of its own start by the wall clock as that is
/// now: each time the clock is set the process would seem to have started again.
static STARTED: OnceLock<f64> = OnceLock::new();

/// The process, as the system sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ProcessMeasured {
    /// Processor time used, in seconds.
    cpu_seconds: f64,
    /// Memory that it has, in bytes.
    resident_bytes: u64,
    /// Memory that it has asked for, in bytes.
    virtual_bytes: u64,
    /// When it began, in seconds since 1970; the same at each look.
    started_seconds: f64,
    /// Files and connections that are open.
    open_files: u64,
    /// How many may be; none without a limit.
    open_files_max: Option<u64>,
}

impl ProcessMeasured {
    /// Writes its metrics.
    pub fn show(&self, page: &mut Encoder) {
        page.write_value(&metric::CPU_SECONDS, self.cpu_seconds);
        page.write_value(&metric::RESIDENT_MEMORY, self.resident_bytes);
        page.write_value(&metric::VIRTUAL_MEMORY, self.virtual_bytes);
        page.write_value(&metric::START_TIME, self.started_seconds);
        page.write_value(&metric::OPEN_FDS, self.open_files);
        page.write_optional(&metric::OPEN_FDS_MAX, self.open_files_max);
    }
}

/// None where there is no `/proc`.
pub fn measured() -> Option<ProcessMeasured> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    let system = fs::read_to_string("/proc/stat").ok()?;
    let limits = fs::read_to_string("/proc/self/limits").unwrap_or_default();
    let open = fs::read_dir("/proc/self/fd").ok()?.count() as u64;
    let (ticks, page) = (rustix::param::clock_ticks_per_second(), rustix::param::page_size());
    let mut process = read(&stat, &system, ticks, page, &STARTED)?;
    process.open_files = open;
    process.open_files_max = limits::open_files(&limits).map(|files| files as u64);
    Some(process)
}

/// The process by its own line and the system's lines, for ticks in a second and bytes in a page.
fn read(
    stat: &str,
    system: &str,
    ticks: u64,
    page: usize,
    started: &OnceLock<f64>,
) -> Option<ProcessMeasured> {
    // The program's name, in parentheses, may hold anything. What follows begins with the third field.
    let (_, rest) = stat.rsplit_once(')')?;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let booted: u64 = system.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
    let seconds = |count: u64| count as f64 / ticks.max(1) as f64;
    let began = booted as f64 + seconds(field(22)?);
    Some(ProcessMeasured {
        cpu_seconds: seconds(field(14)?.saturating_add(field(15)?)),
        started_seconds: *started.get_or_init(|| began),
        virtual_bytes: field(23)?,
        resident_bytes: field(24)?.saturating_mul(page as u64),
        ..ProcessMeasured::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fields_are_those_of_the_manual() {
        let stat = "7 (a ) b) S 4 5 6 7 8 9 10 11 12 13 250 150 16 17 18 19 20 21 4200 8192 3 25\n";
        let started = OnceLock::new();
        let read = |stat, system| read(stat, system, 100, 4_096, &started);
        let process = read(stat, "cpu 1 2\nbtime 1700000000\nprocesses 5\n").unwrap();
        assert_eq!(process.cpu_seconds, 4.0);
        assert_eq!(process.started_seconds, 1_700_000_042.0);
        assert_eq!((process.virtual_bytes, process.resident_bytes), (8_192, 12_288));
        assert_eq!(read("7 (a", "btime 1"), None);
        assert_eq!(read(stat, ""), None);
        let later = read(stat, "btime 1700000007\n").unwrap();
        assert_eq!(later.started_seconds, 1_700_000_042.0, "the clock was set, and nothing started");
    }

    #[test]
    fn this_process_has_memory_and_files_and_began_before_now() {
        let process = measured().unwrap();
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs_f64();
        assert!(
            process.started_seconds < now + 1.0 && process.started_seconds > now - 86_400.0,
            "{process:?}"
        );
        assert!(process.resident_bytes > 0 && process.resident_bytes <= process.virtual_bytes, "{process:?}");
        assert!(process.open_files > 2 && process.open_files_max != Some(0), "{process:?}");
        assert_eq!(measured().unwrap().started_seconds, process.started_seconds);
    }
}
