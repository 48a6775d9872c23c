//! Decides when a node uses transparent huge pages. They speed up access to a large heap, but they triple the
//! memory of an idle node and slow down its start, because every thread's heap occupies at least one.
//!
//! An operator who sets the allocator's variable `MIMALLOC_ALLOW_THP` overrides these decisions.

use std::os::unix::process::CommandExt;
use std::time::Duration;

use command::usage::resident_bytes;
use rustix::thread::{disable_transparent_huge_pages, transparent_huge_pages_are_disabled};

const VARIABLE: &str = "MIMALLOC_ALLOW_THP";
/// The resident memory from which a member uses huge pages.
const SMALL_PROCESS_BYTES_MAX: u64 = 64 << 20;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Turns huge pages off for the rest of the process's life.
///
/// The allocator has touched several huge pages by now, and they would stay resident. If `can_restart` is true,
/// the process therefore executes itself again, with the variable that the allocator reads first.
pub(super) fn disable(can_restart: bool) {
    if !try_disable() || !can_restart {
        return;
    }
    let mut command_line = std::env::args_os();
    if let (Ok(program), Some(name)) = (std::env::current_exe(), command_line.next()) {
        // `exec` returns only on failure, and the node then continues in this process image.
        let _ = std::process::Command::new(program).arg0(name).args(command_line).env(VARIABLE, "0").exec();
    }
}

/// Turns huge pages off until the process has grown to `SMALL_PROCESS_BYTES_MAX`. Does nothing if they are
/// already off.
pub(super) fn disable_while_small() {
    if transparent_huge_pages_are_disabled() != Ok(false) || !try_disable() {
        return;
    }
    let enable_when_large = || {
        while resident_bytes(std::process::id()).is_some_and(|bytes| bytes < SMALL_PROCESS_BYTES_MAX) {
            std::thread::sleep(CHECK_INTERVAL);
        }
        let _ = disable_transparent_huge_pages(false);
    };
    // Without the thread, huge pages stay off, which only costs some speed.
    let _ = std::thread::Builder::new().name("huge-pages".into()).spawn(enable_when_large);
}

fn try_disable() -> bool {
    std::env::var_os(VARIABLE).is_none() && disable_transparent_huge_pages(true).is_ok()
}
