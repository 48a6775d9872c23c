//! The send queue for one peer.
//!
//! The queue is bounded and never sends a frame twice. When it is full, the connection is
//! closed, because anti-entropy sessions cannot tolerate a dropped frame, and blocking would stall the
//! protocol. The sessions restart on the next connection and transfer only the remaining differences.
//!
//! Best-effort frames, such as rumors (gossiped writes) and requests for single keys, may fill about half
//! of the queue. Further best-effort frames are dropped, so they never cause a disconnect.
//!
//! Frames leave in order, except that small urgent frames overtake a backlog: see [`Precedence`].

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use storage::Seq;
use thiserror::Error;

use crate::rules::{Rule, Rules};
use crate::wire::{self, Frame, Precedence, WireError};

/// The maximum number of bytes queued for one peer. An empty queue accepts a frame of any size.
pub const QUEUE_BYTES_MAX: usize = 64 << 20;
/// How long frames stay queued for an unreachable peer before they are dropped.
pub const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for one attempt to connect to one address.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection is considered dead after receiving no bytes for this long.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(24);

/// Frames of at most this size are batched into a single write.
pub const SMALL_FRAME_BYTES: usize = 16 << 10;
/// The approximate maximum size of a batch of small frames.
const BATCH_BYTES: usize = 64 << 10;

/// A frame to send.
#[derive(Clone, Debug)]
pub struct OutFrame {
    /// The encoded frame, between 1 byte and 4 MiB long.
    pub bytes: Bytes,
    /// The sequence number of the store write that must be durable before the frame is sent.
    pub required_seq: Seq,
    /// Whether the frame may be dropped. Such frames can use only half of the queue, which leaves capacity
    /// for the others.
    pub best_effort: bool,
    pub precedence: Precedence,
}

impl OutFrame {
    /// # Errors
    /// Returns an error if the frame is too large.
    pub fn encode(frame: &Frame, required_seq: Seq) -> Result<Self, WireError> {
        Ok(Self {
            bytes: wire::encode(frame)?,
            required_seq,
            best_effort: frame.is_best_effort(),
            precedence: frame.precedence(),
        })
    }

    fn can_overtake(&self) -> bool {
        self.precedence == Precedence::Urgent && self.bytes.len() <= SMALL_FRAME_BYTES
    }
}

/// The error returned when the queue has reached its frame or byte limit.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the queue for this peer is full")]
pub struct QueueFull;

/// A queue of outgoing frames, each stored with the time (of type `T`) at which it was queued.
///
/// Every disconnect starts a new generation and discards all frames that were queued or being written. Calls
/// that pass an old generation have no effect.
#[derive(Debug)]
pub struct SendQueue<T> {
    pending: VecDeque<(T, OutFrame)>,
    /// The number of frames that are queued or being written.
    frame_count: usize,
    total_bytes: usize,
    /// The size of the frames that have overtaken the first one.
    overtaking_bytes: usize,
    generation: u64,
}

/// Consecutive frames to write together.
#[derive(Debug)]
pub struct FrameBatch {
    pub frames: Vec<Bytes>,
    /// The total size of the frames.
    pub bytes: usize,
}

impl<T> Default for SendQueue<T> {
    fn default() -> Self {
        Self { pending: VecDeque::new(), frame_count: 0, total_bytes: 0, overtaking_bytes: 0, generation: 0 }
    }
}

impl<T: Copy> SendQueue<T> {
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns whether no frames are queued. Frames that are being written do not count.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Appends a frame, or returns `QueueFull` if that would exceed the given limits.
    pub fn push(
        &mut self,
        frame: OutFrame,
        now: T,
        frames_max: usize,
        bytes_max: usize,
    ) -> Result<(), QueueFull> {
        let length = frame.bytes.len();
        let limit = |max: usize| match (frame.best_effort, frame.can_overtake()) {
            (false, _) => max,
            (true, false) => max / 2,
            // A backlog must leave some room for the frames that overtake it.
            (true, true) => max / 2 + max / 16,
        };
        let too_many_frames = self.frame_count >= limit(frames_max);
        let too_many_bytes = self.total_bytes.saturating_add(length) > limit(bytes_max);
        if self.frame_count > 0 && (too_many_frames || too_many_bytes) {
            return Err(QueueFull);
        }
        self.frame_count += 1;
        self.total_bytes += length;
        self.pending.push_back((now, frame));
        Ok(())
    }

    /// Returns the position and the required sequence number of each frame that may overtake a backlog. If such frames
    /// alone could fill the link, they alternate with the backlog, so that sessions do not time out.
    fn overtakers(&self) -> impl Iterator<Item = (usize, Seq)> {
        let first_bytes = self.pending.front().map_or(0, |(_, first)| first.bytes.len());
        let is_allowed =
            self.total_bytes > BATCH_BYTES && self.overtaking_bytes < first_bytes.max(SMALL_FRAME_BYTES);
        let frames = self.pending.iter().map(|(_, frame)| frame);
        let candidates =
            frames.take_while(move |frame| is_allowed && frame.precedence != Precedence::Barrier);
        candidates
            .enumerate()
            .filter_map(|(index, frame)| frame.can_overtake().then_some((index, frame.required_seq)))
    }

    /// Returns the sequence number beyond `durable_seq` that another frame needs in order to overtake. The caller must
    /// not wait for it, because the link would idle during every flush.
    pub fn overtaking_required_seq(&self, durable_seq: Seq) -> Option<Seq> {
        self.overtakers().map(|(_, seq)| seq).find(|seq| *seq > durable_seq)
    }

    /// Returns the sequence number that must be durable before the first frame is sent. Returns `None` if the
    /// queue is empty or `generation` is stale.
    pub fn first_required_seq(&self, generation: u64) -> Option<Seq> {
        if generation != self.generation {
            return None;
        }
        self.pending.front().map(|(_, frame)| frame.required_seq)
    }

