//! The optional protocol features that two members agree on when they connect.
//!
//! Each side advertises its set in the transport's handshake, and the connection uses the intersection. To
//! add a frame without a new wire version, define a capability for it, add the capability to
//! [`Capabilities::ALL`], and return it from [`crate::wire::Frame::required_capabilities`]. The send queue
//! then drops that frame for peers that lack the capability.

/// A set of optional protocol features. The bits are part of the wire format and must never be reassigned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capabilities(u64);

impl Capabilities {
    pub const NONE: Self = Self(0);
    /// The node can merge a membership list from which removed members have been garbage-collected.
    pub const MEMBER_GC: Self = Self(1);
    /// The node can decode [`crate::wire::Frame::FleetSummary`].
    pub const FLEET_SUMMARY: Self = Self(2);
    /// The node accepts session frames that the transport has compressed.
    pub const COMPRESSION: Self = Self(4);
    /// The node can decode data frames with [`crate::repair::session::packed::ValueHashes::PerFrame`].
    pub const FRAME_HASH: Self = Self(8);
    /// The node can decode record frames, and [`crate::repair::session::SessionFrame::ResumeLoad`].
    pub const BULK_LOAD: Self = Self(16);
    /// The node can store extended siblings: counters, hashes, sets and TTL updates. It can also decode
    /// [`crate::wire::Frame::TypeSupportRequest`] and its response.
    pub const TYPES: Self = Self(32);
    /// The node can apply [`model::ExpiryRules::Current`], and decode [`crate::wire::Frame::ExpiryRulesEnabled`].
    pub const EXPIRY_RULES: Self = Self(64);
    /// The node can decode [`crate::wire::Frame::Roster`].
    pub const ROSTER: Self = Self(128);
    /// The node can decode [`crate::wire::Frame::History`].
    pub const HISTORY: Self = Self(256);
    /// The node accepts a [`model::Patch`] in place of an entry, and sends the entry if its own patch does not apply.
    pub const PATCHES: Self = Self(512);
    /// The node accepts sessions with windows up to [`crate::repair::session::Windows::MAX`].
    pub const LARGE_WINDOWS: Self = Self(1024);
    /// The node can decode [`crate::wire::Frame::BatchRequest`] and its response.
    pub const BATCHES: Self = Self(2048);
    /// The node can decode [`crate::wire::Frame::Zones`] and [`crate::wire::Frame::DownloadClaim`].
    pub const ZONES: Self = Self(4096);
    /// The node can decode [`crate::wire::Frame::CatchingUp`] and [`crate::repair::session::SessionFrame::Handoff`].
    pub const CATCH_UP: Self = Self(8192);
    /// The node can decode [`crate::wire::Frame::Link`] and the frames that follow it. It accepts a session whose summary
    /// vector [is withheld](crate::repair::session::StabilityInfo::is_vector_withheld).
    pub const NEIGHBOURS: Self = Self(16_384);
    /// The node enforces the quotas of prefixes on its clients' writes.
    pub const QUOTAS: Self = Self(32_768);
    /// Every capability of this version.
    pub const ALL: Self = Self(
        Self::MEMBER_GC.0
            | Self::FLEET_SUMMARY.0
            | Self::COMPRESSION.0
            | Self::FRAME_HASH.0
            | Self::BULK_LOAD.0
            | Self::TYPES.0
            | Self::EXPIRY_RULES.0
            | Self::ROSTER.0
            | Self::HISTORY.0
            | Self::PATCHES.0
            | Self::LARGE_WINDOWS.0
            | Self::BATCHES.0
            | Self::ZONES.0
            | Self::CATCH_UP.0
            | Self::NEIGHBOURS.0
            | Self::QUOTAS.0,
    );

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
    pub fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns whether this set includes every capability in `required`.
    pub fn contains(self, required: Self) -> bool {
        self.intersection(required) == required
    }
}
