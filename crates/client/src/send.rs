//! Sends a client's requests with failover, hedging and retries.
//!
//! Reads are idempotent, so they may be sent to several endpoints and retried. A write is sent to another
//! endpoint only if it was definitely not stored, because a duplicate write would create a second sibling.

use std::future::{Future, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use api::{Problem, Ready};
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt, TryFutureExt, stream};
use hyper::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION, RETRY_AFTER};
use hyper::{Method, Request, StatusCode};
use hyper_util::client::legacy::connect::capture_connection;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use crate::certificate::describe_certificate_refusal;
use crate::chooser::{Attempt, Plan, Probe, Verdict};
use crate::client::Client;
use crate::endpoint::Endpoint;
use crate::error::{Error, INTERRUPTED_PREFIX, STOPPED_RESPONDING_PREFIX, with_causes};
use crate::failures::{Failure, combine};
use crate::http::{ConnectionHistory, Response, max_transfer_time};
use crate::proxy_timeout::was_cut;

const MAJORITY_HEADER: &str = "mangrove-majority";
const MAJORITY_PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// These routes describe or control the responding node, so their requests must reach it even if it is cut off.
const NODE_ROUTES: [&str; 7] =
    ["/healthz", "/readyz", "/v1/cluster", "/v1/drills", "/v1/followers", "/v1/repairs", "/v1/tree"];

/// The maximum size of an error response's body, in bytes.
const ERROR_BODY_BYTES_MAX: usize = 64 * 1024;

/// The bounds of the exponential backoff between read retries. Each delay is randomly 50% to 100% of the
/// backoff, so that clients do not all retry at the same time.
const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(50);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The number of copies of a request that may be in flight beside the original. See `Client::resend_interval`.
const RESENDS_MAX: usize = 10;

/// A request in progress. An `async fn` is compiled again in every crate that awaits it, but a future that a
/// non-inlined function has boxed is compiled only here.
type PendingRequest<'a, T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send + Sync + 'a>>;

/// A request that is not yet bound to an endpoint.
#[derive(Clone)]
pub(crate) struct PreparedRequest {
    pub method: Method,
    /// The path and query.
    pub target: String,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// How long the node may hold a long poll open. This time is added to the request timeout and to the
    /// hedge delay. A long poll that a proxy has cut is not repeated, because the caller must shorten it first.
    pub long_poll_timeout: Duration,
    /// Whether the request may be hedged and retried.
    pub is_repeatable: bool,
    pub prefers_majority: bool,
    /// If set, this counts the attempts whose outcome is unknown, including those that have lost to a hedged one.
    pub unconfirmed_attempts: Option<Arc<AtomicUsize>>,
}

impl PreparedRequest {
    pub fn new(method: Method, target: impl Into<String>) -> Self {
        let target = target.into();
        PreparedRequest {
            is_repeatable: method == Method::GET || method == Method::HEAD,
            prefers_majority: !NODE_ROUTES.iter().any(|route| target.starts_with(route)),
            method,
            target,
            headers: HeaderMap::new(),
            body: Bytes::new(),
            long_poll_timeout: Duration::ZERO,
            unconfirmed_attempts: None,
        }
    }

    /// Adds a header. Fails if `value`, which comes from the user, is not a valid header value.
    pub fn header(mut self, name: &'static str, value: &str) -> Result<Self, Error> {
        let value = HeaderValue::from_str(value).map_err(|_| Error::BadRequest {
            reason: format!("the {name} header contains an invalid byte"),
        })?;
        self.headers.insert(name, value);
        Ok(self)
    }