    /// Returns the highest sequence number that any queued frame is waiting for.
    pub fn max_required_seq(&self) -> Option<Seq> {
        self.pending.iter().map(|(_, frame)| frame.required_seq).max()
    }

    /// Returns the highest sequence number that any frame of the next batch is waiting for.
    pub fn batch_required_seq(&self, generation: u64) -> Option<Seq> {
        if generation != self.generation {
            return None;
        }
        let mut bytes = 0;
        let fits_batch = |(_, frame): &&(T, OutFrame)| {
            bytes += frame.bytes.len();
            bytes <= BATCH_BYTES
        };
        self.pending.iter().take_while(fits_batch).map(|(_, frame)| frame.required_seq).max()
    }

    /// Removes and returns the next batch, which is either one large frame or several small ones. The batch
    /// ends before the first frame whose store write is not durable yet.
    pub fn take_batch(&mut self, generation: u64, durable_seq: Seq, rules: Rules) -> FrameBatch {
        let mut batch = FrameBatch { frames: Vec::new(), bytes: 0 };
        if generation != self.generation {
            return batch;
        }
        loop {
            let index =
                self.overtakers().next().filter(|(_, seq)| *seq <= durable_seq).map_or(0, |(index, _)| index);
            let Some((_, frame)) = self.pending.get(index) else { break };
            let length = frame.bytes.len();
            let fits_batch = length <= SMALL_FRAME_BYTES && batch.bytes + length <= BATCH_BYTES;
            // A node sends only durable data. Otherwise a peer could receive a write that this node then
            // loses in a crash, and this node could reuse the write's ID (its *dot*). Only the simulator can
            // disable this rule.
            let must_wait = frame.required_seq > durable_seq && rules.is_enabled(Rule::NoDotReuse);
            if must_wait || !(batch.frames.is_empty() || fits_batch) {
                break;
            }
            if let Some((_, frame)) = self.pending.remove(index) {
                self.overtaking_bytes = if index == 0 { 0 } else { self.overtaking_bytes + length };
                batch.bytes += length;
                batch.frames.push(frame.bytes);
            }
        }
        batch
    }

    /// Releases the capacity used by a batch that has been written.
    pub fn mark_written(&mut self, generation: u64, batch: &FrameBatch) {
        if generation == self.generation {
            self.frame_count = self.frame_count.saturating_sub(batch.frames.len());
            self.total_bytes = self.total_bytes.saturating_sub(batch.bytes);
        }
    }

    /// Discards all frames, starts the next generation and returns the number of discarded frames. Does
    /// nothing if `generation` is stale.
    pub fn discard_generation(&mut self, generation: u64) -> usize {
        if generation != self.generation {
            return 0;
        }
        let dropped = self.frame_count;
        self.pending.clear();
        (self.frame_count, self.total_bytes, self.overtaking_bytes) = (0, 0, 0);
        self.generation += 1;
        dropped
    }

    /// Returns the time at which the first frame was queued.
    pub fn oldest_queued_at(&self) -> Option<T> {
        self.pending.front().map(|(queued_at, _)| *queued_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::QUEUE_FRAMES_MAX;

    fn best_effort_frame(number: u8, length: usize, precedence: Precedence) -> OutFrame {
        let bytes = vec![number; length].into();
        OutFrame { bytes, required_seq: Seq(0), best_effort: true, precedence }
    }

    /// Queues frames of these lengths, and returns their positions in the order in which they leave.
    fn sending_order(frames: &[(usize, Precedence)]) -> Vec<u8> {
        let (mut queue, mut order) = (SendQueue::default(), Vec::new());
        for (number, (length, precedence)) in (0..).zip(frames) {
            queue.push(best_effort_frame(number, *length, *precedence), (), 100, usize::MAX).unwrap();
        }
        while !queue.is_empty() {
            let batch = queue.take_batch(0, Seq(0), Rules::default());
            order.extend(batch.frames.iter().map(|frame| frame[0]));
            queue.mark_written(0, &batch);
        }
        order
    }

    #[test]
    fn small_urgent_frames_overtake_a_backlog_but_no_barrier() {
        use Precedence::{Barrier, Ordinary, Urgent};
        let frames =
            [(1 << 20, Urgent), (9, Ordinary), (9, Urgent), (9, Barrier), (1 << 20, Ordinary), (9, Urgent)];
        assert_eq!(sending_order(&frames), [2, 0, 1, 3, 5, 4]);
    }

    #[test]
    fn urgent_frames_do_not_starve_the_backlog() {
        let mut frames = vec![(2 * SMALL_FRAME_BYTES, Precedence::Ordinary); 2];
        frames.extend([(SMALL_FRAME_BYTES, Precedence::Urgent); 9]);
        assert_eq!(sending_order(&frames)[..7], [2, 3, 0, 4, 5, 1, 6]);
    }

    #[test]
    fn urgent_frame_finds_room_behind_a_backlog_and_overtakes_once_it_is_durable() {
        let mut queue = SendQueue::default();
        let mut push = |frame| queue.push(frame, (), QUEUE_FRAMES_MAX, QUEUE_BYTES_MAX);
        while push(best_effort_frame(0, 1 << 20, Precedence::Urgent)).is_ok() {}
        push(OutFrame { required_seq: Seq(5), ..best_effort_frame(1, 9, Precedence::Urgent) }).unwrap();
        assert_eq!(queue.overtaking_required_seq(Seq(4)), Some(Seq(5)));
        let sent = [4, 5].map(|seq| queue.take_batch(0, Seq(seq), Rules::default()).bytes);
        assert_eq!(sent, [1 << 20, 9]);
    }
}
