//! What is stored under a key, the merge that makes two replicas' entries one, and what they send each other for it.

use std::cmp::Ordering;
use std::iter::Peekable;
use std::vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{Context, DigestKey, Dot, Expiry, Hash, Hlc, Key, canonical};

/// One of several concurrent values. Immutable; its hash covers everything in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "SiblingRepr")]
pub struct Sibling {
    dot: Dot,
    value: Bytes,
    content_type: Option<String>,
    expiry: Expiry,
    hash: Hash,
}

/// What a sibling is read from; its fields are those of [`Sibling`], in their order.
#[derive(Deserialize)]
struct SiblingRepr {
    dot: Dot,
    value: Bytes,
    content_type: Option<String>,
    expiry: Expiry,
    hash: Hash,
}

/// Why what was read is no entry. Nothing is changed by such an error.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum EntryError {
    /// A value does not match the hash that stands beside it.
    #[error("a value does not match its hash")]
    HashMismatch,
    /// Siblings are not in strictly ascending order of their dots.
    #[error("siblings are not in ascending order")]
    UnsortedSiblings,
    /// A sibling's dot is not covered by the entry's context.
    #[error("the context does not cover a sibling")]
    UncoveredSibling,
    /// The last expiry lies before that of a sibling.
    #[error("the last expiry lies before a sibling's")]
    InconsistentExpiry,
}

impl Sibling {
    /// The value written as `dot`.
    pub fn new(dot: Dot, value: Bytes, content_type: Option<String>, expiry: Expiry) -> Self {
        let hash = canonical::sibling_hash(dot, &value, content_type.as_deref(), expiry);
        Self { dot, value, content_type, expiry, hash }
    }

    /// The same, if `hash` is its hash: how one comes from elsewhere.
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

    /// Its entity tag, without quotes: the head of the hash that covers dot, value, type and expiry.
    pub fn etag(&self) -> String {
        self.hash.prefix_hex()
    }

    /// The write that made it.
    pub fn dot(&self) -> Dot {
        self.dot
    }

    /// The value itself.
    pub fn value(&self) -> &Bytes {
        &self.value
    }

    /// The media type that the writer gave, if any.
    pub fn content_type(&self) -> Option<&str> {
        self.content_type.as_deref()
    }

    /// When it expires.
    pub fn expiry(&self) -> Expiry {
        self.expiry
    }

    /// BLAKE3 over dot, value, content type and expiry.
    pub fn hash(&self) -> &Hash {
        &self.hash
    }

    fn estimated_size(&self) -> usize {
        80 + self.value.len() + self.content_type.as_ref().map_or(0, String::len)
    }
}

impl TryFrom<SiblingRepr> for Sibling {
    type Error = EntryError;

    fn try_from(repr: SiblingRepr) -> Result<Self, EntryError> {
        Self::new_checked(repr.dot, repr.value, repr.content_type, repr.expiry, repr.hash)
    }
}

/// All that is stored under a key. [`Entry::default`] is the empty one, of a key never written.
///
/// A dot that the context covers and that is no sibling has been replaced. Without siblings it is a
/// tombstone: it remembers what was deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "EntryRepr")]
pub struct Entry {
    context: Context,
    siblings: Vec<Sibling>,
    last_expiry: Expiry,
}

/// What an entry is read from; its fields are those of [`Entry`], in their order.
#[derive(Deserialize)]
struct EntryRepr {
    context: Context,
    siblings: Vec<Sibling>,
    last_expiry: Expiry,
}

impl TryFrom<EntryRepr> for Entry {
    type Error = EntryError;

    fn try_from(repr: EntryRepr) -> Result<Self, EntryError> {
        Self::from_parts(repr.context, repr.siblings, repr.last_expiry)
    }
}

/// What a merge did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeOutcome {
    /// Whether the entry is another than before.
    pub changed: bool,
    /// How many dots came with different contents on the two sides. Never happens while dots are
    /// unique; the greater hash was taken, and somebody should be told.
    pub dot_collisions: usize,
}

