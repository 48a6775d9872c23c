//! Counts the prefixes of a member's quotas in the background.
//!
//! A write loads any changed quotas itself. The task only has to finish long recounts, and to keep the status current.

use std::sync::{Arc, Weak};
use std::time::Duration;

use service::ServiceError;
use tokio_util::sync::CancellationToken;

use super::ActiveMember;
use crate::host::tasks;
use crate::replica::errors::to_service_error;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl ActiveMember {
    /// The task runs until the node shuts down or the member is dropped.
    pub fn spawn_quota_counter(self: &Arc<Self>, draining: CancellationToken) {
        tasks::spawn(draining.run_until_cancelled_owned(count_quotas(Arc::downgrade(self))));
    }

    /// Loads any changed quotas, and does one step of their recounts.
    pub async fn step_quotas(self: Arc<Self>) -> Result<(), ServiceError> {
        match tokio::task::spawn_blocking(move || self.quotas.step(&self.replica.store)).await {
            Ok(result) => result.map_err(|error| to_service_error(&error)),
            Err(error) => Err(ServiceError::Internal { reason: error.to_string() }),
        }
    }
}

async fn count_quotas(member: Weak<ActiveMember>) {
    while member.strong_count() > 0 {
        while let Some(member) = member.upgrade().filter(|member| member.quotas.has_work()) {
            // The store reports its own failures.
            if member.step_quotas().await.is_err() {
                break;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
