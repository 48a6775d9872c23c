//! The messages between a follower and its upstream.
//!
//! ```text
//! follower                    upstream
//! Hello              ->
//!                    <-       Welcome, Redirect or Refuse
//!                    <-       Path
//!                    <-       RoundStart (a session, with the upstream's tree summary)
//! SessionOpen        ->
//! Diff               <->      Diff, Entries
//!                    <-       DiffDone
//! Request            ->       (the differing keys that only the follower has)
//!                    <-       Entries, RequestDone
//! SessionClose       ->
//!                    <-       RoundEnd
//!                    <-       RoundStart, Entries and Patch, RoundEnd (feed rounds, repeated)
//! WantEntry          ->       (if a patch does not apply)
//!                    <-       Entries
//! Heartbeat, Ack     ->
//!                    <-       Roster
//! Reports            ->
//!                    <-       ReportsReceived
//! ```
//!
//! A scoped follower sends `ScopedHello`, and has walks in place of sessions:
//!
//! ```text
//!                    <-       WalkStart (with the digest of each prefix)
//! Page               ->       (the digest of a key range in a differing prefix)
//!                    <-       PageDone
//! Page               ->       (the keys of a differing range)
//!                    <-       Entries, PageDone
//! SessionClose       ->
//!                    <-       RoundEnd
//! ```
//!
//! No frame from a follower contains data, and its GC bounds only hold back the rounds that it receives.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use merkle::{DiffMessage, DigestWidth, RangeDigest, TreeSummary};
use model::{DigestKey, Entry, Hlc, Key, Patch, Scope};
use serde::{Deserialize, Serialize};
use storage::GcBounds;

use crate::lineage::Lineage;
use crate::roster::{Report, ReportBatch, RosterNotice};
use crate::summary::FleetSummary;

/// The heartbeat intervals that a follower may choose.
pub const HEARTBEAT_INTERVALS: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(60);
/// Either side closes a link after this many heartbeat intervals without a byte from the other.
pub(crate) const SILENT_INTERVALS_MAX: u32 = 3;
/// A follower acknowledges data once it has processed this many bytes, counted after decompression.
pub(crate) const ACK_BYTES: u64 = 8 << 10;
pub const URL_BYTES_MAX: usize = 256;
/// The maximum length of a name, a zone or a version.
const LABEL_BYTES_MAX: usize = 63;
pub(crate) const EXCLUDED_RELAYS_MAX: usize = 8;
/// The maximum number of relays between a member and a follower.
pub(crate) const RELAYS_PER_PATH_MAX: usize = 32;
pub(crate) const KEYS_PER_REQUEST_MAX: usize = 256;
/// The maximum number of unanswered `Request` frames.
pub(crate) const OPEN_REQUESTS_MAX: usize = 8;
pub(crate) const KEYS_PER_PAGE_MAX: usize = 256;
/// The maximum number of unanswered `Page` frames.
pub(crate) const OPEN_PAGES_MAX: usize = 8;
/// The maximum number of unanswered `WantEntry` frames. A session delivers any further entries.
pub(crate) const WANTED_ENTRIES_MAX: usize = 1_024;
/// A follower looks for another upstream once its data is staler than this.
pub const STALE_AFTER: Duration = Duration::from_secs(30);

/// The random ID of one run of a follower. Copies of a data directory therefore have different IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FollowerId(pub u64);

/// The address of an upstream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    /// The base URL of the node's HTTP API.
    pub url: String,
    /// The BLAKE3 hash of a relay's certificate. Without it, the certificate authorities verify the node.
    pub certificate_hash: Option<[u8; 32]>,
}

impl Address {
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), certificate_hash: None }
    }

    pub fn is_https(&self) -> bool {
        self.url.starts_with("https://")
    }

    fn is_valid(&self) -> bool {
        is_valid_url(&self.url) && (self.is_https() || self.url.starts_with("http://"))
    }
}

/// The GC bounds in their encoded form.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bounds {
    /// The time up to which every member has every write.
    pub watermark: Hlc,
    /// The time up to which expired values are removed.
    pub horizon: Hlc,
}

