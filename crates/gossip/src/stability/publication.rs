//! What members publish of themselves: a summary of their vector, of the same length however many members there are. It
//! travels from member to member with the openings of sessions, whoever it is of.
//!
//! Others need only two things of a vector: its least component, and whether it reaches each member's adoption. So a node keeps as
//! many summaries as there are members, not the square of that. A whole vector goes only to the peer of a session, which merges it.

use std::collections::{BTreeMap, BTreeSet};

use blake3::Hasher;
use model::{Hlc, NodeId};
use serde::{Deserialize, Serialize};

use super::{SyncTimes, packed};
use crate::membership::{Membership, MembershipVersion};
use crate::stability::vector::SummaryVector;

/// What one member said of itself at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publication {
    /// When, by its own clock. Its own component, once it is proven. A later one takes the place of an earlier one.
    pub published_at: Hlc,
    /// Under which membership.
    pub membership_version: MembershipVersion,
    /// Its own time at its last adoption.
    pub reconfigured_at: Hlc,
    /// Whether its disk may have been an old one then: no session had shown otherwise since its start.
    pub unvalidated: bool,
    /// The least component of its vector over all members of that membership: its *stable*.
    pub min_component: Hlc,
    /// Of whom that component is.
    pub min_member: NodeId,
    /// The adoptions of all members, as far as it knew; none where one had not published, or where it did not hold all
    /// that each of them held at its adoption.
    pub covered_reconfigurations: Option<ReconfigurationHash>,
    /// When it was last proven identical to each other one. Nothing rests on it: it is for people.
    pub sync_times: SyncTimes,
}

impl Publication {
    /// What `me` publishes of this vector, which is complete over the membership, where `known` is what it knows of the others.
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
        let covered = vector.iter().map(|(member, time)| {
            reconfiguration_time(member).filter(|reconfigured_at| *reconfigured_at <= time)
        });
        let covered_reconfigurations =
            ReconfigurationHash::from_times(vector.iter().map(|(member, _)| member).zip(covered));
        let sync_times = SyncTimes::default();
        Self {
            published_at: vector.get(local_id),
            membership_version,
            reconfigured_at,
            unvalidated,
            min_component,
            min_member,
            covered_reconfigurations,
            sync_times,
        }
    }
}

/// What a member publishes of itself beside its vector.
#[derive(Clone, Copy, Debug)]
pub struct PublisherState {
    /// Under which membership.
    pub membership_version: MembershipVersion,
    /// Its own time at its last adoption.
    pub reconfigured_at: Hlc,
    /// Whether its disk may be an old one.
    pub unvalidated: bool,
}

/// The times of the last adoptions of all members, as a hash: two that are equal mean the same times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReconfigurationHash([u8; 8]);

impl ReconfigurationHash {
    /// Of these members, ascending; none where one of the times is not known.
    pub fn from_times(
        reconfiguration_times: impl IntoIterator<Item = (NodeId, Option<Hlc>)>,
    ) -> Option<Self> {
        let mut hasher = Hasher::new_derive_key("mangrove adoptions 1");
        for (member, time) in reconfiguration_times {
            hasher.update(&member.0.to_be_bytes());
            hasher.update(&time?.as_u64().to_be_bytes());
        }
        hasher.finalize().as_bytes().first_chunk().copied().map(Self)
    }
}

/// The latest that is known of each member.
#[derive(Clone, Debug, Default)]
pub struct PublicationTable {
    by_member: BTreeMap<NodeId, PublicationRecord>,
    /// Whose was learned when.
    by_seq: BTreeMap<u64, NodeId>,
    last_seq: u64,
}

#[derive(Clone, Debug)]
struct PublicationRecord {
    publication: Publication,
    source: NodeId,
    seq: u64,
}

impl PublicationTable {
    /// Keeps the later of two under one membership; of two under different ones the one given, which came from this member.
    /// True if that is kept. What was published under a former membership is not heard any more: see [`super::PackedPublication::unpack`].
    pub fn insert(&mut self, member: NodeId, publication: Publication, source: NodeId) -> bool {
        let record = self.by_member.get(&member);
        // A member whose disk and clock were put back begins again with earlier times.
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

    /// What this member published last, as far as known.
    pub fn get(&self, member: NodeId) -> Option<&Publication> {
        self.by_member.get(&member).map(|record| &record.publication)
    }

    /// The same, if it was published under this membership: nothing else counts.
    pub fn get_for_version(
        &self,
        membership_version: MembershipVersion,
        member: NodeId,
    ) -> Option<&Publication> {
        self.get(member).filter(|publication| publication.membership_version == membership_version)
    }

    /// How many have been learned so far.
    pub fn last_seq(&self) -> u64 {
        self.last_seq
    }

    /// Those that were learned after so many, the latest first; not what `peer` published itself or was the one to tell.
    fn updates_since(&self, after_seq: u64, peer: NodeId) -> impl Iterator<Item = (NodeId, &Publication)> {
        let newer = self.by_seq.range(after_seq + 1..).rev();
        let record =
            newer.filter_map(|(_, member)| self.by_member.get(member).map(|record| (*member, record)));
        let updates = record.filter(move |(member, record)| *member != peer && record.source != peer);
        updates.map(|(member, record)| (member, &record.publication))
    }

    /// What one opening tells to `peer`, who was told what had been learned here up to `learned`: all that is new, or where
    /// there is more than that, the newest, which spreads so, and some of all, so that none is left out for ever: those
    /// around the member `from`. Says whether it is all.
    pub fn updates_for_peer(
        &self,
        (sent_seq, peer): (u64, NodeId),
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

    /// All, ascending by member.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Publication)> {
        self.by_member.iter().map(|(member, record)| (*member, &record.publication))
    }

    /// Forgets those of nodes that are no members.
    pub fn retain_members(&mut self, membership: &Membership) {
        self.by_member.retain(|member, _| membership.contains(*member));
        self.by_seq.retain(|_, member| membership.contains(*member));
    }
}

// Publications and vectors as they travel between two members of one membership: members by their place in it, times as
// distances.

/// Publications in one opening at most: some 7 KB.
pub const PUBLICATIONS_PER_OPEN_MAX: usize = 256;

/// Who belongs, ascending, under one version of the membership.
#[derive(Clone, Copy, Debug)]
pub struct MemberIndex<'a> {
    /// The members.
    pub members: &'a [NodeId],
    /// The version.
    pub version: MembershipVersion,
}

