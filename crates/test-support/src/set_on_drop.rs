//! Stops a test's background threads even if the test panics. `thread::scope` would otherwise wait for them for ever.

use std::sync::atomic::{AtomicBool, Ordering};

/// Sets a flag when it is dropped.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
