//! Runs the consecutive reads of a pipeline in groups, which the node admits once.
//!
//! A read is not deferred like a write, because its reply can be large. Each one runs when it has been parsed, so a client
//! that does not receive its replies stops the pipeline after any command.

use model::Outcome;
use service::{ReadGroupHandle, Service, ServiceError};
use tokio::task::coop::consume_budget;

use super::Session;
use crate::commands::KeyCommand;
use crate::error::CommandError;
use crate::forwarding::Forwarding;

/// A group uses one reading of the node's state, so it must be short.
const READS_MAX: usize = 32;

pub(super) struct OpenReadGroup {
    handle: ReadGroupHandle,
    read_count: usize,
}

impl<S: Service> Session<S> {
    /// Runs a read in the current group, and appends its reply. Returns the command if it must run by itself.
    pub(super) async fn read_in_group(&mut self, command: KeyCommand) -> Option<KeyCommand> {
        if self.read_group.as_ref().is_none_or(|group| group.read_count == READS_MAX) {
            self.run_deferred().await;
            let handle = self.server.service.begin_reads();
            self.read_group = handle.map(|handle| OpenReadGroup { handle, read_count: 0 });
        }
        let Some(result) = self.try_read(&command) else { return Some(command) };
        let reply = result.map_err(CommandError::from).and_then(|outcome| {
            self.server.options.metrics.record_read(outcome.number == 1);
            self.output.admit((command.to_reply)(outcome))
        });
        self.output.push(&reply.into());
        // A read rarely waits, so a long pipeline would otherwise keep other connections from running.
        consume_budget().await;
        None
    }

    fn try_read(&mut self, command: &KeyCommand) -> Option<Result<Outcome, ServiceError>> {
        if self.forwarding.as_ref().is_some_and(Forwarding::has_overdue_writes) {
            return None;
        }
        let group = self.read_group.as_mut()?;
        group.read_count += 1;
        group.handle.try_read(self.access.as_ref().ok()?, &command.key, &command.operation)
    }
}
