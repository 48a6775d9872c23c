//! Carries the byte stream of a follower's link in WebSocket messages, for proxies that pass on no other upgrade.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_websockets::{ClientBuilder, Limits, Message, ServerBuilder, WebSocketStream};

/// The value of the `Upgrade` header.
pub const PROTOCOL: &str = "websocket";
/// The value of the `Sec-WebSocket-Version` header.
pub const VERSION: &str = "13";
/// The value of the `Sec-WebSocket-Protocol` header. It must not contain a slash, unlike [`service::FOLLOW_PROTOCOL`].
pub const SUBPROTOCOL: &str = "mangrove-follow.1";
/// A message arrives only as a whole, and a slow link must not seem silent in the meantime.
const MESSAGE_BYTES_MAX: usize = 4 << 10;
/// The library queues a reply to every ping, even if the peer reads none of them.
const UNFLUSHED_PINGS_MAX: usize = 1_024;

/// Returns the `Sec-WebSocket-Accept` for a `Sec-WebSocket-Key` (RFC 6455, 4.2.2).
pub fn accept_value(key: &[u8]) -> String {
    STANDARD
        .encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key, b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"].concat()))
}

/// A byte stream on a connection whose WebSocket handshake is complete.
pub struct WebSocket<S> {
    messages: WebSocketStream<S>,
    unread: Bytes,
    /// The number of pings since the last complete flush.
    unflushed_pings: usize,
}

impl<S: AsyncRead + AsyncWrite + Unpin> WebSocket<S> {
    /// Creates the end of the side that has requested the upgrade.
    pub fn client(connection: S) -> Self {
        Self::new(ClientBuilder::new().limits(limits()).take_over(connection))
    }

    /// Creates the end of the side that has accepted the upgrade.
    pub fn server(connection: S) -> Self {
        Self::new(ServerBuilder::new().limits(limits()).serve(connection))
    }

    fn new(messages: WebSocketStream<S>) -> Self {
        Self { messages, unread: Bytes::new(), unflushed_pings: 0 }
    }
}

fn limits() -> Limits {
    Limits::default().max_payload_len(Some(16 * MESSAGE_BYTES_MAX))
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for WebSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.unread.is_empty() {
            let Some(message) = ready!(self.messages.poll_next_unpin(context)) else {
                return Poll::Ready(Ok(()));
            };
            // The library answers pings and the closing handshake itself.
            let message = message.map_err(io::Error::other)?;
            self.unflushed_pings += usize::from(message.is_ping());
            if self.unflushed_pings > UNFLUSHED_PINGS_MAX {
                return Poll::Ready(Err(io::Error::other("the peer sends too many WebSocket pings")));
            }
            if message.is_binary() {
                self.unread = message.into_payload().into();
            }
        }
        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for WebSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.messages.poll_ready_unpin(context)).map_err(io::Error::other)?;
        let part = data.get(..MESSAGE_BYTES_MAX).unwrap_or(data);
        self.messages.start_send_unpin(Message::binary(part.to_vec())).map_err(io::Error::other)?;
        Poll::Ready(Ok(part.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.messages.poll_flush_unpin(context)).map_err(io::Error::other)?;
        self.unflushed_pings = 0;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The library's `poll_close` would also read, and so discard the peer's last data.
        ready!(self.as_mut().poll_flush(context))?;
        Pin::new(self.messages.get_mut()).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[test]
    fn accept_value_is_that_of_the_specification() {
        assert_eq!(accept_value(b"dGhlIHNhbXBsZSBub25jZQ=="), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }

    #[tokio::test]
    async fn peer_that_sends_pings_and_reads_nothing_is_disconnected() {
        let (mut near, far) = duplex(100);
        let ping = [0x89, 0x80, 1, 2, 3, 4];
        tokio::spawn(async move { near.write_all(&ping.repeat(2 * UNFLUSHED_PINGS_MAX)).await });
        let error = WebSocket::server(far).read(&mut [0]).await.unwrap_err();
        assert!(error.to_string().contains("too many"), "{error}");
    }

    #[tokio::test]
    async fn carries_a_stream_that_is_longer_than_a_message() {
        let ((near, far), data) = (duplex(100), (0..100_000).map(|n| (n % 251) as u8).collect::<Vec<_>>());
        let (mut client, mut server, mut received) =
            (WebSocket::client(near), WebSocket::server(far), Vec::new());
        let send = async { client.write_all(&data).await.and(client.shutdown().await) };
        let (sent, read) = tokio::join!(send, server.read_to_end(&mut received));
        assert!(sent.is_ok() && read.is_ok() && received == data);
    }
}
