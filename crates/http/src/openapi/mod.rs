//! The API described as OpenAPI 3.1, and shown as pages. The document is `openapi.json` beside this file; a test below makes
//! it from the module `described` beside each handler. So the program carries the document, and not what makes it.

#[cfg(test)]
pub(crate) mod describe;
#[cfg(test)]
pub(crate) mod parameters;

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::Response;

use crate::problem::{Problem, ProblemKind};
use crate::target::NoQuery;

const DOCUMENT: &str = include_str!("openapi.json");

/// Answers with the document.
pub(crate) async fn document(_: NoQuery) -> Result<Response, Problem> {
    let mut response = Response::new(Body::from(DOCUMENT));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

// `/docs/`: the OpenAPI document as pages, by Swagger UI 5.32.6. All that they need is in the program: `pages/` has the files of a
// release that they load, and what begins it.

/// The pages load nothing from elsewhere, and nobody puts them into a frame. They set styles by script.
const POLICY: &str =
    "default-src 'self'; img-src 'self' data:; style-src 'self' 'unsafe-inline'; frame-ancestors 'none'";

/// The pages' files: name, type, and what is in them.
const FILES: [(&str, &str, &str); 4] = [
    ("index.html", "text/html", include_str!("pages/index.html")),
    ("swagger-initializer.js", "text/javascript", include_str!("pages/swagger-initializer.js")),
    ("swagger-ui-bundle.js", "text/javascript", include_str!("pages/swagger-ui-bundle.js")),
    ("swagger-ui.css", "text/css", include_str!("pages/swagger-ui.css")),
];

/// Answers with a file of the pages, or with the way to them.
pub(crate) async fn page(_: NoQuery, uri: Uri) -> Result<Response, Problem> {
    let path = uri.path().strip_prefix("/docs").unwrap_or_default();
    let Some(file) = path.strip_prefix('/') else { return Ok(moved()) };
    let name = if file.is_empty() { "index.html" } else { file };
    let found = FILES.iter().find(|(other, ..)| *other == name);
    let (_, kind, text) = found.ok_or_else(|| {
        Problem::new(ProblemKind::NoSuchRoute, "There is no such page of the documentation. Begin at /docs/.")
    })?;
    let mut response = Response::new(Body::from(*text));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    Ok(response)
}

fn moved() -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
    response.headers_mut().insert(header::LOCATION, HeaderValue::from_static("docs/"));
    response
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use serde_json::Value;
    use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityRequirement, SecurityScheme};
    use utoipa::openapi::tag::TagBuilder;
    use utoipa::openapi::{
        ComponentsBuilder, HttpMethod, Info, Object, OpenApi, OpenApiBuilder, PathsBuilder, RefOr, Schema,
    };

    use super::describe::{At, tag};
    use super::*;
    use crate::access::Required;
    use crate::routes::ROUTES;

    // The description, made from the types that answers are written from: `openapi.json` is written by it, and held to it.
    //
    // An operation is described beside its handler. Tests hold that every route and every kind of
    // problem is described, and that each operation takes exactly the parameters that its description names.

    /// The name of the way in which a request shows an access token.
    const TOKEN: &str = "token";

    const TEXT: &str = "A replicated key-value store that any node reads and writes. All nodes hold the same and answer alike.\n\n\
        Keys may hold any byte, percent-encoded, slashes as they are; `/v1/kv?key=` is a second form for every request on one key, \
        for keys that a URL library would fold away, such as `..`. In JSON keys are percent-encoded and values base64, unless they \
        are asked for as text. A program that encodes paths and parameters by itself, as generated clients do, decodes such keys \
        before it sends them.\n\n\
        Every refusal and failure is a problem document (RFC 9457) whose `detail` says what to do. Any path may also answer:\n\n";

    /// The whole API.
    fn described() -> OpenApi {
        let operations = [
            crate::kv::described::operations(),
            crate::list::described::operations(),
            crate::batch::described::operations(),
            crate::watch::described::operations(),
            crate::transfer::described::operations(),
            crate::cluster::described::operations(),
            crate::tree::described::operations(),
            crate::tokens::described::operations(),
            crate::dashboard::described::operations(),
            crate::metrics::described::operations(),
            crate::openapi::described::operations(),
        ];
        let mut schemas = describe::schemas_of::<api::Problem>();
        let mut paths = PathsBuilder::new();
        for At(path, method, operation) in operations.into_iter().flatten() {
            let (operation, used) = operation.refuses(&[refused_to_strangers(path, &method)]).finish(&method);
            schemas.extend(used);
            paths = paths.path(path, utoipa::openapi::PathItem::new(method, operation));
        }
        schemas.iter_mut().for_each(|(_, schema)| only_known_words(schema));
        schemas.iter_mut().for_each(|(_, schema)| as_one_object(schema));
        let bearer = HttpBuilder::new().scheme(HttpAuthScheme::Bearer);
        let scheme = SecurityScheme::Http(
            bearer.description(Some("An access token, where the node asks for one.")).build(),
        );
        let mut info = Info::new("Mangrove", env!("CARGO_PKG_VERSION"));
        info.description = Some(format!("{TEXT}{}", describe::kinds(&ANYWHERE)));
        // Pages show them in this order.
        let tags = [tag::KEYS, tag::MANY, tag::CLUSTER, tag::TOKENS, tag::TOOLS];
        OpenApiBuilder::new()
            .info(info)
            .tags(Some(tags.map(|name| TagBuilder::new().name(name).build())))
            .paths(paths)
            .components(Some(
                ComponentsBuilder::new().schemas_from_iter(schemas).security_scheme(TOKEN, scheme).build(),
            ))
            // Only some nodes ask for them.
            .security(Some([
                SecurityRequirement::default(),
                SecurityRequirement::new::<_, [&str; 0], _>(TOKEN, []),
            ]))
            .build()
    }

    /// Only clients read a word as unknown, one of a later version. No node says it.
    fn only_known_words(schema: &mut RefOr<Schema>) {
        if let RefOr::T(Schema::Object(Object { enum_values: Some(words), .. })) = schema {
            words.retain(|word| word != "unknown");
        }
    }

    /// The parts of a flattened type, where none of them is a reference: generators of clients cope best with a plain object.
    fn as_one_object(schema: &mut RefOr<Schema>) {
        let RefOr::T(Schema::AllOf(all)) = schema else { return };
        let mut whole = Object::new();
        whole.description.clone_from(&all.description);
        for part in &mut all.items {
            as_one_object(part);
            let RefOr::T(Schema::Object(part)) = part else { return };
            whole.properties.extend(part.properties.clone());
            whole.required.extend(part.required.clone());
        }
        *schema = whole.into();
    }

    /// What is answered to whom a node does not know, where it asks for access tokens.
    fn refused_to_strangers(path: &str, method: &HttpMethod) -> &'static [ProblemKind] {
        let method = match method {
            HttpMethod::Put => "PUT",
            HttpMethod::Post => "POST",
            HttpMethod::Delete => "DELETE",
            _ => "GET",
        };
        let route = ROUTES.iter().find(|route| route.shown == Some(path) && route.method == method);
        match route.map(|route| route.required) {
            None | Some(Required::Nothing | Required::Probe | Required::SignIn) => &[],
            Some(Required::Token) => &[ProblemKind::Unauthorized],
            Some(Required::Keys | Required::Page) => {
                &[ProblemKind::Unauthorized, ProblemKind::Forbidden, ProblemKind::ReservedKey]
            }
            Some(Required::Admin) => &[ProblemKind::Unauthorized, ProblemKind::Forbidden],
        }
    }

    /// What is answered where there is no operation.
    const ANYWHERE: [ProblemKind; 2] = [ProblemKind::NoSuchRoute, ProblemKind::MethodNotAllowed];

    fn json() -> Value {
        serde_json::from_str(super::DOCUMENT).unwrap()
    }

    /// `UPDATE_DOCS=1` writes it instead.
    #[test]
    fn the_page_of_the_description_is_as_the_types_say() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/openapi/openapi.json");
        let described = described().to_pretty_json().unwrap() + "\n";
        if std::env::var_os("UPDATE_DOCS").is_some() {
            return std::fs::write(path, described).unwrap();
        }
        assert!(
            described == super::DOCUMENT,
            "{} says something else: run UPDATE_DOCS=1 cargo test -p mangrove-http --lib page, and read the difference",
            path.display()
        );
    }

    #[test]
    fn every_route_is_described_and_nothing_else() {
        let json = json();
        assert!(json["openapi"].as_str().unwrap().starts_with("3.1"));
        let mut described = BTreeSet::new();
        for (path, item) in json["paths"].as_object().unwrap() {
            described.extend(
                item.as_object().unwrap().keys().map(|method| format!("{} {path}", method.to_uppercase())),
            );
        }
        // HEAD is described where it has a use of its own.
        described.remove("HEAD /v1/kv/{key}");
        let there =
            ROUTES.iter().filter_map(|route| route.shown.map(|path| format!("{} {path}", route.method)));
        assert_eq!(described, there.collect());
    }

    #[test]
    fn every_kind_of_problem_is_described() {
        let text = json().to_string();
        for kind in ProblemKind::ALL {
            assert!(text.contains(&format!("`{}`", kind.slug())), "{kind:?}");
        }
    }
}
