//! Forwards the frames (protocol messages) of an inbound connection to the driver (the code that runs the
//! protocol).

use std::net::SocketAddr;
use std::sync::Arc;

use gossip::capabilities::Capabilities;
use gossip::compression::{decompress, is_compressed};
use tokio::time::sleep;
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

use super::handshake::InboundConnection;
use super::links::InboundLink;
use crate::closer::Closer;
use crate::counters::{BadInputKind, increment, increment_by};
use crate::events::{Direction, DisconnectReason, InboxClosed, TransportEvent};
use crate::handshake::Hello;
use crate::shared::{LocalIncarnation, Shared};
use crate::stream::{FrameProgress, ReadOutcome, ReadTimeout, classify_read_error, write_keepalive};
use crate::tls::{Reader, Writer};

impl InboundConnection {
    /// Registers the connection as the peer's *link*, and receives frames until the connection closes. A link
    /// is the inbound connection that currently carries a peer's frames. Each peer has at most one.
    pub(super) async fn serve_frames(
        &mut self,
        local: &LocalIncarnation,
        hello: Hello,
        transport_version: u16,
        capabilities: Capabilities,
    ) {
        let shared = Arc::clone(&self.shared);
        let closer = Closer::new(&local.cancellation);
        let (link, previous_link) = shared.inbound_links.register(&hello, self.remote, closer);
        let _guard = shared.inbound_links.unregister_on_drop(&link);
        if let Some(peer) = shared.peer(hello.from) {
            // Close the outbound connection if it leads to a different incarnation (run) of the peer.
            peer.close_if_superseded(&shared, link.connection());
        }
        if let Some(previous_link) = previous_link {
            // Let the previous link finish first, so that frames from the two connections never interleave.
            previous_link.wait_finished().await;
        }
        if link.closer.is_closed() {
            // An even newer connection from this peer has replaced this one during the wait.
            return;
        }
        // An error means that the driver has exited, so the transport is about to stop as well.
        let _ = self.run_link(&link, local, hello, transport_version, capabilities).await;
    }

    /// Accepts the handshake, receives frames until the connection closes, and then sends `Disconnected` to
    /// the driver.
    async fn run_link(
        &mut self,
        link: &InboundLink,
        local: &LocalIncarnation,
        hello: Hello,
        transport_version: u16,
        capabilities: Capabilities,
    ) -> Result<(), InboxClosed> {
        if !self.send_welcome(local, transport_version).await {
            return Ok(());
        }
        increment(&self.shared.counters.accepted);
        let (peer, incarnation, remote) = (hello.from, hello.incarnation, self.remote);
        let (name, contact) = (hello.name, hello.contact);
        let accepted_event =
            TransportEvent::Accepted { peer, incarnation, name, contact, capabilities, remote };
        let reason = self.receive(link, accepted_event).await;
        tracing::debug!(%peer, %remote, "a peer's connection ended: {reason}");
        self.shared
            .send_event(TransportEvent::Disconnected {
                peer,
                incarnation: Some(incarnation),
                direction: Direction::Inbound,
                reason,
            })
            .await
    }

    /// Sends `accepted_event` and then each received frame to the driver, until the connection closes.
    async fn receive(&mut self, link: &InboundLink, accepted_event: TransportEvent) -> DisconnectReason {
        let InboundConnection { shared, remote, reader, writer, auth } = self;
        reader.decoder_mut().set_max_frame_length(shared.limits.frame_bytes_max);
        let receiving = async {
            match shared.send_event(accepted_event).await {
                Ok(()) => read_frames(reader, shared, *remote, link).await,
                Err(InboxClosed) => DisconnectReason::ShuttingDown,
            }
        };
        let serving = async {
            tokio::select! {
                reason = receiving => reason,
                reason = send_keepalives(writer, shared) => reason,
                reason = link.closer.closed() => reason,
                reason = shared.wait_until_certificate_rejected(auth) => reason,
                () = shared.shutdown_started.cancelled() => DisconnectReason::ShuttingDown,
            }
        };
        // An operator can *isolate* this node to simulate a partition, which closes the connection.
        shared.isolation.run_unless_isolated(serving).await.unwrap_or(DisconnectReason::Isolated)
    }
}

async fn read_frames(
    reader: &mut FramedRead<ReadTimeout<Reader>, LengthDelimitedCodec>,
    shared: &Shared,
    remote: SocketAddr,
    link: &InboundLink,
) -> DisconnectReason {
    let mut frame_progress = FrameProgress::default();
    loop {
        let frame = match frame_progress.read_frame_or_progress(reader).await {
            ReadOutcome::Frame(frame) => frame,
            ReadOutcome::Partial(byte_count) => {
                let event = TransportEvent::PartialFrame { peer: link.peer, bytes: byte_count };
                match shared.send_event(event).await {
                    Ok(()) => continue,
                    Err(InboxClosed) => return DisconnectReason::ShuttingDown,
                }
            }
        };
        let frame = match frame {
            None => return DisconnectReason::ClosedByPeer,
            // An empty frame is a keepalive.
            Some(Ok(frame)) if frame.is_empty() => continue,
            Some(Ok(frame)) => frame.freeze(),
            Some(Err(error)) => {
                let (reason, bad_input_kind) = classify_read_error(&error);
                if let Some(bad_input_kind) = bad_input_kind {
                    shared.report_bad_input(
                        remote,
                        bad_input_kind,
                        format!("from node {}: {error}", link.peer),
                    );
                }
                return reason;
            }
        };
        let wire_bytes = frame.len();
        increment_by(&shared.counters.bytes_in, wire_bytes);
        // The inbox limits the memory of received frames, so it must see their full size.
        let decompressed =
            if is_compressed(&frame) { decompress(&frame, shared.limits.frame_bytes_max) } else { Ok(frame) };
        let frame = match decompressed {
            Ok(frame) => frame,
            Err(error) => {
                let detail = format!("node {} sent an invalid compressed frame: {error}", link.peer);
                shared.report_bad_input(remote, BadInputKind::InvalidFrame, detail);
                return DisconnectReason::BadInput;
            }
        };
        increment_by(&shared.counters.bytes_in_saved, frame.len().saturating_sub(wire_bytes));
        increment(&shared.counters.frames_in);
        if let Err(InboxClosed) = shared.event_sender.send_frame(link.peer, link.incarnation, frame).await {
            return DisconnectReason::ShuttingDown;
        }
    }
}

/// Sends a keepalive at every `keepalive_interval` until a write fails.
async fn send_keepalives(writer: &mut Writer, shared: &Shared) -> DisconnectReason {
    loop {
        sleep(shared.limits.keepalive_interval).await;
        if write_keepalive(writer, shared.limits.write_timeout).await.is_err() {
            return DisconnectReason::ConnectionError;
        }
    }
}
