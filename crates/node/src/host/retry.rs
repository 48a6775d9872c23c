//! Retries startup steps that fail for a transient reason.
//!
//! For example, the previous process may still hold the data directory or a port, a network address may not
//! be assigned yet after boot, or the disk may be full.

use std::time::Duration;

use command::exit::FatalError;
use tokio::time::{Instant, sleep};

use super::systemd;

/// The delay before a retry equals the duration of the failed attempt, clamped to these bounds.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// The minimum interval between two log lines about the same error.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The state of a retry loop. The timeout starts at the first failure. All operations that use the same
/// `Retry` share that timeout.
#[derive(Debug)]
pub struct Retry {
    timeout: Duration,
    first_failure_at: Option<Instant>,
    /// The start time of the current attempt.
    attempt_started_at: Instant,
    /// The error message that was last logged, and the time at which it was logged.
    last_logged: Option<(String, Instant)>,
}

impl Retry {
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, first_failure_at: None, attempt_started_at: Instant::now(), last_logged: None }
    }

    /// Calls `attempt` until it succeeds.
    ///
    /// # Errors
    /// Returns the last error if that error is permanent or the timeout has expired.
    pub async fn run<T>(
        &mut self,
        mut attempt: impl AsyncFnMut() -> Result<T, FatalError>,
    ) -> Result<T, FatalError> {
        loop {
            match attempt().await {
                Ok(value) => return Ok(value),
                Err(error) => sleep(self.next_backoff(error)?).await,
            }
        }
    }

    /// Logs the failure and returns the delay before the next attempt.
    ///
    /// # Errors
    /// Returns `error` under the same conditions as [`Retry::run`].
    pub fn next_backoff(&mut self, error: FatalError) -> Result<Duration, FatalError> {
        let now = Instant::now();
        let remaining = self.timeout.saturating_sub(now - *self.first_failure_at.get_or_insert(now));
        if !error.is_transient() || remaining.is_zero() {
            return Err(error);
        }
        self.log_retry(error.to_string(), remaining, now);
        let backoff = (now - self.attempt_started_at).clamp(BACKOFF_MIN, BACKOFF_MAX).min(remaining);
        self.attempt_started_at = now + backoff;
        Ok(backoff)
    }

    fn log_retry(&mut self, reason: String, remaining: Duration, now: Instant) {
        if self.last_logged.as_ref().is_some_and(|(logged_reason, logged_at)| {
            *logged_reason == reason && now - *logged_at < LOG_INTERVAL
        }) {
            return;
        }
        let remaining = match self.timeout {
            Duration::MAX => "as long as it takes".to_owned(),
            _ => humantime::format_duration(Duration::from_secs(remaining.as_secs_f64().ceil() as u64))
                .to_string(),
        };
        // Operators search the log for this wording. "That may pass" means that the error may be temporary.
        tracing::warn!("{reason}; that may pass: trying again for {remaining}");
        systemd::notify_status(&reason);
        self.last_logged = Some((reason, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_use_error() -> FatalError {
        FatalError::DataDirInUse { path: "/d".into() }
    }

    #[tokio::test(start_paused = true)]
    async fn retries_transient_errors_until_timeout() {
        let start = Instant::now();
        let mut retry = Retry::new(Duration::from_secs(15));
        let free_at = start + Duration::from_secs(3);
        let attempt = async || if Instant::now() < free_at { Err(in_use_error()) } else { Ok(7) };
        assert_eq!(retry.run(attempt).await.unwrap(), 7);
        let error = retry.run(async || Err::<(), _>(in_use_error())).await.unwrap_err();
        assert!(matches!(error, FatalError::DataDirInUse { .. }));
        assert_eq!(start.elapsed(), Duration::from_secs(15), "both runs share one timeout");
    }

    #[tokio::test(start_paused = true)]
    async fn fails_immediately_on_permanent_error_or_zero_timeout() {
        let start = Instant::now();
        let permanent_failure = async || Err::<(), _>(FatalError::InvalidSettings("wrong".into()));
        assert!(Retry::new(Duration::from_secs(15)).run(permanent_failure).await.is_err());
        assert!(Retry::new(Duration::ZERO).run(async || Err::<(), _>(in_use_error())).await.is_err());
        assert_eq!(start.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_grows_with_attempt_duration() {
        let mut retry = Retry::new(Duration::from_secs(3_600));
        assert_eq!(retry.next_backoff(in_use_error()).unwrap(), BACKOFF_MIN);
        for (attempt_seconds, backoff) in [(4, 4), (40, 10)] {
            sleep(retry.attempt_started_at - Instant::now() + Duration::from_secs(attempt_seconds)).await;
            assert_eq!(retry.next_backoff(in_use_error()).unwrap(), Duration::from_secs(backoff));
        }
    }
}
