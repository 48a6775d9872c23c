//! Pins the current thread to a core with `taskset`. The processes and threads that it starts inherit the core.

use std::process::Command;

use crate::error::CliError;
use crate::output::sanitize;

/// Two cores that the current thread may use. Dropping this value restores the thread's affinity.
#[derive(Debug)]
pub(super) struct CorePair {
    pub(super) first: u32,
    pub(super) second: u32,
    thread_id: String,
    /// The original affinity, as a list such as `0-3,8`.
    allowed_cores: String,
}

impl CorePair {
    /// Selects the first and the last allowed core, or returns the reason why pinning is not possible.
    pub(super) fn select() -> Result<Self, String> {
        let status = std::fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
        let field = |name: &str| {
            let value = status.lines().find_map(|line| line.strip_prefix(name));
            value.map(|value| value.trim().to_owned()).ok_or("/proc does not report the available cores")
        };
        let (thread_id, allowed_cores) = (field("Pid:")?, field("Cpus_allowed_list:")?);
        let (first, second) = first_and_last(&allowed_cores).ok_or("only one core is available")?;
        let cores = Self { first, second, thread_id, allowed_cores };
        cores.set_affinity(&cores.allowed_cores)?;
        Ok(cores)
    }

    pub(super) fn pin_to(&self, core: u32) -> Result<(), CliError> {
        self.set_affinity(&core.to_string()).map_err(CliError::Failed)
    }

    fn set_affinity(&self, cores: &str) -> Result<(), String> {
        let result = Command::new("taskset").args(["-c", "-p", cores, &self.thread_id]).output();
        let output = result.map_err(|error| format!("cannot run taskset: {error}"))?;
        if output.status.success() {
            return Ok(());
        }
        Err(format!("taskset failed: {}", sanitize(String::from_utf8_lossy(&output.stderr).trim())))
    }
}

impl Drop for CorePair {
    fn drop(&mut self) {
        // The same call succeeded in `select`.
        let _ = self.set_affinity(&self.allowed_cores);
    }
}

/// Returns the first and the last core of a list such as `0-3,8`, or `None` if it has only one.
fn first_and_last(list: &str) -> Option<(u32, u32)> {
    let mut cores = list.split([',', '-']);
    Some((cores.next()?.parse().ok()?, cores.next_back()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_core_lists() {
        assert_eq!(first_and_last("0-1"), Some((0, 1)));
        assert_eq!(first_and_last("2,4-7,9"), Some((2, 9)));
        assert_eq!(first_and_last("3"), None);
    }

    #[test]
    fn children_inherit_the_core_until_the_pair_is_dropped() {
        let Ok(cores) = CorePair::select() else { return };
        let cores_of_child = || {
            let output =
                Command::new("grep").args(["Cpus_allowed_list", "/proc/self/status"]).output().unwrap();
            String::from_utf8(output.stdout).unwrap().split_whitespace().last().unwrap().to_owned()
        };
        let original = cores_of_child();
        cores.pin_to(cores.second).unwrap();
        assert_eq!(cores_of_child(), cores.second.to_string());
        drop(cores);
        assert_eq!(cores_of_child(), original);
    }
}