impl Entry {
    /// An entry of these parts, if they hold together.
    pub fn from_parts(
        context: Context,
        siblings: Vec<Sibling>,
        last_expiry: Expiry,
    ) -> Result<Self, EntryError> {
        if !siblings.is_sorted_by(|a, b| a.dot < b.dot) {
            return Err(EntryError::UnsortedSiblings);
        }
        if siblings.iter().any(|s| !context.covers(s.dot)) {
            return Err(EntryError::UncoveredSibling);
        }
        if siblings.iter().any(|s| s.expiry > last_expiry) {
            return Err(EntryError::InconsistentExpiry);
        }
        Ok(Self { context, siblings, last_expiry })
    }

    /// What [`Entry::from_parts`] takes.
    fn into_parts(self) -> (Context, Vec<Sibling>, Expiry) {
        (self.context, self.siblings, self.last_expiry)
    }

    /// Which writes this entry has seen.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// The concurrent values, in ascending order of their dots.
    pub fn siblings(&self) -> &[Sibling] {
        &self.siblings
    }

    /// The value of this dot, if it is held. Takes time linear in the siblings.
    pub fn sibling(&self, dot: Dot) -> Option<&Sibling> {
        self.siblings.iter().find(|sibling| sibling.dot() == dot)
    }

    /// The greatest expiry of any dot the entry ever had, replaced ones included.
    pub fn last_expiry(&self) -> Expiry {
        self.last_expiry
    }

    /// When a sibling expires next, or where there is none the entry: [`Expiry::NEVER`] if nothing of it does.
    pub fn next_expiry(&self) -> Expiry {
        let sibling_expiry = self.siblings.iter().map(Sibling::expiry).min();
        let entry_expiry = Some(self.last_expiry).filter(|expiry| *expiry != Expiry::UNSET);
        sibling_expiry.or(entry_expiry).unwrap_or(Expiry::NEVER)
    }

    /// Whether every dot it ever had has expired at this time: then it may be forgotten altogether.
    pub fn is_fully_expired_at(&self, time: Hlc) -> bool {
        self.last_expiry != Expiry::UNSET && self.last_expiry.is_expired_at(time)
    }

    /// Takes out the siblings that have expired at this time, and says how many there were. Its context goes on to
    /// cover them.
    pub fn remove_expired(&mut self, time: Hlc) -> usize {
        let len_before = self.siblings.len();
        self.siblings.retain(|sibling| !sibling.expiry.is_expired_at(time));
        len_before - self.siblings.len()
    }

    /// The sibling of the greatest dot: what a plain GET answers.
    pub fn winner(&self) -> Option<&Sibling> {
        self.siblings.last()
    }

    /// Whether it was written once and holds no value now.
    pub fn is_tombstone(&self) -> bool {
        self.siblings.is_empty() && !self.is_blank()
    }

    /// Whether nothing was ever written.
    pub fn is_blank(&self) -> bool {
        self.siblings.is_empty() && self.context.is_empty() && self.last_expiry == Expiry::UNSET
    }

    /// About how many bytes its stored form takes; never less than its values.
    pub fn estimated_size(&self) -> usize {
        32 + 18 * self.context.writer_count()
            + self.siblings.iter().map(Sibling::estimated_size).sum::<usize>()
    }

    /// The digest of this entry under its key: see [`canonical::digest`].
    pub fn digest(&self, key: &Key, digest_key: &DigestKey) -> u128 {
        canonical::digest(key, self, digest_key)
    }

