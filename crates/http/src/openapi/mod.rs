//! The API described as OpenAPI 3.1, and shown as pages. The document is `openapi.json` beside this file; `made` makes it, in a
//! test, from the module `described` beside each handler. So the program carries the document, and not what makes it.

#[cfg(test)]
pub(crate) mod describe;
#[cfg(test)]
mod made;
mod page;
#[cfg(test)]
pub(crate) mod parameters;

use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::Response;

pub(crate) use self::page::page;
use crate::problem::Problem;
use crate::target::NoQuery;

const DOCUMENT: &str = include_str!("openapi.json");

/// Answers with the document.
pub(crate) async fn document(_: NoQuery) -> Result<Response, Problem> {
    let mut response = Response::new(Body::from(DOCUMENT));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

#[cfg(test)]
mod described {
    use super::describe::*;

    pub(crate) fn operations() -> Vec<At> {
        vec![
            At(
                "/openapi.json",
                Get,
                Described::tool("openapi", "This description", "")
                    .answers(StatusCode::OK, "An OpenAPI 3.1 document.", &[], [json_like(take::any_object())])
                    .refuses(&[&[Overloaded]]),
            ),
            At(
                "/docs",
                Get,
                Described::tool("docs", "This description as pages, to read and to try", "")
                    .answers(StatusCode::PERMANENT_REDIRECT, "To `/docs/`.", &[("Location", "`/docs/`.")], [])
                    .refuses(&[&[Overloaded]]),
            ),
        ]
    }
}
