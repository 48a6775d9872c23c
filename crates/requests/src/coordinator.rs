//! Pure functions that apply a client's put or delete to a key's entry. They run on the *coordinator*, the
//! node that received the request.
//!
//! Only the coordinator enforces limits. Other members merge an accepted write unconditionally, because
//! replicas would otherwise never converge (`Rule::MergeAcceptsAnySize`).
//!
//! A *context* records which writes to a key a client has seen. A write with a context replaces exactly the
//! siblings that the context covers. A write without a context replaces all of the coordinator's siblings. A
//! client that ignores contexts therefore never accumulates siblings.
//!
//! Like a put, a delete creates a *dot* (a unique write ID). Its tombstone is kept until every member has
//! seen that dot (`Rule::DeleteMakesDot`). A delete with a context creates a dot even if the key has no local
//! value, because the value may still be on its way to this node (`Rule::ContextDeleteMakesDot`).
//!
//! The *watermark* is the time up to which every member has every write. A context is a version vector with
//! a *floor*: it covers all writes up to the floor, and has one timestamp per *writer* for later writes. A
//! writer is one run of a node, from start to stop.
//!
//! Each node hides expired values according to its own clock. An expired value is removed only when the
//! *expiry horizon* passes its expiry time. The horizon is a time that the clocks of a majority have reached,
//! so one fast clock cannot remove values (`Rule::HorizonByMajority`). Until its removal, an expired value is
//! an ordinary sibling: writes replace it, and it counts towards the limits.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use gossip::membership::MembershipVersion;
use gossip::rules::{Rule, Rules};
use model::{
    ClientContext, Context, Dot, Entry, Expiry, Hlc, Kind, Sibling, Ttl, TtlAdoption, Value, ValueType,
    WriterId,
};
use thiserror::Error;

/// The upper bound for the configurable value size limit, in bytes.
pub const VALUE_BYTES_HARD_MAX: usize = 16 << 20;
/// The maximum length of a content type, in bytes.
pub const CONTENT_TYPE_BYTES_MAX: usize = 256;
/// The minimum TTL. Expiry times have millisecond resolution.
pub const TTL_MIN: Duration = Duration::from_millis(1);
/// The maximum TTL: 100 years of 365.25 days.
pub const TTL_MAX: Duration = Duration::from_secs(36_525 * 24 * 60 * 60);

/// The maximum number of components of a counter, hash or set. Every request for the key reads all of them.
pub const COMPONENTS_MAX: usize = 1_024;

/// The limits on client writes. They never apply to entries received from peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteLimits {
    /// The maximum size of a value, in bytes. It must not exceed [`VALUE_BYTES_HARD_MAX`].
    pub value_bytes_max: usize,
    /// The maximum number of plain siblings after a write.
    pub siblings_max: usize,
    /// The maximum number of writers in the entry's context after a write.
    pub context_writers_max: usize,
    /// The period for which a writer adds to one contribution of a counter. Only the simulator shortens this day.
    pub counter_day: Duration,
    /// The number of final contributions at which an increment compacts them.
    pub compaction_threshold: usize,
    /// The garbage that even the smallest quota allows, in bytes. Only tests lower it.
    pub garbage_limit_bytes_min: u64,
    /// The enabled safety rules. Only the simulator disables any.
    pub rules: Rules,
}

impl Default for WriteLimits {
    fn default() -> Self {
        Self {
            value_bytes_max: 1 << 20,
            siblings_max: gossip::limits::SIBLINGS_MAX,
            context_writers_max: 256,
            counter_day: Duration::from_secs(24 * 60 * 60),
            compaction_threshold: 16,
            garbage_limit_bytes_min: 64 << 20,
            rules: Rules::default(),
        }
    }
}

