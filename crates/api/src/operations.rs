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
pub const TAGS_MAX: usize = 64;
/// How serde's error begins if a batch has more operations than that.
pub const TOO_MANY: &str = "too many operations";
/// How serde's error ends if an [`Object`] is none.
pub const AN_OBJECT: &str = "a JSON object";

/// A batch in one object.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchForm {
    /// In the order in which they are done.
    #[serde(deserialize_with = "operations")]
    pub operations: Vec<OperationForm>,
}

/// One operation. Which fields go together is checked by the node.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OperationForm {
    /// What is to be done.
    pub op: Op,
    /// The key, percent-encoded.
    pub key: String,
    /// The value of a put, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// For a put the value; for a get whether it is wanted as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<Text>,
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
    pub if_match: Option<TagsForm>,
    /// As the header `If-None-Match`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub if_none_match: Option<TagsForm>,
}

impl OperationForm {
    /// With nothing but its key, which is percent-encoded.
    pub fn new(op: Op, key: String) -> Self {
        OperationForm {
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
pub enum Op {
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
pub enum TagsForm {
    /// A string.
    One(String),
    /// An array.
    Several(Vec<String>),
}

impl From<&Tags> for TagsForm {
    fn from(tags: &Tags) -> Self {
        match tags {
            Tags::Any => Self::One("*".to_owned()),
            Tags::These(tags) => Self::Several(tags.clone()),
        }
    }
}

impl TagsForm {
    /// None if one of them is no tag, or there is none.
    pub fn tags(self) -> Option<Tags> {
        let tags = match self {
            Self::One(any) if any == "*" => return Some(Tags::Any),
            Self::One(tag) => vec![tag],
            Self::Several(tags) => tags,
        };
        let is_tag = |tag: &String| {
            !tag.is_empty() && tag.bytes().all(|byte| byte > b' ' && !b"\"*\x7f".contains(&byte))
        };
        (!tags.is_empty() && tags.iter().all(is_tag)).then_some(Tags::These(tags))
    }
}

/// The field `text`.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum Text {
    /// Of a put: the value.
    Value(String),
    /// Of a get: whether the value is wanted as text.
    Wanted(bool),
}

/// A JSON object, and not the array of values that serde would take for one.
pub struct Object<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Map<T>(PhantomData<T>);
        impl<'de, T: Deserialize<'de>> Visitor<'de> for Map<T> {
            type Value = Object<T>;
            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str(AN_OBJECT)
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Object<T>, A::Error> {
                T::deserialize(MapAccessDeserializer::new(map)).map(Object)
            }
        }
        from.deserialize_map(Map(PhantomData))
    }
}

fn operations<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<OperationForm>, D::Error> {
    struct Array;
    impl<'de> Visitor<'de> for Array {
        type Value = Vec<OperationForm>;
        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("an array of operations")
        }
        fn visit_seq<A: SeqAccess<'de>>(self, array: A) -> Result<Self::Value, A::Error> {
            let operations = at_most(BATCH_OPERATIONS_MAX, array, TOO_MANY)?;
            Ok(operations.into_iter().map(|Object(operation)| operation).collect())
        }
    }
    from.deserialize_seq(Array)
}

/// What an array has; an error once that is more than `max`.
fn at_most<'de, T: Deserialize<'de>, A: SeqAccess<'de>>(
    max: usize,
    mut array: A,
    too_many: impl fmt::Display,
) -> Result<Vec<T>, A::Error> {
    let mut all = Vec::new();
    while let Some(one) = array.next_element()? {
        if all.len() == max {
            return Err(A::Error::custom(too_many));
        }
        all.push(one);
    }
    Ok(all)
}

impl<'de> Deserialize<'de> for TagsForm {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct OneOrSeveral;
        impl<'de> Visitor<'de> for OneOrSeveral {
            type Value = TagsForm;
            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("a condition: \"*\", an entity tag, or an array of them")
            }
            fn visit_str<E: Error>(self, tag: &str) -> Result<TagsForm, E> {
                Ok(TagsForm::One(tag.to_owned()))
            }
            fn visit_seq<A: SeqAccess<'de>>(self, array: A) -> Result<TagsForm, A::Error> {
                let too_many = format_args!("a condition has at most {TAGS_MAX} entity tags");
                at_most(TAGS_MAX, array, too_many).map(TagsForm::Several)
            }
        }
        from.deserialize_any(OneOrSeveral)
    }
}

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct ValueOrWanted;
        impl Visitor<'_> for ValueOrWanted {
            type Value = Text;
            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("a string, or true or false")
            }
            fn visit_str<E: Error>(self, value: &str) -> Result<Text, E> {
                Ok(Text::Value(value.to_owned()))
            }
            fn visit_string<E: Error>(self, value: String) -> Result<Text, E> {
                Ok(Text::Value(value))
            }
            fn visit_bool<E: Error>(self, wanted: bool) -> Result<Text, E> {
                Ok(Text::Wanted(wanted))
            }
        }
        from.deserialize_any(ValueOrWanted)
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
