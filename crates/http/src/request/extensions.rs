//! What the server and the middleware attach to a request for its handler.

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use listener::{ConnectionShare, Requester};
use service::Access;
use tokio::sync::OwnedMutexGuard;

use crate::problem::{Problem, ProblemKind};
use crate::request::body::{RequestBody, SharedBody};

/// A request extension that describes the client's connection.
#[derive(Clone)]
pub(crate) struct ClientInfo {
    pub address: SocketAddr,
    /// Whether the connection exceeds the per-address limit, in which case every request on it is rejected.
    pub over_connection_limit: bool,
    pub share: Arc<ConnectionShare>,
}

const TOO_MANY_CONNECTIONS_DETAIL: &str = "Your address has reached its connection limit on this node. Reuse \
    those connections, or use another node.";

impl ClientInfo {
    /// Returns the client's address, or `None` if the request did not arrive over a socket.
    pub fn address(parts: &Parts) -> Option<SocketAddr> {
        parts.extensions.get::<ClientInfo>().map(|client| client.address)
    }

    pub fn requester(parts: &Parts) -> Requester {
        let Some(client) = parts.extensions.get::<ClientInfo>() else { return Requester::default() };
        client.share.requester(client.address.ip())
    }

    /// Rejects the request if its connection exceeds the per-address limit.
    pub fn check_connection_limit(parts: &Parts) -> Result<(), Problem> {
        match parts.extensions.get::<ClientInfo>() {
            Some(ClientInfo { over_connection_limit: true, .. }) => {
                Err(Problem::new(ProblemKind::Overloaded, TOO_MANY_CONNECTIONS_DETAIL))
            }
            _ => Ok(()),
        }
    }
}

/// The request extension through which the middleware passes the client's rights and the body to a handler.
#[derive(Clone)]
pub(crate) struct AdmittedRequest {
    pub access: Access,
    /// `None` if the body is empty.
    pub body: Option<SharedBody>,
}

impl AdmittedRequest {
    pub fn from_parts(parts: &Parts) -> Result<&Self, Problem> {
        parts.extensions.get().ok_or_else(|| Problem::internal("the request bypassed the middleware"))
    }
}

impl<S: Sync> FromRequestParts<S> for AdmittedRequest {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        AdmittedRequest::from_parts(parts).cloned()
    }
}

/// Gives a handler exclusive access to the request body. Nothing is read until the handler asks for it.
pub(crate) struct BodyGuard(OwnedMutexGuard<RequestBody>);

impl BodyGuard {
    pub fn from_parts(parts: &Parts) -> Result<Self, Problem> {
        let body = AdmittedRequest::from_parts(parts)?
            .body
            .clone()
            .unwrap_or_else(|| SharedBody::new(Body::empty(), Requester::default()));
        body.try_lock()
            .map(BodyGuard)
            .ok_or_else(|| Problem::internal("the request body was extracted twice"))
    }
}

impl<S: Sync> FromRequestParts<S> for BodyGuard {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        BodyGuard::from_parts(parts)
    }
}

impl Deref for BodyGuard {
    type Target = RequestBody;

    fn deref(&self) -> &RequestBody {
        &self.0
    }
}

impl DerefMut for BodyGuard {
    fn deref_mut(&mut self) -> &mut RequestBody {
        &mut self.0
    }
}
