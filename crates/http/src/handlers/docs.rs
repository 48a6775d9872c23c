//! Serves the OpenAPI document, and Swagger UI for browsing it.

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::Response;

use crate::openapi::{DOCS_FILES, DOCUMENT};
use crate::problem::{Problem, ProblemKind};
use crate::request::target::NoQuery;

pub(crate) async fn serve_document(_: NoQuery) -> Result<Response, Problem> {
    let mut response = Response::new(Body::from(DOCUMENT));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

/// Blocks external resources, and stops other sites from embedding the page in a frame. Inline styles are
/// allowed because Swagger UI's scripts set them.
const CONTENT_SECURITY_POLICY: &str =
    "default-src 'self'; img-src 'self' data:; style-src 'self' 'unsafe-inline'; frame-ancestors 'none'";

/// Serves a Swagger UI file, or redirects `/docs` to `/docs/`.
pub(crate) async fn serve_docs(_: NoQuery, uri: Uri) -> Result<Response, Problem> {
    let path = uri.path().strip_prefix("/docs").unwrap_or_default();
    let Some(file) = path.strip_prefix('/') else { return Ok(redirect_to_docs()) };
    let name = if file.is_empty() { "index.html" } else { file };
    let entry = DOCS_FILES.iter().find(|(file_name, ..)| *file_name == name);
    let (_, content_type, content) = entry.ok_or_else(|| {
        Problem::new(ProblemKind::NoSuchRoute, "This documentation page does not exist. Start at /docs/.")
    })?;
    let mut response = Response::new(Body::from(*content));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(CONTENT_SECURITY_POLICY));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    Ok(response)
}

fn redirect_to_docs() -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
    response.headers_mut().insert(header::LOCATION, HeaderValue::from_static("docs/"));
    response
}

#[cfg(test)]
pub(crate) mod spec {
    use crate::openapi::builder::*;

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![
            Endpoint(
                "/openapi.json",
                Get,
                OperationSpec::new_tooling_endpoint("openapi", "Get this OpenAPI document", "")
                    .response(
                        StatusCode::OK,
                        "An OpenAPI 3.1 document.",
                        &[],
                        [json_with_schema(params::any_object())],
                    )
                    .problems(&[&[Overloaded]]),
            ),
            Endpoint(
                "/docs",
                Get,
                OperationSpec::new_tooling_endpoint("docs", "Browse and try the API in Swagger UI", "")
                    .response(
                        StatusCode::PERMANENT_REDIRECT,
                        "A redirect to `/docs/`.",
                        &[("Location", "`/docs/`.")],
                        [],
                    )
                    .problems(&[&[Overloaded]]),
            ),
        ]
    }
}