    /// Removes a finished attempt from `unconfirmed_attempts`, unless it may have been stored despite its error.
    fn record_outcome(&self, error: Option<&Error>) {
        let is_known = !error.is_some_and(Error::may_have_stored);
        if let Some(count) = self.unconfirmed_attempts.as_ref().filter(|_| is_known) {
            count.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn can_fail_over(&self, error: &Error) -> bool {
        can_fail_over(error, if self.is_repeatable { RequestKind::Read } else { RequestKind::Write })
    }

    /// Decides what an error means for this request and for the endpoint.
    fn judge(&self, error: &Error, started_at: Instant) -> Verdict<(), ()> {
        match error {
            _ if was_cut(error, started_at, self.long_poll_timeout) => Verdict::Answered(()),
            _ if self.can_fail_over(error) => Verdict::TryNext(()),
            Error::Problem(problem) => match problem.slug() {
                // Another endpoint may be a member, or may have a wider scope.
                "member-required" | "outside-scope" if self.prefers_majority => Verdict::TryNext(()),
                // The response to a HEAD request has no problem type, so this may be `outside-scope` too.
                "" if problem.status == 403 && self.method == Method::HEAD => Verdict::TryNext(()),
                _ if matches!(problem.status, 401 | 421) => Verdict::Failed(()),
                _ => Verdict::Answered(()),
            },
            Error::Unreachable { .. } | Error::Decode { .. } | Error::OutcomeUnknown(_) => {
                Verdict::Failed(())
            }
            _ => Verdict::Answered(()),
        }
    }
}

/// The timeout of an attempt.
#[derive(Clone, Copy)]
enum TimeLimit {
    /// This bounds the whole request and response.
    Total(Duration),
    /// This bounds the wait for the response, and each pause within it.
    Idle(Duration),
}

/// A successful response whose body has been read completely.
pub(crate) struct BufferedResponse {
    pub endpoint: String,
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl BufferedResponse {
    pub(crate) fn decode_error(&self, reason: impl Into<String>) -> Error {
        Error::Decode { endpoint: self.endpoint.clone(), reason: reason.into() }
    }

    pub(crate) fn json<T: for<'de> Deserialize<'de>>(&self) -> Result<T, Error> {
        serde_json::from_slice(&self.body).map_err(|error| self.decode_error(error.to_string()))
    }
}

impl Client {
    /// Sends a request, and fails over to the other endpoints if that is safe. If a read fails on all
    /// endpoints with a transient error, it is retried with backoff.
    #[inline(never)]
    pub(crate) fn send(&self, request: PreparedRequest) -> PendingRequest<'_, BufferedResponse> {
        Box::pin(async move {
            if request.is_repeatable && !request.method.is_safe() {
                return self.send_repeatable_write(request).await;
            }
            self.send_with_retry(&request).await
        })
    }

    /// An outage that follows an attempt without a response must not be reported as if nothing had been stored.
    async fn send_repeatable_write(&self, mut request: PreparedRequest) -> Result<BufferedResponse, Error> {
        let unconfirmed_attempts = Arc::clone(request.unconfirmed_attempts.get_or_insert_default());
        let first_endpoint = self.endpoint_in_use()?;
        match self.send_with_retry(&request).await {
            Err(error) if is_outage(&error) && unconfirmed_attempts.load(Ordering::Relaxed) > 0 => {
                Err(error.after_unconfirmed_attempt(first_endpoint))
            }
            result => result,
        }
    }

    pub(crate) async fn post_json<T: for<'de> Deserialize<'de>>(
        &self,
        target: &str,
        body: &serde_json::Value,
    ) -> Result<T, Error> {
        let mut request =
            PreparedRequest::new(Method::POST, target).header("content-type", "application/json")?;
        request.body = body.to_string().into();
        self.send(request).await?.json()
    }

    async fn send_with_retry(&self, request: &PreparedRequest) -> Result<BufferedResponse, Error> {
        let started_at = Instant::now();
        let mut backoff = RETRY_BACKOFF_MIN;
        loop {
            let result = match self.resend_interval {
                Some(interval) if request.is_repeatable => self.send_with_resends(request, interval).await,
                _ => self.try_current_endpoints(request).await,
            };
            let error = match result {
                Err(error) if was_cut(&error, started_at, request.long_poll_timeout) => return Err(error),
                Err(error) if request.is_repeatable && is_transient(&error) => error,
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

    /// Sends copies of a request until the original ends, or until a node answers a copy.
    async fn send_with_resends(
        &self,
        request: &PreparedRequest,
        interval: Duration,
    ) -> Result<BufferedResponse, Error> {
        let interval = interval + request.long_poll_timeout + max_transfer_time(request.body.len());
        let mut original = self.send_without_retry(request);
        let mut copies: FuturesUnordered<PendingRequest<'_, BufferedResponse>> = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                result = &mut original => return result,
                Some(result) = copies.next() => {
                    if !result.as_ref().is_err_and(is_outage) {
                        return result;
                    }
                }
                () = tokio::time::sleep(interval), if copies.len() < RESENDS_MAX => {
                    copies.push(self.send_without_retry(request));
                }
            }
        }
    }

    /// Like `send`, but tries each endpoint at most once.
    #[inline(never)]
    pub(crate) fn send_without_retry<'a>(
        &'a self,
        request: &'a PreparedRequest,
    ) -> PendingRequest<'a, BufferedResponse> {
        Box::pin(self.try_current_endpoints(request))
    }

    async fn try_current_endpoints(&self, request: &PreparedRequest) -> Result<BufferedResponse, Error> {
        let client = self.current();
        let result = client.try_endpoints(request).await;
        match client.successor(request, result.as_ref().err()).await {
            Some(successor) => Box::pin(successor.try_endpoints(request)).await,
            None => result,
        }
    }

    /// Returns a client with new endpoints or certificates, if a failed request may be repeated with it.
    async fn successor(&self, request: &PreparedRequest, error: Option<&Error>) -> Option<Self> {
        let error = error.filter(|error| is_outage(error))?;
        self.reload().await.filter(|_| request.can_fail_over(error))
    }

    async fn try_endpoints(&self, request: &PreparedRequest) -> Result<BufferedResponse, Error> {
        // A caller that always cancels before the hedge delay must still leave a silent node.
        let mut cancellation = RecheckOnDrop {
            client: self,
            is_armed: request.prefers_majority && request.long_poll_timeout.is_zero(),
        };
        if !request.is_repeatable {
            self.probe_for_responsive_endpoint(request.prefers_majority).await;
        }
        let acquire = |attempt| self.acquire_permit(attempt, request);
        let start = |attempt, permit| self.send_with_permit(attempt, request, permit);
        let read = |attempt: Attempt, response: Response| {
            // A draining node closes each connection after its response.
            if request.prefers_majority
                && response.headers.get(CONNECTION).is_some_and(|value| value == "close")
            {
                self.recheck_endpoint();
            }
            self.buffer_response(attempt.index, request, response)
        };
        let result = self.send_through_chooser(request, acquire, start, read).await;
        cancellation.is_armed = false;
        result
    }

    /// Waits for a free connection. A long poll does not, because it would keep one for minutes.
    async fn acquire_permit(
        &self,
        attempt: Attempt,
        request: &PreparedRequest,
    ) -> Result<Option<OwnedSemaphorePermit>, Error> {
        if !request.long_poll_timeout.is_zero() {
            return Ok(None);
        }
        let endpoint = self.endpoint(attempt.index)?.as_str();
        self.connection_limit.acquire(endpoint, self.request_timeout).await.map(Some)
    }

    /// Like `send_attempt`, but the response keeps the permit until it is dropped.
    async fn send_with_permit(
        &self,
        attempt: Attempt,
        request: &PreparedRequest,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Response, Error> {
        let limit = self.time_limit(self.request_timeout.saturating_add(request.long_poll_timeout));
        if let Some(count) = &request.unconfirmed_attempts {
            count.fetch_add(1, Ordering::Relaxed);
        }
        let mut response = self.send_attempt(attempt, request, limit).await?;
        response.permit = permit;
        Ok(response)
    }

    fn time_limit(&self, limit: Duration) -> TimeLimit {
        if self.allows_slow_transfers { TimeLimit::Idle(limit) } else { TimeLimit::Total(limit) }
    }

    /// Reads the whole body of a successful response, up to `response_bytes_max`.
    async fn buffer_response(
        &self,
        index: usize,
        request: &PreparedRequest,
        response: Response,
    ) -> Result<BufferedResponse, Error> {
        let endpoint = self.endpoint(index)?;
        let response = check_status(endpoint, request, response).await?;
        let (status, headers) = (response.status, response.headers.clone());
        if headers.contains_key("mangrove-degraded") {
            (self.on_degraded_write)();
        }
        let body = read_body(endpoint, response, self.response_bytes_max).await?;
        Ok(BufferedResponse { endpoint: endpoint.as_str().to_owned(), status, headers, body })
    }

    /// Sends a request to one endpoint, and returns the response without reading its body.
    async fn send_attempt(
        &self,
        attempt: Attempt,
        request: &PreparedRequest,
        limit: TimeLimit,
    ) -> Result<Response, Error> {
        let mut has_new_token = false;
        loop {
            let header = self.authorization_header();
            let response = self.exchange(attempt, request, header.clone(), limit).await;
            let response = response.inspect_err(|_| self.reload_in_background())?;
            // A node that refuses the token has not executed the request, so even a write may be repeated.
            if matches!(response.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
                && !has_new_token
                && let Some(refused) = header
                && self.replace_token(&refused).await
            {
                has_new_token = true;
                continue;
            }
            return Ok(response);
        }
    }

    async fn exchange(
        &self,
        attempt: Attempt,
        request: &PreparedRequest,
        authorization: Option<HeaderValue>,
        limit: TimeLimit,
    ) -> Result<Response, Error> {
        let endpoint = self.endpoint(attempt.index)?;
        let mut http_request = Request::new(request.body.clone());
        *http_request.method_mut() = request.method.clone();
        *http_request.uri_mut() = endpoint.join(&request.target)?;
        *http_request.headers_mut() = request.headers.clone();
        if let Some(authorization) = authorization {
            http_request.headers_mut().insert(AUTHORIZATION, authorization);
        }
        if attempt.requires_majority {
            http_request.headers_mut().insert(MAJORITY_HEADER, HeaderValue::from_static("required"));
        }
        if self.is_import {
            http_request.headers_mut().insert("mangrove-import", HeaderValue::from_static("true"));
        }
        if self.overwrites_possible_locks {
            http_request
                .headers_mut()
                .insert("mangrove-possible-locks", HeaderValue::from_static("overwrite"));
        }
        let connection = capture_connection(&mut http_request);
        let result = match limit {
            TimeLimit::Idle(limit) => self.connections.http.send_with_idle_timeout(http_request, limit).await,
            TimeLimit::Total(limit) => self.connections.http.send(http_request, limit).await,
        };
        // If this endpoint has succeeded before, a failure is reported as an interruption.
        let has_succeeded = self.connections.endpoint_has_succeeded.get(attempt.index);
        let response = result.map_err(|error| {
            // The request can also time out while it waits for a connection.
            let history = connection.connection_metadata().as_ref().map(ConnectionHistory::of);
            let sent =
                history.as_ref().is_some_and(|history| !history.was_closed_unused()) && !error.is_unsent();
            let mut reason = with_causes(&error);
            if let Some(cause) = history.as_ref().and_then(|history| history.first_read_error())
                && !reason.contains(cause)
            {
                reason = format!("{reason}: {cause}");
            }
            if describe_certificate_refusal(&reason).is_some() {
                return Error::Unreachable { endpoint: endpoint.as_str().to_owned(), reason, sent: false };
            }
            if has_succeeded.is_some_and(|has_succeeded| has_succeeded.load(Ordering::Relaxed)) {
                return interrupted_error(endpoint.as_str(), &reason, sent);
            }
            Error::Unreachable { endpoint: endpoint.as_str().to_owned(), reason, sent }
        })?;
        if let Some(has_succeeded) = has_succeeded.filter(|_| is_success(&response)) {
            has_succeeded.store(true, Ordering::Relaxed);
        }
        Ok(response)
    }
}

fn is_success(response: &Response) -> bool {
    response.status.is_success() || response.status == StatusCode::NOT_MODIFIED
}

/// Returns a successful response unread, and converts any other response to an `Error`.
async fn check_status(
    endpoint: &Endpoint,
    request: &PreparedRequest,
    response: Response,
) -> Result<Response, Error> {
    if is_success(&response) {
        return Ok(response);
    }
    let (status, headers) = (response.status, response.headers.clone());
    let body = read_body(endpoint, response, ERROR_BODY_BYTES_MAX).await?;
    Err(error_from_response(endpoint, request, status, &headers, &body))
}

async fn read_body(endpoint: &Endpoint, mut response: Response, limit_bytes: usize) -> Result<Bytes, Error> {
    // A body that arrives in a single chunk is returned without copying it into `buffer`.
    let mut first_chunk = Bytes::new();
    let mut buffer = BytesMut::new();
    while let Some(chunk) = response
        .chunk()
        .await
        .map_err(|error| interrupted_error(endpoint.as_str(), &with_causes(&error), true))?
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

/// Builds the error for an endpoint that has worked before. Its address is known to be correct, so the error
/// reports an interruption. See [`Error::is_interruption`].
fn interrupted_error(endpoint: &str, cause: &str, sent: bool) -> Error {
    let prefix = if sent { INTERRUPTED_PREFIX } else { STOPPED_RESPONDING_PREFIX };
    let reason = format!("{prefix}: {cause}");
    Error::Unreachable { endpoint: endpoint.to_owned(), reason, sent }
}

/// Converts an error response to the error for its problem, or to `Error::Decode` if it has no problem document
/// that says what became of the request.
fn error_from_response(
    endpoint: &Endpoint,
    request: &PreparedRequest,
    status: StatusCode,
    headers: &HeaderMap,
    body: &[u8],
) -> Error {
    let header_str = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let is_problem_json = header_str(CONTENT_TYPE.as_str()) == Some("application/problem+json");
    let mut problem = match serde_json::from_slice::<Problem>(body) {
        // A gateway may write its own problem documents, and may have passed the request on before it failed.
        Ok(problem)
            if problem.slug().is_empty()
                && (status.is_server_error() || status == StatusCode::REQUEST_TIMEOUT) =>
        {
            let reason =
                format!("status {status} with the problem document of another server: {}", problem.detail);
            return Error::Decode { endpoint: endpoint.as_str().to_owned(), reason };
        }
        Ok(problem) => problem,
        // A HEAD response has no body, so the problem is built from the status code.
        Err(_) if is_problem_json && request.method == Method::HEAD => Problem {
            kind: String::new(),
            title: status.canonical_reason().unwrap_or("Unknown status").to_owned(),
            status: status.as_u16(),
            detail: "A HEAD response has no details. Use GET to see them.".to_owned(),
            instance: None,
            retry_after_s: None,
            context: None,
        },
        Err(_) => {
            // The query and fragment of a redirect are dropped, because they may contain credentials.
            let location =
                header_str(LOCATION.as_str()).and_then(|location| location.split(['?', '#']).next());
            let location =
                location.map_or_else(String::new, |location| format!(", redirecting to {location}"));
            let reason = format!("status {status} without a problem document{location}");
            return Error::Decode { endpoint: endpoint.as_str().to_owned(), reason };
        }
    };
    problem.status = status.as_u16();
    problem.retry_after_s = header_str(RETRY_AFTER.as_str()).and_then(|seconds| seconds.parse().ok());
    problem.context = header_str("mangrove-context").map(str::to_owned);
    problem.into()
}

/// Whether a request only reads data, which makes it safe to repeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Read,
    Write,
}

/// Returns whether the request may be sent to the next endpoint after this error. A write fails over only if
/// it was definitely not stored. A read also fails over after server errors and broken connections.
pub(crate) fn can_fail_over(error: &Error, kind: RequestKind) -> bool {
    let is_read = kind == RequestKind::Read;
    match error {
        Error::Unreachable { sent, .. } => is_read || !sent,
        Error::Problem(problem) => {
            // `is_for_others` means that this node did not apply the request, but another node may accept it.
            problem.is_for_others() || (is_read && problem.status >= 500 && problem.status != 501)
        }
        Error::Decode { .. } => is_read,
        _ => false,
    }
}

/// Returns whether no node could serve a request, as opposed to a node having rejected it.
pub(crate) fn is_outage(error: &Error) -> bool {
    can_fail_over(error, RequestKind::Read)
}

/// Returns whether a failed read may succeed if it is retried shortly on the same endpoints.
fn is_transient(error: &Error) -> bool {
    match error {
        Error::Unreachable { .. } => true,
        Error::Problem(problem) => matches!(problem.status, 503 | 504),
        // A load balancer may choose another node next time.
        Error::Decode { reason, .. } => {
            ["status 502", "status 503", "status 504"].iter().any(|status| reason.starts_with(status))
        }
        _ => false,
    }
}

/// Returns the delay from the node's `Retry-After` header, or zero if there is none.
fn retry_after_delay(error: &Error) -> Duration {
    match error {
        Error::Problem(problem) => Duration::from_secs(problem.retry_after_s.unwrap_or_default()),
        _ => Duration::ZERO,
    }
}

// Streaming responses.

/// The request timeout for a streaming response, which may be arbitrarily long.
const STREAM_REQUEST_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
/// The maximum time between two chunks of a streaming response.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

impl Client {
    /// Sends a hedged read, and returns the response body as a stream.
    /// The header `Mangrove-As-Of` precedes the stream.
    pub(crate) async fn send_streaming(
        &self,
        request: PreparedRequest,
    ) -> Result<(Option<String>, impl Stream<Item = Result<Bytes, Error>> + Send + use<>), Error> {
        let (client, attempt, response) =
            self.open_stream(&request, STREAM_IDLE_TIMEOUT, STREAM_REQUEST_TIMEOUT).await?;
        let as_of =
            response.headers.get("mangrove-as-of").and_then(|time| time.to_str().ok()).map(str::to_owned);
        Ok((as_of, body_stream(client.endpoint(attempt.index)?.as_str().to_owned(), response)))
    }

    /// Sends a hedged read, and returns the first successful attempt together with its client and its unread response.
    /// An endpoint fails if it does not start to respond within `idle_timeout`. `request_timeout` replaces
    /// the client's request timeout, which would be too short for a stream.
    #[inline(never)]
    pub(crate) fn open_stream<'a>(
        &'a self,
        request: &'a PreparedRequest,
        idle_timeout: Duration,
        request_timeout: Duration,
    ) -> PendingRequest<'a, (Self, Attempt, Response)> {
        Box::pin(async move {
            let mut client = self.current().into_owned();
            let mut result = client.try_open_stream(request, idle_timeout, request_timeout).await;
            if let Some(successor) = client.successor(request, result.as_ref().err()).await {
                client = successor;
                result = client.try_open_stream(request, idle_timeout, request_timeout).await;
            }
            result.map(|(attempt, response)| (client, attempt, response))
        })
    }

    fn try_open_stream<'a>(
        &'a self,
        request: &'a PreparedRequest,
        idle_timeout: Duration,
        request_timeout: Duration,
    ) -> PendingRequest<'a, (Attempt, Response)> {
        Box::pin(self.send_through_chooser(
            request,
            |_| ready(Ok(())),
            move |attempt, ()| {
                let response = self.send_attempt(attempt, request, TimeLimit::Idle(request_timeout));
                self.within(idle_timeout, attempt, response)
            },
            move |attempt, response| async move {
                let checked = check_status(self.endpoint(attempt.index)?, request, response);
                Ok((attempt, self.within(idle_timeout, attempt, checked).await?))
            },
        ))
    }
}

