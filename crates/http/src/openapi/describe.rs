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
    pub(crate) const MANY: &str = "many keys";
    pub(crate) const CLUSTER: &str = "cluster";
    pub(crate) const TOKENS: &str = "access tokens";
    pub(crate) const TOOLS: &str = "tools";
}

/// Of a query that is not as it must be, and of a node that cannot answer now.
pub(crate) const COMMON: &[ProblemKind] =
    &[UnknownParameter, DuplicateParameter, BadPercentEncoding, BadParameter, NotReady, Overloaded, Internal];
/// Of a view that is there whatever state the node is in.
pub(crate) const VIEW: &[ProblemKind] = &[UnknownParameter, BadPercentEncoding, Overloaded, Internal];
/// Of a body that is written to the store.
pub(crate) const BODY: &[ProblemKind] =
    &[BadBody, BodyTooLarge, UnsupportedMediaType, RequestTimeout, Stopped, DiskNearlyFull];
/// Of a small JSON body.
pub(crate) const FIELDS: &[ProblemKind] =
    &[BadBody, BadJson, UnknownField, BadField, BodyTooLarge, UnsupportedMediaType, RequestTimeout];

/// An object that has the fields named and no others.
pub(crate) fn object() -> ObjectBuilder {
    ObjectBuilder::new()
        .additional_properties(Some(utoipa::openapi::schema::AdditionalProperties::FreeForm(false)))
}

/// Schemas by their names.
pub(crate) type Schemas = Vec<(String, RefOr<Schema>)>;

