//! Opens many watches (streams of server-sent events about changed keys) and counts the events that they
//! receive.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use crate::bench::connection::Host;
use crate::error::CliError;

const WATCH_DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// A set of watches that count their events on a dedicated thread.
pub(super) struct WatcherPool {
    counters: Arc<WatchCounters>,
    /// Dropping this sender stops the thread and closes all watches.
    _stop_sender: oneshot::Sender<()>,
}

#[derive(Default)]
struct WatchCounters {
    /// A watch counts as started once it has received its first heartbeat.
    started_watches: AtomicU64,
    events: AtomicU64,
    ended_watches: AtomicU64,
    /// Wakes `WatcherPool::wait_for` in three cases: all watches have started, a watch has ended, or `events`
    /// has reached a multiple of the number of watches.
    notify: Notify,
}

impl WatcherPool {
    /// Opens one watch per prefix, and waits until all of them have started.
    pub(super) async fn start(host: &Host, prefixes: Vec<String>) -> Result<Self, CliError> {
        let (stop_sender, stop_receiver) = oneshot::channel::<()>();
        let pool_counters = Arc::new(WatchCounters::default());
        let (watch_count, thread_counters, address) =
            (prefixes.len() as u64, Arc::clone(&pool_counters), host.address()?);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| CliError::Failed(error.to_string()))?;
        std::thread::spawn(move || {
            runtime.block_on(async move {
                for prefix in prefixes {
                    let counters = Arc::clone(&thread_counters);
                    tokio::spawn(async move {
                        let _result = run_watch(address, &prefix, watch_count, &counters).await;
                        counters.ended_watches.fetch_add(1, Ordering::SeqCst);
                        counters.notify.notify_one();
                    });
                }
                let _ = stop_receiver.await;
            });
        });
        let watchers = Self { counters: pool_counters, _stop_sender: stop_sender };
        watchers.wait_for(|counters| counters.started_watches.load(Ordering::SeqCst) >= watch_count).await?;
        Ok(watchers)
    }

    pub(super) fn event_count(&self) -> u64 {
        self.counters.events.load(Ordering::SeqCst)
    }

    /// Waits until the watches together have received `expected_total` events.
    pub(super) async fn wait_for_events(&self, expected_total: u64) -> Result<(), CliError> {
        self.wait_for(|counters| counters.events.load(Ordering::SeqCst) >= expected_total).await
    }

    /// Waits until `condition` holds. Returns an error after a timeout, or if a watch ends.
    async fn wait_for(&self, condition: impl Fn(&WatchCounters) -> bool) -> Result<(), CliError> {
        let waiting = async {
            while !condition(&self.counters) && self.counters.ended_watches.load(Ordering::SeqCst) == 0 {
                self.counters.notify.notified().await;
            }
        };
        timeout(WATCH_DELIVERY_TIMEOUT, waiting).await.map_err(|_| {
            CliError::Failed(format!("waiting for the watches timed out after {WATCH_DELIVERY_TIMEOUT:?}"))
        })?;
        self.ensure_no_watch_ended()
    }

    fn ensure_no_watch_ended(&self) -> Result<(), CliError> {
        match self.counters.ended_watches.load(Ordering::SeqCst) {
            0 => Ok(()),
            ended => Err(CliError::Failed(format!("{ended} watches were rejected or disconnected"))),
        }
    }

    /// Stops the watches. Returns an error if any of them had already ended.
    pub(super) fn stop(self) -> Result<(), CliError> {
        self.ensure_no_watch_ended()
    }
}

/// Watches one prefix and counts its events.
async fn run_watch(
    address: std::net::SocketAddr,
    prefix: &str,
    watch_count: u64,
    counters: &WatchCounters,
) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET /v1/watch?prefix={prefix} HTTP/1.0\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let (mut sse_counter, mut buffer) = (SseCounter::default(), vec![0; 16 << 10]);
    let mut has_started = false;
    loop {
        let length = stream.read(&mut buffer).await?;
        if length == 0 {
            return Ok(());
        }
        let events = sse_counter.feed(buffer.get(..length).unwrap_or_default());
        let events_before = counters.events.fetch_add(events, Ordering::SeqCst);
        if !has_started && sse_counter.heartbeats > 0 {
            has_started = true;
            if counters.started_watches.fetch_add(1, Ordering::SeqCst) + 1 == watch_count {
                counters.notify.notify_one();
            }
        }
        // A write that matches all watches produces `watch_count` events, so notify at each multiple of that
        // count.
        if events_before / watch_count != (events_before + events) / watch_count {
            counters.notify.notify_one();
        }
    }
}

/// Counts the events and heartbeats in a server-sent event stream. An empty line ends each message. An event
/// starts with `event:` and a heartbeat with `:`, so the first byte distinguishes them.
#[derive(Debug, Default)]
struct SseCounter {
    previous_byte: u8,
    /// The first byte of the current message.
    first_byte: Option<u8>,
    heartbeats: u64,
}

impl SseCounter {
    /// Consumes `chunk` and returns the number of events that it completes.
    fn feed(&mut self, chunk: &[u8]) -> u64 {
        let mut events = 0;
        for byte in chunk.iter().copied().filter(|byte| *byte != b'\r') {
            if byte == b'\n' && self.previous_byte == b'\n' {
                match self.first_byte.take() {
                    Some(b'e') => events += 1,
                    Some(b':') => self.heartbeats += 1,
                    _ => {}
                }
            } else if byte != b'\n' {
                self.first_byte.get_or_insert(byte);
            }
            self.previous_byte = byte;
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_events_across_chunk_boundaries() {
        let text = b"HTTP/1.0 200 OK\r\na: b\r\n\r\n: beat\nid: a-1\n\nevent: put\ndata: 1\n\n\nevent: delete\ndata: 2\n\nev";
        for chunk_size in 1..=text.len() {
            let mut counter = SseCounter::default();
            let events: u64 = text.chunks(chunk_size).map(|chunk| counter.feed(chunk)).sum();
            assert_eq!((events, counter.heartbeats), (2, 1), "{chunk_size}");
        }
    }
}
