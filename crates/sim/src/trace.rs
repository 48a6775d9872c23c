//! Records the events of a simulation run in a hash, and optionally in a readable log. Equal hashes show that
//! two runs were identical.

use std::collections::VecDeque;
use std::fmt::Write;
use std::time::Duration;

use crate::host::HostId;

/// The maximum number of lines in the log. Older lines are dropped.
const LOG_LINES_MAX: usize = 20_000;

pub(crate) struct Trace {
    /// `None` if hashing is disabled.
    hasher: Option<blake3::Hasher>,
    buffer: Vec<u8>,
    log: Option<VecDeque<String>>,
}

impl Default for Trace {
    fn default() -> Self {
        Self { hasher: Some(blake3::Hasher::new()), buffer: Vec::new(), log: None }
    }
}

impl Trace {
    pub(crate) fn disable_hash(&mut self) {
        self.hasher = None;
    }

    pub(crate) fn enable_log(&mut self) {
        self.log.get_or_insert_default();
    }

    pub(crate) fn log_lines(&self) -> impl Iterator<Item = &str> {
        self.log.iter().flatten().map(String::as_str)
    }

    pub(crate) fn hash(&self) -> [u8; 32] {
        self.hasher.as_ref().map_or([0; 32], |hasher| *hasher.finalize().as_bytes())
    }

    /// Hashes a message that `host` received.
    pub(crate) fn hash_message(&mut self, now: Duration, host: HostId, label: &str, bytes: &[u8]) {
        self.hash_event(now, host, label, bytes.len() as u64);
        if let Some(hasher) = &mut self.hasher {
            hasher.update(bytes);
        }
    }

    /// Hashes an event at `host`. A label and a number identify the event.
    pub(crate) fn hash_event(&mut self, now: Duration, host: HostId, label: &str, number: u64) {
        let Some(hasher) = &mut self.hasher else { return };
        // The fields are buffered because each call to `update` has a high fixed cost.
        let buffer = &mut self.buffer;
        buffer.clear();
        buffer.extend_from_slice(&(now.as_nanos() as u64).to_be_bytes());
        buffer.extend_from_slice(&host.0.to_be_bytes());
        buffer.extend_from_slice(label.as_bytes());
        buffer.extend_from_slice(&number.to_be_bytes());
        hasher.update(buffer);
    }

    /// Appends a line to the log. Calls `message` only if the log is enabled.
    pub(crate) fn log(&mut self, now: Duration, message: impl FnOnce() -> String) {
        let Some(lines) = &mut self.log else { return };
        if lines.len() >= LOG_LINES_MAX {
            lines.pop_front();
        }
        let mut line = String::new();
        // Writing to a `String` cannot fail.
        let _ = write!(line, "{:>10.4} s  {}", now.as_secs_f64(), message());
        lines.push_back(line);
    }
}
