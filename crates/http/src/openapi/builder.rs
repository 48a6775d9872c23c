//! Builders for the operations of the OpenAPI document. The `spec` module next to each handler imports
//! everything from here. A *problem* is an error response in the format of RFC 9457.

use std::collections::BTreeMap;

pub(crate) use axum::http::StatusCode;
use utoipa::ToSchema;
pub(crate) use utoipa::openapi::HttpMethod::{Delete, Get, Head, Patch, Post, Put};
use utoipa::openapi::path::{OperationBuilder, Parameter};
use utoipa::openapi::request_body::RequestBodyBuilder;
use utoipa::openapi::schema::{AnyOfBuilder, ArrayBuilder, ObjectBuilder, Type};
use utoipa::openapi::{
    Content, HeaderBuilder, HttpMethod, KnownFormat, Ref, RefOr, Required, ResponseBuilder, Schema,
    SchemaFormat,
};

pub(crate) use super::parameters as params;
pub(crate) use crate::problem::ProblemKind::{self, *};

/// The tags under which operations are grouped.
pub(crate) mod tag {
    pub(crate) const KEYS: &str = "keys";
    pub(crate) const BULK: &str = "many keys";
    pub(crate) const HISTORY: &str = "history";
    pub(crate) const CLUSTER: &str = "cluster";
    pub(crate) const FOLLOWERS: &str = "followers";
    pub(crate) const BUNDLES: &str = "bundles";
    pub(crate) const ACCESS_TOKENS: &str = "access tokens";
    pub(crate) const QUOTAS: &str = "quotas";
    pub(crate) const TOOLS: &str = "tools";
}

/// The problems that most requests can return: the query is invalid, or the node is unavailable.
pub(crate) const COMMON_PROBLEMS: &[ProblemKind] =
    &[UnknownParameter, DuplicateParameter, BadPercentEncoding, BadParameter, NotReady, Overloaded, Internal];
/// The problems that a request for the node's status can return. Such a request works even if the node is not
/// ready.
pub(crate) const STATUS_PROBLEMS: &[ProblemKind] =
    &[UnknownParameter, BadPercentEncoding, Overloaded, Internal];
/// The problems that a write with a request body can return.
pub(crate) const WRITE_BODY_PROBLEMS: &[ProblemKind] =
    &[BadBody, BodyTooLarge, UnsupportedMediaType, RequestTimeout, WritesStopped, DiskNearlyFull];
/// The problems that a request with a small JSON body can return.
pub(crate) const JSON_BODY_PROBLEMS: &[ProblemKind] =
    &[BadBody, BadJson, UnknownField, BadField, BodyTooLarge, UnsupportedMediaType, RequestTimeout];

/// The problems that a follower can return for a request that it forwards to a member.
pub(crate) const FORWARDING_PROBLEMS: &[ProblemKind] = &[BadHeader, TooManyHops, Timeout];

// The problems and response headers of requests for a single key.
pub(crate) const KEY_PROBLEMS: &[ProblemKind] = &[KeyEmpty, KeyTooLong, BadContext, BadHeader];
pub(crate) const QUORUM_PROBLEMS: &[ProblemKind] = &[ClusterTooSmall, TooFewMembers];
pub(crate) const WRITE_PROBLEMS: &[ProblemKind] = &[
    ConditionFailed,
    ContextTooLarge,
    UnsupportedCondition,
    WritesStopped,
    TooFewCopies,
    TooFewResponses,
    WrongType,
];
/// The problems of a write whose condition a majority decides.
pub(crate) const CONDITION_PROBLEMS: &[ProblemKind] = &[Undecided, OutcomeUnknown, ValueTooLarge];

pub(crate) const ETAG: HeaderSpec = ("ETag", "The version of the value.");
pub(crate) const SIBLINGS: HeaderSpec =
    ("Mangrove-Siblings", "The key's number of siblings; 0 if it was deleted.");
pub(crate) const DEGRADED: HeaderSpec =
    ("Mangrove-Degraded", "The steps of the write that lacked a majority, if any: `read`, `write` or both.");
pub(crate) const DEGRADED_COPIES: HeaderSpec =
    ("Mangrove-Copies", "The number of members that have stored the write, if those are no majority.");
pub(crate) const FENCE: HeaderSpec = (
    "Mangrove-Fence",
    "The fencing token of a conditional write that a majority has decided: an unsigned 64-bit decimal number, which \
     exceeds those of the key's earlier writes.",
);
pub(crate) const CONTEXT: HeaderSpec = (
    "Mangrove-Context",
    "The context token for the next write. That write replaces only the values that the client has read or written.",
);
pub(crate) const EXPIRES: HeaderSpec =
    ("Mangrove-Expires", "The expiry time of the value, in RFC 3339. Absent if the value does not expire.");
