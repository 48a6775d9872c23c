//! Sending on one connection: frames in order, each only once what it tells of is durable.

use std::io;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::{FutureExt, StreamExt};
use gossip::policy::outgoing::FrameBatch;
use storage::Seq;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep_until};
use tokio_util::sync::CancellationToken;

use super::counters::increment_by;
use super::dial::{FrameReader, OutboundConnection};
use super::events::{DisconnectReason, InboxClosed, TransportEvent};
use super::peer::Peer;
use super::shared::{Shared, lock};
use super::stream::{classify_read_error, write_frames, write_keepalive};
use crate::tls::Writer;

/// Tells the driver of the connection and sends until it ends; says why it did.
pub(super) async fn serve(
    peer: &Peer,
    shared: &Shared,
    connection: OutboundConnection,
    closer: &Closer,
    generation: u64,
) -> DisconnectReason {
    let OutboundConnection { mut reader, writer, auth, welcome, wire_version } = connection;
    let dialed_event =
        TransportEvent::Dialed { peer: peer.id, incarnation: welcome.incarnation, wire_version };
    let mut sender = FrameSender::new(peer, shared, writer, generation);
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
            reason = shared.wait_until_untrusted(&auth) => reason,
        }
    };
    shared.isolation.run_unless_active(serving).await.unwrap_or(DisconnectReason::Isolated)
}

/// The other side says nothing on this connection but that it is alive.
async fn read_keepalives(reader: &mut FrameReader, shared: &Shared) -> DisconnectReason {
    loop {
        match reader.next().await {
            None => return DisconnectReason::ClosedByPeer,
            Some(Ok(frame)) if frame.is_empty() => {}
            Some(Ok(_)) => return DisconnectReason::BadInput,
            Some(Err(error)) => {
                let (reason, kind) = classify_read_error(&error);
                if let Some(kind) = kind {
                    shared.counters.record_bad_input(kind);
                }
                return reason;
            }
        }
    }
}

/// The two halves of sending, so that one can go on while the other waits.
struct FrameSender<'a> {
    source: BatchSource<'a>,
    sink: FrameSink<'a>,
}

