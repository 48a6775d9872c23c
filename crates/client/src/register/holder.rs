//! The writes of a registration, whose key other processes may register too. The Python and JavaScript clients follow
//! the same protocol.
//!
//! Each write is conditional at first, so a process notices when it replaces the value of another. If it closes within a
//! TTL after that, it *hands the key over*: it marks its value as closing, and deletes that value only after a pause. Each
//! process watches its key, and renews it as soon as it is marked or deleted.
//!
//! The node checks these conditions by itself, because a registration must also work in a minority.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use model::{HowMany, Key, Tags};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::endpoint::key_target;
use crate::error::Error;
use crate::kv::{DeleteOptions, PutOptions};
use crate::send::PreparedRequest;
use crate::watch::{Change, Notification, WatchOptions, Watcher};

const HANDOVER_TIME: Duration = Duration::from_secs(1);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How often a closing registration looks for unconfirmed values. Each round's own write may be unconfirmed too.
const CLEANUP_ROUNDS_MAX: usize = 3;
/// This parameter of the content type marks a value as closing.
const CLOSING_MARK: &str = "; registration=closing";

/// What one registration knows about its key.
#[derive(Debug)]
pub(super) struct Holder {
    pub key: Key,
    pub is_watched: bool,
    ttl: Duration,
    stored: Option<Stored>,
    /// The values that a write may have stored without a confirmation, each with the end of the last such write.
    unconfirmed: HashMap<Bytes, Instant>,
    /// The last time at which a write has found anything but the previous write of this registration.
    shared_at: Option<Instant>,
}

/// A write that a node has confirmed.
#[derive(Debug)]
struct Stored {
    value: Bytes,
    etag: Tags,
    context: Option<String>,
    has_siblings: bool,
}

impl Holder {
    pub fn new(key: Key, ttl: Duration) -> Self {
        Self { key, is_watched: true, ttl, stored: None, unconfirmed: HashMap::new(), shared_at: None }
    }

    pub async fn store(&mut self, client: &Client, value: &Bytes) -> Result<(), Error> {
        let condition = match &self.stored {
            Some(stored) => PutOptions { if_match: Some(stored.etag.clone()), ..checked_locally() },
            None => PutOptions { if_none_match: Some(Tags::Any), ..checked_locally() },
        };
        let is_alone = match self.put(client, value, condition).await {
            Err(error) if error.is_failed_condition() => false,
            result => !self.stored.insert(result?).has_siblings,
        };
        // A conditional write keeps older siblings, which would outlast the registration.
        if !is_alone {
            self.shared_at = Some(Instant::now());
            self.stored = Some(self.put(client, value, PutOptions::default()).await?);
        }
        // This write has not replaced a value that only another node has, so such a value counts until it expires.
        self.unconfirmed.retain(|_, at| at.elapsed() < self.ttl);
        Ok(())
    }

    /// Returns the error with which to report a rejection of `value`, which another attempt may have stored.
    pub fn qualify_rejection(&self, client: &Client, value: &Bytes, rejection: Error) -> Error {
        match client.endpoint_in_use() {
            Ok(endpoint) if self.unconfirmed.contains_key(value) => {
                rejection.after_unconfirmed_attempt(endpoint)
            }
            _ => rejection,
        }
    }

    pub async fn remove(mut self, client: &Client) -> Result<(), Error> {
        if let Some(mut stored) = self.stored.take() {
            if self.shared_at.is_some_and(|at| at.elapsed() < self.ttl) {
                // Without a watch, the other processes would not notice a delete. The key is left to them, or to its TTL.
                if !self.is_watched {
                    return Ok(());
                }
                stored = self.hand_over(client, &stored.value, stored.etag.clone()).await?.unwrap_or(stored);
            }
            self.delete(client, stored).await?;
        }
        for _ in 0..CLEANUP_ROUNDS_MAX {
            if self.unconfirmed.is_empty() || !self.is_watched {
                break;
            }
            self.remove_unconfirmed(client).await?;
        }
        Ok(())
    }