/// An operation with its path and method.
pub(crate) struct At(pub &'static str, pub HttpMethod, pub Described);

/// What an answer or a request has for a body.
pub(crate) struct Shape {
    media_type: &'static str,
    schema: RefOr<Schema>,
    uses: Schemas,
}

/// A header of an answer.
pub(crate) type Sent = (&'static str, &'static str);

/// An operation while it is described.
pub(crate) struct Described {
    operation: OperationBuilder,
    answers: BTreeMap<u16, ResponseBuilder>,
    refused: BTreeMap<u16, Vec<ProblemKind>>,
    uses: Schemas,
}

/// A type's schema, and all that it refers to.
pub(crate) fn schemas_of<T: ToSchema>() -> Schemas {
    let mut schemas = vec![(T::name().into_owned(), T::schema())];
    T::schemas(&mut schemas);
    schemas
}

/// JSON of this type.
pub(crate) fn json<T: ToSchema>() -> Shape {
    json_like(Ref::from_schema_name(T::name())).using(schemas_of::<T>())
}

/// Objects of this type, one a line, and of another one at the end.
pub(crate) fn lines<T: ToSchema, Last: ToSchema>() -> Shape {
    let line = AnyOfBuilder::new()
        .item(Ref::from_schema_name(T::name()))
        .item(Ref::from_schema_name(Last::name()))
        .description(Some("The lines."));
    let mut uses = schemas_of::<T>();
    uses.extend(schemas_of::<Last>());
    Shape { media_type: "application/x-ndjson", schema: ArrayBuilder::new().items(line).into(), uses }
}

/// JSON with this schema.
pub(crate) fn json_like(schema: impl Into<RefOr<Schema>>) -> Shape {
    Shape { media_type: "application/json", schema: schema.into(), uses: Vec::new() }
}

/// Bytes of this media type.
pub(crate) fn bytes(media_type: &'static str) -> Shape {
    let binary = SchemaFormat::KnownFormat(KnownFormat::Binary);
    let schema = ObjectBuilder::new().schema_type(Type::String).format(Some(binary));
    Shape { media_type, schema: schema.into(), uses: Vec::new() }
}

/// Text of this media type.
pub(crate) fn text(media_type: &'static str) -> Shape {
    Shape { media_type, schema: ObjectBuilder::new().schema_type(Type::String).into(), uses: Vec::new() }
}

impl Shape {
    /// A body of this media type.
    pub fn new(media_type: &'static str, schema: impl Into<RefOr<Schema>>) -> Self {
        Shape { media_type, schema: schema.into(), uses: Vec::new() }
    }

    fn using(self, uses: Schemas) -> Self {
        Shape { uses, ..self }
    }
}

impl Described {
    /// What it is for: its id, a line, and a text in Markdown.
    pub fn new(id: &str, summary: &str, text: &str) -> Self {
        let operation = OperationBuilder::new().operation_id(Some(id)).summary(Some(summary));
        let operation = if text.is_empty() { operation } else { operation.description(Some(text)) };
        Described { operation, answers: BTreeMap::new(), refused: BTreeMap::new(), uses: Vec::new() }
    }

    /// One for machines that look after nodes, or for pages.
    pub fn tool(id: &str, summary: &str, text: &str) -> Self {
        Self::new(id, summary, text).tag(tag::TOOLS).refuses(&[&[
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
    pub fn takes(mut self, parameters: impl IntoIterator<Item = Parameter>) -> Self {
        for parameter in parameters {
            self.operation = self.operation.parameter(parameter);
        }
        self
    }

    /// The body that it must have, in one of these shapes.
    pub fn reads(mut self, what: &str, shapes: impl IntoIterator<Item = Shape>) -> Self {
        let mut body = RequestBodyBuilder::new().description(Some(what)).required(Some(Required::True));
        for shape in shapes {
            body = body.content(shape.media_type, Content::new(Some(shape.schema)));
            self.uses.extend(shape.uses);
        }
        self.operation = self.operation.request_body(Some(body.build()));
        self
    }

    /// An answer, in one of these shapes.
    pub fn answers(
        mut self,
        status: StatusCode,
        what: &str,
        headers: &[Sent],
        shapes: impl IntoIterator<Item = Shape>,
    ) -> Self {
        let mut answer = ResponseBuilder::new().description(what);
        for (name, about) in headers {
            let schema = ObjectBuilder::new().schema_type(Type::String);
            answer = answer
                .header(*name, HeaderBuilder::new().schema(Some(schema)).description(Some(*about)).build());
        }
        for shape in shapes {
            answer = answer.content(shape.media_type, Content::new(Some(shape.schema)));
            self.uses.extend(shape.uses);
        }
        self.answers.insert(status.as_u16(), answer);
        self
    }

    /// An answer of 200 with JSON of one type.
    pub fn shows<T: ToSchema>(self, what: &str) -> Self {
        self.answers(StatusCode::OK, what, &[], [json::<T>()])
    }

    /// The problems that it may answer with.
    pub fn refuses(mut self, groups: &[&[ProblemKind]]) -> Self {
        for kind in groups.iter().copied().flatten() {
            let kinds = self.refused.entry(kind.status().as_u16()).or_default();
            if !kinds.contains(kind) {
                kinds.push(*kind);
            }
        }
        self
    }

    /// The operation, and the schemas that it refers to. No answer to HEAD has a body.
    pub fn finish(self, method: &HttpMethod) -> (OperationBuilder, Schemas) {
        let mut whole = self.refuses(&[&[
            ProblemKind::UriTooLong,
            ProblemKind::UnknownHost,
            ProblemKind::HeadersTooLarge,
        ]]);
        for (status, kinds) in whole.refused {
            let schema = Ref::from_schema_name(api::Problem::name());
            let answer = ResponseBuilder::new().description(self::kinds(&kinds));
            let answer = match method {
                HttpMethod::Head => answer,
                _ => answer.content("application/problem+json", Content::new(Some(schema))),
            };
            whole.answers.insert(status, answer);
        }
        for (status, answer) in whole.answers {
            whole.operation = whole.operation.response(status.to_string(), answer);
        }
        (whole.operation, whole.uses)
    }
}

/// Kinds of problem, a line each.
pub(crate) fn kinds(kinds: &[ProblemKind]) -> String {
    let line =
        |kind: &ProblemKind| format!("- `{}` ({}): {}", kind.slug(), kind.status().as_u16(), kind.title());
    kinds.iter().map(line).collect::<Vec<_>>().join("\n")
}
