//! What every driver of a member does around [`crate::core`], the program's and the simulator's alike: what it decides, without
//! clock or socket.
//!
//! | file | what it holds |
//! |---|---|
//! | [`connections`] | which of two connections with a peer stays |
//! | [`merges`] | merges that run beside the core, and what must wait for them |
//! | [`written_keys`] | clients' writes on their way to the core |
//! | [`startup`] | how a member begins, on what its disk holds |
//! | [`outgoing`] | frames that wait for a peer, and pauses between attempts to connect |
//! | [`requests`] | whether a member serves clients, how many take part in a request, and how a write is made |
//! | [`runtime`] | what becomes of each action, and what the program and the simulator provide for that |
//! | [`seeds`] | when a member asks its seeds, and what it makes of their answers |
//! | [`store`] | what the core wants done to the store |

pub mod connections;
pub mod merges;
pub mod outgoing;
pub mod requests;
pub mod runtime;
pub mod seeds;
pub mod startup;
pub mod store;
pub mod written_keys;
