//! What `import` and `export` share: reading exports and dumps, sending their entries to a node, and reporting the result.
//!
//! `export --verify` compares a file with the cluster by importing it as a dry run.

mod decode;
mod dump;
pub(crate) mod export_file;
pub(crate) mod input;
pub(crate) mod job;
pub(crate) mod locks;
pub(crate) mod mode;
mod pipeline;
pub(crate) mod report;
pub(crate) mod skipped;
pub(crate) mod source;
mod upload;