impl Bounds {
    /// Returns whether neither bound is lower than in `other`.
    pub fn includes(self, other: Self) -> bool {
        self.watermark >= other.watermark && self.horizon >= other.horizon
    }

    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self { watermark: self.watermark.max(other.watermark), horizon: self.horizon.max(other.horizon) }
    }
}

impl From<GcBounds> for Bounds {
    fn from(GcBounds { watermark, horizon, .. }: GcBounds) -> Self {
        Self { watermark, horizon }
    }
}

/// A frame from a follower to its upstream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChildFrame {
    Hello(Box<Hello>),
    Heartbeat(Box<Heartbeat>),
    /// The follower has processed this many bytes since the connection opened.
    Ack {
        bytes: u64,
    },
    /// The follower asks for a session.
    WantSession,
    /// A frame of the session with this number. The upstream ignores the frames of earlier sessions.
    Session {
        number: u32,
        frame: SessionFrame,
    },
    Reports(ReportBatch),
    /// A caller sends this instead of a `Hello`. The upstream responds, and closes the connection.
    DirectReport(Arc<Report>),
    /// The follower could not apply a patch, and asks for the whole entry.
    WantEntry(Key),
    /// The `Hello` of a scoped follower. It is a frame of its own, so that an older upstream cannot ignore the scope.
    ScopedHello(Box<Hello>, Scope),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionFrame {
    Open(TreeSummary),
    Diff(DiffMessage),
    /// Asks for the upstream's entries of these keys.
    Request(Vec<Key>),
    /// The follower needs no more entries. If the remainders differ, the diff has missed a key.
    Close {
        remainders_match: bool,
    },
    Page(Page),
}

/// A key range of a walk, and the follower's entries in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The position of the prefix in the digests of [`Control::WalkStart`].
    pub prefix: u8,
    /// The end of the previous page, or `None` in the first page of the prefix.
    pub after: Option<Key>,
    /// The inclusive end of the range, or `None` in the last page of the prefix.
    pub last: Option<Key>,
    pub contents: PageContents,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PageContents {
    Digest(RangeDigest),
    /// Each key with the digest of its entry, in key order. The upstream sends the entries that differ.
    Keys(Vec<(Key, u128)>),
}

impl PageContents {
    pub(crate) fn digest_of(rows: &[(Key, u128)]) -> RangeDigest {
        rows.iter()
            .map(|(_, digest)| RangeDigest::from_entry(*digest))
            .fold(RangeDigest::ZERO, RangeDigest::add)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub id: FollowerId,
    pub heartbeat_interval_ms: u32,
    pub zone: Option<String>,
    /// Whether the caller wants to accept children, now or after its initial sync.
    pub is_relay: bool,
    /// The lineage and the GC bounds of the caller's replica, if it has one.
    pub replica: Option<(Lineage, Bounds)>,
    /// Whether the replica has completed its initial sync.
    pub is_filled: bool,
    /// The URLs of relays that the caller could not use.
    pub excluded: Vec<String>,
    /// Set if the caller has an upstream and wants only a better one.
    pub current_position: Option<Position>,
    pub heartbeat: Heartbeat,
}

/// The place in the tree of a follower that looks for a better one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The number of hops from a member.
    pub depth: u8,
    pub is_stale: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The reading of the follower's monotonic clock.
    pub sent_at_ms: u64,
    /// The number of bytes processed, as in [`ChildFrame::Ack`].
    pub acked_bytes: u64,
    /// A relay's address. Callers are redirected to it only while its vacancy is not empty, which it is until
    /// the initial sync has completed.
    pub relay_address: Option<Address>,
    pub vacancy: Vacancy,
    /// The follower and all followers below it.
    pub subtree: FleetSummary,
}

/// The number of hops from a node to the nearest node of its subtree, itself included, that has a slot for a
/// caller. `None` means that the subtree is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vacancy {
    pub for_leaf: Option<u8>,
    /// A relay can also take the slot of a leaf.
    pub for_relay: Option<u8>,
}

