//! Links this crate's integration tests into a single binary.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod export;
mod properties;
