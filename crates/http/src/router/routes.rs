//! The route table. The router is built from it, and a test checks the OpenAPI document against it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, any_service, on_service};
use futures_util::future::BoxFuture;
use service::{Service, ServiceHandle};

use crate::dashboard;
use crate::handlers::{
    access_tokens, batch, cluster, discovery, docs, followers, forwarded_redis, history, kv, list, metrics,
    quotas, reports, roster, transfer, tree, update, usage, watch,
};
use crate::problem::{Problem, ProblemKind};
use crate::request::access::AuthRequirement;
use crate::router::middleware::handle_request;
use crate::router::route::Route;
use crate::state::app::{App, RouterOptions};
use crate::state::metrics::RequestKind;

/// Defines `ROUTES` and `handlers`. Each row has a method, a path, an `AuthRequirement`, a `RequestKind`
/// for metrics, a handler and, optionally, a `Route` builder method.
macro_rules! routes {
    ($($method:ident $path:literal $auth:ident $kind:ident $handler:expr $(, $builder:ident($($argument:literal)?))?;)*) => {
        pub(crate) const ROUTES: &[Route] = &[$(
            Route::new(stringify!($method), $path, AuthRequirement::$auth, RequestKind::$kind)$(.$builder($($argument)?))?,
        )*];

        /// Returns the method and the handler of each row.
        fn handlers<S: Service>() -> Vec<(MethodFilter, ErasedHandler<S>)> {
            vec![$((MethodFilter::$method, erase($handler))),*]
        }
    };
}

