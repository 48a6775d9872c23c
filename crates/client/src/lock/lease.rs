//! The writes that take, renew and release a key.
//!
//! Every write has a condition, and the value is unique to the holder. A renewal or a release may go to several nodes, because
//! it succeeds only once. After a write without a confirmation, a linearizable read shows whose value the key has.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use hyper::Method;
use model::{HowMany, Key, Tags};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::error::LockError;
use super::requests::Requests;
use crate::client::Client;
use crate::endpoint::{key_target, url_encode};
use crate::error::Error;
use crate::kv::{DeleteOptions, PutOptions};
use crate::send::{BufferedResponse, PreparedRequest, is_outage};

/// The number of writes in one attempt to take or release the key.
const WRITES_MAX: usize = 3;

/// One program's claim to a key with a TTL, which is a lock or a waiter's ticket. Its methods may be cancelled at any time.
pub(super) struct Lease {
    requests: Requests,
    pub key: Key,
    ttl: Duration,
    value: Bytes,
    state: KeyState,
    /// The write that creates the key. It outlives a cancellation, because a read could overtake it, and the value would
    /// then stay.
    creation: Option<JoinHandle<Result<BufferedResponse, Error>>>,
}

enum KeyState {
    /// The key does not have this holder's value.
    Foreign,
    Own {
        etag: String,
    },
    /// A write has had no confirmation.
    Unknown,
}

/// A write that a majority has confirmed.
pub(super) struct Grant {
    pub fence: u64,
    /// The TTL has started no earlier than this.
    pub sent_at: Instant,
}

impl Lease {
    pub fn new(client: &Client, key: Key, ttl: Duration, value: Bytes) -> Self {
        Self {
            requests: Requests::new(client, ttl),
            key,
            ttl,
            value,
            state: KeyState::Foreign,
            creation: None,
        }
    }

