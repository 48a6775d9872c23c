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

use crate::access::Required;
use crate::app::App;
use crate::layers::observe;
use crate::metrics::Kind;
use crate::problem::{Problem, ProblemKind};
use crate::service::Service;
use crate::target::names;
use crate::{batch, cluster, dashboard, kv, list, metrics, openapi, tokens, transfer, tree, watch};

/// A row has the method and the path, what a request must show, as what it is counted, and its handler.
macro_rules! routes {
    ($($method:ident $path:literal $required:ident $kind:ident $handler:expr $(, $how:ident($($shown:literal)?))?;)*) => {
        /// Every request.
        pub(crate) const ROUTES: &[Route] = &[$(
            Route::new(stringify!($method), $path, Required::$required, Kind::$kind)$(.$how($($shown)?))?,
        )*];

        fn with_handlers<S: Service>(app: &Arc<App<S>>, router: Router<Arc<App<S>>>) -> Router<Arc<App<S>>> {
            let mut routes = ROUTES.iter().copied();
            let mut next = || routes.next().unwrap_or(NOWHERE);
            router$(.route($path, on(MethodFilter::$method, layered(app, next(), $handler))))*
        }
    };
}

routes! {
    GET    "/"                     Page    Cluster     dashboard::dashboard::<S>;
    GET    "/dashboard/{page}"     Page    Cluster     dashboard::dashboard::<S>, part();
    GET    "/dashboard/sign-in"    SignIn  Cluster     dashboard::sign_in_page, part();
    POST   "/dashboard/sign-in"    SignIn  Cluster     dashboard::sign_in::<S>, part();
    // The key is all that follows, so the router's name for it is another one than people's.
    PUT    "/v1/kv/{*key}"         Keys    Put         kv::put::<S>, shown("/v1/kv/{key}");
    GET    "/v1/kv/{*key}"         Keys    Get         kv::get::<S>, shown("/v1/kv/{key}");
    DELETE "/v1/kv/{*key}"         Keys    Delete      kv::delete::<S>, shown("/v1/kv/{key}");
    // A key without a byte, to be told so.
    PUT    "/v1/kv/"               Keys    Put         kv::put::<S>, part();
    GET    "/v1/kv/"               Keys    Get         kv::get::<S>, part();
    DELETE "/v1/kv/"               Keys    Delete      kv::delete::<S>, part();
    // With `?key=` the last two are about that key, as the first one is.
    PUT    "/v1/kv"                Keys    Put         kv::put::<S>;
    GET    "/v1/kv"                Keys    List        list::list::<S>;
    DELETE "/v1/kv"                Keys    DeleteRange list::delete::<S>;
    POST   "/v1/batch"             Keys    Batch       batch::batch::<S>;
    GET    "/v1/watch"             Keys    Watch       watch::watch::<S>;
    GET    "/v1/cluster"           Token   Cluster     cluster::cluster::<S>;
    GET    "/v1/cluster/agreement" Token   Cluster     cluster::agreement::<S>;
    // To ask how far a node is that leaves reads all its keys.
    GET    "/v1/cluster/leave"     Admin   Cluster     cluster::leaving::<S>;
    POST   "/v1/cluster/leave"     Admin   Cluster     cluster::leave::<S>;
    POST   "/v1/cluster/evict"     Admin   Cluster     cluster::evict::<S>;
    GET    "/v1/repairs"           Token   Cluster     cluster::repairs::<S>;
    POST   "/v1/repairs"           Admin   Cluster     cluster::repair::<S>;
    GET    "/v1/drills"            Token   Cluster     cluster::drills::<S>;
    POST   "/v1/drills"            Admin   Cluster     cluster::isolate::<S>;
    GET    "/v1/tree"              Admin   Cluster     tree::tree::<S>;
    GET    "/v1/tree/"             Admin   Cluster     tree::tree::<S>, part();
    GET    "/v1/tree/{path}"       Admin   Cluster     tree::tree::<S>;
    GET    "/v1/tokens"            Admin   Cluster     tokens::tokens::<S>;
    POST   "/v1/tokens"            Admin   Cluster     tokens::make::<S>;
    DELETE "/v1/tokens/{name}"     Admin   Cluster     tokens::revoke::<S>;
    GET    "/v1/export"            Admin   Export      transfer::export::<S>;
    POST   "/v1/import"            Admin   Import      transfer::import::<S>;
    GET    "/metrics"              Token   Probe       metrics::metrics::<S>;
    GET    "/healthz"              Probe   Probe       cluster::health;
    GET    "/readyz"               Probe   Probe       cluster::ready::<S>;
    GET    "/openapi.json"         Nothing Cluster     openapi::document;
    GET    "/docs"                 Nothing Cluster     openapi::page;
    GET    "/docs/"                Nothing Cluster     openapi::page, part();
    GET    "/docs/{file}"          Nothing Cluster     openapi::page, part();
}

