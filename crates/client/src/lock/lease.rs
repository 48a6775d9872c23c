//! The requests that take, renew and release a lock.
//!
//! Every write has a condition, and the value is unique to the holder. A renewal or a release may go to several nodes, because
//! it succeeds only once. After a write without a confirmation, a linearizable read shows whose value the key has.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use model::{HowMany, Key, Tags};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::error::LockError;
use super::options::LockOptions;
use crate::client::Client;
use crate::endpoint::key_target;
use crate::error::Error;
use crate::health::Health;
use crate::kv::{DeleteOptions, PutOptions, ReadOptions, Value};
use crate::send::{PreparedRequest, is_outage};

/// The upper bound of a request's timeout, which is otherwise a quarter of the TTL.
const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// The lock has its own limit, so that its renewals do not queue behind the program's other requests.
const CONNECTIONS_MAX: usize = 4;
/// The number of writes in one attempt to take or release the lock.
const WRITES_MAX: usize = 3;
/// A waiter asks the majority at least this often, because the node of its long poll may be cut off.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum times between the starts of a waiter's attempts. Each is randomly extended by up to 100%.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(100);
const OUTAGE_ATTEMPT_INTERVAL: Duration = Duration::from_millis(500);
const HOLDER_CHARS_MAX: usize = 200;

/// One program's claim to a lock.
#[derive(Debug)]
pub(super) struct Lease {
    client: Client,
    pub key: Key,
    ttl: Duration,
    value: Bytes,
    state: KeyState,
}

/// What the last response has shown of the key.
#[derive(Debug)]
enum KeyState {
    Free,
    Own {
        etag: String,
    },
    Taken(Value),
    /// A write has had no confirmation, or the last response is out of date.
    Unknown,
}

/// A write that a majority has confirmed.
pub(super) struct Grant {
    pub fence: u64,
    /// The TTL has started no earlier than this.
    pub sent_at: Instant,
}

impl Lease {
    pub fn new(client: &Client, key: &Key, options: &LockOptions) -> Self {
        let request_timeout = (options.ttl / 4).min(REQUEST_TIMEOUT_MAX);
        // A request that meets a silent node must have time left for the others.
        let hedge_delay = client.hedge_delay.min(request_timeout / 4);
        let mut client = client.clone().next_after(hedge_delay).with_connections_max(CONNECTIONS_MAX);
        client.request_timeout = request_timeout;
        client.retry_timeout = Duration::ZERO;
        let value = format!("{} {:032x}", options.holder, rand::random::<u128>()).into();
        Self { client, key: key.clone(), ttl: options.ttl, value, state: KeyState::Free }
    }

    pub async fn acquire(
        &mut self,
        wait_max: Option<Duration>,
        mut should_wait: impl FnMut(&LockError) -> bool,
    ) -> Result<Grant, LockError> {
        let first_started_at = Instant::now();
        let mut health = Health::new(format!("the wait for the lock {}", self.key));
        loop {
            let started_at = Instant::now();
            let error = match self.try_acquire().await {
                Ok(grant) => return Ok(grant),
                Err(error) => error,
            };
            let outage = match &error {
                LockError::Held { .. } => None,
                LockError::Request(cause) if is_transient(cause) => Some(cause),
                _ => return Err(error),
            };
            let remaining = wait_max.unwrap_or(Duration::MAX).saturating_sub(first_started_at.elapsed());
            if remaining.is_zero() || !should_wait(&error) {
                return Err(error);
            }
            health.record(outage);
            let interval = if outage.is_some() { OUTAGE_ATTEMPT_INTERVAL } else { ATTEMPT_INTERVAL };
            let next_attempt_at = started_at + interval.mul_f64(rand::random_range(1.0..2.0));
            let _ = timeout(remaining, self.wait_for_change(next_attempt_at)).await;
        }
    }

    async fn try_acquire(&mut self) -> Result<Grant, LockError> {
        let mut writes = 0;
        loop {
            self.refresh().await?;
            if let KeyState::Taken(value) = &self.state {
                let holder = String::from_utf8_lossy(&value.bytes).chars().take(HOLDER_CHARS_MAX).collect();
                return Err(LockError::Held { holder });
            }
            writes += 1;
            // If the read has found this holder's value, a renewal supplies the fencing token that was lost.
            match self.write().await {
                Err(LockError::Request(error)) if writes < WRITES_MAX && needs_read(&error) => {}
                Err(LockError::Request(error)) if error.is_failed_condition() => {
                    return Err(LockError::Held { holder: "other programs in turn".to_owned() });
                }
                Err(LockError::Unsupported) => {
                    // The value expires if this fails.
                    let _ = self.delete().await;
                    return Err(LockError::Unsupported);
                }
                result => return result,
            }
        }
    }

