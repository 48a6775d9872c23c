//! Writes a peer's queued frames (protocol messages) to the outbound connection. A frame that
//! depends on local store writes waits until they are durable. The sequence number of the last of those
//! writes is the frame's *required sequence number*.
//!
//! The send queue starts a new *generation* after each disconnect. A connection is bound to one generation,
//! so it never takes frames that were queued for the next connection.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt, StreamExt};
use gossip::capabilities::Capabilities;
use gossip::compression::FrameCompressor;
use gossip::policy::outgoing::FrameBatch;
use gossip::rules::Rules;
use gossip::wire;
use storage::Seq;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep_until};

use super::counters::increment_by;
use super::dial::{FrameReader, OutboundConnection};
use super::events::{DisconnectReason, InboxClosed, TransportEvent};
use super::peer::Peer;
use super::shared::Shared;
use super::stream::{classify_read_error, write_frames, write_keepalive};
use crate::closer::Closer;
use crate::tls::Writer;

/// Sends the `Dialed` event to the driver (the code that runs the protocol), then writes frames until the
/// connection closes. Returns the reason for closing.
pub(super) async fn serve(
    peer: &Peer,
    shared: &Shared,
    connection: OutboundConnection,
    closer: &Closer,
    queue_generation: u64,
) -> DisconnectReason {
    let OutboundConnection { mut reader, writer, auth, welcome, capabilities } = connection;
    let dialed_event =
        TransportEvent::Dialed { peer: peer.id, incarnation: welcome.incarnation, capabilities };
    let mut sender = FrameSender::new(peer, shared, writer, queue_generation, capabilities);
    let sending = async {
        match sender.sink.with_keepalives(shared.send_event(dialed_event)).await {
            Ok(Ok(())) => sender.send_all().await,
            Ok(Err(InboxClosed)) => DisconnectReason::ShuttingDown,
            Err(error) => classify_write_error(&error),
        }
    };
    let serving = async {
        tokio::select! {
            reason = sending => reason,
            reason = read_keepalives(&mut reader, shared) => reason,
            reason = closer.closed() => reason,
            reason = shared.wait_until_certificate_rejected(&auth) => reason,
        }
    };
    // The node is isolated while it simulates a network partition.
    shared.isolation.run_unless_isolated(serving).await.unwrap_or(DisconnectReason::Isolated)
}

/// Reads keepalives until the connection closes. Any other frame from the peer is a protocol error on this
/// connection.
async fn read_keepalives(reader: &mut FrameReader, shared: &Shared) -> DisconnectReason {
    loop {
        match reader.next().await {
            None => return DisconnectReason::ClosedByPeer,
            Some(Ok(frame)) if frame.is_empty() => {}
            Some(Ok(_)) => return DisconnectReason::BadInput,
            Some(Err(error)) => {
                let (reason, bad_input_kind) = classify_read_error(&error);
                if let Some(bad_input_kind) = bad_input_kind {
                    shared.counters.record_bad_input(bad_input_kind);
                }
                return reason;
            }
        }
    }
}

/// Moves frames from the send queue to the connection. The source and sink are separate so that the sink can
/// send keepalives while the source waits.
struct FrameSender<'a> {
    source: BatchSource<'a>,
    sink: FrameSink<'a>,
}

impl<'a> FrameSender<'a> {
    fn new(
        peer: &'a Peer,
        shared: &'a Shared,
        writer: Writer,
        queue_generation: u64,
        capabilities: Capabilities,
    ) -> Self {
        let interval = shared.limits.keepalive_interval;
        let mut keepalive_timer = interval_at(Instant::now() + interval, interval);
        keepalive_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let source = BatchSource { peer, shared, queue_generation, durable_seq: None };
        FrameSender {
            source,
            sink: FrameSink {
                peer,
                shared,
                writer,
                queue_generation,
                keepalive_timer,
                buffer: BytesMut::new(),
                compressor: capabilities.contains(Capabilities::COMPRESSION).then(FrameCompressor::default),
            },
        }
    }

