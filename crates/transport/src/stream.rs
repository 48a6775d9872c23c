//! Reads and writes length-prefixed frames, with idle timeouts. A slow transfer does not time out as long as
//! it makes progress.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::StreamExt;
use gossip::policy::connections::PARTIAL_FRAME_REPORT_INTERVAL;
use gossip::policy::outgoing::SMALL_FRAME_BYTES;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

use super::counters::BadInputKind;
use super::events::DisconnectReason;
use crate::tls::TlsError;

/// A keepalive is an empty frame, so it consists only of a zero length prefix.
const KEEPALIVE_FRAME: [u8; 4] = [0; 4];

/// A reader that fails if no byte arrives within `idle_timeout`. The timer runs only while a read is pending.
/// A node that is too busy to read therefore does not conclude that its peer is dead.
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
                // rustls returns this error if the peer closes without `close_notify`, as a killed process
                // does. Treat it as a normal EOF, because the length prefix reveals any truncated frame.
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

/// The result of [`FrameProgress::read_frame_or_progress`].
pub(super) enum ReadOutcome {
    /// A whole frame, an error, or the end of the stream.
    Frame(Option<io::Result<BytesMut>>),
    /// The frame is still incomplete. This many bytes have arrived since the last report.
    Partial(u64),
}

/// Reports progress on an incomplete frame, so that the protocol layer can distinguish a slow transfer from a
/// stalled one.
#[derive(Debug, Default)]
pub(super) struct FrameProgress {
    /// When progress was last reported. Before the first report, this is when the frame's first bytes
    /// arrived.
    last_report_at: Option<Instant>,
    reported_bytes: usize,
}

impl FrameProgress {
    /// Reads the next frame, or reports progress on an incomplete one. No timer is needed, because progress
    /// is checked whenever bytes arrive.
    pub(super) async fn read_frame_or_progress<R: AsyncRead + Unpin>(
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
                || self.last_report_at.get_or_insert_with(Instant::now).elapsed()
                    < PARTIAL_FRAME_REPORT_INTERVAL
            {
                return Poll::Pending;
            }
            let bytes = (buffered_bytes - self.reported_bytes) as u64;
            *self = Self { last_report_at: Some(Instant::now()), reported_bytes: buffered_bytes };
            Poll::Ready(ReadOutcome::Partial(bytes))
        })
        .await
    }
}

/// Returns the frame codec, which uses a four-byte length prefix.
pub(super) fn codec(frame_bytes_max: usize) -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder().max_frame_length(frame_bytes_max).new_codec()
}

/// Maps a read error to a disconnect reason and, if the peer is at fault, a kind of bad input.
pub(super) fn classify_read_error(error: &io::Error) -> (DisconnectReason, Option<BadInputKind>) {
    if let Some(tls_error) = TlsError::from_io_error(error) {
        return (DisconnectReason::BadInput, Some(tls_error.kind));
    }
    match error.kind() {
        // The codec returns this error if a length prefix exceeds the frame limit.
        io::ErrorKind::InvalidData => (DisconnectReason::BadInput, Some(BadInputKind::TooLong)),
        io::ErrorKind::TimedOut => (DisconnectReason::IdleTimeout, Some(BadInputKind::IdleTimeout)),
        // The codec returns these errors if the stream ends in the middle of a frame.
        io::ErrorKind::Other | io::ErrorKind::UnexpectedEof => {
            (DisconnectReason::BadInput, Some(BadInputKind::Truncated))
        }
        _ => (DisconnectReason::ConnectionError, None),
    }
}

/// Writes all bytes. Fails if the write makes no progress for `write_timeout`.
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

/// Writes frames in order, coalescing small ones into one write. `buffer` is scratch space that callers can
/// reuse.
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

/// Flushes the writer, because the TLS layer may still buffer the last bytes written.
async fn flush<W: AsyncWrite + Unpin>(writer: &mut W, write_timeout: Duration) -> io::Result<()> {
    timeout(write_timeout, writer.flush()).await.map_err(|_| io::ErrorKind::TimedOut)?
}

pub(super) async fn write_keepalive<W: AsyncWrite + Unpin>(
    writer: &mut W,
    write_timeout: Duration,
) -> io::Result<()> {
    write_all(writer, &KEEPALIVE_FRAME, write_timeout).await?;
    flush(writer, write_timeout).await
}
