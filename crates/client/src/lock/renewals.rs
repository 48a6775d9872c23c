//! The background task of a lock, which renews it and finally releases it.

use std::future::pending;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::error::LockError;
use super::lease::Lease;

/// The upper bound of the pause after a failed renewal, which is otherwise a fiftieth of the TTL.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The holder derives the loss of its lock from this and the clock, so it does not depend on the task being scheduled.
#[derive(Debug, Clone)]
pub(super) struct Status {
    ttl: Duration,
    /// The time at which the last confirmed write was sent.
    sent_at: Instant,
    /// The error of the last renewal, if it has failed.
    error: Option<LockError>,
}

impl Status {
    pub fn new(ttl: Duration, sent_at: Instant) -> Self {
        Self { ttl, sent_at, error: None }
    }

    fn renews_at(&self) -> Instant {
        self.sent_at + self.ttl / 4
    }

    pub fn gives_up_at(&self) -> Instant {
        self.sent_at + self.ttl * 3 / 4
    }

    pub fn expires_at(&self) -> Instant {
        self.sent_at + self.ttl
    }

    pub fn check(&self) -> Result<(), LockError> {
        if matches!(self.error, Some(LockError::Replaced)) {
            return Err(LockError::Replaced);
        }
        if Instant::now() >= self.gives_up_at() {
            return Err(LockError::NotRenewed { cause: self.error.clone().map(Box::new) });
        }
        Ok(())
    }
}

/// Renews the lock until it is lost or `released` completes. Even a lost lock is deleted only after that, because its
/// holder may still be working.
pub(super) async fn run(
    mut lease: Lease,
    status: watch::Sender<Status>,
    released: oneshot::Receiver<()>,
) -> Result<(), LockError> {
    let renewals = async {
        let loss = keep_renewing(&mut lease, &status).await;
        tracing::warn!(key = %lease.key, error = %loss, "the lock is lost");
        pending().await
    };
    tokio::select! {
        biased;
        _ = released => {}
        () = renewals => {}
    }
    lease.release().await
}

async fn keep_renewing(lease: &mut Lease, status: &watch::Sender<Status>) -> LockError {
    loop {
        let current = status.borrow().clone();
        match current.error {
            None => sleep_until(current.renews_at()).await,
            Some(_) => sleep((current.ttl / 50).min(RETRY_PAUSE_MAX)).await,
        }
        if let Err(loss) = current.check() {
            return loss;
        }
        let result = lease.renew().await;
        status.send_modify(|status| {
            // The holder may already have seen the loss, so a late confirmation does not count.
            if status.check().is_err() {
                return;
            }
            match result {
                Ok(grant) => *status = Status::new(status.ttl, grant.sent_at),
                Err(error) => status.error = Some(error),
            }
        });
    }
}
