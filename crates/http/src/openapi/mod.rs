//! The OpenAPI 3.1 document, the builders for its operations, and the files of Swagger UI.
//!
//! A test generates `openapi.json` from the `spec` module next to each handler. The file is checked in, so
//! the binary contains the document but not the generator.

#[cfg(test)]
pub(crate) mod builder;
#[cfg(test)]
pub(crate) mod parameters;

pub(crate) const DOCUMENT: &str = include_str!("openapi.json");

/// The name, media type and content of each file under `/docs/`. `pages/` contains the required files of
/// Swagger UI 5.32.6 and the script that initializes it, which uses the dashboard's session.
pub(crate) const DOCS_FILES: [(&str, &str, &str); 5] = [
    ("index.html", "text/html", include_str!("pages/index.html")),
    ("session.js", "text/javascript", include_str!("../dashboard/session.js")),
    ("swagger-initializer.js", "text/javascript", include_str!("pages/swagger-initializer.js")),
    ("swagger-ui-bundle.js", "text/javascript", include_str!("pages/swagger-ui-bundle.js")),
    ("swagger-ui.css", "text/css", include_str!("pages/swagger-ui.css")),
];
