//! Runs a node, as a member or as a follower.

mod commands;
mod driver;
mod logging;

pub use commands::run;
