//! Handles client requests: whether to serve them, how many members must take part, and how to
//! apply a write.
//!
//! | module | contents |
//! |---|---|
//! | [`pipeline`] | the steps of every write, in their order |
//! | [`plain_write`] | a put or a delete |
//! | [`operations`] | [`EntryEditor`], through which every write of every protocol changes an entry |
//! | [`transaction`] | applying operations to several keys, either all or none |
//! | [`decided`] | applying the conditional writes that a majority decides |
//! | [`coordinator`] | the limits on writes, and the replacement of siblings by context |
//! | [`quotas`] | the limits on the bytes under key prefixes |
//! | [`import`] | importing values from an export |
//! | [`recovery`] | applying the writes that only a removed member had |
//! | [`undo`] | returning a key to its state before a recorded change |
//! | [`locks`] | which keys those three must leave alone |
//! | [`reads`] | which members take part in a read, and what the client receives |
//! | [`context_tokens`] | which siblings the context token of a response covers |
//!
//! A `Rule` is a safety rule that only the simulator can disable.

pub mod context_tokens;
pub mod coordinator;
pub mod decided;
pub mod import;
pub mod locks;
pub mod operations;
pub mod pipeline;
pub mod plain_write;
pub mod quotas;
pub mod reads;
pub mod recovery;
pub mod transaction;
pub mod undo;

use std::time::Duration;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gossip::clock::{Now, ReservationRequired};
use gossip::core::{ServingState, Status, TimeSource};
use gossip::liveness::LivenessState;
use gossip::membership::MembershipVersion;
use gossip::rules::{Rule, Rules};
use model::{
    ClientContext, Dot, Entry, Expiry, Hlc, HowMany, Key, Operation, Outcome, Preconditions, Tags, WriterId,
};
use storage::{GcBounds, PerKey, Store, StoreError, UpdateOutcome};
use thiserror::Error;

use self::coordinator::{WriteLimitError, WriteLimits};
use self::operations::{EntryEditor, OperationError, PlainWriteError};
use self::quotas::{QuotaTransaction, Quotas, WriteKind};

/// The kind of access that a client request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessKind {
    Read,
    Write,
}

/// The membership version and the watermark at the time when a request was admitted. The *watermark* is the
/// time up to which every member has every write.
///
/// A serving node has received all writes up to its watermark, so a new write may treat them as seen. The
/// watermark must not be read again after admission. By then, the node may have learned of a higher watermark
/// from a peer, and may lack some writes below it (`Rule::MarkBehindIfBelowWatermark`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServingSnapshot {
    pub membership_version: MembershipVersion,
    pub watermark: Hlc,
    /// A writer ID that all runs of this node share. Only the simulator uses it, when it disables a rule.
    pub node_writer: u64,
    /// The first timestamp of this run of the node.
    pub started_at: Hlc,
    /// Whether the siblings that seem expired are known to be so. A member with peers sets this after a read from a
    /// majority.
    pub is_expiry_confirmed: bool,
    /// Whether this node decides conditions by itself, because it is the only member.
    pub is_sole_voter: bool,
}

impl ServingSnapshot {
    /// Returns the snapshot for a request that a majority decides, which includes a read from that majority.
    #[must_use]
    pub fn for_decision(self, status: &Status) -> Self {
        Self { is_expiry_confirmed: !status.is_clock_ahead_of_a_peer, ..self }
    }
}

