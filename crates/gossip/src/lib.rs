//! The replication protocol, written as state machines that consume events and return actions.
//!
//! This crate has no timers, sockets or tasks (it is "sans-I/O"). [`core::Core`] is one member of a cluster.
//! A driver passes it an event, the current time and read access to the store, and then executes the returned
//! actions in order. The same code therefore runs under Tokio and in the simulator.
//!
//! Each module imports only from the modules below it in this table.
//!
//! | module | contents |
//! |---|---|
//! | [`policy`] | logic that the server's driver and the simulator's driver share |
//! | [`core`] | the state machine of one member, with its events and actions |
//! | [`wire`] | the frames that members exchange, which wrap the messages of the modules below |
//! | [`repair`] | anti-entropy: the sessions between two members, their scheduling and their rate limits |
//! | [`rumor`] | pushing new writes to other members (rumor mongering) |
//! | [`quorum`] | messages for quorum reads and writes |
//! | [`decisions`] | messages and votes with which a majority decides conditional writes |
//! | [`ranges`] | summaries of key hash ranges, with which operators compare members |
//! | [`meta`] | the persistent state of a member, apart from its data |
//! | [`bootstrap`] | creating or joining a cluster |
//! | [`stability`] | tracking which writes all members have, so that tombstones can be garbage-collected |
//! | [`promise`] | the votes (*promises*) with which a majority evicts a member that is down |
//! | [`neighbours`] | the few peers with which a member gossips |
//! | [`links`] | whether frames reach a peer |
//! | [`zones`] | the zone of each member |
//! | [`liveness`] | failure detection (SWIM) |
//! | [`membership`] | the set of members and their addresses |
//! | [`clock`] | the hybrid logical clock |
//! | [`rules`] | safety rules that only the simulator can disable |
//! | [`capabilities`] | the protocol features that members require or negotiate |
//! | [`compression`] | compressing the frames of sessions |
//! | [`backoff`] | exponential backoff |
//! | [`limits`] | limits on which several layers depend |

pub mod backoff;
pub mod bootstrap;
pub mod capabilities;
pub mod clock;
pub mod compression;
pub mod core;
pub mod decisions;
// Golden-file tests of the encodings.
#[cfg(test)]
mod frozen;
pub mod limits;
pub mod links;
pub mod liveness;
pub mod membership;
pub mod meta;
pub mod neighbours;
pub mod policy;
pub mod promise;
pub mod quorum;
pub mod ranges;
pub mod repair;
pub mod rules;
pub mod rumor;
pub mod stability;
pub mod wire;
pub mod zones;
