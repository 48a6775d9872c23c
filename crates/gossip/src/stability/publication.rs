//! Publications: short extracts of the members' summary vectors.
//!
//! A *summary vector* has one time, or *component*, per member: the time up to which a node has that member's
//! data. Nodes gossip the publications of all members when they open anti-entropy sessions. From the
//! publications, each node computes the *watermark*, the time up to which every member has every write.
//!
//! A *reconfiguration* is a membership change or a member's restart. A member's *reconfiguration time* is the
//! time, by its own clock, at which it learned of the latest reconfiguration. A vector *covers* a member's
//! reconfiguration time if the vector's component for that member has reached it.
//!
//! The watermark needs only two facts about a vector: its minimum component, and whether it covers each
//! member's reconfiguration time.
//!
//! Gossiping only these facts keeps a node's state linear in the member count instead of quadratic. A node
//! sends its whole vector only to the peer of a session.

use std::collections::{BTreeMap, BTreeSet};

use blake3::Hasher;
use model::{Hlc, NodeId};
use serde::{Deserialize, Serialize};

use super::{SyncTimes, packed};
use crate::membership::{Membership, MembershipVersion};
use crate::stability::vector::SummaryVector;

/// The state that one member published about itself at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publication {
    /// The time of the publication, by the publisher's clock. Unless `unvalidated` is set, the publisher also
    /// has all of its own writes up to this time. A later publication replaces an earlier one.
    pub published_at: Hlc,
    pub membership_version: MembershipVersion,
    /// The time at which the publisher learned of the latest reconfiguration, by its own clock.
    pub reconfigured_at: Hlc,
    /// Whether the publisher's disk might be a restored backup. This is true from the publisher's start until
    /// a session rules that out.
    pub unvalidated: bool,
    /// The minimum component of the publisher's vector over all members.
    pub min_component: Hlc,
    /// The member that `min_component` belongs to.
    pub min_member: NodeId,
    /// The hash of all members' last reconfiguration times. It is set only if the publisher knows all of
    /// those times and its vector covers them.
    pub reconfiguration_times_hash: Option<ReconfigurationHash>,
    /// The times at which the publisher was last verified in sync with each member. They are used only for
    /// status reporting.
    pub sync_times: SyncTimes,
}

impl Publication {
    /// Builds the local node's publication. `vector` must have a component for every member, and `table`
    /// provides the other members' reconfiguration times.
    pub fn new(
        local_id: NodeId,
        PublisherState { membership_version, reconfigured_at, unvalidated }: PublisherState,
        vector: &SummaryVector,
        table: &PublicationTable,
    ) -> Self {
        let (min_member, min_component) =
            vector.iter().min_by_key(|(_, time)| *time).unwrap_or((local_id, Hlc::ZERO));
        let reconfiguration_time = |member| match table.get_for_version(membership_version, member) {
            _ if member == local_id => Some(reconfigured_at),
            publication => publication.map(|publication| publication.reconfigured_at),
        };
        let covered_times = vector.iter().map(|(member, time)| {
            reconfiguration_time(member).filter(|reconfigured_at| *reconfigured_at <= time)
        });
        let reconfiguration_times_hash =
            ReconfigurationHash::from_times(vector.iter().map(|(member, _)| member).zip(covered_times));
        let sync_times = SyncTimes::default();
        Self {
            published_at: vector.get(local_id),
            membership_version,
            reconfigured_at,
            unvalidated,
            min_component,
            min_member,
            reconfiguration_times_hash,
            sync_times,
        }
    }
}

/// The inputs of a publication other than the summary vector.
#[derive(Clone, Copy, Debug)]
pub struct PublisherState {
    pub membership_version: MembershipVersion,
    /// The local time of the last reconfiguration.
    pub reconfigured_at: Hlc,
    /// Whether the disk may be a restored backup.
    pub unvalidated: bool,
}

/// A hash of the last reconfiguration times of all members, used to compare them for equality.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReconfigurationHash([u8; 8]);

impl ReconfigurationHash {
    /// Hashes times that are sorted by member. Returns `None` if any time is unknown.
    pub fn from_times(
        reconfiguration_times: impl IntoIterator<Item = (NodeId, Option<Hlc>)>,
    ) -> Option<Self> {
        // The domain string must not change. In it, "adoptions" means reconfigurations.
        let mut hasher = Hasher::new_derive_key("mangrove adoptions 1");
        for (member, time) in reconfiguration_times {
            hasher.update(&member.0.to_be_bytes());
            hasher.update(&time?.as_u64().to_be_bytes());
        }
        hasher.finalize().as_bytes().first_chunk().copied().map(Self)
    }
}

/// The latest known publication of each member.
#[derive(Clone, Debug, Default)]
pub struct PublicationTable {
    by_member: BTreeMap<NodeId, PublicationRecord>,
    /// The members, indexed by the local sequence number at which their publication was inserted.
    by_seq: BTreeMap<u64, NodeId>,
    last_seq: u64,
}

