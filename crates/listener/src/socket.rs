//! A client's TCP socket. A write times out if the client stops reading. The socket also records each flush
//! in `ConnectionActivity`, because a connection becomes idle only once its response has been flushed.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_io_timeout::TimeoutStream;

use crate::accept::ServeOptions;
use crate::connections::ConnectionActivity;

/// The socket underneath TLS and the client protocol.
pub struct ClientSocket {
    stream: Pin<Box<TimeoutStream<TcpStream>>>,
    activity: Arc<ConnectionActivity>,
    write_timeout: Duration,
    slow_reader_timeout: Duration,
    /// Whether `slow_reader_timeout` currently applies instead of `write_timeout`. It applies to exports,
    /// whose clients may pause for a long time.
    tolerates_slow_reader: bool,
}

impl ClientSocket {
    pub(crate) fn new(stream: TcpStream, activity: Arc<ConnectionActivity>, options: &ServeOptions) -> Self {
        // Responses are written in one piece, so Nagle's algorithm would only delay them.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "failed to set TCP_NODELAY");
        }
        #[cfg(target_os = "linux")]
        limit_unsent_bytes(&stream);
        let mut socket = Self {
            stream: Box::pin(TimeoutStream::new(stream)),
            activity,
            write_timeout: options.write_timeout,
            slow_reader_timeout: options.slow_reader_timeout,
            tolerates_slow_reader: false,
        };
        socket.apply_timeouts();
        socket
    }

    /// Makes the kernel probe an idle connection, for protocols that never send a heartbeat.
    pub fn enable_keepalive(&self, idle_time: Duration) {
        let keepalive = socket2::TcpKeepalive::new().with_time(idle_time);
        if let Err(error) = socket2::SockRef::from(self.tcp()).set_tcp_keepalive(&keepalive) {
            tracing::debug!(%error, "failed to set SO_KEEPALIVE");
        }
    }

    pub(crate) fn tcp(&self) -> &TcpStream {
        self.stream.get_ref()
    }

    fn apply_timeouts(&mut self) {
        let tolerates_slow_reader = self.tolerates_slow_reader;
        let timeout = if tolerates_slow_reader { self.slow_reader_timeout } else { self.write_timeout };
        self.stream.as_mut().set_write_timeout_pinned(Some(timeout));
        #[cfg(target_os = "linux")]
        limit_unacknowledged_time(self.tcp(), (!tolerates_slow_reader).then_some(timeout));
    }

    /// Returns the stream, after switching it to the write timeout that the current response needs.
    fn writer(&mut self) -> Pin<&mut TimeoutStream<TcpStream>> {
        if self.tolerates_slow_reader != self.activity.tolerates_slow_reader() {
            self.tolerates_slow_reader = !self.tolerates_slow_reader;
            self.apply_timeouts();
        }
        self.stream.as_mut()
    }
}

/// Limits the unsent bytes in the kernel's send buffer.
///
/// By default Linux buffers megabytes, and wakes the writer only after it has sent a third of the buffer. On
/// a slow link that takes minutes, so the write timeout would fire although data is flowing. The limit does
/// not apply to bytes in flight, so fast links stay saturated.
#[cfg(target_os = "linux")]
fn limit_unsent_bytes(stream: &TcpStream) {
    const UNSENT_BYTES_MAX: u32 = 64 * 1024;
    if let Err(error) = socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX) {
        tracing::debug!(%error, "failed to set TCP_NOTSENT_LOWAT");
    }
}

/// Makes the kernel close the connection if data stays unacknowledged for longer than `limit`, or if the
/// client's receive window stays closed for that long.
///
/// A watch (a stream of change events) sends so little data that the send buffer does not fill. Its writes do
/// not block, so the write timeout cannot detect that the client has vanished.
///
/// With `None`, the kernel's default applies: it closes a connection only if the client does not respond at
/// all.
#[cfg(target_os = "linux")]
fn limit_unacknowledged_time(stream: &TcpStream, limit: Option<Duration>) {
    let millis = limit.map_or(0, |limit| u32::try_from(limit.as_millis()).unwrap_or(u32::MAX));
    if let Err(error) = rustix::net::sockopt::set_tcp_user_timeout(stream, millis) {
        tracing::debug!(%error, "failed to set TCP_USER_TIMEOUT");
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_read(cx, buf)
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.writer().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.stream.as_mut().poll_flush(cx))?;
        self.activity.record_flush();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_shutdown(cx)
    }
}
