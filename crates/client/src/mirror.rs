//! A *mirror* is a copy in memory of the keys with a prefix, which a background task keeps current.

mod options;
mod state;
mod task;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::Key;
use tokio::sync::watch;

pub use self::options::MirrorOptions;
use self::task::View;
use crate::client::Client;
use crate::error::Error;

/// A live copy of the keys with a prefix. It keeps its values while no node is reachable, and replaces them all at once
/// after a reload. Clones share the copy, and dropping the last one closes the connection.
#[derive(Debug, Clone)]
pub struct Mirror(DecodedMirror<Bytes>);

/// A [`Mirror`] whose values have the type `V`. [`Client::mirror_with`] creates it.
#[derive(Debug, Clone)]
pub struct DecodedMirror<V> {
    view: watch::Receiver<View<V>>,
}

impl Client {
    /// Loads the keys with this prefix, and keeps them current. Of several siblings, a mirror has the one that
    /// [`Client::get`] returns.
    ///
    /// # Errors
    /// Fails like a read if no endpoint accepts the watch, or if loading makes no progress for `request_time_max`.
    pub async fn mirror(&self, prefix: impl AsRef<[u8]>) -> Result<Mirror, Error> {
        self.mirror_with(prefix, MirrorOptions::default()).await.map(Mirror)
    }

    /// Like [`Client::mirror`], but with a decoder or defaults.
    ///
    /// # Errors
    /// See [`Client::mirror`]. With defaults, this fails only if a node rejects the watch, as it does for a wrong token.
    pub async fn mirror_with<V: Clone + Send + Sync + 'static>(
        &self,
        prefix: impl AsRef<[u8]>,
        options: MirrorOptions<V>,
    ) -> Result<DecodedMirror<V>, Error> {
        Ok(DecodedMirror { view: task::start(self, prefix.as_ref(), options).await? })
    }
}

impl Mirror {
    /// Returns the value of a key. The key includes the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Bytes> {
        self.0.get(key)
    }

    /// Returns all values. Later changes do not affect the result.
    pub fn snapshot(&self) -> Arc<BTreeMap<Key, Bytes>> {
        self.0.snapshot()
    }

    /// The mirror has every write that a majority of the members had this long ago. The age is a few seconds in a healthy
    /// cluster, although changes arrive much sooner. It is `None` until a node has known it.
    pub fn age(&self) -> Option<Duration> {
        self.0.age()
    }

    /// Returns whether the mirror is disconnected, reloading or stalled, or its node is cut off or has not synced since its
    /// start.
    pub fn is_stale(&self) -> bool {
        self.0.is_stale()
    }

    /// Returns why the mirror cannot reconnect, such as a revoked token. The mirror keeps trying after any error.
    pub fn last_error(&self) -> Option<Error> {
        self.0.last_error()
    }

    /// Waits until the values have changed since the previous call. A renewal of the same value is not a change.
    pub async fn changed(&mut self) {
        self.0.changed().await;
    }
}

impl<V: Clone> DecodedMirror<V> {
    /// See [`Mirror::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<V> {
        let key = Key::new(key.as_ref().to_vec()).ok()?;
        self.view.borrow().values.get(&key).cloned()
    }

    /// See [`Mirror::snapshot`].
    pub fn snapshot(&self) -> Arc<BTreeMap<Key, V>> {
        Arc::clone(&self.view.borrow().values)
    }

    /// Returns the keys whose current value cannot be decoded, with the reasons.
    pub fn decode_errors(&self) -> BTreeMap<Key, String> {
        self.view.borrow().decode_errors.clone()
    }

    /// See [`Mirror::age`].
    pub fn age(&self) -> Option<Duration> {
        self.view.borrow().status.age()
    }

    /// See [`Mirror::is_stale`].
    pub fn is_stale(&self) -> bool {
        // The channel is closed if the runtime of the background task has shut down.
        self.view.has_changed().is_err() || self.view.borrow().status.is_stale()
    }

    /// See [`Mirror::last_error`].
    pub fn last_error(&self) -> Option<Error> {
        self.view.borrow().status.last_error.clone()
    }

    /// See [`Mirror::changed`]. A value that cannot be decoded is not a change.
    pub async fn changed(&mut self) {
        if self.view.changed().await.is_err() {
            std::future::pending().await
        }
    }
}
