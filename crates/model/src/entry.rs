//! The entry stored under a key, the merge of two replicas' entries, and the deltas that replicas exchange.
//!
//! A *dot* is the unique ID of a write. An entry's *context* is the set of dots that the entry has seen. The
//! context *covers* a dot if that dot is in the set.

use std::cmp::Ordering;
use std::iter::Peekable;
use std::vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{Context, DigestKey, Dot, Expiry, Hash, Hlc, Key, canonical};

/// One of a key's concurrent values. A sibling is immutable, and its hash is computed from all of its other
/// fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "SiblingRepr")]
pub struct Sibling {
    dot: Dot,
    value: Bytes,
    content_type: Option<String>,
    expiry: Expiry,
    hash: Hash,
}

/// A serde helper that verifies the hash on deserialization. Its fields must match those of [`Sibling`], in
/// order.
#[derive(Deserialize)]
struct SiblingRepr {
    dot: Dot,
    value: Bytes,
    content_type: Option<String>,
    expiry: Expiry,
    hash: Hash,
}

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
}

impl Sibling {
    /// Creates the sibling for the write `dot` and computes its hash.
    pub fn new(dot: Dot, value: Bytes, content_type: Option<String>, expiry: Expiry) -> Self {
        let hash = canonical::sibling_hash(dot, &value, content_type.as_deref(), expiry);
        Self { dot, value, content_type, expiry, hash }
    }

    /// Creates a sibling that was read from disk or received from a peer, and verifies it against `hash`.
    pub fn new_checked(
        dot: Dot,
        value: Bytes,
        content_type: Option<String>,
        expiry: Expiry,
        hash: Hash,
    ) -> Result<Self, EntryError> {
        let sibling = Self::new(dot, value, content_type, expiry);
        if sibling.hash == hash { Ok(sibling) } else { Err(EntryError::HashMismatch) }
    }

    /// Returns the entity tag, without quotes. The tag is a prefix of the sibling's hash.
    pub fn etag(&self) -> String {
        self.hash.prefix_hex()
    }

    /// Returns the ID of the write that created this sibling.
    pub fn dot(&self) -> Dot {
        self.dot
    }

    /// Returns the value.
    pub fn value(&self) -> &Bytes {
        &self.value
    }

    /// Returns the media type that the client supplied, if any.
    pub fn content_type(&self) -> Option<&str> {
        self.content_type.as_deref()
    }

    /// Returns the time at which the value expires.
    pub fn expiry(&self) -> Expiry {
        self.expiry
    }

    /// Returns the BLAKE3 hash of the dot, value, content type and expiry.
    pub fn hash(&self) -> &Hash {
        &self.hash
    }

    fn estimated_size(&self) -> usize {
        // The dot, expiry, hash and length prefixes take at most about 80 bytes.
        80 + self.value.len() + self.content_type.as_ref().map_or(0, String::len)
    }
}

impl TryFrom<SiblingRepr> for Sibling {
    type Error = EntryError;

    fn try_from(repr: SiblingRepr) -> Result<Self, EntryError> {
        Self::new_checked(repr.dot, repr.value, repr.content_type, repr.expiry, repr.hash)
    }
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
    /// contents. The merge keeps the sibling with the greater hash. A collision means that a dot was reused,
    /// so the caller should report it.
    pub dot_collisions: usize,
}

impl Entry {
    /// Creates an entry, or returns an error if the parts are inconsistent.
    pub fn from_parts(
        context: Context,
        siblings: Vec<Sibling>,
        max_expiry: Expiry,
    ) -> Result<Self, EntryError> {
        if !siblings.is_sorted_by(|a, b| a.dot < b.dot) {
            return Err(EntryError::UnsortedSiblings);
        }
        if siblings.iter().any(|s| !context.covers(s.dot)) {
            return Err(EntryError::UncoveredSibling);
        }
        if siblings.iter().any(|s| s.expiry > max_expiry) {
            return Err(EntryError::InconsistentExpiry);
        }
        Ok(Self { context, siblings, max_expiry })
    }

