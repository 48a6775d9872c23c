//! The upstream's side of a session.

use std::collections::VecDeque;
use std::time::Duration;

use gossip::compression::FrameCompressor;
use merkle::{DiffError, DiffSearch, DigestWidth, MethodPreference};
use model::Key;
use storage::{Seq, StoreError};

use super::Source;
use super::batch::take_batch;
use super::differing::DifferingKeys;
use super::outbox::Outbox;
use crate::diff::{Diff, Snapshot};
use crate::frames::{Control, OPEN_REQUESTS_MAX, SessionFrame, SessionStart};
use crate::rules::Rules;

pub(super) struct SessionSender {
    pub start: SessionStart,
    pub started_at: Duration,
    /// The last time at which either side made progress.
    pub last_progress_at: Duration,
    /// The feed continues after this write.
    pub snapshot_seq: Seq,
    pub has_sent_entries: bool,
    /// The snapshot, until the child's tree summary arrives and the diff starts.
    snapshot: Option<Snapshot>,
    diff: Option<Diff>,
    /// The differing keys from the last step of the diff. The diff continues only after they are sent.
    differing: DifferingKeys,
    has_sent_remainder: bool,
    requests: VecDeque<VecDeque<Key>>,
    /// The number of keys that the child may still request. It asks only for keys that it has.
    requestable_keys: u64,
    remainders_match: Option<bool>,
    /// `None` if the link does not use compression.
    compressor: Option<FrameCompressor>,
}

pub(super) enum SessionEnd {
    Complete,
    /// The diff compared truncated digests, and two of them collided.
    MissedKeys,
    /// Too many keys have changed since the snapshot was taken.
    SnapshotLost,
    ProtocolError,
}

impl SessionSender {
    pub fn new(
        number: u32,
        width: DigestWidth,
        snapshot: Snapshot,
        use_compression: bool,
        now: Duration,
    ) -> Self {
        Self {
            start: SessionStart { number, tree: snapshot.tree, width },
            started_at: now,
            last_progress_at: now,
            snapshot_seq: snapshot.seq,
            has_sent_entries: false,
            snapshot: Some(snapshot),
            diff: None,
            differing: DifferingKeys::default(),
            has_sent_remainder: false,
            requests: VecDeque::new(),
            requestable_keys: 0,
            remainders_match: None,
            compressor: use_compression.then(FrameCompressor::default),
        }
    }

    /// Queues the work that a frame asks for. Returns `None` if the frame violates the protocol.
    pub fn handle_frame(&mut self, frame: SessionFrame, now: Duration) -> Option<()> {
        self.last_progress_at = now;
        match frame {
            SessionFrame::Open(tree) => {
                let snapshot = self.snapshot.take()?;
                // The responder sends the sketch, so the child does the work of decoding it.
                let search =
                    DiffSearch::responder(&snapshot.tree, &tree, self.start.width, MethodPreference::Auto);
                self.diff = Some(Diff::new(snapshot, search));
                self.requestable_keys = tree.root.count;
            }
            SessionFrame::Diff(message) => self.diff.as_mut()?.push(message).ok()?,
            SessionFrame::Request(_) if self.requests.len() >= OPEN_REQUESTS_MAX => return None,
            SessionFrame::Request(keys) => {
                self.requestable_keys = self.requestable_keys.checked_sub(keys.len() as u64)?;
                self.requests.push_back(keys.into());
            }
            SessionFrame::Page(_) => return None,
            SessionFrame::Close { remainders_match } => {
                if self.diff.is_none() || self.remainders_match.replace(remainders_match).is_some() {
                    return None;
                }
            }
        }
        Some(())
    }

    /// Returns whether [`SessionSender::step`] has work to do.
    pub fn is_runnable(&self) -> bool {
        let Some(diff) = &self.diff else { return false };
        let can_finish =
            diff.remainder().is_some() && (!self.has_sent_remainder || self.remainders_match.is_some());
        !self.differing.is_empty() || !self.requests.is_empty() || diff.is_runnable() || can_finish
    }

    /// Does a bounded amount of work, and returns the outcome if the session has ended.
    pub fn step(
        &mut self,
        source: &Source,
        outbox: &mut Outbox,
        rules: Rules,
        now: Duration,
    ) -> Result<Option<SessionEnd>, StoreError> {
        let Some(diff) = &mut self.diff else { return Ok(None) };
        self.last_progress_at = now;
        let is_slow = outbox.is_slow();
        if self.differing.is_empty() && diff.is_runnable() {
            let output = match diff.step() {
                Ok(output) => output,
                Err(DiffError::Snapshot(_)) => return Ok(Some(SessionEnd::SnapshotLost)),
                Err(_) => return Ok(Some(SessionEnd::ProtocolError)),
            };
            if let Some(message) = output.message {
                outbox.send(&Control::Diff(message));
            }
            self.differing.keys.extend(output.differing.into_iter().map(|(key, _)| key));
        }
        self.has_sent_entries |=
            self.differing.send_frame(source, outbox, self.compressor.as_mut(), rules)?;
        if let Some(keys) = self.requests.front_mut() {
            outbox.send_batch(take_batch(source, keys, self.compressor.as_mut(), is_slow, rules)?);
            self.has_sent_entries = true;
            if keys.is_empty() {
                self.requests.pop_front();
                outbox.send(&Control::RequestDone);
            }
        }
        let Some(remainder) = diff.remainder() else { return Ok(None) };
        self.differing.finish();
        if !self.differing.is_empty() {
            return Ok(None);
        }
        if !std::mem::replace(&mut self.has_sent_remainder, true) {
            outbox.send(&Control::DiffDone { remainder });
        }
        Ok(self.remainders_match.filter(|_| self.requests.is_empty()).map(|remainders_match| {
            match (remainders_match, self.start.width) {
                (true, _) => SessionEnd::Complete,
                (false, DigestWidth::Truncated) => SessionEnd::MissedKeys,
                (false, DigestWidth::Full) => SessionEnd::ProtocolError,
            }
        }))
    }
}
