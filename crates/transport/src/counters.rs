//! The transport's counters.
//!
//! The `bad_*` counters count invalid input. Their names, without the prefix, are public metric labels and
//! must not change. `record_bad_input` maps each `BadInputKind` to its counter.
//!
//! A *frame* is a length-prefixed protocol message on a TCP connection. A *datagram* is a UDP heartbeat.

use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Running totals since the transport started. [`CounterSnapshot`] documents each counter.
        #[derive(Debug, Default)]
        pub struct Counters { $(pub(super) $name: AtomicU64,)* }

        /// A copy of all counters. Each counter is read separately, so the copy is not atomic.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct CounterSnapshot { $($(#[$doc])* pub $name: u64,)* }

        impl Counters {
            /// Returns the current values of all counters.
            pub fn snapshot(&self) -> CounterSnapshot {
                CounterSnapshot { $($name: self.$name.load(Ordering::Relaxed),)* }
            }
        }

        impl CounterSnapshot {
            /// Returns the name and value of each counter, for metrics.
            pub fn named(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name),)*]
            }
        }
    };
}

counters! {
    /// Connections accepted from peers.
    accepted,
    /// Connections dialed to peers.
    dialed,
    /// Failed attempts to dial a peer.
    dial_failures,
    /// Frames received.
    frames_in,
    /// Bytes of frames received, before decompression.
    bytes_in,
    /// Frames written.
    frames_out,
    /// Bytes of frames written, after compression.
    bytes_out,
    /// Bytes by which compression has shortened the frames received.
    bytes_in_saved,
    /// Frames rejected because a peer's send queue was full.
    queue_full,
    /// Queued frames that were dropped because the connection closed, the peer was unreachable, or the peer
    /// lacked a protocol feature that the frame requires.
    frames_dropped,
    /// Join requests received.
    joins,
    /// Datagrams received.
    datagrams_in,
    /// Datagrams sent.
    datagrams_out,
    /// Datagrams not sent, for example because the queue was full, DNS failed or the OS returned an error.
    datagrams_dropped,
    /// Failures to accept a connection, such as too many open files.
    accept_errors,
    /// Connections closed because a length prefix exceeded the frame limit, which is typical of other
    /// protocols' traffic.
    bad_too_long,
    /// Connections that were cut off in the middle of a frame.
    bad_cut,
    /// Connections closed because their first frame was not a valid handshake.
    bad_first_frame,
    /// Connections refused because the two nodes have no transport version in common.
    bad_version,
    /// Connections refused because the dialing node belongs to another cluster.
    bad_cluster,
    /// Connections refused because the dialing node wanted to reach another node.
    bad_target,
    /// Connections closed because the handshake timed out.
    bad_hello_timeout,
    /// Connections closed because the peer was silent for the whole idle timeout.
    bad_silent,
    /// Connections refused because of a connection limit.
    bad_too_many,
    /// Connections closed because the protocol layer could not decode a frame.
    bad_frame,
    /// Empty or oversized datagrams received.
    bad_datagram,
    /// Plaintext connections, responses and datagrams rejected because this node has a cluster secret.
    bad_plain,
    /// Encrypted connections and datagrams rejected because this node has no cluster secret.
    bad_encrypted,
    /// Connections on which either side rejected the other's certificate. The certificate had expired, came
    /// from another secret or CA, or named another node.
    bad_certificate,
    /// Connections closed because of a TLS protocol error.
    bad_tls,
    /// Encrypted (sealed) datagrams that could not be decrypted, because they used another secret or were
    /// altered.
    bad_seal,
    /// Datagrams rejected as replays.
    bad_replayed,
    /// Authentic datagrams that were stale: too old, addressed to another node, or addressed to this node
    /// before its last restart. Either an attacker replayed them, or the sender had not yet learned of a
    /// restart or an address change.
    datagrams_stale,
}

/// The categories of invalid input from the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BadInputKind {
    /// A length prefix exceeds the frame limit, which is typical of other protocols' traffic.
    TooLong,
    /// The connection closed in the middle of a frame.
    Truncated,
    /// The first frame is not a valid handshake.
    InvalidFirstFrame,
    /// The nodes have no transport version in common.
    NoCommonVersion,
    /// The dialing node belongs to another cluster.
    WrongCluster,
    /// The dialing node wanted to reach another node.
    WrongNode,
    /// The handshake timed out.
    HandshakeTimeout,
    /// Nothing was received within the idle timeout.
    IdleTimeout,
    /// There are too many inbound connections, or too many distinct heartbeat senders.
    TooMany,
    /// The protocol layer could not decode a frame.
    InvalidFrame,
    /// A datagram is empty or too long.
    InvalidDatagram,
    /// The input is plaintext, but this node has a cluster secret.
    Unencrypted,
    /// The input is encrypted, but this node has no cluster secret.
    UnexpectedlyEncrypted,
    /// One side rejected the other's certificate.
    CertificateRejected,
    /// A TLS protocol error occurred.
    TlsProtocol,
    /// A datagram was encrypted with another secret, or was altered.
    DecryptionFailed,
    /// A datagram was replayed.
    Replayed,
}

impl Counters {
    pub(super) fn record_bad_input(&self, kind: BadInputKind) {
        increment(match kind {
            BadInputKind::TooLong => &self.bad_too_long,
            BadInputKind::Truncated => &self.bad_cut,
            BadInputKind::InvalidFirstFrame => &self.bad_first_frame,
            BadInputKind::NoCommonVersion => &self.bad_version,
            BadInputKind::WrongCluster => &self.bad_cluster,
            BadInputKind::WrongNode => &self.bad_target,
            BadInputKind::HandshakeTimeout => &self.bad_hello_timeout,
            BadInputKind::IdleTimeout => &self.bad_silent,
            BadInputKind::TooMany => &self.bad_too_many,
            BadInputKind::InvalidFrame => &self.bad_frame,
            BadInputKind::InvalidDatagram => &self.bad_datagram,
            BadInputKind::Unencrypted => &self.bad_plain,
            BadInputKind::UnexpectedlyEncrypted => &self.bad_encrypted,
            BadInputKind::CertificateRejected => &self.bad_certificate,
            BadInputKind::TlsProtocol => &self.bad_tls,
            BadInputKind::DecryptionFailed => &self.bad_seal,
            BadInputKind::Replayed => &self.bad_replayed,
        });
    }
}

pub(super) fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

pub(super) fn increment_by(counter: &AtomicU64, count: usize) {
    counter.fetch_add(count as u64, Ordering::Relaxed);
}
