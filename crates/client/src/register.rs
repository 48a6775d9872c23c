//! A *registration* is a value with a TTL that a background task renews, so that it expires once its program is gone.

mod holder;
mod options;
mod renewals;

use std::time::Duration;

use bytes::Bytes;
use model::Key;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use self::holder::Holder;
pub use self::options::RegisterOptions;
use self::renewals::{Renewals, Status, ValueUpdate};
use crate::client::Client;
use crate::error::Error;

/// The bounds of the interval at which a write without a response is sent again. Behind a load balancer, each copy may
/// meet the same silent node, so about ten must fit into the time that a renewal has.
const RESEND_INTERVAL_MIN: Duration = Duration::from_millis(500);
const RESEND_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// A key that stays in the store until [`Registration::close`]. If the registration is dropped instead, the key expires.
#[derive(Debug)]
#[must_use = "the renewals stop when the registration is dropped"]
pub struct Registration {
    client: Client,
    ttl: Duration,
    /// The renewals stop when this is dropped.
    updates: mpsc::Sender<ValueUpdate>,
    status: watch::Receiver<Status>,
    renewals: JoinHandle<Holder>,
}

impl Client {
    /// Stores a value with this TTL, and renews it three times per TTL.
    ///
    /// Several programs may register one key, such as the old and the new process of a deployment. The key has the value
    /// of the last one to renew it, and stays until all have closed. Their token should be able to read the key, which
    /// may otherwise stay for one more TTL.
    ///
    /// # Errors
    /// Fails if no endpoint accepts the first write. See [`Registration::last_error`] for later failures.
    pub async fn register(
        &self,
        key: &Key,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Registration, Error> {
        self.register_with(key, value, RegisterOptions::new(ttl)).await
    }

    /// Like [`Client::register`], but with [`RegisterOptions`].
    ///
    /// # Errors
    /// See [`Client::register`]. A registration that starts offline fails only if a node rejects the first write.
    pub async fn register_with(
        &self,
        key: &Key,
        value: impl Into<Bytes>,
        options: RegisterOptions,
    ) -> Result<Registration, Error> {
        // A write that meets a silent node must have time left for another one.
        let mut client = self.clone().next_after(self.hedge_delay.min(options.ttl / 6));
        client.resend_interval = Some((options.ttl / 16).clamp(RESEND_INTERVAL_MIN, RESEND_INTERVAL_MAX));
        let (renewals, status) = Renewals::start(&client, key, value.into(), &options).await?;
        let (updates, receiver) = mpsc::channel(1);
        let renewals = tokio::spawn(renewals.run(receiver));
        Ok(Registration { client, ttl: options.ttl, updates, status, renewals })
    }
}

impl Registration {
    /// Returns the error of the last renewal if it has failed, or an error if the value has expired because no renewal
    /// has ended in time. The renewals continue after any error.
    pub fn last_error(&self) -> Option<Error> {
        let Status { error, renewed_at } = self.status.borrow().clone();
        if error.is_some() || renewed_at.elapsed() <= self.ttl {
            return error;
        }
        let endpoint = self.client.endpoint_in_use().ok()?;
        Some(Error::Unreachable {
            endpoint,
            reason: "no renewal has succeeded in time".to_owned(),
            sent: true,
        })
    }

    /// Stores a new value at once. During an outage, this sets [`Registration::last_error`], leaves the write to the
    /// renewals, and returns `Ok`.
    ///
    /// # Errors
    /// Fails if a node rejects the write. The registration then keeps its previous value.
    pub async fn update(&self, value: impl Into<Bytes>) -> Result<(), Error> {
        let (reply, result) = oneshot::channel();
        self.updates.send(ValueUpdate { value: value.into(), reply }).await.map_err(|_| stopped_error())?;
        result.await.map_err(|_| stopped_error())?
    }

    /// Stops the renewals, and deletes the value that this registration has stored, but not that of another program.
    /// If another one has registered the key recently, this takes a second, in which that program can take the key over.
    /// The same holds if a write whose response was lost has left a value.
    ///
    /// # Errors
    /// Fails if no endpoint accepts the delete. The value then expires.
    pub async fn close(self) -> Result<(), Error> {
        drop(self.updates);
        // A renewal in flight could otherwise arrive after the delete.
        let holder = self.renewals.await.map_err(|_| stopped_error())?;
        holder.remove(&self.client).await
    }
}

fn stopped_error() -> Error {
    Error::BadRequest { reason: "the runtime of the registration has shut down".to_owned() }
}
