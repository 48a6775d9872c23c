//! Puts a directory of files on every server. `docs/build/bundles.md` is the manual, and `docs/internals/bundles.md` explains
//! the rules R1 to R20 that the comments cite.
//!
//! A *bundle* is a named directory, and a *revision* is an immutable copy of it. The *publisher* uploads a revision and
//! runs its rollout, and an *agent* installs it on one machine. Both are ordinary clients of the HTTP API.
//!
//! | module | contents | I/O |
//! |---|---|---|
//! | `archive` | the packed files of a revision | none |
//! | `record`, `index`, `signature` | the list of revisions, and which agents each one is meant for | none |
//! | `fleet` | the merged reports of the agents | none |
//! | `agent`, `publisher` | the two state machines | none |
//! | `system` | directories, the user's commands, and requests to the cluster | all |
//! | `cli` | the commands, which connect the state machines to `system` | all |

pub mod agent;
pub mod archive;
#[cfg(feature = "cli")]
pub mod cli;
pub mod fleet;
pub mod index;
pub mod publisher;
pub mod record;
pub mod signature;
#[cfg(feature = "cli")]
mod system;
