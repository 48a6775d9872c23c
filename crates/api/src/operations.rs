//! The operations of a batch, as clients send them, and what they came to.
//!
//! A node reads them from anybody. So each array has a limit, and a field of two kinds is read as it comes: what serde makes
//! for those keeps all of a field in memory before it looks, and an array of numbers takes sixteen times its text there.

use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use model::{Key, Tags};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::{Problem, text};

/// Greatest number of operations in a batch.
pub const BATCH_OPERATIONS_MAX: usize = 10_000;
/// Entity tags in one condition: as many as a key has siblings at most.
pub const CONDITION_ETAGS_MAX: usize = 64;
/// How serde's error begins if a batch has more operations than that.
pub const TOO_MANY_OPERATIONS_MESSAGE: &str = "too many operations";
/// How serde's error ends if an [`JsonObject`] is none.
pub const EXPECTED_OBJECT_MESSAGE: &str = "a JSON object";

/// A batch in one object.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchRepr {
    /// In the order in which they are done.
    #[serde(deserialize_with = "deserialize_operations")]
    pub operations: Vec<OperationRepr>,
}

/// One operation. Which fields go together is checked by the node.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OperationRepr {
    /// What is to be done.
    pub op: OperationKind,
    /// The key, percent-encoded.
    pub key: String,
    /// The value of a put, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// For a put the value; for a get whether it is wanted as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<TextField>,
    /// Of the value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// How long the value lives, such as `30s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
    /// A context token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context: Option<String>,
    /// Whether a put replaces nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub add: Option<bool>,
    /// As the header `If-Match`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub if_match: Option<TagsRepr>,
    /// As the header `If-None-Match`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub if_none_match: Option<TagsRepr>,
}

impl OperationRepr {
    /// With nothing but its key, which is percent-encoded.
    pub fn new(op: OperationKind, key: String) -> Self {
        OperationRepr {
            op,
            key,
            value: None,
            text: None,
            content_type: None,
            ttl: None,
            context: None,
            add: None,
            if_match: None,
            if_none_match: None,
        }
    }
}

/// The kinds of operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OperationKind {
    /// Writes a value.
    Put,
    /// Reads one.
    Get,
    /// Deletes a key.
    Delete,
}

/// Entity tags, as `etag` has them in answers; `*` is any.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum TagsRepr {
    /// A string.
    Single(String),
    /// An array.
    List(Vec<String>),
}

impl From<&Tags> for TagsRepr {
    fn from(tags: &Tags) -> Self {
        match tags {
            Tags::Any => Self::Single("*".to_owned()),
            Tags::These(tags) => Self::List(tags.clone()),
        }
    }
}

impl TagsRepr {
    /// None if one of them is no tag, or there is none.
    pub fn into_tags(self) -> Option<Tags> {
        let tags = match self {
            Self::Single(wildcard) if wildcard == "*" => return Some(Tags::Any),
            Self::Single(tag) => vec![tag],
            Self::List(tags) => tags,
        };
        let is_valid_etag = |tag: &String| {
            !tag.is_empty() && tag.bytes().all(|byte| byte > b' ' && !b"\"*\x7f".contains(&byte))
        };
        (!tags.is_empty() && tags.iter().all(is_valid_etag)).then_some(Tags::These(tags))
    }
}

/// The field `text`.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum TextField {
    /// Of a put: the value.
    Value(String),
    /// Of a get: whether the value is wanted as text.
    Requested(bool),
}

/// A JSON object, and not the array of values that serde would take for one.
pub struct JsonObject<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for JsonObject<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ObjectVisitor<T>(PhantomData<T>);
        impl<'de, T: Deserialize<'de>> Visitor<'de> for ObjectVisitor<T> {
            type Value = JsonObject<T>;
            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str(EXPECTED_OBJECT_MESSAGE)
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<JsonObject<T>, A::Error> {
                T::deserialize(MapAccessDeserializer::new(map)).map(JsonObject)
            }
        }
        deserializer.deserialize_map(ObjectVisitor(PhantomData))
    }
}

