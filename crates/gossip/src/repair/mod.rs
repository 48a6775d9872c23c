//! Anti-entropy, which finds and repairs the differences between two members.

mod config;
pub mod governor;
mod scheduler;
pub mod session;

pub use config::SessionConfig;
pub use scheduler::{DownloadClaim, LastSessionError, REPORTS_MAX, RepairScheduler, SessionHistory};
