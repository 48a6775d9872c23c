//! Many operations in one request, each with its own answer.

use std::sync::Arc;

use api::operations::{
    BatchRepr, EXPECTED_OBJECT_MESSAGE, JsonObject, OperationKind, OperationRepr,
    TOO_MANY_OPERATIONS_MESSAGE, TagsRepr, TextField,
};
use api::{Content, ResultView, ResultsView};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use model::text::BOM;
use model::{Key, Preconditions};

use crate::access::{Access, Permission};
use crate::app::{App, json_response};
use crate::body::{BodyGuard, BodyLimits, strip_bom};
use crate::budget::charge_response;
use crate::list::{NDJSON, append_json_line, is_ndjson, to_content};
use crate::middleware::AdmittedRequest;
use crate::options::{
    self, CONTEXT, COPIES, SIBLINGS, WriteOptions, parse_replica_count, parse_timeout, parse_ttl,
};
use crate::problem::{Problem, ProblemKind, bad_ttl, not_found, overloaded, to_sentence};
use crate::service::{
    BatchGetResponse, BatchOperation, BatchOutcome, BatchOutcomes, BatchRequest, DeleteRequest, PutRequest,
    Service, ServiceError,
};
use crate::target::Query;
use crate::view::rfc3339;
use crate::{BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX, CONTENT_TYPE_BYTES_MAX};

/// In which form operations come, and answers go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BatchFormat {
    /// One object around all.
    Json,
    /// One object a line.
    Ndjson,
}

/// Does the operations of a body, if all of them can be read.
pub(crate) async fn send_batch<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    mut body: BodyGuard,
    request: Request,
) -> Result<Response, Problem> {
    access.check_any_key()?;
    let mut query = Query::parse(request.uri().query(), &["w", "timeout"])?;
    let (w, timeout) = (parse_replica_count(&mut query, "w")?, parse_timeout(&mut query)?);
    let trace = options::sampled_span(request.headers());
    let format = batch_format(request.headers())?;
    let limits = BodyLimits { bytes_max: BATCH_BYTES_MAX, ..app.body_limits };
    let (bytes, _reservation) = app.read_body(&mut body, &limits).await.map_err(map_too_large)?;
    let (metadata, operations) = parse_batch(&bytes, format)?;
    drop(bytes);
    // All of it, before anything is done.
    operations.iter().try_for_each(|operation| authorize_operation(&access, operation))?;
    let outcomes = app.service.batch(BatchRequest { operations, w, timeout, trace }).await?;
    build_response(&metadata, outcomes, format, &access, |response| {
        charge_response(response, body.client_ip, &app.response_budget)
    })
}

fn authorize_operation(access: &Access, operation: &BatchOperation) -> Result<(), Problem> {
    match operation {
        BatchOperation::Get(key) => access.check_key(Permission::Read, key),
        BatchOperation::Put(PutRequest { key, .. }) | BatchOperation::Delete(DeleteRequest { key, .. }) => {
            access.check_key(Permission::Write, key)
        }
    }
}

/// The operations, and what their answers need to know of them.
fn parse_batch(
    bytes: &Bytes,
    format: BatchFormat,
) -> Result<(Vec<OperationMeta>, Vec<BatchOperation>), Problem> {
    let reprs = deserialize_operations(bytes, format)?;
    let mut metadata = Vec::with_capacity(reprs.len());
    let mut operations = Vec::with_capacity(reprs.len());
    for (index, repr) in reprs.into_iter().enumerate() {
        let (meta, operation) = parse_operation(repr, index + 1)?;
        metadata.push(meta);
        operations.push(operation);
    }
    Ok((metadata, operations))
}

/// A web page of another origin may send any body without being asked, but not with these types.
fn batch_format(headers: &HeaderMap) -> Result<BatchFormat, Problem> {
    let content_type =
        headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if is_ndjson(content_type) {
        return Ok(BatchFormat::Ndjson);
    }
    let essence = content_type.split(';').next().unwrap_or_default().trim();
    if essence.eq_ignore_ascii_case("application/json") {
        return Ok(BatchFormat::Json);
    }
    let detail = "A batch is JSON. Send {\"operations\": [...]} with Content-Type: application/json, or one operation a \
                  line with application/x-ndjson.";
    let accepted_types = HeaderValue::from_static("application/json, application/x-ndjson");
    Err(Problem::new(ProblemKind::UnsupportedMediaType, detail).with_header(header::ACCEPT, accepted_types))
}

