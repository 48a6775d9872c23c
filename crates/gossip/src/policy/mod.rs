//! Logic shared by the two *drivers*: the real node and the simulator. A driver passes events to the *core*,
//! the protocol state machine in [`crate::core`], and executes the actions that the core returns. Like the
//! core, this module uses no clock or socket.
//!
//! | module | contents |
//! |---|---|
//! | [`connections`] | accepting a handshake, and choosing which of two connections to a peer to keep |
//! | [`digest_reads`] | the fast path of a quorum read, which compares digests |
//! | [`identity`] | choosing a cluster's ID, its key for hashing entries, and the ID of each run of a node |
//! | [`merges`] | ordering events and actions with respect to concurrent merges |
//! | [`written_keys`] | batching notifications of client writes for the core |
//! | [`startup`] | opening the store and initializing the clock |
//! | [`outgoing`] | the per-peer send queue |
//! | [`reopen`] | the backoff before a stopped store is opened again |
//! | [`runtime`] | executing the core's actions through a trait that each driver implements |
//! | [`second_cluster`] | deciding whether a node has founded a cluster at the address of a member that lost its disk |
//! | [`seeds`] | deciding when a member polls its seeds and how it reacts to their responses |
//! | [`store`] | executing the core's store actions |

pub mod connections;
pub mod digest_reads;
pub mod identity;
pub mod merges;
pub mod outgoing;
pub mod reopen;
pub mod runtime;
pub mod second_cluster;
pub mod seeds;
pub mod startup;
pub mod store;
pub mod written_keys;
