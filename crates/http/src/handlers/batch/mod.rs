//! The handler for `/v1/batch`, which runs many operations in one request and returns a result for each.
//!
//! Errors are returned as a `Problem`, an RFC 9457 error response. The `Repr` types are the JSON forms of the
//! request, and the `View` types are those of the response.

mod parse;

use std::sync::Arc;

use api::operations::BATCH_OPERATIONS_MAX;
use api::{COUNTER_CONTENT_TYPE, Content, ResultView, ResultsView};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use model::Key;
use serde::Serialize;
use service::{
    Access, BatchGetResponse, BatchOperation, BatchOutcome, BatchOutcomes, BatchRequest, BatchResponse,
    DeleteResponse, PutResponse, Service, ServiceError, rfc3339,
};

use self::parse::{deserialize_operations, parse_operation};
use crate::handlers::forward::Forwarding;
use crate::handlers::update::{UpdateKind, Updated};
use crate::headers::{CONTEXT, COPIES, IMPORT, SIBLINGS};
use crate::problem::{ExtendedDocument, Problem, ProblemKind, key_not_found, overloaded, redact_problem};
use crate::request::body::BodyLimits;
use crate::request::extensions::{AdmittedRequest, BodyGuard};
use crate::request::options::{self, parse_timeout, parse_write_level};
use crate::request::target::Query;
use crate::response::budget::reserve_response_memory;
use crate::response::json_response;
use crate::response::rows::{NDJSON, append_json_line, to_content};
use crate::state::app::App;

