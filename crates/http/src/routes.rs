//! Which requests there are. The router and the OpenAPI document both go by this table.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::handler::{Handler, HandlerService};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, on};
use futures_util::FutureExt;
use tower::layer::layer_fn;
use tower::{Service as _, service_fn};

use crate::access::AuthRequirement;
use crate::app::App;
use crate::metrics::Kind;
use crate::middleware::handle_request;
use crate::problem::{Problem, ProblemKind};
use crate::service::Service;
use crate::target::has_any_param;
use crate::{access_tokens, batch, cluster, dashboard, kv, list, metrics, openapi, transfer, tree, watch};

/// A row has the method and the path, what a request must show, as what it is counted, and its handler.
macro_rules! routes {
    ($($method:ident $path:literal $required:ident $kind:ident $handler:expr $(, $how:ident($($shown:literal)?))?;)*) => {
        /// Every request.
        pub(crate) const ROUTES: &[Route] = &[$(
            Route::new(stringify!($method), $path, AuthRequirement::$required, Kind::$kind)$(.$how($($shown)?))?,
        )*];

        fn with_handlers<S: Service>(app: &Arc<App<S>>, router: Router<Arc<App<S>>>) -> Router<Arc<App<S>>> {
            let mut routes = ROUTES.iter().copied();
            let mut next = || routes.next().unwrap_or(FALLBACK_ROUTE);
            router$(.route($path, on(MethodFilter::$method, with_middleware(app, next(), $handler))))*
        }
    };
}

routes! {
    GET    "/"                     DashboardPage    Cluster     dashboard::dashboard::<S>;
    GET    "/dashboard/{page}"     DashboardPage    Cluster     dashboard::dashboard::<S>, undocumented();
    GET    "/dashboard/sign-in"    SignIn  Cluster     dashboard::sign_in_page, undocumented();
    POST   "/dashboard/sign-in"    SignIn  Cluster     dashboard::sign_in::<S>, undocumented();
    // The key is all that follows, so the router's name for it is another one than people's.
    PUT    "/v1/kv/{*key}"         KeyAccess    Put         kv::put::<S>, documented_as("/v1/kv/{key}");
    GET    "/v1/kv/{*key}"         KeyAccess    Get         kv::get::<S>, documented_as("/v1/kv/{key}");
    DELETE "/v1/kv/{*key}"         KeyAccess    Delete      kv::delete::<S>, documented_as("/v1/kv/{key}");
    // A key without a byte, to be told so.
    PUT    "/v1/kv/"               KeyAccess    Put         kv::put::<S>, undocumented();
    GET    "/v1/kv/"               KeyAccess    Get         kv::get::<S>, undocumented();
    DELETE "/v1/kv/"               KeyAccess    Delete      kv::delete::<S>, undocumented();
    // With `?key=` the last two are about that key, as the first one is.
    PUT    "/v1/kv"                KeyAccess    Put         kv::put::<S>;
    GET    "/v1/kv"                KeyAccess    List        list::list::<S>;
    DELETE "/v1/kv"                KeyAccess    DeleteRange list::delete::<S>;
    POST   "/v1/batch"             KeyAccess    Batch       batch::send_batch::<S>;
    GET    "/v1/watch"             KeyAccess    Watch       watch::watch::<S>;
    GET    "/v1/cluster"           AnyAccessToken   Cluster     cluster::cluster::<S>;
    GET    "/v1/cluster/agreement" AnyAccessToken   Cluster     cluster::agreement::<S>;
    // To ask how far a node is that leaves reads all its keys.
    GET    "/v1/cluster/leave"     Admin   Cluster     cluster::leave_status::<S>;
    POST   "/v1/cluster/leave"     Admin   Cluster     cluster::leave::<S>;
    POST   "/v1/cluster/evict"     Admin   Cluster     cluster::evict::<S>;
    GET    "/v1/repairs"           AnyAccessToken   Cluster     cluster::repairs::<S>;
    POST   "/v1/repairs"           Admin   Cluster     cluster::start_repair::<S>;
    GET    "/v1/drills"            AnyAccessToken   Cluster     cluster::drills::<S>;
    POST   "/v1/drills"            Admin   Cluster     cluster::isolate::<S>;
    GET    "/v1/tree"              Admin   Cluster     tree::tree::<S>;
    GET    "/v1/tree/"             Admin   Cluster     tree::tree::<S>, undocumented();
    GET    "/v1/tree/{path}"       Admin   Cluster     tree::tree::<S>;
    GET    "/v1/tokens"            Admin   Cluster     access_tokens::list::<S>;
    POST   "/v1/tokens"            Admin   Cluster     access_tokens::create::<S>;
    DELETE "/v1/tokens/{name}"     Admin   Cluster     access_tokens::revoke::<S>;
    GET    "/v1/export"            Admin   Export      transfer::build_export::<S>;
    POST   "/v1/import"            Admin   Import      transfer::import::<S>;
    GET    "/metrics"              AnyAccessToken   Probe       metrics::all_metrics::<S>;
    GET    "/healthz"              Probe   Probe       cluster::health;
    GET    "/readyz"               Probe   Probe       cluster::ready::<S>;
    GET    "/openapi.json"         Public Cluster     openapi::serve_document;
    GET    "/docs"                 Public Cluster     openapi::serve_docs;
    GET    "/docs/"                Public Cluster     openapi::serve_docs, undocumented();
    GET    "/docs/{file}"          Public Cluster     openapi::serve_docs, undocumented();
}