    /// A client's write: everything that `seen` covers is replaced by `with`, or by nothing.
    ///
    /// `dot` is the write's own. It must be new: greater than every dot of its writer before. The
    /// dot's expiry is that of `with`, and never for a deletion. Where `seen` covers dots that the entry has not
    /// had, nobody here knows when they expire: never, then, or they could outlive what replaced them.
    pub fn write(&mut self, write_context: &Context, dot: Dot, new_sibling: Option<Sibling>) {
        if !self.context.includes(write_context) {
            self.last_expiry = Expiry::NEVER;
        }
        self.siblings.retain(|s| !write_context.covers(s.dot));
        self.context.merge(write_context);
        self.context.insert(dot);
        self.last_expiry = self.last_expiry.max(new_sibling.as_ref().map_or(Expiry::NEVER, Sibling::expiry));
        if let Some(sibling) = new_sibling {
            let index = self.siblings.partition_point(|s| s.dot < sibling.dot);
            self.siblings.insert(index, sibling);
        }
    }

    /// Raises the floor of the context: see [`Context::raise_floor`].
    pub fn raise_floor(&mut self, floor: Hlc) {
        self.context.raise_floor(floor);
    }

    /// Joins another replica's entry of the same key into this one.
    ///
    /// A sibling stays if both hold it, or if one holds it and the other's context does not cover it;
    /// contexts unite; the greater last expiry stays. Commutative, associative, idempotent. Of two
    /// siblings with one dot and different contents the greater hash stays.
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
                    let (Some(a), Some(b)) = (local.next(), remote.next()) else { break };
                    outcome.dot_collisions += usize::from(a.hash != b.hash);
                    outcome.changed |= b.hash > a.hash;
                    survivors.push(if b.hash > a.hash { b.clone() } else { a });
                }
            }
        }
        self.siblings = survivors;
        outcome.changed |= self.context.merge(&other.context);
        outcome.changed |= other.last_expiry > self.last_expiry;
        self.last_expiry = self.last_expiry.max(other.last_expiry);
        outcome
    }
}

/// Which of two ascending rows comes next; none when both are at their end.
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

// What one replica must send another so that both hold the same entry: only what the other lacks.

/// An entry without its values: what a session exchanges before it streams anything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntrySummary {
    /// The entry's context.
    pub context: Context,
    /// The entry's last expiry.
    pub last_expiry: Expiry,
    /// Each sibling's dot, ascending, and the first 4 bytes of its hash: they only tell apart two contents of one dot,
    /// of which there are none while dots are unique.
    pub siblings: Vec<(Dot, u32)>,
}

impl EntrySummary {
    /// Whether the entry it is of has anything that an entry with the summary `theirs` lacks: whether
    /// [`Entry::into_delta_for`] would give something.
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
            || remote.last_expiry < self.last_expiry
    }
}

/// An entry as sent to a replica whose [`EntrySummary`] is known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delta {
    /// The entry's context.
    pub context: Context,
    /// The entry's last expiry.
    pub last_expiry: Expiry,
    /// Its siblings, ascending.
    pub siblings: Vec<DeltaSibling>,
}

/// A sibling within a [`Delta`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeltaSibling {
    /// The receiver said that it has seen this one.
    Reference(Dot),
    /// The receiver lacks this one.
    Full(Sibling),
}

impl DeltaSibling {
    /// The sibling's dot.
    pub fn dot(&self) -> Dot {
        match self {
            Self::Reference(dot) => *dot,
            Self::Full(sibling) => sibling.dot(),
        }
    }

    /// The sibling, if it is there whole.
    pub fn as_full(&self) -> Option<&Sibling> {
        match self {
            Self::Reference(_) => None,
            Self::Full(sibling) => Some(sibling),
        }
    }
}

/// A delta names a sibling that the receiver neither holds nor has seen replaced: it was made for
/// another state than the receiver's. Nothing is changed; the key is left out of the session.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the sibling {0} is named, but neither held nor covered here")]
pub struct MissingSiblingError(pub Dot);

impl Entry {
    /// This entry without its values.
    pub fn summary(&self) -> EntrySummary {
        EntrySummary {
            context: self.context().clone(),
            last_expiry: self.last_expiry(),
            siblings: self.siblings().iter().map(|s| (s.dot(), s.hash().prefix_u32())).collect(),
        }
    }