/// The refusal of a long body in the words of a batch.
fn map_too_large(problem: Problem) -> Problem {
    if problem.kind != ProblemKind::ValueTooLarge {
        return problem;
    }
    limit_exceeded(&format!("{BATCH_BYTES_MAX} bytes"))
}

fn limit_exceeded(limit: &str) -> Problem {
    let detail = format!("A batch has at most {limit}. Nothing was done; send it in several parts.");
    Problem::new(ProblemKind::BodyTooLarge, detail)
}

fn too_many_operations() -> Problem {
    limit_exceeded(&format!("{BATCH_OPERATIONS_MAX} operations"))
}

// What each operation of a batch came to, as JSON.

/// What an answer needs to know of its operation.
#[derive(Debug)]
struct OperationMeta {
    pub key: Key,
    /// Whether a value is shown as text where it is.
    pub as_text: bool,
    /// Whether its value may have been meant otherwise than it was taken.
    pub may_be_unencoded: bool,
}

/// What is said then.
const UNENCODED_VALUE_HINT: &str = "'value' is base64, and what it stands for here is no text. If it was meant as it is, write it again as 'text'.";

/// The answers in the order of the operations, as `access` may be told them. Where `counted` has no room for all that was read, that
/// is refused, and what was written is said all the same.
fn build_response(
    metadata: &[OperationMeta],
    outcomes: BatchOutcomes,
    format: BatchFormat,
    access: &Access,
    charge_budget: impl FnOnce(Response) -> Result<Response, Problem>,
) -> Result<Response, Problem> {
    if outcomes.len() != metadata.len() {
        return Err(Problem::internal(format!(
            "{} answers to {} operations",
            outcomes.len(),
            metadata.len()
        )));
    }
    let results =
        metadata.iter().zip(outcomes).map(|(meta, outcome)| to_operation_result(&meta.key, outcome, access));
    let mut results: Vec<OperationResult> = results.collect();
    if let Ok(response) = charge_budget(encode_results(metadata, &results, format)?) {
        return Ok(response);
    }
    for result in
        results.iter_mut().filter(|result| matches!(result, OperationResult::Completed(BatchOutcome::Get(_))))
    {
        *result = OperationResult::Failed(overloaded());
    }
    encode_results(metadata, &results, format)
}

fn encode_results(
    metadata: &[OperationMeta],
    results: &[OperationResult],
    format: BatchFormat,
) -> Result<Response, Problem> {
    let views = metadata.iter().zip(results).map(|(meta, result)| result.to_view(meta));
    if format == BatchFormat::Json {
        return json_response(&ResultsView { results: views.collect() });
    }
    let mut buffer = Vec::new();
    views.for_each(|view| append_json_line(&mut buffer, &view));
    let mut response = Response::new(Body::from(buffer));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(NDJSON));
    Ok(response)
}

/// What came of an operation, or why nothing did.
enum OperationResult {
    Completed(BatchOutcome),
    /// Nothing is there; perhaps with the context token of what was.
    NotFound(Problem, BatchGetResponse),
    Failed(Problem),
}

fn to_operation_result(
    key: &Key,
    outcome: Result<BatchOutcome, ServiceError>,
    access: &Access,
) -> OperationResult {
    match outcome {
        Ok(BatchOutcome::Get(get)) if get.winner.is_none() => {
            OperationResult::NotFound(not_found(key, "Nothing is stored under"), get)
        }
        Ok(outcome) => OperationResult::Completed(outcome),
        Err(error) => {
            let problem = Problem::from(error);
            if let Some(reason) = &problem.log_detail {
                tracing::warn!(%key, why = reason, "an operation of a batch failed");
            }
            OperationResult::Failed(access.redact_problem(problem))
        }
    }
}

