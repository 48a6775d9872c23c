//! The client: sending a request to one endpoint after the other until one answers.

use std::ffi::OsString;
use std::fmt;
use std::future::{Future, ready};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_util::Stream;
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION, RETRY_AFTER};
use hyper::{Method, Request, StatusCode};
use tokio::time::timeout;

use crate::endpoint::{self, Endpoint};
use crate::error::{INTERRUPTED_PREFIX, STOPPED_RESPONDING_PREFIX, with_causes};
use crate::http::{Http, HttpError, Response};
use crate::{Error, Problem};

/// How long an endpoint may be silent before the next one is asked, too.
const DEFAULT_HEDGE_DELAY: Duration = Duration::from_secs(2);

/// Longest problem document that is read, in bytes.
const PROBLEM_BYTES_MAX: usize = 64 * 1024;

/// The pause before a read is tried again, and what it grows to by doubling. Each is cut by chance to between half of it and
/// all, so that clients that failed together do not come back together.
const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(50);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(2);

/// How a client waits, what it takes, and what proves it and the nodes to each other.
#[derive(Clone)]
pub struct ClientOptions {
    /// Longest wait for a connection to one endpoint.
    pub connect_time_max: Duration,
    /// Longest time for a request to one endpoint, including its whole response. A slow transfer extends the default value, and any
    /// other only after [`Client::allow_slow_transfers`].
    pub request_time_max: Duration,
    /// How long after its beginning a read that failed at every endpoint may still be tried again; zero for never.
    /// Writes never are: one that was not answered may be stored.
    pub retry_time_max: Duration,
    /// Longest answer in bytes. All siblings of a key come in one answer, in base64.
    pub answer_bytes_max: usize,
    /// The access token, for nodes that ask for one.
    pub token: Option<String>,
    /// The authorities by which nodes are known over HTTPS, as the text of a PEM file. `None`: those of this machine.
    pub authorities: Option<Vec<u8>>,
}

impl fmt::Debug for ClientOptions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("ClientOptions")
            .field("connect_time_max", &self.connect_time_max)
            .field("request_time_max", &self.request_time_max)
            .field("retry_time_max", &self.retry_time_max)
            .field("answer_bytes_max", &self.answer_bytes_max)
            .finish_non_exhaustive()
    }
}

impl Default for ClientOptions {
    /// 2 s to connect, 30 s a request, 5 s for further attempts, answers of 128 MiB, no token.
    fn default() -> Self {
        ClientOptions {
            connect_time_max: Duration::from_secs(2),
            request_time_max: Duration::from_secs(30),
            retry_time_max: Duration::from_secs(5),
            answer_bytes_max: 128 * 1024 * 1024,
            token: None,
            authorities: None,
        }
    }
}

/// A client of one cluster. Cheap to clone; clones share connections.
#[derive(Debug, Clone)]
pub struct Client {
    http: Http,
    /// `Authorization` of every request.
    authorization: Option<HeaderValue>,
    pub(crate) endpoints: Arc<[Endpoint]>,
    /// For each endpoint, whether it has ever answered with success.
    has_responded: Arc<[AtomicBool]>,
    preferred: Arc<Mutex<PreferredEndpoint>>,
    hedge_delay: Duration,
    request_timeout: Duration,
    allows_slow_transfers: bool,
    retry_timeout: Duration,
    pub(crate) response_bytes_max: usize,
}

/// The endpoint that answered last, with which the next request begins.
#[derive(Debug, Clone, Copy, Default)]
struct PreferredEndpoint {
    index: usize,
    /// When it did; `None`: no endpoint has yet.
    last_response_at: Option<Instant>,
}

/// A request, to be sent to any endpoint.
pub(crate) struct Call {
    pub method: Method,
    /// Path and query.
    pub target: String,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// How long the node may take on purpose, beside the time for any request.
    pub long_poll_timeout: Duration,
}

impl Call {
    pub fn new(method: Method, target: impl Into<String>) -> Self {
        Call {
            method,
            target: target.into(),
            headers: HeaderMap::new(),
            body: Bytes::new(),
            long_poll_timeout: Duration::ZERO,
        }
    }

