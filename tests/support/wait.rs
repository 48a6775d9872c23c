//! Polls for a condition, so that tests do not depend on the speed of the machine.

use std::fmt::Display;
use std::time::{Duration, Instant};

use super::timing::WAIT_TIMEOUT;

/// A probe costs CPU time, so the pause after it grows to a fifth of the time waited, within these limits.
const POLL_PAUSE_MIN: Duration = Duration::from_millis(40);
const POLL_PAUSE_MAX: Duration = Duration::from_millis(200);

/// Calls `probe` until it returns `Ok`, and returns that value. An `Err` describes the current state. After
/// `timeout`, this function panics with the last such description.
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
                    "{description}: timed out after {timeout:?}; last state: {last_state}"
                );
            }
        }
        waited = true;
        std::thread::sleep((started_at.elapsed() / 5).clamp(POLL_PAUSE_MIN, POLL_PAUSE_MAX));
    }
}

/// Runs a blocking operation that has no timeout of its own, such as reading from a pipe. Panics after [`WAIT_TIMEOUT`].
#[track_caller]
pub fn with_timeout<T: Send + 'static>(operation: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(operation()));
    receiver.recv_timeout(WAIT_TIMEOUT).expect("the operation did not finish")
}
