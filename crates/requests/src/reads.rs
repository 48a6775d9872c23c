//! Coordinates a client's read: which members take part, which siblings are returned, and whether the client
//! receives a *context token*, a signed record of the writes that it has seen.
//!
//! The caller reads the local entry and calls [`ReadCoordinator::plan`]. It then carries out the plan and
//! passes the resulting entry to [`ReadCoordinator::select`].

use gossip::rules::{Rule, Rules};
use model::{ClientContext, Entry, Hlc, Kind, SiblingSelection, Value};

use super::coordinator::Visibility;

/// A counter, hash or set with more siblings gets no context token, because each sibling can add 16 bytes to it.
const TOKEN_SIBLINGS_MAX: usize = 64;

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
    /// Whether the response includes a context token for the entry.
    pub issues_context_token: bool,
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

    /// Selects the siblings of `entry` that the client receives, and decides whether it gets a context token.
    ///
    /// A write that presents the context token replaces every sibling of the entry. The client therefore gets
    /// a token only if it receives the values of all siblings. If a sibling is hidden as expired, the client
    /// gets no token either: this node's clock may be fast, and other nodes may still return that sibling.
    pub fn select(&self, entry: &Entry, selection: SiblingSelection) -> ReadOutcome {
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
        let known_count = siblings.iter().take(returned_value_count).map(|value| value.sibling_count).sum();
        let issues_context_token = can_issue_context_token(entry, known_count)
            || !self.rules.is_enabled(Rule::ContextCoversOnlyReturnedSiblings);
        ReadOutcome { siblings, sibling_count, issues_context_token }
    }
}

/// Returns whether a client that knows `known_count` of the entry's siblings may get a context token for it. The client
/// need not know reset markers, because writes preserve them.
pub(super) fn can_issue_context_token(entry: &Entry, known_count: usize) -> bool {
    let kinds = || entry.siblings().iter().map(|sibling| sibling.kind());
    kinds().filter(|kind| *kind != Kind::ResetMarker).count() == known_count
        && (kinds().len() <= TOKEN_SIBLINGS_MAX || kinds().all(|kind| kind == Kind::Plain))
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

    /// Returns the times of the selected siblings, the sibling count, and whether a token is issued.
    fn select(now_ms: u64, entry: &Entry, selection: SiblingSelection) -> (Vec<u64>, usize, bool) {
        let outcome = coordinator(now_ms).select(entry, selection);
        let times = outcome.siblings.iter().map(|sibling| sibling.dot.hlc.millis()).collect();
        (times, outcome.sibling_count, outcome.issues_context_token)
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
    fn issues_context_token_only_if_client_sees_every_sibling() {
        use SiblingSelection::{All, AllWithoutBody, Winner};
        let single = add_sibling(Entry::default(), 10, Expiry::NEVER);
        for selection in [Winner, All, AllWithoutBody] {
            assert_eq!(select(50, &single, selection), (vec![10], 1, true));
        }
        let two_siblings = add_sibling(single, 20, Expiry::at(Hlc::new(100, 0)));
        assert_eq!(select(50, &two_siblings, Winner), (vec![20], 2, false));
        assert_eq!(select(50, &two_siblings, All), (vec![20, 10], 2, true));
        assert_eq!(select(50, &two_siblings, AllWithoutBody), (vec![20, 10], 2, false));
        assert_eq!(select(100, &two_siblings, All), (vec![10], 1, false));
        let tombstone =
            delete(two_siblings, None, dot(30), Hlc::ZERO, &WriteLimits::default()).unwrap().unwrap();
        assert_eq!(select(50, &tombstone, Winner), (vec![], 0, true));
    }
}
