//! Handlers that list, set and remove quotas.

use std::sync::Arc;

use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use service::{QUOTA_PREFIX_BYTES_MAX, Service};

use crate::problem::{Problem, ProblemKind};
use crate::request::extensions::AdmittedRequest;
use crate::request::json::{JsonBody, JsonFields};
use crate::request::target::{NoQuery, Query};
use crate::response::json_response;
use crate::state::app::App;

pub(crate) async fn list<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
) -> Result<Response, Problem> {
    json_response(&app.service.admin(&access)?.list_quotas().await?)
}

pub(crate) async fn set<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    QuotaPrefix(prefix): QuotaPrefix,
    headers: HeaderMap,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    reject_conditions(&headers)?;
    let limit_bytes = JsonFields::parse(&body, &["limit_bytes"])?.take_number("limit_bytes")?;
    json_response(&app.service.admin(&access)?.set_quota(prefix, limit_bytes).await?)
}

pub(crate) async fn remove<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    QuotaPrefix(prefix): QuotaPrefix,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    reject_conditions(&headers)?;
    app.service.admin(&access)?.remove_quota(prefix).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// A quota has no entity tag and no date, and a change must not silently become unconditional.
fn reject_conditions(headers: &HeaderMap) -> Result<(), Problem> {
    let mut conditions = [header::IF_MATCH, header::IF_NONE_MATCH, header::IF_UNMODIFIED_SINCE].into_iter();
    let Some(name) = conditions.find(|name| headers.contains_key(name)) else { return Ok(()) };
    let detail = format!(
        "A change of a quota cannot have the condition {name}. Nothing has changed; omit the header."
    );
    Err(Problem::new(ProblemKind::BadHeader, detail))
}

/// Extracts the parameter `prefix`. It is required, so that nobody limits all keys by omitting it.
pub(crate) struct QuotaPrefix(Vec<u8>);

impl<S: Sync> FromRequestParts<S> for QuotaPrefix {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        parse_prefix(parts.uri.query()).map(Self)
    }
}

fn parse_prefix(query: Option<&str>) -> Result<Vec<u8>, Problem> {
    let prefix = Query::parse(query, &["prefix"])?.take("prefix");
    prefix.filter(|prefix| prefix.len() <= QUOTA_PREFIX_BYTES_MAX).ok_or_else(|| {
        let detail = format!(
            "The request needs a 'prefix' of at most {QUOTA_PREFIX_BYTES_MAX} bytes. Use prefix=team-a/, for example, or \
             prefix= for all keys."
        );
        Problem::new(ProblemKind::BadParameter, detail)
    })
}

#[cfg(test)]
pub(crate) mod spec {
    use api::QuotasView;
    use axum::http::StatusCode;
    use utoipa::openapi::path::Parameter;
    use utoipa::openapi::schema::{ObjectBuilder, Type};
    use utoipa::openapi::{RefOr, Required, Schema};

    use crate::openapi::builder::params::{query, string};
    use crate::openapi::builder::*;

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![
            Endpoint("/v1/quotas", Get, list()),
            Endpoint("/v1/quotas", Put, set()),
            Endpoint("/v1/quotas", Delete, remove()),
        ]
    }

    /// Adds the extension members of `quota-exceeded` to the schema of problems.
    pub(crate) fn add_problem_fields(schemas: &mut Schemas) {
        let fields = [
            ("prefix", string(), "With `quota-exceeded`, the quota's prefix, percent-encoded."),
            (
                "usage_bytes",
                byte_count(),
                "With `quota-exceeded`, the prefix's usage without the refused write.",
            ),
            ("limit_bytes", byte_count(), "With `quota-exceeded`, the quota's limit."),
            (
                "garbage_bytes",
                byte_count(),
                "With `quota-exceeded`, the prefix's garbage, if that is the cause.",
            ),
            ("garbage_limit_bytes", byte_count(), "With `garbage_bytes`, its limit."),
        ]
        .map(|(name, schema, description)| {
            (name.to_owned(), RefOr::from(schema.description(Some(description))))
        });
        for (_, schema) in schemas.iter_mut().filter(|(name, _)| name == "Problem") {
            let RefOr::T(Schema::Object(problem)) = schema else { panic!("a problem must be an object") };
            problem.properties.extend(fields.clone());
        }
    }

    fn byte_count() -> ObjectBuilder {
        ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(0))
    }

    fn prefix() -> Parameter {
        let schema = string().max_length(Some(service::QUOTA_PREFIX_BYTES_MAX));
        let mut parameter = query("prefix", schema, "The quota's prefix. The empty one matches all keys.");
        parameter.required = Required::True;
        parameter
    }

    fn list() -> OperationSpec {
        OperationSpec::new(
            "listQuotas",
            "List the quotas",
            "Returns each quota with its usage at this member.",
        )
        .tag(tag::QUOTAS)
        .json_response::<QuotasView>("The quotas.")
        .problems(&[STATUS_PROBLEMS, &[MemberRequired, NotReady, WritesStopped]])
    }

    fn set() -> OperationSpec {
        let description = "Limits the live data under a prefix. This member applies the limit at once, and the others do so \
                           once it has replicated. If the prefix takes more than a few seconds to count, the response \
                           has `counted` set to false.";
        let limit = byte_count().maximum(Some(i64::MAX));
        let body = strict_object().property("limit_bytes", limit).required("limit_bytes");
        OperationSpec::new("setQuota", "Create or change a quota", description)
            .tag(tag::QUOTAS)
            .parameters([prefix()])
            .request_body("The limit in bytes.", [json_with_schema(body)])
            .json_response::<QuotasView>("This quota.")
            .problems(&[
                COMMON_PROBLEMS,
                JSON_BODY_PROBLEMS,
                &[BadHeader, TooManyQuotas, MemberRequired, WritesStopped, DiskNearlyFull],
            ])
    }

    fn remove() -> OperationSpec {
        OperationSpec::new("removeQuota", "Remove a quota", "The keys under the prefix are not affected.")
            .tag(tag::QUOTAS)
            .parameters([prefix()])
            .response(StatusCode::NO_CONTENT, "The quota was removed.", &[], [])
            .problems(&[COMMON_PROBLEMS, &[BadHeader, NoSuchQuota, MemberRequired, WritesStopped]])
    }
}
