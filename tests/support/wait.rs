//! Waiting for what must come, without ever asserting how fast.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// How long a test waits for what takes a second or two on a quiet machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(40);

/// Asks again and again until there is an answer, and gives it back. `Err` says what was seen instead; after
/// `within` the last of these fails the test.
#[track_caller]
pub fn wait_until<T>(
    description: impl Display,
    timeout: Duration,
    mut probe: impl FnMut() -> Result<T, String>,
) -> T {
    let started_at = Instant::now();
    let mut waited = false;
    loop {
        match probe() {
            Ok(value) => {
                if waited {
                    println!("{description}: after {:.2?}", started_at.elapsed());
                }
                return value;
            }
            Err(last_state) => {
                assert!(
                    started_at.elapsed() < timeout,
                    "{description}: not within {timeout:?}; last seen: {last_state}"
                );
            }
        }
        waited = true;
        std::thread::sleep(POLL_INTERVAL);
    }
}
