//! The follower's side of a session.
//!
//! The upstream sends its differing entries unasked. The follower then requests its own differing keys that
//! the upstream has not sent, which are mostly keys that were deleted long ago.

use std::collections::VecDeque;
use std::sync::Arc;

use merkle::{DiffMessage, DiffSearch, RangeDigest};
use model::Key;
use storage::Store;

use super::failure::FailureKind;
use crate::diff::{Diff, Snapshot};
use crate::frames::{KEYS_PER_REQUEST_MAX, OPEN_REQUESTS_MAX, SessionFrame, SessionStart};

/// The memory for differing keys. Beyond it, the follower requests keys without waiting for the upstream's
/// entries, and may therefore receive some entries twice.
const DIFFERING_BYTES_MAX: usize = 8 << 20;
const BYTES_PER_DIFFERING_KEY: usize = 64;

pub(super) struct SessionReceiver {
    pub number: u32,
    diff: Diff,
    /// The local differing keys that have not been requested yet, with their digests in the snapshot.
    differing: VecDeque<(Key, u128)>,
    differing_bytes: usize,
    open_requests: usize,
    /// Known once the upstream has sent all of its differing entries.
    upstream_remainder: Option<RangeDigest>,
    /// Known once the follower has sent `Close`.
    remainders_match: Option<bool>,
}

impl SessionReceiver {
    /// Starts a session, and returns it with its first frame.
    pub fn open(start: &SessionStart, store: &Arc<Store>) -> Result<(Self, SessionFrame), FailureKind> {
        let snapshot = Snapshot::take(store).ok_or(FailureKind::SnapshotLost)?;
        let (tree, search) = (snapshot.tree, DiffSearch::initiator(&snapshot.tree, &start.tree, start.width));
        let session = Self {
            number: start.number,
            diff: Diff::new(snapshot, search),
            differing: VecDeque::new(),
            differing_bytes: 0,
            open_requests: 0,
            // With equal roots nothing differs, so the follower can close the session one round trip earlier.
            upstream_remainder: (tree.root == start.tree.root).then_some(tree.root),
            remainders_match: None,
        };
        Ok((session, SessionFrame::Open(tree)))
    }

    pub fn handle_diff(&mut self, message: DiffMessage) -> Result<(), FailureKind> {
        Ok(self.diff.push(message)?)
    }

    pub fn handle_diff_done(&mut self, remainder: RangeDigest) {
        self.upstream_remainder = Some(remainder);
    }

    pub fn handle_request_done(&mut self) {
        self.open_requests = self.open_requests.saturating_sub(1);
    }

    /// Returns whether the follower has received every entry that differed.
    pub fn is_verified(&self) -> bool {
        self.remainders_match == Some(true) && self.open_requests == 0
    }

    fn can_search(&self) -> bool {
        self.diff.is_runnable() && self.differing_bytes < DIFFERING_BYTES_MAX
    }

    fn can_request(&self) -> bool {
        !self.differing.is_empty()
            && self.open_requests < OPEN_REQUESTS_MAX
            && (self.upstream_remainder.is_some() || self.differing_bytes >= DIFFERING_BYTES_MAX)
    }

    fn can_close(&self) -> bool {
        self.remainders_match.is_none()
            && self.differing.is_empty()
            && self.diff.remainder().is_some()
            && self.upstream_remainder.is_some()
    }

    /// Returns whether [`SessionReceiver::step`] has work to do.
    pub fn is_runnable(&self) -> bool {
        self.can_search() || self.can_request() || self.can_close()
    }

    /// Does a bounded amount of work, and returns the frames to send.
    pub fn step(&mut self, store: &Store) -> Result<Vec<SessionFrame>, FailureKind> {
        let mut frames = Vec::new();
        if self.can_search() {
            let output = self.diff.step()?;
            frames.extend(output.message.map(SessionFrame::Diff));
            self.differing_bytes += output.differing.iter().map(|(key, _)| queued_bytes(key)).sum::<usize>();
            self.differing.extend(output.differing);
        }
        if self.can_request() {
            let keys = self.take_unchanged_keys(store)?;
            if !keys.is_empty() {
                self.open_requests += 1;
                frames.push(SessionFrame::Request(keys));
            }
        }
        if self.can_close() {
            let remainders_match = self.diff.remainder() == self.upstream_remainder;
            self.remainders_match = Some(remainders_match);
            frames.push(SessionFrame::Close { remainders_match });
        }
        Ok(frames)
    }

    /// Removes the next differing keys, and returns those whose entries are still as in the snapshot. Only the
    /// session writes to the store while it runs, so the upstream has already sent the other keys.
    fn take_unchanged_keys(&mut self, store: &Store) -> Result<Vec<Key>, FailureKind> {
        let mut keys = Vec::new();
        for (key, digest) in self.differing.drain(..KEYS_PER_REQUEST_MAX.min(self.differing.len())) {
            self.differing_bytes -= queued_bytes(&key);
            let stored = store.get_many(std::slice::from_ref(&key), 0)?.pop().flatten();
            if stored.is_some_and(|stored| stored.digest == digest) {
                keys.push(key);
            }
        }
        Ok(keys)
    }
}

fn queued_bytes(key: &Key) -> usize {
    BYTES_PER_DIFFERING_KEY + key.as_bytes().len()
}