/// The error returned when a client's write exceeds a limit.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum WriteLimitError {
    #[error("the value has {bytes} bytes, but the limit is {max}")]
    ValueTooLarge { bytes: usize, max: usize },
    /// The entry would not fit into a vote.
    #[error("a majority can decide only entries of up to {} bytes", gossip::decisions::PROPOSAL_BYTES_MAX)]
    TooLargeToDecide,
    /// The TTL is too short or too long.
    #[error("the TTL must be from 1 ms to 100 years, but it is {}", if *.ttl < TTL_MIN { "shorter" } else { "longer" })]
    InvalidTtl { ttl: Duration },
    #[error("the content type has more than {CONTENT_TYPE_BYTES_MAX} bytes")]
    ContentTypeTooLong,
    /// The write would leave too many siblings.
    #[error(
        "the key would have {siblings} siblings, but the limit is {max}; read them all and write with their context"
    )]
    TooManySiblings { siblings: usize, max: usize },
    /// A TTL update applies to all siblings, but its `If-Match` omits one that would expire sooner.
    #[error("the TTL update would shorten the life of a sibling that If-Match does not list")]
    ShortensUnreadSibling,
    /// The write would leave too many components.
    #[error("the key would have more than {COMPONENTS_MAX} fields, elements or contributions")]
    TooManyComponents,
    /// The write would leave too many writers in the context.
    #[error("the key's context would have {writers} writers, but the limit is {max}")]
    ContextTooLarge { writers: usize, max: usize },
    /// `usage_bytes` does not include the refused write.
    #[error("the prefix '{}' uses {usage_bytes} bytes of its quota of {limit_bytes}", model::prefix_to_percent(.prefix))]
    QuotaExceeded { prefix: Bytes, usage_bytes: u64, limit_bytes: u64 },
    /// The write would leave too little room for garbage. The sizes do not include it.
    #[error("the prefix '{}' has {garbage_bytes} bytes of garbage, of at most {garbage_limit_bytes}", model::prefix_to_percent(.prefix))]
    TooMuchGarbage {
        prefix: Bytes,
        usage_bytes: u64,
        limit_bytes: u64,
        garbage_bytes: u64,
        garbage_limit_bytes: u64,
    },
    /// The write may succeed once the recount has ended.
    #[error("this member is still counting the bytes under a prefix that has a quota")]
    QuotaUncounted,
}

/// The contents of a put.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewValue {
    pub value: Bytes,
    /// The value's media type, if the client supplied one.
    pub content_type: Option<String>,
    pub ttl: Ttl,
}

/// Returns the expiry of a value that is written with `ttl` when the coordinator's clock reads `wall_ms`
/// (Unix milliseconds).
///
/// The TTL counts from `wall_ms` or from the expiry horizon, whichever is later. Otherwise a coordinator with
/// a slow clock could accept a value that has already expired on all other members
/// (`Rule::TtlCountsFromHorizon`). The write's HLC timestamp is not a suitable base, because it stays ahead
/// after a fast clock is corrected.
///
/// # Errors
/// Returns [`WriteLimitError::InvalidTtl`] if `ttl` is not between [`TTL_MIN`] and [`TTL_MAX`].
pub fn compute_expiry(
    ttl: Option<Duration>,
    wall_ms: u64,
    horizon: Hlc,
    rules: Rules,
) -> Result<Expiry, WriteLimitError> {
    let Some(ttl) = ttl else { return Ok(Expiry::NEVER) };
    if !(TTL_MIN..=TTL_MAX).contains(&ttl) {
        return Err(WriteLimitError::InvalidTtl { ttl });
    }
    let now = Hlc::new(wall_ms.min(Hlc::MILLIS_MAX), 0);
    let base = if rules.is_enabled(Rule::TtlCountsFromHorizon) { now.max(horizon) } else { now };
    let millis = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    let expires_at = Hlc::new(base.millis().saturating_add(millis), base.counter());
    // The expiry is clamped because `Hlc::MAX` encodes `Expiry::NEVER`.
    Ok(Expiry::at(expires_at.min(Hlc::new(Hlc::MILLIS_MAX, 0))))
}

/// Returns the context to use for a client's write.
///
/// The client's floor applies only if the context was issued under this node's current membership version,
/// and only up to this node's watermark. Without these bounds, the floor could cover values that the client
/// has never seen, and the write would replace them (`Rule::ClientFloorIsBounded`).
pub fn effective_context(
    client_context: &ClientContext,
    membership_version: MembershipVersion,
    watermark: Hlc,
    rules: Rules,
) -> Context {
    if rules.is_enabled(Rule::ClientFloorIsBounded) {
        client_context.to_write_context(membership_version.short_hash(), watermark)
    } else {
        client_context.context().clone()
    }
}

/// Decides which values of an entry clients see at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Visibility {
    /// The current time for expiry checks (see [`gossip::clock::ExpiryClockReading`]).
    pub now_ms: u64,
    pub adoption: TtlAdoption,
}

impl Visibility {
    /// Returns the values that have not expired, in ascending order of their dots.
    pub fn values(self, entry: &Entry) -> Vec<Value> {
        entry.values_at(Hlc::end_of_millisecond(self.now_ms), self.adoption)
    }

    /// Like [`Self::values`], but a hash or set contains only the wanted names.
    pub fn partial_values(self, entry: &Entry, is_wanted: &dyn Fn(&[u8]) -> bool) -> Vec<Value> {
        entry.partial_values_at(Hlc::end_of_millisecond(self.now_ms), self.adoption, is_wanted)
    }

