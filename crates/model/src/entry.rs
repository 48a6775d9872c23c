//! The entry stored under a key, and the merge of two replicas' entries.
//!
//! A *dot* is the unique ID of a write. An entry's *context* is the set of dots that the entry has seen. The
//! context *covers* a dot if that dot is in the set.

use std::cmp::Ordering;
use std::iter::Peekable;
use std::vec;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{Context, DigestKey, Dot, Expiry, Hlc, Key, Kind, Sibling, Ttl, canonical};

/// The error returned when decoded data violates an invariant of an entry.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum EntryError {
    /// A sibling does not match its stored hash.
    #[error("a value does not match its hash")]
    HashMismatch,
    /// Siblings are not in strictly ascending order of their dots.
    #[error("siblings are not in ascending order")]
    UnsortedSiblings,
    /// A sibling's dot is not covered by the entry's context.
    #[error("the context does not cover a sibling")]
    UncoveredSibling,
    /// The entry's maximum expiry is earlier than the expiry of one of its siblings.
    #[error("the entry's maximum expiry is earlier than a sibling's expiry")]
    InconsistentExpiry,
    /// A sibling has an unknown kind, or a payload that does not fit its kind.
    #[error("a component of a counter, hash or set is malformed")]
    MalformedComponent,
}

/// The state stored under a key. [`Entry::default`] is the blank entry of a key that was never written.
///
/// If the context covers a dot but no sibling has that dot, then that write has been replaced. An entry with
/// a context but no siblings is a tombstone, which records the writes that were deleted.
///
/// # Examples
///
/// Two replicas accept concurrent writes. Neither write has seen the other, so a merge keeps both.
///
/// ```
/// use model::{Context, Dot, Entry, Expiry, Hlc, Sibling, WriterId};
///
/// let entry_with = |writer, value: &'static str| {
///     let dot = Dot { hlc: Hlc::new(1_000, 0), writer: WriterId(writer) };
///     let mut entry = Entry::default();
///     entry.write(&Context::default(), dot, Some(Sibling::new(dot, value.into(), None, Expiry::NEVER)));
///     entry
/// };
/// let (mut local, mut remote) = (entry_with(1, "red"), entry_with(2, "blue"));
///
/// local.merge(&remote);
/// remote.merge(&local);
/// assert_eq!(local.siblings().len(), 2);
/// assert_eq!(local, remote);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "EntryRepr")]
pub struct Entry {
    context: Context,
    siblings: Vec<Sibling>,
    /// The maximum expiry of all writes that the entry has seen, including replaced writes. It is
    /// `Expiry::UNSET` before the first write.
    max_expiry: Expiry,
}

/// A serde helper that validates an entry on deserialization. Its fields must match those of [`Entry`], in
/// order.
#[derive(Deserialize)]
struct EntryRepr {
    context: Context,
    siblings: Vec<Sibling>,
    max_expiry: Expiry,
}

impl TryFrom<EntryRepr> for Entry {
    type Error = EntryError;

    fn try_from(repr: EntryRepr) -> Result<Self, EntryError> {
        Self::from_parts(repr.context, repr.siblings, repr.max_expiry)
    }
}

/// The result of merging two entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeOutcome {
    /// Whether the merge changed the entry.
    pub changed: bool,
    /// The number of dot collisions, in which both entries have a sibling with the same dot but different
    /// contents. A collision means that a dot was reused, so the caller should report it.
    pub dot_collisions: usize,
}

impl Entry {
    /// Creates an entry, or returns an error if the parts are inconsistent.
    pub fn from_parts(
        context: Context,
        siblings: Vec<Sibling>,
        max_expiry: Expiry,
    ) -> Result<Self, EntryError> {
        if !siblings.is_sorted_by(|a, b| a.dot() < b.dot()) {
            return Err(EntryError::UnsortedSiblings);
        }
        if siblings.iter().any(|s| !context.covers(s.dot())) {
            return Err(EntryError::UncoveredSibling);
        }
        if siblings.iter().any(|s| s.expiry() > max_expiry) {
            return Err(EntryError::InconsistentExpiry);
        }
        Ok(Self { context, siblings, max_expiry })
    }

