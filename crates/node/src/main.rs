//! The `mangrove` program.

use std::process::ExitCode;

/// sled makes and frees several small pieces of memory with each write: with this allocator instead of the system's a
/// write takes a quarter less of a processor.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let code = node::cli::run();
    node::logging::flush();
    code
}
