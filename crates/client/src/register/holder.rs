//! The writes of a registration, whose key other processes may register too. The Python and JavaScript clients follow
//! the same protocol.
//!
//! Each write is conditional at first, so a process notices when it replaces the value of another. If it closes within a
//! TTL after that, it *hands the key over*: it marks its value as closing, and deletes that value only after a pause. Each
//! process watches its key, and renews it as soon as it is marked or deleted.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use model::{Key, Tags};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::endpoint::key_target;
use crate::send::PreparedRequest;
use crate::watch::Watcher;
use crate::{Change, Client, DeleteOptions, Error, Notification, PutOptions, SubscribeOptions};

const HANDOVER_TIME: Duration = Duration::from_secs(1);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// This parameter of the content type marks a value as closing.
const CLOSING_MARK: &str = "; registration=closing";

/// What one registration knows about its key.
#[derive(Debug)]
pub(super) struct Holder {
    pub key: Key,
    pub is_watched: bool,
    ttl: Duration,
    stored: Option<Stored>,
    /// The last time at which a write has found anything but the previous write of this registration.
    shared_at: Option<Instant>,
}

/// A write that a node has confirmed.
#[derive(Debug)]
struct Stored {
    value: Bytes,
    etag: Tags,
    context: Option<String>,
}

impl Holder {
    pub fn new(key: Key, ttl: Duration) -> Self {
        Self { key, is_watched: true, ttl, stored: None, shared_at: None }
    }

    pub async fn store(&mut self, client: &Client, value: &Bytes) -> Result<(), Error> {
        let condition = match &self.stored {
            Some(stored) => PutOptions { if_match: Some(stored.etag.clone()), ..PutOptions::default() },
            None => PutOptions { if_none_match: Some(Tags::Any), ..PutOptions::default() },
        };
        let stored = match self.put(client, value, condition).await {
            Err(error) if is_failed_condition(&error) => {
                self.shared_at = Some(Instant::now());
                self.put(client, value, PutOptions::default()).await?
            }
            result => result?,
        };
        self.stored = Some(stored);
        Ok(())
    }

    pub async fn remove(mut self, client: &Client) -> Result<(), Error> {
        let Some(mut stored) = self.stored.take() else { return Ok(()) };
        if self.shared_at.is_some_and(|at| at.elapsed() < self.ttl) {
            // Without a watch, the other processes would not notice a delete. The key is left to them, or to its TTL.
            if !self.is_watched {
                return Ok(());
            }
            let mark = PutOptions {
                content_type: Some(format!("application/octet-stream{CLOSING_MARK}")),
                if_match: Some(stored.etag.clone()),
                ..PutOptions::default()
            };
            match self.put(client, &stored.value, mark).await {
                Err(error) if is_failed_condition(&error) => {}
                marked => {
                    stored = marked?;
                    sleep(HANDOVER_TIME).await;
                }
            }
        }
        // The context token covers this write even on a node that has not received it yet, but covers no later write.
        let if_match = stored.context.is_none().then_some(stored.etag);
        let options = DeleteOptions { context: stored.context, if_match, ..DeleteOptions::default() };
        match client.send(options.apply_to(self.request(Method::DELETE))?).await {
            Err(error) if is_failed_condition(&error) => Ok(()),
            result => result.map(drop),
        }
    }

    async fn put(&self, client: &Client, value: &Bytes, options: PutOptions) -> Result<Stored, Error> {
        let mut request =
            PutOptions { ttl: Some(self.ttl), ..options }.apply_to(self.request(Method::PUT))?;
        request.body = value.clone();
        let response = client.send(request).await?;
        Ok(Stored {
            value: value.clone(),
            etag: Tags::These(vec![response.etag()?]),
            context: response.context(),
        })
    }

    /// A write that is stored twice only adds an equal sibling, which the next renewal replaces.
    fn request(&self, method: Method) -> PreparedRequest {
        PreparedRequest { is_repeatable: true, ..PreparedRequest::new(method, key_target(&self.key)) }
    }
}

fn is_failed_condition(error: &Error) -> bool {
    matches!(error, Error::Problem(problem) if problem.status == 412)
}

/// Notifies `vacated` whenever the key is missing or marked as closing. Returns only if the key cannot be watched.
pub(super) async fn watch_key(client: &Client, key: &Key, vacated: &Notify) {
    let Ok(_permit) = client.key_watches.try_acquire() else { return };
    let options = SubscribeOptions {
        initial: true,
        heartbeat: Some(HEARTBEAT_INTERVAL),
        ..SubscribeOptions::default()
    };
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
            Err(Error::Problem(problem))
                if problem.status == 403 || problem.slug() == "unknown-parameter" =>
            {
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
