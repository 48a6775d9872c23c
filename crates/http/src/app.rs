//! The router and what its handlers share: the service, and the limits on what is taken on at once.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::access::{self, Access, AuditLog, AuthRequirement};
use crate::body::{BodyLimits, RequestBody};
use crate::budget::{BodyBudget, BudgetReservation};
use crate::metrics::RequestMetrics;
use crate::middleware::{AllowedHosts, AuthFailureLog};
use crate::problem::{Problem, overloaded};
use crate::routes::build_routes;
use crate::service::{Service, ServiceError};

/// People who are signing in at once: nobody knows yet who they are, so they take no place of others.
const SIGN_INS_MAX: usize = 16;

/// Listings that are streamed at once. Each holds some pages.
const STREAMS_MAX: usize = 64;

/// An answer that goes on asks this often whether its token still holds.
const ACCESS_RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How much the API takes on at once. Beyond it answers 503 and nothing is stored.
#[derive(Debug, Clone)]
pub struct RouterOptions {
    /// By which names clients may call the node.
    pub allowed_hosts: AllowedHosts,
    /// Whether it answers only who shows an access token.
    pub require_access_token: bool,
    /// Whether `/readyz` answers 200 while the node is isolated.
    pub ready_when_isolated: bool,
    /// Whether it is served by HTTPS: then a browser keeps its token for that alone.
    pub https: bool,
    /// Requests at once, 1 or more; `/healthz`, `/readyz` and those that wait for changes aside.
    pub requests_max: usize,
    /// Bytes of bodies held at once, all requests together, and as many again of long answers that clients take slowly. Held at
    /// one value's limit or more.
    pub body_bytes_max: usize,
    /// Longest pause within a body.
    pub body_idle_timeout: Duration,
    /// Longest time for a whole body. The bytes that arrive extend it, so a large body on a slow link is not cut off.
    pub body_total_timeout: Duration,
}

impl Default for RouterOptions {
    /// Any name, no tokens, ready where isolated, plain HTTP, 1,024 requests, 256 MiB of bodies, 30 s of silence, 2 min a body.
    fn default() -> Self {
        RouterOptions {
            allowed_hosts: AllowedHosts::Any,
            require_access_token: false,
            ready_when_isolated: true,
            https: false,
            requests_max: 1_024,
            body_bytes_max: 256 * 1024 * 1024,
            body_idle_timeout: Duration::from_secs(30),
            body_total_timeout: Duration::from_secs(120),
        }
    }
}

/// What every request needs.
pub(crate) struct App<S> {
    pub service: Arc<S>,
    pub options: RouterOptions,
    pub body_limits: BodyLimits,
    pub auth_failure_log: AuthFailureLog,
    pub audit_log: AuditLog,
    /// Places for requests.
    pub request_permits: Arc<Semaphore>,
    pub sign_in_permits: Arc<Semaphore>,
    request_budget: BodyBudget,
    /// For long answers.
    pub response_budget: BodyBudget,
    stream_permits: Arc<Semaphore>,
    pub metrics: RequestMetrics,
}

/// The routes of the API, in front of a service.
pub fn router<S: Service>(service: Arc<S>, mut options: RouterOptions) -> Router {
    let bytes_max = service.limits().value_bytes_max;
    options.requests_max = options.requests_max.clamp(1, Semaphore::MAX_PERMITS);
    let (idle_timeout, total_timeout) = (options.body_idle_timeout, options.body_total_timeout);
    let app = Arc::new(App {
        service,
        body_limits: BodyLimits { bytes_max, idle_timeout, total_timeout },
        auth_failure_log: AuthFailureLog::default(),
        audit_log: AuditLog::default(),
        request_permits: Arc::new(Semaphore::new(options.requests_max)),
        sign_in_permits: Arc::new(Semaphore::new(SIGN_INS_MAX)),
        request_budget: BodyBudget::new(options.body_bytes_max.max(bytes_max)),
        response_budget: BodyBudget::new(options.body_bytes_max.max(bytes_max)),
        stream_permits: Arc::new(Semaphore::new(STREAMS_MAX)),
        metrics: RequestMetrics::default(),
        options,
    });
    build_routes(&app).with_state(app)
}

impl<S: Service> App<S> {
    /// Who sends a request, if such a one may at all.
    pub async fn authorize(&self, required: AuthRequirement, parts: &Parts) -> Result<Access, Problem> {
        if !self.options.require_access_token {
            return Ok(Access::unrestricted());
        }
        match (required, self.authenticate(parts).await) {
            (AuthRequirement::Public | AuthRequirement::Probe | AuthRequirement::SignIn, auth_result) => {
                Ok(auth_result.unwrap_or_else(|_| Access::anonymous()))
            }
            (AuthRequirement::Admin, auth_result) => {
                auth_result.and_then(|access| access.check_admin().map(|()| access))
            }
            (_, auth_result) => auth_result,
        }
    }

    async fn authenticate(&self, parts: &Parts) -> Result<Access, Problem> {
        let access_token = access::extract_access_token(parts, self.options.https)?;
        let access_token =
            access_token.ok_or_else(|| access::unauthorized("No access token came with the request"))?;
        Ok(self.service.authenticate(access_token).await?)
    }

    /// Ends once the token that came with a request holds no more: so must an answer that goes on.
    pub fn wait_for_revocation(&self, parts: &Parts) -> impl Future<Output = ()> + Send + 'static + use<S> {
        let access_token = access::extract_access_token(parts, self.options.https)
            .ok()
            .flatten()
            .filter(|_| self.options.require_access_token)
            .map(str::to_owned);
        let service = Arc::clone(&self.service);
        async move {
            let Some(access_token) = access_token else { return std::future::pending().await };
            loop {
                tokio::time::sleep(ACCESS_RECHECK_INTERVAL).await;
                if matches!(
                    service.authenticate(&access_token).await,
                    Err(ServiceError::BadAccessToken { .. })
                ) {
                    return;
                }
            }
        }
    }

    /// Reads a value. What comes with it is its share of the memory for bodies: hold it as long as the value.
    pub async fn read_value(
        &self,
        body: &mut RequestBody,
    ) -> Result<(bytes::Bytes, BudgetReservation), Problem> {
        self.read_body(body, &self.body_limits).await
    }

    /// The same of another body than a value.
    pub async fn read_body(
        &self,
        body: &mut RequestBody,
        limits: &BodyLimits,
    ) -> Result<(bytes::Bytes, BudgetReservation), Problem> {
        // As it comes: who only announces much would take it from others.
        let mut reservation = self.request_budget.empty_reservation(body.client_ip);
        let bytes =
            body.read_with_budget(limits, |bytes| self.request_budget.grow(&mut reservation, bytes)).await?;
        Ok((bytes, reservation))
    }

    /// How many places for requests are taken, and how many there are.
    pub fn permit_usage(&self) -> (usize, usize) {
        (self.options.requests_max - self.request_permits.available_permits(), self.options.requests_max)
    }

    /// A place among the listings that are streamed, for as long as it is held.
    pub fn try_acquire_stream_permit(&self) -> Result<OwnedSemaphorePermit, Problem> {
        Arc::clone(&self.stream_permits).try_acquire_owned().map_err(|_| overloaded())
    }
}

/// An answer of JSON.
pub(crate) fn json_response(value: &impl serde::Serialize) -> Result<Response, Problem> {
    let body =
        serde_json::to_vec(value).map_err(|error| Problem::internal(format!("writing JSON: {error}")))?;
    let mut response = Response::new(Body::from(body));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}
