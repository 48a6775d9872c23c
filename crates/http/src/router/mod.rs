//! Takes a request from its connection, through the middleware, to its handler.

pub(crate) mod middleware;
pub(crate) mod read_limit;
pub(crate) mod routes;
pub(crate) mod server;
