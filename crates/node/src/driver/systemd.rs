//! What a service manager is told, where there is one: that the node has started, whether it serves, and that it stops.

use std::sync::Arc;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio_util::sync::CancellationToken;

use super::member::NodeState;

/// How often the node looks at itself for the manager.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// While it stops the manager is told that it goes on, and to wait for so much longer than it would.
const STOPS_EVERY: Duration = Duration::from_secs(5);
const STOP_MORE_US: u32 = 30_000_000;
/// So often: a disk that hangs must not hold up the machine for ever.
const STOPS_TOLD_MAX: u32 = 60;

/// Tells it until `draining`. The node counts as started once its ports are open: one that waits for others would be
/// ended after a while, and those that wait for it would go on waiting.
pub fn follow(node_state: &Arc<NodeState>, draining: CancellationToken) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    let node_state = Arc::clone(node_state);
    tokio::spawn(async move {
        tell(&NotifyState::Ready);
        let mut told = String::new();
        loop {
            let state =
                node_state.why_not().unwrap_or_else(|| serves(node_state.space.room().is_ok()).to_owned());
            if state != told {
                status(&state);
                told = state;
            }
            if draining.run_until_cancelled(tokio::time::sleep(LOOK_EVERY)).await.is_none() {
                break;
            }
        }
        tell(&NotifyState::Stopping);
        drop(node_state);
        // Until the process ends.
        for _ in 0..STOPS_TOLD_MAX {
            tell(&NotifyState::ExtendTimeoutUsec(STOP_MORE_US));
            tokio::time::sleep(STOPS_EVERY).await;
        }
    });
}

/// Tells it what the node does or waits for, in one line.
pub fn status(state: &str) {
    tell(&NotifyState::Status(&state.replace('\n', " ")));
}

fn serves(has_room: bool) -> &'static str {
    if has_room { "serves reads and writes" } else { "serves reads and deletes; the disk is nearly full" }
}

fn tell(state: &NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(std::slice::from_ref(state)) {
        tracing::debug!(%error, "the service manager was not told");
    }
}
