//! Parses and validates the operations of a batch.

use api::operations::{
    BATCH_OPERATIONS_MAX, BatchRepr, EXPECTED_OBJECT_MESSAGE, JsonObject, OperationKind, OperationRepr,
    TOO_MANY_OPERATIONS_MESSAGE, TagsRepr, TextField,
};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use model::{Key, Preconditions, prefix_from_percent};
use service::{BatchOperation, CONTENT_TYPE_BYTES_MAX, DeleteRequest, PutRequest, WriteOptions, to_sentence};

use super::{BatchFormat, OperationMeta, too_many_operations};
use crate::handlers::update::{CONTEXT_TOKEN_REFUSAL, InvalidUpdate, Update};
use crate::problem::{Problem, ProblemKind, bad_ttl};
use crate::request::json::decode_body;
use crate::request::options::{check_content_type, parse_duration, to_part, without_encodings};

const EXAMPLE_OPERATION: &str = "{\"op\": \"put\", \"key\": \"a\", \"text\": \"1\"}";

/// Deserializes the operations without validating their fields.
pub(super) fn deserialize_operations(
    bytes: &Bytes,
    format: BatchFormat,
) -> Result<Vec<OperationRepr>, Problem> {
    let text = decode_body(bytes)?;
    if format == BatchFormat::Json {
        let batch: Result<JsonObject<BatchRepr>, _> = serde_json::from_str(&text);
        return batch
            .map(|JsonObject(batch)| batch.operations)
            .map_err(|error| json_error_to_problem(&error, error.line()));
    }
    let mut operations = Vec::new();
    for (line, line_number) in text.split('\n').zip(1..) {
        if line.trim_ascii().is_empty() {
            continue;
        }
        if operations.len() == BATCH_OPERATIONS_MAX {
            return Err(too_many_operations());
        }
        let JsonObject(operation) =
            serde_json::from_str(line).map_err(|error| json_error_to_problem(&error, line_number))?;
        operations.push(operation);
    }
    Ok(operations)
}

/// Converts a JSON error to a problem that gives the error's position in the body.
fn json_error_to_problem(error: &serde_json::Error, line: usize) -> Problem {
    let text = error.to_string();
    if text.starts_with(TOO_MANY_OPERATIONS_MESSAGE) {
        return too_many_operations();
    }
    // The position in serde_json's message is relative to its input, which may be a single line of the body.
    let message = text.rsplit_once(" at line ").map_or(text.as_str(), |(message, _)| message);
    let message: String = message.chars().take(256).collect();
    let kind = match message.starts_with("unknown field") {
        true => ProblemKind::UnknownField,
        false if error.is_data() && !message.ends_with(EXPECTED_OBJECT_MESSAGE) => ProblemKind::BadField,
        false => ProblemKind::BadJson,
    };
    let detail = format!(
        "Line {line}, column {}: {} Nothing was done. An operation looks like {EXAMPLE_OPERATION}.",
        error.column(),
        to_sentence(&message)
    );
    Problem::new(kind, detail)
}

/// Validates one operation. `position` is its 1-based index in the batch, for error messages.
pub(super) fn parse_operation(
    mut repr: OperationRepr,
    position: usize,
) -> Result<(OperationMeta, BatchOperation), Problem> {
    let field_error = |message: String| {
        let detail = format!("Operation {position}: {} Nothing was done.", to_sentence(&message));
        Problem::new(ProblemKind::BadField, detail)
    };
    let key = Key::from_percent(&repr.key).map_err(|error| field_error(error.to_string()))?;
    check_fields(&repr).map_err(field_error)?;
    let as_text = match (repr.op, &repr.text) {
        (OperationKind::Get, Some(TextField::ReturnAsText(requested))) => *requested,
        (OperationKind::Put, Some(TextField::Value(_))) | (_, None) => false,
        (OperationKind::Get, _) => {
            return Err(field_error("in a get, 'text' must be true or false".to_owned()));
        }
        (OperationKind::Put, _) => {
            return Err(field_error("in a put, 'text' must be a string".to_owned()));
        }
        (OperationKind::Delete | OperationKind::Patch, _) => {
            return Err(field_error("'text' is only valid in a put or a get".to_owned()));
        }
    };
    let value_looks_like_word = repr.value.as_deref().is_some_and(looks_like_word);
    let mut meta =
        OperationMeta { key: key.clone(), as_text, value_may_be_plain_text: false, update_kind: None };
    let decode_name = |name: &Option<String>| {
        let invalid = |_| {
            field_error("'field' or 'element' must be percent-encoded, with at most 1,024 bytes".to_owned())
        };
        name.as_deref().map(prefix_from_percent).transpose().map_err(invalid)
    };
    let part = to_part(decode_name(&repr.field)?, decode_name(&repr.element)?)
        .map_err(|reason| field_error(reason.to_owned()))?;
    let options = parse_write_options(repr.if_match.take(), repr.if_none_match.take(), &field_error)?;
    let has_context = repr.context.is_some();
    let update = match (repr.op, part) {
        (OperationKind::Get, part) => return Ok((meta, BatchOperation::Get(key, part))),
        (OperationKind::Delete, None) => {
            return Ok((meta, BatchOperation::Delete(DeleteRequest { key, context: repr.context, options })));
        }
        (OperationKind::Delete, Some(part)) => Ok(Update::delete_part(part)),
        (OperationKind::Patch, _) => Update::patch(repr.incr, repr.ttl.as_deref()),
        (OperationKind::Put, part) => {
            if repr.element.is_some() {
                repr.text = Some(TextField::Value(String::new()));
            }
            let put = parse_put(repr, key.clone(), options.clone(), position, &field_error)?;
            meta.value_may_be_plain_text = value_looks_like_word && std::str::from_utf8(&put.value).is_err();
            let Some(part) = part else { return Ok((meta, BatchOperation::Put(put))) };
            Update::put_part(part, put.value, put.ttl.is_some() || put.add_as_sibling)
        }
    };
    match update {
        Ok(_) if has_context => Err(field_error(CONTEXT_TOKEN_REFUSAL.to_owned())),
        Ok(update) => {
            meta.update_kind = Some(update.kind);
            Ok((meta, BatchOperation::Update(update.into_request(key, options))))
        }
        Err(InvalidUpdate::Parameters(reason)) => Err(field_error(reason.to_owned())),
        Err(InvalidUpdate::Ttl(reason)) => Err(bad_ttl(&format!("operation {position}: {reason}"))),
    }
}