/// What answers where there is no path.
const NOWHERE: Route = Route::new("", "", Required::Nothing, Kind::Unknown);

/// What a node takes at one path or another: `OPTIONS *` asks for that.
const ANYWHERE: &str = "GET, HEAD, PUT, POST, DELETE, OPTIONS";

/// What the table says of a request beside its handler.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Route {
    pub method: &'static str,
    /// As the router matches it.
    path: &'static str,
    /// As people read it; `None` where it is a part of another.
    pub shown: Option<&'static str>,
    pub required: Required,
    kind: Kind,
}

impl Route {
    const fn new(method: &'static str, path: &'static str, required: Required, kind: Kind) -> Route {
        Route { method, path, shown: Some(path), required, kind }
    }

    const fn shown(self, path: &'static str) -> Route {
        Route { shown: Some(path), ..self }
    }

    const fn part(self) -> Route {
        Route { shown: None, ..self }
    }

    /// The path for spans.
    pub fn name(&self) -> &'static str {
        self.shown.unwrap_or(self.path)
    }

    /// As what a request is counted. Of those for keys the query says it, too.
    pub fn kind(&self, parts: &Parts) -> Kind {
        let query = parts.uri.query();
        match self.kind {
            // Most have no query, and no time to lose by a look into it.
            Kind::Get | Kind::List if query.is_some() && names(query, &["wait"]) => Kind::Wait,
            Kind::List if names(query, &["key"]) => Kind::Get,
            Kind::DeleteRange if !list::names_a_range(query) => Kind::Delete,
            kind => kind,
        }
    }

    /// Whether a browser follows it by itself, as its `EventSource` does.
    pub fn is_followed(&self) -> bool {
        self.kind == Kind::Watch || self.required == Required::Page
    }
}

/// Every request's handler in its layer, and an answer where there is none.
pub(crate) fn routes<S: Service>(app: &Arc<App<S>>) -> Router<Arc<App<S>>> {
    let mut router = with_handlers(app, Router::new().fallback(layered(app, NOWHERE, nowhere)));
    let mut paths: Vec<Route> = ROUTES.to_vec();
    paths.sort_by_key(|route| route.path);
    paths.dedup_by_key(|route| route.path);
    for route in paths {
        let methods = methods(route.path);
        let other = move |method: Method| std::future::ready(no_method(&method, &methods));
        let route = Route { required: Required::Nothing, kind: Kind::Unknown, ..route };
        router = router.route(route.path, MethodRouter::new().fallback(layered(app, route, other)));
    }
    router
}

/// A handler in the layer that all have. It is one, of plain functions: two of `from_fn_with_state` are boxed and cloned at each request,
/// and add a quarter to what a GET costs the router. The handler's future alone is boxed, so that the layer is compiled once.
fn layered<S, H, T>(app: &Arc<App<S>>, route: Route, handler: H) -> impl Handler<T, Arc<App<S>>>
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
            async move { observe(app, route, request, &mut |request| handler.call(request).boxed()).await }
        })
    }))
}

/// The methods at a path, as `Allow` says them. Whoever asks by OPTIONS is told just that.
fn methods(path: &str) -> String {
    let here = ROUTES.iter().filter(|route| route.path == path);
    let names = here.map(|route| if route.method == "GET" { "GET, HEAD" } else { route.method });
    names.chain(["OPTIONS"]).collect::<Vec<_>>().join(", ")
}

fn no_method(method: &Method, methods: &str) -> Result<Response, Problem> {
    if method == Method::OPTIONS {
        return options(methods);
    }
    let method: String = method.as_str().chars().take(32).collect();
    let detail = format!("{method} is not there for this path. Use {methods}.");
    Err(Problem::new(ProblemKind::MethodNotAllowed, detail).with(header::ALLOW, allow(methods)?))
}

async fn nowhere(method: Method, uri: Uri) -> Result<Response, Problem> {
    if method == Method::OPTIONS && uri.path() == "*" { options(ANYWHERE) } else { Err(no_route()) }
}

pub(crate) fn no_route() -> Problem {
    let mut paths: Vec<&str> = ROUTES.iter().filter_map(|route| route.shown).collect();
    paths.dedup();
    let detail = format!("There are {}. /docs describes them; check the path.", paths.join(", "));
    Problem::new(ProblemKind::NoSuchRoute, detail)
}

/// The answer to OPTIONS where there are these methods.
fn options(methods: &str) -> Result<Response, Problem> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response.headers_mut().insert(header::ALLOW, allow(methods)?);
    Ok(response)
}

fn allow(methods: &str) -> Result<HeaderValue, Problem> {
    HeaderValue::from_str(methods).map_err(|_| Problem::internal("methods that no header can hold"))
}
