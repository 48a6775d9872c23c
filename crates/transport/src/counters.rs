//! What the transport counts.

use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Running totals since the start; see [`Snapshot`] for what each means.
        #[derive(Debug, Default)]
        pub struct Counters { $(pub(super) $name: AtomicU64,)* }

        /// The totals as of one moment (each is read on its own).
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct CounterSnapshot { $($(#[$doc])* pub $name: u64,)* }

        impl Counters {
            /// Reads all totals.
            pub fn snapshot(&self) -> CounterSnapshot {
                CounterSnapshot { $($name: self.$name.load(Ordering::Relaxed),)* }
            }
        }

        impl CounterSnapshot {
            /// Every total with its name, for metrics.
            pub fn named(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name),)*]
            }
        }
    };
}

counters! {
    /// Connections taken from peers.
    accepted,
    /// Connections made to peers.
    dialed,
    /// Attempts to connect to a peer that failed.
    dial_failures,
    /// Frames received.
    frames_in,
    /// Bytes of frames received.
    bytes_in,
    /// Frames written.
    frames_out,
    /// Bytes of frames written.
    bytes_out,
    /// Frames not taken because a peer's queue was full.
    queue_full,
    /// Queued frames dropped with their connection or because their peer could not be reached.
    frames_dropped,
    /// Requests to join received.
    joins,
    /// Datagrams received.
    datagrams_in,
    /// Datagrams sent.
    datagrams_out,
    /// Datagrams not sent: queue full, name not resolved, or refused by the system.
    datagrams_dropped,
    /// Failures to accept a connection, such as too many open files.
    accept_errors,
    /// Connections closed for a frame longer than allowed, or bytes that are no frame at all.
    bad_too_long,
    /// Connections that ended in the middle of a frame.
    bad_cut,
    /// Connections closed because their first frame was not Mangrove's or not readable.
    bad_first_frame,
    /// Connections refused because no wire version is common.
    bad_version,
    /// Connections refused because they belong to another cluster.
    bad_cluster,
    /// Connections refused because another node was meant.
    bad_target,
    /// Connections closed because their first frame took too long.
    bad_hello_timeout,
    /// Connections closed because nothing was heard for too long.
    bad_silent,
    /// Connections refused because there were too many.
    bad_too_many,
    /// Connections closed because the driver could not read a frame.
    bad_frame,
    /// Datagrams that are empty or longer than allowed.
    bad_datagram,
    /// Connections and datagrams refused because they came in the clear, and this node has a cluster secret; and peers that
    /// answered in the clear.
    bad_plain,
    /// Connections and datagrams refused because they came encrypted, and this node has no cluster secret.
    bad_encrypted,
    /// Connections refused, by either side, because a certificate had expired, was made from another secret or by another
    /// authority, or named another node.
    bad_certificate,
    /// Connections closed because what arrived was not TLS 1.3 as it must be.
    bad_tls,
    /// Datagrams sealed by another secret, or altered.
    bad_seal,
    /// Datagrams that had been taken before.
    bad_replayed,
    /// Sealed datagrams that were not made for this moment of this node: replayed late or to another node, or sent by a peer
    /// that had not heard of this node's start or of another one's move yet.
    datagrams_late,
}

/// What can be wrong with what arrives from outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BadInputKind {
    /// A frame longer than allowed, or bytes that are no frame at all.
    TooLong,
    /// The connection ended in the middle of a frame.
    Truncated,
    /// The first frame was not Mangrove's or not readable.
    InvalidFirstFrame,
    /// No wire version is common.
    NoCommonVersion,
    /// Another cluster.
    WrongCluster,
    /// Another node was meant.
    WrongNode,
    /// The first frame took too long.
    HandshakeTimeout,
    /// Nothing was heard for too long.
    IdleTimeout,
    /// Too many connections.
    TooMany,
    /// A frame that the driver could not read.
    InvalidFrame,
    /// A datagram that is empty or too long.
    InvalidDatagram,
    /// In the clear, where this node has a cluster secret.
    Unencrypted,
    /// Encrypted, where this node has no cluster secret.
    UnexpectedlyEncrypted,
    /// A certificate that is not accepted.
    CertificateRejected,
    /// No TLS 1.3 as it must be.
    TlsProtocol,
    /// A datagram sealed by another secret, or altered.
    DecryptionFailed,
    /// A datagram that was taken before.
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

/// Adds one.
pub(super) fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// Adds a number of bytes or frames.
pub(super) fn increment_by(counter: &AtomicU64, count: usize) {
    counter.fetch_add(count as u64, Ordering::Relaxed);
}
