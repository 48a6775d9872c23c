//! Collects the consecutive writes of a pipeline, so that the node admits and stores them together.

use model::{Action, Key};
use service::Access;

use crate::commands::KeyCommand;
use crate::memory::MemoryCharge;

pub(crate) const COMMANDS_MAX: usize = 128;
const BYTES_MAX: usize = 1 << 20;

/// Returns whether `next` can share the round trips of the commands before it, the last of which has `last_key`. A member
/// runs decided and plain writes separately, except that a TTL update joins a decision on its key.
pub(crate) fn shares_round_trips(is_decided: bool, last_key: &Key, next: &KeyCommand) -> bool {
    next.operation.is_decided == is_decided
        || (is_decided && next.key == *last_key && matches!(next.operation.action, Action::UpdateTtl(_)))
}

/// Commands that have been accepted but have not run.
pub(crate) struct WriteGroup {
    commands: Vec<KeyCommand>,
    bytes: usize,
    memory: MemoryCharge,
}

impl WriteGroup {
    pub fn new(memory: MemoryCharge) -> Self {
        Self { commands: Vec::new(), bytes: 0, memory }
    }

    /// Returns whether a command may wait in a group. Its reply must be small, and it must not make the group fail.
    pub fn can_defer(command: &KeyCommand, access: &Access) -> bool {
        let operation = &command.operation;
        operation.is_write()
            && !operation.returns_previous
            && access.check_operation(&command.key, operation).is_ok()
    }

    /// Returns whether the group would take no longer with this command.
    pub fn shares_round_trips_with(&self, next: &KeyCommand) -> bool {
        let ends = self.commands.first().zip(self.commands.last());
        ends.is_none_or(|(first, last)| shares_round_trips(first.operation.is_decided, &last.key, next))
    }

    /// Adds a command whose request had this size. Returns false if the group is full and must run now.
    pub fn push(&mut self, command: KeyCommand, request_bytes: usize) -> bool {
        self.commands.push(command);
        self.bytes += request_bytes + size_of::<KeyCommand>();
        self.commands.len() < COMMANDS_MAX && self.bytes < BYTES_MAX && self.memory.set(self.bytes).is_ok()
    }

    /// Removes the commands. They stay charged to the memory budget until [`Self::release_memory`].
    pub fn take(&mut self) -> Vec<KeyCommand> {
        std::mem::take(&mut self.commands)
    }

    pub fn release_memory(&mut self) {
        self.bytes = 0;
        // Releasing memory cannot fail.
        let _ = self.memory.set(0);
    }

    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }
}
