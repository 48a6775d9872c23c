//! Coordinates a client's read: which members take part, which siblings are returned, and what goes into the
//! client's *context token*, a signed record of the writes that it has seen.
//!
//! The caller reads the local entry and calls [`ReadCoordinator::plan`]. It then carries out the plan and
//! passes the resulting entry to [`ReadCoordinator::select`].

use gossip::rules::{Rule, Rules};
use model::{ClientContext, Entry, Hlc, Kind, SiblingSelection, Value};

use super::context_tokens::client_context;
use super::coordinator::Visibility;

/// Plans a read and selects its result. All expiry checks use the same point in time.
#[derive(Clone, Copy, Debug)]
pub struct ReadCoordinator {
    pub visibility: Visibility,
    /// The store's expiry horizon: the time up to which expired values are removed.
    pub horizon: Hlc,
    /// The enabled safety rules. Only the simulator disables any.
    pub rules: Rules,
}

/// The work that remains after the local entry has been read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadPlan {
    /// The local entry is the result.
    Local,
    /// Other members must respond. The local entry is the result if their entries are identical to it.
    Quorum,
    /// The local entry lacks writes that the client has seen, so the node must fetch them from other members.
    CatchUp,
}

/// The part of an entry that a client receives.
#[derive(Debug, PartialEq, Eq)]
pub struct ReadOutcome {
    /// The selected siblings in descending order of their dots (write IDs), so the newest is first. Empty if
    /// the key was deleted or has expired.
    pub siblings: Vec<Value>,
    /// The number of unexpired siblings, including those that were not selected.
    pub sibling_count: usize,
    /// The contents of the response's context token, if it has one.
    pub client_context: Option<ClientContext>,
}

impl ReadCoordinator {
    /// Decides whether `local_entry` suffices for a read that needs `required_members`, including this node.
    ///
    /// `watermark` is the time up to which every member has every write. It must come from the
    /// [`super::ServingSnapshot`] taken when the request was admitted.
    pub fn plan(
        &self,
        local_entry: Option<&Entry>,
        client_context: Option<&ClientContext>,
        watermark: Hlc,
        required_members: usize,
    ) -> ReadPlan {
        let covers_client_context = client_context.is_none_or(|context| {
            context.is_satisfied_by(local_entry, watermark, self.horizon, self.visibility.now_ms)
        });
        if !covers_client_context && self.rules.is_enabled(Rule::ReadWaitsForContext) {
            ReadPlan::CatchUp
        } else if required_members > 1 {
            ReadPlan::Quorum
        } else {
            ReadPlan::Local
        }
    }

    /// Selects the siblings of `entry` that the client receives, and the context for its token.
    ///
    /// A write with the token replaces only the returned values. It also spares a sibling that is hidden as expired,
    /// because this node's clock may be fast, and other nodes may still return that sibling.
    pub fn select(&self, entry: &Entry, selection: SiblingSelection, membership_hash: u64) -> ReadOutcome {
        let mut siblings = self.visibility.values(entry);
        siblings.reverse();
        let sibling_count = siblings.len();
        if selection == SiblingSelection::Winner {
            siblings.truncate(1);
        }
        // `AllWithoutBody` serves HEAD requests, whose response can describe only one sibling.
        let returned_value_count = match selection {
            SiblingSelection::All => sibling_count,
            SiblingSelection::Winner | SiblingSelection::AllWithoutBody => sibling_count.min(1),
        };
        let returned = siblings.get(..returned_value_count).unwrap_or_default();
        let returned_count: usize = returned.iter().map(|value| value.sibling_count).sum();
        let stored_count =
            entry.siblings().iter().filter(|sibling| sibling.kind() != Kind::ResetMarker).count();
        let client_context = if returned_count == stored_count
            || !self.rules.is_enabled(Rule::ContextCoversOnlyReturnedSiblings)
        {
            client_context(entry, |_| true, membership_hash)
        } else {
            let returned_dots = self.visibility.dots_of(entry, returned);
            client_context(entry, |dot| returned_dots.binary_search(&dot).is_ok(), membership_hash)
        };
        ReadOutcome { siblings, sibling_count, client_context }
    }