/// Returns the snapshot under which to serve a request, or `None` if the node must reject it.
///
/// A leaving node serves reads until it has left. A node that may lack data (`Behind`), or whose clock is wrong, serves
/// nothing. A node whose store has failed still admits requests: reads succeed where possible, and the store itself rejects
/// writes with the reason.
pub fn serving_snapshot(status: &Status, access: AccessKind, rules: Rules) -> Option<ServingSnapshot> {
    let can_serve = match status.serving {
        ServingState::Ready | ServingState::StoreFailed(_) => true,
        ServingState::Leaving => access == AccessKind::Read,
        ServingState::Behind => !rules.is_enabled(Rule::BehindNodeRejectsClients),
        ServingState::Starting | ServingState::Removed | ServingState::Stopping => false,
    };
    let has_wrong_clock =
        status.clock_error_ms.is_some() && rules.is_enabled(Rule::WrongClockServesNoClients);
    (can_serve && !has_wrong_clock).then_some(ServingSnapshot {
        membership_version: status.membership_version,
        watermark: status.gc.watermark,
        node_writer: status.node.0,
        started_at: status.started_at,
        is_expiry_confirmed: status.members.len() == 1,
        is_sole_voter: status.decisions.is_sole_voter,
    })
}

/// The error returned when a request requires more members than are live.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("{required} members are required, but only {live} of {members} are live")]
pub struct TooFewMembers {
    /// The number of members that the client requested.
    pub required: usize,
    /// The number of members that are not down, including this node.
    pub live: usize,
    /// The total number of members.
    pub members: usize,
}

/// Returns the number of members that must take part in a request, including this node. `HowMany` is a
/// consistency level: a fixed number of members, a quorum, or all members.
///
/// # Errors
/// Returns an error if too few members are live to reach that number.
pub fn required_members(status: &Status, consistency_level: HowMany) -> Result<usize, TooFewMembers> {
    // A write with the default level proceeds however few members are live.
    if matches!(consistency_level, HowMany::Default | HowMany::ONE) {
        return Ok(consistency_level.of(status.members.len()));
    }
    if consistency_level == HowMany::TwoZones {
        return require_two_zones(status);
    }
    let members = status.members.len();
    let live = status.members.iter().filter(|member| member.state != LivenessState::Down).count();
    let required = consistency_level.of(members);
    if required > live { Err(TooFewMembers { required, live, members }) } else { Ok(required) }
}

/// The numbers in the error count zones. A member that has not stated its zone may be in another one.
fn require_two_zones(status: &Status) -> Result<usize, TooFewMembers> {
    let (mut zones, mut live_zones, mut unconfirmed) = (BTreeSet::new(), BTreeSet::new(), 0);
    for member in &status.members {
        zones.extend(member.zone.as_deref());
        live_zones.extend(
            member.zone.as_deref().filter(|_| member.state != LivenessState::Down && !member.leaving),
        );
        unconfirmed += usize::from(!member.is_zone_confirmed);
    }
    let (required, live) = (2, live_zones.len());
    if live < required {
        Err(TooFewMembers { required, live, members: zones.len() + unconfirmed })
    } else {
        Ok(required)
    }
}

/// A client's write operation.
#[derive(Clone, Debug)]
pub enum WriteOp {
    /// Writes a value.
    Put {
        value: Bytes,
        /// The value's media type, if the client supplied one.
        content_type: Option<String>,
        /// The time to live, or `None` if the value never expires.
        ttl: Option<Duration>,
        /// Whether to add the value as a sibling without replacing anything, regardless of the client's
        /// context.
        add_as_sibling: bool,
    },
    /// Deletes the siblings that the client has seen.
    Delete,
}

/// Applies a client's write to the local store, using the node state captured when the request was admitted.
#[derive(Clone, Copy)]
pub struct WriteCoordinator<'a> {
    pub store: &'a Store,
    pub clock: &'a dyn TimeSource,
    /// Returns the current time.
    pub now: &'a dyn Fn() -> Now,
    /// The ID of this run of the node. Together with a timestamp, it forms the write's unique ID (its *dot*).
    pub incarnation: WriterId,
    pub limits: &'a WriteLimits,
    pub quotas: &'a Quotas,
    pub snapshot: ServingSnapshot,
}

