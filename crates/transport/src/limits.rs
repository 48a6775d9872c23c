//! Every bound and every time limit of the transport, in one place.

use std::time::Duration;

use gossip::policy::outgoing;

/// From this wire version on a program knows memberships that have forgotten who was removed. Frames are as before.
pub const WIRE_VERSION_MEMBER_GC: u16 = 2;

/// Bounds on sizes, counts and times. The defaults are for real use; tests shorten them.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Longest frame in bytes, both ways. Longer ones end the connection they arrive on.
    pub frame_bytes_max: usize,
    /// Longest first exchange (hello, welcome, refusal) in bytes.
    pub hello_bytes_max: usize,
    /// Longest request to join in bytes; the answer may be as long as a frame.
    pub join_request_bytes_max: usize,
    /// How long the first frame of a connection and its answer may take.
    pub handshake_timeout: Duration,
    /// How long a whole exchange about joining may take.
    pub join_timeout: Duration,
    /// How long one attempt to connect to one address may take.
    pub connect_timeout: Duration,
    /// How long resolving a name may take.
    pub resolve_timeout: Duration,
    /// Most frames waiting for one peer, those being written included.
    pub queue_frames_max: usize,
    /// Most bytes waiting for one peer; a single frame always fits into an empty queue.
    pub queue_bytes_max: usize,
    /// How long frames may wait for a peer that cannot be reached before they are dropped.
    pub queue_timeout: Duration,
    /// How long a write of frames may block. The kernel wakes a writer only once a third of the socket's buffer has drained, which
    /// takes minutes on a thin link. `idle_timeout` detects a dead peer long before.
    pub write_timeout: Duration,
    /// How often each side of a connection says that it is alive. Heartbeats find out dead members and close their
    /// connections long before: this is for connections that are lost between members that answer.
    pub keepalive_interval: Duration,
    /// Without a byte from the other side for so long, a connection is taken for dead.
    /// Must be a few times `keepalive_interval`.
    pub idle_timeout: Duration,
    /// First pause after a failed attempt to connect.
    pub backoff_min: Duration,
    /// Longest pause between attempts to connect.
    pub backoff_max: Duration,
    /// Most accepted connections at a time.
    pub inbound_connections_max: usize,
    /// Most accepted connections of one remote address that have not yet said who they are.
    pub handshakes_per_address_max: usize,
    /// Most events waiting for the driver.
    pub inbox_events_max: usize,
    /// Most bytes of received frames that the driver has not let go of.
    pub inbox_bytes_max: usize,
    /// Most received datagrams waiting for the driver.
    pub inbox_datagrams_max: usize,
    /// Longest datagram in bytes, both ways.
    pub datagram_bytes_max: usize,
    /// Most datagrams waiting to be sent.
    pub datagrams_out_max: usize,
    /// Most names whose addresses are kept for datagrams.
    pub dns_cache_entries_max: usize,
    /// Age from which a name is resolved again when it is next used.
    pub dns_ttl: Duration,
    /// Each frame and datagram is held back this long before it is written; for tests and benchmarks.
    pub send_delay: Duration,
    /// Lowest wire version spoken.
    pub wire_version_min: u16,
    /// Highest wire version spoken; at least `wire_version_min`.
    pub wire_version_max: u16,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            frame_bytes_max: 4 << 20,
            hello_bytes_max: 2 << 10,
            join_request_bytes_max: 16 << 10,
            handshake_timeout: Duration::from_secs(2),
            join_timeout: Duration::from_secs(10),
            connect_timeout: outgoing::CONNECT_TIMEOUT,
            resolve_timeout: Duration::from_secs(2),
            queue_frames_max: outgoing::QUEUE_FRAMES_MAX,
            queue_bytes_max: outgoing::QUEUE_BYTES_MAX,
            queue_timeout: outgoing::QUEUE_TIMEOUT,
            write_timeout: Duration::from_secs(600),
            keepalive_interval: Duration::from_secs(8),
            idle_timeout: outgoing::IDLE_TIMEOUT,
            backoff_min: outgoing::BACKOFF_MIN,
            backoff_max: outgoing::BACKOFF_MAX,
            inbound_connections_max: 1_024,
            handshakes_per_address_max: 8,
            inbox_events_max: 1_024,
            inbox_bytes_max: 64 << 20,
            inbox_datagrams_max: 512,
            datagram_bytes_max: 1_472,
            datagrams_out_max: 1_024,
            dns_cache_entries_max: 1_024,
            dns_ttl: Duration::from_secs(5),
            send_delay: Duration::ZERO,
            wire_version_min: 1,
            wire_version_max: WIRE_VERSION_MEMBER_GC,
        }
    }
}

impl Limits {
    /// The highest version that both sides speak.
    pub(super) fn negotiate_wire_version(&self, remote_min: u16, remote_max: u16) -> Option<u16> {
        let version = self.wire_version_max.min(remote_max);
        (version >= self.wire_version_min && version >= remote_min).then_some(version)
    }

    /// How long the write of a short answer may block.
    pub(super) fn response_write_timeout(&self) -> Duration {
        self.write_timeout.min(self.join_timeout)
    }

    /// Longest frame that may open a connection.
    pub(super) fn first_frame_bytes_max(&self) -> usize {
        self.hello_bytes_max.max(self.join_request_bytes_max + super::handshake::HEADER_BYTES)
    }
}
