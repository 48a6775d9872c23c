//! Runs a node, as a member or as a follower.

mod commands;
mod driver;
mod host;
mod replica;

pub use commands::run;
