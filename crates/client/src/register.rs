//! A *registration* is a value with a TTL that a background task renews, so that it expires once its program is gone.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use model::Key;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::endpoint::key_target;
use crate::send::{BufferedResponse, PreparedRequest};
use crate::{Client, DeleteOptions, Error, PutOptions};

const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The bounds of the timeout for a renewal at one endpoint, which is otherwise the time between two renewals.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// A key that stays in the store until [`Registration::close`]. If the registration is dropped instead, the key expires.
#[derive(Debug)]
#[must_use = "the renewals stop when the registration is dropped"]
pub struct Registration {
    client: Client,
    key: Key,
    /// The renewals stop when this is dropped.
    last_error: watch::Receiver<Option<Error>>,
    /// The task returns the context token of the last successful renewal.
    renewals: JoinHandle<Option<String>>,
}

impl Client {
    /// Stores a value with this TTL, and renews it three times per TTL. Only one program should register each key.
    ///
    /// # Errors
    /// Fails if no endpoint accepts the first write. See [`Registration::last_error`] for later failures.
    pub async fn register(
        &self,
        key: &Key,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Registration, Error> {
        let options = PutOptions { ttl: Some(ttl), ..PutOptions::default() };
        let request =
            PreparedRequest { body: value.into(), ..options.apply_to(repeatable(Method::PUT, key))? };
        let (interval, started_at) = (ttl / 3, Instant::now());
        let client = self.clone().next_after(self.hedge_delay.min(interval / 2));
        let context = written_context(client.send(request.clone()).await?)?;
        let (sender, last_error) = watch::channel(None);
        let renewals = tokio::spawn(renew(client.clone(), request, interval, started_at, context, sender));
        Ok(Registration { client, key: key.clone(), last_error, renewals })
    }
}

/// A write that is stored twice only adds an equal sibling, which the next renewal replaces.
fn repeatable(method: Method, key: &Key) -> PreparedRequest {
    PreparedRequest { is_repeatable: true, ..PreparedRequest::new(method, key_target(key)) }
}

fn written_context(response: BufferedResponse) -> Result<Option<String>, Error> {
    response.etag()?;
    Ok(response.headers.get("mangrove-context").and_then(|token| token.to_str().ok()).map(str::to_owned))
}

async fn renew(
    mut client: Client,
    request: PreparedRequest,
    interval: Duration,
    mut started_at: Instant,
    mut context: Option<String>,
    last_error: watch::Sender<Option<Error>>,
) -> Option<String> {
    client.request_timeout = interval.clamp(ATTEMPT_TIMEOUT_MIN, ATTEMPT_TIMEOUT_MAX);
    let mut pause = interval;
    while timeout(pause.saturating_sub(started_at.elapsed()), last_error.closed()).await.is_err() {
        started_at = Instant::now();
        let result = client.send_without_retry(&request).await.and_then(written_context);
        pause = match &result {
            Ok(written) => {
                context.clone_from(written);
                interval
            }
            Err(_) => interval.min(RETRY_PAUSE_MAX).mul_f64(rand::random_range(0.5..1.0)),
        };
        last_error.send_replace(result.err());
    }
    context
}

impl Registration {
    /// Returns the error of the last renewal, if it has failed. The renewals continue after any error.
    pub fn last_error(&self) -> Option<Error> {
        self.last_error.borrow().clone()
    }

    /// Stops the renewals, and deletes the key.
    ///
    /// # Errors
    /// Fails if no endpoint accepts the delete. The key then expires.
    pub async fn close(self) -> Result<(), Error> {
        drop(self.last_error);
        // A renewal in flight could otherwise arrive after the delete.
        let context = self.renewals.await.ok().flatten();
        // The context token covers the last renewal even on a node that has not received it yet.
        let options = DeleteOptions { context, ..DeleteOptions::default() };
        let delete = repeatable(Method::DELETE, &self.key);
        let response = self.client.send(options.apply_to(delete.clone())?).await?;
        // A renewal whose response was lost may have left a value that the token does not cover.
        if response.headers.get("mangrove-siblings").is_some_and(|count| count != "0") {
            self.client.send(delete).await?;
        }
        Ok(())
    }
}
