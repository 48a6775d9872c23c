//! The handler for `/v1/batch`, which runs many operations in one request and returns a result for each.
//!
//! Errors are returned as a `Problem`, an RFC 9457 error response. The `Repr` types are the JSON forms of the
//! request, and the `View` types are those of the response.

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
use service::{
    Access, BatchGetResponse, BatchOperation, BatchOutcome, BatchOutcomes, BatchRequest,
    CONTENT_TYPE_BYTES_MAX, DeleteRequest, PutRequest, Service, ServiceError, WriteOptions, rfc3339,
    to_sentence,
};

use crate::access::redact_problem;
use crate::app::{App, json_response};
use crate::body::{BodyGuard, BodyLimits, strip_bom};
use crate::budget::reserve_response_memory;
use crate::forward::Forwarding;
use crate::list::{NDJSON, append_json_line, is_ndjson, to_content};
use crate::middleware::AdmittedRequest;
use crate::options::{self, CONTEXT, COPIES, SIBLINGS, parse_duration, parse_replica_count, parse_timeout};
use crate::problem::{Problem, ProblemKind, bad_ttl, key_not_found, overloaded};
use crate::target::Query;
use crate::{BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX};

/// The encoding of a batch request and its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BatchFormat {
    /// A single JSON document.
    Json,
    /// One JSON object per line.
    Ndjson,
}

/// Handles a batch. No operation runs unless all of them are well-formed and authorized.
pub(crate) async fn run_batch<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    mut body: BodyGuard,
    request: Request,
) -> Result<Response, Problem> {
    access.check_has_any_key_permission()?;
    let (parts, _) = request.into_parts();
    let mut query = Query::parse(parts.uri.query(), &["w", "timeout"])?;
    // `w` is the number of members that must store each write before it is acknowledged.
    let (write_replicas, timeout) = (parse_replica_count(&mut query, "w")?, parse_timeout(&mut query)?);
    let trace_span = options::sampled_span(&parts.headers);
    let format = batch_format(&parts.headers)?;
    let limits = BodyLimits { bytes_max: BATCH_BYTES_MAX, ..app.body_limits };
    let (bytes, _reservation) = app.read_body(&mut body, &limits).await.map_err(reword_too_large_error)?;
    let (operation_metas, operations) = parse_batch(&bytes, format)?;
    // A member frees the body here. A follower may have to forward it.
    let forwarding = Forwarding::new(&app, &parts).zip(Some(bytes));
    let client_ip = body.client_ip;
    let charge_budget = |response| reserve_response_memory(response, client_ip, &app.response_budget);
    let as_of = app.follower_as_of();
    let request = BatchRequest { operations, w: write_replicas, timeout, trace: trace_span };
    match (app.service.batch(&access, request).await, forwarding) {
        (Err(ServiceError::MemberRequired { .. }), Some((forwarding, bytes))) => {
            forward_batch(forwarding, bytes, format, charge_budget).await
        }
        (outcomes, _) => {
            Ok(as_of.add_to(build_response(&operation_metas, outcomes?, format, &access, charge_budget)?))
        }
    }
}

/// Forwards a whole batch, so that its reads see its writes. As in `build_response`, the successful reads are
/// replaced with "overloaded" errors if the response does not fit in the memory budget.
async fn forward_batch<S: Service>(
    forwarding: Forwarding<'_, S>,
    body: Bytes,
    format: BatchFormat,
    charge_budget: impl FnOnce(Response) -> Result<Response, Problem>,
) -> Result<Response, Problem> {
    let response = forwarding.send(body).await?;
    let Some(results) = decode_results(&response.body, format).filter(|_| response.status == 200) else {
        return forwarding.relay(response);
    };
    forwarding.wait_for_batch(&results).await;
    charge_budget(forwarding.relay(response)?).or_else(|problem| {
        let failure = OperationResult::Failed(problem);
        // Only a successful get has the status 200.
        let views = results.into_iter().map(|view| match view.status {
            200 => failure.to_view(&OperationMeta {
                key: view.key,
                as_text: false,
                value_may_be_plain_text: false,
            }),
            _ => view,
        });
        encode_views(views, format)
    })
}

fn decode_results(body: &[u8], format: BatchFormat) -> Option<Vec<ResultView>> {
    match format {
        BatchFormat::Json => serde_json::from_slice(body).ok().map(|view: ResultsView| view.results),
        BatchFormat::Ndjson => {
            serde_json::Deserializer::from_slice(body).into_iter().collect::<Result<_, _>>().ok()
        }
    }
}

