//! Clients' requests at a member: whether it serves them, how many members are to take part in one, and how a write is made.
//!
//! A write is made in the store's critical section, from the entry held there: [`WriteCoordinator::write`] tries that once. Where the clock
//! lacks a reservation the driver puts one on disk and tries again. What is written then is not durable yet, and nobody has been
//! told.

use std::time::Duration;

use bytes::Bytes;
use model::{ClientContext, Context, Dot, Entry, Hlc, HowMany, Key, Preconditions, WriterId};
use storage::{Store, UpdateError, UpdateOutcome};
use thiserror::Error;

use crate::clock::{Now, ReservationRequired};
use crate::coordinator::{self, NewValue, WriteLimitError, WriteLimits};
use crate::core::{ServingState, Status, TimeSource};
use crate::liveness::LivenessState;
use crate::membership::MembershipVersion;
use crate::rules::{Rule, Rules};

/// What a client wants of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessKind {
    /// To see what it holds.
    Read,
    /// To change that.
    Write,
}

/// By what a member serves a client: membership and watermark of that moment. As long as it is not behind it holds all that lies at or
/// under the watermark, and a write that it takes at that moment may claim so. A later watermark may be one that it is behind of
/// (H30).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServingSnapshot {
    /// The membership.
    pub membership: MembershipVersion,
    /// The watermark.
    pub watermark: Hlc,
}

/// By what a member of this status serves a client; none where it does not. One that leaves answers reads until it is gone. One
/// whose store has stopped shows what it can, and its store refuses writes with the reason.
pub fn serving_snapshot(status: &Status, access: AccessKind, rules: Rules) -> Option<ServingSnapshot> {
    let can_serve = match status.serving {
        ServingState::Ready | ServingState::Stopped(_) => true,
        ServingState::Leaving => access == AccessKind::Read,
        ServingState::Behind => !rules.is_enabled(Rule::BehindNodeRejectsClients),
        ServingState::Starting | ServingState::Removed | ServingState::Stopping => false,
    };
    can_serve.then_some(ServingSnapshot { membership: status.membership, watermark: status.gc.watermark })
}

/// As many members as a client wants do not answer, or there are not as many.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("{required} members are wanted, {live} of {members} answer")]
pub struct TooFewMembers {
    /// How many the client wants.
    pub required: usize,
    /// How many answer, this node counted in.
    pub live: usize,
    /// How many there are.
    pub members: usize,
}

/// How many members are to take part in a request, this node counted in.
///
/// # Errors
/// It is known already that as many will not.
pub fn required_members(status: &Status, quorum: HowMany) -> Result<usize, TooFewMembers> {
    if quorum == HowMany::default() {
        return Ok(1);
    }
    let members = status.members.len();
    let live = status.members.iter().filter(|member| member.state != LivenessState::Down).count();
    let required = quorum.of(members);
    if required > live { Err(TooFewMembers { required, live, members }) } else { Ok(required) }
}

/// What a client does to a key.
#[derive(Clone, Debug)]
pub enum WriteOp {
    /// It writes a value.
    Put {
        /// The value.
        value: Bytes,
        /// Its media type, if given.
        content_type: Option<String>,
        /// After how long it expires, if it does.
        ttl: Option<Duration>,
        /// Whether it is to stand beside what is there, whatever the client has seen.
        add: bool,
    },
    /// It deletes what it has seen.
    Delete,
}

/// The member that takes a write, as it was when it was found fit to.
#[derive(Clone, Copy)]
pub struct WriteCoordinator<'a> {
    /// Its store.
    pub store: &'a Store,
    /// Its clock.
    pub clock: &'a dyn TimeSource,
    /// The instant, whenever asked.
    pub now: &'a dyn Fn() -> Now,
    /// Its incarnation: the writer.
    pub incarnation: WriterId,
    /// What it accepts.
    pub limits: &'a WriteLimits,
    /// By what it serves.
    pub snapshot: ServingSnapshot,
}

/// A write that was made.
#[derive(Debug)]
pub struct WriteOutcome {
    /// The entry, and the number to be durable before the client is told.
    pub updated: UpdateOutcome,
    /// Whether nothing was shown under the key before.
    pub created: bool,
    /// The write's own dot. A delete of nothing leaves none.
    pub dot: Dot,
}

/// Why nothing was written.
#[derive(Debug)]
pub enum WriteRejection {
    /// The clock needs a reservation on disk first. Then it can be tried again.
    NeedsReservation(ReservationRequired),
    /// It breaks a limit.
    LimitExceeded(WriteLimitError),
    /// A condition does not hold of this entry.
    ConditionFailed(Entry),
}

impl WriteCoordinator<'_> {
    /// Makes a write of a client that has seen this of the key, if its conditions hold.
    ///
    /// # Errors
    /// The store has failed, or there is an [`WriteRejection`] reason.
    pub fn write(
        &self,
        key: &Key,
        operation: &WriteOp,
        client_context: Option<&ClientContext>,
        conditions: &Preconditions,
    ) -> Result<WriteOutcome, UpdateError<WriteRejection>> {
        let ServingSnapshot { membership, watermark } = self.snapshot;
        let replaced = client_context.map(|client_context| {
            coordinator::effective_context(client_context, membership, watermark, self.limits.rules)
        });
        let newest_seen =
            client_context.map_or(Hlc::ZERO, |client_context| client_context.context().max_timestamp());
        let (mut created, mut dot) = (false, Dot { hlc: Hlc::ZERO, writer: self.incarnation });
        let updated = self.store.update(key, |stored_entry| {
            let (now, horizon) = ((self.now)(), self.store.gc_bounds().horizon);
            let now_ms = self.clock.expiry_time(horizon, now, self.limits.rules).now_ms;
            let visible = coordinator::visible_siblings(&stored_entry, now_ms);
            created = visible.is_empty();
            if !conditions.are_met_by(&visible) {
                return Err(WriteRejection::ConditionFailed(stored_entry));
            }
            let newest = stored_entry.context().max_timestamp().max(newest_seen);
            dot.hlc = self.clock.stamp(newest, now.wall_ms).map_err(WriteRejection::NeedsReservation)?;
            self.apply(stored_entry, operation, replaced.as_ref(), dot, (now_ms, horizon))
                .map_err(WriteRejection::LimitExceeded)
        })?;
        Ok(WriteOutcome { updated, created, dot })
    }

    /// The entry with the change in it; none where there is nothing to write.
    fn apply(
        &self,
        stored_entry: Entry,
        operation: &WriteOp,
        context: Option<&Context>,
        dot: Dot,
        (now_ms, horizon): (u64, Hlc),
    ) -> Result<Option<Entry>, WriteLimitError> {
        let WriteOp::Put { value, content_type, ttl, add } = operation else {
            return coordinator::delete(stored_entry, context, dot, self.snapshot.watermark, self.limits);
        };
        let expiry = coordinator::compute_expiry(*ttl, now_ms, horizon, self.limits.rules)?;
        let new_value = NewValue { value: value.clone(), content_type: content_type.clone(), expiry };
        // Whoever adds has seen nothing, and so replaces nothing.
        let empty_context = Context::default();
        let context = if *add { Some(&empty_context) } else { context };
        coordinator::put(stored_entry, context, dot, new_value, self.snapshot.watermark, self.limits)
            .map(Some)
    }
}
