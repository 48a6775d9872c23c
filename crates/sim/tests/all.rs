//! Combines this crate's integration tests into one binary.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod exemptions;
mod experiments;
mod followers;
mod large_cluster;
mod long_outage;
mod regressions;
mod rules_off;
mod scenarios;
mod seeds;
