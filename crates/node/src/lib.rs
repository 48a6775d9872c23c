//! The library that implements the `mangrove` binary: settings, logging, the driver that runs a node, and the
//! command line.
//!
//! | Module | Contents |
//! |---|---|
//! | `settings` | A node's configuration, from flags, environment variables and a TOML file |
//! | `driver` | Starts, runs and stops a node |
//! | `cli` | The command line, with one module per command |
//! | `logging` | Non-blocking logging to stderr |
//! | `exit` | Fatal errors and their exit codes |
//! | `node_lookup` | Finds a node by name or ID |
//! | `doc_pages` | Tests that generate the reference pages in `docs/` |

pub mod cli;
#[cfg(test)]
mod doc_pages;
pub mod driver;
pub mod exit;
pub mod logging;
mod node_lookup;
pub mod settings;

use transport::{access_token, certificate, secret};
