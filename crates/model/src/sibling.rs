//! Siblings, which are the parts of an entry that clients have written.
//!
//! A *plain* sibling is a whole value. The other kinds are the *components* of a counter, hash or set. A sibling is
//! *extended* if it is a component, or if its TTL is subject to updates. Only extended siblings need an
//! [`Extension`] in their hashes and encodings, so all other data has the same bytes in every release.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize, Serializer};

use crate::component::split_field;
use crate::{Component, Contribution, Dot, EntryError, Expiry, Hash, Hlc, Ttl, canonical};

/// The meaning of a sibling's bytes. The numbers are part of every encoding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// A whole value.
    #[default]
    Plain = 0,
    /// See [`Component::Contribution`].
    Contribution = 1,
    /// See [`Component::ResetMarker`].
    ResetMarker = 2,
    /// See [`Component::CompactedTotal`].
    CompactedTotal = 3,
    /// See [`Component::Field`].
    Field = 4,
    /// See [`Component::Element`].
    Element = 5,
}

/// The fields that distinguish an extended sibling from an ordinary one, which has the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extension {
    /// The kind of the sibling.
    pub kind: Kind,
    /// See [`Ttl::updated`].
    pub ttl_updated: Hlc,
}

impl Extension {
    /// Returns whether the sibling is not extended.
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    /// Encodes the kind (1 byte) and the time of the TTL update (8 bytes, big-endian).
    pub fn to_bytes(self) -> [u8; 9] {
        let [a, b, c, d, e, f, g, h] = self.ttl_updated.as_u64().to_be_bytes();
        [self.kind as u8, a, b, c, d, e, f, g, h]
    }

    /// The inverse of [`Extension::to_bytes`]. Returns `None` if the kind is unknown.
    pub fn from_bytes([kind, ttl_updated @ ..]: [u8; 9]) -> Option<Self> {
        use Kind::{CompactedTotal, Contribution, Element, Field, Plain, ResetMarker};
        let kinds = [Plain, Contribution, ResetMarker, CompactedTotal, Field, Element];
        let kind = *kinds.get(usize::from(kind))?;
        Some(Self { kind, ttl_updated: Hlc::from_u64(u64::from_be_bytes(ttl_updated)) })
    }
}

/// One of a key's concurrent values, or one component of a value. Its hash is computed from all of its other
/// fields, and only a TTL update changes any of them.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "SiblingRepr")]
pub struct Sibling {
    dot: Dot,
    value: Bytes,
    content_type: Option<String>,
    expiry: Expiry,
    extension: Extension,
    hash: Hash,
}

/// The serialized form of a sibling.
#[derive(Serialize, Deserialize)]
struct SiblingRepr<'a> {
    dot: Dot,
    value: Cow<'a, Bytes>,
    attributes: Attributes<'a>,
    expiry: Expiry,
    hash: Hash,
}

