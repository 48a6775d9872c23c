//! Runs a node, as a member or as a follower.

mod commands;
mod follower;
mod host;
mod member;
mod replica;
mod upstream;

pub use commands::run;
