//! Cuts this node off from all other nodes for a limited time. Operators use isolation to rehearse a network
//! partition (a *drill*). A node also isolates itself while it checks whether another process has its node
//! ID.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// Holds the time at which the isolation ends, if one is set. Until then, the node neither sends nor
/// receives.
#[derive(Debug)]
pub(super) struct Isolation(watch::Sender<Option<Instant>>);

impl Default for Isolation {
    fn default() -> Self {
        Self(watch::Sender::new(None))
    }
}

impl Isolation {
    /// Isolates the node for `duration` from now, replacing any previous deadline. `None` ends the isolation.
    pub(super) fn set(&self, duration: Option<Duration>) {
        self.0.send_replace(duration.and_then(|duration| Instant::now().checked_add(duration)));
    }

    pub(super) fn is_active(&self) -> bool {
        is_before_deadline(*self.0.borrow())
    }

    pub(super) async fn wait_until_isolated(&self) {
        let mut receiver = self.0.subscribe();
        // This cannot fail, because `self` owns the sender.
        let _ = receiver.wait_for(|until| is_before_deadline(*until)).await;
    }

    /// Runs `future` to completion. Cancels it and returns `None` if the node is or becomes isolated.
    pub(super) async fn run_unless_isolated<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.wait_until_isolated() => None,
            output = future => Some(output),
        }
    }
}

fn is_before_deadline(until: Option<Instant>) -> bool {
    until.is_some_and(|until| Instant::now() < until)
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[tokio::test]
    async fn ends_on_timeout_or_when_cleared() {
        let isolation = Isolation::default();
        assert!(!isolation.is_active());
        isolation.set(Some(100 * MS));
        sleep(110 * MS).await;
        assert!(!isolation.is_active());
        isolation.set(Some(3_600_000 * MS));
        isolation.wait_until_isolated().await;
        assert!(isolation.is_active());
        isolation.set(None);
        assert!(!isolation.is_active());
        assert!(timeout(10 * MS, isolation.wait_until_isolated()).await.is_err());
    }

    #[tokio::test]
    async fn cancels_running_future_when_activated() {
        let isolation = Isolation::default();
        assert_eq!(isolation.run_unless_isolated(async { 7 }).await, Some(7));
        let long_sleep = isolation.run_unless_isolated(sleep(3_600_000 * MS));
        let activate = async {
            sleep(10 * MS).await;
            isolation.set(Some(10_000 * MS));
        };
        assert_eq!(tokio::join!(long_sleep, activate).0, None);
        assert_eq!(isolation.run_unless_isolated(async { 7 }).await, None);
    }
}
