//! Takes a request from its connection to its handler. `server` reads it, the table in `routes` selects the handler, and
//! `middleware` runs around that handler.

mod middleware;
#[cfg(test)]
mod openapi;
mod read_limit;
mod route;
mod routes;
mod server;

pub use routes::router;
pub use server::{port, serve};
