//! The summary vector, and time in steps.

use std::collections::BTreeMap;

use model::{Hlc, NodeId};
use serde::{Deserialize, Serialize, Serializer};

use crate::membership::Membership;

/// Watermark and horizon move in steps of so many milliseconds, so that members mostly agree on them; so does a node's
/// own component while nothing happens.
pub const STEP_MS: u64 = 10_000;

/// The last step at or before this time.
pub fn floor_to_step(time: Hlc) -> Hlc {
    Hlc::new(time.millis() / STEP_MS * STEP_MS, 0)
}

/// Times that are steps, as they travel: the number of the step.
pub mod as_step_number {
    use model::Hlc;
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};

    use super::STEP_MS;

    /// The number of the last step at or before this time.
    pub fn serialize<S: Serializer>(time: &Hlc, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(time.millis() / STEP_MS)
    }

    /// The step of this number. Refused where no time is as late: taken for the last time there is, it would be no step, and
    /// another one once it is sent on.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Hlc, D::Error> {
        let step_number = u64::deserialize(deserializer)?;
        if step_number > Hlc::MAX.millis() / STEP_MS {
            return Err(D::Error::custom(format!("step {step_number} is later than any time")));
        }
        Ok(Hlc::new(step_number * STEP_MS, 0))
    }
}

/// Of each member a time: all that the member held at that time of its own clock is durably held here. Components only
/// rise, but for a member that begins an incarnation with a clock which lies before the times of an earlier one.
///
/// A list in the order of members: in a large cluster whole vectors are made and merged in each session.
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

    /// A member's component; [`Hlc::ZERO`] where there is none.
    pub fn get(&self, member: NodeId) -> Hlc {
        let entry = self.search(member).ok().and_then(|index| self.0.get(index));
        entry.map_or(Hlc::ZERO, |(_, time)| *time)
    }

    /// A member's component, which begins with the time of its add: before that it held nothing (H11).
    pub fn get_or_add_time(&self, member: NodeId, membership: &Membership) -> Hlc {
        self.get(member).max(membership.addition(member).map_or(Hlc::ZERO, |addition| addition.at))
    }

    /// Raises a component to at least this time. True if it was less.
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

    /// Lowers a component to this time, where it is more.
    pub fn lower(&mut self, member: NodeId, time: Hlc) {
        if let Some(component) = self.component_mut(member) {
            *component = time.min(*component);
        }
    }

    /// Takes the greater of each component, after a session that has shown that all which the other held is held here.
    /// Ids that are not in the membership are not taken; those of removed members are kept for as long as they are there. The time of an add is not
    /// taken either: it claims nothing, and another introducer may have let the same node in before.
    pub fn merge(&mut self, other: &Self, membership: &Membership) {
        let mut missing = Vec::new();
        let mut local = self.0.iter_mut().peekable();
        for (member, time) in &other.0 {
            while local.next_if(|(id, _)| id < member).is_some() {}
            let is_after_addition =
                || membership.addition(*member).is_some_and(|addition| *time > addition.at);
            match local.peek_mut() {
                Some((id, current)) if id == member && (*time <= *current || !is_after_addition()) => {}
                Some((id, current)) if id == member => *current = *time,
                _ if is_after_addition() => missing.push((*member, *time)),
                _ => {}
            }
        }
        for (member, time) in missing {
            self.raise(member, time);
        }
    }

    /// Drops the components of ids that the membership has forgotten.
    pub fn prune_collected(&mut self, membership: &Membership) {
        if membership.gc_cutoff() > Hlc::ZERO {
            self.0.retain(|(member, _)| membership.addition(*member).is_some());
        }
    }

    /// The components of all members, with `own` for this node's. None lies before the time of the member's add (H11).
    pub fn to_full(&self, local_id: NodeId, own_component: Hlc, membership: &Membership) -> Self {
        let mut components = self.0.iter().peekable();
        let component_for = |(member, added_at): (NodeId, Hlc)| {
            while components.next_if(|(id, _)| *id < member).is_some() {}
            let stored = components.next_if(|(id, _)| *id == member).map_or(Hlc::ZERO, |(_, time)| *time);
            (member, added_at.max(if member == local_id { own_component } else { stored }))
        };
        Self(
            membership
                .member_additions()
                .map(|(member, addition)| (member, addition.at))
                .map(component_for)
                .collect(),
        )
    }

    /// The least component: of a complete vector, the node's *stable*.
    pub fn min_component(&self) -> Hlc {
        self.0.iter().map(|(_, time)| *time).min().unwrap_or_default()
    }

    /// The components, ascending by member.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, Hlc)> {
        self.0.iter().copied()
    }

    /// How many components there are.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is none.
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
