//! Anti-entropy, which finds and repairs the differences between two members.
//!
//! Two members compare their Merkle trees in a *session*. A session is a *check* as long as it has found no
//! difference, and a *repair* afterwards. Each module imports only from the modules below it in this table.
//!
//! | module | contents |
//! |---|---|
//! | `runner` | the entry point of every event: it opens sessions, executes their actions and handles their outcomes |
//! | `host` | the trait that lists what the runner needs from the rest of the member |
//! | `scheduler` | the open sessions, and the decisions when and with whom one starts, pauses or times out |
//! | [`session`] | the protocol of one session: its frames, the diff, and the exchange of entries |
//! | [`governor`] | the rate limits, which keep repair from delaying clients |
//! | `config` | intervals, timeouts and limits |
//!
//! A repair passes through them in this order:
//!
//! 1. `scheduler/schedule.rs` picks a peer, and `runner/opening.rs` sends it an open request.
//! 2. `session/machine.rs` compares the roots. Equal roots end the session.
//! 3. `session/repair.rs` finds the differing keys, and `session/exchange/` transfers their entries. This work runs
//!    in steps on another thread (`session/steps.rs`), and the governor pauses it while clients wait.
//! 4. `runner/mod.rs` passes the session's frames and the received entries to the host, which sends and stores them.
//! 5. `runner/outcome.rs` records that the two members were in sync, or schedules a retry.
//!
//! This module does not depend on [`crate::core`], which owns the scheduler and implements the host in
//! `core/sessions.rs`. The `merkle` crate has the algorithms of the diff, and [`crate::stability::MergeFilter`] decides
//! which received values are accepted.

mod config;
pub mod governor;
mod host;
mod runner;
mod scheduler;
pub mod session;

pub use config::SessionConfig;
pub(crate) use host::SessionHost;
pub(crate) use runner::SessionRunner;
pub use scheduler::{DownloadClaim, LastSessionError, REPORTS_MAX, RepairScheduler, SessionHistory};