    /// What a replica with this summary lacks of this entry; none if it lacks nothing.
    pub fn into_delta_for(self, remote: &EntrySummary) -> Option<Delta> {
        let remote_has_seen = |s: &Sibling| match remote.siblings.iter().find(|(dot, _)| *dot == s.dot()) {
            Some((_, hash)) => *hash == s.hash().prefix_u32(),
            None => remote.context.covers(s.dot()),
        };
        let lacks_sibling = self.siblings().iter().any(|s| !remote_has_seen(s));
        let has_replaced_sibling = remote
            .siblings
            .iter()
            .any(|(dot, _)| self.context().covers(*dot) && self.sibling(*dot).is_none());
        let needs_delta = lacks_sibling
            || has_replaced_sibling
            || !remote.context.includes(self.context())
            || remote.last_expiry < self.last_expiry();
        let (context, siblings, last_expiry) = self.into_parts();
        let to_delta_sibling = |s: Sibling| {
            if remote_has_seen(&s) { DeltaSibling::Reference(s.dot()) } else { DeltaSibling::Full(s) }
        };
        needs_delta.then(|| Delta {
            context,
            last_expiry,
            siblings: siblings.into_iter().map(to_delta_sibling).collect(),
        })
    }

    /// All that this entry says, whether or not a replica with this summary lacks any of it: siblings whose dots it
    /// holds are named only. Blank for a blank entry.
    pub fn to_complete_delta_for(&self, remote: &EntrySummary) -> Delta {
        let remote_has_sibling = |s: &Sibling| remote.siblings.iter().any(|(dot, _)| *dot == s.dot());
        let to_delta_sibling = |s: &Sibling| match remote_has_sibling(s) {
            true => DeltaSibling::Reference(s.dot()),
            false => DeltaSibling::Full(s.clone()),
        };
        let siblings = self.siblings().iter().map(to_delta_sibling).collect();
        Delta { context: self.context().clone(), last_expiry: self.last_expiry(), siblings }
    }
}

impl Delta {
    /// About how many bytes it takes when sent.
    pub fn estimated_size(&self) -> usize {
        let siblings = self.siblings.iter().map(|s| match s {
            DeltaSibling::Reference(_) => 20,
            DeltaSibling::Full(s) => 80 + s.value().len() + s.content_type().map_or(0, str::len),
        });
        40 + 18 * self.context.writer_count() + siblings.sum::<usize>()
    }

    /// Whether it rests on siblings that the receiver holds, so that [`Delta::resolve`] must be given them.
    pub fn has_sibling_references(&self) -> bool {
        self.siblings.iter().any(|s| matches!(s, DeltaSibling::Reference(_)))
    }

    /// The summary of the sender's entry; of siblings named only, the hash is not known and taken to be `held`'s.
    pub fn summary(&self, stored_entry: &Entry) -> EntrySummary {
        let stored_hash_prefix = |dot: Dot| stored_entry.sibling(dot).map_or(0, |s| s.hash().prefix_u32());
        let siblings = self.siblings.iter().map(|sibling| match sibling {
            DeltaSibling::Reference(dot) => (*dot, stored_hash_prefix(*dot)),
            DeltaSibling::Full(full) => (full.dot(), full.hash().prefix_u32()),
        });
        EntrySummary {
            context: self.context.clone(),
            last_expiry: self.last_expiry,
            siblings: siblings.collect(),
        }
    }

    /// The sender's entry, its known siblings filled in from what is held here. What was replaced here
    /// in the meantime stays away: merging the result gives the same as merging the sender's entry.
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
        // A hostile delta may be out of order or uncovered: then it is no entry, and is left out alike.
        Entry::from_parts(self.context, siblings, self.last_expiry)
            .map_err(|_| MissingSiblingError(first_dot))
    }
}
