//! The representations of counters, hashes and sets.
//!
//! Each has its own content type, so every response that describes a value also shows its type.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::prefix_to_percent;
use serde::{Deserialize, Serialize};

use crate::Content;

/// The content type of a counter, which is a decimal integer.
pub const COUNTER_CONTENT_TYPE: &str = "application/vnd.mangrove.counter+json";
/// The content type of a [`HashView`].
pub const HASH_CONTENT_TYPE: &str = "application/vnd.mangrove.hash+json";
/// The content type of a [`SetView`].
pub const SET_CONTENT_TYPE: &str = "application/vnd.mangrove.set+json";

/// Returns `counter`, `hash` or `set` for the content type of such a value, and `None` for any other.
pub fn type_name(content_type: &str) -> Option<&'static str> {
    match content_type {
        COUNTER_CONTENT_TYPE => Some("counter"),
        HASH_CONTENT_TYPE => Some("hash"),
        SET_CONTENT_TYPE => Some("set"),
        _ => None,
    }
}

/// The fields of a hash.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct HashView {
    /// The value of each field, by its percent-encoded name. A value is text if it is valid UTF-8.
    pub fields: BTreeMap<String, Content>,
}

impl HashView {
    /// Encodes the names and values of fields.
    pub fn new<'a>(fields: impl IntoIterator<Item = (&'a Bytes, &'a Bytes)>) -> Self {
        let encode = |(name, value): (&Bytes, &Bytes)| {
            let text = str::from_utf8(value).ok().map(str::to_owned);
            (prefix_to_percent(name), Content { value: text.is_none().then(|| value.clone()), text })
        };
        Self { fields: fields.into_iter().map(encode).collect() }
    }
}

/// The elements of a set.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct SetView {
    /// The percent-encoded elements, in byte order.
    pub elements: Vec<String>,
}

impl SetView {
    /// Encodes elements.
    pub fn new<'a>(elements: impl IntoIterator<Item = &'a Bytes>) -> Self {
        Self { elements: elements.into_iter().map(|element| prefix_to_percent(element)).collect() }
    }
}