impl OperationResult {
    fn to_view(&self, meta: &OperationMeta) -> ResultView {
        let base_view = |status: StatusCode| ResultView {
            key: meta.key.clone(),
            status: status.as_u16(),
            content: Content::default(),
            content_type: None,
            etag: None,
            siblings: None,
            context: None,
            expires: None,
            copies: None,
            problem: None,
            hint: None,
        };
        match self {
            // What a request of its own would have had in its headers.
            OperationResult::Failed(problem) => ResultView {
                etag: problem.header(&header::ETAG).map(|tag| tag.trim_matches('"').to_owned()),
                siblings: problem.header(&SIBLINGS).and_then(|count| count.parse().ok()),
                context: problem.header(&CONTEXT).map(str::to_owned),
                copies: problem.header(&COPIES).and_then(|count| count.parse().ok()),
                problem: Some(problem.to_document()),
                ..base_view(problem.kind.status())
            },
            OperationResult::NotFound(problem, get) => ResultView {
                siblings: Some(0),
                context: get.context.clone(),
                problem: Some(problem.to_document()),
                ..base_view(problem.kind.status())
            },
            OperationResult::Completed(BatchOutcome::Put(put)) => ResultView {
                etag: Some(put.etag.clone()),
                siblings: Some(put.siblings),
                context: put.context.clone(),
                expires: put.expires_ms.and_then(rfc3339),
                hint: meta.may_be_unencoded.then(|| UNENCODED_VALUE_HINT.to_owned()),
                ..base_view(if put.created { StatusCode::CREATED } else { StatusCode::NO_CONTENT })
            },
            OperationResult::Completed(BatchOutcome::Delete(delete)) => ResultView {
                siblings: Some(delete.siblings),
                context: delete.context.clone(),
                ..base_view(StatusCode::NO_CONTENT)
            },
            OperationResult::Completed(BatchOutcome::Get(get)) => {
                let winner = get.winner.as_ref();
                ResultView {
                    content: to_content(winner.map(|version| &version.value), meta.as_text),
                    content_type: winner.and_then(|version| version.content_type.clone()),
                    etag: winner.map(|version| version.etag.clone()),
                    siblings: Some(get.siblings),
                    context: get.context.clone(),
                    expires: winner.and_then(|version| version.expires_ms).and_then(rfc3339),
                    ..base_view(StatusCode::OK)
                }
            }
        }
    }
}

// Reading a batch: all of it, before anything is done.

const EXAMPLE_OPERATION: &str = "{\"op\": \"put\", \"key\": \"a\", \"text\": \"1\"}";

/// The operations as they stand in a body.
fn deserialize_operations(bytes: &Bytes, format: BatchFormat) -> Result<Vec<OperationRepr>, Problem> {
    let bytes = strip_bom(bytes)?;
    if format == BatchFormat::Json {
        let batch: Result<JsonObject<BatchRepr>, _> = serde_json::from_slice(bytes);
        return batch
            .map(|JsonObject(batch)| batch.operations)
            .map_err(|error| json_error_to_problem(&error, error.line()));
    }
    let mut operations = Vec::new();
    for (line, line_number) in bytes.split(|byte| *byte == b'\n').zip(1..) {
        // Of files that were put behind one another each may have one.
        let line = line.strip_prefix(BOM.as_bytes()).unwrap_or(line);
        if line.iter().all(u8::is_ascii_whitespace) {
            continue;
        }
        if operations.len() == BATCH_OPERATIONS_MAX {
            return Err(too_many_operations());
        }
        let JsonObject(operation) =
            serde_json::from_slice(line).map_err(|error| json_error_to_problem(&error, line_number))?;
        operations.push(operation);
    }
    Ok(operations)
}