    async fn send_all(self) -> DisconnectReason {
        let delay = self.source.shared.limits.send_delay;
        if delay.is_zero() { self.send_immediately().await } else { self.send_delayed(delay).await }
    }

    async fn send_immediately(mut self) -> DisconnectReason {
        loop {
            let batch = match self.sink.with_keepalives(self.source.next()).await {
                Ok(SendStep::Batch(batch)) => batch,
                Ok(SendStep::Shutdown) => return self.sink.finish().await,
                Ok(SendStep::Disconnect(reason)) => return reason,
                Err(error) => return classify_write_error(&error),
            };
            if let Err(error) = self.sink.send(&batch).await {
                return classify_write_error(&error);
            }
        }
    }

    /// Writes each batch after `delay`, which simulates network latency in tests and benchmarks. The channel
    /// needs no bound, because delayed batches still count against the send queue's limits.
    async fn send_delayed(self, delay: Duration) -> DisconnectReason {
        let FrameSender { mut source, mut sink } = self;
        let (delayed_sender, mut delayed_receiver) = mpsc::unbounded_channel();
        let dequeuing = async {
            loop {
                let step = source.next().await;
                let is_last = !matches!(step, SendStep::Batch(_));
                if delayed_sender.send((Instant::now() + delay, step)).is_err() || is_last {
                    return std::future::pending().await;
                }
            }
        };
        let writing = async {
            loop {
                let next_due_step = async {
                    let (due_at, step) = delayed_receiver.recv().await?;
                    sleep_until(due_at).await;
                    Some(step)
                };
                let result = match sink.with_keepalives(next_due_step).await {
                    Ok(Some(SendStep::Batch(batch))) => sink.send(&batch).await,
                    Ok(Some(SendStep::Disconnect(reason))) => return reason,
                    Ok(Some(SendStep::Shutdown) | None) => return sink.finish().await,
                    Err(error) => Err(error),
                };
                if let Err(error) = result {
                    return classify_write_error(&error);
                }
            }
        };
        tokio::select! {
            reason = writing => reason,
            reason = dequeuing => reason,
        }
    }
}

/// The next action on the connection.
enum SendStep {
    /// Write these frames.
    Batch(FrameBatch),
    /// The transport is shutting down and the queue is empty.
    Shutdown,
    /// Close the connection. The next frame depends on a store write that will never be durable.
    Disconnect(DisconnectReason),
}

/// Takes frames from the send queue. Each frame is released once its required store writes are durable.
struct BatchSource<'a> {
    peer: &'a Peer,
    shared: &'a Shared,
    queue_generation: u64,
    /// All store writes up to this sequence number are known to be durable.
    durable_seq: Option<Seq>,
}

