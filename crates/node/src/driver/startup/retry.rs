//! Patience at a start: what is in its way may pass. A process that still stops holds the data directory or a port, an address
//! comes a moment after the machine, somebody makes room on a disk.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::systemd;
use crate::exit::FatalError;

/// Between two tries lies as much time as the last one took, within these bounds.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// How often the log is told of one cause.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// For how long a start goes on trying, from its first failure on.
#[derive(Debug)]
pub struct Retry {
    timeout: Duration,
    first_failure_at: Option<Instant>,
    /// When the try began that runs now.
    attempt_started_at: Instant,
    last_logged: Option<(String, Instant)>,
}

impl Retry {
    /// For this long at most.
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, first_failure_at: None, attempt_started_at: Instant::now(), last_logged: None }
    }

    /// Tries until it is done.
    ///
    /// # Errors
    /// The last failure, if it does not pass by itself, or patience has run out.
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

    /// How long to wait after this failure, before the next try. Says what is waited for.
    ///
    /// # Errors
    /// As [`Retry::run`].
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
        let remaining =
            humantime::format_duration(Duration::from_secs(remaining.as_secs_f64().ceil() as u64));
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
        assert_eq!(start.elapsed(), Duration::from_secs(15), "all that is in the way together");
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