/// Converts a response body to a stream of chunks, which ends after the first error.
fn body_stream(endpoint: String, response: Response) -> impl Stream<Item = Result<Bytes, Error>> + Send {
    stream::unfold(Some((endpoint, response)), |state| async {
        let (endpoint, mut response) = state?;
        match next_chunk(&endpoint, &mut response, STREAM_IDLE_TIMEOUT).await {
            Ok(chunk) => Some((Ok(chunk?), Some((endpoint, response)))),
            Err(error) => Some((Err(error), None)),
        }
    })
}

/// Returns the next chunk of a response body, or `None` at its end. Fails if no data arrives within
/// `idle_timeout`.
pub(crate) async fn next_chunk(
    endpoint: &str,
    response: &mut Response,
    idle_timeout: Duration,
) -> Result<Option<Bytes>, Error> {
    match timeout(idle_timeout, response.chunk()).await {
        Ok(chunk) => chunk.map_err(|error| interrupted_error(endpoint, &with_causes(&error), true)),
        Err(_) => Err(idle_timeout_error(endpoint, idle_timeout)),
    }
}

// The client's use of the chooser.

impl Client {
    pub(crate) fn endpoint(&self, index: usize) -> Result<&Endpoint, Error> {
        self.connections.endpoints.get(index).ok_or(Error::NoEndpoint)
    }

