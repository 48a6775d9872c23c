//! The router and what its handlers share: the service, and the limits on what is taken on at once.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::access::{self, Access, AuditLog, Required};
use crate::body::{BodyLimits, Inbound};
use crate::budget::{BodyBudget, BudgetShare};
use crate::layers::{Hosts, RefusalLog};
use crate::metrics::RequestMetrics;
use crate::problem::{Problem, overloaded};
use crate::routes::routes;
use crate::service::{Service, ServiceError};

/// People who are signing in at once: nobody knows yet who they are, so they take no place of others.
const SIGN_INS_MAX: usize = 16;

/// Listings that are streamed at once. Each holds some pages.
const STREAMS_MAX: usize = 64;

/// An answer that goes on asks this often whether its token still holds.
const TOKEN_EVERY: Duration = Duration::from_secs(5);

/// How much the API takes on at once. Beyond it answers 503 and nothing is stored.
#[derive(Debug, Clone)]
pub struct RouterOptions {
    /// By which names clients may call the node.
    pub hosts: Hosts,
    /// Whether it answers only who shows an access token.
    pub tokens: bool,
    /// Whether `/readyz` answers 200 while the node is isolated.
    pub ready_isolated: bool,
    /// Whether it is served by HTTPS: then a browser keeps its token for that alone.
    pub secure: bool,
    /// Requests at once, 1 or more; `/healthz`, `/readyz` and those that wait for changes aside.
    pub requests_max: usize,
    /// Bytes of bodies held at once, all requests together, and as many again of long answers that clients take slowly. Held at
    /// one value's limit or more.
    pub body_bytes_max: usize,
    /// Longest pause within a body.
    pub body_idle_max: Duration,
    /// Longest time for a whole body. The bytes that arrive extend it, so a large body on a slow link is not cut off.
    pub body_time_max: Duration,
}

impl Default for RouterOptions {
    /// Any name, no tokens, ready where isolated, plain HTTP, 1,024 requests, 256 MiB of bodies, 30 s of silence, 2 min a body.
    fn default() -> Self {
        RouterOptions {
            hosts: Hosts::Any,
            tokens: false,
            ready_isolated: true,
            secure: false,
            requests_max: 1_024,
            body_bytes_max: 256 * 1024 * 1024,
            body_idle_max: Duration::from_secs(30),
            body_time_max: Duration::from_secs(120),
        }
    }
}

/// What every request needs.
pub(crate) struct App<S> {
    pub service: Arc<S>,
    pub options: RouterOptions,
    pub body_limits: BodyLimits,
    pub refusals: RefusalLog,
    pub audit: AuditLog,
    /// Places for requests.
    pub requests: Arc<Semaphore>,
    pub sign_ins: Arc<Semaphore>,
    bodies: BodyBudget,
    /// For long answers.
    pub answers: BodyBudget,
    streams: Arc<Semaphore>,
    pub metrics: RequestMetrics,
}

/// The routes of the API, in front of a service.
pub fn router<S: Service>(service: Arc<S>, mut options: RouterOptions) -> Router {
    let bytes_max = service.limits().value_bytes_max;
    options.requests_max = options.requests_max.clamp(1, Semaphore::MAX_PERMITS);
    let (idle_max, time_max) = (options.body_idle_max, options.body_time_max);
    let app = Arc::new(App {
        service,
        body_limits: BodyLimits { bytes_max, idle_max, time_max },
        refusals: RefusalLog::default(),
        audit: AuditLog::default(),
        requests: Arc::new(Semaphore::new(options.requests_max)),
        sign_ins: Arc::new(Semaphore::new(SIGN_INS_MAX)),
        bodies: BodyBudget::new(options.body_bytes_max.max(bytes_max)),
        answers: BodyBudget::new(options.body_bytes_max.max(bytes_max)),
        streams: Arc::new(Semaphore::new(STREAMS_MAX)),
        metrics: RequestMetrics::default(),
        options,
    });
    routes(&app).with_state(app)
}

impl<S: Service> App<S> {
    /// Who sends a request, if such a one may at all.
    pub async fn access(&self, required: Required, parts: &Parts) -> Result<Access, Problem> {
        if !self.options.tokens {
            return Ok(Access::everything());
        }
        match (required, self.known(parts).await) {
            (Required::Nothing | Required::Probe | Required::SignIn, known) => {
                Ok(known.unwrap_or_else(|_| Access::nobody()))
            }
            (Required::Admin, known) => known.and_then(|access| access.admin().map(|()| access)),
            (_, known) => known,
        }
    }

    async fn known(&self, parts: &Parts) -> Result<Access, Problem> {
        let token = access::shown(parts, self.options.secure)?;
        let token = token.ok_or_else(|| access::unauthorized("No access token came with the request"))?;
        Ok(self.service.access(token).await?)
    }

    /// Ends once the token that came with a request holds no more: so must an answer that goes on.
    pub fn token_ends(&self, parts: &Parts) -> impl Future<Output = ()> + Send + 'static + use<S> {
        let token = access::shown(parts, self.options.secure)
            .ok()
            .flatten()
            .filter(|_| self.options.tokens)
            .map(str::to_owned);
        let service = Arc::clone(&self.service);
        async move {
            let Some(token) = token else { return std::future::pending().await };
            loop {
                tokio::time::sleep(TOKEN_EVERY).await;
                if matches!(service.access(&token).await, Err(ServiceError::BadToken { .. })) {
                    return;
                }
            }
        }
    }

    /// Reads a value. What comes with it is its share of the memory for bodies: hold it as long as the value.
    pub async fn read_value(&self, body: &mut Inbound) -> Result<(bytes::Bytes, BudgetShare), Problem> {
        self.read_body(body, &self.body_limits).await
    }

    /// The same of another body than a value.
    pub async fn read_body(
        &self,
        body: &mut Inbound,
        limits: &BodyLimits,
    ) -> Result<(bytes::Bytes, BudgetShare), Problem> {
        // As it comes: who only announces much would take it from others.
        let mut share = self.bodies.share(body.caller);
        let bytes = body.read_sharing(limits, |bytes| self.bodies.grow(&mut share, bytes)).await?;
        Ok((bytes, share))
    }

    /// How many places for requests are taken, and how many there are.
    pub fn places(&self) -> (usize, usize) {
        (self.options.requests_max - self.requests.available_permits(), self.options.requests_max)
    }

    /// A place among the listings that are streamed, for as long as it is held.
    pub fn place_to_stream(&self) -> Result<OwnedSemaphorePermit, Problem> {
        Arc::clone(&self.streams).try_acquire_owned().map_err(|_| overloaded())
    }
}

/// An answer of JSON.
pub(crate) fn json(value: &impl serde::Serialize) -> Result<Response, Problem> {
    let body =
        serde_json::to_vec(value).map_err(|error| Problem::internal(format!("writing JSON: {error}")))?;
    let mut response = Response::new(Body::from(body));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}