/// A frame from an upstream to a follower.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpstreamFrame {
    Control(Control),
    /// Complete entries, in which a blank entry stands for an absent key. `bounds` are the upstream's GC bounds
    /// after it read them.
    Entries {
        bounds: Bounds,
        entries: Vec<(Key, Entry)>,
    },
    /// Takes the place of `Entries` with one entry. Only a follower with the feature `patches` receives this.
    Patch {
        bounds: Bounds,
        key: Key,
        patch: Patch,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Control {
    Welcome(Welcome),
    /// The caller, or a child that has lost its slot, should ask this relay.
    Redirect {
        address: Address,
        lineage: Lineage,
    },
    /// The upstream rejects a caller or disconnects a child.
    Refuse(Refusal),
    Path(Path),
    /// The upstream is alive, but cannot start a round now.
    Keepalive,
    RoundStart(RoundStart),
    /// The round has omitted nothing. `root` is set if the round had no changes to send, and in every feed round of a
    /// scoped follower. If the follower's root is equal, its replica is verified without a session.
    RoundEnd {
        root: Option<RangeDigest>,
    },
    /// The round ends without a result. Its entries remain valid.
    RoundAbort,
    Diff(DiffMessage),
    /// The upstream has sent all of its differing entries. `remainder` is its root without them.
    DiffDone {
        remainder: RangeDigest,
    },
    /// The upstream has answered the oldest open request.
    RequestDone,
    /// The member's wall clock read `wall_ms` at about the time `at_ms` of the follower's monotonic clock. Only a
    /// follower with the feature `time` receives this.
    Time {
        wall_ms: u64,
        at_ms: u64,
    },
    /// Only a follower with the feature `roster` receives this.
    Roster(RosterNotice),
    ReportsReceived,
    /// Starts a walk. `digests` has those of the access tokens and of the scope's prefixes, in order.
    WalkStart {
        start: RoundStart,
        number: u32,
        digests: Vec<RangeDigest>,
    },
    /// The upstream has answered the oldest open page. If its digest differs, the upstream wants its keys.
    PageDone {
        wants_keys: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    pub lineage: Lineage,
    pub digest_key: DigestKey,
    pub bounds: Bounds,
    /// Whether the upstream requires access tokens of its children. A relay then does so too.
    pub requires_token: bool,
}

/// The nodes above a follower.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Path {
    /// The HTTP address of the member at the top, for error messages. It is `None` if a relay on the path has
    /// no upstream.
    pub member_url: Option<String>,
    /// The relays from the top down to the upstream. A follower that finds its own ID is in a cycle.
    pub relays: Vec<FollowerId>,
    /// The upstream's own upstream, which the follower tries first if its link fails.
    pub fallback: Option<Address>,
}

impl Path {
    /// Returns the number of hops between the member and a follower with this path.
    pub fn depth(&self) -> u8 {
        u8::try_from(self.relays.len() + 1).unwrap_or(u8::MAX)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundStart {
    /// The upstream has applied all writes up to the watermark.
    pub bounds: Bounds,
    /// The hash of the membership, which context tokens contain.
    pub membership_hash: u64,
    /// A time on the follower's clock at which the round had not started yet: the time of the last heartbeat
    /// plus the time since the upstream received it.
    pub started_after_ms: u64,
    /// The upstream's staleness bound at the start of the round, if it has one.
    pub staleness_ms: Option<u64>,
    /// Set if the round is a session.
    pub session: Option<SessionStart>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionStart {
    pub number: u32,
    pub tree: TreeSummary,
    pub width: DigestWidth,
}

/// The reason why an upstream rejects a caller or disconnects a child.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Refusal {
    NotReady,
    Full,
    Token,
    Cluster,
    Generation,
    Watermark,
    Cycle,
    NotBetter,
    TooSlow,
    Protocol,
    Scope,
}

impl Refusal {
    pub const ALL: [Self; 11] = [
        Self::NotReady,
        Self::Full,
        Self::Token,
        Self::Cluster,
        Self::Generation,
        Self::Watermark,
        Self::Cycle,
        Self::NotBetter,
        Self::TooSlow,
        Self::Protocol,
        Self::Scope,
    ];

    /// Returns the name used in JSON and in metric labels.
    pub fn name(self) -> &'static str {
        match self {
            Self::NotReady => "not-ready",
            Self::Full => "full",
            Self::Token => "token",
            Self::Cluster => "cluster",
            Self::Generation => "generation",
            Self::Watermark => "watermark",
            Self::Cycle => "cycle",
            Self::NotBetter => "not-better",
            Self::TooSlow => "too-slow",
            Self::Protocol => "protocol",
            Self::Scope => "scope",
        }
    }
}

/// Formats the refusal for the follower's operator, as a clause whose subject is the upstream.
impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotReady => "is not ready to serve followers",
            Self::Full => {
                "has no free slot and knows no relay with one; raise --followers-max or add relays (their tokens, if \
                 any, must be created with --relay)"
            }
            Self::Token => "rejected this follower's access token",
            Self::Cluster => {
                "belongs to another cluster; correct --follow, or run `mangrove followers reset --replaces \
                 CLUSTER` at that cluster to replace this follower's data"
            }
            Self::Generation => {
                "has an older generation than this follower; if the cluster has lost its last reset, run \
                 `mangrove followers reset` again, and if that does not help, erase this follower's data"
            }
            Self::Watermark => {
                "has a lower watermark than this follower; if the cluster was restored from a backup, run \
                 `mangrove followers reset`"
            }
            Self::Cycle => "is this follower, or replicates from it",
            Self::NotBetter => "has no better slot than the current one",
            Self::TooSlow => "closed the link because this follower was too slow",
            Self::Protocol => "closed the link because of a protocol error",
            Self::Scope => {
                "may not send all the keys that this follower asks for; set --follow-prefix to prefixes that the access \
                 token allows and that the upstream has, or restart the follower if its access file has a new scope"
            }
        })
    }
}

