//! A *lock* is a key that one program has created with a condition, and renews until it releases it.

mod error;
mod lease;
mod options;
mod queue;
mod renewals;
mod requests;
mod waiter;

use std::future::pending;
use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;
use model::Key;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::sleep_until;

pub use self::error::LockError;
use self::lease::runtime_has_ended;
pub use self::options::LockOptions;
use self::queue::Place;
use self::renewals::Status;
use self::waiter::{Claim, Waiter};
use crate::client::Client;
use crate::error::Error;

/// A lock that a background task renews. Dropping it releases the lock in the background.
///
/// The holder counts the TTL on its monotonic clock, from when it sent the last confirmed renewal, and gives the lock up
/// after three quarters of it. The last quarter is the time to stop the work, less any difference between the members'
/// clocks. A holder that is paused cannot stop in time, so other systems should check [`Lock::fence`].
#[derive(Debug)]
#[must_use = "the lock is released when it is dropped"]
pub struct Lock {
    fence: u64,
    status: watch::Receiver<Status>,
    /// The task releases the lock when this is dropped.
    in_use: oneshot::Sender<()>,
    task: JoinHandle<Result<(), LockError>>,
}

impl Client {
    /// Waits until the earlier waiters have had their turn, the key is free and a majority of the members is available, and
    /// takes the lock. If the program dies, the lock expires after `ttl`, which must be from 1 s to 24 h. The access token
    /// must be able to read and write the key. As with Tokio's mutex, a future that is neither polled nor dropped blocks the
    /// later waiters.
    ///
    /// # Errors
    /// Fails if a node rejects a request, or if the cluster does not decide conditions. A call that fails deletes what it has
    /// stored, and a cancelled one does so in the background. During an outage, that may still block the key for one TTL.
    pub async fn lock(&self, key: &Key, ttl: Duration) -> Result<Lock, LockError> {
        self.lock_with(key, LockOptions::new(ttl)).await
    }

    /// Like [`Client::lock`], but with [`LockOptions`].
    ///
    /// # Errors
    /// See [`Client::lock`]. If the wait ends, this returns [`LockError::Held`], or the last error of an outage.
    pub async fn lock_with(&self, key: &Key, options: LockOptions) -> Result<Lock, LockError> {
        self.lock_while(key, options, |_| true).await
    }

    /// Like [`Client::lock_with`], but passes the reason for each wait to `should_wait`.
    ///
    /// # Errors
    /// Also returns the reason for which `should_wait` has returned `false`.
    pub async fn lock_while(
        &self,
        key: &Key,
        options: LockOptions,
        should_wait: impl FnMut(&LockError) -> bool,
    ) -> Result<Lock, LockError> {
        self.lock_until(key, options, should_wait, pending()).await
    }

    /// Like [`Client::lock_while`], but ends the wait when `stop` completes. Unlike a cancellation, this deletes the waiter's
    /// keys before it returns, so the program can exit next.
    ///
    /// # Errors
    /// Also returns [`LockError::Stopped`].
    pub async fn lock_until(
        &self,
        key: &Key,
        options: LockOptions,
        should_wait: impl FnMut(&LockError) -> bool,
        stop: impl Future<Output = ()>,
    ) -> Result<Lock, LockError> {
        if !(LockOptions::TTL_MIN..=LockOptions::TTL_MAX).contains(&options.ttl) {
            let reason = "the TTL of a lock must be from 1 s to 24 h".to_owned();
            return Err(Error::BadRequest { reason }.into());
        }
        let mut claim = Claim::default();
        let waiter = Waiter::new(self, key, &options, &mut claim);
        let result = tokio::select! {
            biased;
            () = stop => Err(LockError::Stopped),
            result = waiter.acquire(options.wait_max.unwrap_or(Duration::MAX), should_wait) => result,
        };
        if result.is_err() {
            claim.withdraw().await;
        }
        let grant = result?;
        let lease = claim.lease.take().ok_or(LockError::Stopped)?;
        let leave = OptionFuture::from(claim.place.take().map(Place::leave));
        let (sender, status) = watch::channel(Status::new(options.ttl, grant.sent_at));
        let (in_use, released) = oneshot::channel();
        let task = tokio::spawn(async { tokio::join!(renewals::run(lease, sender, released), leave).0 });
        Ok(Lock { fence: grant.fence, status, in_use, task })
    }
}

impl Lock {
    /// Returns the fencing token, which exceeds that of every earlier holder of this key. Renewals do not change it.
    pub fn fence(&self) -> u64 {
        self.fence
    }

    /// Returns the earliest time at which the lock can expire, if the members' clocks agree. Each renewal advances it.
    pub fn expires_at(&self) -> Instant {
        self.status.borrow().expires_at().into_std()
    }

    /// Checks that the lock is still held, without a request.
    ///
    /// # Errors
    /// Returns [`LockError::NotRenewed`] or [`LockError::Replaced`] if the lock is lost. A lost lock stays lost.
    pub fn check(&self) -> Result<(), LockError> {
        self.status.borrow().check()
    }

    /// Waits until the lock is lost, and returns the reason. The holder must then stop its work by [`Lock::expires_at`].
    pub async fn lost(&self) -> LockError {
        let mut status = self.status.clone();
        loop {
            let current = status.borrow_and_update().clone();
            if let Err(loss) = self.check() {
                return loss;
            }
            tokio::select! {
                () = sleep_until(current.gives_up_at()) => {}
                Ok(()) = status.changed() => {}
            }
        }
    }

    /// Stops the renewals, and deletes the key unless another program has it.
    ///
    /// # Errors
    /// Returns the error of [`Lock::check`] if the lock was lost before this call. After any other error, the lock was held
    /// until this call, and expires by itself.
    pub async fn release(self) -> Result<(), LockError> {
        let held = self.check();
        drop(self.in_use);
        let released = self.task.await.unwrap_or_else(|_| Err(runtime_has_ended().into()));
        held.and(released)
    }
}
