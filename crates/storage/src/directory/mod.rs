//! The data directory, and the operations that assemble or replace the layers in it.
//!
//! | file | contents |
//! |---|---|
//! | `data_dir` | the directory's lock, and the files that record its location |
//! | `open` | opening an engine with its commit log and write buffer |
//! | `recovery` | replacing a damaged engine directory |
//! | `convert` | conversion from one engine to another |
//! | `quarantine`, `damaged_file` | files for operators to inspect |

pub(crate) mod convert;
pub(crate) mod damaged_file;
pub(crate) mod data_dir;
pub(crate) mod open;
pub(crate) mod quarantine;
pub(crate) mod recovery;
pub(crate) mod salvage;

#[cfg(test)]
mod tests;