    /// The inverse of [`Entry::from_parts`].
    pub(crate) fn into_parts(self) -> (Context, Vec<Sibling>, Expiry) {
        (self.context, self.siblings, self.max_expiry)
    }

    /// Returns the set of writes that this entry has seen.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// Returns the concurrent values, sorted by dot.
    pub fn siblings(&self) -> &[Sibling] {
        &self.siblings
    }

    /// Returns the sibling with the given dot, if any.
    pub fn sibling(&self, dot: Dot) -> Option<&Sibling> {
        self.siblings.get(self.siblings.binary_search_by_key(&dot, Sibling::dot).ok()?)
    }

    /// Returns whether any sibling is [extended](Sibling::is_extended).
    pub fn has_extended_siblings(&self) -> bool {
        self.siblings.iter().any(Sibling::is_extended)
    }

    /// Returns whether the entry stores a value, even an expired one. Reset markers are not values.
    pub fn is_live(&self) -> bool {
        self.siblings.iter().any(|sibling| sibling.kind() != Kind::ResetMarker)
    }

    /// Returns the maximum expiry of all writes that the entry has seen, including replaced writes.
    pub fn max_expiry(&self) -> Expiry {
        self.max_expiry
    }

    /// Returns whether every write that the entry has seen is expired at `time`, so that the whole entry can
    /// be garbage collected.
    pub fn is_fully_expired_at(&self, time: Hlc) -> bool {
        self.max_expiry != Expiry::UNSET && self.max_expiry.is_expired_at(time)
    }

    /// Returns the sibling with the greatest dot. See [`Entry::values_at`] for what a read returns.
    pub fn winner(&self) -> Option<&Sibling> {
        self.siblings.last()
    }

    /// Returns whether the key has been written but no longer has a value.
    pub fn is_tombstone(&self) -> bool {
        self.siblings.is_empty() && !self.is_blank()
    }

    /// Returns whether the key was never written.
    pub fn is_blank(&self) -> bool {
        self.siblings.is_empty() && self.context.is_empty() && self.max_expiry == Expiry::UNSET
    }

    /// Returns the approximate encoded size in bytes. The estimate is at least the total size of the values.
    pub fn estimated_size(&self) -> usize {
        // Allow 32 bytes for the fixed fields, and 18 for each writer ID with its timestamp.
        32 + 18 * self.context.writer_count()
            + self.siblings.iter().map(Sibling::estimated_size).sum::<usize>()
    }

    /// Returns the digest (a keyed hash) of `key` and this entry. See [`canonical::digest`].
    pub fn digest(&self, key: &Key, digest_key: &DigestKey) -> u128 {
        canonical::digest(key, self, digest_key)
    }

    /// Applies a client's write. The siblings that `write_context` covers are replaced by `new_sibling`, or
    /// deleted if it is `None`.
    ///
    /// `dot` identifies the write and must be greater than all earlier dots of its writer. The write has the
    /// expiry of `new_sibling`; a delete never expires.
    ///
    /// `write_context` may cover writes that the entry has not seen. Their expiry is unknown, so in that case
    /// the entry never expires. Otherwise it could expire while other replicas still store those writes.
    /// Nothing would then record that they were replaced, and their values could reappear.
    pub fn write(&mut self, write_context: &Context, dot: Dot, new_sibling: Option<Sibling>) {
        if !self.context.includes(write_context) {
            self.max_expiry = Expiry::NEVER;
        }
        self.siblings.retain(|s| !write_context.covers(s.dot()));
        self.context.merge(write_context);
        self.context.insert(dot);
        self.max_expiry = self.max_expiry.max(new_sibling.as_ref().map_or(Expiry::NEVER, Sibling::expiry));
        if let Some(sibling) = new_sibling {
            let index = self.siblings.partition_point(|s| s.dot() < sibling.dot());
            self.siblings.insert(index, sibling);
        }
    }