/// Parses the operations, along with the metadata needed to build their results.
fn parse_batch(
    bytes: &Bytes,
    format: BatchFormat,
) -> Result<(Vec<OperationMeta>, Vec<BatchOperation>), Problem> {
    let reprs = deserialize_operations(bytes, format)?;
    let mut operation_metas = Vec::with_capacity(reprs.len());
    let mut operations = Vec::with_capacity(reprs.len());
    for (index, repr) in reprs.into_iter().enumerate() {
        let (meta, operation) = parse_operation(repr, index + 1)?;
        operation_metas.push(meta);
        operations.push(operation);
    }
    Ok((operation_metas, operations))
}

/// Selects the format from `Content-Type`. Requiring one of these types also prevents CSRF, because browsers
/// do not send them cross-origin without a preflight request.
fn batch_format(headers: &HeaderMap) -> Result<BatchFormat, Problem> {
    let content_type =
        headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if is_ndjson(content_type) {
        return Ok(BatchFormat::Ndjson);
    }
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    if media_type.eq_ignore_ascii_case("application/json") {
        return Ok(BatchFormat::Json);
    }
    let detail = "A batch must be JSON. Send {\"operations\": [...]} with Content-Type: application/json, \
                  or one operation per line with application/x-ndjson.";
    let accepted_types = HeaderValue::from_static("application/json, application/x-ndjson");
    Err(Problem::new(ProblemKind::UnsupportedMediaType, detail).with_header(header::ACCEPT, accepted_types))
}

/// Rewords a "value too large" error for a batch body.
fn reword_too_large_error(problem: Problem) -> Problem {
    if problem.kind != ProblemKind::ValueTooLarge {
        return problem;
    }
    limit_exceeded(&format!("{BATCH_BYTES_MAX} bytes"))
}

fn limit_exceeded(limit: &str) -> Problem {
    let detail = format!("A batch is limited to {limit}. Nothing was done; send it in several parts.");
    Problem::new(ProblemKind::BodyTooLarge, detail)
}

fn too_many_operations() -> Problem {
    limit_exceeded(&format!("{BATCH_OPERATIONS_MAX} operations"))
}

/// The details of an operation that are needed to build its result.
#[derive(Debug)]
struct OperationMeta {
    pub key: Key,
    /// Whether to return the value as text if it is valid UTF-8.
    pub as_text: bool,
    /// Whether the client may have put plain text in `value` by mistake. That field is always decoded as
    /// base64.
    pub value_may_be_plain_text: bool,
}

/// The hint that is added to a put's result if `value_may_be_plain_text` is set.
const PLAIN_TEXT_VALUE_HINT: &str = "'value' was decoded as base64, and the result is not text. If you meant \
    to store the string itself, write it again using 'text'.";

/// Builds the response, with the results in operation order. Error details that only admins may see are
/// hidden from other clients.
///
/// If the response does not fit in the memory budget, the successful reads are replaced with "overloaded"
/// errors. The results of writes are always reported, because the writes have already run.
fn build_response(
    operation_metas: &[OperationMeta],
    outcomes: BatchOutcomes,
    format: BatchFormat,
    access: &Access,
    charge_budget: impl FnOnce(Response) -> Result<Response, Problem>,
) -> Result<Response, Problem> {
    if outcomes.len() != operation_metas.len() {
        return Err(Problem::internal(format!(
            "the service returned {} results for {} operations",
            outcomes.len(),
            operation_metas.len()
        )));
    }
    let results = operation_metas
        .iter()
        .zip(outcomes)
        .map(|(meta, outcome)| to_operation_result(&meta.key, outcome, access));
    let mut results: Vec<OperationResult> = results.collect();
    if let Ok(response) = charge_budget(encode_results(operation_metas, &results, format)?) {
        return Ok(response);
    }
    for result in
        results.iter_mut().filter(|result| matches!(result, OperationResult::Completed(BatchOutcome::Get(_))))
    {
        *result = OperationResult::Failed(overloaded());
    }
    encode_results(operation_metas, &results, format)
}

fn encode_results(
    operation_metas: &[OperationMeta],
    results: &[OperationResult],
    format: BatchFormat,
) -> Result<Response, Problem> {
    encode_views(operation_metas.iter().zip(results).map(|(meta, result)| result.to_view(meta)), format)
}

