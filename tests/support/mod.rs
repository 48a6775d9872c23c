//! Helpers for the system tests: nodes that run as real processes, an HTTP client, and polling with useful
//! failure messages.

mod access_tokens;
mod browser;
mod cluster;
mod command;
mod directory;
mod fault_shim;
mod http;
mod inputs;
mod ledger;
mod node;
mod ports;
mod process;
mod proxy;
mod redis_client;
mod tap;
mod timing;
mod view;
mod wait;
mod watch_client;
mod workload;

pub use access_tokens::{operator_token, run_cli_with_token, start_with_access_tokens};
pub use browser::Browser;
pub use cluster::Cluster;
pub use command::{assert_fails, parse_json, quarantined_keys, run_cli, run_quarantine, wait_status_text};
pub use directory::copy_dir;
pub use fault_shim::build_fault_shim;
pub use http::{Api, NOT_SENT_PREFIX, Response, percent_encode};
pub use inputs::{Input, random_bytes, real_files, test_seed};
pub use node::{FAST_REPAIR, Node};
pub use ports::{connect, listen, listen_udp};
pub use process::{ChildGuard, CommandOutput, is_running, mangrove, run, send_signal, wait_for_exit};
pub use proxy::{LinkLimits, forward_datagrams, put_behind_proxy, start_proxy};
pub use redis_client::{RedisClient, RedisReply};
pub use tap::NetworkTap;
pub use test_support::ports::{PortBlock, unused_address};
pub use test_support::small_disk::SmallDisk;
pub use timing::WAIT_TIMEOUT;
pub use wait::{wait_until, with_timeout};
pub use watch_client::{WatchClient, WatchEvent};
pub use workload::Workload;