    /// Selects the winner for a read of one field or element, which gets no context token. A hash or set contains only that name.
    pub fn select_part(&self, entry: &Entry, name: &[u8]) -> Option<ReadOutcome> {
        let mut values = self.visibility.partial_values(entry, &|other| other == name);
        Some(ReadOutcome { sibling_count: values.len(), siblings: vec![values.pop()?], client_context: None })
    }
}

#[cfg(test)]
mod tests {
    use model::{Context, Dot, Expiry, Ttl, WriterId};

    use super::*;
    use crate::coordinator::{NewValue, WriteLimits, delete, put};

    fn coordinator(now_ms: u64) -> ReadCoordinator {
        let visibility = Visibility { now_ms, adoption: model::TtlAdoption::default() };
        ReadCoordinator { visibility, horizon: Hlc::ZERO, rules: Rules::default() }
    }

    fn dot(millis: u64) -> Dot {
        Dot { hlc: Hlc::new(millis, 0), writer: WriterId(millis) }
    }

    fn add_sibling(entry: Entry, millis: u64, expiry: Expiry) -> Entry {
        let value = NewValue { value: "v".into(), content_type: None, ttl: Ttl::fixed(expiry) };
        put(entry, Some(&Context::default()), dot(millis), value, Hlc::ZERO, &WriteLimits::default()).unwrap()
    }

    /// Returns the times of the selected siblings, the sibling count, and the times of the siblings that the token covers.
    fn select(now_ms: u64, entry: &Entry, selection: SiblingSelection) -> (Vec<u64>, usize, Vec<u64>) {
        let outcome = coordinator(now_ms).select(entry, selection, 0);
        let times = outcome.siblings.iter().map(|sibling| sibling.dot.hlc.millis()).collect();
        let client_context = outcome.client_context.unwrap();
        let context = client_context.to_write_context(0, Hlc::ZERO);
        let is_covered = |dot: &Dot| context.covers(*dot) || client_context.received_dots().contains(dot);
        let covered = entry.siblings().iter().map(|sibling| sibling.dot()).filter(is_covered);
        (times, outcome.sibling_count, covered.map(|dot| dot.hlc.millis()).collect())
    }

    #[test]
    fn catches_up_only_if_client_has_seen_more() {
        let entry = add_sibling(Entry::default(), 10, Expiry::NEVER);
        let context = ClientContext::from_entry(&entry, 0);
        let plan = |entry, context, required| coordinator(20).plan(entry, context, Hlc::ZERO, required);
        assert_eq!(plan(None, None, 1), ReadPlan::Local);
        assert_eq!(plan(Some(&entry), Some(&context), 1), ReadPlan::Local);
        assert_eq!(plan(Some(&entry), Some(&context), 2), ReadPlan::Quorum);
        assert_eq!(plan(None, Some(&context), 1), ReadPlan::CatchUp);
        assert_eq!(plan(None, Some(&context), 2), ReadPlan::CatchUp);
        // The watermark has passed the client's write, so this node must have received it. If the key is
        // absent, it was deleted since and its tombstone was garbage-collected.
        assert_eq!(coordinator(20).plan(None, Some(&context), Hlc::new(15, 0), 1), ReadPlan::Local);
    }

    #[test]
    fn context_token_covers_only_the_returned_siblings() {
        use SiblingSelection::{All, AllWithoutBody, Winner};
        let single = add_sibling(Entry::default(), 10, Expiry::NEVER);
        for selection in [Winner, All, AllWithoutBody] {
            assert_eq!(select(50, &single, selection), (vec![10], 1, vec![10]));
        }
        let two_siblings = add_sibling(single, 20, Expiry::at(Hlc::new(100, 0)));
        assert_eq!(select(50, &two_siblings, Winner), (vec![20], 2, vec![20]));
        assert_eq!(select(50, &two_siblings, All), (vec![20, 10], 2, vec![10, 20]));
        assert_eq!(select(50, &two_siblings, AllWithoutBody), (vec![20, 10], 2, vec![20]));
        assert_eq!(select(100, &two_siblings, All), (vec![10], 1, vec![10]));
        let tombstone =
            delete(two_siblings, None, dot(30), Hlc::ZERO, &WriteLimits::default()).unwrap().unwrap();
        assert_eq!(select(50, &tombstone, Winner), (vec![], 0, vec![]));
    }
}