fn encode_views(views: impl Iterator<Item = ResultView>, format: BatchFormat) -> Result<Response, Problem> {
    if format == BatchFormat::Json {
        return json_response(&ResultsView { results: views.collect() });
    }
    let mut buffer = Vec::new();
    views.for_each(|view| append_json_line(&mut buffer, &view));
    let mut response = Response::new(Body::from(buffer));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(NDJSON));
    Ok(response)
}

enum OperationResult {
    Completed(BatchOutcome),
    /// A get found no value. If the key has a tombstone, the `BatchGetResponse` may still carry a context
    /// token, which records the writes that the client has seen, for use in a later request.
    NotFound(Problem, BatchGetResponse),
    Failed(Problem),
}

fn to_operation_result(
    key: &Key,
    outcome: Result<BatchOutcome, ServiceError>,
    access: &Access,
) -> OperationResult {
    match outcome {
        // The winner is the sibling that a plain get returns.
        Ok(BatchOutcome::Get(get)) if get.winner.is_none() => {
            OperationResult::NotFound(key_not_found(key, "Nothing is stored under"), get)
        }
        Ok(outcome) => OperationResult::Completed(outcome),
        Err(error) => {
            let problem = Problem::from(error);
            if let Some(reason) = &problem.log_detail {
                tracing::warn!(%key, reason, "a batch operation failed");
            }
            OperationResult::Failed(redact_problem(problem, access.is_admin()))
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
            // A standalone request would have returned these fields as headers.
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
                siblings: Some(put.sibling_count),
                context: put.context.clone(),
                expires: put.expires_ms.and_then(rfc3339),
                hint: meta.value_may_be_plain_text.then(|| PLAIN_TEXT_VALUE_HINT.to_owned()),
                ..base_view(if put.created { StatusCode::CREATED } else { StatusCode::NO_CONTENT })
            },
            OperationResult::Completed(BatchOutcome::Delete(delete)) => ResultView {
                siblings: Some(delete.remaining_sibling_count),
                context: delete.context.clone(),
                ..base_view(StatusCode::NO_CONTENT)
            },
            OperationResult::Completed(BatchOutcome::Get(get)) => {
                let winner = get.winner.as_ref();
                ResultView {
                    content: to_content(winner.map(|sibling| &sibling.value), meta.as_text),
                    content_type: winner.and_then(|sibling| sibling.content_type.clone()),
                    etag: winner.map(|sibling| sibling.etag.clone()),
                    siblings: Some(get.sibling_count),
                    context: get.context.clone(),
                    expires: winner.and_then(|sibling| sibling.expires_ms).and_then(rfc3339),
                    ..base_view(StatusCode::OK)
                }
            }
        }
    }
}

const EXAMPLE_OPERATION: &str = "{\"op\": \"put\", \"key\": \"a\", \"text\": \"1\"}";

/// Deserializes the operations without validating their fields.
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
        // If the body is a concatenation of files, any line may start with a byte-order mark.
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
fn parse_operation(repr: OperationRepr, position: usize) -> Result<(OperationMeta, BatchOperation), Problem> {
    let field_error = |message: String| {
        let detail = format!("Operation {position}: {} Nothing was done.", to_sentence(&message));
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
            return Err(field_error(format!("'{name}' is only valid in a put")));
        }
    }
    for (is_present, name) in [
        (repr.context.is_some(), "context"),
        (repr.if_match.is_some(), "if_match"),
        (repr.if_none_match.is_some(), "if_none_match"),
    ] {
        if is_present && repr.op == OperationKind::Get {
            return Err(field_error(format!("'{name}' is only valid in a put or a delete")));
        }
    }
    let as_text = match (repr.op, &repr.text) {
        (OperationKind::Get, Some(TextField::ReturnAsText(requested))) => *requested,
        (OperationKind::Put, Some(TextField::Value(_))) | (_, None) => false,
        (OperationKind::Get, _) => {
            return Err(field_error("in a get, 'text' must be true or false".to_owned()));
        }
        (OperationKind::Put, _) => {
            return Err(field_error("in a put, 'text' must be a string".to_owned()));
        }
        (OperationKind::Delete, _) => {
            return Err(field_error("'text' is only valid in a put or a get".to_owned()));
        }
    };
    let value_looks_like_word = repr.value.as_deref().is_some_and(looks_like_word);
    let mut meta = OperationMeta { key: key.clone(), as_text, value_may_be_plain_text: false };
    let operation = match repr.op {
        OperationKind::Get => BatchOperation::Get(key),
        OperationKind::Delete => {
            let options = parse_write_options(repr.if_match, repr.if_none_match, &field_error)?;
            BatchOperation::Delete(DeleteRequest { key, context: repr.context, options })
        }
        OperationKind::Put => {
            let put = parse_put(repr, key, position, &field_error)?;
            meta.value_may_be_plain_text = value_looks_like_word && std::str::from_utf8(&put.value).is_err();
            BatchOperation::Put(put)
        }
    };
    Ok((meta, operation))
}