#[derive(Clone, Debug)]
struct PublicationRecord {
    publication: Publication,
    /// The node from which the publication was received.
    source: NodeId,
    seq: u64,
}

impl PublicationTable {
    /// Stores a publication received from `source`, and returns whether it was stored. Within one membership
    /// version, only a more recent publication of `member` replaces the stored one.
    ///
    /// A publication with a different membership version always replaces the stored one. This is safe because
    /// a node can decode only publications of its current version (see [`super::PackedPublication::unpack`]).
    pub fn insert(&mut self, member: NodeId, publication: Publication, source: NodeId) -> bool {
        let record = self.by_member.get(&member);
        // Times are not compared across versions, because a restart changes the version, and a restored
        // member may restart with its clock set back.
        let is_up_to_date = |current: &Publication| {
            current.membership_version == publication.membership_version
                && current.published_at >= publication.published_at
        };
        if record.is_some_and(|record| is_up_to_date(&record.publication)) {
            return false;
        }
        if let Some(record) = record {
            self.by_seq.remove(&record.seq);
        }
        self.last_seq += 1;
        self.by_seq.insert(self.last_seq, member);
        self.by_member.insert(member, PublicationRecord { publication, source, seq: self.last_seq });
        true
    }

    /// Returns the latest known publication of `member`.
    pub fn get(&self, member: NodeId) -> Option<&Publication> {
        self.by_member.get(&member).map(|record| &record.publication)
    }

    /// Returns the latest known publication of `member`, if it was made under the given membership version.
    pub fn get_for_version(
        &self,
        membership_version: MembershipVersion,
        member: NodeId,
    ) -> Option<&Publication> {
        self.get(member).filter(|publication| publication.membership_version == membership_version)
    }

    /// Returns the sequence number of the most recent insertion.
    pub fn last_seq(&self) -> u64 {
        self.last_seq
    }

    /// Returns the publications inserted after `after_seq`, newest first, except those that `peer` published
    /// or relayed.
    fn updates_since(&self, after_seq: u64, peer: NodeId) -> impl Iterator<Item = (NodeId, &Publication)> {
        let newer = self.by_seq.range(after_seq + 1..).rev();
        let records =
            newer.filter_map(|(_, member)| self.by_member.get(member).map(|record| (*member, record)));
        let updates = records.filter(move |(member, record)| *member != peer && record.source != peer);
        updates.map(|(member, record)| (member, &record.publication))
    }

    /// Returns whether [`Self::updates_for_peer`] would select any publication.
    pub fn has_updates_for_peer(&self, sent_seq: u64, peer: NodeId) -> bool {
        self.updates_since(sent_seq, peer).next().is_some()
    }

    /// Selects up to `limit` publications to send to `peer`. The publications up to the sequence number
    /// `sent_seq` were sent to the peer earlier. The returned flag is true if the selection includes all
    /// unsent publications.
    ///
    /// If more than `limit` are unsent, half of the selection consists of the newest publications, so that
    /// those spread quickly. The other half is a sample of the whole table, starting at the member
    /// `sample_start`. Callers vary `sample_start`, so every member is eventually included.
    pub fn updates_for_peer(
        &self,
        sent_seq: u64,
        peer: NodeId,
        limit: usize,
        sample_start: NodeId,
    ) -> (Vec<(NodeId, &Publication)>, bool) {
        let mut updates: Vec<(NodeId, &Publication)> =
            self.updates_since(sent_seq, peer).take(limit + 1).collect();
        if updates.len() <= limit {
            return (updates, true);
        }
        updates.truncate(limit / 2);
        let selected: BTreeSet<NodeId> = updates.iter().map(|(member, _)| *member).collect();
        let others = self.by_member.range(sample_start..).chain(self.by_member.range(..sample_start));
        let others = others.filter(|(member, record)| {
            **member != peer && record.source != peer && !selected.contains(member)
        });
        updates.extend(others.map(|(member, record)| (*member, &record.publication)).take(limit - limit / 2));
        (updates, false)
    }

    /// Returns all publications, sorted by member.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Publication)> {
        self.by_member.iter().map(|(member, record)| (*member, &record.publication))
    }

    /// Removes the publications of nodes that are no longer members.
    pub fn retain_members(&mut self, membership: &Membership) {
        self.by_member.retain(|member, _| membership.contains(*member));
        self.by_seq.retain(|_, member| membership.contains(*member));
    }
}

// The wire encoding of publications and vectors. Both peers have the same membership, so each member is
// encoded as its index in the sorted member list. Times are encoded as *distances*: signed differences from a
// base time.

/// The maximum number of publications in the request or the response that opens a session. At this limit,
/// they take about 7 KB.
pub const PUBLICATIONS_PER_OPEN_MAX: usize = 256;

