//! Assembles the siblings of an entry into the values that clients see.
//!
//! All fields form one hash, and all elements one set. The components of a counter are added to the newest plain
//! sibling. Any other plain sibling is a value by itself. The value with the greatest dot is the *winner*.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use crate::{Component, Counter, Dot, Entry, Hash, Hlc, Kind, Sibling, Ttl, TtlAdoption, parse_integer};

/// The type of a value, which decides the operations that apply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ValueType {
    /// A plain value or a counter.
    String,
    /// A map from field names to values.
    Hash,
    /// A set of elements.
    Set,
}

impl ValueType {
    /// Returns the name in lowercase, as Redis spells it.
    pub fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Hash => "hash",
            Self::Set => "set",
        }
    }
}

impl Kind {
    /// Returns the type of the value to which a sibling of this kind belongs.
    pub fn value_type(self) -> ValueType {
        match self {
            Self::Plain | Self::Contribution | Self::ResetMarker | Self::CompactedTotal => ValueType::String,
            Self::Field => ValueType::Hash,
            Self::Element => ValueType::Set,
        }
    }
}

/// The data of a value. Its clones share their memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Contents {
    /// Bytes that Mangrove does not interpret.
    Plain {
        /// The bytes.
        bytes: Bytes,
        /// The media type that the client supplied, if any.
        content_type: Option<String>,
    },
    /// A counter. Concurrent increments can take it beyond 64 bits.
    Counter(i128),
    /// The fields of a hash, by name.
    Hash(Arc<BTreeMap<Bytes, Bytes>>),
    /// The elements of a set.
    Set(Arc<BTreeSet<Bytes>>),
}

impl Contents {
    /// Creates plain contents without a media type.
    pub fn plain(bytes: impl Into<Bytes>) -> Self {
        Self::Plain { bytes: bytes.into(), content_type: None }
    }

    /// Returns the type of the value.
    pub fn value_type(&self) -> ValueType {
        match self {
            Self::Plain { .. } | Self::Counter(_) => ValueType::String,
            Self::Hash(_) => ValueType::Hash,
            Self::Set(_) => ValueType::Set,
        }
    }

    /// Returns the value of the hash field `name`, or the name itself if it is an element of the set.
    pub fn part(&self, name: &[u8]) -> Option<&Bytes> {
        match self {
            Self::Hash(fields) => fields.get(name),
            Self::Set(elements) => elements.get(name),
            Self::Plain { .. } | Self::Counter(_) => None,
        }
    }

    /// Returns the number of a counter, or of a plain value that is a decimal integer.
    pub fn as_integer(&self) -> Option<i128> {
        match self {
            Self::Plain { bytes, .. } => parse_integer(bytes).map(i128::from),
            Self::Counter(number) => Some(*number),
            Self::Hash(_) | Self::Set(_) => None,
        }
    }
}

/// A value as a client sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The data.
    pub contents: Contents,
    /// The greatest dot of the value's siblings.
    pub dot: Dot,
    /// The most recently updated TTL of the value's siblings.
    pub ttl: Ttl,
    /// A hash that changes whenever one of the value's siblings does.
    pub hash: Hash,
    /// The number of siblings that form the value, not counting reset markers.
    pub sibling_count: usize,
}

/// An unexpired sibling with its effective TTL.
type Part<'a> = (&'a Sibling, Ttl);

impl Value {
    /// Returns the entity tag, without quotes.
    pub fn etag(&self) -> String {
        self.hash.prefix_hex()
    }

    fn from_plain((sibling, ttl): Part<'_>) -> Self {
        let (bytes, content_type) = (sibling.value().clone(), sibling.content_type().map(str::to_owned));
        let contents = Contents::Plain { bytes, content_type };
        Self { contents, dot: sibling.dot(), ttl, hash: *sibling.hash(), sibling_count: 1 }
    }

