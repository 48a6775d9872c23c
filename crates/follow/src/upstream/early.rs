//! Keeps changes flowing to a child whose feed is blocked: by a held frame, or because this relay is behind and can start
//! no feed round.
//!
//! An *early entry* is the current entry of a key that a later feed round will send again. The child applies it as a part of
//! its latest round. That is safe, because the entries of a round may be read at any time after its start.

use std::time::Duration;

use model::Scope;
use storage::{Seq, StoreError};

use super::batch::{FeedReader, FeedRequest};
use super::outbox::Outbox;

/// A shorter blockage is not worth sending entries twice.
const BLOCKED_TIME_MIN: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct EarlyFeed {
    /// The position in the replication log up to which changes have been considered.
    position: Seq,
    blocked_since: Option<Duration>,
}

impl EarlyFeed {
    /// Records whether the feed is blocked, and if so after which position.
    pub fn set_blocked(&mut self, feed_position: Option<Seq>, now: Duration) {
        self.blocked_since = feed_position.map(|_| self.blocked_since.unwrap_or(now));
        self.position = self.position.max(feed_position.unwrap_or_default());
    }

    /// Returns the time at which the next early entries are due.
    pub fn due_at(&self, log_end: Seq) -> Option<Duration> {
        self.blocked_since.filter(|_| self.position < log_end).map(|since| since + BLOCKED_TIME_MIN)
    }

    /// Sends one frame of early entries, if any are due. Only small ones pass a held frame.
    pub fn send(
        &mut self,
        feed: &mut FeedReader<'_>,
        outbox: &mut Outbox,
        may_patch: bool,
        scope: Option<Scope>,
        now: Duration,
    ) -> Result<(), StoreError> {
        if self.due_at(feed.end).is_none_or(|due_at| now < due_at) {
            return Ok(());
        }
        let step = match outbox.is_holding() {
            true => feed.step_of_small_entries(self.position, scope, |key| outbox.holds_key(key))?,
            false => {
                let (position, is_slow) = (self.position, outbox.is_slow());
                let patch_base = may_patch.then_some(position);
                feed.step(FeedRequest { position, end: feed.end, is_slow, patch_base, scope })?
            }
        };
        self.position = step.as_ref().map_or(feed.end, |step| step.next);
        match step.and_then(|step| step.batch) {
            Some(batch) if outbox.is_holding() => outbox.send_ahead(batch),
            Some(batch) => outbox.send_batch(batch),
            None => {}
        }
        Ok(())
    }
}
