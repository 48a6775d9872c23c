//! Takes a request from its connection to its handler. `server` reads it, `dispatch` selects the handler from the table in
//! `routes`, and `middleware` runs around that handler.

mod dispatch;
mod middleware;
#[cfg(test)]
mod openapi;
mod read_limit;
mod route;
mod routes;
mod server;

pub use dispatch::Router;
pub use routes::router;
pub use server::{port, serve};
