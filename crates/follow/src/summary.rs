//! The counts that describe a subtree of followers. Each heartbeat carries the summary of its sender's
//! subtree, and each node adds up those of its children. Unlike the roster, the summary includes no
//! disconnected followers.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{self, FrameError};
use crate::frames::is_valid_label;

/// The inclusive upper bounds of the staleness buckets. A last bucket holds all other followers.
pub const STALENESS_BOUNDS: [Duration; 7] = [
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(5),
    Duration::from_secs(10),
    Duration::from_secs(30),
    Duration::from_secs(60),
    Duration::from_secs(300),
];
/// The number of versions that a summary lists.
const VERSIONS_MAX: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetSummary {
    /// The number of followers in each bucket of [`STALENESS_BOUNDS`]. The last bucket includes the followers
    /// whose staleness is unknown.
    pub by_staleness: [u32; STALENESS_BOUNDS.len() + 1],
    pub relays: u32,
    /// The most common versions with their counts, most common first.
    pub versions: Vec<(String, u32)>,
    pub stalest: Option<Stalest>,
    /// The greatest number of hops between a member and a follower.
    pub depth_max: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stalest {
    pub name: String,
    /// `None` if the follower has not completed a round since it started.
    pub staleness_ms: Option<u64>,
}

impl FleetSummary {
    /// Returns the summary of a single follower.
    pub(crate) fn of_follower(follower: Stalest, version: &str, is_relay: bool, depth: u8) -> Self {
        let staleness = follower.staleness_ms.map_or(Duration::MAX, Duration::from_millis);
        let bucket = STALENESS_BOUNDS.partition_point(|bound| *bound < staleness);
        Self {
            by_staleness: std::array::from_fn(|index| u32::from(index == bucket)),
            relays: u32::from(is_relay),
            versions: vec![(version.to_owned(), 1)],
            stalest: Some(follower),
            depth_max: depth,
        }
    }

    pub fn follower_count(&self) -> u64 {
        self.by_staleness.iter().copied().map(u64::from).sum()
    }

    /// Adds the followers of a disjoint subtree. The counts saturate, because a follower may lie.
    pub fn add(&mut self, other: &Self) {
        for (count, other) in self.by_staleness.iter_mut().zip(other.by_staleness) {
            *count = count.saturating_add(other);
        }
        self.relays = self.relays.saturating_add(other.relays);
        self.depth_max = self.depth_max.max(other.depth_max);
        for (version, added) in &other.versions {
            match self.versions.iter_mut().find(|(known, _)| known == version) {
                Some((_, count)) => *count = count.saturating_add(*added),
                None => self.versions.push((version.clone(), *added)),
            }
        }
        self.versions.sort_by(|(a, a_count), (b, b_count)| (b_count, a).cmp(&(a_count, b)));
        self.versions.truncate(VERSIONS_MAX);
        let staleness =
            |summary: &Self| summary.stalest.as_ref().map(|stalest| stalest.staleness_ms.unwrap_or(u64::MAX));
        if staleness(other) > staleness(self) {
            self.stalest.clone_from(&other.stalest);
        }
    }

    /// Returns whether the summary is within its size limits and has only printable text.
    pub(crate) fn is_valid(&self) -> bool {
        self.versions.len() <= VERSIONS_MAX
            && self.versions.iter().all(|(version, _)| is_valid_label(version))
            && self.stalest.as_ref().is_none_or(|stalest| is_valid_label(&stalest.name))
    }

    /// Encodes the summary for the frame in which members exchange it.
    pub fn encode(&self) -> Bytes {
        codec::serialize(self, Vec::new()).into()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, FrameError> {
        Some(codec::deserialize(bytes)?).filter(Self::is_valid).ok_or(FrameError::InvalidField)
    }
}
