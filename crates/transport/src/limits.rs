//! The transport's configurable limits and timeouts.
//!
//! A *frame* is a length-prefixed protocol message on a TCP connection. A *datagram* is a UDP heartbeat.

use std::time::Duration;

use gossip::capabilities::{Capabilities, describe_unsupported_peer};
use gossip::policy::outgoing;

use crate::refusal::{Refusal, RefusalCode};

/// Limits on sizes, counts and durations. The defaults are for production; tests lower them.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The maximum frame length in bytes, in both directions. Receiving a longer frame closes the connection.
    pub frame_bytes_max: usize,
    /// The maximum length in bytes of a handshake message (the request or its response).
    pub handshake_bytes_max: usize,
    /// The maximum length of a join request in bytes. The response is limited by `frame_bytes_max`.
    pub join_request_bytes_max: usize,
    /// The timeout for a connection's first frame and the response to it.
    pub handshake_timeout: Duration,
    /// The timeout for a join request and its response.
    pub join_timeout: Duration,
    /// The timeout for one attempt to connect to one address.
    pub connect_timeout: Duration,
    /// The timeout for resolving a host name.
    pub resolve_timeout: Duration,
    /// The maximum number of frames queued for one peer, including frames being written.
    pub queue_frames_max: usize,
    /// The maximum number of bytes queued for one peer. An empty queue always accepts one frame.
    pub queue_bytes_max: usize,
    /// How long frames stay queued for an unreachable peer before they are dropped.
    pub queue_timeout: Duration,
    /// How long a write of frames may block. The default is long, because the kernel wakes a writer only
    /// after a third of the socket buffer has drained, which can take minutes on a slow link. `idle_timeout`
    /// detects a dead peer much sooner.
    pub write_timeout: Duration,
    /// How often each end of a connection sends a keepalive. Heartbeats detect dead members much sooner, so
    /// keepalives only serve to detect a broken connection between two live members.
    pub keepalive_interval: Duration,
    /// A connection is closed if no byte arrives for this long. Must be several times `keepalive_interval`.
    pub idle_timeout: Duration,
    /// The backoff after the first failed attempt to connect.
    pub backoff_min: Duration,
    /// The maximum backoff between attempts to connect.
    pub backoff_max: Duration,
    /// The maximum number of concurrent inbound connections.
    pub inbound_connections_max: usize,
    /// The maximum number of unfinished inbound handshakes per IP address.
    pub handshakes_per_address_max: usize,
    /// The maximum number of events in the inbox, the queue from the transport to the *driver* (the code that
    /// runs the protocol).
    pub inbox_events_max: usize,
    /// The maximum memory in bytes that received frames may occupy. A frame counts from when it enters the
    /// inbox until the driver drops it.
    pub inbox_bytes_max: usize,
    /// The maximum number of datagrams in the driver's inbox.
    pub inbox_datagrams_max: usize,
    /// The maximum datagram length in bytes, in both directions.
    pub datagram_bytes_max: usize,
    /// The maximum number of datagrams waiting to be sent.
    pub queue_datagrams_max: usize,
    /// The maximum number of host names in the DNS cache for datagrams.
    pub dns_cache_entries_max: usize,
    /// How long a DNS result stays fresh. After that, the next use of the host name starts a new lookup.
    pub dns_ttl: Duration,
    /// Artificial latency added to each outgoing frame and datagram, for tests and benchmarks.
    pub send_delay: Duration,
    /// The lowest supported transport version. This version covers the handshake and the framing. It is
    /// independent of gossip's `WIRE_VERSION`, which covers the contents of frames.
    pub transport_version_min: u16,
    /// The highest supported transport version. Must be at least `transport_version_min`.
    pub transport_version_max: u16,
    /// The protocol features that this node advertises.
    pub capabilities: Capabilities,
    /// The protocol features without which a peer is refused.
    pub required_capabilities: Capabilities,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            frame_bytes_max: 4 << 20,
            handshake_bytes_max: 2 << 10,
            join_request_bytes_max: 16 << 10,
            handshake_timeout: Duration::from_secs(2),
            join_timeout: Duration::from_secs(10),
            connect_timeout: outgoing::CONNECT_TIMEOUT,
            resolve_timeout: Duration::from_secs(2),
            queue_frames_max: gossip::limits::QUEUE_FRAMES_MAX,
            queue_bytes_max: outgoing::QUEUE_BYTES_MAX,
            queue_timeout: outgoing::QUEUE_TIMEOUT,
            write_timeout: Duration::from_secs(600),
            keepalive_interval: Duration::from_secs(8),
            idle_timeout: outgoing::IDLE_TIMEOUT,
            backoff_min: gossip::backoff::BACKOFF_MIN,
            backoff_max: gossip::backoff::BACKOFF_MAX,
            inbound_connections_max: 1_024,
            handshakes_per_address_max: 8,
            inbox_events_max: 1_024,
            inbox_bytes_max: 64 << 20,
            inbox_datagrams_max: 512,
            datagram_bytes_max: 1_472,
            queue_datagrams_max: 1_024,
            dns_cache_entries_max: 1_024,
            dns_ttl: Duration::from_secs(5),
            send_delay: Duration::ZERO,
            transport_version_min: 1,
            transport_version_max: 2,
            capabilities: Capabilities::ALL,
            required_capabilities: Capabilities::REQUIRED,
        }
    }
}

impl Limits {
    /// Returns the highest transport version that both nodes support.
    pub(super) fn negotiate_transport_version(&self, remote_min: u16, remote_max: u16) -> Option<u16> {
        let version = self.transport_version_max.min(remote_max);
        (version >= self.transport_version_min && version >= remote_min).then_some(version)
    }

    /// Returns the capabilities that both nodes support, or a refusal that starts with `peer` if it lacks a required one.
    pub(super) fn negotiate_capabilities(
        &self,
        peer: &str,
        advertised: Option<Capabilities>,
    ) -> Result<Capabilities, Refusal> {
        let advertised = advertised.unwrap_or_default();
        if !advertised.contains(self.required_capabilities) {
            return Err(Refusal::new(RefusalCode::NoCommonVersion, describe_unsupported_peer(peer)));
        }
        Ok(self.capabilities.intersection(advertised))
    }

    /// Returns the write timeout for handshake and RPC responses.
    pub(super) fn response_write_timeout(&self) -> Duration {
        self.write_timeout.min(self.join_timeout)
    }

    /// Returns the maximum length of a connection's first frame.
    pub(super) fn first_frame_bytes_max(&self) -> usize {
        self.handshake_bytes_max.max(self.join_request_bytes_max + super::handshake::HEADER_BYTES)
    }
}
