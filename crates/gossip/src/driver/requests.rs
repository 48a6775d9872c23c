//! Clients' requests at a member: whether it serves them, how many members are to take part in one, and how a write is made.
//!
//! A write is made in the store's critical section, from the entry held there: [`Taker::write`] tries that once. Where the clock
//! lacks a reservation the driver puts one on disk and tries again. What is written then is not durable yet, and nobody has been
//! told.

use std::time::Duration;

use bytes::Bytes;
use model::{ClientContext, Context, Dot, Entry, Hlc, HowMany, Key, Preconditions, WriterId};
use storage::{Store, UpdateError, UpdateOutcome};
use thiserror::Error;

use crate::clock::{NeedReservation, Now};
use crate::coordinator::{self, NewValue, Refusal, WriteLimits};
use crate::core::{Serving, Status, Time};
use crate::liveness::LivenessState;
use crate::membership::MembershipVersion;
use crate::rules::{Rule, Rules};

/// What a client wants of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// To see what it holds.
    Read,
    /// To change that.
    Write,
}

/// By what a member serves a client: membership and watermark of that moment. As long as it is not behind it holds all that lies at or
/// under the watermark, and a write that it takes at that moment may claim so. A later watermark may be one that it is behind of
/// (H30).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Basis {
    /// The membership.
    pub membership: MembershipVersion,
    /// The watermark.
    pub watermark: Hlc,
}

/// By what a member of this status serves a client; none where it does not. One that leaves answers reads until it is gone. One
/// whose store has stopped shows what it can, and its store refuses writes with the reason.
pub fn serves(status: &Status, intent: Intent, rules: Rules) -> Option<Basis> {
    let serves = match status.serving {
        Serving::Yes | Serving::Stopped(_) => true,
        Serving::Leaving => intent == Intent::Read,
        Serving::Behind => !rules.hold(Rule::H22),
        Serving::Starting | Serving::Removed | Serving::Stopping => false,
    };
    serves.then_some(Basis { membership: status.membership, watermark: status.forgetting.watermark })
}

/// As many members as a client wants do not answer, or there are not as many.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("{wanted} members are wanted, {live} of {members} answer")]
pub struct TooFewMembers {
    /// How many the client wants.
    pub wanted: usize,
    /// How many answer, this node counted in.
    pub live: usize,
    /// How many there are.
    pub members: usize,
}

/// How many members are to take part in a request, this node counted in.
///
/// # Errors
/// It is known already that as many will not.
pub fn members_wanted(status: &Status, how_many: HowMany) -> Result<usize, TooFewMembers> {
    if how_many == HowMany::default() {
        return Ok(1);
    }
    let members = status.members.len();
    let live = status.members.iter().filter(|member| member.state != LivenessState::Down).count();
    let wanted = how_many.of(members);
    if wanted > live { Err(TooFewMembers { wanted, live, members }) } else { Ok(wanted) }
}

/// What a client does to a key.
#[derive(Clone, Debug)]
pub enum Change {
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
pub struct Taker<'a> {
    /// Its store.
    pub store: &'a Store,
    /// Its clock.
    pub time: &'a dyn Time,
    /// The instant, whenever asked.
    pub now: &'a dyn Fn() -> Now,
    /// Its incarnation: the writer.
    pub incarnation: WriterId,
    /// What it accepts.
    pub limits: &'a WriteLimits,
    /// By what it serves.
    pub basis: Basis,
}

/// A write that was made.
#[derive(Debug)]
pub struct Made {
    /// The entry, and the number to be durable before the client is told.
    pub updated: UpdateOutcome,
    /// Whether nothing was shown under the key before.
    pub created: bool,
    /// The write's own dot. A delete of nothing leaves none.
    pub dot: Dot,
}

/// Why nothing was written.
#[derive(Debug)]
pub enum Unwritten {
    /// The clock needs a reservation on disk first. Then it can be tried again.
    Clock(NeedReservation),
    /// It breaks a limit.
    Refused(Refusal),
    /// A condition does not hold of this entry.
    Condition(Entry),
}

impl Taker<'_> {
    /// Makes a write of a client that has seen this of the key, if its conditions hold.
    ///
    /// # Errors
    /// The store has failed, or there is an [`Unwritten`] reason.
    pub fn write(
        &self,
        key: &Key,
        change: &Change,
        seen: Option<&ClientContext>,
        conditions: &Preconditions,
    ) -> Result<Made, UpdateError<Unwritten>> {
        let Basis { membership, watermark } = self.basis;
        let replaced = seen.map(|seen| coordinator::replaced(seen, membership, watermark, self.limits.rules));
        let newest_seen = seen.map_or(Hlc::ZERO, |seen| seen.context().max_timestamp());
        let (mut created, mut dot) = (false, Dot { hlc: Hlc::ZERO, writer: self.incarnation });
        let updated = self.store.update(key, |held| {
            let (now, horizon) = ((self.now)(), self.store.gc_bounds().horizon);
            let now_ms = self.time.expiry(horizon, now, self.limits.rules).now_ms;
            let shown = coordinator::shown(&held, now_ms);
            created = shown.is_empty();
            if !conditions.are_met_by(&shown) {
                return Err(Unwritten::Condition(held));
            }
            let newest = held.context().max_timestamp().max(newest_seen);
            dot.hlc = self.time.stamp(newest, now.wall_ms).map_err(Unwritten::Clock)?;
            self.changed(held, change, replaced.as_ref(), dot, (now_ms, horizon)).map_err(Unwritten::Refused)
        })?;
        Ok(Made { updated, created, dot })
    }

    /// The entry with the change in it; none where there is nothing to write.
    fn changed(
        &self,
        held: Entry,
        change: &Change,
        seen: Option<&Context>,
        dot: Dot,
        (now_ms, horizon): (u64, Hlc),
    ) -> Result<Option<Entry>, Refusal> {
        let Change::Put { value, content_type, ttl, add } = change else {
            return coordinator::delete(held, seen, dot, self.basis.watermark, self.limits);
        };
        let expiry = coordinator::expiry(*ttl, now_ms, horizon, self.limits.rules)?;
        let new = NewValue { value: value.clone(), content_type: content_type.clone(), expiry };
        // Whoever adds has seen nothing, and so replaces nothing.
        let nothing = Context::default();
        let seen = if *add { Some(&nothing) } else { seen };
        coordinator::put(held, seen, dot, new, self.basis.watermark, self.limits).map(Some)
    }
}