    /// Waits until the other holder's value has changed or expired, and at least until `earliest`.
    async fn wait_for_change(&mut self, earliest: Instant) {
        if let KeyState::Taken(value) = std::mem::replace(&mut self.state, KeyState::Unknown)
            && self.client.long_poll(&self.key, Some(&value.etag), LONG_POLL_TIMEOUT).await.is_err()
        {
            sleep(OUTAGE_ATTEMPT_INTERVAL).await;
        }
        sleep_until(earliest).await;
    }

    pub async fn renew(&mut self) -> Result<Grant, LockError> {
        self.refresh().await?;
        match self.state {
            KeyState::Own { .. } => self.write().await,
            _ => Err(LockError::Replaced),
        }
    }

    pub async fn release(&mut self) -> Result<(), LockError> {
        let mut writes = 0;
        loop {
            self.refresh().await?;
            writes += 1;
            match self.delete().await {
                Err(error) if writes < WRITES_MAX && needs_read(&error) => {}
                result => return Ok(result?),
            }
        }
    }

    /// Reads the key if its state is unknown.
    async fn refresh(&mut self) -> Result<(), LockError> {
        if !matches!(self.state, KeyState::Unknown) {
            return Ok(());
        }
        let options = ReadOptions { r: HowMany::Linearizable, ..ReadOptions::default() };
        let read = match self.within_timeout(self.client.get_with(&self.key, &options)).await {
            Err(Error::Problem(problem)) if problem.slug() == "bad-parameter" => {
                return Err(LockError::Unsupported);
            }
            result => result?,
        };
        self.state = match read.value {
            None => KeyState::Free,
            Some(value) if value.bytes == self.value => KeyState::Own { etag: value.etag },
            Some(value) => KeyState::Taken(value),
        };
        Ok(())
    }

    /// Renews this holder's value, or creates it.
    async fn write(&mut self) -> Result<Grant, LockError> {
        let if_match = self.take_own_tag();
        // A creation that waits at a paused node would succeed again after the release.
        let is_repeatable = if_match.is_some();
        let options = PutOptions {
            content_type: Some("text/plain; charset=utf-8".to_owned()),
            ttl: Some(self.ttl),
            w: HowMany::Quorum,
            if_none_match: if_match.is_none().then_some(Tags::Any),
            if_match,
            ..PutOptions::default()
        };
        let request = PreparedRequest {
            body: self.value.clone(),
            is_repeatable,
            ..options.apply_to(self.request(Method::PUT))?
        };
        let sent_at = Instant::now();
        let response = self.within_timeout(self.client.send(request)).await?;
        self.state = KeyState::Own { etag: response.etag()? };
        Ok(Grant { fence: response.fence().ok_or(LockError::Unsupported)?, sent_at })
    }

    /// Deletes the key if it has this holder's value.
    async fn delete(&mut self) -> Result<(), Error> {
        let Some(tag) = self.take_own_tag() else { return Ok(()) };
        let options = DeleteOptions { w: HowMany::Quorum, if_match: Some(tag), ..DeleteOptions::default() };
        let request = options.apply_to(self.request(Method::DELETE))?;
        self.within_timeout(self.client.send(request)).await.map(drop)
    }

    /// Returns the condition for a write, during which the state is unknown. The write may then be cancelled at any time.
    fn take_own_tag(&mut self) -> Option<Tags> {
        match std::mem::replace(&mut self.state, KeyState::Unknown) {
            KeyState::Own { etag } => Some(Tags::These(vec![etag])),
            _ => None,
        }
    }

    fn request(&self, method: Method) -> PreparedRequest {
        PreparedRequest { is_repeatable: true, ..PreparedRequest::new(method, key_target(&self.key)) }
    }

    /// Bounds a request across all endpoints, so that a confirmed write has most of its TTL left.
    async fn within_timeout<T>(&self, request: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let endpoint = self.client.endpoint_in_use()?;
        let limit = self.client.request_timeout;
        timeout(limit, request).await.unwrap_or_else(|_| {
            Err(Error::Unreachable { endpoint, reason: format!("no response within {limit:?}"), sent: true })
        })
    }
}

fn is_transient(error: &Error) -> bool {
    is_outage(error) || matches!(error, Error::OutcomeUnknown(_))
}

/// Returns whether the key may have this holder's value after a write has failed. Even a failed condition may be due to
/// the same write at another node.
fn needs_read(error: &Error) -> bool {
    is_transient(error) || error.is_failed_condition()
}