    /// Returns `None` if there are no parts other than reset markers.
    fn from_parts(contents: Contents, parts: &[Part<'_>]) -> Option<Self> {
        let hashes: Vec<[u8; 32]> = parts.iter().map(|(sibling, _)| sibling.hash().0).collect();
        let hash = Hash(blake3::hash(hashes.as_flattened()).into());
        let parts = parts.iter().filter(|(sibling, _)| sibling.kind() != Kind::ResetMarker);
        let dot = parts.clone().map(|(sibling, _)| sibling.dot()).max()?;
        let ttl = parts.clone().map(|(_, ttl)| *ttl).max()?;
        Some(Self { contents, dot, ttl, hash, sibling_count: parts.count() })
    }
}

impl Entry {
    /// Returns the values that have not expired at `time`, in ascending order of their dots.
    pub fn values_at(&self, time: Hlc, adoption: TtlAdoption) -> Vec<Value> {
        self.partial_values_at(time, adoption, &|_| true)
    }

    /// Like [`Entry::values_at`], but the contents of a hash or set have only the wanted names. All else describes the whole value.
    pub fn partial_values_at(
        &self,
        time: Hlc,
        adoption: TtlAdoption,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Vec<Value> {
        if !self.has_components() && !self.may_adopt_ttls() {
            let unexpired = self.siblings().iter().filter(|sibling| !sibling.expiry().is_expired_at(time));
            return unexpired.map(|sibling| Value::from_plain((sibling, sibling.ttl()))).collect();
        }
        let (mut values, mut counter, mut hash, mut set) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let mut base = None;
        for part @ (sibling, ttl) in self.siblings().iter().zip(self.ttls(adoption)) {
            match sibling.kind() {
                Kind::ResetMarker => counter.push(part),
                _ if ttl.expiry.is_expired_at(time) => {}
                Kind::Plain => values.extend(base.replace(part).map(Value::from_plain)),
                Kind::Contribution | Kind::CompactedTotal => counter.push(part),
                Kind::Field => hash.push(part),
                Kind::Element => set.push(part),
            }
        }
        values.extend(assemble_string(base, counter));
        // The parts are in the order of their dots, so the newest value of a field is inserted last.
        let (mut fields, mut elements) = (BTreeMap::new(), BTreeSet::new());
        for (sibling, _) in
            hash.iter().chain(&set).filter(|(sibling, _)| sibling.name().is_some_and(is_wanted))
        {
            match sibling.component() {
                Some(Component::Field { name, value }) => drop(fields.insert(name, value)),
                component => elements.extend(component.and_then(Component::into_name)),
            }
        }
        if !hash.is_empty() {
            values.extend(Value::from_parts(Contents::Hash(fields.into()), &hash));
        }
        if !set.is_empty() {
            values.extend(Value::from_parts(Contents::Set(elements.into()), &set));
        }
        values.sort_by_key(|value| value.dot);
        values
    }

    /// Returns the number of values that [`Entry::values_at`] returns. For plain siblings, it copies nothing.
    pub fn value_count_at(&self, time: Hlc, adoption: TtlAdoption) -> usize {
        match self.has_components() || self.may_adopt_ttls() {
            true => self.partial_values_at(time, adoption, &|_| false).len(),
            false => self.siblings().iter().filter(|sibling| !sibling.expiry().is_expired_at(time)).count(),
        }
    }
}

/// Adds the components of a counter to `base`. A base that is not an integer hides them.
fn assemble_string<'a>(base: Option<Part<'a>>, mut parts: Vec<Part<'a>>) -> Option<Value> {
    let sum = Counter::from_siblings(parts.iter().map(|(sibling, _)| *sibling)).sum_up_to(Hlc::MAX);
    let base_number = base.map_or(Some(0), |(base, _)| parse_integer(base.value()));
    parts.extend(base);
    match sum.zip(base_number) {
        Some((sum, base)) => Value::from_parts(Contents::Counter(sum.wrapping_add(base.into())), &parts),
        None => {
            let sibling_count =
                parts.iter().filter(|(sibling, _)| sibling.kind() != Kind::ResetMarker).count();
            base.map(|base| Value { sibling_count, ..Value::from_plain(base) })
        }
    }
}
