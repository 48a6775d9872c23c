//! Runs a node, as a member or as a follower. Each row uses only the rows below it, which `tests/repo/layers.rs` enforces.
//!
//! | module | responsibility |
//! |---|---|
//! | `commands` | `mangrove serve` and `mangrove convert` |
//! | `service` | the one `Service` through which HTTP and Redis reach either role |
//! | `member`, `follower` | the two roles, which do not know each other |
//! | `upstream` | serving followers, on members and relays |
//! | `replica` | the open store: its supervision, reads, listings, watches and exports |
//! | `host` | files, clocks, the watchdog, memory, TLS, ports, logs and traces |

mod commands;
mod follower;
mod host;
mod member;
mod replica;
mod service;
mod upstream;

pub use commands::run;
