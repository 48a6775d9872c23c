//! The protocol features that two members agree on when they connect.
//!
//! Each side advertises its set in the transport's handshake, and the connection uses the intersection. A node refuses a peer
//! that lacks one of [`Capabilities::REQUIRED`], so only the other capabilities need a check.

/// The oldest version of Mangrove whose nodes can share a cluster with this one, as its major and minor number.
pub const OLDEST_PEER_VERSION: (u64, u64) = (0, 14);

/// Returns why a node before [`OLDEST_PEER_VERSION`] is refused, and what to do. The text starts with `node`.
pub fn describe_unsupported_peer(node: &str) -> String {
    let (major, minor) = OLDEST_PEER_VERSION;
    format!("{node} runs a version before {major}.{minor}: upgrade it to {major}.{minor} first")
}

/// A set of protocol features. The bits are part of the wire format and must never be reassigned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capabilities(u64);

impl Capabilities {
    pub const NONE: Self = Self(0);
    /// The node accepts session frames that the transport has compressed. This depends on a setting.
    pub const COMPRESSION: Self = Self(1 << 2);
    /// The node accepts sessions with windows up to [`crate::repair::session::Windows::MAX`]. This depends on a setting.
    pub const LARGE_WINDOWS: Self = Self(1 << 10);
    /// The other bits of the lowest 20. Every node of [`OLDEST_PEER_VERSION`] advertises them, and no older one has them all.
    pub const REQUIRED: Self = Self(0xf_ffff).without(Self::COMPRESSION).without(Self::LARGE_WINDOWS);
    /// Every capability of this version.
    pub const ALL: Self = Self((1 << 20) - 1);

    /// Creates a set from its wire encoding, ignoring the bits that this version does not know.
    pub fn from_bits(bits: u64) -> Self {
        Self(bits).intersection(Self::ALL)
    }

    pub fn to_bits(self) -> u64 {
        self.0
    }

    #[must_use]
    pub fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns whether this set includes every capability in `required`.
    pub fn contains(self, required: Self) -> bool {
        self.intersection(required) == required
    }
}
