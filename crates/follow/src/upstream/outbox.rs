//! The frames that wait to be sent to one child, and the flow control that bounds them.
//!
//! A frame of entries that the link needs long for is *held*, and leaves in fragments. The later frames of its round are
//! held behind it, but early entries and messages that belong to no round can pass.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use model::Key;

use super::batch::{Batch, SLOW_FRAME_BYTES};
use crate::codec;
use crate::frames::{ACK_BYTES, Bounds, Control};

/// An upstream produces no further data for a child that has not acknowledged this many bytes. Compressed frames
/// count with their original size, which determines how long the child needs to store them.
pub const WINDOW_BYTES: u64 = 4 << 20;
/// On a slow link, the data in flight is also limited to what the link carries in about this time. Further changes wait
/// in the log, where the writes of one key coalesce.
const WINDOW_TIME: Duration = Duration::from_millis(750);
/// An initial sync has no changes to coalesce, so its link counts as this many times faster. That saves round trips.
const INITIAL_SYNC_FACTOR: u64 = 4;
/// The data in flight beyond that limit. It is enough to cause an acknowledgement.
const WINDOW_BYTES_MIN: u64 = 2 * ACK_BYTES;
/// A link is *slow* while it carries less than this in `WINDOW_TIME`. Every link starts that way.
const SLOW_LINK_BYTES: u64 = 256 << 10;
/// A frame is held if it exceeds what the link carries in `WINDOW_TIME` by this much.
const WHOLE_FRAME_BYTES: u64 = 32 << 10;

enum Held {
    /// The frame of the batch shrinks as its fragments leave.
    Entries(Batch),
    Control(Bytes),
}

pub(super) struct Outbox {
    held: VecDeque<Held>,
    /// The number of entries that the child may ask for, which is one for each patch.
    pub entry_request_credit: usize,
    pub is_in_initial_sync: bool,
    /// The size of all frames before compression, including the held ones.
    pub produced_bytes: u64,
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
    /// its last update. It is `None` if the outbox has no bounds.
    recent_bytes: Option<(u64, Duration)>,
    /// The value of `sent_bytes` after the last frame of entries.
    entries_end: u64,
    /// The last time at which the child acknowledged more bytes, or had none to acknowledge.
    pub last_progress_at: Duration,
    /// The highest bounds that the child has. It rejects a round with lower ones.
    pub child_bounds: Bounds,
    /// The number of entries since the last call of `take`.
    entry_count: u64,
}

impl Outbox {
    /// Only the simulator creates an outbox without bounds.
    pub fn new(is_bounded: bool, child_bounds: Bounds, now: Duration) -> Self {
        Self {
            held: VecDeque::new(),
            entry_request_credit: 0,
            is_in_initial_sync: false,
            produced_bytes: 0,
            chunks: Vec::new(),
            window_bytes: if is_bounded { WINDOW_BYTES } else { u64::MAX },
            sent_bytes: 0,
            acked_bytes: 0,
            saved_bytes: 0,
            acked_saved_bytes: 0,
            compressed_frames: VecDeque::new(),
            recent_bytes: if is_bounded { Some((0, now)) } else { None },
            entries_end: 0,
            last_progress_at: now,
            child_bounds,
            entry_count: 0,
        }
    }

    pub fn send(&mut self, control: &Control) {
        let frame = codec::encode_control(control);
        self.produced_bytes += frame.len() as u64;
        let can_pass = matches!(
            control,
            Control::Keepalive | Control::Path(_) | Control::Roster(_) | Control::ReportsReceived
        );
        if self.is_holding() && !can_pass {
            self.held.push_back(Held::Control(frame))
        } else {
            self.push(frame)
        }
    }

    pub fn send_batch(&mut self, batch: Batch) {
        let is_long =
            self.link_bytes().is_some_and(|bytes| batch.frame.len() as u64 > bytes + WHOLE_FRAME_BYTES);
        let has_large_entries = self.is_slow() && batch.frame.len() > batch.keys.len() * SLOW_FRAME_BYTES;
        if self.is_holding() || is_long || has_large_entries {
            self.record_batch(&batch);
            self.held.push_back(Held::Entries(batch));
        } else {
            self.send_ahead(batch);
        }
    }

    /// Sends a batch before the held frames. It must have none of their keys, whose older entries would arrive later.
    pub fn send_ahead(&mut self, batch: Batch) {
        self.record_batch(&batch);
        self.push_entries(batch.frame, batch.saved_bytes);
    }

    fn record_batch(&mut self, batch: &Batch) {
        self.child_bounds = self.child_bounds.union(batch.bounds);
        self.entry_request_credit += batch.patch_count;
        self.entry_count += batch.keys.len() as u64;
        self.produced_bytes += (batch.frame.len() + batch.saved_bytes) as u64;
    }

    pub fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    pub fn holds_key(&self, key: &Key) -> bool {
        self.held.iter().any(|held| matches!(held, Held::Entries(batch) if batch.keys.contains(key)))
    }

    /// Sends the next fragment, and the messages that were waiting for it.
    pub fn send_fragment(&mut self) {
        let share = self
            .recent_bytes
            .map_or(0, |(bytes, _)| bytes / 4)
            .clamp(ACK_BYTES, codec::FRAGMENT_BYTES_MAX as u64);
        let Some(Held::Entries(batch)) = self.held.front_mut() else { return };
        let fragment = codec::encode_fragment(&batch.frame.split_to(batch.frame.len().min(share as usize)));
        if !batch.frame.is_empty() {
            return self.push_entries(fragment, 0);
        }
        let saved_bytes = batch.saved_bytes;
        self.push_entries(fragment, saved_bytes);
        self.held.pop_front();
        while let Some(Held::Control(frame)) = self.held.front() {
            self.push(frame.clone());
            self.held.pop_front();
        }
    }

    fn push_entries(&mut self, frame: Bytes, saved_bytes: usize) {
        self.push(frame);
        self.entries_end = self.sent_bytes;
        if saved_bytes > 0 {
            self.saved_bytes += saved_bytes as u64;
            self.compressed_frames.push_back((self.sent_bytes, self.saved_bytes));
        }
    }

    fn push(&mut self, frame: Bytes) {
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

    pub fn has_entries_in_flight(&self) -> bool {
        self.acked_bytes < self.entries_end
    }

    pub fn has_capacity(&self) -> bool {
        !self.is_holding() && self.is_window_open()
    }

    pub fn is_window_open(&self) -> bool {
        self.sent_bytes + self.saved_bytes - self.acked_bytes - self.acked_saved_bytes < self.window_bytes
            && self
                .link_bytes()
                .is_none_or(|bytes| self.sent_bytes - self.acked_bytes < bytes + WINDOW_BYTES_MIN)
    }

    pub fn is_slow(&self) -> bool {
        self.link_bytes().is_some_and(|bytes| bytes < SLOW_LINK_BYTES)
    }

    /// Returns what the link is taken to carry in `WINDOW_TIME`.
    fn link_bytes(&self) -> Option<u64> {
        self.recent_bytes
            .map(|(bytes, _)| bytes * if self.is_in_initial_sync { INITIAL_SYNC_FACTOR } else { 1 })
    }
}