/// Checks that an operation has only the fields that its kind accepts.
fn check_fields(repr: &OperationRepr) -> Result<(), String> {
    use OperationKind::{Delete, Get, Patch, Put};
    let fields: [(bool, &str, &[OperationKind], &str); 10] = [
        (repr.value.is_some(), "value", &[Put], "a put"),
        (repr.content_type.is_some(), "content_type", &[Put], "a put"),
        (repr.ttl.is_some(), "ttl", &[Put, Patch], "a put or a patch"),
        (repr.add.is_some(), "add", &[Put], "a put"),
        (repr.incr.is_some(), "incr", &[Patch], "a patch"),
        (repr.context.is_some(), "context", &[Put, Delete], "a put or a delete"),
        (repr.if_match.is_some(), "if_match", &[Put, Delete, Patch], "a put, a delete or a patch"),
        (repr.if_none_match.is_some(), "if_none_match", &[Put, Delete, Patch], "a put, a delete or a patch"),
        (repr.field.is_some(), "field", &[Put, Get, Delete], "a put, a get or a delete"),
        (repr.element.is_some(), "element", &[Put, Get, Delete], "a put, a get or a delete"),
    ];
    if (repr.field.is_some() || repr.element.is_some()) && (repr.content_type.is_some() || repr.add.is_some())
    {
        return Err("'content_type' and 'add' apply only to a whole key".to_owned());
    }
    if repr.op == Put && repr.element.is_some() && (repr.value.is_some() || repr.text.is_some()) {
        return Err("an element is only a name, so it has no 'value' or 'text'".to_owned());
    }
    match fields.into_iter().find(|(is_present, _, kinds, _)| *is_present && !kinds.contains(&repr.op)) {
        Some((_, name, _, kinds)) => Err(format!("'{name}' is only valid in {kinds}")),
        None => Ok(()),
    }
}

fn parse_put(
    repr: OperationRepr,
    key: Key,
    options: WriteOptions,
    position: usize,
    field_error: &impl Fn(String) -> Problem,
) -> Result<PutRequest, Problem> {
    let value = match (repr.value, repr.text) {
        (Some(value), None) => {
            let decoded = STANDARD.decode(value).map(Bytes::from);
            decoded.map_err(|error| {
                field_error(format!("'value' is not valid base64 ({error}); use 'text' for plain text"))
            })?
        }
        (None, Some(TextField::Value(text))) => Bytes::from(text),
        _ => return Err(field_error("a put needs either 'value' (base64) or 'text'".to_owned())),
    };
    let content_type = repr.content_type.filter(|text| !text.is_empty());
    let is_invalid = |text: &String| {
        text.len() > CONTENT_TYPE_BYTES_MAX || !text.bytes().all(|byte| (b' '..=b'~').contains(&byte))
    };
    if content_type.as_ref().is_some_and(is_invalid) {
        return Err(field_error(format!(
            "'content_type' must be printable ASCII of at most {CONTENT_TYPE_BYTES_MAX} bytes"
        )));
    }
    content_type.as_deref().map_or(Ok(()), check_content_type).map_err(field_error)?;
    let ttl = repr.ttl.as_deref().map(parse_duration).transpose();
    let ttl = ttl.map_err(|error| bad_ttl(&format!("operation {position}: {error}")))?;
    let add = repr.add.unwrap_or(false);
    if add && repr.context.is_some() {
        return Err(field_error(
            "'add' keeps all existing values, so it cannot be combined with 'context'; send one of them"
                .to_owned(),
        ));
    }
    Ok(PutRequest { key, value, content_type, context: repr.context, add_as_sibling: add, ttl, options })
}

/// Returns whether a `value` looks like a plain word rather than base64. The check skips the first character,
/// which may be a capital. A short base64 string can look like a word too, so the result only triggers a hint
/// and never changes the decoding.
fn looks_like_word(value: &str) -> bool {
    value.bytes().skip(1).all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
}

fn parse_write_options(
    if_match: Option<TagsRepr>,
    if_none_match: Option<TagsRepr>,
    field_error: &impl Fn(String) -> Problem,
) -> Result<WriteOptions, Problem> {
    let parse_tags = |repr: Option<TagsRepr>, name: &str| {
        let tags = repr.map(|repr| repr.into_tags().ok_or_else(|| field_error(invalid_tags_message(name))));
        tags.transpose().map(|tags| tags.map(without_encodings))
    };
    let conditions = Preconditions {
        if_match: parse_tags(if_match, "if_match")?,
        if_none_match: parse_tags(if_none_match, "if_none_match")?,
    };
    Ok(WriteOptions { conditions, ..WriteOptions::default() })
}

fn invalid_tags_message(name: &str) -> String {
    format!(
        "'{name}' must be \"*\", an entity tag without quotes (as in the 'etag' of a result), or an array \
         of entity tags"
    )
}
