//! The summaries and deltas with which two replicas exchange only the siblings that the other lacks.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{Context, Dot, Entry, Expiry, Hlc, Sibling, WriterId};

/// An entry without its values. An anti-entropy session exchanges summaries first, so that each side sends
/// only the values that the other lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntrySummary {
    /// The entry's context.
    pub context: Context,
    /// The maximum expiry of all writes that the entry has seen.
    pub max_expiry: Expiry,
    /// The siblings, in ascending order of their dots.
    pub siblings: Vec<SiblingSummary>,
}

/// A sibling without its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiblingSummary {
    /// The ID of the write.
    pub dot: Dot,
    /// The first 4 bytes of the sibling's hash. They reveal a reused dot, and a tie between two TTL updates.
    pub hash_prefix: u32,
    /// The time of the sibling's last TTL update, or zero.
    pub ttl_updated: Hlc,
}

impl From<&Sibling> for SiblingSummary {
    fn from(sibling: &Sibling) -> Self {
        Self {
            dot: sibling.dot(),
            hash_prefix: sibling.hash().prefix_u32(),
            ttl_updated: sibling.ttl().updated,
        }
    }
}

impl EntrySummary {
    /// Returns the sibling with the given dot, if any.
    pub fn sibling(&self, dot: Dot) -> Option<&SiblingSummary> {
        self.siblings.get(self.siblings.binary_search_by_key(&dot, |sibling| sibling.dot).ok()?)
    }

    /// Returns whether the entry has this version of a sibling or a later one, or has replaced the sibling.
    fn has_seen(&self, sibling: SiblingSummary) -> bool {
        match self.sibling(sibling.dot) {
            Some(own) => *own == sibling || own.ttl_updated > sibling.ttl_updated,
            None => self.context.covers(sibling.dot),
        }
    }

    /// Returns whether the summarized entry contains anything that `remote` lacks, that is, whether
    /// [`Entry::into_delta_for`] would return a delta.
    pub fn has_updates_for(&self, remote: &EntrySummary) -> bool {
        !self.siblings.iter().all(|sibling| remote.has_seen(*sibling))
            || remote.siblings.iter().any(|s| self.context.covers(s.dot) && self.sibling(s.dot).is_none())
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
            siblings: self.siblings().iter().map(SiblingSummary::from).collect(),
        }
    }

    /// Returns the delta that brings a replica with the summary `remote` up to date, or `None` if that
    /// replica lacks nothing.
    pub fn into_delta_for(self, remote: &EntrySummary) -> Option<Delta> {
        let remote_has_seen = |s: &Sibling| remote.has_seen(s.into());
        let remote_lacks_sibling = self.siblings().iter().any(|s| !remote_has_seen(s));
        let remote_stores_replaced_sibling =
            remote.siblings.iter().any(|s| self.context().covers(s.dot) && self.sibling(s.dot).is_none());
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
    /// nothing. Siblings that the replica stores are sent as references, unless it may lack their last TTL update. A
    /// blank entry yields a blank delta.
    pub fn to_complete_delta_for(&self, remote: &EntrySummary) -> Delta {
        let remote_has_sibling = |s: &Sibling| {
            remote.sibling(s.dot()).is_some() && (s.ttl().updated == Hlc::ZERO || remote.has_seen(s.into()))
        };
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
        let siblings = self.siblings.iter().map(|sibling| {
            let dot = sibling.dot();
            let unknown = SiblingSummary { dot, hash_prefix: 0, ttl_updated: Hlc::ZERO };
            sibling.as_full().or_else(|| stored_entry.sibling(dot)).map_or(unknown, SiblingSummary::from)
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
        let (mut siblings, mut max_expiry) = (Vec::with_capacity(self.siblings.len()), self.max_expiry);
        for sibling in self.siblings {
            match sibling {
                DeltaSibling::Full(full) => siblings.push(full),
                DeltaSibling::Reference(dot) => match stored_entry.sibling(dot) {
                    Some(stored_sibling) => {
                        // The stored sibling may have a TTL update that the sender lacks.
                        if stored_sibling.is_extended() {
                            max_expiry = max_expiry.max(stored_sibling.expiry());
                        }
                        siblings.push(stored_sibling.clone());
                    }
                    None if stored_entry.context().covers(dot) => {}
                    None => return Err(MissingSiblingError(dot)),
                },
            }
        }
        let first_dot = siblings.first().map_or(Dot { hlc: Hlc::ZERO, writer: WriterId(0) }, Sibling::dot);
        // A malformed delta may have unsorted or uncovered siblings. Report this as `MissingSiblingError`
        // too, so that the session skips the key. The error needs a dot, and the first one is as good as any.
        Entry::from_parts(self.context, siblings, max_expiry).map_err(|_| MissingSiblingError(first_dot))
    }
}
