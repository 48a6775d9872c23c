//! The statistics of the port.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use service::Histogram;

use crate::commands::{COMMANDS, command_names};
use crate::error::{CommandError, ErrorPrefix};

/// The statistics since the process started.
#[derive(Debug)]
pub struct Metrics {
    connections: AtomicU64,
    commands: [AtomicU64; COMMANDS.len()],
    errors: [AtomicU64; ErrorPrefix::NAMES.len()],
    server_errors: AtomicU64,
    pub(crate) totals: Totals,
    /// The time to run each group of commands that arrived together, including the wait for the disk.
    pub durations: Histogram,
}

/// The statistics that only `INFO` reports.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    pub connections: AtomicU64,
    pub rejected_connections: AtomicU64,
    pub hits: AtomicU64,
    pub misses: AtomicU64,
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            connections: AtomicU64::new(0),
            commands: [const { AtomicU64::new(0) }; COMMANDS.len()],
            errors: Default::default(),
            server_errors: AtomicU64::new(0),
            totals: Totals::default(),
            durations: Histogram::default(),
        }
    }
}

/// Counts a connection until it is dropped.
pub(crate) struct OpenConnection(Arc<Metrics>);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Metrics {
    /// Returns the number of open connections.
    pub fn connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed)
    }

    /// Returns the name and the count of each command that was received.
    pub fn commands(&self) -> impl Iterator<Item = (&'static str, u64)> {
        command_names().zip(load(&self.commands)).filter(|(_, count)| *count > 0)
    }

    /// Returns each error prefix and its count.
    pub fn errors(&self) -> impl Iterator<Item = (&'static str, u64)> {
        ErrorPrefix::NAMES.into_iter().zip(load(&self.errors))
    }

    /// Returns the number of error replies for which the node was at fault.
    pub fn server_errors(&self) -> u64 {
        self.server_errors.load(Ordering::Relaxed)
    }

    pub(crate) fn open_connection(self: &Arc<Self>) -> OpenConnection {
        self.connections.fetch_add(1, Ordering::Relaxed);
        increment(Some(&self.totals.connections));
        OpenConnection(Arc::clone(self))
    }

    pub(crate) fn record_rejected_connection(&self) {
        increment(Some(&self.totals.rejected_connections));
    }

    pub(crate) fn record_read(&self, is_hit: bool) {
        increment(Some(if is_hit { &self.totals.hits } else { &self.totals.misses }));
    }

    /// Counts a command by its position in the table.
    pub(crate) fn record_command(&self, index: usize) {
        increment(self.commands.get(index));
    }

    pub(crate) fn record_error(&self, error: &CommandError) {
        increment(self.errors.get(error.prefix as usize));
        increment(error.is_server_failure.then_some(&self.server_errors));
    }
}

fn load(counters: &[AtomicU64]) -> impl Iterator<Item = u64> {
    counters.iter().map(|counter| counter.load(Ordering::Relaxed))
}

fn increment(counter: Option<&AtomicU64>) {
    if let Some(counter) = counter {
        counter.fetch_add(1, Ordering::Relaxed);
    }
}
