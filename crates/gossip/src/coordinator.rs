//! What a coordinator makes of a client's write: pure functions from the entry it holds to the entry it
//! will hold.
//!
//! Limits act here and nowhere else (H5): what is accepted here is merged everywhere. With a context a
//! write replaces exactly what the context covers; without one, all that the coordinator holds, so a
//! naive client never piles up siblings. A deletion makes a dot too (H1), and one with a context always
//! does, even where nothing is held: what it deletes may still be on its way (H31).
//!
//! A value that has expired is not shown any more, by the clock of the node that is asked. It is in state until the
//! expiry horizon has passed it, and counts as such: for what a write replaces, and for the limits (H20).

use std::time::Duration;

use bytes::Bytes;
use model::{ClientContext, Context, Dot, Entry, Expiry, Hlc, Sibling, WriterId};
use thiserror::Error;

use crate::membership::MembershipVersion;
use crate::rules::{Rule, Rules};

/// The longest value a configuration may allow, in bytes.
pub const VALUE_BYTES_LIMIT: usize = 16 << 20;
/// The longest content type, in bytes.
pub const CONTENT_TYPE_BYTES_MAX: usize = 256;
/// The shortest time after which a value may expire: expiries are in milliseconds.
pub const TTL_MIN: Duration = Duration::from_millis(1);
/// The longest time after which a value may expire: 100 years of 365.25 days.
pub const TTL_MAX: Duration = Duration::from_secs(36_525 * 24 * 60 * 60);

/// What a coordinator accepts. Never applied to what a peer sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteLimits {
    /// The longest value, in bytes; at most [`VALUE_BYTES_LIMIT`].
    pub value_bytes_max: usize,
    /// The most siblings a write may leave.
    pub siblings_max: usize,
    /// The most components a write may leave in the entry's context.
    pub components_max: usize,
    /// All of them, outside of the simulator.
    pub rules: Rules,
}

impl Default for WriteLimits {
    fn default() -> Self {
        Self { value_bytes_max: 1 << 20, siblings_max: 64, components_max: 256, rules: Rules::default() }
    }
}

/// Why a client's write is refused. The entry is unchanged.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum WriteLimitError {
    /// The value is too long.
    #[error("the value has {bytes} bytes, at most {max} are accepted")]
    ValueTooLarge {
        /// Its length.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// The value is to expire at once, or too late.
    #[error("a value expires after 1 ms to 100 years, and that is {}", if *.ttl < TTL_MIN { "less" } else { "more" })]
    InvalidTtl {
        /// After how long it was to.
        ttl: Duration,
    },
    /// The content type is too long.
    #[error("the content type has more than {CONTENT_TYPE_BYTES_MAX} bytes")]
    ContentTypeTooLong,
    /// The write would leave too many siblings.
    #[error(
        "the key would have {siblings} siblings, at most {max} are accepted; read them all and write with their context"
    )]
    TooManySiblings {
        /// How many it would leave.
        siblings: usize,
        /// The limit.
        max: usize,
    },
    /// The write would leave too many components in the context.
    #[error("the key's context would name {components} writers, at most {max} are accepted")]
    ContextTooLarge {
        /// How many it would leave.
        components: usize,
        /// The limit.
        max: usize,
    },
}

/// A value as a client gives it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewValue {
    /// The value.
    pub value: Bytes,
    /// Its media type, if given.
    pub content_type: Option<String>,
    /// When it expires.
    pub expiry: Expiry,
}

/// When a value of a write expires that is made while the coordinator's clock shows `wall_ms`, milliseconds since 1970:
/// counted from that or from the horizon, whichever is later, so that a coordinator whose clock is slow takes no value that
/// has expired everywhere else (H36). Not from the write's own time: that lies as far ahead as the clock ever was.
///
/// # Errors
/// [`WriteLimitError::InvalidTtl`]: not between [`TTL_MIN`] and [`TTL_MAX`].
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
    // The end of time is no time but never.
    Ok(Expiry::at(expires_at.min(Hlc::new(Hlc::MILLIS_MAX, 0))))
}

/// What a write with a client's context replaces at a node with this membership and this watermark (H40).
pub fn effective_context(
    client_context: &ClientContext,
    membership: MembershipVersion,
    watermark: Hlc,
    rules: Rules,
) -> Context {
    if rules.is_enabled(Rule::ClientFloorIsBounded) {
        client_context.to_write_context(membership.short(), watermark)
    } else {
        client_context.context().clone()
    }
}

/// What a read shows of an entry at this time of the node's clock: ascending, as [`Entry::siblings`].
pub fn visible_siblings(entry: &Entry, now_wall_ms: u64) -> Vec<&Sibling> {
    let now = Hlc::new(now_wall_ms, u16::MAX);
    entry.siblings().iter().filter(|sibling| !sibling.expiry().is_expired_at(now)).collect()
}

