//! The tests of the code without I/O. The system tests in `tests/bundles/` run the commands.

#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod agent;
mod formats;
mod simulation;
