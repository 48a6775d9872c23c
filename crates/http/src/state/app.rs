//! The service and the resource limits, which the middleware and all handlers share.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRef;
use axum::http::request::Parts;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use listener::{BudgetReservation, ClientDrain, LogThrottle, RequestLimits};
use service::{Access, Resource, Service, ServiceHandle, SharePermit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::headers::{AS_OF, STALE, timestamp_header};
use crate::problem::{Problem, ProblemKind, overloaded};
use crate::request::access::{self, AuthRequirement};
use crate::request::body::{BodyLimits, RequestBody};
use crate::request::host::AllowedHosts;
use crate::state::audit::AuditLog;
use crate::state::metrics::RequestMetrics;

/// The maximum number of concurrent [streams](Resource::Streams). A streaming listing buffers a few pages of keys.
pub const STREAMS_MAX: usize = 64;

/// Admin tokens have this many further streams, because other tokens can hold all of the others.
const ADMIN_STREAMS_MAX: usize = 4;

/// The minimum time between two log lines about rejected access tokens or host names. `/metrics` still counts
/// every rejection.
const AUTH_FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum time between two log lines about values that service discovery has skipped.
const DISCOVERY_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Access settings and resource limits of the API. A request that arrives when the node is at capacity gets a
/// 503 and stores nothing.
#[derive(Debug, Clone)]
pub struct RouterOptions {
    /// The host names that clients may use to address the node.
    pub allowed_hosts: AllowedHosts,
    /// Whether `/readyz` returns 200 while the node cannot reach any other member.
    pub ready_when_isolated: bool,
    /// Makes `/readyz` return 503 during a drain.
    pub client_drain: ClientDrain,
    /// The limits on concurrent requests and their memory. Health probes, watches and long polls need no permit.
    pub limits: RequestLimits,
    /// The maximum time between two chunks of a request body.
    pub body_idle_timeout: Duration,
    /// The initial time limit for a whole request body. The limit grows as bytes arrive, so that a large
    /// upload on a slow link does not time out.
    pub body_total_timeout: Duration,
    /// The node's zone.
    pub zone: Option<String>,
    /// Runs the Redis commands that followers forward.
    pub redis_executor: Option<Arc<dyn service::RedisExecutor>>,
}

impl Default for RouterOptions {
    fn default() -> Self {
        RouterOptions {
            allowed_hosts: AllowedHosts::Any,
            ready_when_isolated: true,
            zone: None,
            client_drain: ClientDrain::default(),
            limits: RequestLimits::default(),
            body_idle_timeout: Duration::from_secs(30),
            body_total_timeout: Duration::from_secs(120),
            redis_executor: None,
        }
    }
}

/// The state shared by all request handlers.
pub(crate) struct App<S> {
    pub service: ServiceHandle<S>,
    pub options: RouterOptions,
    pub body_limits: BodyLimits,
    pub auth_failure_throttle: LogThrottle,
    pub discovery_throttle: LogThrottle,
    pub audit_log: AuditLog,
    stream_permits: Arc<Semaphore>,
    admin_stream_permits: Arc<Semaphore>,
    pub metrics: RequestMetrics,
    /// The paths of the API, which the response to an unknown path lists.
    documented_paths: Vec<&'static str>,
}

impl<S> FromRef<Arc<App<S>>> for BodyLimits {
    fn from_ref(app: &Arc<App<S>>) -> Self {
        app.body_limits
    }
}

impl<S: Service> App<S> {
    pub fn new(
        service: ServiceHandle<S>,
        options: RouterOptions,
        documented_paths: Vec<&'static str>,
    ) -> Self {
        let body_limits = BodyLimits {
            bytes_max: service.limits().value_bytes_max,
            idle_timeout: options.body_idle_timeout,
            total_timeout: options.body_total_timeout,
        };
        App {
            service,
            options,
            body_limits,
            auth_failure_throttle: LogThrottle::new(AUTH_FAILURE_LOG_INTERVAL),
            discovery_throttle: LogThrottle::new(DISCOVERY_LOG_INTERVAL),
            audit_log: AuditLog::default(),
            stream_permits: Arc::new(Semaphore::new(STREAMS_MAX)),
            admin_stream_permits: Arc::new(Semaphore::new(ADMIN_STREAMS_MAX)),
            metrics: RequestMetrics::default(),
            documented_paths,
        }
    }

    pub fn route_not_found(&self) -> Problem {
        let paths = self.documented_paths.join(", ");
        let detail = format!("Check the path. The valid paths are {paths}; /docs describes them.");
        Problem::new(ProblemKind::NoSuchRoute, detail)
    }

    /// Authenticates the request and checks that the client meets the route's requirement.
    pub async fn authorize(&self, required: AuthRequirement, parts: &Parts) -> Result<Access, Problem> {
        if !self.service.requires_access_token() || required == AuthRequirement::Follower {
            return Ok(self.service.unauthenticated_access());
        }
        match (required, self.authenticate(parts).await) {
            // These routes need no access token, so an invalid one is ignored.
            (AuthRequirement::Public | AuthRequirement::Probe, auth_result) => {
                Ok(auth_result.unwrap_or_else(|_| self.service.unauthenticated_access()))
            }
            (AuthRequirement::Admin, auth_result) => {
                let access = auth_result?;
                access.check_admin()?;
                Ok(access)
            }
            // Access to particular keys is checked later, once the keys are known.
            (AuthRequirement::KeyAccess, auth_result) => {
                let access = auth_result?;
                access.check_admitted()?;
                Ok(access)
            }
            (_, auth_result) => {
                let access = auth_result?;
                access.check_authenticated()?;
                Ok(access)
            }
        }
    }

    async fn authenticate(&self, parts: &Parts) -> Result<Access, Problem> {
        match access::bearer_token(&parts.headers)? {
            Some(access_token) => Ok(self.service.authenticate(access_token).await?),
            None => Ok(self.service.unauthenticated_access()),
        }
    }

    /// Reads a value from the request body, and reserves memory for it from the request budget. The caller
    /// must keep the returned reservation for as long as it keeps the value.
    pub async fn read_value(
        &self,
        body: &mut RequestBody,
    ) -> Result<(bytes::Bytes, BudgetReservation), Problem> {
        self.read_body(body, &self.body_limits).await
    }

    /// Like `read_value`, but with custom limits.
    pub async fn read_body(
        &self,
        body: &mut RequestBody,
        limits: &BodyLimits,
    ) -> Result<(bytes::Bytes, BudgetReservation), Problem> {
        // Memory is reserved as bytes arrive. Otherwise a client could exhaust the budget just by declaring a
        // large `Content-Length`.
        let budget = &self.options.limits.request_memory;
        let mut reservation = budget.empty_reservation(body.requester.clone());
        let bytes = body.read_with_budget(limits, |bytes| Ok(budget.grow(&mut reservation, bytes)?)).await?;
        Ok((bytes, reservation))
    }

    /// Samples the time for `Mangrove-As-Of`. Call this before the read, because a later time could cover a
    /// write that the read missed.
    pub fn as_of(&self) -> AsOf {
        AsOf { time: timestamp_header(self.service.majority_sync_time_ms()), is_stale: false }
    }

    /// Like `as_of`, but only on a follower. A member sends the header only for an export, a listing and the read of a single key.
    pub fn follower_as_of(&self) -> AsOf {
        if self.service.is_follower() { self.as_of() } else { AsOf::default() }
    }

    /// Acquires a permit for one stream, or fails instead of waiting for one.
    pub async fn try_acquire_stream_permit(&self, access: &Access) -> Result<StreamPermit, Problem> {
        if access.is_admin()
            && access.name().is_some()
            && let Ok(permit) = Arc::clone(&self.admin_stream_permits).try_acquire_owned()
        {
            return Ok(StreamPermit { _permit: permit, _share: None });
        }
        let share = self.service.acquire_share(access, Resource::Streams, || false).await?;
        let permit = Arc::clone(&self.stream_permits).try_acquire_owned().map_err(|_| overloaded())?;
        Ok(StreamPermit { _permit: permit, _share: share })
    }
}

/// One stream, which counts towards the node's limit and its token's share until it is dropped.
pub(crate) struct StreamPermit {
    _permit: OwnedSemaphorePermit,
    _share: Option<SharePermit>,
}

/// The headers that tell how current a read is.
#[derive(Default)]
pub(crate) struct AsOf {
    /// The response reflects every write that a majority of the members had at this time.
    time: Option<HeaderValue>,
    is_stale: bool,
}

impl AsOf {
    /// Marks the response as stale if the node delays the expiry of any key under `prefix`.
    pub fn for_prefix<S: Service>(self, app: &App<S>, prefix: &[u8]) -> Self {
        Self { is_stale: self.is_stale || app.service.is_catalogue_stale(prefix), ..self }
    }

    pub fn headers(self) -> impl Iterator<Item = (header::HeaderName, HeaderValue)> {
        let stale = self.is_stale.then(|| (STALE, HeaderValue::from_static("true")));
        self.time.map(|time| (AS_OF, time)).into_iter().chain(stale)
    }

    pub fn add_to(self, mut response: Response) -> Response {
        for (name, value) in self.headers() {
            response.headers_mut().insert(name, value);
        }
        response
    }
}
