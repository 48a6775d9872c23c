//! The rounds that only a scoped child has.

use std::time::Duration;

use merkle::RangeDigest;
use model::Scope;
use storage::Seq;

use super::{Child, Round, SESSION_PAUSE_MIN};
use crate::frames::{Control, Refusal};
use crate::rules::Rule;
use crate::upstream::Source;
use crate::upstream::walk::WalkSender;

impl Child {
    /// Returns the scope to which the child's feed is limited.
    pub(super) fn feed_scope(&self) -> Option<Scope> {
        let tracked = self.scope.as_ref().filter(|_| self.rules.is_enabled(Rule::SendOnlyScope))?;
        Some(tracked.scope.clone())
    }

    /// Returns the root that the child has if it is identical to this node.
    pub(super) fn expected_root(&self, source: &Source) -> RangeDigest {
        match &self.scope {
            Some(scope) if self.rules.is_enabled(Rule::ScopeHasOwnRoot) => scope.root(),
            _ => source.store.root(),
        }
    }

    /// Advances the child to the end of the log if nothing has changed in its scope.
    pub fn skip_changes_outside_scope(&mut self, log_end: Seq) {
        if let (Some(scope), Some(position)) = (&self.scope, &mut self.position)
            && !scope.has_changed_since(*position)
            && self.rules.is_enabled(Rule::SkipChangesOutsideScope)
        {
            *position = log_end.max(*position);
        }
    }

    pub fn is_walking(&self) -> bool {
        matches!(self.round, Round::Walk(_))
    }

    /// Returns the time from which [`Child::continue_walk`] has work to do.
    pub fn walk_due_at(&self, source: &Source) -> Option<Duration> {
        match &self.round {
            Round::Walk(walk) => {
                (walk.is_runnable() && self.outbox.has_capacity() && self.feed_end().is_none())
                    .then_some(Duration::ZERO)
            }
            _ => self.session_due_at.filter(|_| self.scope.is_some() && self.can_start_round(source)),
        }
    }

    /// Does one step of a walk, or of the recount that precedes it. Returns the number of keys that it has examined.
    pub fn continue_walk(&mut self, source: &Source, now: Duration) -> Result<u64, Refusal> {
        self.last_walked_at = now;
        let Round::Walk(walk) = &mut self.round else { return self.start_walk(source, now) };
        let examined_count = walk.step(source, &mut self.outbox).map_err(|_| Refusal::NotReady)?;
        if walk.is_complete() {
            self.is_filled = true;
            self.outbox.send(&Control::RoundEnd { root: None });
            self.round = Round::None;
            self.next_session_at = now + SESSION_PAUSE_MIN;
        }
        Ok(examined_count)
    }

    fn start_walk(&mut self, source: &Source, now: Duration) -> Result<u64, Refusal> {
        let Some(scope) = self.scope.clone() else { return Ok(0) };
        if let Some(counted) = scope.recount(&source.store).map_err(|_| Refusal::NotReady)? {
            return Ok(counted);
        }
        // The walk finds the changes up to this position, so it is read before the digests.
        let position = source.store.replication_log().last_seq();
        self.session_count = self.session_count.wrapping_add(1);
        let number = self.session_count;
        let start = self.start_round(source, None, now);
        self.outbox.send(&Control::WalkStart { start, number, digests: scope.digests().collect() });
        let walk = WalkSender::new(number, scope, position, self.use_compression, self.rules);
        self.round = Round::Walk(Box::new(walk));
        self.position = Some(position);
        self.session_due_at = None;
        Ok(0)
    }
}
