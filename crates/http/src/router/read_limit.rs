//! Limits the total size of the connections' read buffers.
//!
//! hyper doubles a connection's buffer whenever a read fills it, and keeps that buffer after the upload. Only a few
//! connections may therefore make large reads. The others receive the same data in more reads.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A read of this size never fills a buffer of 16 KiB.
const SMALL_READ_BYTES_MAX: usize = 16 * 1024 - 1;
const LARGE_READERS_MAX: usize = 64;

/// The permits for large reads, which the connections of a port share.
#[derive(Clone)]
pub(crate) struct ReadLimit(Arc<Semaphore>);

impl Default for ReadLimit {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(LARGE_READERS_MAX)))
    }
}

impl ReadLimit {
    pub fn apply_to<S>(self, stream: S) -> LimitedStream<S> {
        LimitedStream { stream, limit: self, permit: None }
    }
}

/// A stream that makes only small reads, until it needs larger ones and gets a permit. It keeps that permit for as
/// long as hyper keeps the buffer.
pub(crate) struct LimitedStream<S> {
    stream: S,
    limit: ReadLimit,
    permit: Option<OwnedSemaphorePermit>,
}

impl<S: AsyncRead + Unpin> AsyncRead for LimitedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.permit.is_some() || buffer.remaining() <= SMALL_READ_BYTES_MAX {
            return Pin::new(&mut self.stream).poll_read(context, buffer);
        }
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(SMALL_READ_BYTES_MAX));
        ready!(Pin::new(&mut self.stream).poll_read(context, &mut part))?;
        let read_bytes = part.filled().len();
        buffer.advance(read_bytes);
        if read_bytes == SMALL_READ_BYTES_MAX {
            self.permit = Arc::clone(&self.limit.0).try_acquire_owned().ok();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LimitedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn only_streams_with_a_permit_make_large_reads() {
        let (limit, mut buffer) = (ReadLimit(Arc::new(Semaphore::new(1))), vec![0; 100_000]);
        let [mut first, mut second] = [(); 2].map(|()| limit.clone().apply_to(tokio::io::repeat(7)));
        let mut read = async |stream: &mut LimitedStream<_>| stream.read(&mut buffer).await.unwrap();
        assert_eq!([read(&mut first).await, read(&mut first).await], [SMALL_READ_BYTES_MAX, 100_000]);
        assert_eq!([read(&mut second).await, read(&mut second).await], [SMALL_READ_BYTES_MAX; 2]);
        drop(first);
        assert_eq!([read(&mut second).await, read(&mut second).await], [SMALL_READ_BYTES_MAX, 100_000]);
    }
}
