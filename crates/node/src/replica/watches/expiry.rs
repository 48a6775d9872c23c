//! Adds a key to the store's change log when its value expires, according to this node's clock. Watches read
//! that log, so they report the expiry as soon as reads stop returning the value.

use std::sync::{Arc, Weak};
use std::time::Duration;

use model::Hlc;
use tokio::sync::mpsc::{Receiver, channel};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::host::tasks;
use crate::replica::Replica;

/// The minimum time between two scans, so that values that expire in quick succession are batched.
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// The longest sleep while waiting for an expiry. The task then reads the time again, because the system
/// clock may have been adjusted.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Spawns the expiry task, which runs until the node shuts down or the store is dropped.
pub fn spawn_expiry_task(replica: &Arc<Replica>, draining: CancellationToken) {
    let (wake_tx, wake_rx) = channel(1);
    // The store invokes this callback when the next expiry moves to an earlier time. The callback owns the
    // only sender, so the channel closes when the store is dropped.
    replica.store.on_earlier_expiry(Box::new(move || _ = wake_tx.try_send(())));
    let replica = Arc::downgrade(replica);
    tasks::spawn(draining.run_until_cancelled_owned(async move { run(&replica, wake_rx).await }));
}

async fn run(replica: &Weak<Replica>, mut wake_rx: Receiver<()>) {
    loop {
        let Some(strong_replica) = replica.upgrade() else { return };
        let append_to_change_log = move || {
            // The maximum logical counter makes the timestamp cover the whole current millisecond.
            strong_replica
                .store
                .log_expired_keys(Hlc::end_of_millisecond(strong_replica.now_for_expiry().now_ms))
        };
        // An error means that the store has failed or closed, so there is nothing more to report.
        let Ok(Ok(next_expiry)) = tokio::task::spawn_blocking(append_to_change_log).await else { return };
        sleep(SCAN_INTERVAL_MIN).await;
        let wait_for_expiry = async {
            match next_expiry {
                Some(expires_at) => {
                    let Some(now_ms) =
                        replica.upgrade().map(|strong_replica| strong_replica.now_for_expiry().now_ms)
                    else {
                        return;
                    };
                    let remaining = Duration::from_millis(expires_at.millis().saturating_sub(now_ms));
                    sleep(remaining.min(CLOCK_CHECK_INTERVAL)).await;
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = wait_for_expiry => {}
            wakeup = wake_rx.recv() => if wakeup.is_none() { return },
        }
    }
}
