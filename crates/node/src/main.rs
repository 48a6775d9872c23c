//! The entry point of the `mangrove` binary.

use std::process::ExitCode;

/// sled allocates and frees several small buffers for each write. With mimalloc, a write uses about 25% less
/// CPU time than with the system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    node::run()
}
