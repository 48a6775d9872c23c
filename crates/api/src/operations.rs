//! The request and response bodies of `POST /v1/batch`.
//!
//! The request is untrusted input, so parsing must use bounded memory. Every array has a length limit. A
//! field that accepts two JSON types has a hand-written visitor, because the code derived for
//! `#[serde(untagged)]` would buffer the whole field before checking its type. A buffered array of numbers
//! takes 16 times as much memory as its text.

use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use model::{Key, Tags};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::{Problem, text};

/// The maximum number of operations in a batch.
pub const BATCH_OPERATIONS_MAX: usize = 10_000;
/// The maximum number of entity tags in `if_match` or `if_none_match`. It equals the maximum number of
/// siblings of a key.
pub const CONDITION_ETAGS_MAX: usize = 64;
/// The deserialization error for a batch with too many operations starts with this text. The HTTP handler
/// matches on this text to recognize the error.
pub const TOO_MANY_OPERATIONS_MESSAGE: &str = "too many operations";
/// The deserialization error of [`JsonObject`] ends with this text if the input is not an object.
pub const EXPECTED_OBJECT_MESSAGE: &str = "a JSON object";

/// A batch request in the form of a single JSON object, as opposed to one operation per line.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchRepr {
    /// The operations, in execution order.
    #[serde(deserialize_with = "deserialize_operations")]
    pub operations: Vec<OperationRepr>,
}

/// One operation of a batch. The node validates the combination of fields after deserialization.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OperationRepr {
    /// The type of the operation.
    pub op: OperationKind,
    /// The percent-encoded key.
    pub key: String,
    /// The base64-encoded value of a put.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// For a put, the value as text. For a get, whether to return the value as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<TextField>,
    /// The content type of the value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// The value's time to live, such as `30s`. A patch also accepts `none`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
    /// The context token (an opaque version vector) from an earlier read. The write replaces the values that
    /// the read returned.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context: Option<String>,
    /// Whether a put adds its value as a sibling instead of replacing the existing values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub add: Option<bool>,
    /// The equivalent of the `If-Match` header.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub if_match: Option<TagsRepr>,
    /// The equivalent of the `If-None-Match` header.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub if_none_match: Option<TagsRepr>,
    /// The amount that a patch adds to a counter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub incr: Option<i64>,
    /// The percent-encoded name of the hash field that a put, get or delete accesses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// The percent-encoded set element that a put, get or delete accesses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub element: Option<String>,
}

impl OperationRepr {
    /// Creates an operation without any optional fields. `key` must be percent-encoded.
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
            incr: None,
            field: None,
            element: None,
        }
    }
}

/// The type of a batch operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OperationKind {
    /// Writes a value.
    Put,
    /// Reads a value.
    Get,
    /// Deletes a key.
    Delete,
    /// Increments a counter or updates a TTL.
    Patch,
}

/// The entity tags in `if_match` or `if_none_match`. They have no quotes, as in the `etag` field of a
/// response. `*` matches any value.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum TagsRepr {
    /// A single tag, or `*`.
    Single(String),
    /// An array of tags.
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
    /// Converts to `Tags`. Returns `None` if the list is empty or contains an invalid tag.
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

/// The `text` field of an operation, whose JSON type depends on the operation.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum TextField {
    /// The value of a put.
    Value(String),
    /// Whether a get returns the value as text.
    ReturnAsText(bool),
}

/// Deserializes `T` only from a JSON object. A derived implementation would also accept an array of field
/// values.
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

/// Collects the elements of an array, and fails as soon as there are more than `max`.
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
                    format_args!("a condition can have at most {CONDITION_ETAGS_MAX} entity tags");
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
                formatter.write_str("a string or a boolean")
            }
            fn visit_str<E: Error>(self, value: &str) -> Result<TextField, E> {
                Ok(TextField::Value(value.to_owned()))
            }
            fn visit_string<E: Error>(self, value: String) -> Result<TextField, E> {
                Ok(TextField::Value(value))
            }
            fn visit_bool<E: Error>(self, return_as_text: bool) -> Result<TextField, E> {
                Ok(TextField::ReturnAsText(return_as_text))
            }
        }
        deserializer.deserialize_any(TextFieldVisitor)
    }
}

/// The response to a batch request.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ResultsView {
    /// One result per operation, in request order.
    pub results: Vec<ResultView>,
}

/// The result of one operation of a batch.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ResultView {
    /// The key, percent-encoded in JSON.
    #[serde(with = "text::key")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub key: Key,
    /// The HTTP status that the operation would have had as a separate request.
    pub status: u16,
    /// The value that a get returned, or the text of a counter after an increment.
    #[serde(flatten)]
    #[cfg_attr(feature = "schema", schema(value_type = Option<Content>))]
    pub content: Content,
    /// The `Content-Type` that the writer sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// The value's entity tag: the `ETag` header of a GET, without the quotes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
    /// The number of siblings of the key. More than 1 indicates concurrent writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub siblings: Option<usize>,
    /// The context token, which records the writes that the client has seen. Send it with the next write of
    /// this key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context: Option<String>,
    /// The ID of the write, if the result has no context token. A follower uses it to wait for the write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dot: Option<String>,
    /// The time at which the value expires (RFC 3339). Omitted if it never expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
    /// The fencing token of a conditional write that a majority has decided. It is a decimal string in JSON, because it
    /// exceeds 2^53.
    #[serde(default, with = "text::optional", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub fence: Option<u64>,
    /// The number of members that stored the write. Present only if this number is below the write quorum
    /// `w`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copies: Option<usize>,
    /// The error, if the operation was rejected or failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<Problem>,
    /// A warning that the stored value may not be the intended one, for example if `value` looks like plain
    /// text instead of base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

/// A value in JSON. It is returned as text if the request asked for text and the value is valid UTF-8, and
/// otherwise in base64.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Content {
    /// The value, base64-encoded in JSON.
    #[serde(default, with = "text::value::optional", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub value: Option<Bytes>,
    /// The value as text. It replaces `value` if the request asked for text and the value is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
}