pub(crate) const TYPE: HeaderSpec =
    ("Mangrove-Type", "`counter`, `hash` or `set`. Absent for a plain value.");
pub(crate) const AS_OF: HeaderSpec = (
    "Mangrove-As-Of",
    "The response reflects every write that a majority of members had at this time. Absent if no such \
     time is known.",
);

/// `Mangrove-As-Of` in the responses that have it only on a follower.
pub(crate) const FOLLOWER_AS_OF: HeaderSpec = (
    "Mangrove-As-Of",
    "On a follower, the response reflects every write that a majority of members had at this time. Absent \
     if no such time is known.",
);

pub(crate) const STALE: HeaderSpec = (
    "Mangrove-Stale",
    "`true` if the request covers keys under `catalogue_prefix`, and the node keeps their last known values because it may \
     have missed renewals.",
);

/// Returns an object schema that forbids additional properties.
pub(crate) fn strict_object() -> ObjectBuilder {
    ObjectBuilder::new()
        .additional_properties(Some(utoipa::openapi::schema::AdditionalProperties::FreeForm(false)))
}

/// Schemas with their component names.
pub(crate) type Schemas = Vec<(String, RefOr<Schema>)>;

/// An operation with its path and method.
pub(crate) struct Endpoint(pub &'static str, pub HttpMethod, pub OperationSpec);

/// The media type and schema of a request or response body.
pub(crate) struct BodySpec {
    media_type: &'static str,
    schema: RefOr<Schema>,
    referenced_schemas: Schemas,
}

/// The name and description of a response header.
pub(crate) type HeaderSpec = (&'static str, &'static str);

/// A builder for one OpenAPI operation.
pub(crate) struct OperationSpec {
    operation: OperationBuilder,
    responses: BTreeMap<u16, ResponseBuilder>,
    problems_by_status: BTreeMap<u16, Vec<ProblemKind>>,
    referenced_schemas: Schemas,
}

/// Returns the schema of `T` and all schemas that it references.
pub(crate) fn collect_schemas<T: ToSchema>() -> Schemas {
    let mut schemas = vec![(T::name().into_owned(), T::schema())];
    T::schemas(&mut schemas);
    schemas
}

/// Describes a JSON body of type `T`.
pub(crate) fn json<T: ToSchema>() -> BodySpec {
    json_with_schema(Ref::from_schema_name(T::name())).with_referenced_schemas(collect_schemas::<T>())
}

/// Describes a JSON body of type `T` that has its own media type.
pub(crate) fn json_as<T: ToSchema>(media_type: &'static str) -> BodySpec {
    BodySpec { media_type, ..json::<T>() }
}

/// Describes an NDJSON body whose lines have type `T`, except for a final line of type `Last`.
pub(crate) fn ndjson<T: ToSchema, Last: ToSchema>() -> BodySpec {
    let line = AnyOfBuilder::new()
        .item(Ref::from_schema_name(T::name()))
        .item(Ref::from_schema_name(Last::name()))
        .description(Some("One line of the response."));
    let mut referenced_schemas = collect_schemas::<T>();
    referenced_schemas.extend(collect_schemas::<Last>());
    BodySpec {
        media_type: "application/x-ndjson",
        schema: ArrayBuilder::new().items(line).into(),
        referenced_schemas,
    }
}

pub(crate) fn json_with_schema(schema: impl Into<RefOr<Schema>>) -> BodySpec {
    BodySpec { media_type: "application/json", schema: schema.into(), referenced_schemas: Vec::new() }
}

/// Describes a binary body.
pub(crate) fn bytes(media_type: &'static str) -> BodySpec {
    let binary = SchemaFormat::KnownFormat(KnownFormat::Binary);
    let schema = ObjectBuilder::new().schema_type(Type::String).format(Some(binary));
    BodySpec { media_type, schema: schema.into(), referenced_schemas: Vec::new() }
}

/// Describes a text body.
pub(crate) fn text(media_type: &'static str) -> BodySpec {
    BodySpec {
        media_type,
        schema: ObjectBuilder::new().schema_type(Type::String).into(),
        referenced_schemas: Vec::new(),
    }
}

impl BodySpec {
    pub fn new(media_type: &'static str, schema: impl Into<RefOr<Schema>>) -> Self {
        BodySpec { media_type, schema: schema.into(), referenced_schemas: Vec::new() }
    }

    fn with_referenced_schemas(self, referenced_schemas: Schemas) -> Self {
        BodySpec { referenced_schemas, ..self }
    }
}

impl OperationSpec {
    /// Creates an operation. `description` is Markdown, and is omitted if it is empty.
    pub fn new(id: &str, summary: &str, description: &str) -> Self {
        let operation = OperationBuilder::new().operation_id(Some(id)).summary(Some(summary));
        let operation =
            if description.is_empty() { operation } else { operation.description(Some(description)) };
        OperationSpec {
            operation,
            responses: BTreeMap::new(),
            problems_by_status: BTreeMap::new(),
            referenced_schemas: Vec::new(),
        }
    }

    /// Creates an operation under the `tools` tag, which covers monitoring endpoints and web pages.
    pub fn new_tooling_endpoint(id: &str, summary: &str, description: &str) -> Self {
        Self::new(id, summary, description).tag(tag::TOOLS).problems(&[&[
            UnknownParameter,
            BadPercentEncoding,
            Internal,
        ]])
    }

    pub fn tag(mut self, tag: &str) -> Self {
        self.operation = self.operation.tag(tag);
        self
    }

    /// Adds path, query or header parameters.
    pub fn parameters(mut self, parameters: impl IntoIterator<Item = Parameter>) -> Self {
        for parameter in parameters {
            self.operation = self.operation.parameter(parameter);
        }
        self
    }

    /// Sets the required request body, with one alternative per media type.
    pub fn request_body(mut self, description: &str, bodies: impl IntoIterator<Item = BodySpec>) -> Self {
        let mut body =
            RequestBodyBuilder::new().description(Some(description)).required(Some(Required::True));
        for body_spec in bodies {
            body = body.content(body_spec.media_type, Content::new(Some(body_spec.schema)));
            self.referenced_schemas.extend(body_spec.referenced_schemas);
        }
        self.operation = self.operation.request_body(Some(body.build()));
        self
    }

    /// Adds a response, with one alternative body per media type.
    pub fn response(
        mut self,
        status: StatusCode,
        description: &str,
        headers: &[HeaderSpec],
        bodies: impl IntoIterator<Item = BodySpec>,
    ) -> Self {
        let mut response = ResponseBuilder::new().description(description);
        for (name, header_description) in headers {
            let schema = ObjectBuilder::new().schema_type(Type::String);
            response = response.header(
                *name,
                HeaderBuilder::new().schema(Some(schema)).description(Some(*header_description)).build(),
            );
        }
        for body_spec in bodies {
            response = response.content(body_spec.media_type, Content::new(Some(body_spec.schema)));
            self.referenced_schemas.extend(body_spec.referenced_schemas);
        }
        self.responses.insert(status.as_u16(), response);
        self
    }

    /// Adds a 200 response with a JSON body of type `T`.
    pub fn json_response<T: ToSchema>(self, description: &str) -> Self {
        self.response(StatusCode::OK, description, &[], [json::<T>()])
    }

    /// Adds the problems that the operation may return.
    pub fn problems(mut self, groups: &[&[ProblemKind]]) -> Self {
        for kind in groups.iter().copied().flatten() {
            let kinds = self.problems_by_status.entry(kind.status().as_u16()).or_default();
            if !kinds.contains(kind) {
                kinds.push(*kind);
            }
        }
        self
    }

    /// Returns the operation and the schemas that it references. Error responses to HEAD have no body.
    pub fn build(self, method: &HttpMethod) -> (OperationBuilder, Schemas) {
        // The middleware can return these problems for any request.
        let mut spec = self.problems(&[&[
            ProblemKind::UriTooLong,
            ProblemKind::UnknownHost,
            ProblemKind::HeadersTooLarge,
        ]]);
        for (status, kinds) in spec.problems_by_status {
            let schema = Ref::from_schema_name(api::Problem::name());
            let response = ResponseBuilder::new().description(self::format_problem_list(&kinds));
            let response = match method {
                HttpMethod::Head => response,
                _ => response.content("application/problem+json", Content::new(Some(schema))),
            };
            spec.responses.insert(status, response);
        }
        for (status, response) in spec.responses {
            spec.operation = spec.operation.response(status.to_string(), response);
        }
        (spec.operation, spec.referenced_schemas)
    }
}

/// Formats problem types as a Markdown list.
pub(crate) fn format_problem_list(kinds: &[ProblemKind]) -> String {
    let format_line =
        |kind: &ProblemKind| format!("- `{}` ({}): {}", kind.slug(), kind.status().as_u16(), kind.title());
    kinds.iter().map(format_line).collect::<Vec<_>>().join("\n")
}