    /// Returns the dots of the siblings that form `values`, in ascending order. These must be some of the
    /// [values](Self::values) of `entry`.
    pub fn dots_of(self, entry: &Entry, values: &[Value]) -> Vec<Dot> {
        let now = Hlc::end_of_millisecond(self.now_ms);
        let is_visible = |(sibling, ttl): &(&Sibling, Ttl)| {
            sibling.kind() != Kind::ResetMarker && !ttl.expiry.is_expired_at(now)
        };
        let with_ttls = entry.siblings().iter().zip(entry.ttls(self.adoption));
        let visible: Vec<&Sibling> = with_ttls.filter(is_visible).map(|(sibling, _)| sibling).collect();
        // Each plain sibling but the newest is a value by itself. The other siblings form one value for each type.
        let newest_plain =
            visible.iter().rfind(|sibling| sibling.kind() == Kind::Plain).map(|sibling| sibling.dot());
        let value_id = |sibling: &Sibling| -> (ValueType, Option<Dot>) {
            let is_separate = sibling.kind() == Kind::Plain && Some(sibling.dot()) != newest_plain;
            (sibling.kind().value_type(), is_separate.then_some(sibling.dot()))
        };
        let ids: BTreeSet<_> =
            values.iter().filter_map(|value| entry.sibling(value.dot)).map(value_id).collect();
        visible.into_iter().filter(|sibling| ids.contains(&value_id(sibling))).map(Sibling::dot).collect()
    }

    /// Returns the number of values that have not expired.
    pub fn count(self, entry: &Entry) -> usize {
        entry.value_count_at(Hlc::end_of_millisecond(self.now_ms), self.adoption)
    }
}

/// Applies a put to `entry` and returns the updated entry.
///
/// `dot` must be greater than all earlier dots of its writer. The context's floor is raised to `watermark`,
/// so that most contexts need to list only one or two writers.
pub fn put(
    mut entry: Entry,
    client_context: Option<&Context>,
    dot: Dot,
    new_value: NewValue,
    watermark: Hlc,
    limits: &WriteLimits,
) -> Result<Entry, WriteLimitError> {
    check_value(&new_value.value, new_value.content_type.as_deref(), limits)?;
    let client_context = client_context.cloned().unwrap_or_else(|| entry.context().clone());
    entry.write(
        &client_context,
        dot,
        Some(Sibling::with_ttl(dot, new_value.value, new_value.content_type, new_value.ttl)),
    );
    if !limits.rules.is_enabled(Rule::EntryKeepsLatestExpiry) {
        entry = without_expiry_of_replaced_values(entry);
    }
    let entry = compact_context(entry, watermark, limits);
    check_limits(&entry, limits)?;
    Ok(entry)
}

/// Checks a plain value against the limits.
pub(crate) fn check_value(
    value: &[u8],
    content_type: Option<&str>,
    limits: &WriteLimits,
) -> Result<(), WriteLimitError> {
    if value.len() > limits.value_bytes_max {
        return Err(WriteLimitError::ValueTooLarge { bytes: value.len(), max: limits.value_bytes_max });
    }
    if content_type.is_some_and(|content_type| content_type.len() > CONTENT_TYPE_BYTES_MAX) {
        return Err(WriteLimitError::ContentTypeTooLong);
    }
    Ok(())
}

/// Recomputes the entry's `max_expiry`, which normally includes replaced values, from its current siblings
/// alone. Only the simulator uses this, when `Rule::EntryKeepsLatestExpiry` is disabled.
fn without_expiry_of_replaced_values(entry: Entry) -> Entry {
    let max_expiry = entry.siblings().iter().map(Sibling::expiry).max().unwrap_or(entry.max_expiry());
    Entry::from_parts(entry.context().clone(), entry.siblings().to_vec(), max_expiry).unwrap_or(entry)
}

/// Applies a delete to `entry` and returns the updated entry, or `None` if nothing needs to be written.
pub fn delete(
    mut entry: Entry,
    client_context: Option<&Context>,
    dot: Dot,
    watermark: Hlc,
    limits: &WriteLimits,
) -> Result<Option<Entry>, WriteLimitError> {
    let can_skip_if_empty = client_context.is_none() || !limits.rules.is_enabled(Rule::ContextDeleteMakesDot);
    if can_skip_if_empty && !entry.is_live() {
        return Ok(None);
    }
    let client_context = client_context.cloned().unwrap_or_else(|| entry.context().clone());
    if !limits.rules.is_enabled(Rule::DeleteMakesDot) {
        return Ok(Some(delete_without_dot(&entry, &client_context)));
    }
    entry.write(&client_context, dot, None);
    // No limit applies to deletes, so a key that rejects puts can still be deleted, also one sibling at a time.
    Ok(Some(compact_context(entry, watermark, limits)))
}

