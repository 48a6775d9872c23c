//! Admits scoped children, lets their walks take turns, and keeps their tallies after they have left.
//!
//! A walk holds no snapshot, so any number can be open. None is ever preempted, because it would start again at its first key.

use std::time::Duration;

use model::Scope;

use super::child::Child;
use super::{Grant, SESSIONS_MAX, Source, Upstream};
use crate::frames::Refusal;
use crate::rules::Rule;
use crate::scope::includes;

/// A follower that returns within this time needs no recount.
const TALLY_RETENTION: Duration = Duration::from_secs(600);
const RETAINED_SCOPES_MAX: usize = 1_024;

impl Upstream {
    /// Checks that the caller's token and this node's own scope both include the caller's scope.
    pub(super) fn check_scope(
        &self,
        scope: Option<&Scope>,
        grant: &Grant,
        source: &Source,
    ) -> Result<(), Refusal> {
        let is_allowed =
            includes(grant.scope.as_ref(), scope) || !self.rules.is_enabled(Rule::TokenLimitsScope);
        let is_held =
            includes(source.scope.as_ref(), scope) || !self.rules.is_enabled(Rule::UpstreamHoldsScope);
        if is_allowed && is_held { Ok(()) } else { Err(Refusal::Scope) }
    }

    /// Does one step for each of the few walks that have waited longest. Returns whether there was any.
    pub(super) fn continue_walks(&mut self, source: &Source, now: Duration) -> bool {
        let mut due: Vec<(Duration, u64)> = self
            .children
            .iter()
            .filter(|(_, child)| child.walk_due_at(source).is_some_and(|due_at| due_at <= now))
            .map(|(id, child)| (child.last_walked_at, *id))
            .collect();
        due.sort_unstable();
        for &(_, id) in due.iter().take(SESSIONS_MAX) {
            match self.children.get_mut(&id).map_or(Ok(0), |child| child.continue_walk(source, now)) {
                Ok(examined_count) => self.status.walked_keys += examined_count,
                Err(refusal) => self.refuse(id, refusal),
            }
        }
        !due.is_empty()
    }

    /// Keeps the tallies of a child that has left.
    pub(super) fn retain_tallies(&mut self, child: Child) {
        let Some(tracked) = child.scope else { return };
        self.retained_scopes.retain(|(_, retained)| retained.scope != tracked.scope);
        if self.retained_scopes.len() >= RETAINED_SCOPES_MAX {
            self.retained_scopes.pop_front();
        }
        self.retained_scopes.push_back((child.last_heard_at + TALLY_RETENTION, tracked));
    }

    /// Drops the retained tallies whose time has passed, and returns the time for the next ones.
    pub(super) fn release_tallies(&mut self, now: Duration) -> Option<Duration> {
        while self.retained_scopes.front()?.0 <= now {
            self.retained_scopes.pop_front();
        }
        self.retained_scopes.front().map(|(until, _)| *until)
    }
}