fn parse_put(
    repr: OperationRepr,
    key: Key,
    position: usize,
    field_error: &impl Fn(String) -> Problem,
) -> Result<PutRequest, Problem> {
    let options = parse_write_options(repr.if_match, repr.if_none_match, field_error)?;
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
        "'{name}' must be \"*\", an entity tag without quotes (as in the 'etag' of a result), or an array \
         of entity tags"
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
        let description = "Runs puts, gets and deletes in order, and waits for the disk only once. Each \
                           result has the status that a standalone request would have had. A batch is not a \
                           transaction: a failed operation does not affect the others. A follower forwards \
                           the whole batch to a member if it contains a write.";
        let body_description = format!(
            "Up to {BATCH_OPERATIONS_MAX} operations and {BATCH_BYTES_MAX} bytes, as one JSON document or \
             one operation per line."
        );
        let operations = ArrayBuilder::new().items(operation_schema()).max_items(Some(BATCH_OPERATIONS_MAX));
        let object = strict_object().property("operations", operations).required("operations");
        OperationSpec::new("batch", "Run many operations in one request", description)
            .tag(tag::BULK)
            .parameters(params::write_options())
            .request_body(&body_description, [json_with_schema(object), ndjson_body()])
            .response(
                StatusCode::OK,
                "One result per operation.",
                &[FOLLOWER_AS_OF],
                [json::<ResultsView>(), ndjson::<ResultView, ResultView>()],
            )
            .problems(&[
                COMMON_PROBLEMS,
                WRITE_BODY_PROBLEMS,
                FORWARDING_PROBLEMS,
                &[BadJson, UnknownField, BadField, BadTtl, ResponseTooLarge, ClusterTooSmall, TooFewMembers],
            ])
    }

    /// OpenAPI has no schema for NDJSON, so the body is described as text.
    fn ndjson_body() -> BodySpec {
        text("application/x-ndjson")
    }

    /// The fields that only some operations accept. Every operation allows them to be null, because a null
    /// field is treated as absent.
    const OPTIONAL_FIELDS: [&str; 8] =
        ["value", "text", "content_type", "ttl", "add", "context", "if_match", "if_none_match"];

    fn operation_schema() -> OneOfBuilder {
        let base_schema = |op: &str| {
            let name = params::string().enum_values(Some([op]));
            let schema = strict_object()
                .property("op", name)
                .required("op")
                .property("key", params::percent_encoded_key_schema())
                .required("key");
            OPTIONAL_FIELDS.iter().fold(schema, |schema, name| {
                schema.property(*name, ObjectBuilder::new().schema_type(Type::Null))
            })
        };
        let put = |field: &str, value: ObjectBuilder| {
            base_schema("put")
                .property(field, value)
                .required(field)
                .property("content_type", nullable(params::content_type_schema(), Type::String))
                .property("ttl", nullable(params::duration_schema(), Type::String))
                .property("add", nullable(params::boolean(), Type::Boolean))
                .property("context", context_schema())
                .property("if_match", etags_schema())
                .property("if_none_match", etags_schema())
        };
        let delete = base_schema("delete")
            .property("context", context_schema())
            .property("if_match", etags_schema())
            .property("if_none_match", etags_schema());
        let base64 = params::string().format(Some(SchemaFormat::KnownFormat(KnownFormat::Byte)));
        OneOfBuilder::new()
            .item(put("value", base64).title(Some("put")))
            .item(put("text", params::string()).title(Some("put text")))
            .item(
                base_schema("get")
                    .property("text", nullable(params::boolean(), Type::Boolean))
                    .title(Some("get")),
            )
            .item(delete.title(Some("delete")))
    }

    /// Returns the schema of a precondition: unquoted entity tags, or `*` for any version.
    fn etags_schema() -> AnyOfBuilder {
        let tag = || params::string().pattern(Some("^[^\\u0000-\\u0020\"*\\u007f]+$"));
        let tag_list =
            ArrayBuilder::new().items(tag()).min_items(Some(1)).max_items(Some(CONDITION_ETAGS_MAX));
        let wildcard = params::string().enum_values(Some(["*"]));
        AnyOfBuilder::new()
            .item(wildcard)
            .item(tag())
            .item(tag_list)
            .item(ObjectBuilder::new().schema_type(Type::Null))
    }

    fn context_schema() -> ObjectBuilder {
        nullable(
            params::string().format(Some(SchemaFormat::Custom("context-token".to_owned()))),
            Type::String,
        )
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

    /// Ignores case because `to_sentence` capitalizes the start of a message.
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
            ("{\"op\":\"get\",\"key\":\"\"}", BadField, "Operation 1: A key must not be empty"),
            ("{\"op\":\"get\",\"key\":\"100%\"}", BadField, "%25"),
            ("{\"op\":\"get\",\"key\":\"a\",\"value\":\"\"}", BadField, "'value' is only valid in a put"),
            ("{\"op\":\"get\",\"key\":\"a\",\"text\":\"x\"}", BadField, "true or false"),
            ("{\"op\":\"delete\",\"key\":\"a\",\"text\":true}", BadField, "'text' is only valid"),
            ("{\"op\":\"put\",\"key\":\"a\"}", BadField, "either 'value'"),
            ("{\"op\":\"put\",\"key\":\"a\",\"value\":\"\",\"text\":\"\"}", BadField, "either 'value'"),
            ("{\"op\":\"put\",\"key\":\"a\",\"value\":\"a b\"}", BadField, "not valid base64"),
            ("{\"op\":\"get\",\"key\":\"a\",\"if_match\":\"*\"}", BadField, "only valid in a put or"),
            ("{\"op\":\"delete\",\"key\":\"a\",\"if_match\":[]}", BadField, "'if_match' must be \"*\""),
            ("{\"op\":\"delete\",\"key\":\"a\",\"if_none_match\":[\"*\"]}", BadField, "'if_none_match' must"),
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
            // This document has two errors: the invalid operation and a missing closing brace. The parser may
            // report either one.
            let (actual_kind, detail) =
                parse_error(&format!("{{\"operations\":[{operation}]"), BatchFormat::Json);
            let complete_body = format!("{{\"operations\":[{operation}]}}");
            assert!(
                actual_kind == BadJson || actual_kind == expected_kind,
                "unterminated document: {detail}"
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
    fn rejects_invalid_array_without_reading_all_of_it() {
        let long_array = format!("[{}0]", "0,".repeat(10_000));
        for error in [
            serde_json::from_str::<TextField>(&long_array).unwrap_err(),
            serde_json::from_str::<TagsRepr>(&long_array).unwrap_err(),
            serde_json::from_str::<TagsRepr>(&long_array.replace('0', "\"a\"")).unwrap_err(),
        ] {
            // An element takes at most 4 columns, so the parser stopped soon after the limit.
            assert!(error.is_data() && error.column() <= 4 * CONDITION_ETAGS_MAX + 8, "{error}");
        }
        assert!(matches!(serde_json::from_str("\"a\\n\""), Ok(TextField::Value(text)) if text == "a\n"));
        assert!(matches!(serde_json::from_str("false"), Ok(TextField::ReturnAsText(false))));
    }

    #[test]
    fn accepts_bom_and_crlf_but_rejects_utf16() {
        let (operation, bom) = ("{\"op\":\"get\",\"key\":\"a\"}", "\u{feff}");
        let json_document = format!("{bom}{{\"operations\":[\r\n{operation},\r\n{operation}]}}\r\n\r\n");
        let ndjson_lines = format!("{bom}{operation}\r\n{bom}{operation}\r\n\r\n  ");
        for (text, format) in [(json_document, BatchFormat::Json), (ndjson_lines, BatchFormat::Ndjson)] {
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
            let json_document = Bytes::from(format!("{{\"operations\":[{}]}}", operations.join(",")));
            for (body, format) in
                [(json_document, BatchFormat::Json), (operations.join("\n").into(), BatchFormat::Ndjson)]
            {
                let result = deserialize_operations(&body, format)
                    .map(|reprs| reprs.len())
                    .map_err(|problem| problem.kind);
                assert_eq!(result, if accepted { Ok(count) } else { Err(ProblemKind::BodyTooLarge) });
            }
        }
    }
}
