//! Generates the OpenAPI document from the route table and the `spec` module next to each handler, and tests that the
//! checked-in copy is current.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityRequirement, SecurityScheme};
use utoipa::openapi::tag::TagBuilder;
use utoipa::openapi::{
    ComponentsBuilder, HttpMethod, Info, Object, OpenApi, OpenApiBuilder, PathsBuilder, RefOr, Schema,
};

use crate::handlers;
use crate::openapi::DOCUMENT;
use crate::openapi::builder::{self, Endpoint, tag};
use crate::problem::ProblemKind;
use crate::request::access::AuthRequirement;
use crate::router::routes::ROUTES;

/// The name of the security scheme for access tokens.
const SECURITY_SCHEME: &str = "token";

const API_DESCRIPTION: &str = "A replicated key-value store. Every member has all data and accepts reads \
    and writes. A follower is a read-only replica, which forwards writes to a member.\n\n\
    Keys may contain any byte and are percent-encoded, except that slashes need no \
    encoding. Every single-key request also has the form `/v1/kv?key=`, for keys such as `..` that a \
    URL library would normalize. In JSON, keys are percent-encoded, and values are base64 unless \
    requested as text. Generated clients percent-encode paths and parameters themselves, so decode a \
    key from a JSON response before you pass it to such a client.\n\nEvery error is a problem document \
    (RFC 9457) whose `detail` explains what to do. Any path may also return:\n\n";

/// Generates the document from the `spec` modules and the response types.
fn build_document() -> OpenApi {
    let operations = [
        handlers::kv::spec::operations(),
        handlers::update::spec::operations(),
        handlers::list::spec::operations(),
        handlers::usage::spec::operations(),
        handlers::batch::spec::operations(),
        handlers::watch::spec::operations(),
        handlers::discovery::spec::operations(),
        handlers::transfer::spec::operations(),
        handlers::history::spec::operations(),
        handlers::cluster::spec::operations(),
        handlers::followers::spec::operations(),
        handlers::roster::spec::operations(),
        handlers::reports::spec::operations(),
        handlers::tree::spec::operations(),
        handlers::access_tokens::spec::operations(),
        handlers::quotas::spec::operations(),
        crate::dashboard::spec::operations(),
        handlers::metrics::spec::operations(),
        handlers::docs::spec::operations(),
    ];
    let mut schemas = builder::collect_schemas::<api::Problem>();
    let mut paths = PathsBuilder::new();
    for Endpoint(path, method, operation) in operations.into_iter().flatten() {
        let (operation, referenced_schemas) =
            operation.problems(&[auth_problems(path, &method)]).build(&method);
        schemas.extend(referenced_schemas);
        paths = paths.path(path, utoipa::openapi::PathItem::new(method, operation));
    }
    handlers::quotas::spec::add_problem_fields(&mut schemas);
    schemas.iter_mut().for_each(|(_, schema)| remove_unknown_variant(schema));
    schemas.iter_mut().for_each(|(_, schema)| flatten_all_of(schema));
    let bearer = HttpBuilder::new().scheme(HttpAuthScheme::Bearer);
    let scheme =
        SecurityScheme::Http(bearer.description(Some("An access token, if the node requires one.")).build());
    let mut info = Info::new("Mangrove", env!("CARGO_PKG_VERSION"));
    info.description = Some(format!("{API_DESCRIPTION}{}", builder::format_problem_list(&ROUTING_PROBLEMS)));
    // Swagger UI displays the tags in this order.
    let tags = [
        tag::KEYS,
        tag::BULK,
        tag::HISTORY,
        tag::CLUSTER,
        tag::FOLLOWERS,
        tag::BUNDLES,
        tag::ACCESS_TOKENS,
        tag::QUOTAS,
        tag::TOOLS,
    ];
    OpenApiBuilder::new()
        .info(info)
        .tags(Some(tags.map(|name| TagBuilder::new().name(name).build())))
        .paths(paths)
        .components(Some(
            ComponentsBuilder::new()
                .schemas_from_iter(schemas)
                .security_scheme(SECURITY_SCHEME, scheme)
                .build(),
        ))
        // The empty requirement makes the access token optional, because only some nodes require one.
        .security(Some([
            SecurityRequirement::default(),
            SecurityRequirement::new::<_, [&str; 0], _>(SECURITY_SCHEME, []),
        ]))
        .build()
}

