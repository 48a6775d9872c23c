//! The dispatcher task, which feeds the queues of all watches.

use std::sync::{Arc, Weak};
use std::time::Duration;

use storage::{Seq, StoreError};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::render::ChangedKey;
use super::{RenderedChange, WatchedChange, Watches, expiry, wakeup};
use crate::host::tasks;
use crate::replica::Replica;

/// The minimum time between two batches. An isolated change is dispatched immediately.
const DISPATCH_DELAY_MIN: Duration = Duration::from_millis(2);
/// The next batch is delayed by this much for each watched change in the current batch, so that batches grow
/// under load. Larger batches deliver several events per wakeup, and waking a reader costs about half as much
/// as a write.
const DISPATCH_DELAY_PER_CHANGE: Duration = Duration::from_micros(200);
const DISPATCH_DELAY_MAX: Duration = Duration::from_millis(400);
/// The number of keys after which the dispatcher yields to other tasks.
const READS_PER_YIELD: usize = 32;
/// With `--durability interval`, how long changes accumulate before the dispatcher requests a flush. Events
/// are delivered only once their values are durable.
const FLUSH_DELAY: Duration = Duration::from_millis(50);
/// Once the rendered events exceed this total size, the dispatcher delivers them without waiting for the rest
/// of the batch. Only events that include values count towards the size.
const DISPATCH_BYTES_MAX: usize = 8 << 20;

/// The message for clients whose watches are disconnected. It omits the cause, which may contain keys that
/// the client is not allowed to see.
const NOT_SERVING_DETAIL: &str = "This node is not serving clients; see its /readyz for the reason. List the keys on another node, then watch that node.";

/// Closes all watches when the dispatcher exits, even by a panic.
struct CloseOnDrop(Arc<Watches>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close("This node is stopping. List the keys on another node, then watch that node.");
    }
}

/// Spawns the dispatcher, and the task that notifies watches of expired values. Both run until the node shuts
/// down (`draining` is cancelled) or the replica is dropped.
pub fn spawn_dispatcher(replica: &Arc<Replica>, is_follower: bool, draining: CancellationToken) {
    let notify = Arc::clone(&replica.watches.dispatcher_wakeup);
    let through_pipe = is_follower.then(|| wakeup::through_pipe(Arc::clone(&notify)).ok()).flatten();
    replica.store.on_change(through_pipe.unwrap_or_else(|| Box::new(move || notify.notify_one())));
    let close_guard = CloseOnDrop(Arc::clone(&replica.watches));
    expiry::spawn_expiry_task(replica, draining.clone());
    tasks::spawn(run_dispatcher(Arc::downgrade(replica), close_guard, draining));
}

async fn run_dispatcher(replica: Weak<Replica>, close_guard: CloseOnDrop, draining: CancellationToken) {
    let watches = &close_guard.0;
    let Some(mut serving) = replica.upgrade().map(|replica| replica.serving.clone()) else { return };
    let mut next_dispatch_at = Instant::now();
    loop {
        let changed = async {
            watches.dispatcher_wakeup.notified().await;
            if Instant::now() < next_dispatch_at {
                sleep_until(next_dispatch_at).await;
            }
        };
        tokio::select! {
            () = draining.cancelled() => return,
            result = serving.changed() => {
                if result.is_err() {
                    return;
                }
                serving.mark_unchanged();
                // The other branch may have taken a wakeup before it was cancelled.
                watches.dispatcher_wakeup.notify_one();
                if replica.upgrade().is_none_or(|replica| !replica.is_serving()) {
                    watches.disconnect_all(NOT_SERVING_DETAIL);
                }
            }
            () = changed => {
                let started_at = Instant::now();
                let Some(replica) = replica.upgrade() else { return };
                match dispatch_batch(&replica).await {
                    Ok(None) => {}
                    Ok(Some(change_count)) => {
                        let delay = DISPATCH_DELAY_PER_CHANGE.saturating_mul(u32::try_from(change_count).unwrap_or(u32::MAX));
                        next_dispatch_at = started_at + delay.clamp(DISPATCH_DELAY_MIN, DISPATCH_DELAY_MAX);
                        watches.wake_on_unscanned_change(&replica.store);
                    }
                    Err(error) => {
                        tracing::warn!(%error, "disconnecting all watches: the changed keys cannot be read");
                        watches.disconnect_all(NOT_SERVING_DETAIL);
                    }
                }
            }
        }
    }
}

/// Dispatches the next batch of changes. Returns how many of them match a watch, or `None` if there were no
/// new changes.
async fn dispatch_batch(replica: &Replica) -> Result<Option<usize>, StoreError> {
    let Some((changes, end_seq)) = replica.watches.scan_changes(&replica.store) else { return Ok(None) };
    let count = changes.len();
    if replica.acknowledges_before_flush && !changes.is_empty() {
        sleep(FLUSH_DELAY).await;
    }
    let (mut events, mut value_event_bytes) = (Vec::with_capacity(changes.len()), 0);
    for (index, WatchedChange { seq, key, formats, needs_fingerprint }) in changes.into_iter().enumerate() {
        if index % READS_PER_YIELD == READS_PER_YIELD - 1 {
            tokio::task::yield_now().await;
        }
        let state = if formats.is_empty() {
            ChangedKey::default()
        } else {
            ChangedKey::read(replica, &key, |_| true).await?
        };
        let id = replica.watches.event_id(seq);
        let mut rendered = Vec::with_capacity(formats.len());
        for format in formats {
            let event = state.encode(id, &key, format);
            value_event_bytes += if format.with_values { event.len() } else { 0 };
            rendered.push((format, replica.watches.memory.try_keep(event)));
        }
        let fingerprint = if needs_fingerprint { state.fingerprint(&key) } else { None };
        events.push(RenderedChange { seq, key, events: rendered, fingerprint });
        if value_event_bytes > DISPATCH_BYTES_MAX {
            deliver_when_durable(replica, &std::mem::take(&mut events), seq).await?;
            value_event_bytes = 0;
        }
    }
    deliver_when_durable(replica, &events, end_seq).await?;
    Ok(Some(count))
}

/// Waits until the values in `events` are durable, and then delivers the events.
async fn deliver_when_durable(
    replica: &Replica,
    events: &[RenderedChange],
    end_seq: Seq,
) -> Result<(), StoreError> {
    if !events.is_empty() {
        replica.wait_all_durable().await?;
    }
    replica.watches.deliver(events, end_seq);
    Ok(())
}
