//! A *mirror* is a copy in memory of the keys with a prefix, which a background task keeps current.
//!
//! A snapshot is *staged* until it replaces the visible values. If it comes from a stale node, it stays staged while it may be
//! older than those values, because it could bring deleted keys back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::Key;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::send::{RequestKind, can_fail_over};
use crate::watch::Watcher;
use crate::{Change, Client, Error, Notification, SubscribeOptions, WatchFreshness};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// A live copy of the keys with a prefix. It keeps its values while no node is reachable, and replaces them all at once
/// after a reload. Clones share the copy, and dropping the last one closes the connection.
#[derive(Debug, Clone)]
pub struct Mirror {
    state: watch::Receiver<State>,
}

#[derive(Debug, Default)]
struct State {
    values: Arc<BTreeMap<Key, Bytes>>,
    staged: Option<BTreeMap<Key, Bytes>>,
    is_in_snapshot: bool,
    is_loaded: bool,
    /// The last known staleness, and the time at which it arrived.
    staleness: Option<(Duration, Instant)>,
    is_fresh: bool,
    last_error: Option<Error>,
}

impl Client {
    /// Loads the keys with this prefix, and keeps them current. Of several siblings, a mirror has the one that
    /// [`Client::get`] returns.
    ///
    /// # Errors
    /// Fails like a read if no endpoint accepts the watch, or if loading makes no progress for `request_time_max`. The
    /// problem is `unknown-parameter` if the nodes are too old for mirrors.
    pub async fn mirror(&self, prefix: impl AsRef<[u8]>) -> Result<Mirror, Error> {
        let options = SubscribeOptions {
            values: true,
            after: None,
            initial: true,
            heartbeat: Some(HEARTBEAT_INTERVAL),
        };
        let mut watcher = Watcher::new(self, prefix.as_ref(), options).without_metadata();
        let (sender, state) = watch::channel(self.load(&mut watcher).await?);
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    next = watcher.next() => sender.send_if_modified(|state| state.apply(next)),
                    () = sender.closed() => return,
                };
            }
        });
        Ok(Mirror { state })
    }

    async fn load(&self, watcher: &mut Watcher) -> Result<State, Error> {
        let (mut state, mut most_keys, mut progress_at) = (State::default(), 0, Instant::now());
        while let Ok(next) =
            timeout(self.request_timeout.saturating_sub(progress_at.elapsed()), watcher.next()).await
        {
            let may_retry = progress_at.elapsed() < self.retry_timeout;
            match next {
                Err(error) if !may_retry || !can_fail_over(&error, RequestKind::Read) => return Err(error),
                Ok(Notification::Synced { .. }) => {
                    state.apply(next);
                    return Ok(state);
                }
                _ => state.apply(next),
            };
            if let Some(staged) = state.staged.as_ref().filter(|staged| staged.len() > most_keys) {
                (most_keys, progress_at) = (staged.len(), Instant::now());
            }
        }
        let endpoint = self.endpoint(self.chooser.current())?.as_str().to_owned();
        let reason = format!("loading the mirror made no progress for {:?}", self.request_timeout);
        Err(state.last_error.unwrap_or(Error::Unreachable { endpoint, reason, sent: true }))
    }
}

impl State {
    /// Returns whether the visible values have changed.
    fn apply(&mut self, next: Result<Notification, Error>) -> bool {
        match next {
            Ok(Notification::Event(event)) => match event.change {
                Change::Put { listed, value } => return self.set(listed.key, value),
                Change::Delete { key } => return self.set(key, None),
                Change::Reset { .. } => {
                    (self.staged, self.is_in_snapshot, self.is_fresh) = (Some(BTreeMap::new()), true, false);
                }
                Change::Disconnected { .. } => self.is_fresh = false,
            },
            Ok(Notification::Heartbeat { .. }) if self.is_in_snapshot => {}
            Ok(Notification::Heartbeat { freshness, .. } | Notification::Synced { freshness, .. }) => {
                return self.apply_freshness(freshness);
            }
            Err(error) => (self.last_error, self.is_fresh) = (Some(error), false),
        }
        false
    }

    fn set(&mut self, key: Key, value: Option<Bytes>) -> bool {
        if let Some(staged) = &mut self.staged {
            let previous = replace(staged, key.clone(), value.clone());
            // Writes at a stale node stay visible, but an event that only repeats the node's old state does not.
            if self.is_in_snapshot || previous == value {
                return false;
            }
        }
        let is_change = self.values.get(&key) != value.as_ref();
        if is_change {
            replace(Arc::make_mut(&mut self.values), key, value);
        }
        is_change
    }

    fn apply_freshness(&mut self, freshness: WatchFreshness) -> bool {
        (self.is_in_snapshot, self.is_fresh, self.last_error) = (false, !freshness.stale, None);
        let staleness = freshness.staleness_ms.map(Duration::from_millis);
        let is_newer = staleness.is_some_and(|staleness| self.age().is_none_or(|age| staleness < age));
        if self.staged.is_some() && self.is_loaded && freshness.stale && !is_newer {
            return false;
        }
        self.is_loaded = true;
        if let Some(staleness) = staleness {
            self.staleness = Some((staleness, Instant::now()));
        }
        let Some(staged) = self.staged.take().filter(|staged| *staged != *self.values) else { return false };
        self.values = Arc::new(staged);
        true
    }

    fn age(&self) -> Option<Duration> {
        self.staleness.map(|(staleness, at)| staleness.saturating_add(at.elapsed()))
    }
}

fn replace(values: &mut BTreeMap<Key, Bytes>, key: Key, value: Option<Bytes>) -> Option<Bytes> {
    match value {
        Some(value) => values.insert(key, value),
        None => values.remove(&key),
    }
}

impl Mirror {
    /// Returns the value of a key. The key includes the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Bytes> {
        let key = Key::new(key.as_ref().to_vec()).ok()?;
        self.state.borrow().values.get(&key).cloned()
    }

    /// Returns all values. Later changes do not affect the result.
    pub fn snapshot(&self) -> Arc<BTreeMap<Key, Bytes>> {
        Arc::clone(&self.state.borrow().values)
    }

    /// The mirror has every write that a majority of the members had this long ago. The age is a few seconds in a healthy
    /// cluster, although changes arrive much sooner. It is `None` until a node has known it.
    pub fn age(&self) -> Option<Duration> {
        self.state.borrow().age()
    }

    /// Returns whether the mirror is disconnected or reloading, or its node is cut off or has not synced since its start.
    pub fn is_stale(&self) -> bool {
        // The channel is closed if the runtime of the background task has shut down.
        self.state.has_changed().is_err() || !self.state.borrow().is_fresh
    }

    /// Returns why the mirror cannot reconnect, such as a revoked token. The mirror keeps trying after any error.
    pub fn last_error(&self) -> Option<Error> {
        self.state.borrow().last_error.clone()
    }

    /// Waits until the values have changed since the previous call. A renewal of the same value is not a change.
    pub async fn changed(&mut self) {
        if self.state.changed().await.is_err() {
            std::future::pending().await
        }
    }
}