/// Removes the `unknown` enum variant from the schema. No node ever sends that variant. It exists only so
/// that an old client can parse values from a newer node.
fn remove_unknown_variant(schema: &mut RefOr<Schema>) {
    if let RefOr::T(Schema::Object(Object { enum_values: Some(variants), .. })) = schema {
        variants.retain(|variant| variant != "unknown");
    }
}

/// Merges the `allOf` that `#[serde(flatten)]` produces into one object, because client generators handle
/// plain objects best. Does nothing if any part is a reference.
fn flatten_all_of(schema: &mut RefOr<Schema>) {
    let RefOr::T(Schema::AllOf(all_of)) = schema else { return };
    let mut merged = Object::new();
    merged.description.clone_from(&all_of.description);
    for part in &mut all_of.items {
        flatten_all_of(part);
        let RefOr::T(Schema::Object(part)) = part else { return };
        merged.properties.extend(part.properties.clone());
        merged.required.extend(part.required.clone());
    }
    *schema = merged.into();
}

/// Returns the access control problems that an operation may return on a node that requires access
/// tokens.
fn auth_problems(path: &str, method: &HttpMethod) -> &'static [ProblemKind] {
    let method = match method {
        HttpMethod::Put => "PUT",
        HttpMethod::Post => "POST",
        HttpMethod::Delete => "DELETE",
        _ => "GET",
    };
    let route = ROUTES.iter().find(|route| route.documented_path == Some(path) && route.method == method);
    match route.map(|route| route.auth) {
        None | Some(AuthRequirement::Public | AuthRequirement::Probe) => &[],
        Some(AuthRequirement::AnyAccessToken) => &[ProblemKind::Unauthorized],
        Some(AuthRequirement::KeyAccess | AuthRequirement::DashboardPage) => &[
            ProblemKind::Unauthorized,
            ProblemKind::Forbidden,
            ProblemKind::OutsideScope,
            ProblemKind::ReservedKey,
        ],
        Some(AuthRequirement::Admin | AuthRequirement::Follower) => {
            &[ProblemKind::Unauthorized, ProblemKind::Forbidden]
        }
    }
}

/// The problems (error responses) for requests that match no operation.
const ROUTING_PROBLEMS: [ProblemKind; 2] = [ProblemKind::NoSuchRoute, ProblemKind::MethodNotAllowed];

fn parse_document() -> Value {
    serde_json::from_str(DOCUMENT).unwrap()
}

/// With `UPDATE_DOCS=1`, this test rewrites the file instead of comparing it.
#[test]
fn openapi_page_matches_generated_document() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/openapi/openapi.json");
    let generated = build_document().to_pretty_json().unwrap() + "\n";
    if std::env::var_os("UPDATE_DOCS").is_some() {
        return std::fs::write(path, generated).unwrap();
    }
    // In the suggested command, `page` is a test name filter that selects this test.
    assert!(
        generated == DOCUMENT,
        "{} is out of date: run UPDATE_DOCS=1 cargo test -p mangrove-http --lib page, and review the \
         diff",
        path.display()
    );
}

#[test]
fn documents_exactly_the_existing_routes() {
    let document = parse_document();
    assert!(document["openapi"].as_str().unwrap().starts_with("3.1"));
    let mut documented = BTreeSet::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        documented.extend(
            item.as_object().unwrap().keys().map(|method| format!("{} {path}", method.to_uppercase())),
        );
    }
    // The router derives HEAD from GET, so the route table has no HEAD rows. The document lists HEAD only
    // for a single key, where it is useful in its own right.
    documented.remove("HEAD /v1/kv/{key}");
    let routes = ROUTES
        .iter()
        .filter_map(|route| route.documented_path.map(|path| format!("{} {path}", route.method)));
    assert_eq!(documented, routes.collect());
}

#[test]
fn documents_every_problem_kind() {
    let text = parse_document().to_string();
    for kind in ProblemKind::ALL {
        assert!(text.contains(&format!("`{}`", kind.slug())), "{kind:?}");
    }
}