/// The maximum size of a batch request. It is large enough for one base64-encoded value of the maximum size.
pub const BATCH_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The approximate memory of a parsed operation and its result, without the key and the value.
const OPERATION_OVERHEAD_BYTES: usize = 1_024;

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
    let mut query = Query::parse(parts.uri.query(), &["w", "r", "timeout"])?;
    // `w` is the number of members that must store each write before it is acknowledged.
    let (write_replicas, timeout) =
        (parse_write_level(&mut query, &parts.headers)?, parse_timeout(&mut query)?);
    let skips_read = options::parse_skips_read(&mut query)?;
    let trace_span = options::sampled_span(&parts.headers);
    let format = batch_format(&parts.headers)?;
    let limits = BodyLimits { bytes_max: BATCH_BYTES_MAX, ..app.body_limits };
    let (bytes, mut reservation) = app.read_body(&mut body, &limits).await.map_err(reword_too_large_error)?;
    let (operation_metas, mut operations) = parse_batch(&bytes, format)?;
    let is_import = parts.headers.contains_key(IMPORT);
    for operation in &mut operations {
        if let service::BatchOperation::Put(service::PutRequest { options, .. })
        | service::BatchOperation::Delete(service::DeleteRequest { options, .. }) = operation
        {
            options.spares_lock = is_import;
            options.overwrites_possible_locks = crate::headers::overwrites_possible_locks(&parts.headers);
        }
    }
    let parsed_bytes = bytes.len() + operations.len() * OPERATION_OVERHEAD_BYTES;
    app.options.limits.request_memory.grow(&mut reservation, parsed_bytes)?;
    // A member frees the body here. A follower may have to forward it.
    let forwarding = Forwarding::new(&app, &parts).zip(Some(bytes));
    let requester = body.requester.clone();
    let charge_budget =
        |response| reserve_response_memory(response, requester.clone(), &app.options.limits.response_memory);
    let as_of = operations.iter().fold(app.follower_as_of(), |as_of, operation| match operation {
        service::BatchOperation::Get(key, _) => as_of.for_prefix(&app, key.as_bytes()),
        _ => as_of,
    });
    let request = BatchRequest {
        operations,
        w: write_replicas,
        skips_read,
        timeout,
        trace: trace_span,
        is_for_restore: is_import,
        ..BatchRequest::default()
    };
    match (app.service.batch(&access, request).await, forwarding) {
        (Err(ServiceError::MemberRequired { .. }), Some((forwarding, bytes))) => {
            forward_batch(forwarding, bytes, format, charge_budget).await
        }
        (response, _) => {
            let BatchResponse { outcomes, shortfall, memory: _memory } = response?;
            let mut response = build_response(&operation_metas, outcomes, format, &access, charge_budget)?;
            crate::response::set_shortfall_headers(response.headers_mut(), shortfall);
            Ok(as_of.add_to(response))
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
        // Successful gets and increments have the status 200. A counter is small, so it is always reported.
        let is_counter = |view: &ResultView| view.content_type.as_deref() == Some(COUNTER_CONTENT_TYPE);
        let views = results.into_iter().map(|view| match view.status {
            200 if !is_counter(&view) => failure.to_extended_view(&OperationMeta {
                key: view.key,
                as_text: false,
                value_may_be_plain_text: false,
                update_kind: None,
            }),
            _ => ExtendedResult { view, problem: None },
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
    /// Set if the operation writes to a counter, hash, set or TTL.
    pub update_kind: Option<UpdateKind>,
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
        .map(|(meta, outcome)| to_operation_result(meta, outcome, access));
    let mut results: Vec<OperationResult> = results.collect();
    if let Ok(response) = charge_budget(encode_results(operation_metas, &results, format)?) {
        return Ok(response);
    }
    for result in results.iter_mut().filter(|result| matches!(result, OperationResult::Get(_))) {
        *result = OperationResult::Failed(overloaded());
    }
    encode_results(operation_metas, &results, format)
}

fn encode_results(
    operation_metas: &[OperationMeta],
    results: &[OperationResult],
    format: BatchFormat,
) -> Result<Response, Problem> {
    encode_views(
        operation_metas.iter().zip(results).map(|(meta, result)| result.to_extended_view(meta)),
        format,
    )
}

/// A result whose problem may have extension members. Only one of the two has a problem.
#[derive(Serialize)]
struct ExtendedResult {
    #[serde(flatten)]
    view: ResultView,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<Box<ExtendedDocument>>,
}

/// The counterpart of [`ResultsView`].
#[derive(Serialize)]
struct ExtendedResults {
    results: Vec<ExtendedResult>,
}

fn encode_views(
    views: impl Iterator<Item = ExtendedResult>,
    format: BatchFormat,
) -> Result<Response, Problem> {
    if format == BatchFormat::Json {
        return json_response(&ExtendedResults { results: views.collect() });
    }
    let mut buffer = Vec::new();
    views.for_each(|view| append_json_line(&mut buffer, &view));
    let mut response = Response::new(Body::from(buffer));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(NDJSON));
    Ok(response)
}

enum OperationResult {
    Put(PutResponse),
    Get(BatchGetResponse),
    Delete(DeleteResponse),
    Updated(Updated),
    /// A get found no value. If the key has a tombstone, the `BatchGetResponse` may still carry a context
    /// token, which records the writes that the client has seen, for use in a later request.
    NotFound(Problem, BatchGetResponse),
    Failed(Problem),
}

fn to_operation_result(
    OperationMeta { key, update_kind, .. }: &OperationMeta,
    outcome: Result<BatchOutcome, ServiceError>,
    access: &Access,
) -> OperationResult {
    match outcome {
        // The winner is the sibling that a plain get returns.
        Ok(BatchOutcome::Get(get)) if get.winner.is_none() => {
            OperationResult::NotFound(key_not_found(key, "Nothing is stored under"), get)
        }
        Ok(BatchOutcome::Get(get)) => OperationResult::Get(get),
        Ok(BatchOutcome::Put(put)) => OperationResult::Put(put),
        Ok(BatchOutcome::Delete(delete)) => OperationResult::Delete(delete),
        Ok(BatchOutcome::Update(response)) => {
            let kind =
                update_kind.ok_or_else(|| Problem::internal("the service returned an unexpected update"));
            kind.and_then(|kind| kind.interpret(key, response))
                .map_or_else(OperationResult::Failed, OperationResult::Updated)
        }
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
    fn to_extended_view(&self, meta: &OperationMeta) -> ExtendedResult {
        let problem = match self {
            Self::Failed(problem) | Self::NotFound(problem, _) => {
                Some(Box::new(problem.to_extended_document()))
            }
            _ => None,
        };
        ExtendedResult { view: self.to_view(meta), problem }
    }

    /// Returns the result without its problem.
    fn to_view(&self, meta: &OperationMeta) -> ResultView {
        let base_view = |status: StatusCode| ResultView {
            key: meta.key.clone(),
            status: status.as_u16(),
            content: Content::default(),
            content_type: None,
            etag: None,
            siblings: None,
            context: None,
            dot: None,
            expires: None,
            fence: None,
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
                ..base_view(problem.kind.status())
            },
            OperationResult::NotFound(problem, get) => ResultView {
                siblings: Some(0),
                context: get.context.clone(),
                ..base_view(problem.kind.status())
            },
            OperationResult::Put(put) => ResultView {
                etag: Some(put.etag.clone()),
                siblings: Some(put.sibling_count),
                context: put.context.clone(),
                dot: put.dot.filter(|_| put.context.is_none()).map(|dot| dot.to_string()),
                expires: put.expires_ms.and_then(rfc3339),
                fence: put.fence,
                hint: meta.value_may_be_plain_text.then(|| PLAIN_TEXT_VALUE_HINT.to_owned()),
                ..base_view(if put.created { StatusCode::CREATED } else { StatusCode::NO_CONTENT })
            },
            OperationResult::Delete(delete) => ResultView {
                siblings: Some(delete.remaining_sibling_count),
                context: delete.context.clone(),
                fence: delete.fence,
                ..base_view(StatusCode::NO_CONTENT)
            },
            OperationResult::Updated(Updated { status, number, key_state }) => ResultView {
                content: Content { value: None, text: number.map(|number| number.to_string()) },
                content_type: number.map(|_| COUNTER_CONTENT_TYPE.to_owned()),
                etag: key_state.etag.clone(),
                siblings: Some(key_state.sibling_count),
                context: key_state.context.clone(),
                dot: key_state.dot.filter(|_| key_state.context.is_none()).map(|dot| dot.to_string()),
                expires: key_state.expires_ms.and_then(rfc3339),
                fence: key_state.fence,
                hint: meta.value_may_be_plain_text.then(|| PLAIN_TEXT_VALUE_HINT.to_owned()),
                ..base_view(*status)
            },
            OperationResult::Get(get) => {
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

/// Returns whether a media type is NDJSON, ignoring its parameters.
fn is_ndjson(media_type: &str) -> bool {
    media_type.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case(NDJSON)
}

#[cfg(test)]
pub(crate) mod spec {
    use api::operations::BATCH_OPERATIONS_MAX;

    use crate::handlers::batch::BATCH_BYTES_MAX;
    use crate::openapi::builder::*;
    use api::operations::CONDITION_ETAGS_MAX;
    use api::{ResultView, ResultsView};
    use utoipa::openapi::schema::{
        AnyOfBuilder, ArrayBuilder, ObjectBuilder, OneOfBuilder, SchemaType, Type,
    };
    use utoipa::openapi::{KnownFormat, RefOr, Schema, SchemaFormat};

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![Endpoint("/v1/batch", Post, batch())]
    }

    fn batch() -> OperationSpec {
        let description = "Runs puts, gets, deletes and patches in order, and waits for the disk only once. Each \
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
                &[FOLLOWER_AS_OF, STALE, DEGRADED, DEGRADED_COPIES],
                [json::<ResultsView>(), ndjson::<ResultView, ResultView>()],
            )
            .problems(&[
                COMMON_PROBLEMS,
                WRITE_BODY_PROBLEMS,
                FORWARDING_PROBLEMS,
                &[
                    BadJson,
                    UnknownField,
                    BadField,
                    BadTtl,
                    ResponseTooLarge,
                    ClusterTooSmall,
                    TooFewMembers,
                    TooFewResponses,
                    Undecided,
                    OutcomeUnknown,
                ],
            ])
    }

    /// OpenAPI has no schema for NDJSON, so the body is described as text.
    fn ndjson_body() -> BodySpec {
        text("application/x-ndjson")
    }

    /// The fields that only some operations accept. Every operation allows them to be null, because a null
    /// field is treated as absent.
    const OPTIONAL_FIELDS: [&str; 11] = [
        "value",
        "text",
        "content_type",
        "ttl",
        "add",
        "context",
        "if_match",
        "if_none_match",
        "incr",
        "field",
        "element",
    ];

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
        let conditional = |op| {
            base_schema(op).property("if_match", etags_schema()).property("if_none_match", etags_schema())
        };
        let required = |schema: ObjectBuilder, name: &str, field: RefOr<Schema>| {
            schema.property(name, field).required(name)
        };
        let with_part = |schema, part| {
            required(schema, part, params::percent_encoded_key_schema().min_length(None).into())
        };
        let get = || base_schema("get").property("text", nullable(params::boolean(), Type::Boolean));
        let base64 = || params::string().format(Some(SchemaFormat::KnownFormat(KnownFormat::Byte)));
        let put_field = || with_part(conditional("put"), "field");
        let increment = required(conditional("patch"), "incr", params::amount_schema().into());
        [
            ("put", put("value", base64())),
            ("put text", put("text", params::string())),
            ("get", get()),
            ("delete", conditional("delete").property("context", context_schema())),
            ("increment", increment.property("ttl", nullable(params::duration_schema(), Type::String))),
            ("update TTL", required(conditional("patch"), "ttl", params::new_ttl_schema().into())),
            ("put field", required(put_field(), "value", base64().into())),
            ("put field text", required(put_field(), "text", params::string().into())),
            ("get field", with_part(get(), "field")),
            ("delete field", with_part(conditional("delete"), "field")),
            ("put element", with_part(conditional("put"), "element")),
            ("get element", with_part(get(), "element")),
            ("delete element", with_part(conditional("delete"), "element")),
        ]
        .into_iter()
        .fold(OneOfBuilder::new(), |one_of, (title, schema)| one_of.item(schema.title(Some(title))))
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

    use api::operations::{TagsRepr, TextField};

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
            ("{\"op\":\"merge\",\"key\":\"a\"}", BadField, "unknown variant `merge`"),
            ("{\"op\":\"get\",\"key\":\"a\",\"kei\":1}", UnknownField, "unknown field `kei`"),
            ("{\"op\":\"get\",\"key\":\"a\",\"key\":\"b\"}", BadField, "duplicate field `key`"),
            ("{\"op\":\"get\",\"key\":\"\"}", BadField, "Operation 1: A key must not be empty"),
            ("{\"op\":\"get\",\"key\":\"100%\"}", BadField, "%25"),
            ("{\"op\":\"get\",\"key\":\"a\",\"value\":\"\"}", BadField, "'value' is only valid in a put"),
            ("{\"op\":\"get\",\"key\":\"a\",\"text\":\"x\"}", BadField, "true or false"),
            ("{\"op\":\"delete\",\"key\":\"a\",\"text\":true}", BadField, "'text' is only valid"),
            ("{\"op\":\"put\",\"key\":\"a\"}", BadField, "either 'value'"),
            (r#"{"op":"put","key":"a","element":"b","content_type":"c"}"#, BadField, "only to a whole key"),
            (r#"{"op":"put","key":"a","element":"b","text":""}"#, BadField, "only a name"),
            ("{\"op\":\"put\",\"key\":\"a\",\"value\":\"\",\"text\":\"\"}", BadField, "either 'value'"),
            ("{\"op\":\"put\",\"key\":\"a\",\"value\":\"a b\"}", BadField, "not valid base64"),
            ("{\"op\":\"get\",\"key\":\"a\",\"if_match\":\"*\"}", BadField, "only valid in a put, a delete"),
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
    fn accepts_bom_and_crlf_but_rejects_utf16_without_bom() {
        let (operation, bom) = ("{\"op\":\"get\",\"key\":\"a\"}", "\u{feff}");
        let json_document = format!("{bom}{{\"operations\":[\r\n{operation},\r\n{operation}]}}\r\n\r\n");
        let ndjson_lines = format!("{bom}{operation}\r\n{bom}{operation}\r\n\r\n  ");
        for (text, format) in [(json_document, BatchFormat::Json), (ndjson_lines, BatchFormat::Ndjson)] {
            assert_eq!(deserialize_operations(&text.clone().into(), format).unwrap().len(), 2, "{text:?}");
            let utf16: Vec<u8> = text.replace(bom, "").encode_utf16().flat_map(u16::to_le_bytes).collect();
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