/// What a put or a delete has done to an entry.
#[derive(Clone, Copy, Debug)]
pub struct PlainWriteEffect {
    /// Whether the key had no visible value before the write.
    pub created: bool,
    /// The dot assigned to the write. It is unused if a delete had nothing to remove.
    pub dot: Dot,
}

/// The reason why a write was not applied.
#[derive(Debug)]
pub enum WriteRejection {
    /// The caller must persist a higher upper bound for the clock and then retry the write.
    NeedsReservation(ReservationRequired),
    LimitExceeded(WriteLimitError),
    /// A precondition failed. Contains the stored entry.
    ConditionFailed(Entry),
    /// The node cannot replace a sibling that the client has read, because it has not received that sibling yet. See
    /// [`ClientContext::can_write_to`].
    ContextNotReplicated,
}

impl From<PlainWriteError> for WriteRejection {
    fn from(error: PlainWriteError) -> Self {
        match error {
            PlainWriteError::NeedsReservation(required) => Self::NeedsReservation(required),
            PlainWriteError::LimitExceeded(error) => Self::LimitExceeded(error),
        }
    }
}

impl EntryEditor<'_> {
    /// Returns `entry` if it meets the preconditions.
    ///
    /// # Errors
    /// Returns [`WriteRejection::ConditionFailed`] otherwise.
    pub fn require(&self, conditions: &Preconditions, entry: Entry) -> Result<Entry, WriteRejection> {
        let is_met = conditions.is_empty() || conditions.are_met_by(&self.visibility().values(&entry));
        if is_met { Ok(entry) } else { Err(WriteRejection::ConditionFailed(entry)) }
    }

    /// Returns the dots of the visible siblings that `If-Match` does not name, in ascending order. They are the
    /// [`Self::spared_dots`] of a write with these conditions.
    pub fn unmatched_dots(&self, conditions: &Preconditions, entry: &Entry) -> Vec<Dot> {
        let (Some(tags @ Tags::These(_)), [_, _, ..]) = (&conditions.if_match, entry.siblings()) else {
            return Vec::new();
        };
        let mut values = self.visibility().values(entry);
        values.retain(|value| !tags.names(&value.etag(), false));
        self.visibility().dots_of(entry, &values)
    }

    /// Like [`Self::write`], but also checks the quotas, and reports whether the key had a value.
    ///
    /// # Errors
    /// Returns the errors of [`Self::write`], and [`WriteRejection::ContextNotReplicated`].
    pub fn apply_plain(
        &self,
        entry: Entry,
        operation: &WriteOp,
        client_context: Option<&ClientContext>,
    ) -> Result<(Option<Entry>, PlainWriteEffect), WriteRejection> {
        if client_context
            .is_some_and(|context| !context.can_write_to(&entry, self.snapshot.watermark, self.horizon))
        {
            return Err(WriteRejection::ContextNotReplicated);
        }
        let created = self.visibility().count(&entry) == 0;
        let size_before = self.quotas.map(|quotas| quotas.measure(&entry));
        let (entry, dot) = self.write(entry, operation, client_context)?;
        if let (Some(quotas), Some(size_before), Some(entry)) = (self.quotas, size_before, &entry) {
            quotas
                .admit(WriteKind::from(operation), size_before, entry)
                .map_err(WriteRejection::LimitExceeded)?;
        }
        Ok((entry, PlainWriteEffect { created, dot }))
    }

    /// Returns the dots and expiry times of the spared siblings of `entry`.
    fn spared_expiries(&self, entry: &Entry) -> BTreeMap<Dot, Expiry> {
        let with_ttls = entry.siblings().iter().zip(entry.ttls(self.visibility().adoption));
        let spared = with_ttls.filter(|(sibling, _)| self.is_spared(sibling));
        spared.map(|(sibling, ttl)| (sibling.dot(), ttl.expiry)).collect()
    }

    /// Checks that a write which has turned `before` into `after` makes no spared sibling expire sooner. A TTL update
    /// applies to the whole key, so it cannot spare any.
    ///
    /// # Errors
    /// Returns [`WriteLimitError::ShortensUnreadSibling`] otherwise. A failed condition would invite a retry that must fail too.
    fn require_spared_ttls(&self, before: &Entry, after: &Entry) -> Result<(), WriteRejection> {
        let new_expiries = self.spared_expiries(after);
        let is_kept = |(dot, old): (Dot, Expiry)| new_expiries.get(&dot).is_some_and(|new| *new >= old);
        if self.spared_expiries(before).into_iter().all(is_kept) {
            Ok(())
        } else {
            Err(WriteRejection::LimitExceeded(WriteLimitError::ShortensUnreadSibling))
        }
    }

    /// Like [`Self::apply`], but tells the failure of the operation from the refusal of the whole edit.
    ///
    /// # Errors
    /// Returns an error if the clock needs a reservation, or if a spared sibling would expire sooner. The caller must then
    /// discard `entry`.
    pub fn try_apply(
        &self,
        entry: &mut Entry,
        operation: &Operation,
    ) -> Result<Result<Outcome, OperationError>, WriteRejection> {
        let before = if self.spared_dots.is_empty() { None } else { Some(entry.clone()) };
        let outcome = self.apply(entry, operation);
        if let Err(OperationError::NeedsReservation(required)) = outcome {
            return Err(WriteRejection::NeedsReservation(required));
        }
        if let Some(before) = before {
            self.require_spared_ttls(&before, entry)?;
        }
        Ok(outcome)
    }
}

