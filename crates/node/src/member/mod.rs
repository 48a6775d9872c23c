//! Runs a node as a member of a cluster. Each module uses only those below it.
//!
//! | module | responsibility |
//! |---|---|
//! | `lifecycle` | starting, restarting and stopping the member |
//! | `service` | the requests of clients and operators |
//! | `runtime` | the threads that run the gossip protocol, feed followers and measure the disk |
//! | `telemetry` | status, readiness and metrics |
//! | `state` | the state that the modules above share |
//! | `history` | recording changes, so that they can be listed and undone |
//! | `peers`, `text` | single messages to other nodes, and lists in messages to operators |
//!
//! An *incarnation* is one run of the node as a member. `Meta` is a member's persisted metadata, such as its
//! cluster ID and the membership.

mod history;
mod lifecycle;
mod peers;
mod runtime;
mod service;
mod state;
mod telemetry;
mod text;

pub use self::lifecycle::{NodeExit, run};
pub use self::service::{MemberService, access_tokens, token_rotation};
pub use self::state::loss::has_recorded_damage;
