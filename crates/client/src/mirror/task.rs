//! Loads a mirror, decodes its values, and keeps it current in the background.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use model::Key;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::options::MirrorOptions;
use super::state::{State, Status, replace};
use crate::client::Client;
use crate::error::Error;
use crate::health::Health;
use crate::send::is_outage;
use crate::watch::{Notification, WatchOptions, Watcher};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// What the readers of a mirror see.
#[derive(Debug)]
pub(super) struct View<V> {
    pub values: Arc<BTreeMap<Key, V>>,
    pub decode_errors: BTreeMap<Key, String>,
    pub status: Status,
}

struct Task<V> {
    watcher: Watcher,
    state: State,
    options: MirrorOptions<V>,
    view: watch::Sender<View<V>>,
}

pub(super) async fn start<V: Clone + Send + Sync + 'static>(
    client: &Client,
    prefix: &[u8],
    options: MirrorOptions<V>,
) -> Result<watch::Receiver<View<V>>, Error> {
    let subscription =
        WatchOptions { values: true, after: None, initial: true, heartbeat: Some(HEARTBEAT_INTERVAL) };
    let watcher = Watcher::new(client, prefix, subscription).for_mirror();
    let state = State::default();
    let view = watch::Sender::new(View {
        values: Arc::new(options.defaults.clone().unwrap_or_default()),
        decode_errors: BTreeMap::new(),
        status: state.status.clone(),
    });
    let has_defaults = options.defaults.is_some();
    let retry_timeout = if has_defaults { Duration::ZERO } else { client.retry_timeout };
    let mut task = Task { watcher, state, options, view };
    match task.load(client, retry_timeout).await {
        Err(error) if has_defaults && is_outage(&error) => drop(task.apply(Err(error))),
        result => result?,
    }
    let view = task.view.subscribe();
    let health = Health::new(format!("the mirror of {:?}", String::from_utf8_lossy(prefix)));
    tokio::spawn(task.run(health));
    Ok(view)
}

impl<V: Clone> Task<V> {
    async fn load(&mut self, client: &Client, retry_timeout: Duration) -> Result<(), Error> {
        let mut most_keys = 0;
        let mut progress_at = Instant::now();
        while let Ok(next) =
            timeout(client.request_timeout.saturating_sub(progress_at.elapsed()), self.watcher.next()).await
        {
            let may_retry = progress_at.elapsed() < retry_timeout;
            match next {
                Err(error) if !may_retry || !is_outage(&error) => return Err(error),
                Ok(Notification::Synced { .. }) => {
                    self.apply(next);
                    return Ok(());
                }
                _ => drop(self.apply(next)),
            }
            if let Some(staged) = self.state.staged.as_ref().filter(|staged| staged.len() > most_keys) {
                most_keys = staged.len();
                progress_at = Instant::now();
            }
        }
        let endpoint = client.endpoint_in_use()?;
        let reason = format!("loading the mirror made no progress for {:?}", client.request_timeout);
        Err(self.state.status.last_error.take().unwrap_or(Error::Unreachable {
            endpoint,
            reason,
            sent: true,
        }))
    }

    async fn run(mut self, mut health: Health) {
        loop {
            health.record(self.state.status.last_error.as_ref());
            tokio::select! {
                next = self.watcher.next() => self.apply(next).iter().for_each(|key| self.report_change(key)),
                () = self.view.closed() => return,
            }
        }
    }

    fn report_change(&self, key: &Key) {
        let Some(on_change) = &self.options.on_change else { return };
        // The callback may read the mirror, so it must not run while the view is borrowed.
        let values = Arc::clone(&self.view.borrow().values);
        if catch_unwind(AssertUnwindSafe(|| on_change(key, values.get(key)))).is_err() {
            tracing::warn!(%key, "the on_change function of a mirror has panicked");
        }
    }

    /// Returns the keys whose decoded values have changed.
    fn apply(&mut self, next: Result<Notification, Error>) -> Vec<Key> {
        let keys = self.state.apply(next);
        // Readers do not wait for the decoder, and see all keys of a reload change at once.
        let results: Vec<_> = keys.iter().map(|key| self.decode(key)).collect();
        let mut changed_keys = Vec::new();
        self.view.send_if_modified(|view| {
            view.status = self.state.status.clone();
            for (key, result) in keys.into_iter().zip(results) {
                changed_keys.extend(view.set(key.clone(), result).then_some(key));
            }
            !changed_keys.is_empty()
        });
        changed_keys
    }

    /// Returns the value that a key should have. That is its default if the store lacks the key.
    fn decode(&self, key: &Key) -> Result<Option<V>, String> {
        let Some(bytes) = self.state.values.get(key) else {
            return Ok(self.options.defaults.as_ref().and_then(|defaults| defaults.get(key)).cloned());
        };
        // One bad value must not end the updates of all keys.
        catch_unwind(AssertUnwindSafe(|| (self.options.decode)(bytes)))
            .unwrap_or_else(|_| Err("the decoder has panicked".to_owned()))
            .inspect_err(
                |error| tracing::warn!(%key, %error, "a mirror cannot decode the new value of a key"),
            )
            .map(Some)
    }
}

impl<V: Clone> View<V> {
    /// Returns whether a value was added, replaced or removed.
    fn set(&mut self, key: Key, decoded: Result<Option<V>, String>) -> bool {
        replace(&mut self.decode_errors, key.clone(), decoded.as_ref().err().cloned());
        let Ok(value) = decoded else { return false };
        let is_change = value.is_some() || self.values.contains_key(&key);
        if is_change {
            replace(Arc::make_mut(&mut self.values), key, value);
        }
        is_change
    }
}
