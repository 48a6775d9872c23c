//! What a node needs from its machine, in either role: files, clocks, the watchdog, memory, TLS, ports, logs and traces.

pub mod clock;
pub mod connection_limits;
pub mod disk;
pub mod logging;
pub mod memory_pool;
pub mod ports;
pub mod process;
pub mod retry;
pub mod security;
pub mod systemd;
pub mod tasks;
pub mod traces;
