//! Waits for a key to change. If a proxy cuts a long wait, the client asks for shorter ones.

use std::time::{Duration, Instant};

use hyper::{Method, StatusCode};
use model::Key;
use tokio::time::sleep;

use crate::client::Client;
use crate::endpoint::{key_target, with_parameter};
use crate::error::Error;
use crate::kv::{Read, context_if_not_found, parse_read};
use crate::proxy_timeout::{TOLERANCE, shorter_wait, was_cut};
use crate::send::PreparedRequest;

/// Waits stay short only for this long, because a node that dies behind a proxy looks like a timeout too.
const WAIT_LIMIT_LIFETIME: Duration = Duration::from_secs(600);
const WAIT_MIN: Duration = Duration::from_millis(1);
const PAUSE_BETWEEN_WAITS: Duration = Duration::from_millis(100);

/// The result of [`Client::long_poll`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LongPoll<T = Read> {
    /// The key has changed.
    Changed(T),
    /// The wait has ended without a change.
    Unchanged,
    /// No change was seen, and the node may have stopped or another one may be in use.
    Interrupted,
}

impl Client {
    /// Waits for a key to change, and then reads it like [`Client::get`].
    ///
    /// With an `etag`, this waits until the key has a different value or no value. Without one, it waits
    /// until the key has a value. Returns `None` if that does not happen within `wait_timeout`, which must be
    /// from 1 ms to 10 min. If an endpoint fails during the wait, the timeout may start again at the next
    /// endpoint.
    pub async fn get_changed(
        &self,
        key: &Key,
        etag: Option<&str>,
        wait_timeout: Duration,
    ) -> Result<Option<Read>, Error> {
        let (started_at, mut remaining) = (Instant::now(), wait_timeout);
        loop {
            match self.long_poll(key, etag, remaining).await? {
                LongPoll::Changed(read) => return Ok(Some(read)),
                _ if started_at.elapsed() + PAUSE_BETWEEN_WAITS >= wait_timeout => return Ok(None),
                _ => sleep(PAUSE_BETWEEN_WAITS).await,
            }
            remaining = wait_timeout.saturating_sub(started_at.elapsed()).max(WAIT_MIN);
        }
    }

    /// Like [`Client::get_changed`], but waits only once, which may take less than `wait_max`.
    pub async fn long_poll(
        &self,
        key: &Key,
        etag: Option<&str>,
        wait_max: Duration,
    ) -> Result<LongPoll, Error> {
        let limit = self.wait_limit.lock().filter(|(_, set_at)| set_at.elapsed() < WAIT_LIMIT_LIFETIME);
        let wait = limit.map_or(wait_max, |(limit, _)| limit.min(wait_max));
        let started_at = Instant::now();
        let endpoint = self.endpoint_in_use()?;
        let end_of_fallback = async {
            while !self.current().connections.chooser.is_falling_back() {
                sleep(TOLERANCE).await;
            }
            self.current().wait_for_majority().await;
        };
        let result = tokio::select! {
            biased;
            () = end_of_fallback => return Ok(LongPoll::Interrupted),
            result = self.wait_once(key, etag, wait) => result,
        };
        let elapsed = started_at.elapsed();
        let read = match result {
            Ok(None) if elapsed.abs_diff(wait) <= TOLERANCE => return Ok(LongPoll::Unchanged),
            Err(error) if was_cut(&error, started_at, wait) => {
                let read = self.wait_once(key, etag, WAIT_MIN).await?;
                // The same endpoint still answers, so the length of the wait was the problem.
                if self.endpoint_in_use()? == endpoint {
                    *self.wait_limit.lock() = Some((shorter_wait(elapsed), Instant::now()));
                }
                read
            }
            result => result?,
        };
        Ok(read.map_or(LongPoll::Interrupted, LongPoll::Changed))
    }

    async fn wait_once(&self, key: &Key, etag: Option<&str>, wait: Duration) -> Result<Option<Read>, Error> {
        let target = with_parameter(&key_target(key), &format!("wait={}ms", wait.as_millis()));
        let mut request = PreparedRequest::new(Method::GET, target);
        request.long_poll_timeout = wait;
        if let Some(etag) = etag {
            request = request.header("if-none-match", &format!("\"{etag}\""))?;
        }
        match self.send(request).await {
            Ok(response) if response.status == StatusCode::NOT_MODIFIED => Ok(None),
            Ok(response) => parse_read(&response).map(Some),
            Err(error) => {
                let context = context_if_not_found(error)?;
                // The key has no value. That is a change only if the caller passed an `etag`, which means
                // that the key had a value before.
                Ok(etag.map(|_| Read { value: None, siblings: 0, context }))
            }
        }
    }
}
