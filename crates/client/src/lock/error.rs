//! The errors of a lock.

use crate::error::Error;

/// The reason why a lock was not obtained, was lost, or was not released.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another program has the lock.
    #[error("the lock is held by {holder}")]
    Held {
        /// The start of the key's value, which names the holder.
        holder: String,
    },
    /// The node has not let a majority decide the request, so the lock would not be exclusive.
    #[error("the cluster does not decide conditions by majority, which a lock needs; upgrade all members")]
    Unsupported,
    /// The lock is lost, because no renewal was confirmed in time.
    #[error("no renewal was confirmed in time{}", .cause.as_ref().map(|cause| format!(": {cause}")).unwrap_or_default())]
    NotRenewed {
        /// The error of the last renewal that has ended.
        cause: Option<Box<LockError>>,
    },
    /// The lock is lost, because its key no longer has this holder's value. Another program may already have the lock.
    #[error("the key was deleted or overwritten, or has expired early")]
    Replaced,
    /// A request has failed.
    #[error(transparent)]
    Request(#[from] Error),
}