/// Folds a PUT into the entry held.
///
/// `seen` is the client's context, if it sent one; `dot` the write's own, new and above everything its
/// writer made before; `watermark` becomes the floor, so that contexts stay at a component or two.
pub fn put(
    mut entry: Entry,
    client_context: Option<&Context>,
    dot: Dot,
    new_value: NewValue,
    watermark: Hlc,
    limits: &WriteLimits,
) -> Result<Entry, WriteLimitError> {
    if new_value.value.len() > limits.value_bytes_max {
        return Err(WriteLimitError::ValueTooLarge {
            bytes: new_value.value.len(),
            max: limits.value_bytes_max,
        });
    }
    if new_value.content_type.as_ref().is_some_and(|content_type| content_type.len() > CONTENT_TYPE_BYTES_MAX)
    {
        return Err(WriteLimitError::ContentTypeTooLong);
    }
    let client_context = client_context.cloned().unwrap_or_else(|| entry.context().clone());
    entry.write(
        &client_context,
        dot,
        Some(Sibling::new(dot, new_value.value, new_value.content_type, new_value.expiry)),
    );
    if !limits.rules.is_enabled(Rule::EntryKeepsLatestExpiry) {
        entry = without_replaced_expiry(entry);
    }
    let entry = compact_context(entry, watermark, limits);
    check_limits(&entry, limits)?;
    Ok(entry)
}

/// The entry as if nothing that it has replaced could outlive what it holds: for a run in which that rule is taken away.
fn without_replaced_expiry(entry: Entry) -> Entry {
    let last_expiry = entry.siblings().iter().map(Sibling::expiry).max().unwrap_or(entry.last_expiry());
    Entry::from_parts(entry.context().clone(), entry.siblings().to_vec(), last_expiry).unwrap_or(entry)
}

/// Folds a DELETE into the entry held; none when there is nothing to delete and nothing is written.
pub fn delete(
    mut entry: Entry,
    client_context: Option<&Context>,
    dot: Dot,
    watermark: Hlc,
    limits: &WriteLimits,
) -> Result<Option<Entry>, WriteLimitError> {
    let can_skip = client_context.is_none() || !limits.rules.is_enabled(Rule::ContextDeleteMakesDot);
    if can_skip && entry.siblings().is_empty() {
        return Ok(None);
    }
    let client_context = client_context.cloned().unwrap_or_else(|| entry.context().clone());
    if !limits.rules.is_enabled(Rule::DeleteMakesDot) {
        return Ok(Some(delete_without_dot(&entry, &client_context)));
    }
    entry.write(&client_context, dot, None);
    let entry = compact_context(entry, watermark, limits);
    // A deletion is never refused for the length of a context: a key that cannot be written can still go.
    check_siblings(&entry, limits)?;
    Ok(Some(entry))
}

/// The entry with the watermark as its floor.
fn compact_context(mut entry: Entry, watermark: Hlc, limits: &WriteLimits) -> Entry {
    if limits.rules.is_enabled(Rule::ExactContexts) {
        entry.raise_floor(watermark);
        return entry;
    }
    // Never in a node. As if it were enough to know the latest writers, and those of the siblings.
    let mut latest: Vec<(Hlc, WriterId)> =
        entry.context().versions().iter().map(|(writer, hlc)| (*hlc, *writer)).collect();
    latest.sort_unstable_by(|a, b| b.cmp(a));
    let mut context = Context::default();
    context.raise_floor(entry.context().floor());
    let sibling_dots = entry.siblings().iter().map(Sibling::dot);
    let dots = latest.into_iter().take(2).map(|(hlc, writer)| Dot { hlc, writer }).chain(sibling_dots);
    dots.for_each(|dot| context.insert(dot));
    Entry::from_parts(context, entry.siblings().to_vec(), entry.last_expiry()).unwrap_or(entry)
}

/// Never in a node: what was seen is gone, and nothing says when that was.
fn delete_without_dot(entry: &Entry, client_context: &Context) -> Entry {
    let mut context = entry.context().clone();
    context.merge(client_context);
    let remaining = entry.siblings().iter().filter(|sibling| !client_context.covers(sibling.dot()));
    Entry::from_parts(context, remaining.cloned().collect(), entry.last_expiry()).unwrap_or_default()
}

fn check_siblings(entry: &Entry, limits: &WriteLimits) -> Result<(), WriteLimitError> {
    let siblings = entry.siblings().len();
    if siblings > limits.siblings_max {
        return Err(WriteLimitError::TooManySiblings { siblings, max: limits.siblings_max });
    }
    Ok(())
}

