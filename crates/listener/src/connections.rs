//! The table of open connections, which enforces the connection limits. At a limit, it *evicts* (closes) the
//! connection that has been idle for the longest time.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::{AbortHandle, Id, JoinError, JoinSet};

use crate::budget::{AddressLimits, AddressPermit, client_network};

/// How often to look for an idle connection to evict, while a new connection waits for capacity.
const IDLE_SCAN_INTERVAL: Duration = Duration::from_millis(100);

/// Tracks whether a connection is in use. The connection's task updates it, and the table reads it.
#[derive(Debug)]
pub struct ConnectionActivity {
    state: Mutex<ActivityState>,
    task: OnceLock<AbortHandle>,
}

#[derive(Debug)]
struct ActivityState {
    /// The number of requests whose handlers are running or whose response bodies are still being produced.
    requests_in_flight: usize,
    /// When the connection became idle. It is `None` from the start of a request until the last byte of the
    /// response is written.
    idle_since: Option<Instant>,
    evicted: bool,
    /// Whether the client may pause for a long time while it reads the current response.
    tolerates_slow_reader: bool,
}

/// Prevents the eviction of a connection until this guard is dropped and the socket is flushed.
#[derive(Debug)]
pub struct ActiveRequest(Arc<ConnectionActivity>);

impl ConnectionActivity {
    /// Creates the state of a new connection, which counts as idle until the headers of its first request
    /// have arrived.
    pub(crate) fn new() -> Arc<Self> {
        let idle_since = Some(Instant::now());
        let state = Mutex::new(ActivityState {
            requests_in_flight: 0,
            idle_since,
            evicted: false,
            tolerates_slow_reader: false,
        });
        Arc::new(Self { state, task: OnceLock::new() })
    }

    /// Marks the start of a request. Returns `None` if the connection was evicted, in which case the request
    /// must not run because its response would be lost.
    pub fn start_request(self: &Arc<Self>) -> Option<ActiveRequest> {
        let mut state = self.state.lock();
        if state.evicted {
            return None;
        }
        state.requests_in_flight += 1;
        state.idle_since = None;
        state.tolerates_slow_reader = false;
        Some(ActiveRequest(Arc::clone(self)))
    }

    /// Records that all buffered output has been written to the socket.
    pub fn record_flush(&self) {
        let mut state = self.state.lock();
        if state.requests_in_flight == 0 {
            state.idle_since.get_or_insert_with(Instant::now);
        }
    }

    pub fn tolerates_slow_reader(&self) -> bool {
        self.state.lock().tolerates_slow_reader
    }

    pub(crate) fn idle_since(&self) -> Option<Instant> {
        self.state.lock().idle_since
    }

    /// Closes the connection if it has stayed idle since `idle_since`, and returns whether it did.
    pub(crate) fn try_close(&self, idle_since: Instant) -> bool {
        self.task.get().filter(|_| self.try_evict(idle_since)).map(AbortHandle::abort).is_some()
    }

    /// Marks the connection as evicted if it has stayed idle since `idle_since`. Returns whether the
    /// connection was evicted.
    fn try_evict(&self, idle_since: Instant) -> bool {
        let mut state = self.state.lock();
        state.evicted = state.idle_since == Some(idle_since);
        state.evicted
    }
}

impl ActiveRequest {
    /// Lets the client pause for a long time while it reads the response.
    pub fn tolerate_slow_reader(&self) {
        self.0.state.lock().tolerates_slow_reader = true;
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.state.lock().requests_in_flight -= 1;
    }
}

struct ConnectionEntry {
    /// The client's IPv4 address or IPv6 /64 network.
    network: IpAddr,
    activity: Arc<ConnectionActivity>,
    task: AbortHandle,
    _address_permit: AddressPermit,
}

/// The tasks of all connections.
pub(crate) struct Connections {
    tasks: JoinSet<()>,
    /// The connections that count towards the limits.
    admitted: HashMap<Id, ConnectionEntry>,
    address_limits: AddressLimits,
    total_max: usize,
    /// How long a connection must be idle before it may be evicted.
    min_idle_before_eviction: Duration,
}