/// Raises the context's floor to the watermark, and drops the per-writer timestamps that the floor covers.
///
/// The floor stays below the mark of a lock, unless the context is full. A lower floor only costs space.
pub(crate) fn compact_context(mut entry: Entry, watermark: Hlc, limits: &WriteLimits) -> Entry {
    if limits.rules.is_enabled(Rule::ExactContexts) {
        let is_full = entry.context().writer_count() >= limits.context_writers_max;
        entry.raise_floor(if is_full { watermark } else { watermark.min(entry.floor_max()) });
        return entry;
    }
    // Only the simulator reaches this code. It unsafely truncates the context to the two latest writers and
    // the writers of the siblings.
    let mut latest_writes: Vec<(Hlc, WriterId)> =
        entry.context().latest_dots().map(|dot| (dot.hlc, dot.writer)).collect();
    latest_writes.sort_unstable_by(|a, b| b.cmp(a));
    let mut context = Context::default();
    context.raise_floor(entry.context().floor());
    let sibling_dots = entry.siblings().iter().map(Sibling::dot);
    let dots = latest_writes.into_iter().take(2).map(|(hlc, writer)| Dot { hlc, writer }).chain(sibling_dots);
    dots.for_each(|dot| context.insert(dot));
    Entry::from_parts(context, entry.siblings().to_vec(), entry.max_expiry()).unwrap_or(entry)
}

/// Removes the covered siblings without creating a dot. Used only by the simulator, when
/// `Rule::DeleteMakesDot` is disabled.
fn delete_without_dot(entry: &Entry, client_context: &Context) -> Entry {
    let mut context = entry.context().clone();
    context.merge(client_context);
    let remaining = entry.siblings().iter().filter(|sibling| !client_context.covers(sibling.dot()));
    Entry::from_parts(context, remaining.cloned().collect(), entry.max_expiry()).unwrap_or_default()
}

pub(crate) fn count_plain_siblings(entry: &Entry) -> usize {
    entry.siblings().iter().filter(|sibling| sibling.kind() == Kind::Plain).count()
}

fn check_sibling_limit(entry: &Entry, limits: &WriteLimits) -> Result<(), WriteLimitError> {
    let siblings = count_plain_siblings(entry);
    if siblings > limits.siblings_max {
        return Err(WriteLimitError::TooManySiblings { siblings, max: limits.siblings_max });
    }
    Ok(())
}

pub(crate) fn check_limits(entry: &Entry, limits: &WriteLimits) -> Result<(), WriteLimitError> {
    check_sibling_limit(entry, limits)?;
    check_writer_limit(entry, limits)
}

