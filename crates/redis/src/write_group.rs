//! Collects the consecutive writes of a pipeline to one key, so that the node stores the key once for all of them.

use model::Operation;
use service::Access;

use crate::commands::KeyCommand;
use crate::memory::MemoryCharge;

/// The limits on one group, which holds the store's write lock while it runs.
const COMMANDS_MAX: usize = 128;
const BYTES_MAX: usize = 1 << 20;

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
            && access.check_operations(&command.key, std::slice::from_ref(operation)).is_ok()
    }

    /// Returns whether `command` may run together with the commands of this group. A full disk rejects a group as a
    /// whole, so removals are not mixed with commands that need space.
    pub fn accepts(&self, command: &KeyCommand) -> bool {
        let needs_space = |operation: &Operation| operation.action.added_bytes().is_some();
        self.commands.first().is_none_or(|first| {
            first.key == command.key && needs_space(&first.operation) == needs_space(&command.operation)
        })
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
