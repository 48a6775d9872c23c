//! Selects the endpoint for a request's path and method.
//!
//! axum's router does the same, but it also copies the parameters of the path, which the handlers decode themselves, and it
//! boxes each request twice more.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::extract::Request;
use axum::http::Method;
use axum::response::Response;
use futures_util::future::BoxFuture;

pub(crate) type ResponseFuture = BoxFuture<'static, Result<Response, Infallible>>;

/// A handler inside the middleware.
pub(crate) type Endpoint = Box<dyn Fn(Request) -> ResponseFuture + Send + Sync>;

/// The endpoints of one path.
pub(crate) struct PathEndpoints {
    pub by_method: Vec<(&'static str, Endpoint)>,
    pub for_other_methods: Endpoint,
}

/// Serves the requests of the API.
#[derive(Clone)]
pub struct Router(Arc<Endpoints>);

struct Endpoints {
    by_path: matchit::Router<PathEndpoints>,
    for_other_paths: Endpoint,
}

impl Router {
    pub(crate) fn new(by_path: matchit::Router<PathEndpoints>, for_other_paths: Endpoint) -> Self {
        Self(Arc::new(Endpoints { by_path, for_other_paths }))
    }

    pub(crate) fn dispatch(&self, request: Request) -> ResponseFuture {
        self.endpoint_for(request.uri().path(), request.method())(request)
    }

    fn endpoint_for(&self, path: &str, method: &Method) -> &Endpoint {
        let Ok(found) = self.0.by_path.at(path) else { return &self.0.for_other_paths };
        let method = if method == Method::HEAD { "GET" } else { method.as_str() };
        let row = found.value.by_method.iter().find(|(name, _)| *name == method);
        row.map_or(&found.value.for_other_methods, |(_, endpoint)| endpoint)
    }
}

impl fmt::Debug for Router {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Router")
    }
}

impl tower::Service<Request> for Router {
    type Response = Response;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> ResponseFuture {
        self.dispatch(request)
    }
}
