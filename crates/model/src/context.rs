//! The causal context, which records the writes that an entry or a client has seen.

use serde::{Deserialize, Serialize};

use crate::version_vector::VersionVector;
use crate::{Dot, Hlc, WriterId};

/// A causal context: a version vector (the greatest timestamp seen from each writer) plus a *floor* (a
/// timestamp up to which the writes of all writers count as seen).
///
/// A write is identified by its *dot*, which is its timestamp and its writer. The context *covers* a dot if
/// the dot's timestamp is at most the floor, or at most the vector's timestamp for that writer.
///
/// A context is always normalized: the vector omits timestamps that are not above the floor. Two contexts
/// that cover the same dots therefore have equal encodings and equal digests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "ContextRepr")]
pub struct Context {
    floor: Hlc,
    versions: VersionVector,
}

/// A serde helper that normalizes a context on deserialization. Its fields must match those of `Context`, in
/// order.
#[derive(Deserialize)]
struct ContextRepr {
    floor: Hlc,
    versions: VersionVector,
}

impl From<ContextRepr> for Context {
    fn from(ContextRepr { floor, mut versions }: ContextRepr) -> Self {
        versions.remove_up_to(floor);
        Self { floor, versions }
    }
}

impl Context {
    /// Returns the timestamp at or below which the dots of all writers are covered.
    pub fn floor(&self) -> Hlc {
        self.floor
    }

    /// Returns the latest dot seen from each writer, sorted by writer. All of them are above the floor.
    pub fn latest_dots(&self) -> impl Iterator<Item = Dot> {
        self.versions.iter().map(|(writer, hlc)| Dot { hlc, writer })
    }

    /// Like [`Context::latest_dots`], but without the mark, which is no write.
    pub fn latest_writes(&self) -> impl Iterator<Item = Dot> {
        self.latest_dots().filter(|dot| dot.writer != WriterId::MARK)
    }

    /// Returns the latest dot of `writer`, if it is above the floor.
    pub fn latest_dot_of(&self, writer: WriterId) -> Option<Dot> {
        self.versions.get(writer).map(|hlc| Dot { hlc, writer })
    }

    /// Returns the *mark*, which is the ballot of the last conditional write that a majority has chosen and that the entry
    /// includes. A sole member has no ballots, and [makes its own marks](crate::Entry::mark_sole_decision). The result is
    /// [`Hlc::ZERO`] if there is no mark above the floor.
    pub fn mark(&self) -> Hlc {
        self.versions.get(WriterId::MARK).unwrap_or_default()
    }

    /// Returns the greatest timestamp of any covered dot, or [`Hlc::ZERO`] if the context is empty.
    pub fn max_timestamp(&self) -> Hlc {
        self.latest_dots().map(|dot| dot.hlc).fold(self.floor, Hlc::max)
    }

    /// Returns the number of writers in the version vector. The limit on context size applies to this number.
    pub fn writer_count(&self) -> usize {
        self.versions.len()
    }

    /// Returns whether the context covers no dots.
    pub fn is_empty(&self) -> bool {
        self.floor == Hlc::ZERO && self.writer_count() == 0
    }

    /// Returns whether the write identified by `dot` has been seen.
    pub fn covers(&self, dot: Dot) -> bool {
        dot.hlc <= self.floor || self.versions.get(dot.writer).is_some_and(|latest| dot.hlc <= latest)
    }

    /// Returns whether this context covers every dot that `other` covers.
    ///
    /// A floor applies to all writers, so the floor of `other` can only be covered by an equal or higher
    /// floor.
    pub fn includes(&self, other: &Self) -> bool {
        other.floor <= self.floor && other.latest_dots().all(|dot| self.covers(dot))
    }

    /// Extends the context to cover `dot` and all earlier dots of the same writer.
    pub fn insert(&mut self, dot: Dot) {
        if dot.hlc > self.floor {
            self.versions.raise(dot.writer, dot.hlc);
        }
    }

    /// Raises the floor to at least `floor`, and removes the writers whose timestamps the new floor covers.
    pub fn raise_floor(&mut self, floor: Hlc) {
        if floor > self.floor {
            self.floor = floor;
            self.versions.remove_up_to(floor);
        }
    }

    /// Extends this context to its union with `other`. Returns whether the context changed.
    pub fn merge(&mut self, other: &Self) -> bool {
        if self.includes(other) {
            return false;
        }
        self.raise_floor(other.floor);
        other.latest_dots().for_each(|dot| self.insert(dot));
        true
    }
}