impl BatchSource<'_> {
    /// Waits for the next batch that can be sent. Cancel-safe: frames stay queued until they are returned.
    async fn next(&mut self) -> SendStep {
        loop {
            let first_required_seq = self.peer.state.lock().queue.first_required_seq(self.queue_generation);
            match first_required_seq {
                Some(required_seq) => match self.wait_durable(required_seq).await {
                    Ok(durable_seq) => {
                        let durable_seq = self.advance_durable_seq_without_waiting(durable_seq);
                        let queue = &mut self.peer.state.lock().queue;
                        let batch = queue.take_batch(
                            self.queue_generation,
                            durable_seq,
                            // Enforce all safety rules. Only the simulator disables any.
                            Rules::default(),
                        );
                        return SendStep::Batch(batch);
                    }
                    Err(reason) => return SendStep::Disconnect(reason),
                },
                None if self.shared.shutdown_started.is_cancelled() => return SendStep::Shutdown,
                None => tokio::select! {
                    () = self.peer.wake.notified() => {}
                    () = self.shared.shutdown_started.cancelled() => {}
                },
            }
        }
    }

    /// Waits until `required_seq` is durable, and returns the highest sequence number known to be durable.
    async fn wait_durable(&mut self, required_seq: Seq) -> Result<Seq, DisconnectReason> {
        if let Some(durable_seq) = self.durable_seq
            && durable_seq >= required_seq
        {
            return Ok(durable_seq);
        }
        match self.shared.durability_gate.wait_durable(required_seq).await {
            Ok(()) => {
                self.durable_seq = Some(required_seq);
                Ok(required_seq)
            }
            Err(reason) => {
                tracing::error!(peer = %self.peer.id, "dropping a frame whose write cannot be made durable: {reason}");
                Err(DisconnectReason::NotDurable)
            }
        }
    }

    /// Checks, without waiting, whether all writes that the next batch requires are durable. If so, advances
    /// `durable_seq` to cover them, so that small frames that waited for the same disk flush are sent
    /// together. Returns the resulting `durable_seq`.
    fn advance_durable_seq_without_waiting(&mut self, mut durable_seq: Seq) -> Seq {
        let is_durable =
            |seq: &Seq| self.shared.durability_gate.wait_durable(*seq).now_or_never() == Some(Ok(()));
        let batch_required_seq = self.peer.state.lock().queue.batch_required_seq(self.queue_generation);
        durable_seq =
            batch_required_seq.filter(|seq| *seq > durable_seq && is_durable(seq)).unwrap_or(durable_seq);
        let overtaking_seq = |durable_seq| self.peer.state.lock().queue.overtaking_required_seq(durable_seq);
        while let Some(seq) = overtaking_seq(durable_seq).filter(is_durable) {
            durable_seq = seq;
        }
        *self.durable_seq.insert(durable_seq)
    }
}

/// Writes frames and periodic keepalives to a connection.
struct FrameSink<'a> {
    peer: &'a Peer,
    shared: &'a Shared,
    writer: Writer,
    queue_generation: u64,
    keepalive_timer: Interval,
    buffer: BytesMut,
    /// `None` if the connection does not use compression.
    compressor: Option<FrameCompressor>,
}

impl FrameSink<'_> {
    /// Awaits `future` while sending periodic keepalives.
    async fn with_keepalives<T>(&mut self, future: impl Future<Output = T>) -> io::Result<T> {
        tokio::pin!(future);
        loop {
            tokio::select! {
                output = &mut future => return Ok(output),
                _ = self.keepalive_timer.tick() => {
                    write_keepalive(&mut self.writer, self.shared.limits.write_timeout).await?;
                }
            }
        }
    }

    async fn send(&mut self, batch: &FrameBatch) -> io::Result<()> {
        let compressed: Option<Vec<Bytes>> = self.compressor.as_mut().map(|compressor| {
            let compress = |frame: &Bytes| {
                let compressed = wire::is_session_frame(frame).then(|| compressor.compress(frame));
                compressed.flatten().unwrap_or_else(|| frame.clone())
            };
            batch.frames.iter().map(compress).collect()
        });
        let frames = compressed.as_deref().unwrap_or(&batch.frames);
        let write_timeout = self.shared.limits.write_timeout;
        write_frames(&mut self.writer, frames, &mut self.buffer, write_timeout).await?;
        self.peer.state.lock().queue.mark_written(self.queue_generation, batch);
        increment_by(&self.shared.counters.frames_out, frames.len());
        increment_by(&self.shared.counters.bytes_out, frames.iter().map(Bytes::len).sum());
        Ok(())
    }

    /// Shuts down the write half after the last frame. Returns only if the shutdown fails.
    async fn finish(&mut self) -> DisconnectReason {
        match self.writer.shutdown().await {
            // Wait for the peer to close its side, which shows that it has read every frame.
            // `read_keepalives` detects the close and ends `serve`.
            Ok(()) => std::future::pending().await,
            Err(error) => classify_write_error(&error),
        }
    }
}

fn classify_write_error(error: &io::Error) -> DisconnectReason {
    match error.kind() {
        io::ErrorKind::TimedOut => DisconnectReason::WriteTimeout,
        _ => DisconnectReason::ConnectionError,
    }
}