// The request kind `Cluster` covers all administrative requests and web pages, and the kind `Probe` covers
// health checks and metrics scrapes. The `AuthRequirement` named `Probe` is for health checks only.
routes! {
    GET    "/"                     DashboardPage  Cluster     dashboard::dashboard::<S>;
    GET    "/dashboard/{page}"     DashboardPage  Cluster     dashboard::dashboard::<S>, undocumented();
    // The key is the whole rest of the path. The OpenAPI document shows the path without the router's
    // wildcard syntax.
    PUT    "/v1/kv/{*key}"         KeyAccess      Put         kv::put::<S>, documented_as("/v1/kv/{key}");
    GET    "/v1/kv/{*key}"         KeyAccess      Get         kv::get::<S>, documented_as("/v1/kv/{key}");
    DELETE "/v1/kv/{*key}"         KeyAccess      Delete      kv::delete::<S>, documented_as("/v1/kv/{key}");
    PATCH  "/v1/kv/{*key}"         KeyAccess      Patch       update::patch::<S>, documented_as("/v1/kv/{key}");
    // These routes exist so that an empty key gets a specific error.
    PUT    "/v1/kv/"               KeyAccess      Put         kv::put::<S>, undocumented();
    GET    "/v1/kv/"               KeyAccess      Get         kv::get::<S>, undocumented();
    DELETE "/v1/kv/"               KeyAccess      Delete      kv::delete::<S>, undocumented();
    PATCH  "/v1/kv/"               KeyAccess      Patch       update::patch::<S>, undocumented();
    // PUT and PATCH require `?key=`. GET and DELETE operate on one key with `?key=`, and on a range without it.
    PUT    "/v1/kv"                KeyAccess      Put         kv::put::<S>;
    PATCH  "/v1/kv"                KeyAccess      Patch       update::patch::<S>;
    GET    "/v1/kv"                KeyAccess      List        list::list::<S>;
    DELETE "/v1/kv"                KeyAccess      DeleteRange list::delete::<S>;
    GET    "/v1/usage"             KeyAccess      List        usage::usage::<S>;
    POST   "/v1/batch"             KeyAccess      Batch       batch::run_batch::<S>;
    GET    "/v1/watch"             KeyAccess      Watch       watch::watch::<S>;
    GET    "/v1/discovery/prometheus" KeyAccess   List        discovery::prometheus::<S>;
    GET    "/v1/cluster"           AnyAccessToken Cluster     cluster::cluster::<S>;
    // `agreement` reports when each pair of members was last in sync.
    GET    "/v1/cluster/agreement" AnyAccessToken Cluster     cluster::agreement::<S>;
    GET    "/v1/cluster/endpoints" AnyAccessToken Cluster     cluster::endpoints::<S>;
    // This GET needs an admin token because it scans all keys.
    GET    "/v1/cluster/leave"     Admin          Cluster     cluster::leave_status::<S>;
    POST   "/v1/cluster/leave"     Admin          Cluster     cluster::leave::<S>;
    POST   "/v1/cluster/evict"     Admin          Cluster     cluster::evict::<S>;
    GET    "/v1/repairs"           AnyAccessToken Cluster     cluster::repairs::<S>;
    POST   "/v1/repairs"           Admin          Cluster     cluster::start_repair::<S>;
    // A drill is a simulated network partition. `isolate` starts one by disconnecting this node.
    GET    "/v1/drills"            AnyAccessToken Cluster     cluster::drills::<S>;
    POST   "/v1/drills"            Admin          Cluster     cluster::isolate::<S>;
    // A follower upgrades its connection at `/v1/follow`.
    GET    "/v1/follow"            Follower       Cluster     followers::follow::<S>;
    POST   "/v1/follow/redis"      KeyAccess      Batch       forwarded_redis::run::<S>, undocumented();
    GET    "/v1/followers"         AnyAccessToken Cluster     followers::followers::<S>;
    GET    "/v1/followers/roster"  AnyAccessToken Cluster     roster::list::<S>;
    GET    "/v1/followers/wait"    AnyAccessToken Wait        roster::wait::<S>;
    POST   "/v1/followers/forget"  Admin          Cluster     roster::forget::<S>;
    POST   "/v1/followers/reset"   Admin          Cluster     followers::reset::<S>;
    GET    "/v1/reports/{name}"    KeyAccess      Cluster     reports::list::<S>;
    PUT    "/v1/reports/{name}/{agent}" KeyAccess Cluster     reports::put::<S>;
    GET    "/v1/tree"              Admin          Cluster     tree::tree::<S>;
    GET    "/v1/tree/"             Admin          Cluster     tree::tree::<S>, undocumented();
    GET    "/v1/tree/{path}"       Admin          Cluster     tree::tree::<S>;
    GET    "/v1/tokens"            Admin          Cluster     access_tokens::list::<S>;
    POST   "/v1/tokens"            Admin          Cluster     access_tokens::create::<S>;
    DELETE "/v1/tokens/{name}"     Admin          Cluster     access_tokens::revoke::<S>;
    POST   "/v1/tokens/{name}/rotate" Admin       Cluster     access_tokens::rotate::<S>;
    GET    "/v1/quotas"            Admin          Cluster     quotas::list::<S>;
    PUT    "/v1/quotas"            Admin          Cluster     quotas::set::<S>;
    DELETE "/v1/quotas"            Admin          Cluster     quotas::remove::<S>;
    GET    "/v1/export"            KeyAccess      Export      transfer::export::<S>;
    POST   "/v1/import"            Admin          Import      transfer::import::<S>;
    POST   "/v1/recover"           Admin          Import      transfer::recover::<S>;
    GET    "/v1/history"           Admin          Cluster     history::list::<S>;
    POST   "/v1/history/purge"     Admin          Cluster     history::purge::<S>;
    POST   "/v1/history/restore"   Admin          Import      history::restore::<S>;
    GET    "/v1/history/values"    Admin          Cluster     history::values::<S>;
    POST   "/v1/undo"              Admin          Import      history::undo::<S>;
    GET    "/metrics"              AnyAccessToken Probe       metrics::all_metrics::<S>;
    GET    "/healthz"              Probe          Probe       cluster::health;
    GET    "/readyz"               Probe          Probe       cluster::ready::<S>;
    GET    "/openapi.json"         Public         Cluster     docs::serve_document;
    GET    "/docs"                 Public         Cluster     docs::serve_docs;
    GET    "/docs/"                Public         Cluster     docs::serve_docs, undocumented();
    GET    "/docs/{file}"          Public         Cluster     docs::serve_docs, undocumented();
}

/// The route of requests that match no path.
const FALLBACK_ROUTE: Route = Route::new("", "", AuthRequirement::Public, RequestKind::Unknown);

/// The methods that at least one path supports, for the response to `OPTIONS *`.
const ALL_METHODS: &str = "GET, HEAD, PUT, POST, PATCH, DELETE, OPTIONS";