/// What answers where there is no path.
const FALLBACK_ROUTE: Route = Route::new("", "", AuthRequirement::Public, Kind::Unknown);

/// What a node takes at one path or another: `OPTIONS *` asks for that.
const ALL_METHODS: &str = "GET, HEAD, PUT, POST, DELETE, OPTIONS";

/// What the table says of a request beside its handler.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Route {
    pub method: &'static str,
    /// As the router matches it.
    path: &'static str,
    /// As people read it; `None` where it is a part of another.
    pub documented_path: Option<&'static str>,
    pub auth: AuthRequirement,
    kind: Kind,
}

impl Route {
    const fn new(method: &'static str, path: &'static str, auth: AuthRequirement, kind: Kind) -> Route {
        Route { method, path, documented_path: Some(path), auth, kind }
    }

    const fn documented_as(self, path: &'static str) -> Route {
        Route { documented_path: Some(path), ..self }
    }

    const fn undocumented(self) -> Route {
        Route { documented_path: None, ..self }
    }

    /// The path for spans.
    pub fn span_name(&self) -> &'static str {
        self.documented_path.unwrap_or(self.path)
    }

    /// As what a request is counted. Of those for keys the query says it, too.
    pub fn kind(&self, parts: &Parts) -> Kind {
        let query = parts.uri.query();
        match self.kind {
            // Most have no query, and no time to lose by a look into it.
            Kind::Get | Kind::List if query.is_some() && has_any_param(query, &["wait"]) => Kind::Wait,
            Kind::List if has_any_param(query, &["key"]) => Kind::Get,
            Kind::DeleteRange if !list::is_range_query(query) => Kind::Delete,
            kind => kind,
        }
    }

    /// Whether a browser follows it by itself, as its `EventSource` does.
    pub fn serves_event_source(&self) -> bool {
        self.kind == Kind::Watch || self.auth == AuthRequirement::DashboardPage
    }
}

/// Every request's handler in its layer, and an answer where there is none.
pub(crate) fn build_routes<S: Service>(app: &Arc<App<S>>) -> Router<Arc<App<S>>> {
    let mut router =
        with_handlers(app, Router::new().fallback(with_middleware(app, FALLBACK_ROUTE, handle_unknown_path)));
    let mut paths: Vec<Route> = ROUTES.to_vec();
    paths.sort_by_key(|route| route.path);
    paths.dedup_by_key(|route| route.path);
    for route in paths {
        let methods = allowed_methods(route.path);
        let fallback = move |method: Method| std::future::ready(handle_other_method(&method, &methods));
        let route = Route { auth: AuthRequirement::Public, kind: Kind::Unknown, ..route };
        router =
            router.route(route.path, MethodRouter::new().fallback(with_middleware(app, route, fallback)));
    }
    router
}

/// A handler in the layer that all have. It is one, of plain functions: two of `from_fn_with_state` are boxed and cloned at each request,
/// and add a quarter to what a GET costs the router. The handler's future alone is boxed, so that the layer is compiled once.
fn with_middleware<S, H, T>(app: &Arc<App<S>>, route: Route, handler: H) -> impl Handler<T, Arc<App<S>>>
where
    S: Service,
    H: Handler<T, Arc<App<S>>>,
    T: 'static,
{
    let app = Arc::clone(app);
    handler.layer(layer_fn(move |handler: HandlerService<H, T, Arc<App<S>>>| {
        let app = Arc::clone(&app);
        service_fn(move |request| {
            let (app, mut handler) = (Arc::clone(&app), handler.clone());
            async move { handle_request(app, route, request, &mut |request| handler.call(request).boxed()).await }
        })
    }))
}

/// The methods at a path, as `Allow` says them. Whoever asks by OPTIONS is told just that.
fn allowed_methods(path: &str) -> String {
    let matching = ROUTES.iter().filter(|route| route.path == path);
    let names = matching.map(|route| if route.method == "GET" { "GET, HEAD" } else { route.method });
    names.chain(["OPTIONS"]).collect::<Vec<_>>().join(", ")
}

fn handle_other_method(method: &Method, methods: &str) -> Result<Response, Problem> {
    if method == Method::OPTIONS {
        return options_response(methods);
    }
    let method: String = method.as_str().chars().take(32).collect();
    let detail = format!("{method} is not there for this path. Use {methods}.");
    Err(Problem::new(ProblemKind::MethodNotAllowed, detail)
        .with_header(header::ALLOW, allow_header(methods)?))
}

async fn handle_unknown_path(method: Method, uri: Uri) -> Result<Response, Problem> {
    if method == Method::OPTIONS && uri.path() == "*" {
        options_response(ALL_METHODS)
    } else {
        Err(route_not_found())
    }
}

pub(crate) fn route_not_found() -> Problem {
    let mut paths: Vec<&str> = ROUTES.iter().filter_map(|route| route.documented_path).collect();
    paths.dedup();
    let detail = format!("There are {}. /docs describes them; check the path.", paths.join(", "));
    Problem::new(ProblemKind::NoSuchRoute, detail)
}

/// The answer to OPTIONS where there are these methods.
fn options_response(methods: &str) -> Result<Response, Problem> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response.headers_mut().insert(header::ALLOW, allow_header(methods)?);
    Ok(response)
}

fn allow_header(methods: &str) -> Result<HeaderValue, Problem> {
    HeaderValue::from_str(methods).map_err(|_| Problem::internal("methods that no header can hold"))
}
