//! One side of a session's search for differing keys, together with its snapshot.
//!
//! Each side subtracts the entries that its search reports from its root. If the two *remainders* are equal,
//! all unreported entries are equal, so the search has missed nothing.

use std::collections::VecDeque;
use std::sync::Arc;

use merkle::{
    DiffError, DiffMessage, DiffSearch, NextAction, RangeDigest, RootRemainder, SnapshotReader, TreeSummary,
};
use model::Key;
use storage::{Seq, SnapshotId, Store};

/// The maximum number of unprocessed messages. It is the length of the longest turn.
const QUEUED_MESSAGES_MAX: usize = 16;

/// A store snapshot that is released on drop.
pub(crate) struct Snapshot {
    store: Arc<Store>,
    id: SnapshotId,
    pub tree: TreeSummary,
    /// The last write that the snapshot includes.
    pub seq: Seq,
}

impl Snapshot {
    /// Returns `None` if the store has stopped or has too many snapshots.
    pub fn take(store: &Arc<Store>) -> Option<Self> {
        let (id, seq) = store.take_snapshot().ok()?;
        let mut snapshot = Self { store: Arc::clone(store), id, tree: TreeSummary::default(), seq };
        snapshot.tree = store.snapshot(id).tree_summary().ok()?;
        Some(snapshot)
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        self.store.release_snapshot(self.id);
    }
}

pub(crate) struct Diff {
    /// The snapshot is released as soon as the search is done, so that later writes cannot overflow it.
    snapshot: Option<Snapshot>,
    search: DiffSearch,
    next: NextAction,
    inbox: VecDeque<DiffMessage>,
    remainder: RootRemainder,
}

pub(crate) struct DiffOutput {
    pub message: Option<DiffMessage>,
    /// The local keys that differ, with their digests in the snapshot.
    pub differing: Vec<(Key, u128)>,
}

impl Diff {
    pub fn new(snapshot: Snapshot, search: DiffSearch) -> Self {
        let remainder = RootRemainder::new(snapshot.tree.root);
        Self { snapshot: Some(snapshot), search, next: NextAction::Resume, inbox: VecDeque::new(), remainder }
    }

    pub fn push(&mut self, message: DiffMessage) -> Result<(), DiffError> {
        if self.next == NextAction::Done || self.inbox.len() >= QUEUED_MESSAGES_MAX {
            return Err(DiffError::UnexpectedMessage);
        }
        self.inbox.push_back(message);
        Ok(())
    }

    /// Returns whether [`Diff::step`] has work to do.
    pub fn is_runnable(&self) -> bool {
        self.next == NextAction::Resume || (self.next == NextAction::Wait && !self.inbox.is_empty())
    }

    /// Returns the remainder once the search is done.
    pub fn remainder(&self) -> Option<RangeDigest> {
        (self.next == NextAction::Done).then(|| self.remainder.digest())
    }

    /// Does a bounded amount of work.
    pub fn step(&mut self) -> Result<DiffOutput, DiffError> {
        let snapshot = self.snapshot.as_ref().ok_or(DiffError::Finished)?;
        let reader = snapshot.store.snapshot(snapshot.id);
        let message = if self.next == NextAction::Wait { self.inbox.pop_front() } else { None };
        let step = match message {
            Some(message) => self.search.handle_message(&reader, message)?,
            None => self.search.resume(&reader)?,
        };
        self.next = step.next;
        if self.next == NextAction::Done {
            self.snapshot = None;
        }
        let mut differing = Vec::with_capacity(step.differing.len());
        for (_, key, digest) in step.differing {
            self.remainder.exclude(Some(digest));
            differing.push((Key::new(Vec::from(key)).map_err(|_| DiffError::SnapshotChanged)?, digest));
        }
        Ok(DiffOutput { message: step.message, differing })
    }
}
