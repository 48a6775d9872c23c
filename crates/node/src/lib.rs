//! The `mangrove` program: settings, logging, the driver that runs a node, and the command line.
//!
//! | file | what it holds |
//! |---|---|
//! | `settings` | what a node is told before it starts |
//! | `driver` | a running node |
//! | `cli` | the command line, a command a file |
//! | `logging`, `exit` | log lines, and how the program ends |
//! | `named` | members by name |
//! | `pages` | pages that are made from the program |

pub mod cli;
#[cfg(test)]
mod doc_pages;
pub mod driver;
pub mod exit;
pub mod logging;
mod node_lookup;
pub mod settings;

#[cfg(test)]
use test_support::frozen_lines as lines;
use transport::{access_token, certificate, secret};