    /// Only its bytes identify an unconfirmed value, and another process may have registered the same bytes. The key is
    /// therefore always handed over.
    async fn remove_unconfirmed(&mut self, client: &Client) -> Result<(), Error> {
        let unconfirmed = std::mem::take(&mut self.unconfirmed);
        let siblings = match client.get_siblings(&self.key).await {
            Err(Error::Problem(problem)) if problem.status == 403 => return Ok(()),
            result => result?.siblings,
        };
        // If another process holds the key too, its next renewal replaces all siblings.
        if siblings.iter().any(|sibling| !unconfirmed.contains_key(&sibling.value)) {
            return Ok(());
        }
        let Some(newest) = siblings.first() else { return Ok(()) };
        let etags = Tags::These(siblings.iter().map(|sibling| sibling.etag.clone()).collect());
        match self.hand_over(client, &newest.value, etags).await? {
            Some(marked) => self.delete(client, marked).await,
            None => Ok(()),
        }
    }

    /// Marks the value as closing, and pauses. Returns `None` at once if the key no longer has these entity tags.
    async fn hand_over(
        &mut self,
        client: &Client,
        value: &Bytes,
        etags: Tags,
    ) -> Result<Option<Stored>, Error> {
        let mark = PutOptions {
            content_type: Some(format!("application/octet-stream{CLOSING_MARK}")),
            if_match: Some(etags),
            ..checked_locally()
        };
        let marked = match self.put(client, value, mark).await {
            Err(error) if error.is_failed_condition() => return Ok(None),
            result => result?,
        };
        sleep(HANDOVER_TIME).await;
        Ok(Some(marked))
    }

    async fn delete(&self, client: &Client, stored: Stored) -> Result<(), Error> {
        // The context token covers this write even on a node that has not received it yet, but covers no later write.
        let if_match = stored.context.is_none().then_some(stored.etag);
        let w = if if_match.is_some() { HowMany::ONE } else { HowMany::Default };
        let options = DeleteOptions { context: stored.context, w, if_match, ..DeleteOptions::default() };
        match client.send(options.apply_to(self.request(Method::DELETE))?).await {
            Err(error) if error.is_failed_condition() => Ok(()),
            result => result.map(drop),
        }
    }

    async fn put(&mut self, client: &Client, value: &Bytes, options: PutOptions) -> Result<Stored, Error> {
        let mut request =
            PutOptions { ttl: Some(self.ttl), ..options }.apply_to(self.request(Method::PUT))?;
        request.body = value.clone();
        let unconfirmed_attempts = Arc::new(AtomicUsize::new(0));
        request.unconfirmed_attempts = Some(Arc::clone(&unconfirmed_attempts));
        let result = client.send(request).await;
        if unconfirmed_attempts.load(Ordering::Relaxed) > 0 {
            self.unconfirmed.insert(value.clone(), Instant::now());
        }
        let response = result?;
        Ok(Stored {
            value: value.clone(),
            etag: Tags::These(vec![response.etag()?]),
            context: response.context(),
            has_siblings: response.sibling_count().is_ok_and(|count| count > 1),
        })
    }

    /// A write that is stored twice only adds an equal sibling, which the next renewal replaces.
    fn request(&self, method: Method) -> PreparedRequest {
        PreparedRequest { is_repeatable: true, ..PreparedRequest::new(method, key_target(&self.key)) }
    }
}

fn checked_locally() -> PutOptions {
    PutOptions { w: HowMany::ONE, ..PutOptions::default() }
}

/// Notifies `vacated` whenever the key is missing or marked as closing. Returns only if the key cannot be watched.
pub(super) async fn watch_key(client: &Client, key: &Key, vacated: &Notify) {
    let Ok(_permit) = client.key_watches.try_acquire() else { return };
    let options =
        WatchOptions { initial: true, heartbeat: Some(HEARTBEAT_INTERVAL), ..WatchOptions::default() };
    let mut watcher = Watcher::new(client, key.as_bytes(), options);
    let mut is_held = false;
    loop {
        match watcher.next().await {
            Ok(Notification::Event(event)) => match event.change {
                Change::Put { listed, .. } if listed.key == *key => {
                    is_held = !listed.content_type.is_some_and(|text| text.ends_with(CLOSING_MARK));
                }
                Change::Delete { key: deleted } if deleted == *key => is_held = false,
                Change::Reset { .. } => {
                    is_held = false;
                    continue;
                }
                _ => continue,
            },
            Ok(Notification::Synced { .. }) => {}
            Err(Error::Problem(problem)) if problem.status == 403 => {
                tracing::info!(%key, %problem, "a registration cannot watch its key, so it cannot take that key over");
                return;
            }
            // The renewals report an outage.
            _ => continue,
        }
        if !is_held {
            vacated.notify_one();
        }
    }
}