    /// Adds a sibling, and replaces nothing.
    pub fn insert(&mut self, sibling: Sibling) {
        self.write(&Context::default(), sibling.dot(), Some(sibling));
    }

    /// Removes and returns the siblings that match `predicate`. The context still covers them, so they count
    /// as replaced.
    pub fn remove_siblings(&mut self, mut predicate: impl FnMut(&Sibling) -> bool) -> Vec<Sibling> {
        self.siblings.extract_if(.., |sibling| predicate(sibling)).collect()
    }

    /// Records a write that adds no sibling. The entry is kept at least until `expiry`.
    pub fn record_write(&mut self, dot: Dot, expiry: Expiry) {
        self.context.insert(dot);
        self.max_expiry = self.max_expiry.max(expiry);
    }

    /// Gives each sibling the TTL at the same position in `ttls`, and keeps its dot.
    pub fn set_ttls(&mut self, ttls: &[Ttl]) {
        for (sibling, ttl) in self.siblings.iter_mut().zip(ttls).filter(|(s, ttl)| s.ttl() != **ttl) {
            *sibling = sibling.rewritten(sibling.dot(), *ttl);
            self.max_expiry = self.max_expiry.max(ttl.expiry);
        }
    }

    /// Makes the context cover all writes up to the timestamp `floor`. See [`Context::raise_floor`].
    pub fn raise_floor(&mut self, floor: Hlc) {
        self.context.raise_floor(floor);
    }

    /// Merges another replica's entry for the same key into this entry.
    ///
    /// A sibling survives if both entries contain it. If only one entry contains it, the other entry's
    /// context decides: a covered sibling was replaced and is dropped, and an uncovered sibling survives. The
    /// result has the union of both contexts and the greater `max_expiry`.
    ///
    /// Of two siblings with the same dot, the one with the later TTL update wins, then the later expiry, and then
    /// the greater hash. This is a total order, so the merge is commutative, associative and idempotent.
    pub fn merge(&mut self, other: &Self) -> MergeOutcome {
        let mut outcome = MergeOutcome::default();
        let mut survivors = Vec::with_capacity(self.siblings.len().max(other.siblings.len()));
        let mut local = std::mem::take(&mut self.siblings).into_iter().peekable();
        let mut remote = other.siblings.iter().peekable();
        loop {
            match compare_next_dots(&mut local, &mut remote) {
                None => break,
                Some(Ordering::Less) => {
                    let local_only = local.next().filter(|s| !other.context.covers(s.dot()));
                    outcome.changed |= local_only.is_none();
                    survivors.extend(local_only);
                }
                Some(Ordering::Greater) => {
                    let remote_only = remote.next().filter(|s| !self.context.covers(s.dot())).cloned();
                    outcome.changed |= remote_only.is_some();
                    survivors.extend(remote_only);
                }
                Some(Ordering::Equal) => {
                    let (Some(ours), Some(theirs)) = (local.next(), remote.next()) else { break };
                    let is_newer = theirs.supersedes(&ours);
                    outcome.dot_collisions += usize::from(!ours.is_same_write(theirs));
                    outcome.changed |= is_newer;
                    survivors.push(if is_newer { theirs.clone() } else { ours });
                }
            }
        }
        self.siblings = survivors;
        outcome.changed |= self.context.merge(&other.context);
        outcome.changed |= other.max_expiry > self.max_expiry;
        self.max_expiry = self.max_expiry.max(other.max_expiry);
        outcome
    }
}

/// Compares the next dots of two sorted sibling lists. An exhausted list sorts last. Returns `None` if both
/// lists are exhausted.
fn compare_next_dots<'a>(
    local: &mut Peekable<vec::IntoIter<Sibling>>,
    remote: &mut Peekable<impl Iterator<Item = &'a Sibling>>,
) -> Option<Ordering> {
    match (local.peek(), remote.peek()) {
        (None, None) => None,
        (Some(_), None) => Some(Ordering::Less),
        (None, Some(_)) => Some(Ordering::Greater),
        (Some(a), Some(b)) => Some(a.dot().cmp(&b.dot())),
    }
}