/// What is wrong where.
fn json_error_to_problem(error: &serde_json::Error, line: usize) -> Problem {
    let text = error.to_string();
    if text.starts_with(TOO_MANY_OPERATIONS_MESSAGE) {
        return too_many_operations();
    }
    // The library's own place is that within what it was given, which may be one line.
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

/// The operation, the `number`th of its batch.
fn parse_operation(repr: OperationRepr, number: usize) -> Result<(OperationMeta, BatchOperation), Problem> {
    let field_error = |message: String| {
        let detail = format!("Operation {number}: {} Nothing was done.", to_sentence(&message));
        Problem::new(ProblemKind::BadField, detail)
    };
    let key = Key::from_percent(&repr.key).map_err(|error| field_error(error.to_string()))?;
    let is_put = repr.op == OperationKind::Put;
    for (is_present, name) in [
        (repr.value.is_some(), "value"),
        (repr.content_type.is_some(), "content_type"),
        (repr.ttl.is_some(), "ttl"),
        (repr.add.is_some(), "add"),
    ] {
        if is_present && !is_put {
            return Err(field_error(format!("'{name}' goes with a put")));
        }
    }
    for (is_present, name) in [
        (repr.context.is_some(), "context"),
        (repr.if_match.is_some(), "if_match"),
        (repr.if_none_match.is_some(), "if_none_match"),
    ] {
        if is_present && repr.op == OperationKind::Get {
            return Err(field_error(format!("'{name}' goes with a put or a delete")));
        }
    }
    let as_text = match (repr.op, &repr.text) {
        (OperationKind::Get, Some(TextField::Requested(requested))) => *requested,
        (OperationKind::Put, Some(TextField::Value(_))) | (_, None) => false,
        (OperationKind::Get, _) => return Err(field_error("'text' of a get is true or false".to_owned())),
        (OperationKind::Put, _) => {
            return Err(field_error("'text' of a put is its value, a string".to_owned()));
        }
        (OperationKind::Delete, _) => return Err(field_error("'text' goes with a put or a get".to_owned())),
    };
    let is_wordlike = repr.value.as_deref().is_some_and(looks_like_word);
    let mut meta = OperationMeta { key: key.clone(), as_text, may_be_unencoded: false };
    let operation = match repr.op {
        OperationKind::Get => BatchOperation::Get(key),
        OperationKind::Delete => {
            let options = parse_write_options((repr.if_match, repr.if_none_match), &field_error)?;
            BatchOperation::Delete(DeleteRequest { key, context: repr.context, options })
        }
        OperationKind::Put => {
            let put = parse_put(repr, key, number, &field_error)?;
            meta.may_be_unencoded = is_wordlike && std::str::from_utf8(&put.value).is_err();
            BatchOperation::Put(put)
        }
    };
    Ok((meta, operation))
}

fn parse_put(
    repr: OperationRepr,
    key: Key,
    number: usize,
    field_error: &impl Fn(String) -> Problem,
) -> Result<PutRequest, Problem> {
    let options = parse_write_options((repr.if_match, repr.if_none_match), field_error)?;
    let value = match (repr.value, repr.text) {
        (Some(value), None) => {
            let decoded = STANDARD.decode(value).map(Bytes::from);
            decoded
                .map_err(|error| field_error(format!("'value' is no base64 ({error}); 'text' takes text")))?
        }
        (None, Some(TextField::Value(text))) => Bytes::from(text),
        _ => return Err(field_error("a put has either 'value', in base64, or 'text'".to_owned())),
    };
    let content_type = repr.content_type.filter(|text| !text.is_empty());
    let is_invalid = |text: &String| {
        text.len() > CONTENT_TYPE_BYTES_MAX || !text.bytes().all(|byte| (b' '..=b'~').contains(&byte))
    };
    if content_type.as_ref().is_some_and(is_invalid) {
        return Err(field_error(format!(
            "'content_type' is printable ASCII of at most {CONTENT_TYPE_BYTES_MAX} bytes"
        )));
    }
    let ttl = repr.ttl.as_deref().map(parse_ttl).transpose();
    let ttl = ttl.map_err(|error| bad_ttl(&format!("operation {number}: {error}")))?;
    let add = repr.add.unwrap_or(false);
    if add && repr.context.is_some() {
        return Err(field_error(
            "'add' replaces nothing, and a context token says what to replace; send one".to_owned(),
        ));
    }
    Ok(PutRequest { key, value, content_type, context: repr.context, add, ttl, options })
}

/// Whether people write so. Base64 of a few bytes may look like that, too: it is taken for what it says it is.
fn looks_like_word(value: &str) -> bool {
    value.bytes().skip(1).all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
}

/// The conditions of one write.
fn parse_write_options(
    (if_match, if_none_match): (Option<TagsRepr>, Option<TagsRepr>),
    field_error: &impl Fn(String) -> Problem,
) -> Result<WriteOptions, Problem> {
    let parse_tags = |repr: Option<TagsRepr>, name: &str| {
        let tags = repr.map(|repr| repr.into_tags().ok_or_else(|| field_error(invalid_tags_message(name))));
        tags.transpose()
    };
    let conditions = Preconditions {
        if_match: parse_tags(if_match, "if_match")?,
        if_none_match: parse_tags(if_none_match, "if_none_match")?,
    };
    Ok(WriteOptions { conditions, ..WriteOptions::default() })
}

fn invalid_tags_message(name: &str) -> String {
    format!(
        "'{name}' is \"*\", an entity tag without quotes, as 'etag' has it in answers, or an array of them"
    )
}

#[cfg(test)]
pub(crate) mod spec {
    use crate::openapi::builder::*;
    use crate::{BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX};
    use api::operations::CONDITION_ETAGS_MAX;
    use api::{ResultView, ResultsView};
    use utoipa::openapi::schema::{
        AnyOfBuilder, ArrayBuilder, ObjectBuilder, OneOfBuilder, SchemaType, Type,
    };
    use utoipa::openapi::{KnownFormat, SchemaFormat};

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![Endpoint("/v1/batch", Post, batch())]
    }

    fn batch() -> OperationSpec {
        let description = "Puts, gets and deletes in their order, each with the status that a request of its own would have had, and one \
                     wait for the disk for all. It is no transaction: what fails keeps nothing else back.";
        let body_description = format!(
            "Up to {BATCH_OPERATIONS_MAX} operations and {BATCH_BYTES_MAX} bytes, in one object or one a line."
        );
        let operations = ArrayBuilder::new().items(operation_schema()).max_items(Some(BATCH_OPERATIONS_MAX));
        let object = strict_object().property("operations", operations).required("operations");
        OperationSpec::new("batch", "Do many operations in one request", description)
            .tag(tag::BULK)
            .parameters(take::write_options())
            .request_body(&body_description, [json_with_schema(object), ndjson_body()])
            .response(
                StatusCode::OK,
                "An answer to each.",
                &[],
                [json::<ResultsView>(), ndjson::<ResultView, ResultView>()],
            )
            .problems(&[
                COMMON_PROBLEMS,
                WRITE_BODY_PROBLEMS,
                &[BadJson, UnknownField, BadField, BadTtl, ResponseTooLarge, ClusterTooSmall, TooFewMembers],
            ])
    }

    /// Lines of JSON have no schema of their own.
    fn ndjson_body() -> BodySpec {
        text("application/x-ndjson")
    }

    /// The fields of an operation that not every one has. Null is the same as none.
    const OPTIONAL_FIELDS: [&str; 8] =
        ["value", "text", "content_type", "ttl", "add", "context", "if_match", "if_none_match"];

    fn operation_schema() -> OneOfBuilder {
        let base_schema = |op: &str| {
            let name = take::string().enum_values(Some([op]));
            let schema = strict_object()
                .property("op", name)
                .required("op")
                .property("key", take::key())
                .required("key");
            OPTIONAL_FIELDS.iter().fold(schema, |schema, name| {
                schema.property(*name, ObjectBuilder::new().schema_type(Type::Null))
            })
        };
        let put = |field: &str, value: ObjectBuilder| {
            base_schema("put")
                .property(field, value)
                .required(field)
                .property("content_type", nullable(take::content_type(), Type::String))
                .property("ttl", nullable(take::duration(), Type::String))
                .property("add", nullable(take::boolean(), Type::Boolean))
                .property("context", context_schema())
                .property("if_match", etags_schema())
                .property("if_none_match", etags_schema())
        };
        let delete = base_schema("delete")
            .property("context", context_schema())
            .property("if_match", etags_schema())
            .property("if_none_match", etags_schema());
        let base64 = take::string().format(Some(SchemaFormat::KnownFormat(KnownFormat::Byte)));
        OneOfBuilder::new()
            .item(put("value", base64).title(Some("put")))
            .item(put("text", take::string()).title(Some("put a text")))
            .item(
                base_schema("get")
                    .property("text", nullable(take::boolean(), Type::Boolean))
                    .title(Some("get")),
            )
            .item(delete.title(Some("delete")))
    }

    /// Entity tags as answers have them, without quotes; `*` is any.
    fn etags_schema() -> AnyOfBuilder {
        let tag = || take::string().pattern(Some("^[^\\u0000-\\u0020\"*\\u007f]+$"));
        let tag_list =
            ArrayBuilder::new().items(tag()).min_items(Some(1)).max_items(Some(CONDITION_ETAGS_MAX));
        let wildcard = take::string().enum_values(Some(["*"]));
        AnyOfBuilder::new()
            .item(wildcard)
            .item(tag())
            .item(tag_list)
            .item(ObjectBuilder::new().schema_type(Type::Null))
    }

    fn context_schema() -> ObjectBuilder {
        nullable(take::string().format(Some(SchemaFormat::Custom("context-token".to_owned()))), Type::String)
    }

    fn nullable(schema: ObjectBuilder, value_type: Type) -> ObjectBuilder {
        schema.schema_type(SchemaType::from_iter([value_type, Type::Null]))
    }
}

