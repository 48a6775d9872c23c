//! Polls for a condition, so that tests do not depend on the speed of the machine.

use std::fmt::Display;
use std::time::{Duration, Instant};

use super::timing::WAIT_TIMEOUT;

const POLL_INTERVAL: Duration = Duration::from_millis(40);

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
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Runs a blocking operation that has no timeout of its own, such as reading from a pipe. Panics after [`WAIT_TIMEOUT`].
#[track_caller]
pub fn with_timeout<T: Send + 'static>(operation: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(operation()));
    receiver.recv_timeout(WAIT_TIMEOUT).expect("the operation did not finish")
}
