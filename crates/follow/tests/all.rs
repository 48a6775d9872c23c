//! Builds this crate's integration tests as one binary. They cover the sizes and the faulty peers that the
//! cluster simulator does not reach.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod faulty_peers;
mod frozen;
mod patches;
mod replication;
mod roster;
mod scopes;
#[expect(clippy::disallowed_methods, reason = "these tests read and write the fuzz seeds")]
mod seeds;
mod slots;
mod support;
mod thin_link;
