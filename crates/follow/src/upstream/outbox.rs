//! The frames that wait to be sent to one child, and the flow control that bounds them.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use super::batch::Batch;
use crate::codec;
use crate::event::LinkFeatures;
use crate::frames::{ACK_BYTES, Bounds, Control};

/// An upstream produces no further data for a child that has not acknowledged this many bytes. Compressed frames
/// count with their original size, which determines how long the child needs to store them.
pub const WINDOW_BYTES: u64 = 4 << 20;
/// On a slow link, the data in flight is also limited to what the link carries in about this time. Further changes wait
/// in the log, where the writes of one key coalesce.
const WINDOW_TIME: Duration = Duration::from_millis(750);
/// The data in flight beyond that limit. It is enough to cause an acknowledgement.
const WINDOW_BYTES_MIN: u64 = 2 * ACK_BYTES;
/// A link is *slow* while it carries less than this in `WINDOW_TIME`. Every link starts that way.
const SLOW_LINK_BYTES: u64 = 256 << 10;

pub(super) struct Outbox {
    chunks: Vec<Bytes>,
    window_bytes: u64,
    sent_bytes: u64,
    acked_bytes: u64,
    /// The number of bytes that compression has saved in all sent frames, and in the acknowledged ones.
    saved_bytes: u64,
    acked_saved_bytes: u64,
    /// The values of `sent_bytes` and `saved_bytes` after each unacknowledged compressed frame.
    compressed_frames: VecDeque<(u64, u64)>,
    /// A decaying sum of the acknowledged bytes, which estimates what the link carries in `WINDOW_TIME`, and the time of
    /// its last update. It is `None` if the child acknowledges too rarely for an estimate.
    recent_bytes: Option<(u64, Duration)>,
    /// The value of `sent_bytes` after the last frame of entries.
    entries_end: u64,
    /// The last time at which the child acknowledged more bytes, or had none to acknowledge.
    pub last_progress_at: Duration,
    /// The highest bounds that the child has. It rejects a round with lower ones.
    pub child_bounds: Bounds,
    /// The number of entries since the last call of `take`.
    entry_count: u64,
    /// Whether the child can decode extended siblings.
    accepts_types: bool,
    /// Whether a frame was withheld because the child cannot decode it. Nothing more is sent to such a child.
    pub needs_upgrade: bool,
}

impl Outbox {
    pub fn new(window_bytes: u64, child_bounds: Bounds, features: LinkFeatures, now: Duration) -> Self {
        Self {
            chunks: Vec::new(),
            window_bytes,
            sent_bytes: 0,
            acked_bytes: 0,
            saved_bytes: 0,
            acked_saved_bytes: 0,
            compressed_frames: VecDeque::new(),
            recent_bytes: features.prompt_acks.then_some((0, now)),
            entries_end: 0,
            last_progress_at: now,
            child_bounds,
            entry_count: 0,
            accepts_types: features.types,
            needs_upgrade: false,
        }
    }

    pub fn send(&mut self, control: &Control) {
        self.push(codec::encode_control(control));
    }

    pub fn send_batch(&mut self, batch: Batch) {
        self.needs_upgrade |= batch.is_extended && !self.accepts_types;
        self.child_bounds = self.child_bounds.union(batch.bounds);
        self.entry_count += batch.entry_count as u64;
        self.push(batch.frame);
        self.entries_end = self.sent_bytes;
        if batch.saved_bytes > 0 {
            self.saved_bytes += batch.saved_bytes as u64;
            self.compressed_frames.push_back((self.sent_bytes, self.saved_bytes));
        }
    }

    fn push(&mut self, frame: Bytes) {
        if self.needs_upgrade {
            return;
        }
        self.sent_bytes += frame.len() as u64;
        self.chunks.push(frame);
    }

    /// Returns the queued frames and the number of entries in them.
    pub fn take(&mut self) -> (Vec<Bytes>, u64) {
        (std::mem::take(&mut self.chunks), std::mem::take(&mut self.entry_count))
    }

    /// Records an acknowledgement, and returns whether it covers new bytes.
    pub fn acknowledge(&mut self, bytes: u64, now: Duration) -> bool {
        let previous = self.acked_bytes;
        self.acked_bytes = bytes.clamp(previous, self.sent_bytes);
        while let Some(&(end, saved_bytes)) = self.compressed_frames.front()
            && end <= self.acked_bytes
        {
            self.acked_saved_bytes = saved_bytes;
            self.compressed_frames.pop_front();
        }
        if let Some((bytes, updated_at)) = &mut self.recent_bytes {
            let elapsed = now.saturating_sub(std::mem::replace(updated_at, now));
            let kept = u128::from(*bytes) * WINDOW_TIME.as_micros() / (WINDOW_TIME + elapsed).as_micros();
            *bytes = u64::try_from(kept).unwrap_or(*bytes) + self.acked_bytes - previous;
        }
        if self.acked_bytes > previous || self.acked_bytes == self.sent_bytes {
            self.last_progress_at = now;
        }
        self.acked_bytes > previous
    }

    /// Returns the size of all sent frames before compression.
    pub fn uncompressed_bytes(&self) -> u64 {
        self.sent_bytes + self.saved_bytes
    }

    pub fn has_entries_in_flight(&self) -> bool {
        self.acked_bytes < self.entries_end
    }

    pub fn has_capacity(&self) -> bool {
        self.uncompressed_bytes() - self.acked_bytes - self.acked_saved_bytes < self.window_bytes
            && self
                .recent_bytes
                .is_none_or(|(bytes, _)| self.sent_bytes - self.acked_bytes < bytes + WINDOW_BYTES_MIN)
    }

    pub fn is_slow(&self) -> bool {
        self.recent_bytes.is_some_and(|(bytes, _)| bytes < SLOW_LINK_BYTES)
    }
}
