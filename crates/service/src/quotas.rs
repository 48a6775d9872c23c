//! The interface to a member's quotas.

use api::QuotasView;
use futures_util::future::BoxFuture;
use model::{KEY_BYTES_MAX, Key};

use crate::ServiceError;

/// The maximum number of quotas. Every change makes each member read all of them.
pub const QUOTAS_MAX: usize = 1_000;
/// The prefix is part of the key that stores its quota.
pub const QUOTA_PREFIX_BYTES_MAX: usize = KEY_BYTES_MAX - Key::QUOTA_PREFIX.len();

pub trait QuotaService: Send + Sync {
    fn list(&self) -> BoxFuture<'_, Result<QuotasView, ServiceError>>;

    /// Creates or changes a quota, and waits a few seconds for its prefix to be counted. The result lists only that quota.
    ///
    /// # Errors
    /// Returns [`ServiceError::TooManyQuotas`], or the errors of a write.
    fn set(&self, prefix: Vec<u8>, limit_bytes: u64) -> BoxFuture<'_, Result<QuotasView, ServiceError>>;

    /// # Errors
    /// Returns [`ServiceError::NoSuchQuota`], or the errors of a delete.
    fn remove(&self, prefix: Vec<u8>) -> BoxFuture<'_, Result<(), ServiceError>>;
}