/// Maps members to their indexes under one version of the membership.
#[derive(Clone, Copy, Debug)]
pub struct MemberNumbering<'a> {
    /// The members, sorted by ID.
    pub members: &'a [NodeId],
    pub version: MembershipVersion,
}

impl MemberNumbering<'_> {
    fn index_of(self, member: NodeId) -> Option<u32> {
        self.members.binary_search(&member).ok().and_then(|index| u32::try_from(index).ok())
    }

    fn member_at(self, index: u32) -> Option<NodeId> {
        self.members.get(usize::try_from(index).ok()?).copied()
    }
}

/// The wire encoding of a `Publication`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackedPublication {
    publisher_index: u32,
    /// How long before the base time the publication was made. Both peers know the base time.
    #[serde(with = "packed::single")]
    published_at_distance: i64,
    /// How long before the publication the last reconfiguration happened.
    #[serde(with = "packed::single")]
    reconfigured_at_distance: i64,
    /// How far the minimum component is below the time of the publication.
    #[serde(with = "packed::single")]
    min_component_distance: i64,
    min_member_index: u32,
    unvalidated: bool,
    reconfiguration_times_hash: Option<ReconfigurationHash>,
    sync_times: Vec<u32>,
}

impl PackedPublication {
    /// Encodes the publication of `member` relative to the time `base`. Returns `None` if it was made under
    /// another membership, because the peer could not use it.
    pub fn pack(
        member_numbering: MemberNumbering<'_>,
        base: Hlc,
        member: NodeId,
        publication: &Publication,
    ) -> Option<Self> {
        if publication.membership_version != member_numbering.version {
            return None;
        }
        Some(Self {
            publisher_index: member_numbering.index_of(member)?,
            published_at_distance: distance_before(base, publication.published_at),
            reconfigured_at_distance: distance_before(publication.published_at, publication.reconfigured_at),
            min_component_distance: distance_before(publication.published_at, publication.min_component),
            min_member_index: member_numbering.index_of(publication.min_member)?,
            unvalidated: publication.unvalidated,
            reconfiguration_times_hash: publication.reconfiguration_times_hash,
            sync_times: publication.sync_times.pack(member_numbering, member, publication.published_at),
        })
    }

    /// Decodes the publication and its publisher. Returns `None` if the encoding does not fit the membership,
    /// or if the reconfiguration or the minimum component is later than the publication itself.
    pub fn unpack(&self, member_numbering: MemberNumbering<'_>, base: Hlc) -> Option<(NodeId, Publication)> {
        let member = member_numbering.member_at(self.publisher_index)?;
        let published_at = time_at_distance(base, self.published_at_distance);
        let (reconfigured_at, min_component) = (
            time_at_distance(published_at, self.reconfigured_at_distance),
            time_at_distance(published_at, self.min_component_distance),
        );
        let min_member = member_numbering.member_at(self.min_member_index)?;
        let is_consistent = reconfigured_at <= published_at && min_component <= published_at;
        let (membership_version, unvalidated, reconfiguration_times_hash) =
            (member_numbering.version, self.unvalidated, self.reconfiguration_times_hash);
        let sync_times = SyncTimes::unpack(member_numbering, member, published_at, &self.sync_times)?;
        let publication = Publication {
            published_at,
            membership_version,
            reconfigured_at,
            unvalidated,
            min_component,
            min_member,
            reconfiguration_times_hash,
            sync_times,
        };
        is_consistent.then_some((member, publication))
    }
}

/// The wire encoding of a `SummaryVector`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackedVector(#[serde(with = "packed")] Vec<i64>);

impl PackedVector {
    /// Encodes `vector` relative to the time `base`. The vector must have exactly one component per member.
    pub fn pack(member_numbering: MemberNumbering<'_>, base: Hlc, vector: &SummaryVector) -> Self {
        let is_complete =
            vector.iter().map(|(member, _)| member).eq(member_numbering.members.iter().copied());
        debug_assert!(is_complete, "the vector does not match the membership");
        Self(vector.iter().map(|(_, time)| distance_before(base, time)).collect())
    }

    /// Decodes the vector. Returns `None` if its length does not match the membership.
    pub fn unpack(&self, member_numbering: MemberNumbering<'_>, base: Hlc) -> Option<SummaryVector> {
        let components = self.0.iter().map(|distance| time_at_distance(base, *distance));
        (self.0.len() == member_numbering.members.len())
            .then(|| member_numbering.members.iter().copied().zip(components).collect())
    }
}

/// Returns `base - time`, computed on the raw 64-bit timestamps.
fn distance_before(base: Hlc, time: Hlc) -> i64 {
    base.as_u64().wrapping_sub(time.as_u64()).cast_signed()
}

/// The inverse of `distance_before`.
fn time_at_distance(base: Hlc, distance: i64) -> Hlc {
    Hlc::from_u64(base.as_u64().wrapping_sub(distance.cast_unsigned()))
}
