//! Turns off transparent huge pages. They triple the memory of an idle node, because every thread's heap occupies
//! at least one, and they keep freed memory resident in a large node.
//!
//! An operator who sets the allocator's variable `MIMALLOC_ALLOW_THP` overrides this.

use std::os::unix::process::CommandExt;

use rustix::thread::disable_transparent_huge_pages;

const VARIABLE: &str = "MIMALLOC_ALLOW_THP";

/// Turns huge pages off for the rest of the process's life.
///
/// The allocator has touched several huge pages by now, and they would stay resident. If `can_restart` is true,
/// the process therefore executes itself again, with the variable that the allocator reads first.
pub(super) fn disable(can_restart: bool) {
    if std::env::var_os(VARIABLE).is_some() || disable_transparent_huge_pages(true).is_err() || !can_restart {
        return;
    }
    // `exec` returns only on failure, and the node then continues in this process image.
    let _ = super::restart::own_command().env(VARIABLE, "0").exec();
}