impl<'a> FrameSender<'a> {
    fn new(peer: &'a Peer, shared: &'a Shared, writer: Writer, generation: u64) -> Self {
        let interval = shared.limits.keepalive_interval;
        let mut keepalive = interval_at(Instant::now() + interval, interval);
        keepalive.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let source = BatchSource { peer, shared, generation, durable_seq: None };
        FrameSender {
            source,
            sink: FrameSink { peer, shared, writer, generation, keepalive, buffer: BytesMut::new() },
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

    /// Batches on their way count as waiting in the queue, which bounds them.
    async fn send_delayed(self, delay: Duration) -> DisconnectReason {
        let FrameSender { mut source, mut sink } = self;
        let (delayed_sender, mut delayed_receiver) = mpsc::unbounded_channel();
        let dequeuing = async {
            loop {
                let next = source.next().await;
                let is_last = !matches!(next, SendStep::Batch(_));
                if delayed_sender.send((Instant::now() + delay, next)).is_err() || is_last {
                    return std::future::pending().await;
                }
            }
        };
        let writing = async {
            loop {
                let next_due = async {
                    let (due_at, next) = delayed_receiver.recv().await?;
                    sleep_until(due_at).await;
                    Some(next)
                };
                let result = match sink.with_keepalives(next_due).await {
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

/// What is to be done next.
enum SendStep {
    /// These are to be written.
    Batch(FrameBatch),
    /// The transport is stopping and nothing waits.
    Shutdown,
    /// The first frame that waits can never leave.
    Disconnect(DisconnectReason),
}

/// Takes frames from the queue as they become durable.
struct BatchSource<'a> {
    peer: &'a Peer,
    shared: &'a Shared,
    generation: u64,
    /// All writes up to this one are known to be durable.
    durable_seq: Option<Seq>,
}

impl BatchSource<'_> {
    /// Waits for frames that may leave. What was not handed out stays queued if this is dropped.
    async fn next(&mut self) -> SendStep {
        loop {
            let first_required_seq = lock(&self.peer.state).queue.first_required_seq(self.generation);
            match first_required_seq {
                Some(required_seq) => match self.wait_durable(required_seq).await {
                    Ok(durable_seq) => {
                        let durable_seq = self.advance_durable_seq(durable_seq);
                        return SendStep::Batch(
                            lock(&self.peer.state).queue.take_batch(self.generation, durable_seq),
                        );
                    }
                    Err(reason) => return SendStep::Disconnect(reason),
                },
                None if self.shared.closing.is_cancelled() => return SendStep::Shutdown,
                None => tokio::select! {
                    () = self.peer.wake.notified() => {}
                    () = self.shared.closing.cancelled() => {}
                },
            }
        }
    }

    /// Waits until the write is durable.
    async fn wait_durable(&mut self, required_seq: Seq) -> Result<Seq, DisconnectReason> {
        if let Some(durable_seq) = self.durable_seq
            && durable_seq >= required_seq
        {
            return Ok(durable_seq);
        }
        match self.shared.gate.wait_durable(required_seq).await {
            Ok(()) => {
                self.durable_seq = Some(required_seq);
                Ok(required_seq)
            }
            Err(reason) => {
                tracing::error!(peer = %self.peer.id, "a frame is not sent: {reason}");
                Err(DisconnectReason::NotDurable)
            }
        }
    }

    /// Raises what is known to be durable as far as the next run of frames needs, without waiting,
    /// so that small frames behind one flush leave together.
    fn advance_durable_seq(&mut self, durable_seq: Seq) -> Seq {
        let batch_required_seq = lock(&self.peer.state).queue.batch_required_seq(self.generation);
        match batch_required_seq {
            Some(required_seq) if required_seq > durable_seq => {
                match self.shared.gate.wait_durable(required_seq).now_or_never() {
                    Some(Ok(())) => {
                        self.durable_seq = Some(required_seq);
                        required_seq
                    }
                    _ => durable_seq,
                }
            }
            _ => durable_seq,
        }
    }
}

/// Writes frames, and now and then that this side is alive.
struct FrameSink<'a> {
    peer: &'a Peer,
    shared: &'a Shared,
    writer: Writer,
    generation: u64,
    keepalive: Interval,
    buffer: BytesMut,
}

impl FrameSink<'_> {
    /// Waits for something, and says meanwhile that this side is alive.
    async fn with_keepalives<T>(&mut self, future: impl Future<Output = T>) -> io::Result<T> {
        tokio::pin!(future);
        loop {
            tokio::select! {
                output = &mut future => return Ok(output),
                _ = self.keepalive.tick() => {
                    write_keepalive(&mut self.writer, self.shared.limits.write_timeout).await?;
                }
            }
        }
    }

    async fn send(&mut self, batch: &FrameBatch) -> io::Result<()> {
        let FrameBatch { frames, bytes } = batch;
        let write_timeout = self.shared.limits.write_timeout;
        write_frames(&mut self.writer, frames, &mut self.buffer, write_timeout).await?;
        lock(&self.peer.state).queue.mark_written(self.generation, batch);
        increment_by(&self.shared.counters.frames_out, frames.len());
        increment_by(&self.shared.counters.bytes_out, *bytes);
        Ok(())
    }

    /// Everything is written: says so to the other side and waits until it has read it all.
    async fn finish(&mut self) -> DisconnectReason {
        match self.writer.shutdown().await {
            // `listen` ends when the other side closes in turn.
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

// A way to end a connection from elsewhere, with the reason.

/// Ends one connection when it is told to, or when what it hangs on ends.
#[derive(Debug)]
pub(super) struct Closer {
    cancellation: CancellationToken,
    reason: OnceLock<DisconnectReason>,
}

impl Closer {
    /// A closer that ends with `parent` (this node's present incarnation) as well.
    pub(super) fn new(parent: &CancellationToken) -> Closer {
        Closer { cancellation: parent.child_token(), reason: OnceLock::new() }
    }

    /// Ends the connection. Only the first reason is kept.
    pub(super) fn close(&self, reason: DisconnectReason) {
        let _ = self.reason.set(reason);
        self.cancellation.cancel();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.cancellation.is_cancelled()
    }

    /// Waits for the end and says why.
    pub(super) async fn closed(&self) -> DisconnectReason {
        self.cancellation.cancelled().await;
        self.reason.get().copied().unwrap_or(DisconnectReason::LocalIncarnationChanged)
    }
}
