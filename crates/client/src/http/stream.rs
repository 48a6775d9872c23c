//! A connection that remembers why reading from it failed.
//!
//! If a connection fails just before its first request, hyper discards the error and reports only that the
//! connection "was not ready". That error can be the only explanation: in TLS 1.3, a server rejects a client
//! after the client has finished its handshake.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use hyper::http::Extensions;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_rustls::MaybeHttpsStream;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

#[derive(Clone, Default)]
struct FirstReadError(Arc<OnceLock<String>>);

pub(super) struct RecordingStream {
    inner: MaybeHttpsStream<TokioIo<TcpStream>>,
    first_read_error: FirstReadError,
}

impl RecordingStream {
    pub(super) fn new(inner: MaybeHttpsStream<TokioIo<TcpStream>>) -> Self {
        Self { inner, first_read_error: FirstReadError::default() }
    }
}

/// Returns the message of the first failed read on a connection.
pub(super) fn first_read_error(connection: &Connected) -> Option<String> {
    let mut extras = Extensions::new();
    connection.get_extras(&mut extras);
    extras.get::<FirstReadError>()?.0.get().cloned()
}

impl Connection for RecordingStream {
    fn connected(&self) -> Connected {
        self.inner.connected().extra(self.first_read_error.clone())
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
            self.first_read_error.0.get_or_init(|| error.to_string());
        }
        result
    }
}

impl Write for RecordingStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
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
