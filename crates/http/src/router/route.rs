//! What the middleware needs to know about a route.

use axum::http::request::Parts;

use crate::handlers::list;
use crate::request::access::AuthRequirement;
use crate::request::target::has_any_param;
use crate::state::metrics::RequestKind;

/// A row of the route table, without its handler.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Route {
    pub method: &'static str,
    /// The path in the router's syntax.
    pub path: &'static str,
    /// The path in the OpenAPI document, or `None` if the document omits this route.
    pub documented_path: Option<&'static str>,
    pub auth: AuthRequirement,
    pub kind: RequestKind,
}

impl Route {
    pub const fn new(
        method: &'static str,
        path: &'static str,
        auth: AuthRequirement,
        kind: RequestKind,
    ) -> Route {
        Route { method, path, documented_path: Some(path), auth, kind }
    }

    pub const fn documented_as(self, path: &'static str) -> Route {
        Route { documented_path: Some(path), ..self }
    }

    pub const fn undocumented(self) -> Route {
        Route { documented_path: None, ..self }
    }

    /// Returns the path to use in tracing spans.
    pub fn span_name(&self) -> &'static str {
        self.documented_path.unwrap_or(self.path)
    }

    /// Classifies a request for metrics. On key routes the result also depends on the query. For example, a
    /// long poll (`?wait=`) has its own kind, `Wait`.
    pub fn kind(&self, parts: &Parts) -> RequestKind {
        let query = parts.uri.query();
        match self.kind {
            // Most requests have no query. The `is_some` check skips the parameter search for them.
            RequestKind::Get | RequestKind::List if query.is_some() && has_any_param(query, &["wait"]) => {
                RequestKind::Wait
            }
            RequestKind::List if has_any_param(query, &["key"]) => RequestKind::Get,
            RequestKind::DeleteRange if !list::is_range_delete(query) => RequestKind::Delete,
            kind => kind,
        }
    }

    /// Returns whether browsers may connect to this route with an `EventSource`, which reconnects
    /// automatically.
    pub fn serves_event_source(&self) -> bool {
        self.kind == RequestKind::Watch
    }
}