fn check_limits(entry: &Entry, limits: &WriteLimits) -> Result<(), WriteLimitError> {
    check_siblings(entry, limits)?;
    let components = entry.context().writer_count();
    if components > limits.components_max {
        return Err(WriteLimitError::ContextTooLarge { components, max: limits.components_max });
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
        NewValue { value: Bytes::from(text), content_type: None, expiry: Expiry::NEVER }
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
    fn delete_of_missing_key_writes_only_with_context() {
        let limits = WriteLimits::default();
        assert_eq!(delete(Entry::default(), None, dot(2, 1), Hlc::ZERO, &limits), Ok(None));
        let remote = put_at(Entry::default(), None, dot(60, 7));
        let tombstone =
            delete(Entry::default(), Some(remote.context()), dot(61, 1), Hlc::ZERO, &limits).unwrap();
        let mut merged = tombstone.unwrap();
        merged.merge(&remote);
        assert!(merged.is_tombstone(), "what the client saw and deleted stays deleted when it arrives");
    }

    #[test]
    fn expiry_starts_at_later_of_clock_and_horizon() {
        let (now, horizon, rules) = (1_000, Hlc::new(61_000, 2), Rules::default());
        let ttl = Some(Duration::from_secs(30));
        assert_eq!(compute_expiry(ttl, now, Hlc::ZERO, rules), Ok(Expiry::at(Hlc::new(31_000, 0))));
        // A coordinator that is 60 s slow.
        assert_eq!(compute_expiry(ttl, now, horizon, rules), Ok(Expiry::at(Hlc::new(91_000, 2))));
        assert_eq!(compute_expiry(None, now, horizon, rules), Ok(Expiry::NEVER));
        for ttl in [Duration::ZERO, Duration::from_nanos(999_999), TTL_MAX + TTL_MIN, Duration::MAX] {
            assert_eq!(
                compute_expiry(Some(ttl), now, horizon, rules),
                Err(WriteLimitError::InvalidTtl { ttl })
            );
        }
        let longest = compute_expiry(Some(TTL_MAX), crate::clock::WALL_MS_MAX, horizon, rules).unwrap();
        assert!(longest < Expiry::NEVER && !longest.is_expired_at(Hlc::new(crate::clock::WALL_MS_MAX, 0)));
        assert!(compute_expiry(Some(TTL_MAX), u64::MAX, horizon, rules).unwrap() < Expiry::NEVER);
    }

    #[test]
    fn expired_value_is_hidden_but_still_stored() {
        let limits = WriteLimits::default();
        let expiring = |text| NewValue { expiry: Expiry::at(Hlc::new(100, 3)), ..value(text) };
        let stored = put(Entry::default(), None, dot(60, 1), expiring("v"), Hlc::ZERO, &limits).unwrap();
        assert_eq!((visible_siblings(&stored, 99).len(), visible_siblings(&stored, 100).len()), (1, 0));
        // A delete of what has expired makes a dot: elsewhere it may be shown still.
        let tombstone = delete(stored.clone(), None, dot(101, 1), Hlc::ZERO, &limits).unwrap().unwrap();
        assert!(tombstone.is_tombstone() && tombstone.last_expiry() == Expiry::NEVER);
        // A write renews it, or makes it lasting.
        let permanent = put(stored, None, dot(101, 1), value("w"), Hlc::ZERO, &limits).unwrap();
        assert_eq!((visible_siblings(&permanent, u64::MAX).len(), permanent.siblings().len()), (1, 1));
    }

    #[test]
    fn rejects_writes_that_exceed_limits() {
        let limits =
            WriteLimits { value_bytes_max: 3, siblings_max: 2, components_max: 2, rules: Rules::default() };
        let oversized = put(Entry::default(), None, dot(1, 1), value("long"), Hlc::ZERO, &limits);
        assert_eq!(oversized, Err(WriteLimitError::ValueTooLarge { bytes: 4, max: 3 }));
        let empty_context = Context::default();
        let mut entry = Entry::default();
        for n in 1..=2 {
            entry = put(entry, Some(&empty_context), dot(n, n), value("v"), Hlc::ZERO, &limits).unwrap();
        }
        let third = put(entry.clone(), Some(&empty_context), dot(3, 1), value("v"), Hlc::ZERO, &limits);
        assert_eq!(third, Err(WriteLimitError::TooManySiblings { siblings: 3, max: 2 }));
        let third = put(entry.clone(), None, dot(3, 3), value("v"), Hlc::ZERO, &limits);
        assert_eq!(third, Err(WriteLimitError::ContextTooLarge { components: 3, max: 2 }));
        let compacted = put(entry, None, dot(3, 3), value("v"), Hlc::new(2, 0), &limits).unwrap();
        assert_eq!(compacted.context().writer_count(), 1, "the watermark folds what lies under it");
    }
}
