//! What the transport counts.

use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Running totals since the start; see [`Snapshot`] for what each means.
        #[derive(Debug, Default)]
        pub struct Counters { $(pub(super) $name: AtomicU64,)* }

        /// The totals as of one moment (each is read on its own).
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Snapshot { $($(#[$doc])* pub $name: u64,)* }

        impl Counters {
            /// Reads all totals.
            pub fn snapshot(&self) -> Snapshot {
                Snapshot { $($name: self.$name.load(Ordering::Relaxed),)* }
            }
        }

        impl Snapshot {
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
pub enum Bad {
    /// A frame longer than allowed, or bytes that are no frame at all.
    TooLong,
    /// The connection ended in the middle of a frame.
    Cut,
    /// The first frame was not Mangrove's or not readable.
    FirstFrame,
    /// No wire version is common.
    Version,
    /// Another cluster.
    Cluster,
    /// Another node was meant.
    Target,
    /// The first frame took too long.
    HelloTimeout,
    /// Nothing was heard for too long.
    Silent,
    /// Too many connections.
    TooMany,
    /// A frame that the driver could not read.
    Frame,
    /// A datagram that is empty or too long.
    Datagram,
    /// In the clear, where this node has a cluster secret.
    Plain,
    /// Encrypted, where this node has no cluster secret.
    Encrypted,
    /// A certificate that is not accepted.
    Certificate,
    /// No TLS 1.3 as it must be.
    Tls,
    /// A datagram sealed by another secret, or altered.
    Seal,
    /// A datagram that was taken before.
    Replayed,
}

impl Counters {
    pub(super) fn bad(&self, bad: Bad) {
        add(match bad {
            Bad::TooLong => &self.bad_too_long,
            Bad::Cut => &self.bad_cut,
            Bad::FirstFrame => &self.bad_first_frame,
            Bad::Version => &self.bad_version,
            Bad::Cluster => &self.bad_cluster,
            Bad::Target => &self.bad_target,
            Bad::HelloTimeout => &self.bad_hello_timeout,
            Bad::Silent => &self.bad_silent,
            Bad::TooMany => &self.bad_too_many,
            Bad::Frame => &self.bad_frame,
            Bad::Datagram => &self.bad_datagram,
            Bad::Plain => &self.bad_plain,
            Bad::Encrypted => &self.bad_encrypted,
            Bad::Certificate => &self.bad_certificate,
            Bad::Tls => &self.bad_tls,
            Bad::Seal => &self.bad_seal,
            Bad::Replayed => &self.bad_replayed,
        });
    }
}

/// Adds one.
pub(super) fn add(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// Adds a number of bytes or frames.
pub(super) fn add_many(counter: &AtomicU64, many: usize) {
    counter.fetch_add(many as u64, Ordering::Relaxed);
}
