//! Reading and writing with a limit on how long nothing may happen.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::StreamExt;
use gossip::policy::connections::PARTIAL_FRAME_INTERVAL;
use gossip::policy::outgoing::SMALL_FRAME_BYTES;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

use super::counters::BadInputKind;
use super::events::DisconnectReason;
use crate::tls::TlsError;

/// What each side sends now and then to say that it is alive: a frame without bytes.
const KEEPALIVE_FRAME: [u8; 4] = [0; 4];

/// A reader that fails when no byte arrives for too long. Only time spent waiting for bytes counts:
/// a receiver that is busy elsewhere does not take its peer for dead.
#[derive(Debug)]
pub(super) struct ReadTimeout<R> {
    inner: R,
    idle_timeout: Duration,
    timer_armed: bool,
    timer: Pin<Box<Sleep>>,
}

impl<R> ReadTimeout<R> {
    pub(super) fn new(inner: R, idle_timeout: Duration) -> Self {
        ReadTimeout { inner, idle_timeout, timer_armed: false, timer: Box::pin(sleep(idle_timeout)) }
    }

    pub(super) fn into_inner(self) -> R {
        self.inner
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for ReadTimeout<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if let Poll::Ready(result) = Pin::new(&mut this.inner).poll_read(cx, buf) {
            this.timer_armed = false;
            return Poll::Ready(match result {
                // TLS says so where the other side was killed. It is an end like any other: whether a frame was cut is
                // seen by its length.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
                result => result,
            });
        }
        if !this.timer_armed {
            this.timer_armed = true;
            this.timer.as_mut().reset(Instant::now() + this.idle_timeout);
        }
        this.timer.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

/// The result of [`FrameProgress::next`].
pub(super) enum ReadOutcome {
    /// A whole frame, an error, or the end of the stream.
    Frame(Option<io::Result<BytesMut>>),
    /// So many more bytes of an incomplete frame have arrived.
    Partial(u64),
}

/// Tracks an incomplete frame, so that a slow transfer can be told from a stalled one.
#[derive(Debug, Default)]
pub(super) struct FrameProgress {
    /// When the frame's first bytes arrived, or its progress was last reported.
    last_report: Option<Instant>,
    reported_bytes: usize,
}

impl FrameProgress {
    /// Reads the next frame, or reports that it is still arriving. It needs no timer: only arriving bytes wake it.
    pub(super) async fn next<R: AsyncRead + Unpin>(
        &mut self,
        reader: &mut FramedRead<R, LengthDelimitedCodec>,
    ) -> ReadOutcome {
        poll_fn(|context| {
            if let Poll::Ready(frame) = reader.poll_next_unpin(context) {
                *self = Self::default();
                return Poll::Ready(ReadOutcome::Frame(frame));
            }
            let buffered_bytes = reader.read_buffer().len();
            if buffered_bytes <= self.reported_bytes
                || self.last_report.get_or_insert_with(Instant::now).elapsed() < PARTIAL_FRAME_INTERVAL
            {
                return Poll::Pending;
            }
            let bytes = (buffered_bytes - self.reported_bytes) as u64;
            *self = Self { last_report: Some(Instant::now()), reported_bytes: buffered_bytes };
            Poll::Ready(ReadOutcome::Partial(bytes))
        })
        .await
    }
}

/// The codec for frames of at most so many bytes: four bytes of length, then the frame.
pub(super) fn codec(frame_bytes_max: usize) -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder().max_frame_length(frame_bytes_max).new_codec()
}

/// What a failed read of a frame means.
pub(super) fn classify_read_error(error: &io::Error) -> (DisconnectReason, Option<BadInputKind>) {
    if let Some(tls_error) = TlsError::from_io_error(error) {
        return (DisconnectReason::BadInput, Some(tls_error.kind));
    }
    match error.kind() {
        io::ErrorKind::InvalidData => (DisconnectReason::BadInput, Some(BadInputKind::TooLong)),
        io::ErrorKind::TimedOut => (DisconnectReason::IdleTimeout, Some(BadInputKind::IdleTimeout)),
        // This is how the codec says that the stream ended inside a frame.
        io::ErrorKind::Other | io::ErrorKind::UnexpectedEof => {
            (DisconnectReason::BadInput, Some(BadInputKind::Truncated))
        }
        _ => (DisconnectReason::ConnectionError, None),
    }
}

/// Writes all bytes; fails when no byte can be written for too long.
pub(super) async fn write_all<W>(writer: &mut W, mut bytes: &[u8], write_timeout: Duration) -> io::Result<()>
where
    W: AsyncWrite + Unpin,
{
    while !bytes.is_empty() {
        let written =
            timeout(write_timeout, writer.write(bytes)).await.map_err(|_| io::ErrorKind::TimedOut)??;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        bytes = bytes.get(written..).unwrap_or_default();
    }
    Ok(())
}

/// Writes frames in order, small ones together. `buffer` is scratch space, kept between calls.
pub(super) async fn write_frames<W>(
    writer: &mut W,
    frames: &[Bytes],
    buffer: &mut BytesMut,
    write_timeout: Duration,
) -> io::Result<()>
where
    W: AsyncWrite + Unpin,
{
    buffer.clear();
    for frame in frames {
        let length = u32::try_from(frame.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
        buffer.put_u32(length);
        if frame.len() <= SMALL_FRAME_BYTES {
            buffer.put_slice(frame);
        } else {
            write_all(writer, buffer, write_timeout).await?;
            buffer.clear();
            write_all(writer, frame, write_timeout).await?;
        }
    }
    write_all(writer, buffer, write_timeout).await?;
    flush(writer, write_timeout).await
}

/// TLS may still hold the last of what was written.
async fn flush<W: AsyncWrite + Unpin>(writer: &mut W, write_timeout: Duration) -> io::Result<()> {
    timeout(write_timeout, writer.flush()).await.map_err(|_| io::ErrorKind::TimedOut)?
}

/// Says that this side is alive.
pub(super) async fn write_keepalive<W: AsyncWrite + Unpin>(
    writer: &mut W,
    write_timeout: Duration,
) -> io::Result<()> {
    write_all(writer, &KEEPALIVE_FRAME, write_timeout).await?;
    flush(writer, write_timeout).await
}