    /// Returns the endpoint that the next request tries first.
    pub(crate) fn endpoint_in_use(&self) -> Result<String, Error> {
        let client = self.current();
        Ok(client.endpoint(client.connections.chooser.current())?.as_str().to_owned())
    }

    /// `acquire` waits for a permit, `start` returns the head of a response, and `read` converts it to the result.
    async fn send_through_chooser<T, P, A, S, R>(
        &self,
        request: &PreparedRequest,
        acquire: impl Fn(Attempt) -> A,
        start: impl Fn(Attempt, P) -> S,
        read: impl Fn(Attempt, Response) -> R,
    ) -> Result<T, Error>
    where
        A: Future<Output = Result<P, Error>>,
        S: Future<Output = Result<Response, Error>>,
        R: Future<Output = Result<T, Error>>,
    {
        let (read, started_at) = (&read, Instant::now());
        let failures = &Mutex::new(Vec::new());
        let to_failure = &|attempt: Attempt, error: Error| Failure {
            endpoint: self.endpoint(attempt.index).map(Endpoint::as_str).unwrap_or_default().to_owned(),
            error,
        };
        let record = &|attempt: Attempt, error: Error| failures.lock().push(to_failure(attempt, error));
        let acquire = |attempt: Attempt| acquire(attempt).map_err(move |error| record(attempt, error));
        let finish = |attempt: Attempt, response: Result<Response, Error>| async move {
            let result = match response {
                Ok(response) if attempt.requires_majority && is_refused_as_cut_off(&response) => {
                    request.record_outcome(None);
                    return Verdict::CutOff;
                }
                Ok(response) => read(attempt, response).await,
                Err(error) => Err(error),
            };
            request.record_outcome(result.as_ref().err());
            let Err(error) = result else { return Verdict::Answered(result) };
            match request.judge(&error, started_at) {
                Verdict::Answered(()) => Verdict::Answered(Err(error)),
                Verdict::Failed(()) => {
                    Verdict::Failed(Err(to_failure(attempt, error).to_error(&failures.lock())))
                }
                Verdict::TryNext(()) => {
                    record(attempt, error);
                    Verdict::TryNext(())
                }
                Verdict::CutOff => Verdict::CutOff,
            }
        };
        let probe: Probe = &|index| self.probe_majority(index);
        let plan = Plan {
            probe: request.prefers_majority.then_some(probe),
            hedge_delay: request
                .is_repeatable
                .then(|| self.hedge_delay.saturating_add(request.long_poll_timeout)),
            failures_max: usize::MAX,
        };
        let result = self.connections.chooser.send_queued(plan, acquire, start, finish).await;
        if result.is_ok()
            && let Some((from, to)) = self.connections.chooser.take_move()
        {
            let from = self.endpoint(from)?.as_str();
            let to = self.endpoint(to)?.as_str();
            tracing::info!("the client has moved from {from} to {to}");
        }
        result.unwrap_or_else(|_| Err(combine(&failures.lock())))
    }

