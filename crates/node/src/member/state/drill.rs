//! Drills, which isolate this node from its peers for a limited time so that operators can rehearse a network
//! partition.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use service::{DRILL_DURATION_MAX, DRILL_DURATION_MIN, ServiceError};
use transport::Transport;

use crate::host::clock::wall_ms;
use crate::host::tasks;

/// Starts drills and reports their state.
pub struct DrillController {
    node_name: String,
    /// Whether the node's settings allow drills.
    allowed: bool,
    transport: Transport,
    isolated_until_ms: Arc<Mutex<u64>>,
}

impl DrillController {
    pub fn new(node_name: String, allowed: bool, transport: Transport) -> Self {
        Self { node_name, allowed, transport, isolated_until_ms: Arc::default() }
    }

    /// Isolates the node from all peers for `duration`, replacing any running drill. HTTP is not affected.
    /// Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Returns an error, and changes nothing, if drills are not allowed or `duration` is out of range.
    pub fn isolate(&self, duration: Duration) -> Result<api::Drills, ServiceError> {
        if !self.allowed {
            return Err(ServiceError::DrillsNotAllowed);
        }
        // The HTTP layer has already validated the duration.
        if !(DRILL_DURATION_MIN..=DRILL_DURATION_MAX).contains(&duration) {
            return Err(ServiceError::Internal { reason: format!("invalid drill duration: {duration:?}") });
        }
        let mut until_ms = self.isolated_until_ms.lock();
        self.transport.isolate(Some(duration));
        *until_ms = wall_ms().saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX));
        tracing::warn!(
            seconds = duration.as_secs_f64(),
            "drill started: this node is isolated from all other members"
        );
        self.spawn_drill_end_logger(duration, *until_ms);
        drop(until_ms);
        Ok(self.view())
    }

    /// Spawns a task that logs the end of this drill, unless another drill has replaced it by then.
    fn spawn_drill_end_logger(&self, duration: Duration, expected_until_ms: u64) {
        let until_ms = Arc::clone(&self.isolated_until_ms);
        tasks::spawn(async move {
            tokio::time::sleep(duration).await;
            if *until_ms.lock() == expected_until_ms {
                tracing::warn!("the drill is over: this node is no longer isolated");
            }
        });
    }

    /// Returns the current drill state.
    pub fn view(&self) -> api::Drills {
        let until_ms = *self.isolated_until_ms.lock();
        let until_ms = self.transport.is_isolated().then_some(until_ms);
        api::Drills {
            node: self.node_name.clone(),
            allowed: self.allowed,
            isolated_until_ms: until_ms,
            remaining_ms: until_ms.map(|until_ms| until_ms.saturating_sub(wall_ms())),
        }
    }
}

#[cfg(test)]
mod tests {
    use transport::{DurabilityGate, Limits};

    use super::*;

    async fn new_controller(allowed: bool) -> DrillController {
        let any_port = "127.0.0.1:0".parse().unwrap();
        let (transport, _inbox) =
            Transport::start(any_port, Limits::default(), DurabilityGate::always_open(), None).await.unwrap();
        DrillController::new("n1".to_owned(), allowed, transport)
    }

    #[tokio::test]
    async fn isolates_only_if_allowed_and_for_bounded_time() {
        let disabled = new_controller(false).await;
        assert_eq!(disabled.isolate(Duration::from_secs(5)), Err(ServiceError::DrillsNotAllowed));
        assert!(!disabled.view().allowed && !disabled.transport.is_isolated());
        let drills = new_controller(true).await;
        for invalid_duration in [Duration::ZERO, Duration::from_millis(999), Duration::from_secs(601)] {
            assert!(drills.isolate(invalid_duration).is_err());
        }
        assert_eq!(drills.view().isolated_until_ms, None);
        let end_ms = drills.isolate(Duration::from_secs(600)).unwrap().isolated_until_ms.unwrap();
        assert!(end_ms >= wall_ms() + 590_000);
        assert_eq!(drills.view().isolated_until_ms, Some(end_ms));
        let earlier_end_ms = drills.isolate(Duration::from_secs(1)).unwrap().isolated_until_ms.unwrap();
        assert!(earlier_end_ms < end_ms);
        tokio::time::sleep(Duration::from_millis(1_050)).await;
        assert_eq!(drills.view().isolated_until_ms, None, "the drill must end automatically");
    }
}