    /// The inverse of [`Entry::from_parts`].
    fn into_parts(self) -> (Context, Vec<Sibling>, Expiry) {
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

    /// Returns the sibling with the given dot, if any. The search is linear in the number of siblings.
    pub fn sibling(&self, dot: Dot) -> Option<&Sibling> {
        self.siblings.iter().find(|sibling| sibling.dot() == dot)
    }

    /// Returns the maximum expiry of all writes that the entry has seen, including replaced writes.
    pub fn max_expiry(&self) -> Expiry {
        self.max_expiry
    }

    /// Returns the earliest expiry of any sibling, or the entry's maximum expiry if it has no siblings.
    /// Returns [`Expiry::NEVER`] if nothing will expire.
    pub fn next_expiry(&self) -> Expiry {
        let sibling_expiry = self.siblings.iter().map(Sibling::expiry).min();
        let entry_expiry = Some(self.max_expiry).filter(|expiry| *expiry != Expiry::UNSET);
        sibling_expiry.or(entry_expiry).unwrap_or(Expiry::NEVER)
    }

    /// Returns whether every write that the entry has seen is expired at `time`, so that the whole entry can
    /// be garbage collected.
    pub fn is_fully_expired_at(&self, time: Hlc) -> bool {
        self.max_expiry != Expiry::UNSET && self.max_expiry.is_expired_at(time)
    }

    /// Removes the siblings that are expired at `time` and returns their number. The context still covers
    /// their dots.
    pub fn remove_expired(&mut self, time: Hlc) -> usize {
        let len_before = self.siblings.len();
        self.siblings.retain(|sibling| !sibling.expiry.is_expired_at(time));
        len_before - self.siblings.len()
    }

    /// Returns the sibling with the greatest dot, which is the value that a plain GET returns.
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
        self.siblings.retain(|s| !write_context.covers(s.dot));
        self.context.merge(write_context);
        self.context.insert(dot);
        self.max_expiry = self.max_expiry.max(new_sibling.as_ref().map_or(Expiry::NEVER, Sibling::expiry));
        if let Some(sibling) = new_sibling {
            let index = self.siblings.partition_point(|s| s.dot < sibling.dot);
            self.siblings.insert(index, sibling);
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
    /// If two siblings have the same dot but different contents, the one with the greater hash wins. The
    /// merge is commutative, associative and idempotent.
    pub fn merge(&mut self, other: &Self) -> MergeOutcome {
        let mut outcome = MergeOutcome::default();
        let mut survivors = Vec::with_capacity(self.siblings.len().max(other.siblings.len()));
        let mut local = std::mem::take(&mut self.siblings).into_iter().peekable();
        let mut remote = other.siblings.iter().peekable();
        loop {
            match compare_next_dots(&mut local, &mut remote) {
                None => break,
                Some(Ordering::Less) => {
                    let local_only = local.next().filter(|s| !other.context.covers(s.dot));
                    outcome.changed |= local_only.is_none();
                    survivors.extend(local_only);
                }
                Some(Ordering::Greater) => {
                    let remote_only = remote.next().filter(|s| !self.context.covers(s.dot)).cloned();
                    outcome.changed |= remote_only.is_some();
                    survivors.extend(remote_only);
                }
                Some(Ordering::Equal) => {
                    let (Some(ours), Some(theirs)) = (local.next(), remote.next()) else { break };
                    outcome.dot_collisions += usize::from(ours.hash != theirs.hash);
                    outcome.changed |= theirs.hash > ours.hash;
                    survivors.push(if theirs.hash > ours.hash { theirs.clone() } else { ours });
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
        (Some(a), Some(b)) => Some(a.dot.cmp(&b.dot)),
    }
}

/// An entry without its values. An anti-entropy session exchanges summaries first, so that each side sends
/// only the values that the other lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntrySummary {
    /// The entry's context.
    pub context: Context,
    /// The maximum expiry of all writes that the entry has seen.
    pub max_expiry: Expiry,
    /// The dot of each sibling, in ascending order, with the first 4 bytes of the sibling's hash. The hash
    /// prefix only serves to detect a reused dot, which should never occur.
    pub siblings: Vec<(Dot, u32)>,
}

impl EntrySummary {
    /// Returns whether the summarized entry contains anything that `remote` lacks, that is, whether
    /// [`Entry::into_delta_for`] would return a delta.
    pub fn has_updates_for(&self, remote: &EntrySummary) -> bool {
        let remote_has_seen =
            |(dot, hash): &(Dot, u32)| match remote.siblings.iter().find(|(remote_dot, _)| remote_dot == dot)
            {
                Some((_, remote_hash)) => hash == remote_hash,
                None => remote.context.covers(*dot),
            };
        let has_sibling = |dot: &Dot| self.siblings.iter().any(|(local_dot, _)| local_dot == dot);
        !self.siblings.iter().all(remote_has_seen)
            || remote.siblings.iter().any(|(dot, _)| self.context.covers(*dot) && !has_sibling(dot))
            || !remote.context.includes(&self.context)
            || remote.max_expiry < self.max_expiry
    }
}

/// An entry in the form that is sent to another replica. It omits the values that the receiver has already
/// seen, according to the receiver's [`EntrySummary`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delta {
    /// The entry's context.
    pub context: Context,
    /// The maximum expiry of all writes that the entry has seen.
    pub max_expiry: Expiry,
    /// The entry's siblings, sorted by dot.
    pub siblings: Vec<DeltaSibling>,
}

/// A sibling within a [`Delta`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeltaSibling {
    /// Only the dot of a sibling that the receiver has already seen.
    Reference(Dot),
    /// A complete sibling that the receiver lacks.
    Full(Sibling),
}

impl DeltaSibling {
    /// Returns the sibling's dot.
    pub fn dot(&self) -> Dot {
        match self {
            Self::Reference(dot) => *dot,
            Self::Full(sibling) => sibling.dot(),
        }
    }

    /// Returns the complete sibling, or `None` for a reference.
    pub fn as_full(&self) -> Option<&Sibling> {
        match self {
            Self::Reference(_) => None,
            Self::Full(sibling) => Some(sibling),
        }
    }
}

/// The error returned when a delta references a sibling that the receiver has never seen. The receiver's
/// entry does not store the sibling, and its context does not cover it.
///
/// This happens if the sender computed the delta from a summary that does not match the receiver's entry. The
/// anti-entropy session then skips the key.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the sibling {0} is referenced, but the local entry neither contains nor covers it")]
pub struct MissingSiblingError(pub Dot);

impl Entry {
    /// Returns a summary of this entry, which omits the values.
    pub fn summary(&self) -> EntrySummary {
        EntrySummary {
            context: self.context().clone(),
            max_expiry: self.max_expiry(),
            siblings: self.siblings().iter().map(|s| (s.dot(), s.hash().prefix_u32())).collect(),
        }
    }

    /// Returns the delta that brings a replica with the summary `remote` up to date, or `None` if that
    /// replica lacks nothing.
    pub fn into_delta_for(self, remote: &EntrySummary) -> Option<Delta> {
        let remote_has_seen = |s: &Sibling| match remote.siblings.iter().find(|(dot, _)| *dot == s.dot()) {
            Some((_, hash)) => *hash == s.hash().prefix_u32(),
            None => remote.context.covers(s.dot()),
        };
        let remote_lacks_sibling = self.siblings().iter().any(|s| !remote_has_seen(s));
        let remote_stores_replaced_sibling = remote
            .siblings
            .iter()
            .any(|(dot, _)| self.context().covers(*dot) && self.sibling(*dot).is_none());
        let needs_delta = remote_lacks_sibling
            || remote_stores_replaced_sibling
            || !remote.context.includes(self.context())
            || remote.max_expiry < self.max_expiry();
        let (context, siblings, max_expiry) = self.into_parts();
        let to_delta_sibling = |s: Sibling| {
            if remote_has_seen(&s) { DeltaSibling::Reference(s.dot()) } else { DeltaSibling::Full(s) }
        };
        needs_delta.then(|| Delta {
            context,
            max_expiry,
            siblings: siblings.into_iter().map(to_delta_sibling).collect(),
        })
    }

    /// Returns a delta that describes the whole entry, even if the replica with the summary `remote` lacks
    /// nothing. Siblings that the replica stores are sent as references. A blank entry yields a blank delta.
    pub fn to_complete_delta_for(&self, remote: &EntrySummary) -> Delta {
        let remote_has_sibling = |s: &Sibling| remote.siblings.iter().any(|(dot, _)| *dot == s.dot());
        let to_delta_sibling = |s: &Sibling| match remote_has_sibling(s) {
            true => DeltaSibling::Reference(s.dot()),
            false => DeltaSibling::Full(s.clone()),
        };
        let siblings = self.siblings().iter().map(to_delta_sibling).collect();
        Delta { context: self.context().clone(), max_expiry: self.max_expiry(), siblings }
    }
}

impl Delta {
    /// Returns the approximate size on the wire, in bytes.
    pub fn estimated_size(&self) -> usize {
        // Allow 20 bytes per reference, 80 for the metadata of a full sibling, 40 for the fixed fields, and
        // 18 for each writer ID with its timestamp.
        let siblings = self.siblings.iter().map(|s| match s {
            DeltaSibling::Reference(_) => 20,
            DeltaSibling::Full(s) => 80 + s.value().len() + s.content_type().map_or(0, str::len),
        });
        40 + 18 * self.context.writer_count() + siblings.sum::<usize>()
    }

    /// Returns whether the delta references any of the receiver's siblings, in which case [`Delta::resolve`]
    /// needs the stored entry.
    pub fn has_sibling_references(&self) -> bool {
        self.siblings.iter().any(|s| matches!(s, DeltaSibling::Reference(_)))
    }

    /// Returns the summary of the sender's entry. The delta has no hashes for the siblings that it only
    /// references, so those hashes come from `stored_entry`.
    pub fn summary(&self, stored_entry: &Entry) -> EntrySummary {
        let stored_hash_prefix = |dot: Dot| stored_entry.sibling(dot).map_or(0, |s| s.hash().prefix_u32());
        let siblings = self.siblings.iter().map(|sibling| match sibling {
            DeltaSibling::Reference(dot) => (*dot, stored_hash_prefix(*dot)),
            DeltaSibling::Full(full) => (full.dot(), full.hash().prefix_u32()),
        });
        EntrySummary {
            context: self.context.clone(),
            max_expiry: self.max_expiry,
            siblings: siblings.collect(),
        }
    }

    /// Reconstructs the sender's entry by looking up the referenced siblings in `stored_entry`.
    ///
    /// Siblings that have since been replaced locally are omitted. Merging the result is still equivalent to
    /// merging the sender's entry.
    pub fn resolve(self, stored_entry: &Entry) -> Result<Entry, MissingSiblingError> {
        let mut siblings = Vec::with_capacity(self.siblings.len());
        for sibling in self.siblings {
            match sibling {
                DeltaSibling::Full(full) => siblings.push(full),
                DeltaSibling::Reference(dot) => match stored_entry.sibling(dot) {
                    Some(stored_sibling) => siblings.push(stored_sibling.clone()),
                    None if stored_entry.context().covers(dot) => {}
                    None => return Err(MissingSiblingError(dot)),
                },
            }
        }
        let first_dot =
            siblings.first().map_or(Dot { hlc: crate::Hlc::ZERO, writer: crate::WriterId(0) }, Sibling::dot);
        // A malformed delta may have unsorted or uncovered siblings. Report this as `MissingSiblingError`
        // too, so that the session skips the key. The error needs a dot, and the first one is as good as any.
        Entry::from_parts(self.context, siblings, self.max_expiry).map_err(|_| MissingSiblingError(first_dot))
    }
}