pub(crate) fn check_writer_limit(entry: &Entry, limits: &WriteLimits) -> Result<(), WriteLimitError> {
    let writers = entry.context().writer_count();
    if writers > limits.context_writers_max {
        return Err(WriteLimitError::ContextTooLarge { writers, max: limits.context_writers_max });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dot(millis: u64, writer: u64) -> Dot {
        Dot { hlc: Hlc::new(millis, 0), writer: WriterId(writer) }
    }

    fn value(text: &'static str) -> NewValue {
        NewValue { value: Bytes::from(text), content_type: None, ttl: Ttl::NONE }
    }

    fn put_at(entry: Entry, client_context: Option<&Context>, write_dot: Dot) -> Entry {
        put(entry, client_context, write_dot, value("v"), Hlc::ZERO, &WriteLimits::default()).unwrap()
    }

    #[test]
    fn put_without_context_replaces_all_siblings() {
        let a = put_at(Entry::default(), None, dot(1, 1));
        let mut concurrent = put_at(Entry::default(), None, dot(2, 2));
        concurrent.merge(&a);
        assert_eq!(concurrent.siblings().len(), 2);
        let after = put_at(concurrent, None, dot(3, 1));
        assert_eq!(after.siblings().len(), 1);
        assert!(after.context().covers(dot(2, 2)));
    }

    #[test]
    fn delete_creates_a_dot() {
        let stored = put_at(Entry::default(), None, dot(1, 1));
        let tombstone = delete(stored, None, dot(2, 1), Hlc::ZERO, &WriteLimits::default()).unwrap().unwrap();
        assert!(tombstone.is_tombstone());
        assert!(tombstone.context().covers(dot(2, 1)));
    }

    #[test]
    fn delete_of_missing_key_writes_tombstone_only_if_given_a_context() {
        let limits = WriteLimits::default();
        assert_eq!(delete(Entry::default(), None, dot(2, 1), Hlc::ZERO, &limits), Ok(None));
        let remote = put_at(Entry::default(), None, dot(60, 7));
        let tombstone =
            delete(Entry::default(), Some(remote.context()), dot(61, 1), Hlc::ZERO, &limits).unwrap();
        let mut merged = tombstone.unwrap();
        merged.merge(&remote);
        assert!(merged.is_tombstone(), "a deleted value stays deleted when it arrives late");
    }

    #[test]
    fn ttl_counts_from_the_later_of_clock_and_horizon() {
        let (now, horizon, rules) = (1_000, Hlc::new(61_000, 2), Rules::default());
        let ttl = Some(Duration::from_secs(30));
        assert_eq!(compute_expiry(ttl, now, Hlc::ZERO, rules), Ok(Expiry::at(Hlc::new(31_000, 0))));
        // This coordinator's clock is 60 s behind the horizon.
        assert_eq!(compute_expiry(ttl, now, horizon, rules), Ok(Expiry::at(Hlc::new(91_000, 2))));
        assert_eq!(compute_expiry(None, now, horizon, rules), Ok(Expiry::NEVER));
        for ttl in [Duration::ZERO, Duration::from_nanos(999_999), TTL_MAX + TTL_MIN, Duration::MAX] {
            assert_eq!(
                compute_expiry(Some(ttl), now, horizon, rules),
                Err(WriteLimitError::InvalidTtl { ttl })
            );
        }
        let longest = compute_expiry(Some(TTL_MAX), gossip::clock::WALL_MS_MAX, horizon, rules).unwrap();
        assert!(longest < Expiry::NEVER && !longest.is_expired_at(Hlc::new(gossip::clock::WALL_MS_MAX, 0)));
        assert!(compute_expiry(Some(TTL_MAX), u64::MAX, horizon, rules).unwrap() < Expiry::NEVER);
    }

    #[test]
    fn expired_value_is_hidden_but_still_stored() {
        let limits = WriteLimits::default();
        let expiring = |text| NewValue { ttl: Ttl::fixed(Expiry::at(Hlc::new(100, 3))), ..value(text) };
        let stored = put(Entry::default(), None, dot(60, 1), expiring("v"), Hlc::ZERO, &limits).unwrap();
        let visible_count =
            |entry: &Entry, now_ms| Visibility { now_ms, adoption: TtlAdoption::default() }.count(entry);
        assert_eq!((visible_count(&stored, 99), visible_count(&stored, 100)), (1, 0));
        // Deleting an expired value still creates a dot, because other nodes may still consider the value
        // visible.
        let tombstone = delete(stored.clone(), None, dot(101, 1), Hlc::ZERO, &limits).unwrap().unwrap();
        assert!(tombstone.is_tombstone() && tombstone.max_expiry() == Expiry::NEVER);
        // A put replaces the expired value, here with one that never expires.
        let permanent = put(stored, None, dot(101, 1), value("w"), Hlc::ZERO, &limits).unwrap();
        assert_eq!((visible_count(&permanent, u64::MAX), permanent.siblings().len()), (1, 1));
    }

    #[test]
    fn rejects_writes_that_exceed_limits() {
        let limits = WriteLimits {
            value_bytes_max: 3,
            siblings_max: 2,
            context_writers_max: 2,
            ..WriteLimits::default()
        };
        let oversized = put(Entry::default(), None, dot(1, 1), value("long"), Hlc::ZERO, &limits);
        assert_eq!(oversized, Err(WriteLimitError::ValueTooLarge { bytes: 4, max: 3 }));
        let empty_context = Context::default();
        let mut entry = Entry::default();
        for n in 1..=2 {
            entry = put(entry, Some(&empty_context), dot(n, n), value("v"), Hlc::ZERO, &limits).unwrap();
        }
        let third_sibling =
            put(entry.clone(), Some(&empty_context), dot(3, 1), value("v"), Hlc::ZERO, &limits);
        assert_eq!(third_sibling, Err(WriteLimitError::TooManySiblings { siblings: 3, max: 2 }));
        let third_writer = put(entry.clone(), None, dot(3, 3), value("v"), Hlc::ZERO, &limits);
        assert_eq!(third_writer, Err(WriteLimitError::ContextTooLarge { writers: 3, max: 2 }));
        let compacted = put(entry, None, dot(3, 3), value("v"), Hlc::new(2, 0), &limits).unwrap();
        assert_eq!(compacted.context().writer_count(), 1, "writers at or below the watermark are dropped");
    }
}
