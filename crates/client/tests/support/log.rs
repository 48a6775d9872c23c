//! Captures the log of a test whose runtime has one thread.

use std::cell::RefCell;
use std::io::{self, Write};
use std::sync::Once;

thread_local! {
    static LOG: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// The lines that the current thread has logged since the start of the capture.
pub struct Log;

impl Log {
    pub fn capture() -> Self {
        // With a subscriber for each thread, a parallel test without one could disable a call site for all.
        static SUBSCRIBER: Once = Once::new();
        SUBSCRIBER.call_once(|| tracing_subscriber::fmt().with_ansi(false).with_writer(|| Self).init());
        LOG.take();
        Self
    }

    pub fn count(&self, text: &str) -> usize {
        LOG.with_borrow(|log| String::from_utf8_lossy(log).matches(text).count())
    }
}

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LOG.with_borrow_mut(|log| log.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
