//! The replies of a connection, from their creation until they are sent.
//!
//! A command does not wait for the disk. Its reply is buffered together with the acknowledgements of its writes, and
//! [`Output::acknowledge`] waits for all of them before anything is sent. A pipeline therefore needs one flush.

use std::collections::VecDeque;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;

use service::Acknowledgement;
use tokio::time::Instant;

use crate::DecisionTimeout;
use crate::error::CommandError;
use crate::fallbacks;
use crate::memory::MemoryCharge;
use crate::metrics::Metrics;
use crate::reply::{Protocol, Reply};
use crate::retries::{self, RetryGuard};

/// The maximum size of the reply to one command.
const REPLY_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Once this much output waits for the client, no more commands run. Many clients send a whole pipeline before they
/// read, so a small limit would block both sides.
const UNSENT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Once this much output waits for the client, further commands run only if the client might otherwise block.
const BACKLOG_BYTES_MIN: usize = 64 * 1024;
/// A reply up to this size is never refused, so that the client always learns the result of a write.
const SMALL_REPLY_BYTES_MAX: usize = 64;
/// Once this much output waits for acknowledgements, it is sent before more commands run.
const HELD_BYTES_MAX: usize = 256 * 1024;
const HELD_WRITES_MAX: usize = 4_096;
/// Small replies that wait for the client share blocks of up to this size.
const SHARED_BLOCK_BYTES_MAX: usize = 16 * 1024;

/// A write on which one or more adjacent replies depend.
struct HeldWrite {
    /// The position of those replies in the buffer.
    position: Range<usize>,
    reply_count: usize,
    prevents_fallback: bool,
    acknowledgement: Acknowledgement,
}

pub(crate) struct Output {
    pub protocol: Protocol,
    pub retry_guard: RetryGuard,
    /// Whether the current command needs the errors of [`fallbacks`].
    pub prevents_fallback: bool,
    /// The replies that may not be sent yet.
    buffer: Vec<u8>,
    /// The replies that may be sent. One growing buffer would leave several times their size to the allocator.
    blocks: VecDeque<Vec<u8>>,
    /// The total size of `blocks`.
    block_bytes: usize,
    /// How much of the first block has been sent.
    sent_bytes: usize,
    held_writes: Vec<HeldWrite>,
    current_writes: Vec<Acknowledgement>,
    /// The size of the parts that the current command has collected for its reply.
    current_bytes: usize,
    memory: MemoryCharge,
    is_over_budget: bool,
    metrics: Arc<Metrics>,
}

impl Output {
    pub fn new(memory: MemoryCharge, metrics: Arc<Metrics>, decision_timeout: Arc<DecisionTimeout>) -> Self {
        Self {
            protocol: Protocol::Resp2,
            retry_guard: RetryGuard::new(decision_timeout),
            prevents_fallback: false,
            buffer: Vec::new(),
            blocks: VecDeque::new(),
            block_bytes: 0,
            sent_bytes: 0,
            held_writes: Vec::new(),
            current_writes: Vec::new(),
            current_bytes: 0,
            memory,
            is_over_budget: false,
            metrics,
        }
    }

    /// Makes the reply to the current command wait for a write.
    pub fn hold_for(&mut self, acknowledgement: Option<Acknowledgement>) {
        self.current_writes.extend(acknowledgement);
    }

    /// Checks that the current command's reply may grow by `size` bytes, and reserves the memory.
    pub fn reserve(&mut self, size: usize) -> Result<(), CommandError> {
        if self.current_bytes + size > REPLY_BYTES_MAX {
            return Err(CommandError::refused(format!(
                "the reply would exceed {REPLY_BYTES_MAX} bytes; request fewer keys at a time"
            )));
        }
        self.memory.set(self.len() + self.current_bytes + size).map_err(CommandError::from)
    }

    /// Accepts a part of the current command's reply, unless it exceeds a limit.
    pub fn admit(&mut self, part: Reply) -> Result<Reply, CommandError> {
        let size = part.size();
        if size > SMALL_REPLY_BYTES_MAX {
            self.reserve(size)?;
        }
        self.current_bytes += size;
        Ok(part)
    }

    /// Accepts a part of the current command's reply, whatever its size.
    pub fn admit_unchecked(&mut self, part: Reply) -> Reply {
        self.current_bytes += part.size();
        part
    }

    /// Takes back a part that was accepted.
    pub fn withdraw(&mut self, part: &Reply) {
        self.current_bytes = self.current_bytes.saturating_sub(part.size());
    }

    /// Appends the reply to the current command.
    pub fn push(&mut self, reply: &Reply) {
        self.push_all(std::slice::from_ref(reply));
    }

    /// Appends the replies to commands that ran together.
    pub fn push_all(&mut self, replies: &[Reply]) {
        let start = self.buffer.len();
        // Growing in steps would leave several times the size of a large reply to the allocator.
        self.buffer.reserve(replies.iter().map(Reply::size).sum());
        self.retry_guard.record_replies(replies);
        for reply in replies {
            let without_fallback = match reply {
                Reply::Error(error) if self.prevents_fallback => Some(fallbacks::to_reply(error.clone())),
                _ => None,
            };
            let reply = without_fallback.as_ref().unwrap_or(reply);
            let without_retry = self.retry_guard.replace(reply);
            let reply = without_retry.as_ref().unwrap_or(reply);
            self.record_errors(reply);
            reply.encode(self.protocol, &mut self.buffer);
        }
        let position = start..self.buffer.len();
        let hold = |acknowledgement| HeldWrite {
            position: position.clone(),
            reply_count: replies.len(),
            prevents_fallback: self.prevents_fallback,
            acknowledgement,
        };
        self.held_writes.extend(self.current_writes.drain(..).map(hold));
        self.current_bytes = 0;
        self.is_over_budget = self.memory.set(self.len()).is_err();
    }

