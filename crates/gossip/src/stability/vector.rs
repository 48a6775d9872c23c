//! The summary vector, which records how much of each member's data a node has, and the rounding of times to
//! fixed steps.

use std::collections::BTreeMap;

use model::{Hlc, NodeId};
use serde::{Deserialize, Serialize, Serializer};

use crate::membership::Membership;

/// The granularity of the two garbage collection bounds: the *watermark* (the time up to which every member
/// has every write) and the *expiry horizon* (the time up to which expired values are removed). The steps are
/// coarse so that members usually compute the same bounds. An idle node also advances its own time in its
/// summary vector in these steps.
pub const STEP_MS: u64 = 10_000;

/// Rounds a time down to a multiple of `STEP_MS`.
pub fn floor_to_step(time: Hlc) -> Hlc {
    Hlc::new(time.millis() / STEP_MS * STEP_MS, 0)
}

/// A serde helper that encodes a time as its number of whole steps.
pub mod as_step_number {
    use model::Hlc;
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};

    use super::STEP_MS;

    pub fn serialize<S: Serializer>(time: &Hlc, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(time.millis() / STEP_MS)
    }

    /// Rejects a step number beyond the maximum time. A clamped time would not be a multiple of the step, so
    /// encoding it again would change it.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Hlc, D::Error> {
        let step_number = u64::deserialize(deserializer)?;
        if step_number > Hlc::MAX.millis() / STEP_MS {
            return Err(D::Error::custom(format!("step {step_number} exceeds the maximum timestamp")));
        }
        Ok(Hlc::new(step_number * STEP_MS, 0))
    }
}

/// A vector with one time, or *component*, per member. A component t for member M means that the local node
/// durably has everything that M had at time t of M's clock. The component decreases only if M restarts with
/// a clock that has gone back.
///
/// The components are stored as a list sorted by member, because every anti-entropy session builds and merges
/// whole vectors, which are long in a large cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "BTreeMap<NodeId, Hlc>")]
pub struct SummaryVector(Vec<(NodeId, Hlc)>);

impl SummaryVector {
    fn search(&self, member: NodeId) -> Result<usize, usize> {
        self.0.binary_search_by_key(&member, |(id, _)| *id)
    }

    fn component_mut(&mut self, member: NodeId) -> Option<&mut Hlc> {
        let index = self.search(member).ok()?;
        self.0.get_mut(index).map(|(_, time)| time)
    }

    /// Returns a member's component, or [`Hlc::ZERO`] if it has none.
    pub fn get(&self, member: NodeId) -> Hlc {
        let entry = self.search(member).ok().and_then(|index| self.0.get(index));
        entry.map_or(Hlc::ZERO, |(_, time)| *time)
    }

    /// Returns the later of a member's component and the time at which the member was added. The member wrote
    /// nothing before it was added, so no data from that period can be missing. The safety rule
    /// `Rule::ClockStartsAboveWatermark` in [`crate::rules`] guarantees this.
    pub fn effective_component(&self, member: NodeId, membership: &Membership) -> Hlc {
        self.get(member).max(membership.addition(member).map_or(Hlc::ZERO, |addition| addition.added_at))
    }

    /// Raises a component to at least `time`. Returns whether it increased.
    pub fn raise(&mut self, member: NodeId, time: Hlc) -> bool {
        match self.component_mut(member) {
            Some(component) => {
                let raised = time > *component;
                *component = time.max(*component);
                raised
            }
            None => {
                let index = self.0.partition_point(|(id, _)| *id < member);
                self.0.insert(index, (member, time));
                time > Hlc::ZERO
            }
        }
    }

    /// Lowers a component to at most `time`.
    pub fn lower(&mut self, member: NodeId, time: Hlc) {
        if let Some(component) = self.component_mut(member) {
            *component = time.min(*component);
        }
    }

    /// Takes the component-wise maximum. Call this only after a session has shown that the local node has
    /// everything that the peer had.
    ///
    /// Ignores IDs that are not in `membership`. A removed member's component is still merged until its
    /// record in the membership is garbage-collected.
    ///
    /// Also ignores a component at or below the time at which its member was added. The peer reports that
    /// time even if it has received nothing from the member, and the time can be too high: two members may
    /// add the same node at different times, and the node may write between the two additions.
    pub fn merge(&mut self, other: &Self, membership: &Membership) {
        let mut new_components = Vec::new();
        // Both lists are sorted by member, so one pass over each is enough.
        let mut local = self.0.iter_mut().peekable();
        for (member, time) in &other.0 {
            while local.next_if(|(id, _)| id < member).is_some() {}
            let is_after_addition =
                || membership.addition(*member).is_some_and(|addition| *time > addition.added_at);
            match local.peek_mut() {
                Some((id, current)) if id == member && (*time <= *current || !is_after_addition()) => {}
                Some((id, current)) if id == member => *current = *time,
                _ if is_after_addition() => new_components.push((*member, *time)),
                _ => {}
            }
        }
        for (member, time) in new_components {
            self.raise(member, time);
        }
    }

    /// Drops the components of removed members whose membership records have been garbage-collected.
    pub fn prune_collected_members(&mut self, membership: &Membership) {
        if membership.gc_cutoff() > Hlc::ZERO {
            self.0.retain(|(member, _)| membership.addition(*member).is_some());
        }
    }

    /// Returns a vector over all current members, with `own_component` for the local node. Each component is
    /// at least the time at which its member was added (`Rule::ClockStartsAboveWatermark`).
    pub fn expand_to_all_members(
        &self,
        local_id: NodeId,
        own_component: Hlc,
        membership: &Membership,
    ) -> Self {
        let mut components = self.0.iter().peekable();
        let component_for = |(member, added_at): (NodeId, Hlc)| {
            while components.next_if(|(id, _)| *id < member).is_some() {}
            let stored = components.next_if(|(id, _)| *id == member).map_or(Hlc::ZERO, |(_, time)| *time);
            (member, added_at.max(if member == local_id { own_component } else { stored }))
        };
        Self(
            membership
                .member_additions()
                .map(|(member, addition)| (member, addition.added_at))
                .map(component_for)
                .collect(),
        )
    }

    /// Returns the minimum component. For a vector over all members, this is the node's stable time, up to
    /// which it has every member's writes.
    pub fn min_component(&self) -> Hlc {
        self.0.iter().map(|(_, time)| *time).min().unwrap_or_default()
    }

    /// Returns a number that changes whenever a component rises.
    pub fn checksum(&self) -> u64 {
        self.0.iter().fold(0, |sum, (_, time)| sum.wrapping_add(time.as_u64()))
    }

    /// Returns the components, sorted by member.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, Hlc)> {
        self.0.iter().copied()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<BTreeMap<NodeId, Hlc>> for SummaryVector {
    fn from(components: BTreeMap<NodeId, Hlc>) -> Self {
        Self(components.into_iter().collect())
    }
}

impl Serialize for SummaryVector {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(member, time)| (member, time)))
    }
}

impl FromIterator<(NodeId, Hlc)> for SummaryVector {
    fn from_iter<I: IntoIterator<Item = (NodeId, Hlc)>>(components: I) -> Self {
        let components: Vec<_> = components.into_iter().collect();
        if components.is_sorted_by(|(left, _), (right, _)| left < right) {
            return Self(components);
        }
        components.into_iter().collect::<BTreeMap<_, _>>().into()
    }
}