    /// With a header whose value came from outside.
    pub fn header(mut self, name: &'static str, value: &str) -> Result<Self, Error> {
        let value = HeaderValue::from_str(value)
            .map_err(|_| Error::BadRequest { reason: format!("{name} holds a byte that no header can") })?;
        self.headers.insert(name, value);
        Ok(self)
    }

    fn is_read(&self) -> bool {
        self.method == Method::GET || self.method == Method::HEAD
    }
}

/// An answer that is no failure, read whole.
pub(crate) struct BufferedResponse {
    pub endpoint: String,
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Client {
    /// A client of these endpoints, each `host:port`, `http://host:port` or `https://host:port`. Connects to none yet.
    ///
    /// # Errors
    /// [`Error::BadEndpoint`] and [`Error::NoEndpoint`].
    pub fn new(endpoints: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, Error> {
        Self::with(endpoints, ClientOptions::default())
    }

    /// A client of the endpoints in the environment variable `MANGROVE_ENDPOINTS`, separated by commas, as the command
    /// line reads it; of `127.0.0.1:7710` where there is no such variable. `MANGROVE_TOKEN` holds an access token, where the nodes
    /// ask for one, and `MANGROVE_CA` names a PEM file with the authorities for HTTPS.
    ///
    /// # Errors
    /// As [`Client::new`], and [`Error::BadRequest`] where that file cannot be read.
    pub fn from_env() -> Result<Self, Error> {
        let non_empty_env_var = |variable| std::env::var_os(variable).filter(|value| !value.is_empty());
        let read_file = |path: OsString| {
            std::fs::read(&path)
                .map_err(|error| Error::BadRequest { reason: format!("{}: {error}", path.display()) })
        };
        let access_token = non_empty_env_var(endpoint::ACCESS_TOKEN_ENV_VAR)
            .map(|access_token| access_token.to_string_lossy().into_owned());
        let authorities = non_empty_env_var(endpoint::CA_ENV_VAR).map(read_file).transpose()?;
        let options = ClientOptions { token: access_token, authorities, ..ClientOptions::default() };
        Self::with(endpoint::parse_env_endpoints(std::env::var_os(endpoint::ENDPOINTS_ENV_VAR)), options)
    }

    /// Whether every endpoint is reached by HTTPS.
    pub fn is_secure(&self) -> bool {
        self.endpoints.iter().all(Endpoint::is_https)
    }

    /// As [`Client::new`], with other limits.
    ///
    /// # Errors
    /// As [`Client::new`].
    pub fn with(
        endpoints: impl IntoIterator<Item = impl AsRef<str>>,
        options: ClientOptions,
    ) -> Result<Self, Error> {
        Self::build(None, endpoints, options)
    }

    /// A client of the one node that has this certificate, given as the text of a PEM file: over HTTPS whoever proves to have it is
    /// trusted, whatever name and authority it has, and nobody else.
    ///
    /// # Errors
    /// As [`Client::new`], and [`Error::BadRequest`] where that is no certificate.
    pub fn of_node(endpoint: &str, pinned_certificate: &[u8], options: ClientOptions) -> Result<Self, Error> {
        Self::build(Some(pinned_certificate), [endpoint], options)
    }

    /// Of several endpoints the next one is asked, too, once one has not begun to answer a read for so long, 2 s by default, and the
    /// first answer counts. A write goes to one endpoint alone, which has answered something within this time.
    #[must_use]
    pub fn next_after(self, delay: Duration) -> Self {
        Self { hedge_delay: delay, ..self }
    }

    fn build(
        pinned_certificate: Option<&[u8]>,
        endpoints: impl IntoIterator<Item = impl AsRef<str>>,
        options: ClientOptions,
    ) -> Result<Self, Error> {
        let endpoints: Result<Vec<_>, _> =
            endpoints.into_iter().map(|endpoint| Endpoint::parse(endpoint.as_ref())).collect();
        let endpoints: Arc<[Endpoint]> = endpoints?.into();
        if endpoints.is_empty() {
            return Err(Error::NoEndpoint);
        }
        let uses_https = endpoints.iter().any(Endpoint::is_https);
        let tls = match pinned_certificate {
            Some(pinned_certificate) => endpoint::pinned_tls_config(pinned_certificate)?,
            None => endpoint::tls_config(options.authorities.as_deref(), uses_https)?,
        };
        Ok(Client {
            http: Http::new(tls, options.connect_time_max),
            authorization: options.token.as_deref().map(bearer_header).transpose()?,
            has_responded: endpoints.iter().map(|_| AtomicBool::new(false)).collect(),
            endpoints,
            preferred: Arc::default(),
            hedge_delay: DEFAULT_HEDGE_DELAY,
            request_timeout: options.request_time_max,
            allows_slow_transfers: options.request_time_max == ClientOptions::default().request_time_max,
            retry_timeout: options.retry_time_max,
            response_bytes_max: options.answer_bytes_max,
        })
    }

    /// Sends a call, to one endpoint after the other as long as that can do no harm. A read that none of them could
    /// answer is tried again after a pause.
    pub(crate) async fn send(&self, call: Call) -> Result<BufferedResponse, Error> {
        let started_at = Instant::now();
        let mut backoff = RETRY_BACKOFF_MIN;
        loop {
            let error = match self.send_once(&call).await {
                Err(error) if call.is_read() && is_transient(&error) => error,
                result => return result,
            };
            let delay = backoff.mul_f64(rand::random_range(0.5..1.0)).max(retry_after_delay(&error));
            if started_at.elapsed().saturating_add(delay) >= self.retry_timeout {
                return Err(error);
            }
            tokio::time::sleep(delay).await;
            backoff = (backoff * 2).min(RETRY_BACKOFF_MAX);
        }
    }

    /// The same with every endpoint asked once.
    pub(crate) async fn send_once(&self, call: &Call) -> Result<BufferedResponse, Error> {
        if call.is_read() {
            return self
                .hedge_and_read(
                    call.long_poll_timeout,
                    |endpoint| self.open(endpoint, call, None),
                    |endpoint, response| self.buffer_response(endpoint, response),
                )
                .await;
        }
        self.probe_for_responsive_endpoint().await;
        let mut best_error = Error::NoEndpoint;
        for (index, endpoint) in self.endpoints_by_preference() {
            match self.send_to(endpoint, call).await {
                Ok(response) => {
                    self.set_preferred(index);
                    return Ok(response);
                }
                Err(error) if can_fail_over(&error, false) => {
                    best_error = more_informative_error(best_error, error)
                }
                Err(error) => return Err(error),
            }
        }
        Err(best_error)
    }

    async fn send_to(&self, endpoint: &Endpoint, call: &Call) -> Result<BufferedResponse, Error> {
        self.buffer_response(endpoint, self.open(endpoint, call, None).await?).await
    }

    /// An answer with its body, which is read here.
    async fn buffer_response(
        &self,
        endpoint: &Endpoint,
        response: Response,
    ) -> Result<BufferedResponse, Error> {
        let (status, headers) = (response.status, response.headers.clone());
        let body = read_body(endpoint, response, self.response_bytes_max).await?;
        Ok(BufferedResponse { endpoint: endpoint.as_str().to_owned(), status, headers, body })
    }

    /// Makes `request_time_max` bound the wait for a response and each pause within it, in place of the whole request. A large body
    /// gets the additional time that it needs at 32 kbit/s.
    #[must_use]
    pub fn allow_slow_transfers(self) -> Self {
        Self { allows_slow_transfers: true, ..self }
    }

    /// Sends a call to one endpoint, and gives its answer with the body still to come; a failure is read whole. `time`:
    /// the timeout, in place of the client's own.
    pub(crate) async fn open(
        &self,
        endpoint: &Endpoint,
        call: &Call,
        timeout_override: Option<Duration>,
    ) -> Result<Response, Error> {
        let mut request = Request::new(call.body.clone());
        *request.method_mut() = call.method.clone();
        *request.uri_mut() = endpoint.join(&call.target)?;
        *request.headers_mut() = call.headers.clone();
        if let Some(authorization) = &self.authorization {
            request.headers_mut().insert(AUTHORIZATION, authorization.clone());
        }
        let use_idle_timeout = self.allows_slow_transfers || timeout_override.is_some();
        let request_timeout =
            timeout_override.unwrap_or(self.request_timeout.saturating_add(call.long_poll_timeout));
        let result = if use_idle_timeout {
            self.http.send_with_idle_timeout(request, request_timeout).await
        } else {
            self.http.send(request, request_timeout).await
        };
        let entry = self
            .endpoints
            .iter()
            .zip(&*self.has_responded)
            .find(|(candidate, _)| std::ptr::eq(*candidate, endpoint));
        let has_responded = entry.map(|(_, has_responded)| has_responded);
        let response = result.map_err(|error| match has_responded {
            Some(has_responded) if has_responded.load(Ordering::Relaxed) => {
                interrupted_error(endpoint.as_str(), &error)
            }
            _ => unreachable_error(endpoint.as_str(), &error),
        })?;
        let status = response.status;
        if status.is_success() || status == StatusCode::NOT_MODIFIED {
            if let Some(has_responded) = has_responded {
                has_responded.store(true, Ordering::Relaxed);
            }
            return Ok(response);
        }
        let headers = response.headers.clone();
        let body = read_body(endpoint, response, PROBLEM_BYTES_MAX).await?;
        Err(error_from_response(endpoint, call, status, &headers, &body))
    }
}

/// What shows an access token.
fn bearer_header(access_token: &str) -> Result<HeaderValue, Error> {
    let access_token = access_token.trim_start_matches(model::text::BOM).trim();
    let mut bearer = HeaderValue::from_str(&format!("Bearer {access_token}")).map_err(|_| {
        let reason = "the access token is none: it holds more than one word".into();
        Error::BadRequest { reason }
    })?;
    bearer.set_sensitive(true);
    Ok(bearer)
}

async fn read_body(endpoint: &Endpoint, mut response: Response, limit_bytes: usize) -> Result<Bytes, Error> {
    let mut first_chunk = Bytes::new();
    let mut buffer = BytesMut::new();
    while let Some(chunk) =
        response.chunk().await.map_err(|error| interrupted_error(endpoint.as_str(), &error))?
    {
        if chunk.len() > limit_bytes.saturating_sub(first_chunk.len().max(buffer.len())) {
            return Err(Error::AnswerTooLarge { endpoint: endpoint.as_str().to_owned(), limit_bytes });
        }
        if first_chunk.is_empty() && buffer.is_empty() {
            first_chunk = chunk;
            continue;
        }
        if buffer.is_empty() {
            buffer.extend_from_slice(&first_chunk);
            first_chunk = Bytes::new();
        }
        buffer.extend_from_slice(&chunk);
    }
    Ok(if buffer.is_empty() { first_chunk } else { buffer.freeze() })
}

fn unreachable_error(endpoint: &str, error: &HttpError) -> Error {
    Error::Unreachable { endpoint: endpoint.to_owned(), reason: with_causes(error), sent: !error.is_unsent() }
}

/// See [`Error::is_interruption`].
fn interrupted_error(endpoint: &str, error: &HttpError) -> Error {
    let prefix = if error.is_unsent() { STOPPED_RESPONDING_PREFIX } else { INTERRUPTED_PREFIX };
    let reason = format!("{prefix}: {}", with_causes(error));
    Error::Unreachable { endpoint: endpoint.to_owned(), reason, sent: !error.is_unsent() }
}

/// The problem document of an answer, or what stands in its place.
fn error_from_response(
    endpoint: &Endpoint,
    call: &Call,
    status: StatusCode,
    headers: &HeaderMap,
    body: &[u8],
) -> Error {
    let header_str = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let is_problem_json = header_str(CONTENT_TYPE.as_str()) == Some("application/problem+json");
    let mut problem = match serde_json::from_slice::<Problem>(body) {
        Ok(problem) => problem,
        // An answer to HEAD has no document.
        Err(_) if is_problem_json && call.method == Method::HEAD => Problem {
            kind: String::new(),
            title: status.canonical_reason().unwrap_or("Unknown status").to_owned(),
            status: status.as_u16(),
            detail: "An answer to HEAD says no more; GET does.".to_owned(),
            instance: None,
            retry_after_s: None,
            context: None,
        },
        Err(_) => {
            // What follows may hold a login.
            let location =
                header_str(LOCATION.as_str()).and_then(|location| location.split(['?', '#']).next());
            let location =
                location.map_or_else(String::new, |location| format!(", which leads to {location}"));
            let reason = format!("status {status} without a problem document{location}");
            return Error::Decode { endpoint: endpoint.as_str().to_owned(), reason };
        }
    };
    problem.status = status.as_u16();
    problem.retry_after_s = header_str(RETRY_AFTER.as_str()).and_then(|seconds| seconds.parse().ok());
    problem.context = header_str("mangrove-context").map(str::to_owned);
    Error::Problem(Box::new(problem))
}

/// Whether the next endpoint may be asked after this failure. A write goes on only when it
/// certainly was not stored; a read also when the node failed.
pub(crate) fn can_fail_over(error: &Error, is_read: bool) -> bool {
    match error {
        Error::Unreachable { sent, .. } => is_read || !sent,
        Error::Problem(problem) => {
            problem.is_for_others() || (is_read && problem.status >= 500 && problem.status != 501)
        }
        Error::Decode { .. } => is_read,
        _ => false,
    }
}

/// Whether the same endpoints may answer a read in a moment.
fn is_transient(error: &Error) -> bool {
    match error {
        Error::Unreachable { .. } => true,
        Error::Problem(problem) => matches!(problem.status, 503 | 504),
        _ => false,
    }
}

/// How long the node wants to be left alone.
fn retry_after_delay(error: &Error) -> Duration {
    match error {
        Error::Problem(problem) => Duration::from_secs(problem.retry_after_s.unwrap_or_default()),
        _ => Duration::ZERO,
    }
}

/// Of two failures the one that says more: what a node answered, then an answer that broke off, then a missing connection.
fn more_informative_error(earlier: Error, later: Error) -> Error {
    match (&earlier, &later) {
        (Error::Problem(_), Error::Unreachable { .. })
        | (Error::Unreachable { sent: true, .. }, Error::Unreachable { sent: false, .. }) => earlier,
        _ => later,
    }
}

// Answers that are read as they come, of any length.

/// Longest time for which a streamed answer may trickle.
const STREAM_REQUEST_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
/// Longest time between two pieces of it.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

impl Client {
    /// Sends a call that reads, to the next endpoint until one begins to answer.
    pub(crate) async fn send_streaming(
        &self,
        call: Call,
    ) -> Result<impl Stream<Item = Result<Bytes, Error>> + Send + use<>, Error> {
        let (endpoint, response) =
            self.open_stream(&call, STREAM_IDLE_TIMEOUT, STREAM_REQUEST_TIMEOUT).await?;
        Ok(body_stream(endpoint, response))
    }

    /// The first endpoint that begins to answer a call that reads, and its answer, which may trickle for `time`. One that says
    /// nothing for the time of `silence` is given up.
    pub(crate) async fn open_stream(
        &self,
        call: &Call,
        idle_timeout: Duration,
        request_timeout: Duration,
    ) -> Result<(String, Response), Error> {
        self.hedge(call.long_poll_timeout, |endpoint| {
            let opened = timeout(idle_timeout, self.open(endpoint, call, Some(request_timeout)));
            async move {
                let opened =
                    opened.await.unwrap_or_else(|_| Err(idle_timeout_error(endpoint.as_str(), idle_timeout)));
                opened.map(|response| (endpoint.as_str().to_owned(), response))
            }
        })
        .await
    }
}

/// An answer piece by piece. It ends after an error.
fn body_stream(endpoint: String, response: Response) -> impl Stream<Item = Result<Bytes, Error>> + Send {
    stream::unfold(Some((endpoint, response)), |state| async {
        let (endpoint, mut response) = state?;
        match next_chunk(&endpoint, &mut response, STREAM_IDLE_TIMEOUT).await {
            Ok(chunk) => Some((Ok(chunk?), Some((endpoint, response)))),
            Err(error) => Some((Err(error), None)),
        }
    })
}

/// The next piece of an answer, which may take as long as `silence`; `None` at its end.
pub(crate) async fn next_chunk(
    endpoint: &str,
    response: &mut Response,
    idle_timeout: Duration,
) -> Result<Option<Bytes>, Error> {
    match timeout(idle_timeout, response.chunk()).await {
        Ok(chunk) => chunk.map_err(|error| interrupted_error(endpoint, &error)),
        Err(_) => Err(idle_timeout_error(endpoint, idle_timeout)),
    }
}

// Which endpoint is asked, and when the next one is: a node that hangs takes connections and never answers.

impl Client {
    /// The endpoints with their places, the one that answered last first.
    fn endpoints_by_preference(&self) -> impl Iterator<Item = (usize, &Endpoint)> {
        self.endpoints.iter().enumerate().cycle().skip(self.lock_preferred().index).take(self.endpoints.len())
    }

    /// Notes that the endpoint at this place has answered.
    fn set_preferred(&self, index: usize) {
        *self.lock_preferred() = PreferredEndpoint { index, last_response_at: Some(Instant::now()) };
    }

    fn lock_preferred(&self) -> MutexGuard<'_, PreferredEndpoint> {
        self.preferred.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The first answer to a read. The next endpoint is asked once one has failed, or has not answered for a while beyond the
    /// time that it may take on purpose; it may answer all the same.
    async fn hedge<'a, T, F>(
        &'a self,
        long_poll_timeout: Duration,
        send_request: impl Fn(&'a Endpoint) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.hedge_and_read(long_poll_timeout, send_request, |_, response| ready(Ok(response))).await
    }

    /// The same where `ask` gives the beginning of an answer, and `read` the whole: once one has begun, others are asked only if it
    /// breaks off, however long it is.
    async fn hedge_and_read<'a, B, T, F, G>(
        &'a self,
        long_poll_timeout: Duration,
        send_request: impl Fn(&'a Endpoint) -> F,
        read_response: impl Fn(&'a Endpoint, B) -> G,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<B, Error>>,
        G: Future<Output = Result<T, Error>>,
    {
        let (mut untried, mut in_flight) = (self.endpoints_by_preference(), FuturesUnordered::new());
        let mut best_error = Error::NoEndpoint;
        loop {
            let next = untried.next();
            let hedge_timeout = match next {
                Some(_) => self.hedge_delay.saturating_add(long_poll_timeout),
                None => Duration::MAX,
            };
            in_flight.extend(next.map(|(index, endpoint)| {
                let attempt = send_request(endpoint);
                async move { (index, endpoint, attempt.await) }
            }));
            let (index, endpoint, opened) = match timeout(hedge_timeout, in_flight.next()).await {
                Err(_) => continue,
                Ok(None) => return Err(best_error),
                Ok(Some(completed)) => completed,
            };
            let result = match opened {
                Ok(head) => read_response(endpoint, head).await,
                Err(error) => Err(error),
            };
            match result {
                Ok(response) => {
                    self.set_preferred(index);
                    return Ok(response);
                }
                Err(error) if can_fail_over(&error, true) => {
                    best_error = more_informative_error(best_error, error)
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Before a write: begins with an endpoint that answers at all. One that hangs may do a write once it goes on, so that
    /// nobody else could be given it without its being done twice.
    async fn probe_for_responsive_endpoint(&self) {
        let last_response_at = self.lock_preferred().last_response_at;
        if self.endpoints.len() < 2
            || last_response_at.is_some_and(|responded_at| responded_at.elapsed() < self.hedge_delay)
        {
            return;
        }
        let call = Call::new(Method::GET, "/healthz");
        // Where none answers the write waits for one as long as any request does.
        let _ = self
            .hedge(Duration::ZERO, |endpoint| {
                let probe = timeout(self.hedge_delay, self.send_to(endpoint, &call));
                async move {
                    match probe.await {
                        Err(_) => Err(idle_timeout_error(endpoint.as_str(), self.hedge_delay)),
                        Ok(Err(error @ Error::Unreachable { sent: false, .. })) => Err(error),
                        // Whatever else it says, the write is told more.
                        Ok(_) => Ok(()),
                    }
                }
            })
            .await;
    }
}

/// An endpoint that has taken a request and says nothing.
fn idle_timeout_error(endpoint: &str, idle_timeout: Duration) -> Error {
    let reason = format!("nothing came for {idle_timeout:?}");
    Error::Unreachable { endpoint: endpoint.to_owned(), reason, sent: true }
}
