//! The command-line interface. Each row uses only the rows below it, which `tests/repo/layers.rs` enforces.
//!
//! | module | responsibility |
//! |---|---|
//! | `commands` | one module for each subcommand, and [`run`], which dispatches to them |
//! | `help` | the overview that `mangrove --help` prints |
//! | `operations`, `transfer`, `views` | what several commands send, read from files and show |
//! | `endpoint` | the choice among the nodes, and the clients for them |
//! | `arguments`, `formats` | keys and shared flags; times, content types, PEM, secret files and shell words |
//!
//! Errors, output and signals come from the `command` crate.

mod arguments;
mod commands;
// Tests that generate the reference pages in docs/.
#[cfg(test)]
mod doc_pages;
mod endpoint;
mod formats;
// A golden-file test that keeps commands, flags and exit codes from being removed.
#[cfg(test)]
mod frozen;
mod help;
mod operations;
mod transfer;
mod views;

pub use self::commands::{ConvertArgs, NodeCommands, SalvageArgs, ServeArgs, block_on, run};