impl Connections {
    /// Creates an empty table.
    pub fn new(total_max: usize, per_address_max: usize, min_idle_before_eviction: Duration) -> Self {
        Self {
            tasks: JoinSet::new(),
            admitted: HashMap::new(),
            address_limits: AddressLimits::new(per_address_max),
            total_max: total_max.max(1),
            min_idle_before_eviction,
        }
    }

    /// Waits until there is capacity for a connection from this address. Returns `None` immediately if the
    /// address has reached its own limit and none of its connections can be evicted.
    pub async fn admit(&mut self, address: IpAddr) -> Option<AddressPermit> {
        self.reap_finished();
        let address_permit = match self.address_limits.try_acquire(address) {
            Some(address_permit) => address_permit,
            None if self.evict_longest_idle(Some(client_network(address))) => {
                self.address_limits.try_acquire(address)?
            }
            None => return None,
        };
        while self.admitted.len() >= self.total_max && !self.evict_longest_idle(None) {
            let _ = tokio::time::timeout(IDLE_SCAN_INTERVAL, self.reap_next()).await;
        }
        Some(address_permit)
    }

    /// Runs a connection that was admitted.
    pub fn spawn(
        &mut self,
        address: IpAddr,
        address_permit: AddressPermit,
        activity: Arc<ConnectionActivity>,
        connection: impl Future<Output = ()> + Send + 'static,
    ) {
        let task = self.tasks.spawn(connection);
        activity.task.get_or_init(|| task.clone());
        self.admitted.insert(
            task.id(),
            ConnectionEntry {
                network: client_network(address),
                activity,
                task,
                _address_permit: address_permit,
            },
        );
    }

    /// Runs a rejected connection, which only receives an error response. It does not count towards the
    /// limits.
    pub fn spawn_rejected(&mut self, connection: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(connection);
    }

    /// Waits for a connection to end, and removes it. Never completes if there are no connections.
    pub async fn reap_next(&mut self) {
        match self.tasks.join_next_with_id().await {
            Some(join_result) => self.remove(join_result),
            None => std::future::pending().await,
        }
    }

    /// Closes all connections, and returns how many were still open.
    pub fn close_all(mut self) -> usize {
        self.reap_finished();
        // Dropping `self` aborts the tasks.
        self.tasks.len()
    }

    fn reap_finished(&mut self) {
        while let Some(join_result) = self.tasks.try_join_next_with_id() {
            self.remove(join_result);
        }
    }

    fn remove(&mut self, join_result: Result<(Id, ()), JoinError>) {
        self.admitted.remove(&join_result.map_or_else(|error| error.id(), |(id, ())| id));
    }

    /// Closes the connection that has been idle for the longest time. If `only_network` is set, only
    /// connections from that client network are considered. Returns whether a connection was closed.
    ///
    /// This scans the whole table. An index ordered by idle time would avoid the scan, but every request
    /// would have to lock and update it.
    fn evict_longest_idle(&mut self, only_network: Option<IpAddr>) -> bool {
        let candidates = self
            .admitted
            .values()
            .filter(|entry| only_network.is_none_or(|only_network| only_network == entry.network));
        let idle = candidates.filter_map(|entry| Some((entry.activity.state.lock().idle_since?, entry)));
        let Some((since, entry)) = idle.min_by_key(|(since, _)| *since) else { return false };
        if since.elapsed() < self.min_idle_before_eviction || !entry.activity.try_evict(since) {
            return false;
        }
        tracing::debug!(
            from = %entry.network, idle = ?since.elapsed(), "closing an idle connection to admit a new one"
        );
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
    fn request_and_eviction_are_mutually_exclusive() {
        let activity = ConnectionActivity::new();
        let idle_since = || activity.state.lock().idle_since;
        let accepted_at = idle_since().unwrap();
        let request = activity.start_request().unwrap();
        activity.record_flush();
        assert!(!activity.try_evict(accepted_at), "a request is running");
        drop(request);
        assert_eq!(idle_since(), None, "the response is still buffered");
        activity.record_flush();
        assert!(activity.try_evict(idle_since().unwrap()));
        assert!(activity.start_request().is_none());
    }
}
