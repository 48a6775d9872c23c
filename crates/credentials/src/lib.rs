//! The formats of the cluster secret, access tokens and access files, which nodes, commands and the client share.

mod access_file;
pub mod access_token;
pub mod secret;
mod small_file;

pub use access_file::{AccessFile, FollowerDefaults};
pub use small_file::read_small_file;
