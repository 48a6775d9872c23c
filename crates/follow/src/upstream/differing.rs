//! The queue of the differing keys whose entries a session or a walk has yet to send.

use std::collections::VecDeque;

use gossip::compression::FrameCompressor;
use model::Key;
use storage::StoreError;

use super::Source;
use super::batch::{is_large, take_batch};
use super::outbox::Outbox;
use crate::rules::Rules;

/// The number of large entries that are postponed on a slow link.
const POSTPONED_KEYS_MAX: usize = 1_024;

#[derive(Default)]
pub(super) struct DifferingKeys {
    pub keys: VecDeque<Key>,
    /// The keys with large entries. They go last, so that all others pass on a link that breaks before such an entry is
    /// through.
    postponed: VecDeque<Key>,
    is_sending_postponed: bool,
}

impl DifferingKeys {
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Sends one frame of entries, and returns whether there was any to send.
    pub fn send_frame(
        &mut self,
        source: &Source,
        outbox: &mut Outbox,
        compressor: Option<&mut FrameCompressor>,
        rules: Rules,
    ) -> Result<bool, StoreError> {
        let is_slow = outbox.is_slow();
        // On a slow link a large entry starts a frame, so only the first key needs a check.
        while is_slow
            && !self.is_sending_postponed
            && self.postponed.len() < POSTPONED_KEYS_MAX
            && self.keys.front().is_some_and(|key| is_large(source, key))
        {
            self.postponed.extend(self.keys.pop_front());
        }
        if self.keys.is_empty() {
            return Ok(false);
        }
        outbox.send_batch(take_batch(source, &mut self.keys, compressor, is_slow, rules)?);
        Ok(true)
    }

    /// Queues the postponed keys once all others are sent. Call this after the last differing key has been added.
    pub fn finish(&mut self) {
        if self.keys.is_empty() {
            self.keys.append(&mut self.postponed);
            self.is_sending_postponed = true;
        }
    }
}
