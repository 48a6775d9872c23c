//! What the whole-system tests share: nodes as real processes, plain HTTP to them, and waiting that says what
//! it saw last.

mod browser;
mod cluster;
mod command;
mod disk;
mod folder;
mod http;
mod inputs;
mod ledger;
mod node;
mod ports;
mod process;
mod tokens;
mod view;
mod wait;
mod watching;
mod workload;

pub use browser::Browser;
pub use cluster::Cluster;
pub use command::{ask, fails, json, quarantine, quarantined};
pub use disk::SmallDisk;
pub use folder::copy_folder;
pub use http::{Answer, Api, encoded, request_to};
pub use inputs::{Input, noise, real_files, test_seed};
pub use node::{Node, QUICK};
pub use ports::{Ports, listen, listen_udp};
pub use process::{Killed, Ran, is_running, mangrove, run, signal, wait};
pub use tokens::{asking, by, operators_token};
pub use wait::{SOON, until};
pub use watching::{Event, Watching};
pub use workload::Workload;