pub(crate) fn is_valid_label(text: &str) -> bool {
    (1..=LABEL_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn is_valid_url(text: &str) -> bool {
    text.len() <= URL_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic())
}

impl ChildFrame {
    /// Returns whether all fields are within their limits.
    pub(crate) fn is_valid(&self) -> bool {
        match self {
            Self::Hello(hello) | Self::ScopedHello(hello, _) => {
                HEARTBEAT_INTERVALS.contains(&Duration::from_millis(hello.heartbeat_interval_ms.into()))
                    && hello.zone.as_deref().is_none_or(is_valid_label)
                    && hello.excluded.len() <= EXCLUDED_RELAYS_MAX
                    && hello.heartbeat.is_valid()
            }
            Self::Heartbeat(heartbeat) => heartbeat.is_valid(),
            Self::Session { frame: SessionFrame::Request(keys), .. } => {
                (1..=KEYS_PER_REQUEST_MAX).contains(&keys.len())
            }
            Self::Session {
                frame: SessionFrame::Page(Page { contents: PageContents::Keys(keys), .. }),
                ..
            } => keys.len() <= KEYS_PER_PAGE_MAX,
            Self::Reports(batch) => batch.changed.iter().all(|report| report.is_valid()),
            Self::DirectReport(report) => report.is_direct && report.is_valid(),
            Self::Ack { .. } | Self::WantSession | Self::WantEntry(_) | Self::Session { .. } => true,
        }
    }
}

impl Heartbeat {
    fn is_valid(&self) -> bool {
        self.relay_address.as_ref().is_none_or(Address::is_valid) && self.subtree.is_valid()
    }
}

impl Control {
    /// Returns whether all fields are within their limits.
    pub(crate) fn is_valid(&self) -> bool {
        match self {
            Self::Redirect { address, .. } => address.is_valid(),
            Self::Roster(notice) => notice.is_valid(),
            Self::Path(path) => {
                path.member_url.as_deref().is_none_or(is_valid_url)
                    && path.relays.len() <= RELAYS_PER_PATH_MAX
                    && path.fallback.as_ref().is_none_or(Address::is_valid)
            }
            _ => true,
        }
    }
}

/// Converts a duration to whole milliseconds, rounding down.
pub fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
