//! A client's put or delete that this node applies by itself.

use model::{ClientContext, Entry, Preconditions};

use crate::locks::LockPolicy;
use crate::operations::EntryEditor;
use crate::pipeline::Edit;
use crate::{PlainWriteEffect, WriteOp, WriteRejection};

/// A write with a context token or with `add` replaces nothing that its client has not seen, so it needs no read.
pub fn needs_read(has_context: bool, adds_sibling: bool) -> bool {
    !has_context && !adds_sibling
}

pub struct PlainWrite {
    pub op: WriteOp,
    pub client_context: Option<ClientContext>,
    pub conditions: Preconditions,
    /// Whether the result may be a lock.
    pub is_decision: bool,
    /// If this is set, the write fails like one with a precondition if the key holds a lock.
    pub spared_locks: Option<LockPolicy>,
}

impl PlainWrite {
    /// Returns a write without a context or conditions.
    pub fn new(op: WriteOp) -> Self {
        Self {
            op,
            client_context: None,
            conditions: Preconditions::default(),
            is_decision: false,
            spared_locks: None,
        }
    }

    pub fn needs_read(&self) -> bool {
        needs_read(
            self.client_context.is_some(),
            matches!(self.op, WriteOp::Put { add_as_sibling: true, .. }),
        )
    }

    pub fn is_conditional(&self) -> bool {
        !self.conditions.is_empty()
    }

    pub fn value_bytes(&self) -> usize {
        if let WriteOp::Put { value, .. } = &self.op { value.len() } else { 0 }
    }

    /// # Errors
    /// Returns the reason why the write changes nothing.
    pub fn apply(&self, stored: Entry, editor: &EntryEditor<'_>) -> Edit<PlainWriteEffect> {
        if self.spared_locks.is_some_and(|policy| editor.holds_lock(&stored, policy)) {
            return Err(WriteRejection::ConditionFailed(stored));
        }
        let editor =
            EntryEditor { spared_dots: &editor.unmatched_dots(&self.conditions, &stored), ..*editor };
        let stored = editor.require(&self.conditions, stored)?;
        let (mut entry, effect) = editor.apply_plain(stored, &self.op, self.client_context.as_ref())?;
        if self.is_decision
            && let Some(entry) = &mut entry
        {
            editor.mark_decision(entry);
        }
        Ok((entry, effect))
    }
}
