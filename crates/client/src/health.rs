//! Logs the failures of background work, where no caller could receive an error.

use std::time::Duration;

use tokio::time::Instant;

use crate::error::Error;

const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Logs a lasting failure once a minute, and then the recovery.
#[derive(Debug)]
pub(crate) struct Health {
    subject: String,
    /// The time of the last warning, while the failure lasts.
    warned_at: Option<Instant>,
}

impl Health {
    pub fn new(subject: String) -> Self {
        Self { subject, warned_at: None }
    }

    /// Records the error of the last attempt, or its success.
    pub fn record(&mut self, error: Option<&Error>) {
        match error {
            Some(error) if self.warned_at.is_none_or(|at| at.elapsed() >= REPEAT_INTERVAL) => {
                self.warned_at = Some(Instant::now());
                tracing::warn!(%error, "{} has failed", self.subject);
            }
            None if self.warned_at.take().is_some() => tracing::info!("{} works again", self.subject),
            _ => {}
        }
    }
}