/// Returns a router that serves the API for `service`.
pub fn router<S: Service>(service: ServiceHandle<S>, options: RouterOptions) -> Router {
    let mut documented_paths: Vec<&str> = ROUTES.iter().filter_map(|route| route.documented_path).collect();
    documented_paths.dedup();
    let app = Arc::new(App::new(service, options, documented_paths));
    let mut router = Router::new();
    let mut paths = BTreeSet::new();
    for (&route, (method, handler)) in ROUTES.iter().zip(handlers()) {
        router = router.route(route.path, on_service(method, with_middleware(&app, route, handler)));
        if paths.insert(route.path) {
            router = router.route(route.path, endpoint_for_other_methods(&app, route));
        }
    }
    // Without `any_service`, the router would leave the body in the response to a HEAD request.
    router.fallback_service(any_service(with_middleware(
        &app,
        FALLBACK_ROUTE,
        erase(handle_unknown_path::<S>),
    )))
}

/// Returns the endpoint for the methods that have no row for the path of `route`.
fn endpoint_for_other_methods<S: Service>(app: &Arc<App<S>>, route: Route) -> MethodRouter {
    let methods = allowed_methods(route.path);
    let handler = erase(move |method: Method| std::future::ready(handle_unrouted_method(&method, &methods)));
    let route = Route { auth: AuthRequirement::Public, kind: RequestKind::Unknown, ..route };
    any_service(with_middleware(app, route, handler))
}

/// A handler without its type, so that the middleware is compiled once rather than once per handler.
type ErasedHandler<S> = Box<dyn Fn(Request, Arc<App<S>>) -> BoxFuture<'static, Response> + Send + Sync>;

fn erase<S: Service, T>(
    handler: impl Handler<T, Arc<App<S>>, Future = BoxFuture<'static, Response>>,
) -> ErasedHandler<S> {
    Box::new(move |request, app| handler.clone().call(request, app))
}

/// Wraps a handler in the middleware.
///
/// The middleware is a function rather than a layer, because the router clones and boxes each layer for each
/// request.
fn with_middleware<S: Service>(
    app: &Arc<App<S>>,
    route: Route,
    handler: ErasedHandler<S>,
) -> impl tower::Service<Request, Response = Response, Error = Infallible, Future: Send + 'static> + Clone + use<S>
{
    let shared = Arc::new((Arc::clone(app), route, handler));
    tower::service_fn(move |request| {
        let shared = Arc::clone(&shared);
        async move {
            let (app, route, handler) = &*shared;
            Ok(handle_request(app, *route, request, &mut |request| handler(request, Arc::clone(app))).await)
        }
    })
}

/// Returns the value of the `Allow` header for a path.
fn allowed_methods(path: &str) -> String {
    let path_routes = ROUTES.iter().filter(|route| route.path == path);
    let method_names =
        path_routes.map(|route| if route.method == "GET" { "GET, HEAD" } else { route.method });
    method_names.chain(["OPTIONS"]).collect::<Vec<_>>().join(", ")
}

/// Handles a method that has no row for this path in the route table: answers OPTIONS, and rejects the rest.
fn handle_unrouted_method(method: &Method, methods: &str) -> Result<Response, Problem> {
    if method == Method::OPTIONS {
        return options_response(methods);
    }
    let method: String = method.as_str().chars().take(32).collect();
    let detail = format!("This path does not support {method}. Use {methods}.");
    Err(Problem::new(ProblemKind::MethodNotAllowed, detail)
        .with_header(header::ALLOW, allow_header(methods)?))
}

async fn handle_unknown_path<S: Service>(
    State(app): State<Arc<App<S>>>,
    method: Method,
    uri: Uri,
) -> Result<Response, Problem> {
    if method == Method::OPTIONS && uri.path() == "*" {
        options_response(ALL_METHODS)
    } else {
        Err(app.route_not_found())
    }
}

fn options_response(methods: &str) -> Result<Response, Problem> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response.headers_mut().insert(header::ALLOW, allow_header(methods)?);
    Ok(response)
}

fn allow_header(methods: &str) -> Result<HeaderValue, Problem> {
    HeaderValue::from_str(methods).map_err(|_| Problem::internal("invalid Allow header value"))
}