/// The first two variants have the encoding of an `Option`, which is all that older releases can decode.
#[derive(Serialize, Deserialize)]
enum Attributes<'a> {
    None,
    ContentType(Cow<'a, str>),
    Extended(Extension, Option<Cow<'a, str>>),
}

impl Sibling {
    /// Creates the plain sibling for the write `dot` and computes its hash.
    pub fn new(dot: Dot, value: Bytes, content_type: Option<String>, expiry: Expiry) -> Self {
        Self::hashed(dot, value, content_type, expiry, Extension::default())
    }

    /// Creates a plain sibling, which is extended if `ttl` has an update time.
    pub fn with_ttl(dot: Dot, value: Bytes, content_type: Option<String>, ttl: Ttl) -> Self {
        let extension = Extension { kind: Kind::Plain, ttl_updated: ttl.updated };
        Self::hashed(dot, value, content_type, ttl.expiry, extension)
    }

    /// Creates a sibling that holds a component.
    pub fn from_component(dot: Dot, component: &Component, ttl: Ttl) -> Self {
        let extension = Extension { kind: component.kind(), ttl_updated: ttl.updated };
        Self::hashed(dot, component.encode(), None, ttl.expiry, extension)
    }

    /// Creates a sibling from decoded fields.
    ///
    /// # Errors
    /// Returns an error if `value` is not a valid payload for the kind.
    pub fn from_fields(
        dot: Dot,
        value: Bytes,
        content_type: Option<String>,
        expiry: Expiry,
        extension: Extension,
    ) -> Result<Self, EntryError> {
        let sibling = Self::hashed(dot, value, content_type, expiry, extension);
        let is_valid = sibling.kind() == Kind::Plain || sibling.component().is_some();
        if is_valid { Ok(sibling) } else { Err(EntryError::MalformedComponent) }
    }

    fn hashed(
        dot: Dot,
        value: Bytes,
        content_type: Option<String>,
        expiry: Expiry,
        extension: Extension,
    ) -> Self {
        let hash = canonical::sibling_hash(dot, &value, content_type.as_deref(), expiry, extension);
        Self { dot, value, content_type, expiry, extension, hash }
    }

    /// Verifies a sibling that was read from disk or received from a peer against its stored hash.
    ///
    /// # Errors
    /// Returns an error if the hashes differ.
    pub fn verified(self, hash: Hash) -> Result<Self, EntryError> {
        if self.hash == hash { Ok(self) } else { Err(EntryError::HashMismatch) }
    }

    /// Returns a sibling with the same contents, and with the given dot and TTL.
    #[must_use]
    pub fn rewritten(&self, dot: Dot, ttl: Ttl) -> Self {
        let extension = Extension { kind: self.kind(), ttl_updated: ttl.updated };
        Self::hashed(dot, self.value.clone(), self.content_type.clone(), ttl.expiry, extension)
    }

    /// Returns the entity tag, without quotes. The tag is a prefix of the sibling's hash.
    pub fn etag(&self) -> String {
        self.hash.prefix_hex()
    }

    /// Returns the ID of the write that created this sibling.
    pub fn dot(&self) -> Dot {
        self.dot
    }

    /// Returns the value of a plain sibling, or the encoded payload of a component.
    pub fn value(&self) -> &Bytes {
        &self.value
    }

    /// Returns the media type that the client supplied, if any.
    pub fn content_type(&self) -> Option<&str> {
        self.content_type.as_deref()
    }

    /// Returns the stored expiry time. A component may expire at another time: see [`crate::Entry::ttls`].
    pub fn expiry(&self) -> Expiry {
        self.expiry
    }

    /// Returns the stored expiry time together with the time of its last update.
    pub fn ttl(&self) -> Ttl {
        Ttl { updated: self.extension.ttl_updated, expiry: self.expiry }
    }

    /// Returns the kind of the sibling.
    pub fn kind(&self) -> Kind {
        self.extension.kind
    }

    /// Returns the fields that only extended siblings use.
    pub fn extension(&self) -> Extension {
        self.extension
    }

    /// Returns whether the sibling is a component, or has a TTL that is subject to updates.
    pub fn is_extended(&self) -> bool {
        !self.extension.is_empty()
    }

    /// Decodes the payload, or returns `None` for a plain sibling.
    pub fn component(&self) -> Option<Component> {
        Component::decode(self.kind(), &self.value)
    }

    /// Returns the name of a field or an element, without decoding the payload.
    pub fn name(&self) -> Option<&[u8]> {
        match self.kind() {
            Kind::Field => Some(split_field(&self.value)?.0),
            Kind::Element => Some(&self.value),
            _ => None,
        }
    }

    /// Decodes the payload of a contribution, or returns `None` for any other kind.
    pub fn contribution(&self) -> Option<Contribution> {
        if self.kind() != Kind::Contribution {
            return None;
        }
        let Component::Contribution(contribution) = self.component()? else { return None };
        Some(contribution)
    }

    /// Decodes the payload of a reset marker, or returns `None` for any other kind.
    pub fn reset_marker(&self) -> Option<Contribution> {
        if self.kind() != Kind::ResetMarker {
            return None;
        }
        let Component::ResetMarker(marker) = self.component()? else { return None };
        Some(marker)
    }

    /// Returns the BLAKE3 hash of all other fields.
    pub fn hash(&self) -> &Hash {
        &self.hash
    }

    /// Returns whether both siblings have the same kind, bytes and content type.
    pub fn has_same_contents(&self, other: &Self) -> bool {
        self.kind() == other.kind() && self.value == other.value && self.content_type == other.content_type
    }

    /// Returns whether both siblings come from one write, and differ at most by TTL updates.
    pub fn is_same_write(&self, other: &Self) -> bool {
        let was_updated = self.extension.ttl_updated.max(other.extension.ttl_updated) > Hlc::ZERO;
        self.hash == other.hash || (was_updated && self.dot == other.dot && self.has_same_contents(other))
    }

    /// Returns whether a merge prefers this sibling to `other`, which has the same dot. The expiry breaks a tie
    /// between concurrent TTL updates, so that all components of a value choose the same update.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        let rank = |sibling: &Self| (Some(sibling.ttl()).filter(|ttl| ttl.updated > Hlc::ZERO), sibling.hash);
        rank(self) > rank(other)
    }

    pub(crate) fn estimated_size(&self) -> usize {
        // The dot, expiry, extension, hash and length prefixes take at most about 80 bytes.
        80 + self.value.len() + self.content_type.as_ref().map_or(0, String::len)
    }
}

impl Serialize for Sibling {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let content_type = self.content_type().map(Cow::Borrowed);
        let attributes = match self.is_extended() {
            true => Attributes::Extended(self.extension, content_type),
            false => content_type.map_or(Attributes::None, Attributes::ContentType),
        };
        let Self { dot, expiry, hash, .. } = *self;
        SiblingRepr { dot, value: Cow::Borrowed(&self.value), attributes, expiry, hash }.serialize(serializer)
    }
}

impl TryFrom<SiblingRepr<'_>> for Sibling {
    type Error = EntryError;

    fn try_from(repr: SiblingRepr<'_>) -> Result<Self, EntryError> {
        let (extension, content_type) = match repr.attributes {
            Attributes::None => (Extension::default(), None),
            Attributes::ContentType(text) => (Extension::default(), Some(text)),
            Attributes::Extended(extension, text) => (extension, text),
        };
        let (value, content_type) = (repr.value.into_owned(), content_type.map(Cow::into_owned));
        Self::from_fields(repr.dot, value, content_type, repr.expiry, extension)?.verified(repr.hash)
    }
}
