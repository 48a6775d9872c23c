//! The errors of a lock.

use crate::error::Error;

const HOLDER_CHARS_MAX: usize = 200;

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
    /// The program has ended its wait.
    #[error("the wait was stopped")]
    Stopped,
    /// A request has failed.
    #[error(transparent)]
    Request(#[from] Error),
}

impl LockError {
    pub(super) fn held_by(value: &[u8]) -> Self {
        Self::Held { holder: String::from_utf8_lossy(value).chars().take(HOLDER_CHARS_MAX).collect() }
    }

    /// Returns the error for a lock that is between two holders.
    pub(super) fn held_in_turn() -> Self {
        Self::Held { holder: "other programs in turn".to_owned() }
    }
}