#[cfg(test)]
mod tests {
    use api::operations::CONDITION_ETAGS_MAX;

    use super::*;

    fn parse_error(body: &str, format: BatchFormat) -> (ProblemKind, String) {
        let problem = parse_batch(&Bytes::copy_from_slice(body.as_bytes()), format).unwrap_err();
        (problem.kind, problem.detail.into_owned())
    }

    /// A sentence may begin with it.
    fn contains_ignore_case(detail: &str, expected_text: &str) -> bool {
        detail.to_lowercase().contains(&expected_text.to_lowercase())
    }

    #[test]
    fn reports_parse_errors_with_their_position() {
        use ProblemKind::{BadField, BadJson, BadTtl, UnknownField};
        for (operation, expected_kind, expected_text) in [
            ("{", BadJson, "Line 1, column"),
            ("", BadJson, "Line 1, column"),
            ("{\"op\":\"put\"}", BadField, "missing field `key`"),
            ("{\"op\":\"patch\",\"key\":\"a\"}", BadField, "unknown variant `patch`"),
            ("{\"op\":\"get\",\"key\":\"a\",\"kei\":1}", UnknownField, "unknown field `kei`"),
            ("{\"op\":\"get\",\"key\":\"a\",\"key\":\"b\"}", BadField, "duplicate field `key`"),
            ("{\"op\":\"get\",\"key\":\"\"}", BadField, "Operation 1: A key has at least 1 byte"),
            ("{\"op\":\"get\",\"key\":\"100%\"}", BadField, "%25"),
            ("{\"op\":\"get\",\"key\":\"a\",\"value\":\"\"}", BadField, "'value' goes with a put"),
            ("{\"op\":\"get\",\"key\":\"a\",\"text\":\"x\"}", BadField, "true or false"),
            ("{\"op\":\"delete\",\"key\":\"a\",\"text\":true}", BadField, "'text' goes with"),
            ("{\"op\":\"put\",\"key\":\"a\"}", BadField, "either 'value'"),
            ("{\"op\":\"put\",\"key\":\"a\",\"value\":\"\",\"text\":\"\"}", BadField, "either 'value'"),
            ("{\"op\":\"put\",\"key\":\"a\",\"value\":\"a b\"}", BadField, "no base64"),
            ("{\"op\":\"get\",\"key\":\"a\",\"if_match\":\"*\"}", BadField, "'if_match' goes with a put or"),
            ("{\"op\":\"delete\",\"key\":\"a\",\"if_match\":[]}", BadField, "'if_match' is \"*\""),
            ("{\"op\":\"delete\",\"key\":\"a\",\"if_none_match\":[\"*\"]}", BadField, "'if_none_match' is"),
            ("{\"op\":\"delete\",\"key\":\"a\",\"if_match\":\"\\\"a\\\"\"}", BadField, "without quotes"),
            ("{\"op\":\"delete\",\"key\":\"a\",\"if_match\":7}", BadField, "an entity tag, or an array"),
            ("{\"op\":\"put\",\"key\":\"a\",\"text\":\"\",\"ttl\":\"30\"}", BadTtl, "Operation 1"),
            ("{\"op\":\"put\",\"key\":\"a\",\"text\":\"\",\"content_type\":\"a\\n\"}", BadField, "printable"),
            (
                "{\"op\":\"put\",\"key\":\"a\",\"text\":\"\",\"add\":true,\"context\":\"t\"}",
                BadField,
                "send one",
            ),
        ] {
            let (actual_kind, detail) =
                parse_error(&format!("{{\"operations\":[{operation}]"), BatchFormat::Json);
            let complete_body = format!("{{\"operations\":[{operation}]}}");
            assert!(
                actual_kind == BadJson || actual_kind == expected_kind,
                "an array that is not closed: {detail}"
            );
            if !operation.is_empty() {
                let (actual_kind, detail) = parse_error(&complete_body, BatchFormat::Json);
                assert!(
                    actual_kind == expected_kind && contains_ignore_case(&detail, expected_text),
                    "{complete_body}: {actual_kind:?} {detail}"
                );
                let (actual_kind, detail) = parse_error(&format!("\n\n{operation}"), BatchFormat::Ndjson);
                let expected_text = expected_text.replace("Line 1", "Line 3");
                assert!(
                    actual_kind == expected_kind && contains_ignore_case(&detail, &expected_text),
                    "{operation}: {actual_kind:?} {detail}"
                );
            }
        }
        for body in
            ["[".repeat(1_000_000), "7".into(), "[\"get\",\"a\",null,null,null,null,null,null]".into()]
        {
            assert_eq!(parse_error(&body, BatchFormat::Ndjson).0, BadJson);
            assert_eq!(parse_error(&body, BatchFormat::Json).0, BadJson);
            assert_eq!(parse_error(&format!("{{\"operations\":[{body}]}}"), BatchFormat::Json).0, BadJson);
        }
        assert_eq!(parse_error("{\"operations\":[],\"x\":1}", BatchFormat::Json).0, UnknownField);
    }