    async fn within<T>(
        &self,
        limit: Duration,
        attempt: Attempt,
        step: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let endpoint = self.endpoint(attempt.index)?;
        timeout(limit, step).await.map_err(|_| idle_timeout_error(endpoint.as_str(), limit))?
    }

    fn probe_majority(&self, index: usize) -> BoxFuture<'static, bool> {
        let client = self.clone();
        Box::pin(async move { client.check_majority(index).await })
    }

    fn recheck_endpoint(&self) {
        self.connections.chooser.recheck(&|index| self.probe_majority(index));
    }

    async fn check_majority(&self, index: usize) -> bool {
        let (attempt, request) =
            (Attempt { index, requires_majority: true }, PreparedRequest::new(Method::GET, "/readyz"));
        let ready = self.within(MAJORITY_PROBE_TIMEOUT.max(self.hedge_delay), attempt, async {
            let response =
                self.send_attempt(attempt, &request, self.time_limit(self.request_timeout)).await?;
            self.buffer_response(index, &request, response).await?.json::<Ready>()
        });
        ready.await.is_ok()
    }

    /// Returns whether the node in use is ready, and is not stale, catching up or cut off from the majority of the members.
    pub async fn reaches_majority(&self) -> bool {
        let client = self.current();
        client.check_majority(client.connections.chooser.current()).await
    }

    pub(crate) async fn wait_for_majority(&self) {
        self.connections.chooser.search_until_found(&|index| self.probe_majority(index)).await;
    }

    /// Before a write, finds an endpoint that responds and makes it the preferred endpoint. The probe is
    /// skipped if any endpoint has responded recently.
    ///
    /// A write that is sent to a hung node cannot fail over, because the node may still apply it when it
    /// resumes, and the write would then be stored twice.
    async fn probe_for_responsive_endpoint(&self, prefers_majority: bool) {
        if self.connections.endpoints.len() < 2
            || self.connections.chooser.has_responded_within(self.hedge_delay)
        {
            return;
        }
        let request = &PreparedRequest { prefers_majority, ..PreparedRequest::new(Method::GET, "/healthz") };
        let limit = self.time_limit(self.request_timeout);
        let start =
            |attempt, ()| self.within(self.hedge_delay, attempt, self.send_attempt(attempt, request, limit));
        // Reading the body frees the connection. If something is wrong, the write itself will return a more useful error.
        let read = |attempt: Attempt, response| async move {
            Ok(self
                .within(self.hedge_delay, attempt, self.buffer_response(attempt.index, request, response))
                .await)
        };
        // If no endpoint responds to the probe, the write is sent anyway, with the normal request timeout.
        self.connections
            .chooser
            .share_probe(self.send_through_chooser(request, |_| ready(Ok(())), start, read))
            .await;
    }
}

/// Rechecks the client's endpoint if a request is dropped before its end.
struct RecheckOnDrop<'a> {
    client: &'a Client,
    is_armed: bool,
}

impl Drop for RecheckOnDrop<'_> {
    fn drop(&mut self) {
        if self.is_armed {
            self.client.recheck_endpoint();
        }
    }
}

fn is_refused_as_cut_off(response: &Response) -> bool {
    response.status == StatusCode::SERVICE_UNAVAILABLE
        && response.headers.get(MAJORITY_HEADER).is_some_and(|value| value == "unreachable")
}

/// Builds the error for an endpoint that accepted a request but then sent no data.
fn idle_timeout_error(endpoint: &str, idle_timeout: Duration) -> Error {
    let reason = format!("no data received for {idle_timeout:?}");
    Error::Unreachable { endpoint: endpoint.to_owned(), reason, sent: true }
}