fn deserialize_operations<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<OperationRepr>, D::Error> {
    struct OperationsVisitor;
    impl<'de> Visitor<'de> for OperationsVisitor {
        type Value = Vec<OperationRepr>;
        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("an array of operations")
        }
        fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<Self::Value, A::Error> {
            let operations = collect_at_most(BATCH_OPERATIONS_MAX, seq, TOO_MANY_OPERATIONS_MESSAGE)?;
            Ok(operations.into_iter().map(|JsonObject(operation)| operation).collect())
        }
    }
    deserializer.deserialize_seq(OperationsVisitor)
}

/// What an array has; an error once that is more than `max`.
fn collect_at_most<'de, T: Deserialize<'de>, A: SeqAccess<'de>>(
    max: usize,
    mut seq: A,
    overflow_message: impl fmt::Display,
) -> Result<Vec<T>, A::Error> {
    let mut elements = Vec::new();
    while let Some(element) = seq.next_element()? {
        if elements.len() == max {
            return Err(A::Error::custom(overflow_message));
        }
        elements.push(element);
    }
    Ok(elements)
}

impl<'de> Deserialize<'de> for TagsRepr {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct TagsVisitor;
        impl<'de> Visitor<'de> for TagsVisitor {
            type Value = TagsRepr;
            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("a condition: \"*\", an entity tag, or an array of them")
            }
            fn visit_str<E: Error>(self, tag: &str) -> Result<TagsRepr, E> {
                Ok(TagsRepr::Single(tag.to_owned()))
            }
            fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<TagsRepr, A::Error> {
                let overflow_message =
                    format_args!("a condition has at most {CONDITION_ETAGS_MAX} entity tags");
                collect_at_most(CONDITION_ETAGS_MAX, seq, overflow_message).map(TagsRepr::List)
            }
        }
        deserializer.deserialize_any(TagsVisitor)
    }
}

impl<'de> Deserialize<'de> for TextField {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct TextFieldVisitor;
        impl Visitor<'_> for TextFieldVisitor {
            type Value = TextField;
            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("a string, or true or false")
            }
            fn visit_str<E: Error>(self, value: &str) -> Result<TextField, E> {
                Ok(TextField::Value(value.to_owned()))
            }
            fn visit_string<E: Error>(self, value: String) -> Result<TextField, E> {
                Ok(TextField::Value(value))
            }
            fn visit_bool<E: Error>(self, requested: bool) -> Result<TextField, E> {
                Ok(TextField::Requested(requested))
            }
        }
        deserializer.deserialize_any(TextFieldVisitor)
    }
}

// What the operations of a batch came to.

/// What a batch answers with.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ResultsView {
    /// One for each operation, in their order.
    pub results: Vec<ResultView>,
}

/// One operation's answer, with the status that a request of its own would have had.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ResultView {
    /// The key, percent-encoded in JSON.
    #[serde(with = "text::key")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub key: Key,
    /// The HTTP status that a request of its own would have had.
    pub status: u16,
    /// The value that was read, if one was.
    #[serde(flatten)]
    #[cfg_attr(feature = "schema", schema(value_type = Option<Content>))]
    pub content: Content,
    /// The `Content-Type` that the writer sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// The version, as the `ETag` of a GET has it, without quotes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
    /// How many siblings the key has. More than 1: concurrent writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub siblings: Option<usize>,
    /// A context token, for the next write of this key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context: Option<String>,
    /// When the value expires, RFC 3339. Left out if it does not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
    /// How many members have the write, if too few have it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copies: Option<usize>,
    /// Why the operation was refused, or failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<Problem>,
    /// A hint, if what was stored may not be what was meant.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

/// A value as JSON shows it: as text if that was asked for and it is UTF-8, else in base64.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Content {
    /// The value, base64 in JSON.
    #[serde(default, with = "text::value::optional", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub value: Option<Bytes>,
    /// The value as text, in place of `value`, if that was asked for and it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
}