impl WriteCoordinator<'_> {
    /// Calls each edit with its key's stored entry under the store's write lock, as in [`Store::update_group`]. A key that needs a
    /// reservation gives all later keys the same rejection, so that a retry keeps their order.
    ///
    /// # Errors
    /// Returns an error if the store fails.
    pub fn edit_group<'a>(
        &self,
        edits: impl IntoIterator<
            Item = (&'a Key, impl FnOnce(Entry, &EntryEditor<'_>) -> Result<Option<Entry>, WriteRejection>),
        >,
    ) -> Result<PerKey<Result<UpdateOutcome, WriteRejection>>, StoreError> {
        let needed_reservation = &Cell::new(None);
        let quotas = &self.begin_quota_transaction()?;
        self.store.update_group(edits.into_iter().map(|(key, edit)| {
            (key, move |entry| {
                if let Some(required) = needed_reservation.get() {
                    return Err(WriteRejection::NeedsReservation(required));
                }
                let result = edit(entry, &EntryEditor { quotas: quotas.check_for(key), ..self.editor() });
                if let Err(WriteRejection::NeedsReservation(required)) = result {
                    needed_reservation.set(Some(required));
                }
                result
            })
        }))
    }

    fn begin_quota_transaction(&self) -> Result<QuotaTransaction<'_>, StoreError> {
        let table = self.quotas.current(self.store)?;
        let EntryEditor { now_ms, horizon, .. } = self.editor();
        Ok(QuotaTransaction::new(table, self.limits, now_ms, horizon))
    }

    /// Lends an editor for the current time to `edit`. It ignores quotas. The caller must hold the store's write lock, so
    /// that dots are stored in the order in which they are issued.
    pub fn with_editor<T>(&self, edit: impl FnOnce(&EntryEditor<'_>) -> T) -> T {
        edit(&self.editor())
    }

    fn editor(&self) -> EntryEditor<'_> {
        // The horizon is the time up to which expired values are removed.
        let (now, GcBounds { horizon, .. }) = ((self.now)(), self.store.gc_bounds());
        EntryEditor {
            limits: self.limits,
            snapshot: self.snapshot,
            incarnation: self.incarnation,
            clock: self.clock,
            wall_ms: now.wall_ms,
            now_ms: self.clock.read_expiry_clock(horizon, now, self.limits.rules).now_ms,
            horizon,
            quotas: None,
            spared_dots: &[],
        }
    }
}