    fn record_errors(&self, reply: &Reply) {
        match reply {
            Reply::Error(error) | Reply::Malformed(error) => self.metrics.record_error(error),
            Reply::Array(replies) => replies.iter().for_each(|reply| self.record_errors(reply)),
            _ => {}
        }
    }

    /// Appends notifications, which wait for nothing.
    pub fn push_messages(&mut self, messages: &Reply) {
        self.push(messages);
        self.release();
    }

    /// Waits for the writes of all commands so far, and releases their replies. If a write fails, an error replaces
    /// its command's reply.
    pub async fn acknowledge(&mut self) {
        let started_at = (!self.held_writes.is_empty()).then(Instant::now);
        // A replacement moves the later replies, so this goes backwards.
        let mut replaced_start = None;
        let deadline = self.retry_guard.deadline();
        while let Some(HeldWrite { position, reply_count, prevents_fallback, mut acknowledgement }) =
            self.held_writes.pop()
        {
            let error = match retries::until(deadline, Pin::new(&mut acknowledgement)).await {
                Some(Ok(_)) => continue,
                Some(Err(error)) => CommandError::unacknowledged(error),
                None => retries::overdue(),
            };
            if replaced_start.replace(position.start) != Some(position.start) {
                let reply = if prevents_fallback { fallbacks::to_reply(error) } else { Reply::Error(error) };
                let mut encoded = Vec::new();
                for _ in 0..reply_count {
                    self.record_errors(&reply);
                    reply.encode(self.protocol, &mut encoded);
                }
                self.buffer.splice(position, encoded);
            }
        }
        if let Some(started_at) = started_at {
            self.retry_guard.record_wait(started_at);
        }
        self.release();
    }

    fn release(&mut self) {
        self.retry_guard.record_release();
        let mut replies = std::mem::take(&mut self.buffer);
        // The budget covers only the length, and a buffer that has grown in steps can have twice that capacity. Shrinking it
        // in place would not return the rest to the allocator.
        if replies.capacity() - replies.len() > SHARED_BLOCK_BYTES_MAX {
            replies = replies.as_slice().to_vec();
        }
        self.block_bytes += replies.len();
        match self.blocks.back_mut() {
            Some(last) if last.len() + replies.len() <= SHARED_BLOCK_BYTES_MAX => last.extend(replies),
            _ if replies.is_empty() => {}
            _ => self.blocks.push_back(replies),
        }
    }

    fn len(&self) -> usize {
        self.block_bytes + self.buffer.len()
    }

    /// Returns whether [`Self::acknowledge`] should be called before the next command.
    pub fn should_acknowledge(&self) -> bool {
        // Only writes gain from a long batch, because they share a flush.
        let bytes_max = if self.held_writes.is_empty() { BACKLOG_BYTES_MIN } else { HELD_BYTES_MAX };
        self.buffer.len() >= bytes_max
            || self.held_writes.len() >= HELD_WRITES_MAX
            || self.is_full()
            || self.retry_guard.has_late_replies()
    }

    /// Returns whether the client must read some replies before more commands run.
    pub fn is_full(&self) -> bool {
        self.is_over_budget || self.len() >= UNSENT_BYTES_MAX
    }

    pub fn has_backlog(&self) -> bool {
        self.len() >= BACKLOG_BYTES_MIN
    }

    /// Returns the next bytes to send.
    pub fn sendable(&self) -> &[u8] {
        self.blocks.front().and_then(|block| block.get(self.sent_bytes..)).unwrap_or_default()
    }

    /// Removes bytes that were sent.
    pub fn advance(&mut self, sent_bytes: usize) {
        self.sent_bytes += sent_bytes;
        if self.sendable().is_empty() {
            self.blocks.pop_front();
            self.block_bytes -= std::mem::take(&mut self.sent_bytes);
            self.is_over_budget = self.memory.set(self.len()).is_err();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use listener::MemoryBudget;
    use service::ServiceError;

    use super::*;

    #[test]
    fn replies_wait_for_their_writes_and_report_each_failure_once() {
        let memory =
            MemoryCharge::new(&MemoryBudget::new(service::Resource::ResponseMemory, 1), Default::default());
        let mut output = Output::new(memory, Arc::default(), Arc::new(DecisionTimeout::new(|limit| limit)));
        let failure = || Err(ServiceError::NotAnInteger);
        for results in [
            vec![failure()],
            vec![Ok(Default::default())],
            vec![failure(), Ok(Default::default()), failure()],
            vec![],
        ] {
            results.into_iter().for_each(|result| output.hold_for(Some(async { result }.boxed())));
            output.push(&Reply::OK);
        }
        output.hold_for(Some(async move { failure() }.boxed()));
        output.push_all(&[Reply::OK, Reply::OK]);
        assert_eq!(output.sendable(), b"");
        output.acknowledge().now_or_never().unwrap();
        let error = "-ERR value is not an integer or out of range\r\n";
        let expected = format!("{error}+OK\r\n").repeat(2) + &error.repeat(2);
        assert_eq!(output.sendable(), expected.as_bytes());
    }
}
