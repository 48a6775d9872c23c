//! A connection that remembers why reading from it failed, and whether it was ever used.
//!
//! If a connection fails just before its first request, hyper discards the error and reports only that the
//! connection "was not ready". That error can be the only explanation: in TLS 1.3, a server rejects a client
//! after the client has finished its handshake. If the connection fails while the request is being queued, hyper can
//! also miss the request altogether, which then times out.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use hyper::Uri;
use hyper::http::Extensions;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_rustls::MaybeHttpsStream;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tower::BoxError;
use tower::util::BoxCloneSyncService;

/// A type-erased connector, which opens connections either directly or through a proxy tunnel.
pub(super) type Connector = BoxCloneSyncService<Uri, RecordingStream, BoxError>;

#[derive(Default)]
pub(crate) struct ConnectionHistory {
    first_read_error: OnceLock<String>,
    was_closed_unused: AtomicBool,
}

impl ConnectionHistory {
    pub(crate) fn of(connection: &Connected) -> Arc<Self> {
        let mut extras = Extensions::new();
        connection.get_extras(&mut extras);
        extras.remove().unwrap_or_default()
    }

    pub(crate) fn first_read_error(&self) -> Option<&str> {
        self.first_read_error.get().map(String::as_str)
    }

    /// Returns whether the connection was closed before any attempt to write a request to it.
    pub(crate) fn was_closed_unused(&self) -> bool {
        self.was_closed_unused.load(Ordering::Relaxed)
    }
}

pub(super) struct RecordingStream {
    inner: MaybeHttpsStream<TokioIo<TcpStream>>,
    is_used: bool,
    history: Arc<ConnectionHistory>,
}

impl RecordingStream {
    pub(super) fn new(inner: MaybeHttpsStream<TokioIo<TcpStream>>) -> Self {
        Self { inner, is_used: false, history: Arc::default() }
    }
}

impl Drop for RecordingStream {
    fn drop(&mut self) {
        self.history.was_closed_unused.store(!self.is_used, Ordering::Relaxed);
    }
}

impl Connection for RecordingStream {
    fn connected(&self) -> Connected {
        self.inner.connected().extra(Arc::clone(&self.history))
    }
}

impl Read for RecordingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.inner).poll_read(cx, buffer);
        if let Poll::Ready(Err(error)) = &result {
            self.history.first_read_error.get_or_init(|| error.to_string());
        }
        result
    }
}

impl Write for RecordingStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.is_used = true;
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.is_used = true;
        Pin::new(&mut self.inner).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
