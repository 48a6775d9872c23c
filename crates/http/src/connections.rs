//! The table of open connections: it enforces their limits, and closes the longest idle one when a limit is reached.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::task::{AbortHandle, Id, JoinError, JoinSet};

use crate::budget::{AddressCount, AddressLimits, network};

/// How often a full table is searched again for a connection that has become idle.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a connection is in use. Its task updates this, and the table reads it.
#[derive(Debug)]
pub(crate) struct Activity(Mutex<State>);

#[derive(Debug)]
struct State {
    /// Requests whose response has not been handed to the connection completely.
    requests: usize,
    /// `None` from the start of a request until the last byte of its response is written.
    idle_since: Option<Instant>,
    evicted: bool,
    tolerates_slow_reader: bool,
}

/// Keeps a connection from being evicted until it is dropped and the socket is flushed.
#[derive(Debug)]
pub(crate) struct ActiveRequest(Arc<Activity>);

impl Activity {
    /// A new connection is idle until its first request head is complete.
    pub fn new() -> Arc<Self> {
        let idle_since = Some(Instant::now());
        Arc::new(Self(Mutex::new(State {
            requests: 0,
            idle_since,
            evicted: false,
            tolerates_slow_reader: false,
        })))
    }

    /// Returns `None` if the connection was evicted. The request must not run then, because its response would be lost.
    pub fn begin_request(self: &Arc<Self>) -> Option<ActiveRequest> {
        let mut state = self.lock();
        if state.evicted {
            return None;
        }
        state.requests += 1;
        state.idle_since = None;
        state.tolerates_slow_reader = false;
        Some(ActiveRequest(Arc::clone(self)))
    }

    /// Records that all buffered output has been written to the socket.
    pub fn flushed(&self) {
        let mut state = self.lock();
        if state.requests == 0 {
            state.idle_since.get_or_insert_with(Instant::now);
        }
    }

    /// Whether the client may pause for a long time while it reads the current response.
    pub fn tolerates_slow_reader(&self) -> bool {
        self.lock().tolerates_slow_reader
    }

    /// Marks the connection as evicted, unless it has been used after `idle_since`.
    fn evict(&self, idle_since: Instant) -> bool {
        let mut state = self.lock();
        state.evicted = state.idle_since == Some(idle_since);
        state.evicted
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ActiveRequest {
    /// Lets the client pause for a long time while it reads the response.
    pub fn tolerate_slow_reader(&self) {
        self.0.lock().tolerates_slow_reader = true;
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.lock().requests -= 1;
    }
}

struct Entry {
    network: IpAddr,
    activity: Arc<Activity>,
    task: AbortHandle,
    _counted: AddressCount,
}

/// The tasks of all connections.
pub(crate) struct Connections {
    tasks: JoinSet<()>,
    /// The connections that count towards the limits.
    admitted: HashMap<Id, Entry>,
    addresses: AddressLimits,
    total_max: usize,
    evict_after: Duration,
}

impl Connections {
    /// Only connections that have been idle for `evict_after` are closed to admit others.
    pub fn new(total_max: usize, each_max: usize, evict_after: Duration) -> Self {
        Self {
            tasks: JoinSet::new(),
            admitted: HashMap::new(),
            addresses: AddressLimits::new(each_max),
            total_max: total_max.max(1),
            evict_after,
        }
    }

    /// Waits until there is capacity for a connection from this address. Returns `None` at once if the address has reached its
    /// own limit and none of its connections can be evicted.
    pub async fn admit(&mut self, address: IpAddr) -> Option<AddressCount> {
        self.remove_ended();
        let counted = match self.addresses.enter(address) {
            Some(counted) => counted,
            None if self.evict_longest_idle(Some(network(address))) => self.addresses.enter(address)?,
            None => return None,
        };
        while self.admitted.len() >= self.total_max && !self.evict_longest_idle(None) {
            let _ = tokio::time::timeout(SEARCH_INTERVAL, self.remove_next_ended()).await;
        }
        Some(counted)
    }

    /// Runs a connection that was admitted.
    pub fn spawn(
        &mut self,
        (address, counted): (IpAddr, AddressCount),
        activity: Arc<Activity>,
        connection: impl Future<Output = ()> + Send + 'static,
    ) {
        let task = self.tasks.spawn(connection);
        self.admitted
            .insert(task.id(), Entry { network: network(address), activity, task, _counted: counted });
    }

    /// Runs a connection that is only told that it is refused. It does not count towards the limits.
    pub fn spawn_refused(&mut self, connection: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(connection);
    }

    /// Waits for a connection to end, and removes it. Never returns while there is none.
    pub async fn remove_next_ended(&mut self) {
        match self.tasks.join_next_with_id().await {
            Some(ended) => self.remove(ended),
            None => std::future::pending().await,
        }
    }

    /// Closes all connections, and returns how many were still open.
    pub fn close_all(mut self) -> usize {
        self.remove_ended();
        self.tasks.len()
    }

    fn remove_ended(&mut self) {
        while let Some(ended) = self.tasks.try_join_next_with_id() {
            self.remove(ended);
        }
    }

    fn remove(&mut self, ended: Result<(Id, ()), JoinError>) {
        self.admitted.remove(&ended.map_or_else(|error| error.id(), |(id, ())| id));
    }

    /// Closes the longest idle connection, of one network or of all. Returns whether there was one.
    ///
    /// This scans the table. An ordered index would put a shared lock on the path of every request.
    fn evict_longest_idle(&mut self, of: Option<IpAddr>) -> bool {
        let candidates = self.admitted.values().filter(|entry| of.is_none_or(|of| of == entry.network));
        let idle = candidates.filter_map(|entry| Some((entry.activity.lock().idle_since?, entry)));
        let Some((since, entry)) = idle.min_by_key(|(since, _)| *since) else { return false };
        if since.elapsed() < self.evict_after || !entry.activity.evict(since) {
            return false;
        }
        tracing::debug!(from = %entry.network, idle = ?since.elapsed(), "closing an idle connection to admit a new one");
        entry.task.abort();
        let id = entry.task.id();
        self.admitted.remove(&id);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_and_an_eviction_exclude_each_other() {
        let activity = Activity::new();
        let idle_since = || activity.lock().idle_since;
        let accepted = idle_since().unwrap();
        let request = activity.begin_request().unwrap();
        activity.flushed();
        assert!(!activity.evict(accepted), "a request is running");
        drop(request);
        assert_eq!(idle_since(), None, "the response is still buffered");
        activity.flushed();
        assert!(activity.evict(idle_since().unwrap()));
        assert!(activity.begin_request().is_none());
    }
}
