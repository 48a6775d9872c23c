//! Turns the notifications of a watch into the undecoded values of a mirror.
//!
//! A snapshot is *staged* until it replaces the visible values. If it comes from a stale node, it stays staged while it may be
//! older than those values, because it could bring deleted keys back.

use std::collections::BTreeMap;
use std::time::Duration;

use api::WatchFreshness;
use bytes::Bytes;
use model::Key;
use tokio::time::Instant;

use crate::error::Error;
use crate::watch::{Change, Notification};

/// A mirror that has processed nothing for this long is stale, even if its task has not noticed that yet.
const SILENCE_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct State {
    pub values: BTreeMap<Key, Bytes>,
    pub staged: Option<BTreeMap<Key, Bytes>>,
    pub status: Status,
    is_in_snapshot: bool,
    is_loaded: bool,
}

/// How current the values are.
#[derive(Debug, Clone, Default)]
pub(super) struct Status {
    /// The last known staleness, and the time at which it arrived.
    staleness: Option<(Duration, Instant)>,
    is_fresh: bool,
    heard_at: Option<Instant>,
    pub last_error: Option<Error>,
}

impl State {
    /// Returns the keys whose visible values have changed.
    pub fn apply(&mut self, next: Result<Notification, Error>) -> Vec<Key> {
        self.status.heard_at = Some(Instant::now());
        match next {
            Ok(Notification::Event(event)) => match event.change {
                Change::Put { listed, value } => return self.set(listed.key, value),
                Change::Delete { key } => return self.set(key, None),
                Change::Reset { .. } => {
                    self.staged = Some(BTreeMap::new());
                    self.is_in_snapshot = true;
                    self.status.is_fresh = false;
                }
                Change::Disconnected { .. } => self.status.is_fresh = false,
            },
            Ok(Notification::Heartbeat { .. }) if self.is_in_snapshot => {}
            Ok(Notification::Heartbeat { freshness, .. } | Notification::Synced { freshness, .. }) => {
                return self.apply_freshness(freshness);
            }
            Err(error) => {
                self.status.last_error = Some(error);
                self.status.is_fresh = false;
            }
        }
        Vec::new()
    }

    fn set(&mut self, key: Key, value: Option<Bytes>) -> Vec<Key> {
        if let Some(staged) = &mut self.staged {
            let previous = replace(staged, key.clone(), value.clone());
            // Writes at a stale node stay visible, but an event that only repeats the node's old state does not.
            if self.is_in_snapshot || previous == value {
                return Vec::new();
            }
        }
        if self.values.get(&key) == value.as_ref() {
            return Vec::new();
        }
        replace(&mut self.values, key.clone(), value);
        vec![key]
    }

    fn apply_freshness(&mut self, freshness: WatchFreshness) -> Vec<Key> {
        self.is_in_snapshot = false;
        self.status.is_fresh = !freshness.stale;
        self.status.last_error = None;
        let staleness = freshness.staleness_ms.map(Duration::from_millis);
        let is_newer = staleness.is_some_and(|staleness| self.status.age().is_none_or(|age| staleness < age));
        if self.staged.is_some() && self.is_loaded && freshness.stale && !is_newer {
            return Vec::new();
        }
        self.is_loaded = true;
        if let Some(staleness) = staleness {
            self.status.staleness = Some((staleness, Instant::now()));
        }
        let Some(staged) = self.staged.take() else { return Vec::new() };
        let previous = std::mem::replace(&mut self.values, staged);
        let removed = previous.keys().filter(|key| !self.values.contains_key(*key));
        let written = self.values.iter().filter(|(key, value)| previous.get(*key) != Some(*value));
        removed.chain(written.map(|(key, _)| key)).cloned().collect()
    }
}

impl Status {
    pub fn age(&self) -> Option<Duration> {
        self.staleness.map(|(staleness, at)| staleness.saturating_add(at.elapsed()))
    }

    pub fn is_stale(&self) -> bool {
        !self.is_fresh || self.heard_at.is_none_or(|at| at.elapsed() > SILENCE_MAX)
    }
}

pub(super) fn replace<V>(values: &mut BTreeMap<Key, V>, key: Key, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => values.insert(key, value),
        None => values.remove(&key),
    }
}
