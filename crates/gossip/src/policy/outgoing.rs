//! What goes out to one peer: the frames that wait for it, and the pauses between attempts to connect.
//!
//! Frames are bounded, in order, and never sent twice. A full queue ends the connection. Sessions rest on the order of frames, so
//! none may be dropped, and waiting would stop the protocol. Sessions begin again on the next connection and find only what is left.
//! Frames that may be lost, such as rumors and questions, fill half of a queue at most and are dropped beyond that: they never end
//! a connection.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use storage::Seq;
use thiserror::Error;

/// Most frames waiting for one peer, those being written included.
pub const QUEUE_FRAMES_MAX: usize = 1_024;
/// Most bytes waiting for one peer; a single frame always fits into an empty queue.
pub const QUEUE_BYTES_MAX: usize = 64 << 20;
/// How long frames may wait for a peer that cannot be reached before they are dropped.
pub const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long one attempt to connect to one address may take.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Without a byte from the other side for so long, a connection is taken for dead.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(24);
/// First pause after a failed attempt to connect.
pub const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Longest pause between attempts to connect.
pub const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A connection that lived for so long makes the next attempts quick again.
const BACKOFF_RESET_LIFETIME: Duration = Duration::from_secs(1);

/// Frames up to this many bytes are taken, and written, together.
pub const SMALL_FRAME_BYTES: usize = 16 << 10;
/// Small frames are taken together up to about this many bytes.
const BATCH_BYTES: usize = 64 << 10;

/// A frame to send.
#[derive(Clone, Debug)]
pub struct OutFrame {
    /// The frame, 1 byte to 4 MiB.
    pub bytes: Bytes,
    /// The write that must be durable before the frame may leave.
    pub after: Seq,
    /// Whether nothing that follows rests on it: then it takes no more than half of the room there is, so that however many
    /// of them there are, the others find some.
    pub best_effort: bool,
}

/// As many frames or bytes wait for the peer as may. The queue is as it was.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the queue for this peer is full")]
pub struct QueueFull;

/// The queue, with the instant `T` at which each frame came. Each loss of the connection begins a new generation: what was queued
/// or being written before it is gone, and can neither be taken nor be counted as written afterwards.
#[derive(Debug)]
pub struct SendQueue<T> {
    pending: VecDeque<(T, OutFrame)>,
    /// Frames waiting and frames being written.
    frames: usize,
    bytes: usize,
    generation: u64,
}

/// A run of frames to write.
#[derive(Debug)]
pub struct FrameBatch {
    /// The frames, in order.
    pub frames: Vec<Bytes>,
    /// Their bytes, together.
    pub bytes: usize,
}

impl<T> Default for SendQueue<T> {
    fn default() -> Self {
        Self { pending: VecDeque::new(), frames: 0, bytes: 0, generation: 0 }
    }
}

impl<T: Copy> SendQueue<T> {
    /// The generation of what is queued now.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Whether no frame waits.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Takes a frame, if there is room for it among so many frames and bytes.
    ///
    /// # Errors
    /// There is none.
    pub fn push(
        &mut self,
        frame: OutFrame,
        now: T,
        (frames_max, bytes_max): (usize, usize),
    ) -> Result<(), QueueFull> {
        let length = frame.bytes.len();
        let divisor = if frame.best_effort { 2 } else { 1 };
        let too_many_frames = self.frames >= frames_max / divisor;
        let too_many_bytes = self.bytes.saturating_add(length) > bytes_max / divisor;
        if self.frames > 0 && (too_many_frames || too_many_bytes) {
            return Err(QueueFull);
        }
        self.frames += 1;
        self.bytes += length;
        self.pending.push_back((now, frame));
        Ok(())
    }

    /// The write that the first frame waits for; `None` when no frame waits, or none of this
    /// generation ever will.
    pub fn first_required_seq(&self, generation: u64) -> Option<Seq> {
        if generation != self.generation {
            return None;
        }
        self.pending.front().map(|(_, frame)| frame.after)
    }

    /// The latest write that any frame waits for.
    pub fn max_required_seq(&self) -> Option<Seq> {
        self.pending.iter().map(|(_, frame)| frame.after).max()
    }

    /// The latest write that any frame of the next run waits for.
    pub fn batch_required_seq(&self, generation: u64) -> Option<Seq> {
        if generation != self.generation {
            return None;
        }
        let mut bytes = 0;
        let fits_batch = |(_, frame): &&(T, OutFrame)| {
            bytes += frame.bytes.len();
            bytes <= BATCH_BYTES
        };
        self.pending.iter().take_while(fits_batch).map(|(_, frame)| frame.after).max()
    }

    /// Takes frames that may leave once `durable` is: one large frame, or a run of small ones.
    pub fn take_batch(&mut self, generation: u64, durable: Seq) -> FrameBatch {
        let mut batch = FrameBatch { frames: Vec::new(), bytes: 0 };
        if generation != self.generation {
            return batch;
        }
        while let Some((_, frame)) = self.pending.front() {
            let length = frame.bytes.len();
            let fits_batch = length <= SMALL_FRAME_BYTES && batch.bytes + length <= BATCH_BYTES;
            if frame.after > durable || !(batch.frames.is_empty() || fits_batch) {
                break;
            }
            if let Some((_, frame)) = self.pending.pop_front() {
                batch.bytes += length;
                batch.frames.push(frame.bytes);
            }
        }
        batch
    }

    /// Makes the room of written frames free again.
    pub fn mark_written(&mut self, generation: u64, batch: &FrameBatch) {
        if generation == self.generation {
            self.frames = self.frames.saturating_sub(batch.frames.len());
            self.bytes = self.bytes.saturating_sub(batch.bytes);
        }
    }

    /// Drops everything of this generation and begins the next; says how many frames were dropped.
    /// Does nothing when the generation is over already.
    pub fn discard_generation(&mut self, generation: u64) -> usize {
        if generation != self.generation {
            return 0;
        }
        let dropped = self.frames;
        self.pending.clear();
        (self.frames, self.bytes) = (0, 0);
        self.generation += 1;
        dropped
    }

    /// Since when the first frame waits.
    pub fn oldest_queued_at(&self) -> Option<T> {
        self.pending.front().map(|(queued_at, _)| *queued_at)
    }
}

/// The pause before the next attempt to connect: doubles up to a limit.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    next: Duration,
    min: Duration,
    max: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self::new(BACKOFF_MIN, BACKOFF_MAX)
    }
}

impl Backoff {
    /// Between these two.
    pub fn new(min: Duration, max: Duration) -> Self {
        Self { next: min, min, max }
    }

    /// The next attempts are quick again.
    pub fn reset(&mut self) {
        self.next = self.min;
    }

    /// A connection has ended that lived for so long.
    pub fn record_disconnect(&mut self, lifetime: Duration) {
        if lifetime >= BACKOFF_RESET_LIFETIME {
            self.reset();
        }
    }

    /// The peer does not want to be asked soon.
    pub fn set_to_max(&mut self) {
        self.next = self.max;
    }

    /// This share of the pause that is due: at random between a half and 1, so that peers of a node that returns do not all knock
    /// at once.
    pub fn next_delay(&mut self, jitter: f64) -> Duration {
        let delay = self.next.mul_f64(jitter);
        self.next = self.next.saturating_mul(2).min(self.max);
        delay
    }
}