impl MemberIndex<'_> {
    fn index_of(self, member: NodeId) -> Option<u32> {
        self.members.binary_search(&member).ok().and_then(|index| u32::try_from(index).ok())
    }

    fn member_at(self, index: u32) -> Option<NodeId> {
        self.members.get(usize::try_from(index).ok()?).copied()
    }
}

/// A publication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackedPublication {
    /// Whose.
    member: u32,
    /// How far it lies before a time that both sides know.
    #[serde(with = "packed::single")]
    published_at: i64,
    /// How far these lie before it.
    #[serde(with = "packed::single")]
    reconfigured_at: i64,
    #[serde(with = "packed::single")]
    min_component: i64,
    min_member: u32,
    unvalidated: bool,
    covered_reconfigurations: Option<ReconfigurationHash>,
    sync_times: Vec<u32>,
}

impl PackedPublication {
    /// The form of what is known of a member, beside this time; none under another membership than this one, which would not
    /// be of use.
    pub fn pack(
        member_index: MemberIndex<'_>,
        base: Hlc,
        member: NodeId,
        publication: &Publication,
    ) -> Option<Self> {
        if publication.membership_version != member_index.version {
            return None;
        }
        Some(Self {
            member: member_index.index_of(member)?,
            published_at: distance_before(base, publication.published_at),
            reconfigured_at: distance_before(publication.published_at, publication.reconfigured_at),
            min_component: distance_before(publication.published_at, publication.min_component),
            min_member: member_index.index_of(publication.min_member)?,
            unvalidated: publication.unvalidated,
            covered_reconfigurations: publication.covered_reconfigurations,
            sync_times: publication.sync_times.pack(member_index, member, publication.published_at),
        })
    }

    /// What it says, under this membership and beside this time; none if it cannot be.
    pub fn unpack(&self, member_index: MemberIndex<'_>, base: Hlc) -> Option<(NodeId, Publication)> {
        let member = member_index.member_at(self.member)?;
        let published_at = time_at_distance(base, self.published_at);
        let (reconfigured_at, min_component) = (
            time_at_distance(published_at, self.reconfigured_at),
            time_at_distance(published_at, self.min_component),
        );
        let min_member = member_index.member_at(self.min_member)?;
        let is_consistent = reconfigured_at <= published_at && min_component <= published_at;
        let (membership_version, unvalidated, covered_reconfigurations) =
            (member_index.version, self.unvalidated, self.covered_reconfigurations);
        let sync_times = SyncTimes::unpack(member_index, member, published_at, &self.sync_times)?;
        let publication = Publication {
            published_at,
            membership_version,
            reconfigured_at,
            unvalidated,
            min_component,
            min_member,
            covered_reconfigurations,
            sync_times,
        };
        is_consistent.then_some((member, publication))
    }
}

/// A vector.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackedVector(#[serde(with = "packed")] Vec<i64>);

impl PackedVector {
    /// The form of a vector over these members, beside this time.
    pub fn pack(member_index: MemberIndex<'_>, base: Hlc, vector: &SummaryVector) -> Self {
        let is_complete = vector.iter().map(|(member, _)| member).eq(member_index.members.iter().copied());
        debug_assert!(is_complete, "a vector of others than the roster's members");
        Self(vector.iter().map(|(_, time)| distance_before(base, time)).collect())
    }

    /// What it says, under this membership and beside this time; none if it cannot be.
    pub fn unpack(&self, member_index: MemberIndex<'_>, base: Hlc) -> Option<SummaryVector> {
        let components = self.0.iter().map(|distance| time_at_distance(base, *distance));
        (self.0.len() == member_index.members.len())
            .then(|| member_index.members.iter().copied().zip(components).collect())
    }
}

/// How far `at` lies before `base`, in the last bits of a timestamp.
fn distance_before(base: Hlc, time: Hlc) -> i64 {
    base.as_u64().wrapping_sub(time.as_u64()).cast_signed()
}

fn time_at_distance(base: Hlc, distance: i64) -> Hlc {
    Hlc::from_u64(base.as_u64().wrapping_sub(distance.cast_unsigned()))
}
