//! Configures the allocator. It reads its options from variables before `main` runs, so the process executes itself
//! again with them. A variable that the operator has set stays as it is.

use std::env;
use std::os::unix::process::CommandExt;

use rustix::thread::disable_transparent_huge_pages;
use settings::Settings;

/// Transparent huge pages triple the memory of an idle node, because every thread's heap occupies at least one, and
/// they keep freed memory resident in a large node.
const HUGE_PAGES_VARIABLE: &str = "MIMALLOC_ALLOW_THP";
/// By default, freed memory stays resident for a second. It stays for good if a sparsely used page of the heap takes
/// its place in that time, which nearly doubles the peak under large requests. Returning it at once costs page faults.
const PURGE_DELAY_VARIABLE: &str = "MIMALLOC_PURGE_DELAY";
/// A node with less memory than this for responses returns freed memory at once. By default, that is a node with a
/// limit below 512 MiB.
const SMALL_NODE_RESPONSE_BYTES: u64 = 64 << 20;
/// A follower shares its machine with an application, so it keeps freed memory only long enough to reuse it for the next
/// frame, however much memory there is.
const FOLLOWER_PURGE_DELAY_MS: &str = "5";

/// Applies the options. If `can_restart` is false, this can only prevent further huge pages.
pub(super) fn configure(settings: &Settings, can_restart: bool) {
    let is_small = settings.response_memory_max < SMALL_NODE_RESPONSE_BYTES;
    apply(is_small.then_some("0").or(settings.is_follower().then_some(FOLLOWER_PURGE_DELAY_MS)), can_restart);
}

pub(super) fn apply(purge_delay_ms: Option<&str>, can_restart: bool) {
    // The allocator would otherwise keep most freed memory for four times the delay.
    mimalloc::option_set(mimalloc::sys::mi_option_arena_purge_mult, 1);
    let mut variables = Vec::new();
    if env::var_os(HUGE_PAGES_VARIABLE).is_none() && disable_transparent_huge_pages(true).is_ok() {
        variables.push((HUGE_PAGES_VARIABLE, "0"));
    }
    if env::var_os(PURGE_DELAY_VARIABLE).is_none() {
        variables.extend(purge_delay_ms.map(|delay| (PURGE_DELAY_VARIABLE, delay)));
    }
    if can_restart && !variables.is_empty() {
        // `exec` returns only on failure, and the node then continues in this process image.
        let _ = super::restart::own_command().envs(variables).exec();
    }
}
