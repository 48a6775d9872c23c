//! Builds this crate's integration tests as one binary, because one binary per file would take minutes to
//! build.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod auto_eviction;
mod backup_restore;
mod bulk_transfer;
mod convergence;
mod cost;
mod digest_reads;
mod expiry_rules;
mod freshness;
mod handoff;
mod joining;
mod leaving;
mod misbehaving_peer;
mod patches;
mod quorum;
mod quorum_batches;
mod quotas;
mod regressions;
#[expect(clippy::disallowed_methods, reason = "these tests read and write the fuzz seeds")]
mod seeds;
mod session_durability;
mod space_reclamation;
mod stability;
mod support;
mod sync_evidence;
mod write_coordinator;
