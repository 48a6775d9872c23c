//! The replication protocol as state machines: events in, actions out.
//!
//! Nothing here has a clock, a socket or a task. [`core::Core`] is one member of a cluster; a driver hands
//! it what happened, the instant and the store to read from, and does what it returns, in order. The same
//! code runs under tokio and under a simulator. Algorithms are named where they stand.
//!
//! | module | what it holds |
//! |---|---|
//! | [`core`] | one member: the entry point, what comes in and what goes out |
//! | [`policy`] | what the program and the simulator both do around that |
//! | [`session`] | anti-entropy between two members |
//! | [`repair`] | which sessions run, and when they time out |
//! | [`rumor`] | spreading news at once |
//! | [`coordinator`] | what becomes of a client's write |
//! | [`import`] | what becomes of values that come back from an export |
//! | [`liveness`] | who answers (SWIM) |
//! | `quorum` | questions about one key, for clients of other members |
//! | [`ranges`] | what a member holds in a range of tokens, for people |
//! | [`membership`] | who belongs |
//! | [`bootstrap`] | how a node without a cluster comes to one |
//! | [`governor`] | how fast repair may go |
//! | [`stability`] | what every member is known to hold, and what may be forgotten |
//! | [`promise`] | removing a member that is down, by promises |
//! | [`clock`] | the hybrid logical clock |
//! | [`rules`] | what the simulator can switch off, and nobody else |
//! | [`meta`] | what a node must remember of itself and its cluster |
//! | [`wire`] | what members send one another |

pub mod bootstrap;
pub mod clock;
pub mod coordinator;
pub mod core;
#[cfg(test)]
mod frozen;
pub mod governor;
pub mod import;
pub mod liveness;
pub mod membership;
pub mod meta;
pub mod policy;
pub mod promise;
pub mod quorum;
pub mod ranges;
pub mod repair;
pub mod rules;
pub mod rumor;
pub mod session;
pub mod stability;
pub mod wire;
