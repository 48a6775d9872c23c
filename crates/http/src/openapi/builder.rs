//! One operation while it is described, and the small pieces that descriptions are made of. A module `described` uses all of it.

use std::collections::BTreeMap;

pub(crate) use axum::http::StatusCode;
use utoipa::ToSchema;
pub(crate) use utoipa::openapi::HttpMethod::{Delete, Get, Head, Post, Put};
use utoipa::openapi::path::{OperationBuilder, Parameter};
use utoipa::openapi::request_body::RequestBodyBuilder;
use utoipa::openapi::schema::{AnyOfBuilder, ArrayBuilder, ObjectBuilder, Type};
use utoipa::openapi::{
    Content, HeaderBuilder, HttpMethod, KnownFormat, Ref, RefOr, Required, ResponseBuilder, Schema,
    SchemaFormat,
};

pub(crate) use super::parameters as take;
pub(crate) use crate::problem::ProblemKind::{self, *};

/// The headings under which operations stand.
pub(crate) mod tag {
    pub(crate) const KEYS: &str = "keys";
    pub(crate) const BULK: &str = "many keys";
    pub(crate) const CLUSTER: &str = "cluster";
    pub(crate) const ACCESS_TOKENS: &str = "access tokens";
    pub(crate) const TOOLS: &str = "tools";
}

/// Of a query that is not as it must be, and of a node that cannot answer now.
pub(crate) const COMMON_PROBLEMS: &[ProblemKind] =
    &[UnknownParameter, DuplicateParameter, BadPercentEncoding, BadParameter, NotReady, Overloaded, Internal];
/// Of a view that is there whatever state the node is in.
pub(crate) const STATUS_PROBLEMS: &[ProblemKind] =
    &[UnknownParameter, BadPercentEncoding, Overloaded, Internal];
/// Of a body that is written to the store.
pub(crate) const WRITE_BODY_PROBLEMS: &[ProblemKind] =
    &[BadBody, BodyTooLarge, UnsupportedMediaType, RequestTimeout, Stopped, DiskNearlyFull];
/// Of a small JSON body.
pub(crate) const JSON_BODY_PROBLEMS: &[ProblemKind] =
    &[BadBody, BadJson, UnknownField, BadField, BodyTooLarge, UnsupportedMediaType, RequestTimeout];

/// An object that has the fields named and no others.
pub(crate) fn strict_object() -> ObjectBuilder {
    ObjectBuilder::new()
        .additional_properties(Some(utoipa::openapi::schema::AdditionalProperties::FreeForm(false)))
}

/// Schemas by their names.
pub(crate) type Schemas = Vec<(String, RefOr<Schema>)>;

/// An operation with its path and method.
pub(crate) struct Endpoint(pub &'static str, pub HttpMethod, pub OperationSpec);

/// What an answer or a request has for a body.
pub(crate) struct BodySpec {
    media_type: &'static str,
    schema: RefOr<Schema>,
    referenced_schemas: Schemas,
}

/// A header of an answer.
pub(crate) type HeaderSpec = (&'static str, &'static str);

/// An operation while it is described.
pub(crate) struct OperationSpec {
    operation: OperationBuilder,
    responses: BTreeMap<u16, ResponseBuilder>,
    problems_by_status: BTreeMap<u16, Vec<ProblemKind>>,
    referenced_schemas: Schemas,
}

/// A type's schema, and all that it refers to.
pub(crate) fn collect_schemas<T: ToSchema>() -> Schemas {
    let mut schemas = vec![(T::name().into_owned(), T::schema())];
    T::schemas(&mut schemas);
    schemas
}

/// JSON of this type.
pub(crate) fn json<T: ToSchema>() -> BodySpec {
    json_with_schema(Ref::from_schema_name(T::name())).with_referenced_schemas(collect_schemas::<T>())
}

/// Objects of this type, one a line, and of another one at the end.
pub(crate) fn ndjson<T: ToSchema, Last: ToSchema>() -> BodySpec {
    let line = AnyOfBuilder::new()
        .item(Ref::from_schema_name(T::name()))
        .item(Ref::from_schema_name(Last::name()))
        .description(Some("The lines."));
    let mut referenced_schemas = collect_schemas::<T>();
    referenced_schemas.extend(collect_schemas::<Last>());
    BodySpec {
        media_type: "application/x-ndjson",
        schema: ArrayBuilder::new().items(line).into(),
        referenced_schemas,
    }
}

/// JSON with this schema.
pub(crate) fn json_with_schema(schema: impl Into<RefOr<Schema>>) -> BodySpec {
    BodySpec { media_type: "application/json", schema: schema.into(), referenced_schemas: Vec::new() }
}

/// Bytes of this media type.
pub(crate) fn bytes(media_type: &'static str) -> BodySpec {
    let binary = SchemaFormat::KnownFormat(KnownFormat::Binary);
    let schema = ObjectBuilder::new().schema_type(Type::String).format(Some(binary));
    BodySpec { media_type, schema: schema.into(), referenced_schemas: Vec::new() }
}

/// Text of this media type.
pub(crate) fn text(media_type: &'static str) -> BodySpec {
    BodySpec {
        media_type,
        schema: ObjectBuilder::new().schema_type(Type::String).into(),
        referenced_schemas: Vec::new(),
    }
}

impl BodySpec {
    /// A body of this media type.
    pub fn new(media_type: &'static str, schema: impl Into<RefOr<Schema>>) -> Self {
        BodySpec { media_type, schema: schema.into(), referenced_schemas: Vec::new() }
    }

    fn with_referenced_schemas(self, referenced_schemas: Schemas) -> Self {
        BodySpec { referenced_schemas, ..self }
    }
}

impl OperationSpec {
    /// What it is for: its id, a line, and a text in Markdown.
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

    /// One for machines that look after nodes, or for pages.
    pub fn tool(id: &str, summary: &str, description: &str) -> Self {
        Self::new(id, summary, description).tag(tag::TOOLS).problems(&[&[
            UnknownParameter,
            BadPercentEncoding,
            Internal,
        ]])
    }

    /// Under which heading it stands.
    pub fn tag(mut self, tag: &str) -> Self {
        self.operation = self.operation.tag(tag);
        self
    }

    /// Which parameters and headers it takes.
    pub fn parameters(mut self, parameters: impl IntoIterator<Item = Parameter>) -> Self {
        for parameter in parameters {
            self.operation = self.operation.parameter(parameter);
        }
        self
    }

    /// The body that it must have, in one of these shapes.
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

    /// An answer, in one of these shapes.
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

    /// An answer of 200 with JSON of one type.
    pub fn json_response<T: ToSchema>(self, description: &str) -> Self {
        self.response(StatusCode::OK, description, &[], [json::<T>()])
    }

    /// The problems that it may answer with.
    pub fn problems(mut self, groups: &[&[ProblemKind]]) -> Self {
        for kind in groups.iter().copied().flatten() {
            let kinds = self.problems_by_status.entry(kind.status().as_u16()).or_default();
            if !kinds.contains(kind) {
                kinds.push(*kind);
            }
        }
        self
    }

    /// The operation, and the schemas that it refers to. No answer to HEAD has a body.
    pub fn build(self, method: &HttpMethod) -> (OperationBuilder, Schemas) {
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

/// Kinds of problem, a line each.
pub(crate) fn format_problem_list(kinds: &[ProblemKind]) -> String {
    let format_line =
        |kind: &ProblemKind| format!("- `{}` ({}): {}", kind.slug(), kind.status().as_u16(), kind.title());
    kinds.iter().map(format_line).collect::<Vec<_>>().join("\n")
}