    /// Takes the key if it is free, or renews this holder's value. A free key is left alone while any key has the prefix
    /// `queue`.
    pub async fn acquire(&mut self, queue: Option<&[u8]>) -> Result<Grant, LockError> {
        let mut other_value = self.refresh().await?;
        let mut writes = 0;
        loop {
            if let Some(value) = other_value {
                return Err(LockError::held_by(&value));
            }
            writes += 1;
            // If the read has found this holder's value, a renewal supplies the fencing token that was lost.
            match self.write(queue).await {
                Err(LockError::Request(error)) if writes < WRITES_MAX && needs_read(&error) => {
                    other_value = self.read().await?;
                    let is_free = other_value.is_none() && matches!(self.state, KeyState::Foreign);
                    if is_free && error.is_failed_condition() {
                        return Err(LockError::held_in_turn());
                    }
                }
                Err(LockError::Request(error)) if error.is_failed_condition() => {
                    return Err(LockError::held_in_turn());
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

    pub async fn renew(&mut self) -> Result<Grant, LockError> {
        self.refresh().await?;
        match self.state {
            KeyState::Own { .. } => self.write(None).await,
            _ => Err(LockError::Replaced),
        }
    }

    /// Deletes this holder's value. It sends nothing if the key cannot have that value.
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

    /// Finds out whether the key has this holder's value, if that is unknown. Returns the other value that it has read.
    async fn refresh(&mut self) -> Result<Option<Bytes>, LockError> {
        if self.creation.is_some() {
            // The state records the result, whose caller was cancelled.
            let _ = self.finish_creation().await;
        }
        if matches!(self.state, KeyState::Unknown) { self.read().await } else { Ok(None) }
    }

    /// Returns the key's value if it is another holder's.
    async fn read(&mut self) -> Result<Option<Bytes>, LockError> {
        let value = match self.requests.read(&self.key, HowMany::Linearizable).await {
            Err(Error::Problem(problem)) if problem.slug() == "bad-parameter" => {
                return Err(LockError::Unsupported);
            }
            result => result?,
        };
        match value {
            Some(value) if value.bytes == self.value => {
                self.state = KeyState::Own { etag: value.etag };
                Ok(None)
            }
            value => {
                self.state = KeyState::Foreign;
                Ok(value.map(|value| value.bytes))
            }
        }
    }

    /// Renews this holder's value, or creates it.
    async fn write(&mut self, queue: Option<&[u8]>) -> Result<Grant, LockError> {
        let sent_at = Instant::now();
        let response = match self.take_own_tag() {
            Some(tag) => {
                let response = self.requests.send(self.put_request(Some(tag))?).await?;
                self.state = KeyState::Own { etag: response.etag()? };
                response
            }
            None => self.create(queue).await?,
        };
        self.requests.record_write(sent_at.elapsed());
        Ok(Grant { fence: response.fence().ok_or(LockError::Unsupported)?, sent_at })
    }

    /// Sends one request, because a copy that waits at a paused node would succeed again after the release.
    async fn create(&mut self, queue: Option<&[u8]>) -> Result<BufferedResponse, Error> {
        let mut request = self.put_request(None)?;
        if let Some(prefix) = queue {
            request = request.header("mangrove-unless-prefix", &url_encode(prefix))?;
        }
        let requests = self.requests.clone();
        self.creation = Some(tokio::spawn(async move { requests.send(request).await }));
        self.finish_creation().await
    }

    async fn finish_creation(&mut self) -> Result<BufferedResponse, Error> {
        let result = OptionFuture::from(self.creation.as_mut()).await.and_then(Result::ok);
        let result = result.unwrap_or_else(|| Err(runtime_has_ended()));
        self.creation = None;
        self.state = match &result {
            Err(Error::Unreachable { sent: false, .. }) => KeyState::Foreign,
            Err(Error::Problem(problem)) if problem.stored_nothing() => KeyState::Foreign,
            _ => KeyState::Unknown,
        };
        let response = result?;
        self.state = KeyState::Own { etag: response.etag()? };
        Ok(response)
    }

    fn put_request(&self, if_match: Option<Tags>) -> Result<PreparedRequest, Error> {
        let is_repeatable = if_match.is_some();
        let options = PutOptions {
            content_type: Some("text/plain; charset=utf-8".to_owned()),
            ttl: Some(self.ttl),
            w: HowMany::Quorum,
            if_none_match: if_match.is_none().then_some(Tags::Any),
            if_match,
            ..PutOptions::default()
        };
        let request = options.apply_to(PreparedRequest::new(Method::PUT, key_target(&self.key)))?;
        Ok(PreparedRequest { body: self.value.clone(), is_repeatable, ..request })
    }

    /// Deletes the key if it has this holder's value.
    async fn delete(&mut self) -> Result<(), Error> {
        let Some(tag) = self.take_own_tag() else { return Ok(()) };
        let options = DeleteOptions { w: HowMany::Quorum, if_match: Some(tag), ..DeleteOptions::default() };
        let request = options.apply_to(PreparedRequest::new(Method::DELETE, key_target(&self.key)))?;
        self.requests.send(PreparedRequest { is_repeatable: true, ..request }).await?;
        self.state = KeyState::Foreign;
        Ok(())
    }

    /// Returns the condition for a write of this holder's value, during which the state is unknown.
    fn take_own_tag(&mut self) -> Option<Tags> {
        let KeyState::Own { etag } = &self.state else { return None };
        let tag = Tags::These(vec![etag.clone()]);
        self.state = KeyState::Unknown;
        Some(tag)
    }
}

pub(super) fn is_transient(error: &Error) -> bool {
    is_outage(error) || matches!(error, Error::OutcomeUnknown(_))
}

pub(super) fn is_token_refused(error: &Error) -> bool {
    matches!(error, Error::Problem(problem) if problem.status == 401)
}

/// Returns whether a repetition of the request would fail too, even with a rotated token.
pub(super) fn is_rejection(error: &Error) -> bool {
    !is_transient(error) && !is_token_refused(error)
}

/// Returns whether the key may have this holder's value after a write has failed. Even a failed condition may be due to
/// the same write at another node.
fn needs_read(error: &Error) -> bool {
    is_transient(error) || error.is_failed_condition()
}

pub(super) fn runtime_has_ended() -> Error {
    Error::BadRequest { reason: "the runtime of the lock has shut down".to_owned() }
}