    #[test]
    fn rejects_wrong_field_type_without_parsing_whole_value() {
        let long_array = format!("[{}0]", "0,".repeat(10_000));
        for error in [
            serde_json::from_str::<TextField>(&long_array).unwrap_err(),
            serde_json::from_str::<TagsRepr>(&long_array).unwrap_err(),
            serde_json::from_str::<TagsRepr>(&long_array.replace('0', "\"a\"")).unwrap_err(),
        ] {
            assert!(error.is_data() && error.column() <= 4 * CONDITION_ETAGS_MAX + 8, "{error}");
        }
        assert!(matches!(serde_json::from_str("\"a\\n\""), Ok(TextField::Value(text)) if text == "a\n"));
        assert!(matches!(serde_json::from_str("false"), Ok(TextField::Requested(false))));
    }

    #[test]
    fn accepts_bom_and_crlf_but_rejects_utf16() {
        let (operation, bom) = ("{\"op\":\"get\",\"key\":\"a\"}", "\u{feff}");
        let array = format!("{bom}{{\"operations\":[\r\n{operation},\r\n{operation}]}}\r\n\r\n");
        let lines = format!("{bom}{operation}\r\n{bom}{operation}\r\n\r\n  ");
        for (text, format) in [(array, BatchFormat::Json), (lines, BatchFormat::Ndjson)] {
            assert_eq!(deserialize_operations(&text.clone().into(), format).unwrap().len(), 2, "{text:?}");
            let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let problem = deserialize_operations(&utf16.into(), format).unwrap_err();
            assert!(
                problem.kind == ProblemKind::BadJson && problem.detail.contains("UTF-16"),
                "{}",
                problem.detail
            );
        }
    }

    #[test]
    fn enforces_operation_limit() {
        let operation = "{\"op\":\"get\",\"key\":\"a\"}";
        for (count, accepted) in [(BATCH_OPERATIONS_MAX, true), (BATCH_OPERATIONS_MAX + 1, false)] {
            let operations = vec![operation; count];
            let array = Bytes::from(format!("{{\"operations\":[{}]}}", operations.join(",")));
            for (body, format) in
                [(array, BatchFormat::Json), (operations.join("\n").into(), BatchFormat::Ndjson)]
            {
                let kind = deserialize_operations(&body, format)
                    .map(|reprs| reprs.len())
                    .map_err(|problem| problem.kind);
                assert_eq!(kind, if accepted { Ok(count) } else { Err(ProblemKind::BodyTooLarge) });
            }
        }
    }
}
